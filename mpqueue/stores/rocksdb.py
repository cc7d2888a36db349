"""A store backed by RocksDB."""

from __future__ import annotations

import os
import weakref
from collections.abc import Sequence
from typing import Any

from mpqueue._util.descriptors import Descriptor
from mpqueue._util.extras import library
from mpqueue.stores.base import Op, abandon_if_lost, leak, lock_file, prepare_directory

_LEFTOVERS = r"LOCK|LOG(\.old\.\d+)?|IDENTITY|MANIFEST-\d+|\d+\.dbtmp|rocksdict-config\.json"


def _abandon_if_unusable(owner: int, lock: Descriptor, db: object) -> bool:
    """Leak the database and return True if this process cannot safely close it."""
    if os.getpid() == owner:
        return abandon_if_lost(lock, db)
    # A forked child would write to the parent's files and wait for threads that it does not have.
    leak(db)
    lock.close()
    return True


class RocksdbStore:
    """A `Store` in the default column family of a RocksDB database.

    A durable commit syncs the write-ahead log, which also makes all earlier commits durable.

    Args:
        path: The database directory. It is created with mode 0700 if necessary.

    Raises:
        ImportError: The ``rocksdb`` extra is not installed.
        NotAQueue: The directory contains other files and no database.
        QueueInUse: The store is already open.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._rocks: Any = library("rocksdict", "rocksdb", "RocksdbStore")
        self.path = os.path.realpath(path)  # All symbolic links must lead to the same lock file.
        prepare_directory(self.path, "CURRENT", _LEFTOVERS)
        self._file_lock = lock_file(f"{self.path}-lock")
        try:
            self._db = self._rocks.Rdict(self.path, self._rocks.Options(raw_mode=True))
        except BaseException:
            self._file_lock.close()
            raise
        self._pid = os.getpid()
        weakref.finalize(self, _abandon_if_unusable, self._pid, self._file_lock, self._db)
        self._options = {durable: self._rocks.WriteOptions() for durable in (False, True)}
        self._options[True].sync = True

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None if it does not exist. See `Store.get`."""
        value: bytes | None = self._db.get(key)
        return value

    def seek(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Return the first (key, value) pair at or after `key`, or None. See `Store.seek`."""
        cursor = self._db.iter()
        cursor.seek(key)
        return (cursor.key(), cursor.value()) if cursor.valid() else None

    def seek_back(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Return the last (key, value) pair at or before `key`, or None. See `Store.seek_back`."""
        cursor = self._db.iter()
        cursor.seek_for_prev(key)
        return (cursor.key(), cursor.value()) if cursor.valid() else None

    def commit(self, ops: Sequence[Op], durable: bool) -> None:
        """Apply a sequence of writes atomically. Errors from RocksDB are propagated unchanged.

        Args:
            ops: (key, value) pairs. A value of None deletes the key.
            durable: Whether this and all earlier commits must be on disk on return.
        """
        self._file_lock.fileno()  # Raises if other code closed the store's descriptors.
        batch = self._rocks.WriteBatch(raw_mode=True)
        for key, value in ops:
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        self._db.write(batch, self._options[durable])

    def close(self) -> None:
        """Close the database and release its lock. This method is idempotent."""
        if not self._file_lock.closed and not _abandon_if_unusable(
            self._pid, self._file_lock, self._db
        ):
            self._db.close()
            self._file_lock.close()

    def __repr__(self) -> str:
        return f"<RocksdbStore {self.path!r}>"
