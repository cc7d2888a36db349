"""A stopped process keeps its locks. Other processes wait and report its pid on timeout.

The tests send SIGSTOP to a producer while the owner word in the control file shows that it holds
the header lock. To simulate a process that is stopped while opening the queue, they take the open
lock directly.
"""

import asyncio
import fcntl
import mmap
import os
import signal
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import forked
import mpqueue
from conftest import OpenQueue
from mpqueue._model import layout
from mpqueue.aio import AsyncQueue

_OWNER = """
import signal, sys, mpqueue
signal.signal(signal.SIGTERM, lambda *_: signal.pause())  # It runs after the lock is released.
q = mpqueue.Queue(sys.argv[1], create=False)
print(q._incarnation, flush=True)
batch = [b""] * 4000  # The whole batch is claimed in one critical section.
while True:
    q.put_many(batch)
"""

_VICTIM = """
import signal, sys, mpqueue
q = mpqueue.Queue(sys.argv[1], create=False)
print("ready", flush=True)
try:
    q.put(b"victim", timeout=3600)
except KeyboardInterrupt:
    print("interrupted", flush=True)
sys.stdin.read()
"""


def _start(code: str, *arguments: str) -> subprocess.Popen[str]:
    return forked.Popen(
        [sys.executable, "-P", "-c", code, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def _receive(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    return open_queue(durability="none", segment_size=1 << 23, max_segments=1 << 12)


@pytest.fixture
def processes() -> Iterator[list[subprocess.Popen[str]]]:
    started: list[subprocess.Popen[str]] = []
    yield started
    for process in started:
        process.kill()
        process.wait()
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.close()
        process.stdout.close()


@pytest.fixture
def owner(q: mpqueue.Queue, processes: list[subprocess.Popen[str]]) -> subprocess.Popen[str]:
    """Return a process that is stopped while it holds the header lock."""
    process = _start(_OWNER, q.path)
    processes.append(process)
    incarnation = int(_receive(process))
    with (
        open(Path(q.path) / "control", "rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as control,
    ):
        while True:
            os.kill(process.pid, signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED)
            (word,) = struct.unpack_from("<Q", control, layout.CONTROL.offset("owner"))
            if word >> 1 == incarnation:
                return process
            os.kill(process.pid, signal.SIGCONT)
            time.sleep(0.001)  # Otherwise the process may be stopped again before it has run.


@pytest.mark.crash
def test_lock_timeout_names_the_stopped_owner(
    q: mpqueue.Queue, owner: subprocess.Popen[str]
) -> None:
    depth = len(q)
    for call in (
        lambda: q.put(b"x", timeout=0.01),
        lambda: q.put(b"x", block=False),
        lambda: q.put_nowait(b"x"),
        lambda: q.put_many([b"x", b"y"], timeout=0.01),
        lambda: q.put_many([b"x", b"y"], atomic=False, timeout=0),
    ):
        with pytest.raises(mpqueue.LockTimeout) as caught:
            call()
        assert caught.value.pid == owner.pid
        assert f"process {owner.pid}," in str(caught.value)
        assert caught.value.accepted == 0
    assert len(q) == depth
    assert q.stats().lock_waits > 0
    assert q.stats().lock_wait_max_seconds > 0
    assert q.stats().lock_takeovers == 0
    if depth:  # The consumer does not need the header lock.
        with q.consumer() as c, c.reserve() as item:
            assert item.body == b""
    os.kill(owner.pid, signal.SIGCONT)
    seq = q.put(b"goes on")
    assert seq > depth
    assert owner.poll() is None
    assert q.stats().lock_takeovers == 0


@pytest.mark.crash
@pytest.mark.parametrize(
    "call",
    [
        "q.put_nowait(b'now')",
        "q.put(b'now', timeout=0)",
        "q.put(b'now', block=False)",
        "q.put_many([b'now'], timeout=0)",
        "q.put_many([b'now'], timeout=0, atomic=False)",
    ],
)
@pytest.mark.exhaustive
def test_non_blocking_put_waits_briefly_for_a_slow_lock_owner(
    q: mpqueue.Queue,
    owner: subprocess.Popen[str],
    processes: list[subprocess.Popen[str]],
    call: str,
) -> None:
    """Ordinary contention between producers must not make put_nowait() raise LockTimeout."""
    waits = q.stats().lock_waits
    caller = _start(f"import sys, mpqueue\nq = mpqueue.Queue(sys.argv[1])\n{call}", q.path)
    processes.append(caller)
    while q.stats().lock_waits < waits + 2:  # Wait until the caller has retried.
        assert caller.poll() is None
        time.sleep(0.001)
    owner.terminate()  # The owner finishes its batch and then stays idle.
    owner.send_signal(signal.SIGCONT)
    assert caller.wait() == 0
    owner.kill()
    with q.consumer() as c:
        assert [item.body for item in c.drain(ack="on_read") if item.body] == [b"now"]


@pytest.mark.crash
def test_lock_wait_ends_on_ctrl_c_or_when_the_owner_resumes(
    q: mpqueue.Queue, owner: subprocess.Popen[str], processes: list[subprocess.Popen[str]]
) -> None:
    for number in (signal.SIGINT, signal.SIGCONT):
        victim = _start(_VICTIM, q.path)
        processes.append(victim)
        assert _receive(victim) == "ready"
        waits = q.stats().lock_waits
        while q.stats().lock_waits < waits + 3:
            assert victim.poll() is None
            time.sleep(0.001)
        if number == signal.SIGINT:
            victim.send_signal(signal.SIGINT)
            assert _receive(victim) == "interrupted"
        else:
            owner.send_signal(signal.SIGCONT)
            owner.kill()  # Otherwise the owner would fill the disk.
            assert victim.stdin is not None
            victim.stdin.close()
            assert _receive(victim) == ""
            assert victim.wait() == 0
    q.put(b"end")
    with q.consumer() as c:
        bodies = [item.body for item in c.drain(ack="on_read") if item.body]
    assert bodies == [b"victim", b"end"]


@pytest.mark.crash
def test_lock_takeover_from_a_killed_owner_is_logged_once(
    q: mpqueue.Queue, owner: subprocess.Popen[str], caplog: pytest.LogCaptureFixture
) -> None:
    owner.kill()
    owner.wait()
    q.put(b"x")
    q.put(b"y")
    q.flush()
    assert q.stats().lock_takeovers == 1
    messages = [record.getMessage() for record in caplog.records]
    (message,) = messages
    assert message.startswith(f"{q.path}: a process died while it held the header lock")
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    with q.consumer() as c:
        assert [item.body for item in c.drain(ack="on_read") if item.body] == [b"x", b"y"]
    assert len(q) == 0


@pytest.mark.crash
@pytest.mark.exhaustive
def test_long_lock_wait_is_logged_once_with_the_owner_pid(
    q: mpqueue.Queue, owner: subprocess.Popen[str], caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(mpqueue.LockTimeout):
        q.put(b"x", timeout=10.5)
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert f"more than 10 s for the header lock, held by process {owner.pid}" in record.getMessage()
    assert q.stats().lock_wait_max_seconds > 10


@pytest.mark.crash
def test_interrupted_change_of_settings_does_not_take_effect_later(
    q: mpqueue.Queue, owner: subprocess.Popen[str]
) -> None:
    def interrupt_lock_wait(*_: object) -> None:
        if q.stats().lock_waits > waits:
            signal.setitimer(signal.ITIMER_REAL, 0)
            raise KeyboardInterrupt

    previous = signal.signal(signal.SIGALRM, interrupt_lock_wait)
    try:
        for change in (q.seal, lambda: q.set_options(capacity=7)):
            waits = q.stats().lock_waits
            signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)
            with pytest.raises(KeyboardInterrupt):
                change()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
    owner.kill()
    owner.wait()
    q.close()
    Path(q.path, "control").unlink()  # As after a reboot, the settings now come from meta.
    with mpqueue.Queue(q.path) as reopened:
        assert reopened.options.capacity != 7
        assert not reopened.stats().sealed


# ---- The open lock


def _set_open_lock(file: int, kind: int) -> None:
    lock = struct.pack("hhqqi4x", kind, os.SEEK_SET, layout.BYTE_OPEN, 1, 0)
    fcntl.fcntl(file, 37, lock)  # F_OFD_SETLK


_OPENER = """
import signal, sys, mpqueue
if len(sys.argv) > 2:
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
print("ready", flush=True)
try:
    with mpqueue.Queue(sys.argv[1], create=False) as q:
        print("opened", q.put(b"x"), flush=True)
except KeyboardInterrupt:
    print("interrupted", flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("storm", [(), ("storm",)], ids=["quiet", "storm"])
def test_open_waits_for_the_open_lock_and_can_be_interrupted(
    q: mpqueue.Queue, processes: list[subprocess.Popen[str]], storm: tuple[str, ...]
) -> None:
    members = q.stats().members_alive
    with open(Path(q.path) / "meta", "r+b") as meta:
        _set_open_lock(meta.fileno(), fcntl.F_WRLCK)
        for _ in range(2):
            processes.append(_start(_OPENER, q.path, *storm))
            assert _receive(processes[-1]) == "ready"
        first, second = processes
        while Path(f"/proc/{first.pid}/stat").read_text().split()[2] != "S":
            assert first.poll() is None
        first.send_signal(signal.SIGINT)
        assert _receive(first) == "interrupted"
        assert q.stats().members_alive == members
        _set_open_lock(meta.fileno(), fcntl.F_UNLCK)
        assert _receive(second) == "opened 1"
    assert first.poll() is None
    assert q.put(b"y") == 2


@pytest.mark.crash
@pytest.mark.parametrize("call", ["put", "put_many", "seal", "set_options"])
def test_close_ends_a_wait_for_the_stopped_owner(
    q: mpqueue.Queue, owner: subprocess.Popen[str], call: str
) -> None:
    calls = {
        "put": lambda: q.put(b"x"),
        "put_many": lambda: q.put_many([b"x", b"y"]),
        "seal": q.seal,
        "set_options": lambda: q.set_options(retain=1.0),
    }
    outcome: list[BaseException] = []

    def wait() -> None:
        try:
            calls[call]()
        except BaseException as error:
            outcome.append(error)

    before = q.stats().lock_waits
    thread = threading.Thread(target=wait)
    thread.start()
    while q.stats().lock_waits < before + 2:
        assert not outcome
        time.sleep(0.001)
    q.close()
    thread.join()
    assert isinstance(outcome[0], mpqueue.Closed)
    assert owner.poll() is None


@pytest.mark.crash
def test_an_async_put_waits_for_the_lock_until_its_own_timeout(
    q: mpqueue.Queue, owner: subprocess.Popen[str]
) -> None:
    async def main() -> None:
        async with AsyncQueue(q) as queue:
            unlimited = asyncio.create_task(queue.put(b"x"))
            try:
                with pytest.raises(mpqueue.LockTimeout) as caught:
                    await asyncio.create_task(queue.put(b"y", timeout=0))
                assert caught.value.pid == owner.pid
            finally:
                owner.kill()
            await unlimited

    asyncio.run(main())
