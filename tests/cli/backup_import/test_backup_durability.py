"""A backup survives a power cut as soon as it has its final name.

The test records what each fsync covered. As in POSIX, nothing else is considered durable.
"""

import errno
import os
from pathlib import Path

import pytest

import mpqueue
from mpqueue._core.salvage import intact_meta_slots, pack_meta_slot


def _contents(path: Path) -> object:
    if path.is_dir():
        return {entry.name: entry.stat().st_ino for entry in path.iterdir()}
    return path.read_bytes()


def test_a_backup_is_durable(spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16, key_window=100) as queue:
        for number in range(5):
            queue.put(bytes(30_000), key=str(number))
        with queue.consumer() as consumer:
            consumer.reserve().dead_letter()
    target = tmp_path / "backup"
    durable: dict[int, object] = {}

    def fsync(descriptor: int) -> None:
        path = Path(f"/proc/self/fd/{descriptor}")
        if not target.exists() or path.samefile(tmp_path):  # after the rename it is too late
            durable[path.stat().st_ino] = _contents(path)

    monkeypatch.setattr(os, "fsync", fsync)
    mpqueue.backup(spool, target)

    paths = [tmp_path, target, *target.rglob("*")]
    assert {target / "keys", target / "dead" / "meta"} <= set(paths)
    assert [path for path in paths if durable.get(path.stat().st_ino) != _contents(path)] == []


@pytest.mark.parametrize("call", ["pwrite", "fsync"])
def test_a_write_error_names_the_destination(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"item")

    def fail(*_: object) -> None:
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    monkeypatch.setattr(os, call, fail)
    target = tmp_path / "backup"
    with pytest.raises(OSError, match=os.strerror(errno.EDQUOT)) as raised:
        mpqueue.backup(spool, target)
    assert (raised.value.errno, raised.value.filename) == (errno.EDQUOT, str(target))
    assert list(tmp_path.iterdir()) == [spool]


def test_an_error_after_the_rename_keeps_its_errno(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mpqueue.Queue(spool).close()
    target = tmp_path / "backup"

    def fsync(descriptor: int) -> None:
        if target.exists():
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(OSError, match="may not survive a power cut") as raised:
        mpqueue.backup(spool, target)
    assert (raised.value.errno, raised.value.filename) == (errno.EIO, str(target))


def test_a_seal_after_the_snapshot_is_not_copied(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A consumer of the copy would otherwise assume that it has received every item."""
    with mpqueue.Queue(spool) as queue:
        queue.put(b"first")

        def fsync(descriptor: int) -> None:
            if not queue.stats().sealed:
                queue.put(b"last")
                queue.seal()

        monkeypatch.setattr(os, "fsync", fsync)
        for name, expected in (("during", (1, False)), ("after", (2, True))):
            with mpqueue.Queue(mpqueue.backup(spool, tmp_path / name).path) as copy:
                assert (len(copy), copy.stats().sealed) == expected


def test_a_backup_omits_the_intent_record(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"item")
        original = (meta := spool / "meta").read_bytes()
        slots = [slot | {"intent": b"\1" * 48} for slot in intact_meta_slots(spool)]
        meta.write_bytes(b"".join(map(pack_meta_slot, slots)))
        mpqueue.backup(spool, tmp_path / "backup")
        meta.write_bytes(original)
    assert [any(slot["intent"]) for slot in intact_meta_slots(tmp_path / "backup")] == [False] * 2
