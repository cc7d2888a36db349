"""A newer format version in any file is refused, but a flipped bit is not taken for one."""

import struct
from collections.abc import Callable
from pathlib import Path

import pytest
import xxhash

import mpqueue
from mpqueue import reader
from mpqueue._model import layout
from mpqueue.reader.files import read_meta

FILES = ["meta", "control", "cursor", layout.segment_name(1)]


def _create(spool: Path) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16) as queue, queue.consumer() as consumer:
        queue.put_many([b"dead letter", b"item"])
        consumer.reserve().dead_letter("failed")
        queue.checkpoint()


def _set_version_3(path: Path, *, valid_checksum: bool) -> None:
    spool, name = path.parent, path.name
    meta, _ = read_meta(spool)
    cursor = layout.CURSOR_SLOT.unpack((spool / "cursor").read_bytes())
    identity = layout.CONTROL.offset("identity_hash")
    hash_offset, hashed_bytes, seed = {
        "meta": (4088, 4088, 0),
        "control": (identity, identity, 0),
        "cursor": (504, cursor["slot_bytes"], meta.hash_seed),
    }.get(name, (120, 120, meta.hash_seed))
    with open(spool / name, "r+b") as file:
        data = bytearray(file.read(hashed_bytes + 8))
        struct.pack_into("<I", data, 8, 3)
        if valid_checksum:
            struct.pack_into("<Q", data, hash_offset, 0)
            checksum = xxhash.xxh64_intdigest(bytes(data[:hashed_bytes]), seed)
            struct.pack_into("<Q", data, hash_offset, checksum)
        file.seek(0)
        file.write(data)


def _digests(spool: Path) -> dict[Path, int]:
    files = filter(Path.is_file, spool.rglob("*"))
    return {path: xxhash.xxh64_intdigest(path.read_bytes()) for path in files}


def _check_refused(spool: Path, name: str, *operations: Callable[[Path], object]) -> None:
    before = _digests(spool)
    for operation in operations:
        with pytest.raises(mpqueue.FormatError, match=f"{name}.* 3"):
            operation(spool)
    assert _digests(spool) == before


@pytest.mark.parametrize("name", FILES)
def test_newer_version_is_refused_without_changes(spool: Path, name: str) -> None:
    _create(spool)
    _set_version_3(spool / name, valid_checksum=True)
    _check_refused(spool, name, mpqueue.Queue, mpqueue.repair, reader.verify)
    if name != "meta":
        (spool / "meta").unlink()
        _check_refused(spool, name, mpqueue.repair)


@pytest.mark.parametrize("name", ["meta", "control", layout.segment_name(1)])
def test_newer_dead_letters_are_not_reported_as_corrupt(spool: Path, name: str) -> None:
    _create(spool)
    _set_version_3(spool / "dead" / name, valid_checksum=True)
    _check_refused(spool, name, mpqueue.repair, reader.verify)


@pytest.mark.parametrize("name", ["cursor", layout.segment_name(1)])
def test_two_newer_headers_are_refused_despite_an_unknown_checksum(spool: Path, name: str) -> None:
    _create(spool)
    slot_bytes = layout.cursor_slot_bytes(read_meta(spool)[0].window_items)
    with open(spool / name, "r+b") as file:
        prefix = file.read(8) + struct.pack("<I", 3)
        for offset in 0, slot_bytes if name == "cursor" else layout.SEGMENT_HEADER_B:
            file.seek(offset)
            file.write(prefix)
    _check_refused(spool, name, mpqueue.Queue, mpqueue.repair, reader.verify)


def test_a_repair_that_is_refused_for_an_open_queue_changes_no_dead_letters(spool: Path) -> None:
    _create(spool)
    with mpqueue.Queue(spool):
        before = _digests(spool / "dead")
        with pytest.raises(mpqueue.QueueInUse):
            mpqueue.repair(spool)
        assert _digests(spool / "dead") == before


@pytest.mark.parametrize("name", FILES)
def test_flipped_version_bit_loses_nothing(spool: Path, name: str) -> None:
    _create(spool)
    _set_version_3(spool / name, valid_checksum=False)
    with mpqueue.Queue(spool) as queue:
        assert queue.get_nowait() == b"item"
        queue.task_done()
