"""A newer format version in any file is refused, but a flipped bit is not taken for one."""

from __future__ import annotations

import struct
from pathlib import Path

import pytest
import xxhash

import mpqueue
from mpqueue import reader
from mpqueue._model import layout
from mpqueue.reader.files import read_meta

FILES = ["meta", "control", "cursor", layout.segment_name(1)]


def _create_with_version_3(spool: Path, name: str, *, valid_checksum: bool) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"item")
        queue.checkpoint()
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


def _digests(spool: Path) -> dict[str, int]:
    return {path.name: xxhash.xxh64_intdigest(path.read_bytes()) for path in spool.iterdir()}


@pytest.mark.parametrize("name", FILES)
def test_newer_version_is_refused_without_changes(spool: Path, name: str) -> None:
    _create_with_version_3(spool, name, valid_checksum=True)
    before = _digests(spool)
    for operation in (mpqueue.Queue, mpqueue.repair, reader.verify):
        with pytest.raises(mpqueue.FormatError, match=f"{name}.* 3"):
            operation(spool)
    assert _digests(spool) == before


@pytest.mark.parametrize("name", FILES)
def test_flipped_version_bit_loses_nothing(spool: Path, name: str) -> None:
    _create_with_version_3(spool, name, valid_checksum=False)
    with mpqueue.Queue(spool) as queue:
        assert queue.get_nowait() == b"item"
        queue.task_done()
