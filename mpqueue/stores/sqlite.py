"""A store backed by SQLite."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import sqlite3
import struct
import threading
from collections.abc import Sequence
from functools import partial
from typing import Any

from mpqueue._util.descriptors import Descriptor
from mpqueue.exceptions import LockTimeout, NoSpace, NotAQueue
from mpqueue.stores.base import Op
from mpqueue.stores.reserve import Reserve, disk_full
from mpqueue.stores.session import Database

# The offset and length of the bytes that every connection locks, as SQLite's file format defines.
_SHARED_BYTES = (0x4000_0002, 510)
_WAL_INDEX_BYTES = (128, 1)
_SELECT = "SELECT key, value FROM pairs WHERE key"
_TABLE = "pairs (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID"
_RESERVE = 8 << 20  # A checkpoint copies about 4 MiB.


class _Connection:
    """A connection that threads take turns to use."""

    def __init__(self, path: str) -> None:
        self._connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        self.execute = self._connection.execute
        self.lock = threading.Lock()
        self.durable: bool | None = None  # The current `synchronous` setting.

    def roll_back(self) -> None:
        if self._connection.in_transaction:
            self.execute("ROLLBACK")

    def close(self) -> None:
        with self.lock:
            self._connection.close()


def _refuse_foreign(path: str) -> None:
    """Raise NotAQueue unless `path` is missing, empty or a store. Nothing is written."""
    if not os.path.exists(path):
        return
    problem = "not an SQLite database"
    # Reject a file of one byte, which SQLite would treat as empty and overwrite.
    if os.path.isfile(path) and os.path.getsize(path) != 1:
        try:
            with contextlib.closing(sqlite3.connect(path)) as connection:
                schema = connection.execute("SELECT sql FROM sqlite_master").fetchall()
        except sqlite3.DatabaseError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_NOTADB:
                raise
        else:
            if not schema or (f"CREATE TABLE {_TABLE}",) in schema:
                return
            problem = "the database has other tables and no queue"
    raise NotAQueue(f"{path}: {problem}; nothing was changed. Give the store a file of its own")


def _connect(path: str, handles: list[Any]) -> None:
    """Append a connection for writing and one for reading to `handles`."""
    _refuse_foreign(path)
    # Create the file with private permissions. O_EXCL avoids opening an existing file, because
    # closing it would drop the locks of this process's other connections.
    with contextlib.suppress(FileExistsError):
        os.close(os.open(path, os.O_CREAT | os.O_EXCL, 0o600))
    handles.append(writer := _Connection(path))
    writer.execute("PRAGMA journal_mode = WAL")
    # Some builds zero every freed page by default, so a delete would need as much space as a put.
    writer.execute("PRAGMA secure_delete = FAST")
    writer.execute(f"CREATE TABLE IF NOT EXISTS {_TABLE}")
    handles.append(_Connection(path))
    handles.append(_keep_shared_lock(path, _SHARED_BYTES))
    handles.append(_keep_shared_lock(f"{path}-shm", _WAL_INDEX_BYTES))


def _keep_shared_lock(path: str, region: tuple[int, int]) -> Descriptor:
    """Duplicate one of SQLite's read locks with a lock that belongs to its own descriptor.

    SQLite's locks are released when any code in this process closes the file, for example after
    copying it. Another process would then delete the write-ahead log that the store still uses.
    """
    descriptor = Descriptor(os.open(path, os.O_RDONLY), path)
    lock = struct.pack("hhqqi4x", fcntl.F_RDLCK, os.SEEK_SET, *region, 0)
    fcntl.fcntl(descriptor.fileno(), fcntl.F_OFD_SETLKW, lock)
    return descriptor


class SqliteStore:
    """A `Store` in an SQLite database in WAL mode, with separate read and write connections.

    A durable commit syncs the write-ahead log, which also makes all earlier commits durable.

    Args:
        path: The database file. It is created with mode 0600 if necessary.

    Raises:
        NotAQueue: The path is not a database, or is one that a store did not create.
        QueueInUse: The store is already open.
        sqlite3.Error: SQLite cannot open the database.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = os.path.realpath(path)  # All symbolic links must lead to the same lock file.
        lock_path = f"{self.path}-lock"
        # Check the file first, so that no lock file is created next to a file that is not a store.
        if not os.path.exists(lock_path):
            _refuse_foreign(self.path)
        self._reserve = Reserve(f"{self.path}-mpqueue-reserve", _RESERVE)
        self._database = Database(self.path, lock_path, partial(_connect, self.path), self._reserve)

    @property
    def _writer(self) -> _Connection:
        writer: _Connection = self._database.handles()[0]
        return writer

    def get(self, key: bytes) -> bytes | None:
        """Read the value of a key.

        Args:
            key: The key to look up.

        Returns:
            The value, or None if the key does not exist.

        Raises:
            Closed: The store is closed.
        """
        row = self._read(f"{_SELECT} = ?", key)
        return None if row is None else row[1]

    def seek(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Find the lowest key that is greater than or equal to `key`, in byte order.

        Args:
            key: The lower bound, which need not exist.

        Returns:
            The key that was found and its value, or None if there is no such key.

        Raises:
            Closed: The store is closed.
        """
        return self._read(f"{_SELECT} >= ? ORDER BY key LIMIT 1", key)

    def seek_back(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Find the highest key that is less than or equal to `key`, in byte order.

        Args:
            key: The upper bound, which need not exist.

        Returns:
            The key that was found and its value, or None if there is no such key.

        Raises:
            Closed: The store is closed.
        """
        return self._read(f"{_SELECT} <= ? ORDER BY key DESC LIMIT 1", key)

    def _read(self, query: str, key: bytes) -> tuple[bytes, bytes] | None:
        reader = self._database.handles()[1]
        with reader.lock:
            rows: list[tuple[bytes, bytes]] = reader.execute(query, (key,)).fetchall()
        return rows[0] if rows else None

    def commit(self, ops: Sequence[Op], durable: bool) -> None:
        """Apply a sequence of writes atomically.

        Args:
            ops: (key, value) pairs. A value of None deletes the key.
            durable: Whether this and all earlier commits must be on disk on return.

        Raises:
            NoSpace: The disk is full. Nothing was written.
            LockTimeout: Another connection has locked the database. Nothing was written.
            sqlite3.Error: The commit failed for another reason.
        """
        self._database.check_present()
        self._reserve.commit(self, ops, partial(self._write, ops, durable), self._reusable)

    def _write(self, ops: Sequence[Op], durable: bool) -> None:
        try:
            self._transact(ops, durable)
        except NoSpace:
            # After a checkpoint, SQLite overwrites the log instead of extending it.
            writer = self._writer
            with writer.lock, contextlib.suppress(sqlite3.OperationalError):
                writer.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
            self._transact(ops, durable)

    def _reusable(self) -> int:
        reader = self._database.handles()[1]
        with reader.lock:
            query = "SELECT freelist_count * page_size FROM pragma_freelist_count, pragma_page_size"
            return int(reader.execute(query).fetchall()[0][0])

    def _is_full(self) -> bool:
        return self._reserve.is_full(self._reusable)

    def _transact(self, ops: Sequence[Op], durable: bool) -> None:
        writer = self._writer
        with writer.lock:
            if durable != writer.durable:
                writer.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
                writer.durable = durable
            try:
                writer.execute("BEGIN IMMEDIATE")
                for key, value in ops:
                    if value is None:
                        writer.execute("DELETE FROM pairs WHERE key = ?", (key,))
                    else:
                        writer.execute("REPLACE INTO pairs VALUES (?, ?)", (key, value))
                writer.execute("COMMIT")
            except BaseException as error:
                writer.roll_back()
                code = getattr(error, "sqlite_errorcode", 0) & 0xFF  # The primary result code.
                if code == sqlite3.SQLITE_BUSY:
                    text = (
                        f"{self.path}: another connection has locked the database; nothing was "
                        "written"
                    )
                    raise LockTimeout(errno.ETIMEDOUT, text) from error
                if code == sqlite3.SQLITE_FULL:
                    raise disk_full(self.path) from error
                raise

    def close(self) -> None:
        """Close the database and release its lock. This method is idempotent."""
        self._database.close()

    def __repr__(self) -> str:
        return f"<SqliteStore {self.path!r}>"
