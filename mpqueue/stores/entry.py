"""An item as a value of the store, and the keys that a queue has there.

A value is u64 enqueued_at (ns), u64 epoch, u32 length of the extension, the extension, whose
entries are those of a frame of the ring (docs/reference/format.md), and the body.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

from mpqueue._core.stdlib_compat import check_delay
from mpqueue._model import extension, layout

META = b"\0"
ITEMS = b"\1"
LETTERS = b"\2"
ATTEMPTS = b"\3"
KEYS = b"\4"
"""The first byte of a key; behind it the seq, big endian, but for META, which is one."""

CIPHERS = META + b"\1"
"""The key of what tells a wrong encryption key from the right one."""

FLUSHED = META + b"\2"
"""Gets another value at each flush: a store need not sync for a commit that changes nothing."""

DEDUP_MASK = META + b"\3"
"""The wrapped dedup secret of an encrypted store; see `codecs.keys`."""

EXTENSION_MAX = 61_440
_OF_LETTERS = (
    layout.EXT_ATTEMPTS,
    layout.EXT_REASON,
    layout.EXT_HISTORY,
    layout.EXT_ENQUEUED,
    layout.EXT_NOT_BEFORE,
)
_HEAD = struct.Struct("<QQI")


class Entry(NamedTuple):
    """A value, taken apart."""

    enqueued_at: int
    epoch: int
    extension: bytes
    body: bytes


def key_of(lane: bytes, seq: int) -> bytes:
    """The key of a seq."""
    return lane + seq.to_bytes(8, "big")


def seq_of(key: bytes) -> int:
    """The seq of a key."""
    return int.from_bytes(key[1:], "big")


def pack(entry: Entry) -> bytes:
    """The value that stands for it."""
    head = _HEAD.pack(entry.enqueued_at, entry.epoch, len(entry.extension))
    return head + entry.extension + entry.body


def unpack(value: bytes) -> Entry:
    """The other way."""
    enqueued_at, epoch, length = _HEAD.unpack_from(value)
    start = _HEAD.size + length
    return Entry(enqueued_at, epoch, value[_HEAD.size : start], value[start:])


def pack_headers(headers: Mapping[str, str] | None) -> bytes:
    """An extension with these headers. TypeError, ValueError."""
    if not headers:
        return b""
    return extension.pack({layout.EXT_HEADERS: extension.pack_headers(headers)})


def pack_delay(delay: float | None) -> bytes:
    """An extension with the time before which nobody gets the item. ValueError."""
    check_delay(delay)
    if not delay:
        return b""
    due = time.time_ns() + int(delay * 1e9)
    return extension.pack({layout.EXT_NOT_BEFORE: due.to_bytes(8, "little")})


def delay_of(entry: Entry) -> float:
    """Seconds until it is due; not above 0: it is."""
    due = extension.unpack(entry.extension).get(layout.EXT_NOT_BEFORE)
    return 0.0 if due is None else (int.from_bytes(due, "little") - time.time_ns()) / 1e9


def delayed(entry: Entry, delay: float) -> Entry:
    """The same item, due so much later than now."""
    kept = extension.unpack(entry.extension)
    kept.pop(layout.EXT_NOT_BEFORE, None)
    packed = extension.pack(kept)
    return entry._replace(extension=packed + pack_delay(delay))


def moved(entry: Entry, origin: bytes, **more: Any) -> Entry:
    """The item in another lane: with its origin, and what is said of it there, without what was
    said of it here."""
    kept = extension.unpack(entry.extension)
    for kind in _OF_LETTERS:
        kept.pop(kind, None)
    kept.setdefault(layout.EXT_ORIGIN, origin)
    kept.update({getattr(layout, f"EXT_{name.upper()}"): value for name, value in more.items()})
    packed = extension.pack(kept)
    return entry._replace(extension=packed)
