"""Store a small JSON object in one disk sector, with a checksum that detects torn writes."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from mpqueue import _native

SIZE = 512
"""The size of a record in bytes. Disks write a sector of this size atomically."""


def pack(values: Mapping[str, object]) -> bytes:
    """Encode `values` as one line of SIZE bytes. Raise ValueError if they do not fit."""
    text = json.dumps(values).encode().ljust(SIZE - 17)
    if len(text) != SIZE - 17:
        raise ValueError(f"the record has {len(text)} bytes, but the limit is {SIZE - 17}")
    return text + b"%016x\n" % _native.xxh64(text)


def unpack(slot: bytes) -> dict[str, Any] | None:
    """Decode a record, or return None if it is torn or corrupt."""
    text, check = slot[: SIZE - 17], slot[SIZE - 17 :]
    if check != b"%016x\n" % _native.xxh64(text):
        return None
    try:
        values = json.loads(text)
    except ValueError:
        return None
    return values if isinstance(values, dict) else None
