"""Store a small JSON object in one disk sector, with a checksum that detects torn writes."""

import json
from collections.abc import Callable, Mapping

from mpqueue import _native

SIZE = 512
"""The size of a sector record in bytes. Disks write a sector of this size atomically."""
_TEXT_SIZE = SIZE - 17  # A checksum of 16 hexadecimal digits and a newline follow the text.
_ENCODER = json.JSONEncoder(separators=(",", ":"))


def pack(values: Mapping[str, object]) -> bytes:
    """Encode `values` as one line of SIZE bytes. Raise ValueError if they do not fit."""
    text = _ENCODER.encode(values).encode().ljust(_TEXT_SIZE)
    if len(text) != _TEXT_SIZE:
        raise ValueError(f"the record has {len(text)} bytes, but the limit is {_TEXT_SIZE}")
    return text + b"%016x\n" % _native.xxh64(text)


def unpack[T](slot: bytes, kind: Callable[..., T]) -> T | None:
    """Decode a sector's JSON object, and pass its fields to `kind` as keyword arguments.

    Return the result, or None if the sector is corrupt or `kind` does not accept the fields.
    """
    text, check = slot[:_TEXT_SIZE], slot[_TEXT_SIZE:]
    if check != b"%016x\n" % _native.xxh64(text):
        return None
    try:
        return kind(**json.loads(text))
    except TypeError, ValueError:
        return None
