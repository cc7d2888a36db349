"""A store backed by SQLite."""

import contextlib
import errno
import fcntl
import os
import sqlite3
import stat
import sys
import tempfile
import threading
from collections.abc import Sequence
from functools import partial
from typing import Any

from mpqueue._native import process_key
from mpqueue._util import descriptors, linux
from mpqueue._util.paths import absolute, file_type
from mpqueue.exceptions import LockTimeout, NoSpace, NotAQueue, QueueRemoved
from mpqueue.stores import locked_files, sqlite_fork
from mpqueue.stores.base import CorruptionGuard, Op, corrupt_store
from mpqueue.stores.entry import DEAD_LETTERS, ITEMS, keys_are_intact
from mpqueue.stores.headroom import Headroom, disk_full, preallocate
from mpqueue.stores.session import Database

_SELECT = "SELECT key, value FROM pairs WHERE key"
_TABLE = "pairs (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID"
# The first bytes of an unused, rollback or write-ahead journal (sqlite.org/fileformat.html).
_JOURNAL_STARTS = b"", b"\0\0\0", b"\xd9\xd5\x05", b"\x37\x7f\x06"
# The disk space to set aside for draining the queue. A SQLite checkpoint copies about 4 MiB.
_HEADROOM = 8 << 20
# The disk space that opening needs, for the -shm file and the first pages of a new database.
_TO_OPEN = 64 << 10
# The byte ranges on which SQLite holds read locks while a database is open, as (file name suffix,
# offset, length).
_IN_USE_LOCKS = (("", 0x4000_0002, 510), ("-shm", 128, 1))
# SQLite closes its files only when the last statement is freed. Free-threaded Python frees a cached
# statement in the thread that created it, but session._close_in_isolation() needs the files to be
# closed in its own thread. The statement cache is therefore disabled on such builds.
_CACHED_STATEMENTS = 0 if "t" in sys.abiflags else 128


class _Connection:
    """A connection that threads take turns to use."""

    def __init__(self, path: str) -> None:
        self._connection = sqlite3.connect(
            path,
            isolation_level=None,
            check_same_thread=False,
            cached_statements=_CACHED_STATEMENTS,
        )
        # Corruption can turn a blob into text, which must not be decoded or mistaken for a blob.
        self._connection.text_factory = bytearray
        self.execute = self._connection.execute
        self.rollback = self._connection.rollback
        self.lock = threading.Lock()
        sqlite_fork.connections.add(self)
        self.durable: bool | None = None  # Whether `PRAGMA synchronous` is FULL, or None if unset.

    def close(self) -> None:
        with self.lock:
            self._connection.close()
        locked_files.close_unused()


class _WalGuard:
    """Keeps other processes from deleting or resetting the write-ahead log while it is in use.

    SQLite uses POSIX locks to show that a database is open. A process loses them when it closes
    any descriptor of the file, for example after copying it. Another process would then consider
    itself the last user and delete the log. This class duplicates those locks as open file
    description locks, which are not lost in that way.
    """

    def __init__(self, path: str) -> None:
        self._path, self._process = f"{path}-wal", process_key()
        self._opened = descriptors.stat_first(self._path)
        self._files: list[descriptors.Descriptor] = []
        if self._opened is None:
            # There is no write-ahead log to protect, because the filesystem does not support WAL
            # mode.
            return
        for suffix, start, length in _IN_USE_LOCKS:
            self._files.append(file := locked_files.acquire(path + suffix))
            linux.set_lock(file.fileno(), fcntl.F_RDLCK, start, length)

    def check_present(self) -> None:
        """Raise QueueRemoved if the write-ahead log was deleted or replaced since it was opened."""
        # Skip the check if the process may no longer access the log, as after dropping privileges.
        with contextlib.suppress(PermissionError):
            found = descriptors.stat_first(self._path)
            if self._opened and not (found and os.path.samestat(found, self._opened)):
                raise QueueRemoved(
                    errno.ENOENT,
                    f"{self._path}: the write-ahead log was deleted or replaced while in use; "
                    "nothing was written. Close the store and open it again",
                )

    def has_unknown_version(self) -> bool:
        """Return whether the database header has a "write version" that SQLite does not know.

        SQLite treats such a file as read-only.
        """
        # Use the existing descriptor, because closing a new one would drop SQLite's locks.
        return bool(self._files) and os.pread(self._files[0].fileno(), 1, 18) > b"\2"

    def close(self) -> None:
        files, self._files = self._files, []
        for file in files:
            if self._process == process_key() and not file.lost:
                linux.set_lock(file.fileno(), fcntl.F_UNLCK, 0, 0)
                locked_files.release(file)
            else:
                file.close()


def _is_corruption(error: Exception) -> bool:
    # The store runs only fixed, valid SQL, so SQLITE_ERROR means a corrupt schema or header. Python
    # raises UnicodeDecodeError if SQLite's message quotes a corrupt part of the schema.
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    codes = sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR
    return code in codes or isinstance(error, UnicodeDecodeError)


def _has_foreign_content(path: str) -> bool:
    """Return whether `path` is a file that is neither a journal nor a write-ahead log of SQLite."""
    if file_type(path) != stat.S_IFREG:
        return False
    with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
        return file.read(3) not in _JOURNAL_STARTS
    return False


def _refuse_foreign(path: str) -> None:
    """Raise NotAQueue unless `path` is missing, empty or a store. Nothing is written."""
    if not (kind := file_type(path)):
        # SQLite deletes these files when it creates a database. Test for the database again,
        # because another process may have just created it.
        for other in f"{path}-journal", f"{path}-wal":
            if _has_foreign_content(other) and not file_type(path):
                raise NotAQueue(
                    f"{path}: creating the database would delete {other}; nothing was changed. "
                    "Move that file, or give the store another name"
                )
        return
    problem = "not an SQLite database"
    # Do not open a file of one byte with SQLite, which would treat it as empty and overwrite it.
    # The code below rejects such a file.
    if kind == stat.S_IFREG and os.path.getsize(path) != 1:
        try:
            with contextlib.closing(sqlite3.connect(path)) as connection:
                connection.text_factory = bytes
                schema = connection.execute("SELECT sql FROM sqlite_master").fetchall()
        except sqlite3.DatabaseError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_NOTADB:
                raise
        else:
            if not schema or (f"CREATE TABLE {_TABLE}".encode(),) in schema:
                return
            problem = "the database has other tables and no queue"
    if kind == stat.S_IFREG and os.path.exists(f"{path}-mpqueue-witness"):
        # A witness file shows that this path used to be a store, so report corruption.
        raise corrupt_store(path, problem)
    raise NotAQueue(f"{path}: {problem}; nothing was changed. Give the store a file of its own")


def _connect(path: str, handles: list[Any]) -> None:
    """Open the database, and append a write connection and a read connection to `handles`.

    Also append the locks that keep other processes from deleting the write-ahead log.
    """
    # SQLite allocates the -shm file by writing one byte per page, and then maps it. If the
    # filesystem's blocks are smaller than a page, some blocks stay unallocated, and writing to them
    # on a full disk causes SIGBUS. Therefore, test for free space first.
    if not os.path.exists(f"{path}-shm"):
        with tempfile.TemporaryFile(dir=os.path.dirname(path)) as probe:
            preallocate(probe.fileno(), _TO_OPEN)
    _refuse_foreign(path)
    # Create the file with private permissions. O_EXCL avoids opening an existing file, because
    # closing it would drop the locks of this process's other connections.
    with contextlib.suppress(FileExistsError):
        os.close(os.open(path, os.O_CREAT | os.O_EXCL, 0o600))
    handles.append(writer := _Connection(path))
    writer.execute("PRAGMA journal_mode = WAL")
    # Some SQLite builds zero every freed page by default. Deleting an item would then need as much
    # disk space as putting it.
    writer.execute("PRAGMA secure_delete = FAST")
    writer.execute(f"CREATE TABLE IF NOT EXISTS {_TABLE}")
    handles.append(_Connection(path))
    handles.append(_WalGuard(path))


class SqliteStore:
    """A `Store` in an SQLite database in WAL mode, with separate read and write connections.

    A durable commit syncs the write-ahead log, which also makes all earlier commits durable.

    Args:
        path: The database file. It is created with mode 0600 if necessary.

    Raises:
        FormatError: The database is corrupt.
        NotAQueue: The path is not a database, or is one that a store did not create.
        NoSpace: The disk is too full to open the store.
        QueueInUse: The store is already open.
        sqlite3.Error: SQLite cannot open the database.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        # Resolve symbolic links, so that every path to this database uses the same lock file.
        self.path = os.path.realpath(absolute(path))
        lock_path = f"{self.path}-lock"
        self._guard = CorruptionGuard(self.path, _is_corruption)
        self._headroom = Headroom(self.path, f"{self.path}-mpqueue-headroom", _HEADROOM)
        with self._headroom.reporting_full_disk(), self._guard:
            # Verify that the database file is a store first, so that no lock file is created next
            # to an unrelated file.
            if not os.path.exists(lock_path):
                _refuse_foreign(self.path)
            self._database = Database(
                self.path, lock_path, partial(_connect, self.path), self._headroom
            )
        sqlite_fork.register(self.path, lock_path)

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
            FormatError: The database is corrupt.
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
            FormatError: The database is corrupt.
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
            FormatError: The database is corrupt.
        """
        return self._read(f"{_SELECT} <= ? ORDER BY key DESC LIMIT 1", key)

    def _read(self, query: str, key: bytes) -> tuple[bytes, bytes] | None:
        with self._guard:
            reader = self._database.handles()[1]
            with reader.lock:
                rows = reader.execute(query, (key,)).fetchall()
        if not rows:
            return None
        found, value = rows[0]
        if not isinstance(found, bytes):
            raise corrupt_store(self.path, "a key is not a blob")
        if isinstance(value, bytes | bytearray):
            return found, bytes(value)
        if not found.startswith((ITEMS, DEAD_LETTERS)):
            raise corrupt_store(self.path, f"the value of the key {found.hex()} is not a blob")
        # Return an empty value, which fails its checksum. Only this item is then treated as
        # corrupt.
        return found, b""

    def commit(self, ops: Sequence[Op], durable: bool) -> None:
        """Apply a sequence of writes atomically.

        Args:
            ops: (key, value) pairs. A value of None deletes the key.
            durable: Whether this and all earlier commits must be on disk on return.

        Raises:
            FormatError: The database is corrupt. Nothing was written.
            NoSpace: The disk is full. Nothing was written.
            LockTimeout: Another connection has locked the database. Nothing was written.
            sqlite3.Error: The commit failed for another reason.
        """
        self._database.check_present()
        self._database.handles()[2].check_present()
        with self._guard:
            self._headroom.commit(self, ops, partial(self._write, ops, durable), self._reusable)

    def _write(self, ops: Sequence[Op], durable: bool) -> None:
        try:
            self._transact(ops, durable)
        except NoSpace:
            # Checkpoint and try again. After a checkpoint, SQLite overwrites the write-ahead log
            # instead of extending it, so the commit may need no more disk space.
            writer = self._writer
            with writer.lock, contextlib.suppress(sqlite3.OperationalError):
                writer.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
            self._transact(ops, durable)

    def _reusable(self) -> int:
        reader = self._database.handles()[1]
        with reader.lock:
            query = "SELECT freelist_count * page_size FROM pragma_freelist_count, pragma_page_size"
            return int(reader.execute(query).fetchall()[0][0])

    def _index_is_intact(self) -> bool:
        reader, query = self._database.handles()[1], "SELECT key FROM pairs ORDER BY key"
        try:
            with reader.lock, contextlib.closing(reader.execute(query)) as rows:
                return keys_are_intact(key for (key,) in rows)
        except sqlite3.DatabaseError as error:
            if not _is_corruption(error):
                raise
            return False

    def _is_full(self) -> bool:
        with self._guard:
            return self._headroom.is_full(self._reusable)

    def _transact(self, ops: Sequence[Op], durable: bool) -> None:
        writer, _, wal_guard = self._database.handles()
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
                writer.rollback()
                code = getattr(error, "sqlite_errorcode", 0) & 0xFF  # The primary result code.
                if code == sqlite3.SQLITE_BUSY:
                    text = (
                        "another connection has locked the database; nothing was written. End "
                        "that connection's transaction and try again"
                    )
                    raise LockTimeout(errno.ETIMEDOUT, f"{self.path}: {text}") from error
                if code == sqlite3.SQLITE_FULL:
                    raise disk_full(self.path) from error
                if code == sqlite3.SQLITE_READONLY and wal_guard.has_unknown_version():
                    raise corrupt_store(self.path, "its header has an unknown version") from error
                raise

    def close(self) -> None:
        """Close the database and release its lock. This method is idempotent."""
        self._database.close()

    def __repr__(self) -> str:
        return f"<SqliteStore {self.path!r}>"
