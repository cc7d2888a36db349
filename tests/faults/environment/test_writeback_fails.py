"""Tests for failed and stalled writeback.

A failed flush poisons the queue for all processes. Durable items survive when the filesystem
becomes read-only. Opening waits for a recovery that is stalled in another process.

shim.c makes one msync() call fail or stop its process. An injected ext4 error causes the read-only
remount.
"""

import errno
import os
import signal
import struct
from pathlib import Path

import pytest

import mpqueue
from mpqueue.cli import main
from rig import Child, drain, load_shim, run, skip_unsupported, small_ext4, wait_until

pytestmark = pytest.mark.extended

PUT = """
q = mpqueue.Queue(args[0], durability=args[1].decode())
send("open")
while line := receive():
    try:
        send(q.put(line.encode()))
    except (mpqueue.FlushFailed, mpqueue.Poisoned) as error:
        send(type(error).__name__, error.errno)
"""
FORKED = """
q = mpqueue.Queue(args[0])
pid = os.fork()
try:
    q.put(b"never")
except mpqueue.Poisoned as error:
    send(error.errno)
if pid == 0:
    os._exit(0)
os.waitpid(pid, 0)
"""


@pytest.mark.each_value
@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("durability", ["sync", "group", "interval"])
def test_failed_writeback_poisons_existing_and_new_handles(
    tmp_path: Path, durability: str, number: int
) -> None:
    settings, environment = load_shim(tmp_path)
    path = tmp_path / "spool"
    if durability == "interval":  # Every second put flushes, including the fourth.
        mpqueue.Queue(path, durability=durability, interval_items=1, interval=3600).close()
    with Child(PUT, path, durability, env=environment) as child, Child(PUT, path, durability) as b:
        assert child.receive() == b.receive() == "open"
        for n, producer in enumerate((child, b, b), 1):
            producer.send("kept")
            assert producer.receive() == str(n)
        with settings.open("r+b") as file:  # Fail only the next msync() call.
            file.write(struct.pack("<qqqq", 0, -1, 0, number))
        child.send("unknown")
        reported = [child.receive()]
        for producer in (child, b, child):
            producer.send("never")
            reported.append(producer.receive())
        poisoned = f"Poisoned {number}"
        assert reported == [f"FlushFailed {number}", *[poisoned] * 3]
        assert run(FORKED, path) == [str(number)] * 2
        child.kill()
        assert run(FORKED, path) == [str(number)] * 2
        b.send()
        b.expect_exit()
    with mpqueue.Queue(path) as q:
        q.put(b"next")
    assert [body for body in drain(path) if body != b"unknown"] == [b"kept"] * 3 + [b"next"]


@pytest.mark.parametrize("durability", ["group", "sync"])
def test_forwarder_exits_when_the_queue_is_poisoned(tmp_path: Path, durability: str) -> None:
    settings, environment = load_shim(tmp_path)
    with Child(PUT, tmp_path / "spool", durability, env=environment) as child:
        assert child.receive() == "open"
        child.send("kept")
        assert child.receive() == "1"
        with settings.open("r+b") as file:
            file.write(struct.pack("<qqqq", 0, -1, 0, errno.EIO))
        child.send("unknown")
        assert child.receive() == f"FlushFailed {errno.EIO}"
        assert main(["forward", str(tmp_path / "spool"), "exec:cat", "--once"]) == 74
        child.kill()


def _inject_ext4_error(target: Path) -> None:
    """Inject an ext4 error, which remounts the filesystem read-only."""
    device = os.stat(target).st_dev
    name = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve().name
    trigger = Path(f"/sys/fs/ext4/{name}/trigger_fs_error")
    try:
        trigger.write_text("test")
    except OSError as error:
        skip_unsupported(f"cannot inject an ext4 error: {error}")


def test_durable_items_survive_a_read_only_remount(tmp_path: Path) -> None:
    with small_ext4(tmp_path, 32 << 20, "loop,errors=remount-ro") as place:
        path = place / "spool"
        with mpqueue.Queue(path, durability="group") as q, Child(PUT, path, "group") as child:
            assert child.receive() == "open"
            child.send("first")
            assert child.receive() == "1"
            kept = [b"%d" % n for n in range(10)]
            q.put_many(kept)
            with q.consumer() as c:
                assert c.take().body == b"first"
                _inject_ext4_error(place)
                child.send("refused")
                assert child.receive() == f"FlushFailed {errno.EROFS}"
                with pytest.raises(mpqueue.Poisoned, match="Read-only"):
                    q.put(b"refused")
                items = c.reserve_many(20, timeout=0)
                assert [item.body for item in items] == kept
                for item in items:
                    item.nack()
            child.send()
            child.expect_exit()
        with pytest.raises(OSError, match="read-only") as refused:
            mpqueue.Queue(path)
        assert refused.value.errno == errno.EROFS
        with mpqueue.inspect(path) as view:
            found = [item.body for item in view.items()]
        assert [body for body in found if body not in (b"first", b"refused")] == kept


KILLED = """
q = mpqueue.Queue(args[0], segment_size=65536, durability="group")
for n in range(20):
    q.put(b"%d" % n * 4000)
os.kill(os.getpid(), 9)
"""
OPEN = """
send("opening")
with mpqueue.Queue(args[0]) as q:
    send(q.stats().depth)
    receive()
"""


def test_open_waits_for_a_stopped_recovery(tmp_path: Path) -> None:
    settings, shim = load_shim(tmp_path)
    path = tmp_path / "spool"
    with Child(KILLED, path, env={"MPQ_BOOT_ID": "one"}) as child:
        child.expect_exit(-signal.SIGKILL)
    with settings.open("r+b") as file:
        file.write(struct.pack("<qq", 0, 0))
    two = {"MPQ_BOOT_ID": "two"}
    with Child(OPEN, path, env=two | shim) as first:
        assert first.receive() == "opening"
        _, status = os.waitpid(first.pid, os.WUNTRACED)
        assert os.WIFSTOPPED(status)
        with Child(OPEN, path, env=two) as second:
            assert second.receive() == "opening"
            wait_until(lambda: Path(f"/proc/{second.pid}/stat").read_text().split()[2] == "S")
            assert second.process.poll() is None
            first.signal(signal.SIGCONT)
            for child in (first, second):
                assert child.receive() == "20"
            for child in (first, second):
                child.send()
                child.expect_exit()
    assert drain(path) == [b"%d" % n * 4000 for n in range(20)]
