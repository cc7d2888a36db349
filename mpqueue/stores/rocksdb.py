"""A store backed by RocksDB."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from mpqueue._util.extras import library
from mpqueue.stores.base import Op, prepare_directory
from mpqueue.stores.session import Database

_LEFTOVERS = r"LOCK|LOG(\.old\.\d+)?|IDENTITY|MANIFEST-\d+|\d+\.dbtmp|rocksdict-config\.json"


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
        rocks, directory = self._rocks, self.path
        # RocksDB cannot be reopened after the process daemonizes. Its background threads do not
        # survive a fork, and they would use the old descriptor numbers while the database closes.
        self._database = Database(
            self.path,
            f"{self.path}-lock",
            lambda handles: handles.append(rocks.Rdict(directory, rocks.Options(raw_mode=True))),
            resumable=False,
        )
        self._options = {durable: self._rocks.WriteOptions() for durable in (False, True)}
        self._options[True].sync = True

    @property
    def _db(self) -> Any:
        return self._database.handles()[0]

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
        self._database.check_present()
        batch = self._rocks.WriteBatch(raw_mode=True)
        for key, value in ops:
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        self._db.write(batch, self._options[durable])

    def close(self) -> None:
        """Close the database and release its lock. This method is idempotent."""
        self._database.close()

    def __repr__(self) -> str:
        return f"<RocksdbStore {self.path!r}>"
