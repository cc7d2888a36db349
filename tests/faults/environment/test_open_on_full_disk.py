"""Opening, upgrading and repairing a queue need no free disk space."""

import contextlib
import os
import re
import struct
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from mpqueue._core.salvage import intact_meta_slots, pack_meta_slot
from mpqueue._model import layout
from mpqueue._native import xxh64
from mpqueue._util.linux import boot_id
from rig import drain, run, tmpfs

# In format 1, 100 items were put. One consumer acked items 1 to 90, 92 and 94. It and two more
# consumers were killed with items 91 and 93 in flight. None of them wrote the cursor, and
# max_attempts is 3.
KILLED = Path(__file__).resolve().parents[2] / "project/format/v1/killed.tar.xz"


@pytest.fixture
def path(tmp_path: Path) -> Iterator[Path]:
    with tmpfs(tmp_path / "small", 4 << 20) as disk:
        yield disk / "spool"


def fill(path: Path) -> None:
    """Fill the filesystem that contains the queue."""
    with open(path.parent / "filler", "ab", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(1 << 20))
    assert os.statvfs(path).f_bfree == 0


def overwrite(file: Path, offset: int, data: bytes) -> None:
    with file.open("r+b") as opened:
        opened.seek(offset)
        opened.write(data)


def unpack_killed(path: Path, boot: str) -> None:
    """Unpack the format 1 queue as if it had been created at `path` during the given boot."""
    path.mkdir()
    with tarfile.open(KILLED) as tar:
        for member in tar.getmembers():
            source = tar.extractfile(member)
            assert source is not None
            (path / member.name).write_bytes(source.read())
    meta = (path / "meta").stat()
    here = {"inode": meta.st_ino, "device": meta.st_dev}
    slots = [pack_meta_slot({**slot, **here}) for slot in intact_meta_slots(path)]
    (path / "meta").write_bytes(b"".join(slots))
    control, hashed = path / "control", layout.CONTROL.offset("identity_hash")
    identity = struct.pack("<QQ40s", meta.st_ino, meta.st_dev, boot.encode())
    overwrite(control, layout.CONTROL.offset("meta_inode"), identity)
    overwrite(control, hashed, struct.pack("<Q", xxh64(control.read_bytes()[:hashed])))


def deliveries(path: Path) -> list[tuple[int, int]]:
    with mpqueue.Queue(path) as queue, queue.consumer() as consumer:
        found = [(item.seq, item.attempts) for item in consumer.drain(ack="on_read")]
        stats = queue.stats()
    assert (stats.items_acked, stats.depth, stats.lost_items, stats.dead_items) == (100, 0, 0, 0)
    return found


@pytest.mark.parametrize("case", ["free space", "full", "repair", "interrupted"])
def test_an_upgrade_keeps_the_acks_and_attempts_of_a_killed_consumer(path: Path, case: str) -> None:
    unpack_killed(path, boot_id())
    if case != "free space":
        fill(path)
    if case == "repair":
        assert mpqueue.repair(path, dry_run=True).items == mpqueue.repair(path).items == 8
    if case == "interrupted":  # The upgrade wrote meta and the marks, and was then killed.
        old = {name: (path / name).read_bytes() for name in ("cursor", "control")}
        mpqueue.Queue(path).close()
        for name, data in old.items():
            overwrite(path / name, 0, data)
    assert deliveries(path) == [(91, 4), (93, 4), *((seq, 1) for seq in range(95, 101))]


def test_an_upgrade_ignores_a_control_file_from_an_earlier_boot(path: Path) -> None:
    unpack_killed(path, "an earlier boot")
    fill(path)
    assert deliveries(path) == [(seq, 1) for seq in range(1, 101)]


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("key_window", [None, 100])
@pytest.mark.parametrize("case", ["repair", "reboot", "header", "tail", "copied", "lost keys"])
def test_a_queue_and_its_dead_letters_are_rebuilt_in_place(
    path: Path, case: str, key_window: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(path, segment_size=65536, keep_segments=0, key_window=key_window) as queue:
        for n in range(20):
            queue.put(b"%d" % n * 5000, key=str(n) if key_window else None)
        with queue.consumer() as consumer:
            consumer.reserve().dead_letter("bad")
            consumer.ack_many(consumer.reserve_many(14))
    assert not list(path.glob("segment-*01"))  # The oldest keys are now only in the file `keys`.
    for directory in path, path / "dead":
        if case == "header":
            overwrite(directory / "control", 0, b"\xff" * 4096)
        elif case == "tail":
            overwrite(directory / "control", layout.CONTROL.offset("tail"), b"\xff" * 80)
        elif case == "copied":
            (directory / "copy").write_bytes((directory / "meta").read_bytes())
            (directory / "copy").rename(directory / "meta")
    if case == "lost keys":
        (path / "keys").unlink(missing_ok=True)
    fill(path)
    with contextlib.ExitStack() as stack:
        # While a file is open, deleting it frees no space, as if another program took that space.
        for name in "control", "dead/control":
            stack.enter_context((path / name).open("rb"))
        for boot in range(2):
            if case in ("reboot", "lost keys") or boot:
                monkeypatch.setenv("MPQ_BOOT_ID", f"boot {boot}")
            if case == "repair":
                assert mpqueue.repair(path).items == 5 + 1
            with mpqueue.Queue(path) as queue:
                assert [letter.body for letter in queue.dead] == [b"0" * 5000]
                if key_window:
                    known = range(15 if case == "lost keys" else 1, 20)  # Key 0 was released.
                    assert [queue.put(b"", key=str(n)) for n in known] == [n + 1 for n in known]
                assert len(queue) == 5
            fill(path)
    with mpqueue.Queue(path / "dead") as dead:
        assert len(dead) == 1
    assert drain(path) == [b"%d" % n * 5000 for n in range(15, 20)]


def test_keys_survive_an_interrupted_overwrite(path: Path) -> None:
    with mpqueue.Queue(path, segment_size=65536, keep_segments=0, key_window=100) as queue:
        seqs = [queue.put(bytes(10_000), key=str(n)) for n in range(20)]
        with queue.consumer() as consumer:
            consumer.ack_many(consumer.reserve_many(20))
    assert not list(path.glob("segment-*01"))
    size = (path / "keys").stat().st_size
    os.truncate(path / "keys", 4096)
    os.truncate(path / "keys", size)  # The overwrite will fail when it reaches this hole.
    fill(path)
    with pytest.raises(mpqueue.NoSpace, match="cannot write the deduplication file"):
        mpqueue.repair(path)
    overwrite(path / "keys", 0, bytes(4096))  # A crash can lose any key that changes its slot.
    (path.parent / "filler").unlink()
    with mpqueue.Queue(path) as queue:
        assert [queue.put(b"", key=str(n)) for n in range(20)] == seqs


@pytest.mark.parametrize("size", [None, 100_000])
def test_unused_segments_make_space_for_a_lost_control_file(path: Path, size: int | None) -> None:
    with mpqueue.Queue(path, segment_size=1 << 20, keep_segments=1, max_members=16) as queue:
        queue.put_many([bytes(400_000)] * 3, atomic=False)
        queue.put(b"last")
        with queue.consumer() as consumer:
            consumer.ack_many(consumer.reserve_many(3))
    if size is None:
        (path / "control").unlink()
    else:
        os.truncate(path / "control", size)
    fill(path)
    assert drain(path) == [b"last"]


@pytest.mark.each_value
@pytest.mark.parametrize("spare", [False, True])
@pytest.mark.parametrize("reboot", [False, True])
@pytest.mark.parametrize("lost", ["control", "cursor", "meta", "control cursor"])
def test_a_lost_file_takes_spare_space_or_the_error_says_how_much_it_needs(
    path: Path, lost: str, reboot: bool, spare: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    bodies = [b"%d" % n * 100_000 for n in range(4 if spare else 1)]
    with mpqueue.Queue(path, segment_size=1 << 20, max_members=16) as queue:
        for body in bodies:
            queue.put(body)
    assert len(list(path.glob("segment-*"))) == 1 + spare
    for name in lost.split():
        (path / name).unlink()
    fill(path)
    if reboot:
        monkeypatch.setenv("MPQ_BOOT_ID", "another")

    def recover() -> list[bytes]:
        if lost == "meta":
            mpqueue.repair(path)
        return drain(path)

    if not spare:
        with pytest.raises(mpqueue.NoSpace) as error:
            recover()
        (needed,) = re.findall(r"(\d+) (?:more )?bytes", str(error.value))
        filler = path.parent / "filler"
        os.truncate(filler, filler.stat().st_size - int(needed) + 4096)
        with pytest.raises(mpqueue.NoSpace):
            recover()
        os.truncate(filler, filler.stat().st_size - 4096)
    assert recover() == bodies


def test_an_inherited_handle_does_not_touch_an_overwritten_control_file(path: Path) -> None:
    with mpqueue.Queue(path, segment_size=65536) as queue:
        queue.put(b"item")
    fill(path)
    run(
        """
q = mpqueue.Queue(args[0])
reader, writer = os.pipe()
if (pid := os.fork()) == 0:
    os.close(writer)
    os.read(reader, 1)
    try:
        q.put(b"stale")
    except mpqueue.QueueRemoved as error:
        os._exit("was rebuilt" not in str(error))
    os._exit(2)
q.close()
mpqueue.repair(args[0])
with mpqueue.Queue(args[0]) as q:
    os.close(writer)
    assert os.waitpid(pid, 0)[1] == 0
    assert not q.stats().fault
""",
        path,
    )
    assert drain(path) == [b"item"]


def put_and_ack_keys(path: Path, segment_size: int) -> list[int]:
    """Leave a queue whose only segment has two acked items, and return their seqs."""
    with mpqueue.Queue(path, segment_size=segment_size, keep_segments=0, key_window=100) as queue:
        seqs = queue.put_many([b"first", b"second"], keys=["a", "b"])
        with queue.consumer() as consumer:
            consumer.ack_many(consumer.reserve_many(2))
            consumer.checkpoint()
    return seqs


def assert_keys_are_known(path: Path, seqs: list[int]) -> None:
    with mpqueue.Queue(path) as queue:
        assert (queue.put_many([b"", b""], keys=["a", "b"]), len(queue)) == (seqs, 0)


def truncate_cursor(path: Path) -> None:
    """Leave one cursor slot, which still shows that the segment is resolved."""
    os.truncate(path / "cursor", (path / "cursor").stat().st_size // 2)


def test_keys_outlive_the_segment_that_makes_space_for_a_lost_cursor(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seqs = put_and_ack_keys(path, 1 << 20)
    truncate_cursor(path)
    for boot in range(2):
        fill(path)
        monkeypatch.setenv("MPQ_BOOT_ID", f"boot {boot}")
        assert_keys_are_known(path, seqs)


def test_a_segment_is_kept_until_a_lost_keys_file_is_replaced(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seqs = put_and_ack_keys(path, 65536)  # The segment is smaller than `keys`.
    (path / "keys").unlink()
    for boot in 0, 0, 1, 2:
        fill(path)
        monkeypatch.setenv("MPQ_BOOT_ID", f"boot {boot}")
        assert_keys_are_known(path, seqs)
    with mpqueue.Queue(path) as queue, queue.consumer() as consumer:
        (path.parent / "filler").unlink()
        queue.put(b"later")
        consumer.reserve().ack()
        consumer.checkpoint()
    assert not list(path.glob("segment-*01"))
    monkeypatch.setenv("MPQ_BOOT_ID", "last boot")
    assert_keys_are_known(path, seqs)


def test_a_lost_cursor_does_not_take_the_space_of_the_last_copy_of_a_key(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seqs = put_and_ack_keys(path, 65536)
    (path / "keys").unlink()
    truncate_cursor(path)
    fill(path)
    monkeypatch.setenv("MPQ_BOOT_ID", "first boot")
    with pytest.raises(mpqueue.NoSpace, match="cursor file"):
        mpqueue.Queue(path).close()
    (path.parent / "filler").unlink()
    assert_keys_are_known(path, seqs)


def put_and_reclaim_keys(path: Path) -> list[int]:
    """Put 20 items with keys, reclaim their segments, and then delete `keys`."""
    with mpqueue.Queue(path, segment_size=65536, keep_segments=0, key_window=100) as queue:
        seqs = [queue.put(bytes(10_000), key=str(n)) for n in range(20)]
        with queue.consumer() as consumer:
            consumer.ack_many(consumer.reserve_many(20))
    mpqueue.Queue(path).close()  # This saves the remaining keys.
    assert not list(path.glob("segment-*01"))
    (path / "keys").unlink()
    return seqs


def test_a_lost_keys_file_is_replaced_from_the_control_file(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seqs = put_and_reclaim_keys(path)
    fill(path)
    mpqueue.Queue(path).close()
    (path.parent / "filler").unlink()
    mpqueue.Queue(path).close()
    monkeypatch.setenv("MPQ_BOOT_ID", "another")
    with mpqueue.Queue(path) as queue:
        assert [queue.put(b"", key=str(n)) for n in range(20)] == seqs


@pytest.mark.parametrize("segments", [True, False])
def test_recovery_warns_about_keys_that_it_cannot_restore(
    path: Path, segments: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    put_and_reclaim_keys(path)
    if not segments:
        mpqueue.Queue(path).close()
        mpqueue.repair(path)
        assert not list(path.glob("segment-*"))
        (path / "keys").unlink()
    fill(path)
    monkeypatch.setenv("MPQ_BOOT_ID", "another")
    mpqueue.Queue(path).close()
    assert "deduplication keys may have been forgotten" in caplog.text
