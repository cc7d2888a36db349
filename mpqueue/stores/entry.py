"""The format of the keys and values that a StoreQueue writes to its store.

An item's value consists of the enqueue time in nanoseconds (u64), the epoch (u64), the extension
length (u32), the extension and the body. The extension holds metadata entries in the same format as
a frame of `mpqueue.Queue` (see docs/reference/format.md). Since format 2, a u64 checksum
with its highest bit set precedes these fields, because SQLite and LMDB do not verify their data. An
upgraded store can contain values of both formats.
"""

import struct
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from mpqueue._core.stdlib_compat import check_delay
from mpqueue._model import extension, layout
from mpqueue._native import xxh64
from mpqueue.exceptions import FormatError
from mpqueue.stores.base import Store, corrupt_store

FORMAT = 2

META = b"\0"
ITEMS = b"\1"
DEAD_LETTERS = b"\2"
ATTEMPTS = b"\3"
KEYS = b"\4"
"""Key prefixes. All except META are followed by a big-endian sequence number."""

QUARANTINE = b"\5"
"""The key prefix for the values of corrupt items. It is followed by the checksum of the value."""

CIPHERS = META + b"\1"
"""The store key for the IDs and fingerprints of the queue's encryption keys."""

FLUSHED = META + b"\2"
"""The store key that each flush writes, because a store may skip the sync for an empty commit."""

DEDUP_MASK = META + b"\3"
"""The store key for the encrypted secret that protects deduplication keys. See `codecs.keys`."""

CODEC = META + b"\4"
"""The store key for the name of the queue's codec."""

NEXT_DEAD = META + b"\5"
"""The store key for the next dead letter's sequence number, stored so that none is reused."""

RETRY_TURN = META + b"\6"
"""The store key that determines when the items that keep failing are next retried.

Its value is a sequence number. After a restart, the consumer delivers the unread items below that
number before it retries the failing ones. See ready.py.
"""

TOTALS = META + b"\7"
"""The store key for the numbers of commits and puts in an on-disk store. See witness.py."""

_RETRY_METADATA = (
    layout.EXT_ATTEMPTS,
    layout.EXT_REASON,
    layout.EXT_HISTORY,
    layout.EXT_ENQUEUED,
    layout.EXT_NOT_BEFORE,
)
_META = struct.Struct("<IIQ16s")  # format, sealed, epoch, uuid
_HEAD = struct.Struct("<QQI")
# A StoreQueue's epoch is a Unix time in microseconds, so a valid epoch is below this limit.
_EPOCH_LIMIT = 1 << 56


class Entry(NamedTuple):
    """The parsed fields of a stored item."""

    enqueued_at: int
    epoch: int
    extension: bytes
    body: bytes


def is_meta(value: bytes | None) -> bool:
    """Return whether `value` looks like the value of a queue's META key, in any format version."""
    return value is not None and len(value) >= _META.size and 0 < _META.unpack_from(value)[0] < 256


def key_of(prefix: bytes, seq: int) -> bytes:
    """Return the store key for a sequence number under a key prefix."""
    return prefix + seq.to_bytes(8, "big")


def seq_of(key: bytes) -> int:
    """Return the sequence number in a store key."""
    return int.from_bytes(key[1:], "big")


def keys_are_intact(keys: Iterable[object], expected: int | None = None) -> bool:
    """Return whether the store keys in `keys` are well-formed and in ascending order.

    If `expected` is given, there must also be exactly that many keys.

    A search in a B-tree silently misses items if a corrupt key is out of order.
    """
    previous, found = b"", 0
    for key in keys:
        if not isinstance(key, bytes) or key <= previous or key[:1] > QUARANTINE:
            return False
        if len(key) not in ((1, 2) if key.startswith(META) else (9,)):
            return False
        previous, found = key, found + 1
    return expected in (None, found)


def scan(store: Store, prefix: bytes, seq: int = 0) -> Iterator[tuple[int, bytes]]:
    """Yield the sequence numbers and values under a key prefix, starting at `seq`.

    Entries that are appended during the scan are excluded, so that the scan always ends.
    """
    last = key_of(prefix, last_seq(store, prefix))
    while (found := store.seek(key_of(prefix, seq))) and found[0] <= last:
        # In a corrupt store, seek() can return a key below the requested one, which would make this
        # loop run forever.
        if found[0] < key_of(prefix, seq):
            raise corrupt_store(store, "its keys are out of order")
        seq = seq_of(checked_size(store, found[0], 9))
        yield seq, found[1]
        seq += 1


def last_seq(store: Store, prefix: bytes) -> int:
    """Return the highest sequence number under a key prefix, or 0 if there is none."""
    found = store.seek_back(key_of(prefix, layout.MASK64))
    if found and found[0] > key_of(prefix, layout.MASK64):
        raise corrupt_store(store, "its keys are out of order")
    return seq_of(checked_size(store, found[0], 9)) if found and found[0].startswith(prefix) else 0


def checked_size(store: Store, value: bytes, size: int) -> bytes:
    """Return a stored key or value, or raise FormatError if its size is not `size`."""
    if len(value) != size:
        raise corrupt_store(store, f"a key or value has {len(value)} bytes instead of {size}")
    return value


def pack(entry: Entry) -> bytes:
    """Serialize an item's fields to a store value that starts with their checksum."""
    head = _HEAD.pack(entry.enqueued_at, entry.epoch, len(entry.extension))
    fields = head + entry.extension + entry.body
    return checksum(fields) + fields


def checksum(data: bytes) -> bytes:
    """Return the 8-byte checksum of `data`, which always has its highest bit set."""
    return (xxh64(data) | 1 << 63).to_bytes(8, "little")


def _head_offset(value: bytes) -> int:
    """Return the size of the checksum that starts an item's store value: 8, or 0 in format 1."""
    return 8 if value[7:8] >= b"\x80" else 0


def is_intact(value: object) -> bool:
    """Return whether a store value passes its checksum, or is a well-formed value of format 1."""
    # Corruption can change the type of a value in SQLite.
    if not isinstance(value, bytes) or len(value) < _HEAD.size:
        return False
    first, epoch, length = _HEAD.unpack_from(value)
    if first >= 1 << 63:
        return bool(first == xxh64(memoryview(value)[8:]) | 1 << 63)
    # The value appears to have format 1, but it could be a format 2 value whose checksum has lost
    # its highest bit. In that case, `epoch` was read from the bytes that hold the enqueue time in
    # nanoseconds. That time is too large for an epoch, so the range check rejects the value. The
    # check also rejects a value whose first bytes were zeroed.
    return bool(0 < epoch < _EPOCH_LIMIT and _HEAD.size + length <= len(value))


def unpack(value: bytes) -> Entry:
    """Parse a store value into an entry, or raise FormatError if it is corrupt."""
    # Do not raise `Corrupt`, because that exception tells the caller that the item was skipped.
    if not is_intact(value):
        raise FormatError(
            "an item in the store has become corrupt; close the StoreQueue and open it again to "
            "remove the item"
        )
    enqueued_at, epoch, length = _HEAD.unpack_from(value, offset := _head_offset(value))
    start = offset + _HEAD.size
    end = start + length
    # tuple.__new__() is several times faster than calling Entry().
    return tuple.__new__(Entry, (enqueued_at, epoch, value[start:end], value[end:]))


def extension_of(value: bytes) -> bytes:
    """Return the extension (metadata) in an item's store value, without verifying the checksum."""
    start = _head_offset(value) + _HEAD.size
    return value[start : start + int.from_bytes(value[start - 4 : start], "little")]


def pack_headers(headers: Mapping[str, str] | None) -> bytes:
    """Validate `headers` and encode them as item metadata. Return b"" if there are none."""
    if not headers:
        return b""
    return extension.pack({layout.EXT_HEADERS: extension.pack_headers(headers)})


def pack_delay(delay: float | None) -> bytes:
    """Validate `delay` and encode the time when it ends as item metadata, or b"" for no delay."""
    check_delay(delay)
    if not delay:
        return b""
    due = time.time_ns() + int(delay * 1e9)
    return extension.pack({layout.EXT_NOT_BEFORE: extension.pack_time(due)})


def due_of(value: bytes) -> int:
    """Return the due time in a store value as Unix time in nanoseconds, or 0 if it has none."""
    if not _HEAD.unpack_from(value, _head_offset(value))[2]:
        return 0
    return extension.integer(extension.unpack(extension_of(value)), layout.EXT_NOT_BEFORE)


def with_due(entry: Entry, due: int) -> Entry:
    """Return a copy of `entry` that is delayed until `due`, a Unix time in nanoseconds.

    If `due` is 0, the copy has no delay.
    """
    kept = extension.unpack(entry.extension)
    kept.pop(layout.EXT_NOT_BEFORE, None)
    if due:
        kept[layout.EXT_NOT_BEFORE] = extension.pack_time(due)
    return entry._replace(extension=extension.pack(kept))


def moved(entry: Entry, origin: bytes, metadata: Mapping[int, bytes]) -> Entry:
    """Return a copy of a stored item, to requeue it or move it to or from the dead-letter queue.

    The copy drops the item's due time, attempt count and dead-letter fields (the entries in
    `_RETRY_METADATA`), and gains the entries in `metadata`. The copy keeps the item's original ID,
    which is `origin` in packed form. If `entry` already records that ID from an earlier move,
    `origin` is ignored.
    """
    kept = extension.unpack(entry.extension)
    for kind in _RETRY_METADATA:
        kept.pop(kind, None)
    kept.setdefault(layout.EXT_ORIGIN, origin)
    return entry._replace(extension=extension.pack({**kept, **metadata}))


def begin_epoch(store: Store) -> tuple[str, int, bool]:
    """Store a higher epoch number, which keeps item IDs unique when a queue is reopened.

    An empty store is initialized as a new queue. Return the queue's UUID, the new epoch and whether
    the queue is sealed. Raise FormatError if the store contains other data.
    """
    value = store.get(META)
    identity, before, sealed = uuid.uuid4().bytes, 0, 0
    if value is not None:
        if len(value) != _META.size or not 1 <= _META.unpack(value)[0] <= FORMAT:
            raise FormatError(
                f"{store!r}: contains other data, a corrupt header or a queue from a newer "
                "mpqueue; nothing was changed. Upgrade mpqueue, restore a backup or use an empty "
                "store"
            )
        _, sealed, before, identity = _META.unpack(value)
    elif store.seek(b"") is not None:
        raise FormatError(
            f"{store!r}: contains data that is not a queue, or is corrupt; use an empty store or "
            "restore a backup"
        )
    epoch = max(before + 1, time.time_ns() // 1000)
    # Commit durably, which also syncs any item that a killed process left unsynced. Otherwise, a
    # repeated put could be dropped as a duplicate of that item, and a power cut could then lose the
    # only copy.
    store.commit([(META, _META.pack(FORMAT, sealed, epoch, identity))], True)
    # `sealed` is stored as 0 or 1. Only corruption sets its other bits, so ignore them.
    return identity.hex(), epoch, bool(sealed & 1)


def pack_meta(identity: str, epoch: int, sealed: bool) -> bytes:
    """Encode the value of the queue's META key. `identity` is the queue's UUID in hexadecimal."""
    return _META.pack(FORMAT, sealed, epoch, bytes.fromhex(identity))
