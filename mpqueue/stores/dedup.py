"""Deduplication for StoreQueue, based on a window of the most recent keys.

The store holds the hash of each key under its item's sequence number. An in-memory index by hash
lets a put detect a duplicate without reading the store.

Invariants:

I1  A key is written in the same commit as its item.
I2  A key is indexed as soon as its put has a sequence number. A concurrent put with the same key
    waits for that commit, and retries if the commit wrote nothing.
I3  A new key evicts the oldest key from a full index. If the new key's commit writes nothing, the
    evicted key is restored, provided that it had been committed.
I4  When an item becomes a dead letter, the same commit deletes its key. The key is removed from the
    index before that commit, so code that sees the dead letter can immediately put an item with
    that key.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Iterable, Sequence

from mpqueue._model.extension import KEY_MAX
from mpqueue.exceptions import OptionsMismatch
from mpqueue.stores.base import Op, Store
from mpqueue.stores.entry import KEYS, key_of, scan
from mpqueue.stores.put import Put


def checked(key: object) -> bytes:
    """Validate a deduplication key and return it as bytes."""
    if isinstance(key, str):
        key = key.encode()
    if not isinstance(key, bytes):
        raise TypeError(f"a deduplication key must be bytes or str, not {type(key).__name__}")
    if not 1 <= len(key) <= KEY_MAX:
        raise ValueError(f"a deduplication key must have 1 to {KEY_MAX} bytes, not {len(key)}")
    return key


def checked_keys(keys: Iterable[object]) -> list[bytes | None]:
    """Validate the deduplication keys of a batch, in which None means that an item has no key."""
    if isinstance(keys, str | bytes):
        raise TypeError("keys must be an iterable with a key for each item, not one key")
    return [None if key is None else checked(key) for key in keys]


def hash_of(key: bytes) -> bytes:
    """Return the 16-byte hash that is stored in place of a deduplication key."""
    return hashlib.blake2b(key, digest_size=16).digest()


class DedupWindow:
    """The most recent deduplication keys.

    Hold the queue's state lock to call any method except `hashes` and `seq_of`.
    """

    def __init__(self, store: Store, window: int | None) -> None:
        """Load the newest `window` keys and delete the older ones. None disables deduplication."""
        self.window = window
        self._known = OrderedDict[bytes, int]()  # Sequence numbers by key hash, oldest first.
        self._pending: dict[bytes, Put] = {}  # Uncommitted puts by key hash.
        # Maps the hash of each uncommitted deduplication key to the hash and seq of the old key
        # that it pushed out of the window. The old key is restored if the commit writes nothing.
        self._evicted: dict[bytes, tuple[bytes, int]] = {}
        if window is None:
            return
        old: list[Op] = []
        for seq, digest in scan(store, KEYS):
            self._known[digest] = seq
            old += self._trim()
        if old:
            store.commit(old, False)

    def hashes(self, keys: Sequence[bytes | None], path: str) -> list[bytes | None]:
        """Return the hash of each key. Raise OptionsMismatch if deduplication is disabled."""
        if self.window is None:
            raise OptionsMismatch(
                f"{path}: deduplication is not enabled; put without a key, or open the queue with "
                "key_window"
            )
        return [None if key is None else hash_of(key) for key in keys]

    def __len__(self) -> int:
        return len(self._known)

    def seq_of(self, digest: bytes | None) -> int | None:
        """Return the seq of the item whose deduplication key has this hash, or None if unknown."""
        return None if digest is None else self._known.get(digest)

    def release(self, digest: bytes, seq: int) -> None:
        """Forget a deduplication key's hash, unless an item other than `seq` now has that key."""
        self._evicted = {new: old for new, old in self._evicted.items() if old != (digest, seq)}
        if self._known.get(digest) == seq:
            del self._known[digest]

    def restore(self, digest: bytes, seq: int) -> None:
        """Undo release() after the commit that should have deleted the key has failed.

        The key's hash returns to the deduplication window as its newest entry.
        """
        if self.window is not None:
            self._known.setdefault(digest, seq)

    def fresh(self, hashes: Sequence[bytes | None]) -> list[int]:
        """Return the indexes of a batch's items that are not duplicates, given their key hashes."""
        seen: set[bytes | None] = set()
        chosen = []
        for at, digest in enumerate(hashes):
            if digest is None or (digest not in self._known and digest not in seen):
                chosen.append(at)
            seen.add(digest)
        return chosen

    def find(self, digest: bytes) -> tuple[int, Put | None]:
        """Return the seq of the item with this key hash, and its `Put` (None once committed)."""
        return self._known[digest], self._pending.get(digest)

    def remember(self, digest: bytes, seq: int, put: Put) -> list[Op]:
        """Add a key's hash to the window, and return the operations for its item's commit.

        The operations store the hash, and delete the oldest keys if there are more than
        `key_window`.
        """
        if self.window is not None and len(self._known) >= self.window:
            oldest = next(iter(self._known))
            if oldest not in self._pending:
                self._evicted[digest] = oldest, self._known[oldest]
        self._known[digest] = seq
        self._pending[digest] = put
        return [(key_of(KEYS, seq), digest), *self._trim()]

    def written(self, digests: Sequence[bytes], accepted: bool) -> None:
        """Record that the commit of these key hashes has ended.

        If `accepted` is false, nothing was written, so forget these hashes and restore the older
        ones that they pushed out of the deduplication window.
        """
        for digest in reversed(digests):
            self._pending.pop(digest, None)
            oldest, seq = self._evicted.pop(digest, (None, 0))
            if not accepted:
                self._known.pop(digest, None)
                if oldest is not None and oldest not in self._known:
                    self._known[oldest] = seq
                    self._known.move_to_end(oldest, last=False)

    def _trim(self) -> list[Op]:
        gone: list[Op] = []
        while self.window is not None and len(self._known) > self.window:
            gone.append((key_of(KEYS, self._known.popitem(last=False)[1]), None))
        return gone
