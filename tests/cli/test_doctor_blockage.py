"""`doctor` reports refused puts and blocked deliveries, and the remedies that it prints work."""

import contextlib
import errno
import os
import re
import resource
import shlex
import signal
import struct
import subprocess
import sys
from pathlib import Path

import pytest

import forked
import mpqueue
from mpqueue._model import layout
from mpqueue.cli import main
from mpqueue.cli.commands import doctor
from mpqueue.cli.commands.doctor import blockage

pytestmark = pytest.mark.extended


def _blocked(path: Path, code: int = 6) -> str:
    assert main(["doctor", str(path)]) == code
    (entry,) = (each for each in doctor.examine(str(path)) if each.topic in ("blocked", "sealed"))
    assert entry.level == ("error" if entry.topic == "blocked" else "warning")
    return entry.text


def _refuse_a_segment(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a full disk on which a put has failed to allocate a segment."""
    disk = list(os.statvfs(path))
    disk[4] = 0  # f_bavail
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result(disk))
    with open(path / "control", "r+b", buffering=0) as control:
        size = struct.pack("<Q", 1 << 16)
        os.pwrite(control.fileno(), size, layout.CONTROL.offset("refused_bytes"))


def _apply_remedy(path: Path, code: int = 6) -> None:
    (command,) = re.findall("`(.*?)`", _blocked(path, code))
    assert main(shlex.split(command)[1:]) == 0
    assert main(["doctor", str(path)]) == 0


@pytest.mark.each_value
@pytest.mark.parametrize("reboot", [False, True])
@pytest.mark.parametrize(
    "limits",
    [
        {"capacity": 5},
        {"max_bytes": 50_000},
        {"max_segments": 4},
        {"capacity": 4, "max_bytes": 41_000},
    ],
)
def test_each_limit_is_reported_with_a_remedy(
    tmp_path: Path, limits: dict[str, int], reboot: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "my queue"
    with mpqueue.Queue(path, segment_size=1 << 16, **limits) as q:
        while not q.full():
            q.put(bytes(10_000))
    if reboot:
        monkeypatch.setenv("MPQ_BOOT_ID", "another")
    assert f"has reached {' and '.join(limits)};" in _blocked(path)
    _apply_remedy(path)
    with mpqueue.Queue(path) as q:
        q.put_nowait(bytes(10_000))
    mpqueue.destroy(path)


@pytest.mark.each_value
@pytest.mark.parametrize("kind", ["kept", "retained", "trimmed"])
def test_reclaimable_space_does_not_block_puts_after_a_reboot(
    spool: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    retain = 1000 if kind == "retained" else 0
    with (
        mpqueue.Queue(spool, segment_size=1 << 16, max_segments=4, retain=retain) as q,
        q.consumer() as c,
    ):
        held = []
        for _ in range(10):
            if kind == "trimmed":
                q.put(b"held", timeout=30)
                held.append(c.reserve())
            q.put(bytes(40_000), timeout=30)
            c.take()
            c.checkpoint()
        q.put(b"ready")
    monkeypatch.setenv("MPQ_BOOT_ID", "another")
    code = main(["doctor", str(spool)])
    with mpqueue.Queue(spool) as q:
        q.put_nowait(b"fits")
    assert code == 0


@pytest.mark.parametrize("remedy", ["set", "settle"])
def test_segments_that_held_items_keep_in_use(spool: Path, remedy: str) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16, max_segments=8) as q, q.consumer() as c:
        held = []
        with contextlib.suppress(mpqueue.Full):
            while True:
                q.put_nowait(bytes(24_480))  # This is just too large for trimming.
                held.append(c.reserve())
                q.put_nowait(bytes(24_480))
                c.take()
                c.checkpoint()
        assert q.full()
        in_use = f"of the {q.stats().segments} segments in use (is|are) kept only for slow"
        assert re.search(in_use, _blocked(spool))
        assert f"; settle the {len(held)} items in flight, or run" in _blocked(spool)
        if remedy == "set":
            _apply_remedy(spool)
        else:
            c.ack_many(held)
        q.put(bytes(40_000), timeout=30)
        assert main(["doctor", str(spool)]) == 0


def test_a_full_disk_with_segments_kept_for_held_items(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16) as q, q.consumer() as c:
        held = []
        for _ in range(8):
            q.put(b"held")
            held.append(c.reserve())
            q.put(bytes(40_000))
            c.take()
        c.checkpoint()
        _refuse_a_segment(spool, monkeypatch)
        assert re.search("kept only for slow.*, or settle the 8 items", _blocked(spool))
        assert not any("max_bytes" in entry.text for entry in doctor.examine(str(spool)))
        c.ack_many(held)


def test_trimmed_segments_are_counted_as_files(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16, max_segments=4) as q, q.consumer() as c:
        held = []
        for _ in range(10):
            q.put_many([b"held", bytes(40_000)], atomic=False, timeout=30)
            held.append(c.reserve())
            c.take()
            c.checkpoint()
        _refuse_a_segment(spool, monkeypatch)
        assert re.search(r" [89] of the 10 segments in use .* KiB on disk\)", _blocked(spool))
        c.ack_many(held)


def test_a_full_dead_letter_queue(spool: Path) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        q.put_many([b"x"] * 2)
        c.reserve().dead_letter("first")
        assert main(["set", str(spool / "dead"), "capacity=1"]) == 0
        _apply_remedy(spool)
        c.reserve().dead_letter("second")


def test_a_sealed_dead_letter_queue(spool: Path) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        q.put_many([b"x"] * 2)
        c.reserve().dead_letter("first")
        assert main(["seal", str(spool / "dead")]) == 0
        _apply_remedy(spool)
        c.reserve().dead_letter("second")
    (text,) = (entry.text for entry in doctor.examine(str(spool)) if entry.topic == "dead")
    assert main(shlex.split(re.findall("`(.*?)`", text)[0])[1:]) == 0


@pytest.mark.parametrize("kind", ["file", "link"])
def test_a_dead_letter_path_that_is_not_a_directory(spool: Path, kind: str) -> None:
    mpqueue.Queue(spool).close()
    dead = spool / "dead"
    dead.touch() if kind == "file" else dead.symlink_to("missing")
    assert "not a directory; move it elsewhere" in _blocked(spool)
    dead.unlink()
    dead.mkdir()
    assert "dead" not in {entry.topic for entry in doctor.examine(str(spool))}


@pytest.mark.parametrize("name", [".", "control"])
def test_a_file_that_its_owner_cannot_write(spool: Path, name: str) -> None:
    mpqueue.Queue(spool).close()
    os.chown(spool / name, os.geteuid() or 54321, -1)
    (spool / name).chmod(0o500)
    subprocess.run(shlex.split(re.findall("`(.*?)`", _blocked(spool))[0]), check=True)
    assert main(["doctor", str(spool)]) == 0


def test_a_sealed_queue_is_not_healthy(spool: Path) -> None:
    with mpqueue.Queue(spool) as q:
        q.seal()
        _apply_remedy(spool, code=3)
        q.put_nowait(b"x")


@pytest.mark.parametrize("field", ["owner", "flush_owner", "blocked_on_claim"])
def test_a_process_that_others_wait_for(
    spool: Path, field: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blockage, "_STALL_S", 0.03)
    with mpqueue.Queue(spool) as q, open(spool / "control", "r+b", buffering=0) as control:
        consumer = q.consumer()
        word = q.members()[0].incarnation << (field == "owner")
        os.pwrite(control.fileno(), struct.pack("<Q", word), layout.CONTROL.offset(field))
        try:
            assert _blocked(spool).startswith(f"process {os.getpid()} ")
        finally:
            os.pwrite(control.fileno(), bytes(8), layout.CONTROL.offset(field))
            consumer.close()


def test_a_put_that_a_dead_consumer_waited_for_blocks_nothing(spool: Path) -> None:
    with mpqueue.Queue(spool) as q, open(spool / "control", "r+b", buffering=0) as control:
        word = struct.pack("<Q", q.members()[0].incarnation)
        os.pwrite(control.fileno(), word, layout.CONTROL.offset("blocked_on_claim"))
        assert main(["doctor", str(spool)]) == 0


def test_delivery_that_is_paused_for_a_suspect(spool: Path) -> None:
    with mpqueue.Queue(spool, max_attempts=1) as q, q.consumer() as consumer:
        q.put_many([b"healthy", b"bad"])
        consumer.reserve_buffer(2).nack()
        suspect = consumer.reserve(0)
        assert suspect is not None
        assert consumer.reserve(0) is None
        assert "settle the 1 item in flight" in _blocked(spool)
        suspect.ack()
        consumer.reserve_buffer(2).nack()
        assert consumer.reserve(0) is None
        assert [letter.body for letter in q.dead] == [b"bad"]


def test_a_failing_item_without_backoff(spool: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with mpqueue.Queue(spool, backoff=(0,)) as q, q.consumer() as consumer:
        q.put_many([b"bad", b"healthy"])

        def fail(_: object = None) -> bytes:
            item = consumer.reserve(0)
            assert item is not None
            item.nack()
            return item.body

        assert [fail(), fail()] == [b"bad", b"bad"]
        monkeypatch.setattr(blockage, "_STALL_S", 0.05)
        monkeypatch.setattr(blockage.time, "sleep", fail)
        remedy = _blocked(spool).split("`")[1]
        assert main(shlex.split(remedy)[1:]) == 0
        assert b"healthy" in [fail(), fail()]


def test_a_stopped_consumer(spool: Path) -> None:
    mpqueue.Queue(spool).close()
    script = (
        "import mpqueue, os, sys; c = mpqueue.Queue(sys.argv[1]).consumer();"
        f"os.kill(os.getpid(), {signal.SIGSTOP:d})"
    )
    with forked.Popen([sys.executable, "-P", "-c", script, spool]) as child:
        try:
            os.waitid(os.P_PID, child.pid, os.WSTOPPED)
            assert f"`kill -CONT {child.pid}`" in _blocked(spool)
        finally:
            child.kill()


def test_a_full_disk(spool: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mpqueue.Queue(spool).close()
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((4096, 4096, 9, *[0] * 7)))
    assert "free at least 64.0 KiB" in _blocked(spool)


def test_a_queue_that_exceeds_its_capacity(spool: Path) -> None:
    with mpqueue.Queue(spool, capacity=5) as q:
        q.put_many([b"job"] * 5)
        with q.consumer() as consumer:
            items = consumer.reserve_many(5)
            consumer._set_exempt(3)  # As get() does for deferred acks.
            q.put_many([b"job"] * 2)
            with pytest.raises(mpqueue.Full):
                q.put_many([b"job"] * 2, timeout=0)
            assert "the remaining capacity of 1 item;" in _blocked(spool)
            consumer.ack_many(items)


def test_a_disk_quota(spool: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mpqueue.Queue(spool).close()
    owner = os.geteuid() or 54321
    os.chown(spool, owner, -1)

    def allocate(*_: int) -> None:
        if os.geteuid() == owner:  # Root is exempt from quotas.
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    monkeypatch.setattr(os, "posix_fallocate", allocate)
    before = os.geteuid(), os.getegid(), sorted(spool.iterdir())
    assert f"raise the disk quota of user {owner}" in _blocked(spool)
    assert (os.geteuid(), os.getegid(), sorted(spool.iterdir())) == before


def test_the_file_size_limit_of_a_producer(spool: Path) -> None:
    mpqueue.Queue(spool).close()
    script = (
        "import mpqueue, sys; q = mpqueue.Queue(sys.argv[1]); print(flush=True); input()\n"
        "try: q.put(bytes(2 << 20))\n"
        "except OSError as error: print(error.errno, flush=True); input()"
    )
    command = [sys.executable, "-P", "-c", script, str(spool)]
    with forked.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdin and child.stdout and child.stdout.readline()
        resource.prlimit(child.pid, resource.RLIMIT_FSIZE, (1 << 20, resource.RLIM_INFINITY))
        os.write(child.stdin.fileno(), b"\n")
        assert int(child.stdout.readline()) == errno.EFBIG
        assert f"`prlimit --pid {child.pid} --fsize=unlimited`" in _blocked(spool)
        child.kill()
    assert any("could not allocate" in entry.text for entry in doctor.examine(str(spool)))
    with mpqueue.Queue(spool) as q:
        q.put(bytes(2 << 20))
    assert not any("could not allocate" in entry.text for entry in doctor.examine(str(spool)))


def test_a_batch_that_exceeds_the_remaining_capacity(spool: Path) -> None:
    with mpqueue.Queue(spool, capacity=100) as q:
        q.put_many([b"x"] * 40)
        with pytest.raises(mpqueue.Full):
            q.put_many([b"x"] * 70, timeout=0.001)
        assert "remaining capacity of 60 items" in _blocked(spool)
        assert "max_segments" not in _blocked(spool)
        _apply_remedy(spool)
        q.put_many([b"x"] * 70, timeout=0)


def test_an_item_that_is_retried_forever(spool: Path) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        q.put(b"bad")
        for _ in range(10):
            c.reserve().nack(0)
        (text,) = (entry.text for entry in doctor.examine(str(spool)) if entry.topic == "retries")
        assert main(shlex.split(re.findall("`(.*?)`", text)[0])[1:]) == 0
        assert (c.reserve(0), len(q.dead)) == (None, 1)


def test_delayed_items_do_not_need_a_consumer(spool: Path) -> None:
    with mpqueue.Queue(spool) as q:
        q.put(b"x", delay=3600)
    assert "consumer" not in {entry.topic for entry in doctor.examine(str(spool))}


@pytest.mark.parametrize("delay", [None, 86_400])
def test_after_a_reboot_only_due_items_need_a_consumer(
    spool: Path, monkeypatch: pytest.MonkeyPatch, delay: float | None
) -> None:
    with mpqueue.Queue(spool) as q:
        q.put(b"reminder", delay=delay)
    monkeypatch.setenv("MPQ_BOOT_ID", "rebooted")
    assert ("no consumer is attached" in str(list(doctor.examine(str(spool))))) == (delay is None)
