"""Store a small JSON object in one disk sector, with a checksum that detects torn writes."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import TypeVar

from mpqueue import _native

T = TypeVar("T")

SIZE = 512
"""The size of a sector record in bytes. Disks write a sector of this size atomically."""
_ENCODER = json.JSONEncoder(separators=(",", ":"))


def pack(values: Mapping[str, object]) -> bytes:
    """Encode `values` as one line of SIZE bytes. Raise ValueError if they do not fit."""
    text = _ENCODER.encode(values).encode().ljust(SIZE - 17)
    if len(text) != SIZE - 17:
        raise ValueError(f"the record has {len(text)} bytes, but the limit is {SIZE - 17}")
    return text + b"%016x\n" % _native.xxh64(text)


def unpack(slot: bytes, kind: Callable[..., T]) -> T | None:
    """Decode a sector's JSON object, and pass its fields to `kind` as keyword arguments.

    Return the result, or None if the sector is corrupt or `kind` does not accept the fields.
    """
    text, check = slot[: SIZE - 17], slot[SIZE - 17 :]
    if check != b"%016x\n" % _native.xxh64(text):
        return None
    try:
        return kind(**json.loads(text))
    except (TypeError, ValueError):
        return None
