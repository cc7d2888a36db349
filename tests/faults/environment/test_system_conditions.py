"""The queue keeps its guarantees under unusual system conditions.

The tests cover separate namespaces, over a thousand processes, a full thin-provisioned device, wall
clock jumps and a stopped flush leader. The last two are injected with shim.c.
"""

import errno
import os
import signal
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue.cli.commands import doctor
from rig import (
    Child,
    drain,
    load_shim,
    need_root,
    need_tool,
    run,
    separate_shm_prefix,
    skip_unsupported,
    tmpfs,
    wait_until,
)

pytestmark = pytest.mark.extended

# ---- Namespaces

PRODUCE = """
import itertools
q = mpqueue.Queue(args[0], segment_size=65536, durability="none")
send("open", os.getpid())
for n in itertools.count():
    q.put(args[1] + b" %d" % n)
    send(n)
"""


def test_messages_do_not_present_the_pid_of_another_namespace_as_local(tmp_path: Path) -> None:
    need_root()
    path = tmp_path / "spool"
    isolated = (need_tool("unshare"), "--pid", "--fork", "--kill-child", "--mount-proc")
    script = "c = mpqueue.Queue(args[0]).consumer(); send('open'); receive()"
    with Child(script, path, prefix=isolated) as child:
        assert child.receive() == "open"
        with mpqueue.Queue(path) as q, pytest.raises(mpqueue.ConsumerBusy) as busy:
            q.consumer()
        assert "process 1 of another PID namespace" in str(busy.value)
        (text,) = (each.text for each in doctor.examine(str(path)) if each.topic == "consumer")
        assert "another PID namespace" in text
        child.kill()


def test_a_hidden_boot_id_is_reported_with_a_remedy(tmp_path: Path) -> None:
    mpqueue.Queue(tmp_path / "spool").close()
    prefix = separate_shm_prefix("mount -t tmpfs t /proc/sys/kernel/random")
    for subcommand in "get", "doctor":
        command = [*prefix, sys.executable, "-P", "-m", "mpqueue", subcommand, tmp_path / "spool"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode != 0
        assert "ProcSubset=pid" in done.stdout + done.stderr


def test_processes_of_several_namespaces_share_a_queue(tmp_path: Path) -> None:
    """Two of the three producers run as PID 1 with their own /dev/shm. All three are killed."""
    need_root()
    path = tmp_path / "spool"
    words = ("--pid", "--fork", "--kill-child", "--mount-proc", "--ipc", "--mount")
    isolated = (
        need_tool("unshare"),
        *words,
        "sh",
        "-c",
        'mount -t tmpfs t /dev/shm && exec "$0" "$@"',
    )
    with mpqueue.Queue(path, segment_size=1 << 16, durability="none") as q, q.consumer() as c:
        with Child(PRODUCE, path, b"a", prefix=isolated) as a, Child(PRODUCE, path, b"b") as b:
            with Child(PRODUCE, path, b"c", prefix=isolated) as other:
                assert a.receive() == other.receive() == "open 1"
                assert b.receive() == f"open {b.pid}"
                children = {b"a": a, b"b": b, b"c": other}
                for child in children.values():
                    while int(child.receive()) < 200:
                        pass
                other.kill()
            last_put = {name: int(child.receive()) for name, child in list(children.items())[:2]}
            a.kill()
            b.kill()
        got: dict[bytes, list[int]] = {b"a": [], b"b": [], b"c": []}
        for item in c.drain(ack="on_read"):
            name, number = item.body.split()
            got[name].append(int(number))
        for name, numbers in got.items():
            assert numbers == list(range(len(numbers))), name
            assert len(numbers) > last_put.get(name, 200)
        wait_until(lambda: q.stats().members_alive == 1)
        assert q.stats().lost_items == 0


# ---- Many members

MANY_MEMBERS = """
import signal
q = mpqueue.Queue(args[0], durability="none")
reading, writing = os.pipe()
pids = []
for n in range(int(args[1])):
    pid = os.fork()
    if pid == 0:
        try:
            q.put(b"%d" % n)
            os.write(writing, b".")
            signal.pause()
        finally:
            os._exit(1)
    pids.append(pid)
seen = 0
while seen < len(pids):
    seen += len(os.read(reading, 4096))
send("all")
receive()
for pid in pids:
    os.kill(pid, signal.SIGKILL)
for pid in pids:
    os.waitpid(pid, 0)
send("dead")
receive()
"""


@pytest.mark.exhaustive
def test_queue_supports_over_a_thousand_processes(tmp_path: Path) -> None:
    path, count = tmp_path / "spool", 1100
    with mpqueue.Queue(path, durability="none") as q, Child(MANY_MEMBERS, path, count) as child:
        assert child.receive() == "all"
        now = q.stats()
        assert now.depth == count
        assert len(q.members()) == q.options.max_members == 1024
        child.send()
        assert child.receive() == "dead"
        wait_until(lambda: q.stats().members_alive == 2)
        run("mpqueue.Queue(args[0]).put(b'next')", path)
        child.send()
        child.expect_exit()
    assert sorted(drain(path)) == sorted([b"next", *(b"%d" % n for n in range(count))])


# ---- Full thin-provisioned device

FILL = """
q = mpqueue.Queue(args[0], segment_size=1 << 20, durability="sync")
accepted = 0
try:
    while True:
        q.put(b"%08d" % accepted + bytes(32760))
        accepted += 1
except mpqueue.FlushFailed as error:
    send("refused", accepted, error.errno)
try:
    q.put(b"after")
except mpqueue.Poisoned:
    send("poisoned")
receive()
"""
LATER = """
q = mpqueue.Queue(args[0])
try:
    q.put(b"later")
except mpqueue.Poisoned:
    send("poisoned")
with q.consumer() as c:
    send(*(int(item.body[:8]) for item in c.reserve_many(100_000, timeout=0)))
"""


@contextmanager
def _thin(tmp_path: Path) -> Iterator[Path]:
    """Mount a 64 MiB ext4 filesystem that has only 24 MiB of backing storage."""
    target = tmp_path / "thin"
    target.mkdir()
    with tmpfs(tmp_path / "store", 24 << 20) as store:
        image = store / "image"
        with image.open("wb") as file:
            file.truncate(64 << 20)
        options = ["-qF", "-m", "0", "-E", "lazy_itable_init=1", "-O", "^has_journal"]
        subprocess.run([need_tool("mkfs.ext4"), *options, str(image)], check=True)
        words = [need_tool("mount"), "-o", "loop,errors=continue", str(image), str(target)]
        done = subprocess.run(words, capture_output=True, text=True)
        if done.returncode != 0:
            skip_unsupported(f"cannot mount through a loop device: {done.stderr.strip()}")
        try:
            yield target
        finally:
            subprocess.run([need_tool("umount"), "-l", str(target)], check=True)


def test_full_device_poisons_the_queue_for_all_processes_without_data_loss(tmp_path: Path) -> None:
    with _thin(tmp_path) as place:
        path = place / "spool"
        with Child(FILL, path) as child:
            words = child.receive().split()
            assert words[0] == "refused"
            assert int(words[2]) in (errno.EIO, errno.ENOSPC)
            accepted = int(words[1])
            assert accepted > 100
            assert child.receive() == "poisoned"
            lines = run(LATER, path)
            child.send()
            child.expect_exit()
        assert lines[0] == "poisoned"
        delivered = [int(word) for word in lines[1].split()]
        assert delivered[:accepted] == list(range(accepted))
        assert len(delivered) <= accepted + 1


# ---- Fault injection with shim.c


@pytest.fixture
def shim(tmp_path: Path) -> tuple[Path, dict[str, str]]:
    """Return the shim's settings file and the environment variables that preload it."""
    return load_shim(tmp_path)


STEPS = """
import struct, time
DAY = 86400
def step(days):
    with open(args[1], "r+b") as file:
        file.write(struct.pack("<q", days * DAY))
bodies = []
for days in (0, 3, -3, 1, -30, 0):
    step(days)
    now = time.time()
    for policy in ("interval", "group"):
        with mpqueue.Queue(args[0], segment_size=65536, durability="group") as q:
            q.set_options(durability=policy)
            with q.consumer() as c:
                assert c.reserve(timeout=0.01) is None
                for n in range(50):
                    q.put(b"%d" % n)
                assert q.stats().oldest_ready_age_seconds >= 0
                step(days - 2)
                assert q.stats().oldest_ready_age_seconds >= 0
                q.put(b"50")
                item = c.reserve(timeout=60)
                assert abs(item.enqueued_at - now) < 60, item.enqueued_at
                item.ack(durable=True)
                bodies.append([item.body, *(item.body for item in c.drain(ack="on_read"))])
                assert c.reserve(timeout=0.01) is None
                step(days)
            q.set_options(durability="group")
send(all(got == [b"%d" % n for n in range(51)] for got in bodies), len(bodies))
"""


def test_clock_jumps_preserve_order_timeouts_and_nonnegative_ages(
    tmp_path: Path, shim: tuple[Path, dict[str, str]]
) -> None:
    settings, environment = shim
    path = tmp_path / "spool"
    assert run(STEPS, path, settings, env=environment) == ["True 12"]
    with mpqueue.Queue(path) as q:
        now = q.stats()
        assert (now.depth, now.lost_items, now.items_acked) == (0, 0, 12 * 51)


PUT = """
q = mpqueue.Queue(args[0], segment_size=65536, durability=args[2].decode())
send("open")
while line := receive():
    q.put(line.encode())
    send("put")
"""


@pytest.mark.parametrize("durability", ["sync", "group"])
def test_stopped_flush_leader_does_not_block_other_producers(
    tmp_path: Path, shim: tuple[Path, dict[str, str]], durability: str
) -> None:
    settings, environment = shim
    path = tmp_path / "spool"
    arguments = (path, settings, durability)
    with Child(PUT, *arguments, env=environment) as leader, Child(PUT, *arguments) as other:
        assert leader.receive() == other.receive() == "open"
        leader.send("first")
        assert leader.receive() == "put"
        with settings.open("r+b") as file:
            file.write(struct.pack("<qq", 0, 0))
        leader.send("second")
        _, status = os.waitpid(leader.pid, os.WUNTRACED)
        assert os.WIFSTOPPED(status)
        other.send("third")
        assert other.receive() == "put"
        leader.signal(signal.SIGCONT)
        assert leader.receive() == "put"
        for child in (leader, other):
            child.send()
            child.expect_exit()
    assert drain(path) == [b"first", b"second", b"third"]


def test_get_nowait_waits_for_the_flush_of_a_counted_item(
    tmp_path: Path, shim: tuple[Path, dict[str, str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    settings, environment = shim
    path = tmp_path / "spool"
    reserve, waits = mpqueue.Consumer.reserve, 0

    def finish_flush_during_second_wait(consumer: Any, timeout: float) -> Any:
        nonlocal waits
        waits += timeout > 0
        if waits < 2:
            return None
        producer.signal(signal.SIGCONT)
        assert producer.receive() == "put"
        return reserve(consumer, timeout)

    monkeypatch.setattr("mpqueue._core.ready_count._WAIT_SECONDS", 600)
    with Child(PUT, path, settings, "group", env=environment) as producer, ExitStack() as stack:
        assert producer.receive() == "open"
        q = stack.enter_context(mpqueue.Queue(path))
        producer.send("first")
        assert producer.receive() == "put"
        q.task_done(q.get())
        with settings.open("r+b") as file:
            file.write(struct.pack("<qq", 0, 0))
        producer.send("second")
        assert os.WIFSTOPPED(os.waitpid(producer.pid, os.WUNTRACED)[1])
        monkeypatch.setattr(mpqueue.Consumer, "reserve", finish_flush_during_second_wait)
        assert not q.empty()
        assert q.get_nowait() == b"second"
        q.task_done()
