"""A few values in one sector of a file: JSON, blanks, a checksum. What is torn reads as None."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from mpqueue import _native

SIZE = 512
"""Bytes: disks write a sector whole or not at all."""


def pack(values: Mapping[str, object]) -> bytes:
    """One line of `SIZE` bytes. ValueError when the values do not fit."""
    text = json.dumps(values).encode().ljust(SIZE - 17)
    if len(text) != SIZE - 17:
        raise ValueError(f"{len(text)} bytes are more than a slot holds")
    return text + b"%016x\n" % _native.xxh64(text)


def unpack(slot: bytes) -> dict[str, Any] | None:
    """What was packed."""
    text, check = slot[: SIZE - 17], slot[SIZE - 17 :]
    if check != b"%016x\n" % _native.xxh64(text):
        return None
    try:
        values = json.loads(text)
    except ValueError:
        return None
    return values if isinstance(values, dict) else None
