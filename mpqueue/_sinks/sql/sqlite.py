"""The `Database` adapter for sqlite3 connections."""

import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from mpqueue._checks import sqlite_state
from mpqueue._sinks.sql.database import (
    NAME,
    OWN_NAME_MAX,
    SAVEPOINT,
    TransactionError,
    WeakDurability,
    ended_inside,
    identifier,
    index_name,
    no_transaction,
    quoted,
    text,
)
from mpqueue._util import descriptors, sqlite_locks, threads

_SYNCHRONOUS = ("off", "normal", "full", "extra")


def _fetch_all(cursor: sqlite3.Cursor, sql: str, arguments: Sequence[object]) -> list[Any]:
    """Return the rows of a query. Text that is not valid UTF-8 is decoded with surrogate escapes.

    SQLite does not validate text. For example, `||` turns two blobs into text.
    """
    try:
        return cursor.execute(sql, arguments).fetchall()
    except sqlite3.OperationalError as error:
        if not str(error).startswith("Could not decode to UTF-8"):
            raise
    connection, factory = cursor.connection, cursor.connection.text_factory
    try:
        connection.text_factory = lambda data: data.decode(errors="surrogateescape")
        return cursor.execute(sql, arguments).fetchall()
    finally:
        connection.text_factory = factory


def has_written(connection: sqlite3.Connection) -> bool:
    """Return whether the open transaction has written to the main or an attached database."""
    rows = _fetch_all(sqlite3.Cursor(connection), "PRAGMA database_list", ())
    return any(sqlite_locks.has_write_lock(connection, text(row[1])) for row in rows)


def _is_uncommitted(
    connection: sqlite3.Connection, file: str, table: str, row_id: int, key: object
) -> bool:
    """Return whether an outbox row is visible to this connection, but not to a new one.

    `file` is the database's path. The row has the ID `row_id`, and `key` is its key in hexadecimal.

    If the row is gone, check the preceding row instead. A rollback to a savepoint can remove the
    row but keep earlier rows of the same transaction, which are still uncommitted.
    """
    query = f"SELECT max(id) FROM {table} WHERE id <= ? AND (id < ? OR hex(key) = ?)"
    arguments = row_id, row_id, text(key)
    try:
        if not connection.in_transaction:
            return False
        uri = f"{Path(file).as_uri()}?mode=ro"
        with contextlib.closing(sqlite3.connect(uri, timeout=0, uri=True)) as other:
            [(committed,)] = other.execute(query, arguments)
            # A new connection also misses a row that was committed and then deleted by the relay.
            # If `connection` is in a read-only transaction, it could still see that row in an old
            # snapshot. So the row counts as uncommitted only if `connection` has written.
            if committed == row_id or not has_written(connection):
                return False
        [(visible,)] = sqlite3.Cursor(connection).execute(query, arguments)
        return (visible or 0) > (committed or 0)
    except sqlite3.Error:  # The connection is closed, or the database is locked exclusively.
        return False


class Sqlite:
    """The adapter for sqlite3, with any `isolation_level` or `autocommit` setting.

    With autocommit=False a transaction is always open. It counts as idle until it has written.
    """

    is_for_tests = False
    kind = "sqlite"
    lock_wait_ms = 0
    _relay_lock: descriptors.Descriptor | None = None

    def __init__(self, connection: sqlite3.Connection) -> None:
        self.connection = connection
        self._inside = False
        self._opened: tuple[str, os.stat_result] | None = None
        with contextlib.suppress(OSError):  # An in-memory database has no file.
            file = self._file()
            self._opened = os.path.realpath(file), os.stat(file)

    def _require_same_file(self) -> None:
        """Raise an error if this connection's database file was replaced, moved or deleted.

        SQLite checks this only before a write, and never in WAL mode.
        """
        if self._opened is None:
            return
        path, status = self._opened
        try:
            if os.path.samestat(os.stat(path), status):
                return
        except FileNotFoundError:
            pass
        except OSError:  # For example, the process has dropped its privileges.
            return
        raise sqlite3.OperationalError(
            f"the database file {path} was replaced, moved or deleted while it was open; restart "
            "the program or open a new connection"
        )

    @property
    def _always_open(self) -> bool:
        """Whether sqlite3 begins a transaction after each commit (autocommit=False)."""
        return self.connection.autocommit is False

    def _begin(self) -> None:
        """Begin a transaction and take SQLite's write lock, after any threads already waiting."""
        try:
            if self._always_open and self.connection.in_transaction:
                # With autocommit=False, a transaction is always open. It has not written anything,
                # so end it.
                self.run("COMMIT")
            if self._attachments() if self._relay_lock else self._unsafe_attachments():
                # BEGIN IMMEDIATE would also lock the attached databases. A relay would then wait
                # for databases that it does not use. Also, require_atomic() treats a locked
                # database as one that the transaction has written.
                self.run("BEGIN")
                self.lock_for_writing()
            else:
                self._lock_with("BEGIN IMMEDIATE")
        finally:
            if self._always_open and not self.connection.in_transaction:
                self.run("BEGIN")

    def lock_for_writing(self) -> None:
        """Take the write lock of the main database in a transaction that has not read anything."""
        self._lock_with("PRAGMA main.incremental_vacuum(1)")  # This pragma changes no data.

    def _lock_with(self, statement: str) -> None:
        path = self._opened[0] if self._opened else ""
        sqlite_locks.retry(self.connection, partial(self.run, statement), self.lock_wait_ms, path)

    @contextlib.contextmanager
    def transaction(
        self, before_commit: Callable[[], None] = lambda: None, *, keep_isolation: bool = False
    ) -> Iterator[None]:
        """Run a transaction. It takes the write lock first to avoid deadlocks."""
        self.require_idle()
        try:
            self._inside = True
            self._begin()
            self.run(f"SAVEPOINT {SAVEPOINT}")
            yield
            self.end_savepoint(f"RELEASE {SAVEPOINT}")
            before_commit()
            self._require_same_file()
            commit = self.connection.commit if self._always_open else lambda: self.run("COMMIT")
            # With a rollback journal, a commit blocks new readers and waits for the current ones to
            # finish. Let the commit wait longer than other statements. Each timeout would let new
            # readers start, so short attempts might never succeed.
            sqlite_locks.retry(self.connection, commit, 5 * self.lock_wait_ms)
        except BaseException:
            with contextlib.suppress(sqlite3.Error):
                if self._always_open:
                    self.connection.rollback()
                elif self.connection.in_transaction:
                    self.run("ROLLBACK")
            raise
        finally:
            self._inside = False

    def end_savepoint(self, sql: str) -> None:
        """Implement `Database.end_savepoint`."""
        try:
            self.run(sql)
        except sqlite3.OperationalError as error:
            if "no such savepoint" not in str(error):
                raise
            raise ended_inside() from error

    def _attachments(self) -> list[str]:
        return [text(row[1]) for row in self._query("PRAGMA database_list")[1:] if row[2]]

    def _unsafe_attachments(self) -> list[str]:
        """Return the attached databases that cannot commit atomically with the main database.

        An atomic commit of several files requires a durable rollback journal for each. See
        https://sqlite.org/lang_attach.html.
        """

        def is_safe(schema: str) -> bool:
            settings, weakness = self._settings_of(schema)
            return not weakness and settings["journal_mode"] != "wal"

        return [name for name in self._attachments() if not (is_safe("main") and is_safe(name))]

    def require_atomic(self) -> None:
        """Implement `Database.require_atomic`."""
        is_locked_here = partial(sqlite_locks.has_write_lock, self.connection)
        for name in filter(is_locked_here, self._unsafe_attachments()):
            raise WeakDurability(
                f"the transaction has locked the attached database {name!r} for writing, and "
                "after a crash or a full disk, only the main database might be committed. Move "
                f"the attached tables into the main database, or attach {name!r} read-only. To "
                "write to both databases, run PRAGMA journal_mode=DELETE and PRAGMA "
                "synchronous=EXTRA for each. To accept the risk instead, pass allow_weak=True",
                self._settings_of(name)[0],
            )

    def require_idle(self) -> None:
        """Implement `Database.require_idle`."""
        self._require_same_file()
        if has_written(self.connection) if self._always_open else self.connection.in_transaction:
            raise TransactionError(
                "the connection is already in a transaction; commit it or roll it back first"
            )

    def require_transaction(self) -> None:
        """Implement `Database.require_transaction`."""
        self._require_same_file()
        connection = self.connection
        begins = connection.isolation_level is not None and connection.autocommit is not True
        if not (connection.in_transaction or begins or self._always_open):
            raise no_transaction()

    def track_insert(self, table: str) -> Callable[[], bool]:
        """Return a function that tells whether the outbox row just inserted is uncommitted.

        SQLite has no transaction IDs, so the function checks whether a second connection sees the
        row. That also needs this connection, so the result is False if another thread may be using
        it. Concurrent use could freeze or crash the process.
        """
        query = f"SELECT id, hex(key) FROM {table} WHERE id = last_insert_rowid()"
        rows = sqlite3.Cursor(self.connection).execute(query).fetchall()
        reference, opened = sqlite_locks.weak_reference(self.connection), self._opened
        return lambda: bool(
            rows
            and opened
            and (alive := reference())
            # Unlike threading.active_count(), running_ids() does not count greenlets.
            and (len(threads.running_ids()) == 1 or sqlite_state.is_confined(alive))
            and _is_uncommitted(alive, opened[0], table, *rows[0])
        )

    def run(self, sql: str, arguments: Sequence[object] = ()) -> int:
        """Implement `Database.run`."""
        with contextlib.closing(sqlite3.Cursor(self.connection)) as cursor:
            return cursor.execute(sql, arguments).rowcount

    def run_many(self, sql: str, arguments: Iterable[Sequence[object]]) -> None:
        """Implement `Database.run_many`."""
        with contextlib.closing(sqlite3.Cursor(self.connection)) as cursor:
            cursor.executemany(sql, arguments)

    def read(self, sql: str, arguments: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Implement `Database.read`."""
        try:
            return self._query(sql, arguments)
        finally:
            if self._always_open and not self._inside and not has_written(self.connection):
                # End the read transaction, so that the next query sees newer commits.
                self.connection.commit()

    def _query(self, sql: str, arguments: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Return the rows of a query, without ending the application's transaction."""
        with contextlib.closing(sqlite3.Cursor(self.connection)) as cursor:
            return sqlite_locks.retry(
                self.connection, lambda: _fetch_all(cursor, sql, arguments), self.lock_wait_ms
            )

    def table(self, name: str, max_length: int = OWN_NAME_MAX) -> str:
        """Return the quoted name of a table in the main database.

        Attached databases are not supported, because a commit to several files may not be atomic.
        """
        return "main." + quoted(name, NAME, max_length, "letters, digits and _")

    def index(self, table: str, columns: str) -> str:
        """Implement `Database.index`."""
        name = index_name(table, columns)
        return f'CREATE INDEX IF NOT EXISTS main.{name} ON "{table}" ({columns})'

    def create(self, table: str, *statements: str) -> str:
        """Implement `Database.create`."""
        if not self._exists(table):
            with self.transaction():
                for statement in statements:
                    self.run(statement)
        return self.table(table)

    def _exists(self, table: str) -> bool:
        # The application's transaction must stay as it is, so use EXPLAIN, which reads only the
        # schema. A query would make the transaction's first write fail instead of waiting for
        # another writer. With autocommit=False, read() would also end the transaction, and SQLite
        # could then no longer detect a conflict with what the application has read.
        if self.connection.in_transaction:
            with contextlib.suppress(sqlite3.OperationalError):
                return bool(self._query(f"EXPLAIN SELECT 1 FROM {self.table(table)}"))
        query = "SELECT 1 FROM main.sqlite_master WHERE type = 'table' AND name = ?"
        return bool(self.read(query, [table]))

    def address(self) -> str:
        """Implement `Database.address`."""
        return self._file()

    def _file(self, schema: str = "main") -> str:
        return next(
            text(row[2]) for row in self._query("PRAGMA database_list") if text(row[1]) == schema
        )

    def try_relay_lock(self, table: str) -> Callable[[], object] | None:
        """Take the relay lock on a separate file next to the database.

        Closing any descriptor of the database file itself would release SQLite's own locks.
        """
        file = self._file()
        if not file:
            # No lock is needed, because only this connection can use an in-memory database.
            return lambda: None
        descriptor = descriptors.open_like(f"{file}-{table}-relay", file)
        if not descriptor.lock():
            descriptor.close()
            return None
        self._relay_lock = descriptor
        return descriptor.close

    def relay_step(self, table: str) -> contextlib.AbstractContextManager[bool]:
        """Implement `Database.relay_step`."""
        if (lock := self._relay_lock) and not (lock.closed or lock.lost):
            # Call fileno() for its side effect: in a forked child, it takes over the parent's lock.
            lock.fileno()
        return contextlib.nullcontext(True)

    def settings(self) -> tuple[dict[str, str], str]:
        """Implement `Database.settings`."""
        return self._settings_of("main")

    def _settings_of(self, schema: str) -> tuple[dict[str, str], str]:
        journal = text(self._query(f"PRAGMA {identifier(schema)}.journal_mode")[0][0])
        level = int(self._query(f"PRAGMA {identifier(schema)}.synchronous")[0][0])
        found = {
            "file": self._file(schema),
            "journal_mode": journal,
            "synchronous": _SYNCHRONOUS[level] if level < len(_SYNCHRONOUS) else str(level),
        }
        if not found["file"]:
            return found, "the database has no file; use a database on disk"
        if journal in ("memory", "off"):
            return found, (
                f"journal_mode is {journal}, so even a process crash during a commit can corrupt "
                "the database; run PRAGMA journal_mode=WAL"
            )
        # In DELETE mode, a transaction commits by deleting its journal file. Only the level EXTRA
        # (3) makes that deletion durable. The other modes need FULL (2).
        least = 3 if journal == "delete" else 2
        if level < least:
            return found, (
                f"synchronous is {found['synchronous']} with journal_mode {journal}; run PRAGMA "
                "journal_mode=WAL and PRAGMA synchronous=FULL"
                + (", or PRAGMA synchronous=EXTRA" if journal == "delete" else "")
            )
        return found, ""
