"""An in-memory store, for tests and for queues that need not outlive their process."""

import threading
from bisect import bisect_left, bisect_right
from collections.abc import Sequence

from mpqueue.stores.base import Op

# Deleted keys are removed from the sorted list only in groups of more than this many.
_DELETED_KEYS = 100


class MemoryStore:
    """A `Store` that keeps its data in memory. Nothing is durable."""

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        # Deleted keys are removed from this sorted list in bulk. A queue deletes at the front, so
        # removing them one by one would shift the whole list each time.
        self._keys: list[bytes] = []
        self._lock = threading.Lock()

    def get(self, key: bytes) -> bytes | None:
        """Read the value of a key.

        Args:
            key: The key to look up.

        Returns:
            The value, or None if the key does not exist.
        """
        return self._values.get(key)

    def seek(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Find the lowest key that is greater than or equal to `key`, in byte order.

        Args:
            key: The lower bound, which need not exist.

        Returns:
            The key that was found and its value, or None if there is no such key.
        """
        with self._lock:
            return self._first(range(bisect_left(self._keys, key), len(self._keys)))

    def seek_back(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Find the highest key that is less than or equal to `key`, in byte order.

        Args:
            key: The upper bound, which need not exist.

        Returns:
            The key that was found and its value, or None if there is no such key.
        """
        with self._lock:
            return self._first(range(bisect_right(self._keys, key) - 1, -1, -1))

    def _first(self, indexes: range) -> tuple[bytes, bytes] | None:
        """Return the first existing key at these indexes of `_keys`, and its value."""
        at = next((each for each in indexes if self._keys[each] in self._values), indexes.stop)
        key = None if at == indexes.stop else self._keys[at]
        # Remove a long run of deleted keys, so that later searches do not pass it again.
        if len(passed := range(indexes.start, at, indexes.step)) > _DELETED_KEYS:
            del self._keys[min(passed) : max(passed) + 1]
        return None if key is None else (key, self._values[key])

    def commit(self, ops: Sequence[Op], durable: bool) -> None:
        """Apply a sequence of writes atomically.

        Args:
            ops: (key, value) pairs. A value of None deletes the key.
            durable: Ignored, because nothing is written to disk.
        """
        with self._lock:
            for key, value in ops:
                if value is None:
                    self._values.pop(key, None)
                else:
                    self._values[key] = value
                    at = bisect_left(self._keys, key)
                    if at == len(self._keys) or self._keys[at] != key:
                        self._keys.insert(at, key)
            if len(self._keys) > 2 * len(self._values) + _DELETED_KEYS:
                self._keys = sorted(self._values)

    def close(self) -> None:
        """Do nothing. The data remains available to the next queue that uses this store."""

    def __repr__(self) -> str:
        return f"<MemoryStore at {id(self):#x}>"
