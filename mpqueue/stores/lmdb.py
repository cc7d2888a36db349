"""A store in an environment of LMDB.

LMDB copies each page that it changes, so in a map that is full nothing can be deleted either. The
map is therefore larger than `map_size`, and commits are bounded here by the pages in use: new items
by `map_size`; items that are moved or put off, and grow by it, by twice that; others by the map.
"""

from __future__ import annotations

import errno
import os
import weakref
from collections.abc import Sequence
from typing import Any

from mpqueue._util.extras import library
from mpqueue.exceptions import NoSpace
from mpqueue.stores.base import Op, abandon_if_lost, hold
from mpqueue.stores.entry import ITEMS, LETTERS

__all__ = ["LmdbStore"]

_SPARE = 1 << 20  # for LMDB's own pages, however small map_size is
_PAGES = ("branch_pages", "leaf_pages", "overflow_pages")


class LmdbStore:
    """One map in a directory. Every commit is durable, also where the queue does not ask for it:
    without its syncs a power cut could damage all that LMDB has."""

    def __init__(self, path: str | os.PathLike[str], *, map_size: int = 1 << 34) -> None:
        """Opens or makes the environment. map_size: bytes that puts may fill; it takes none of
        them ahead. Raises ImportError, QueueInUse, OSError, lmdb.Error."""
        self._lmdb: Any = library("lmdb", "lmdb", "LmdbStore")
        self.path = os.path.abspath(path)
        os.makedirs(self.path, mode=0o700, exist_ok=True)
        self._size = map_size
        self._held = hold(os.path.join(self.path, "in-use"))
        try:
            self._env = self._lmdb.open(self.path, map_size=4 * map_size + _SPARE)
        except BaseException:
            self._held.close()
            raise
        weakref.finalize(self, abandon_if_lost, self._held, self._env)

    def get(self, key: bytes) -> bytes | None:
        """See Store."""
        with self._env.begin() as transaction:
            value: bytes | None = transaction.get(key)
            return value

    def seek(self, key: bytes) -> tuple[bytes, bytes] | None:
        """See Store."""
        with self._env.begin() as transaction, transaction.cursor() as cursor:
            return cursor.item() if cursor.set_range(key) else None

    def seek_back(self, key: bytes) -> tuple[bytes, bytes] | None:
        """See Store."""
        with self._env.begin() as transaction, transaction.cursor() as cursor:
            found = cursor.set_range(key)
            if not found or cursor.key() != key:
                found = cursor.prev() if found else cursor.last()
            return cursor.item() if found else None

    def commit(self, ops: Sequence[Op], durable: bool) -> None:
        """See Store."""
        self._held.fileno()  # Raises if other code closed the store's descriptors.
        try:
            with self._env.begin(write=True) as transaction:
                written = removed = 0
                for key, value in ops:
                    if value is None:
                        was_there = transaction.delete(key)
                    else:
                        was_there = transaction.replace(key, value) is not None
                    if key.startswith((ITEMS, LETTERS)):
                        written += value is not None
                        removed += was_there
                if written:
                    facts = transaction.stat()
                    used = facts["psize"] * sum(facts[kind] for kind in _PAGES)
                    if used > self._size * (1 if written > removed else 2):
                        raise self._full()
        except self._lmdb.MapFullError as error:
            raise self._full() from error

    def _full(self) -> NoSpace:
        return NoSpace(
            errno.ENOSPC,
            f"{self.path}: it has grown to its map_size: consume items, purge dead letters, or "
            "give LmdbStore a larger one",
        )

    def close(self) -> None:
        """See Store."""
        if not self._held.closed and not abandon_if_lost(self._held, self._env):
            self._env.close()
            self._held.close()

    def __repr__(self) -> str:
        return f"<LmdbStore {self.path!r}>"
