"""A store in a database of RocksDB."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from mpqueue.codecs.base import library
from mpqueue.stores.base import Op, hold

__all__ = ["RocksdbStore"]


class RocksdbStore:
    """The default column family of a directory. A durable commit syncs the log, and with it all
    commits before; others leave that to the kernel."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Opens or makes the database. Raises ImportError, QueueInUse, OSError, Exception."""
        self._rocks: Any = library("rocksdict", "rocksdb", "RocksdbStore")
        self.path = os.path.realpath(path)  # one lock, by whatever link it is reached
        self._held = hold(f"{self.path}-lock")
        try:
            self._db = self._rocks.Rdict(self.path, self._rocks.Options(raw_mode=True))
        except BaseException:
            os.close(self._held)
            raise
        self._options = {durable: self._rocks.WriteOptions() for durable in (False, True)}
        self._options[True].sync = True

    def get(self, key: bytes) -> bytes | None:
        """See Store."""
        value: bytes | None = self._db.get(key)
        return value

    def seek(self, key: bytes) -> tuple[bytes, bytes] | None:
        """See Store."""
        cursor = self._db.iter()
        cursor.seek(key)
        return (cursor.key(), cursor.value()) if cursor.valid() else None

    def seek_back(self, key: bytes) -> tuple[bytes, bytes] | None:
        """See Store."""
        cursor = self._db.iter()
        cursor.seek_for_prev(key)
        return (cursor.key(), cursor.value()) if cursor.valid() else None

    def commit(self, ops: Sequence[Op], durable: bool) -> None:
        """See Store."""
        batch = self._rocks.WriteBatch(raw_mode=True)
        for key, value in ops:
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        self._db.write(batch, self._options[durable])

    def close(self) -> None:
        """See Store."""
        if self._held >= 0:
            self._db.close()
            os.close(self._held)
            self._held = -1

    def __repr__(self) -> str:
        return f"<RocksdbStore {self.path!r}>"
