"""A store in a database of RocksDB."""

from __future__ import annotations

import os
import re
import weakref
from collections.abc import Sequence
from typing import Any

from mpqueue._util.extras import library
from mpqueue.exceptions import NotAQueue
from mpqueue.stores.base import Op, abandon_if_lost, hold

__all__ = ["RocksdbStore"]

# Entries that an empty directory may have, and those of an interrupted creation.
_ALLOWED = re.compile(
    r"\..*|lost\+found|LOCK|LOG(\.old\.\d+)?"
    r"|IDENTITY|MANIFEST-\d+|\d+\.dbtmp|rocksdict-config\.json"
)


def _refuse_foreign_files(path: str) -> None:
    """RocksDB deletes files whose names resemble its own, so it needs a directory to itself."""
    names = os.listdir(path) if os.path.isdir(path) else []
    foreign = [name for name in names if not _ALLOWED.fullmatch(name)]
    if foreign and "CURRENT" not in names:
        raise NotAQueue(
            f"{path}: cannot create a store in a directory that contains other files "
            f"({foreign[0]!r}); use a new or empty directory",
        )


class RocksdbStore:
    """The default column family of a directory. A durable commit syncs the log, and with it all
    commits before; others leave that to the kernel."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Opens or makes the database. Raises ImportError, QueueInUse, OSError, Exception."""
        self._rocks: Any = library("rocksdict", "rocksdb", "RocksdbStore")
        self.path = os.path.realpath(path)  # one lock, by whatever link it is reached
        _refuse_foreign_files(self.path)
        self._held = hold(f"{self.path}-lock")
        try:
            self._db = self._rocks.Rdict(self.path, self._rocks.Options(raw_mode=True))
        except BaseException:
            self._held.close()
            raise
        weakref.finalize(self, abandon_if_lost, self._held, self._db)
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
        self._held.fileno()  # Raises if other code closed the store's descriptors.
        batch = self._rocks.WriteBatch(raw_mode=True)
        for key, value in ops:
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        self._db.write(batch, self._options[durable])

    def close(self) -> None:
        """See Store."""
        if not self._held.closed and not abandon_if_lost(self._held, self._db):
            self._db.close()
            self._held.close()

    def __repr__(self) -> str:
        return f"<RocksdbStore {self.path!r}>"
