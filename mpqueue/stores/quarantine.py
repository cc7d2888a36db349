"""Remove the corrupt items that are found when a StoreQueue is opened."""

from collections.abc import Mapping

from mpqueue._model import extension, layout
from mpqueue._util.plural import count
from mpqueue.exceptions import Corrupt, NoSpace
from mpqueue.stores.base import Op, Store
from mpqueue.stores.dedup import hash_of
from mpqueue.stores.entry import ITEMS, KEYS, QUARANTINE, checksum, extension_of, key_of, seq_of


def quarantine(store: Store, corrupt: Mapping[bytes, object]) -> Corrupt:
    """Move the corrupt items out of the queue, and return the exception that reports them.

    `corrupt` maps their store keys to their values. If the store is full, no copies are kept.
    """
    deletions: list[Op] = []
    copies: list[Op] = []
    for key, value in corrupt.items():
        data = value if isinstance(value, bytes) else str(value).encode()
        deletions.append((key, None))
        copies.append((QUARANTINE + checksum(data), data))
        if key.startswith(ITEMS):  # Release the deduplication key, so that the put can be repeated.
            deletions.append((_original_key(store, data) or key_of(KEYS, seq_of(key)), None))
    outcome = "and saved in the store under keys that start with the byte 0x05"
    try:
        store.commit(deletions + copies, True)
    except NoSpace:
        # Delete the items without saving them. The queue must be able to open, because draining it
        # may be the only way to free space.
        store.commit(deletions, True)
        outcome = "but not saved, because the store is full"
    error = Corrupt(
        f"{store!r}: {count(len(corrupt), 'corrupt item', 'were')} removed from the queue or its "
        f"dead letters {outcome}; open the queue again to use the other items"
    )
    error.lost_items = len(corrupt)
    return error


def _original_key(store: Store, value: bytes) -> bytes | None:
    """Return the store key under which a requeued item's deduplication key is stored.

    `value` is the item's corrupt store value. Return None if its metadata leads to no such key.
    """
    metadata = extension.unpack(extension_of(value))
    if layout.EXT_REDRIVEN in metadata:
        # A redriven item's deduplication key was released when the item was dead-lettered.
        return None
    key = key_of(KEYS, int.from_bytes(metadata.get(layout.EXT_ORIGIN, b"")[-8:], "little"))
    return key if store.get(key) == hash_of(metadata.get(layout.EXT_KEY, b"")) else None
