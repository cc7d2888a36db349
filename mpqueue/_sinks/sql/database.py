"""Adapters for sqlite3 and psycopg 3 connections, used mainly by the inbox and the outbox.

An adapter begins and ends transactions on the user's connection in any autocommit mode. It never
closes the connection or changes its behavior.

I1  `transaction()` commits only the transaction that it began. It verifies this with a savepoint,
    which a commit or rollback inside the block would remove.
I2  Rows are read as tuples, regardless of the connection's row factory or cursor factory.
I3  No PostgreSQL statement is prepared, because a pooler may run the next one in another session.
"""

from __future__ import annotations

import contextlib
import gc
import os
import re
import sqlite3
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from mpqueue._sinks.sql import sqlite_locks
from mpqueue._util import descriptors
from mpqueue.exceptions import MpqueueError

if TYPE_CHECKING:
    import psycopg

    Connection = sqlite3.Connection | psycopg.Connection[Any]
else:
    Connection = Any  # psycopg is optional.

_SYNCHRONOUS = ("off", "normal", "full", "extra")
# The names of mpqueue's own tables leave space for suffixes within PostgreSQL's limit of 63 bytes.
_OWN_NAME_MAX = 31
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*", re.ASCII)
_NAME_IN_SCHEMA = re.compile(rf"({_NAME.pattern}\.)?{_NAME.pattern}", re.ASCII)
_SAVEPOINT = "mpqueue_point"
_RELAY_LOCK = "(hashtext('mpqueue relay'), hashtext(to_regclass(?)::oid::text))"
_TAG_SETTING = "default_transaction_read_only"
# For each PostgreSQL connection, an object that identifies its last transaction with an outbox row.
_tagged: weakref.WeakKeyDictionary[Any, object] = weakref.WeakKeyDictionary()


class WeakDurability(MpqueueError, ValueError):
    """The database is configured so that a power cut can lose a commit."""

    settings: dict[str, str]
    """The database settings, as reported by `durability()`."""

    def __init__(self, message: str = "", settings: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.settings = settings or {}


class TransactionError(MpqueueError, RuntimeError):
    """A transaction was unexpectedly open, missing or ended, or an item was settled too early."""


class DatabaseRolledBack(MpqueueError):
    """The database lacks transactions that an inbox committed, as after a restore or a failover."""


class Database(Protocol):
    """A database connection. SQL statements use `?` as the parameter placeholder."""

    kind: str
    """Either "sqlite" or "postgres"."""
    lock_wait_ms: int
    """The maximum milliseconds to wait for each lock, or 0 to use only the connection's timeout."""

    def transaction(
        self, before_commit: Callable[[], None] = ...
    ) -> contextlib.AbstractContextManager[None]:
        """Run the block in a new transaction. Commit on success and roll back on an exception.

        `before_commit` runs after the block, and only if the transaction is still intact.

        Raises:
            TransactionError: A transaction is already open, or the block ended the new one.
        """

    def require_idle(self) -> None:
        """Raise TransactionError if the user has a transaction open.

        A PostgreSQL connection in pipeline mode is also refused. With sqlite3's autocommit=False, a
        transaction counts as open only once it has written.
        """

    def require_transaction(self) -> None:
        """Raise TransactionError if the next statement would be autocommitted."""

    def track_insert(self, table: str) -> Callable[[], bool]:
        """Return a function that tells whether the outbox row just inserted awaits its commit.

        The function returns False after a commit or rollback, or if the state is unknown. It does
        not keep the connection alive, and is safe to call even after a connection pool has given
        the connection to another thread.
        """

    def run(self, sql: str, arguments: Sequence[object] = ()) -> int:
        """Execute a statement and return the number of changed rows."""

    def run_many(self, sql: str, arguments: Iterable[Sequence[object]]) -> None:
        """Execute a statement once for each sequence of arguments."""

    def read(self, sql: str, arguments: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Return the rows of a query without leaving a new transaction open."""

    def table(self, name: str, max_length: int = _OWN_NAME_MAX) -> str:
        """Return the quoted table name. Raise ValueError if it is not a simple identifier."""

    def index(self, table: str, columns: str) -> str:
        """Return a statement that creates an index on the columns unless it exists."""

    def create(self, table: str, *statements: str) -> str:
        """Run the statements in one transaction unless the table exists.

        Returns:
            The quoted name of the table with its schema, which does not depend on later changes
            of the connection's search path.

        Raises:
            WeakDurability: The table exists in PostgreSQL, but is unlogged or temporary.
        """

    def try_relay_lock(self, table: str) -> Callable[[], object] | None:
        """Take the lock that lets only one relay read the outbox `table`, without waiting.

        Return a function that releases the lock, or None if the lock is already held.
        """

    def relay_step(self, table: str) -> contextlib.AbstractContextManager[bool]:
        """Keep other relays from reading the outbox `table` during the `with` block.

        The block moves one batch of rows. It receives False if another relay has the lock.
        """

    def settings(self) -> tuple[dict[str, str], str]:
        """Return the durability settings, and why they can lose a commit ("" if they cannot)."""

    def address(self) -> str:
        """Return text that distinguishes this database from others that are in use."""


def wrap(connection: Connection) -> Database:
    """Return the adapter for a connection. Raise TypeError if its type is not supported."""
    if isinstance(connection, sqlite3.Connection):
        return Sqlite(connection)
    psycopg = sys.modules.get("psycopg")
    if psycopg is not None and isinstance(connection, psycopg.Connection):
        return Postgres(connection)
    raise TypeError(
        "connection must be a sqlite3.Connection or a synchronous psycopg.Connection (version 3), "
        f"not {type(connection).__module__}.{type(connection).__qualname__}"
    )


def _quoted(name: str, pattern: re.Pattern[str], max_length: int, allowed: str) -> str:
    if (
        not isinstance(name, str)
        or pattern.fullmatch(name) is None
        or max(map(len, name.split("."))) > max_length
    ):
        raise ValueError(f"invalid table name {name!r}; use up to {max_length} {allowed}")
    return ".".join(f'"{part}"' for part in name.split("."))


def identifier(name: str) -> str:
    """Quote an arbitrary SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def _index_name(table: str, columns: str) -> str:
    return f'"{table.rpartition(".")[2]}_{re.sub("[^a-z]+", "_", columns)}"'


def require_durable(database: Database, allow_weak: bool) -> bool:
    """Return whether commits are durable. If not, raise WeakDurability unless `allow_weak`."""
    settings, weakness = database.settings()
    if weakness and not allow_weak:
        raise WeakDurability(
            f"the database can lose a commit in a power cut: {weakness}, or pass "
            "allow_weak=True to accept the risk",
            settings,
        )
    return not weakness


def sync_visible_commits(database: Database) -> None:
    """Make the rows that were just read durable, in case their writer was killed mid-commit.

    SQLite can show the rows of a commit that was written but never synced, so sync its journal
    files and their directory. Do not open the database file itself, because closing it would
    release SQLite's locks. PostgreSQL syncs a durable commit before making it visible.
    """
    if database.kind == "sqlite" and (file := database.address()):
        for path in f"{file}-wal", f"{file}-journal", os.path.dirname(file):
            descriptors.try_sync(path)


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


def text(value: Any) -> str:
    """Return a text value as str. It can be bytes if text_factory or SQL_ASCII is in use."""
    return value.decode() if isinstance(value, bytes) else str(value)


@contextlib.contextmanager
def limiting_lock_waits(database: Database, seconds: float) -> Iterator[None]:
    """Set `Database.lock_wait_ms` for the duration of the block."""
    database.lock_wait_ms = max(1, int(1000 * seconds))
    try:
        yield
    finally:
        database.lock_wait_ms = 0


def is_locked(error: Exception) -> bool:
    """Return whether a statement timed out while it waited for another transaction's lock."""
    busy = getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY
    return busy or getattr(error, "sqlstate", None) == "55P03"  # lock_not_available


def _weak_reference(connection: sqlite3.Connection) -> Callable[[], sqlite3.Connection | None]:
    """Refer to a connection without keeping it, and therefore its write lock, alive.

    A connection does not support weak references, but its statement cache does. The cache is an
    lru_cache that wraps the connection and has the same lifetime.
    """
    caches = weakref.WeakSet(
        part
        for part in gc.get_referents(connection)
        if getattr(part, "__wrapped__", None) is connection
    )
    return lambda: next((cache.__wrapped__ for cache in caches), None)


def has_written(connection: sqlite3.Connection) -> bool:
    """Return whether the open transaction has written to any attached database.

    Python's sqlite3 does not expose sqlite3_txn_state(). As a substitute, start a backup of
    each database and abort it after one step. That step reports SQLITE_BUSY if the database has
    a write transaction.
    """

    def stop(status: int, _remaining: int, _total: int) -> None:
        raise StopIteration(status)

    for row in sqlite3.Cursor(connection).execute("PRAGMA database_list").fetchall():
        name = text(row[1])
        try:
            with contextlib.closing(sqlite3.connect(":memory:")) as target:
                connection.backup(target, pages=1, progress=stop, name=name)
        except StopIteration as step:
            if step.value == sqlite3.SQLITE_BUSY:
                # SQLITE_BUSY can also mean that another connection holds a lock. In that case,
                # this query raises an error.
                sqlite3.Cursor(connection).execute(
                    f"PRAGMA {identifier(name)}.schema_version"
                ).close()
                return True
    return False


def _is_uncommitted(
    connection: sqlite3.Connection, file: str, table: str, row_id: int, key: object
) -> bool:
    """Return whether an outbox row is visible to this connection, but not to a new one.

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
            # If the row is not committed, require a write transaction too. The relay may have
            # deleted the row, and a read-only transaction could still see it in an old snapshot.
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

    kind = "sqlite"
    lock_wait_ms = 0
    _relay_lock: descriptors.Descriptor | None = None

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._inside = False
        self._opened: tuple[str, os.stat_result] | None = None
        with contextlib.suppress(OSError):  # An in-memory database has no file.
            file = self._file()
            self._opened = os.path.realpath(file), os.stat(file)

    def _require_same_file(self) -> None:
        """Raise an error if new connections would no longer open this connection's file.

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
        """Whether sqlite3 begins a transaction after each commit (autocommit=False, 3.12+)."""
        return getattr(self._connection, "autocommit", None) is False

    def _begin(self) -> None:
        """Take the write lock, after the other threads that are already waiting for it."""
        path = self._opened[0] if self._opened else ""
        try:
            if self._always_open and self._connection.in_transaction:
                self.run("COMMIT")  # The open transaction has not written anything.
            sqlite_locks.retry(
                self._connection, lambda: self.run("BEGIN IMMEDIATE"), self.lock_wait_ms, path
            )
        finally:
            if self._always_open and not self._connection.in_transaction:
                self.run("BEGIN")

    @contextlib.contextmanager
    def transaction(self, before_commit: Callable[[], None] = lambda: None) -> Iterator[None]:
        """Run a transaction. BEGIN IMMEDIATE takes the write lock first to avoid deadlocks."""
        self.require_idle()
        try:
            self._inside = True
            self._begin()
            self.run(f"SAVEPOINT {_SAVEPOINT}")
            yield
            try:
                self.run(f"RELEASE {_SAVEPOINT}")
            except sqlite3.OperationalError as error:
                if "no such savepoint" not in str(error):
                    raise
                raise _ended_inside() from error
            before_commit()
            self._require_same_file()
            commit = self._connection.commit if self._always_open else lambda: self.run("COMMIT")
            # With a rollback journal, a commit blocks new readers and waits for the current ones to
            # finish. Let it wait longer than other statements. If it timed out, new readers would
            # start, and the next attempt would have to wait for them in turn.
            sqlite_locks.retry(self._connection, commit, 5 * self.lock_wait_ms)
        except BaseException:
            with contextlib.suppress(sqlite3.Error):
                if self._always_open:
                    self._connection.rollback()
                elif self._connection.in_transaction:
                    self.run("ROLLBACK")
            raise
        finally:
            self._inside = False

    def require_idle(self) -> None:
        """Implement `Database.require_idle`."""
        self._require_same_file()
        if has_written(self._connection) if self._always_open else self._connection.in_transaction:
            raise TransactionError(
                "the connection is already in a transaction; commit it or roll it back first"
            )

    def require_transaction(self) -> None:
        """Implement `Database.require_transaction`."""
        self._require_same_file()
        connection = self._connection
        begins = connection.isolation_level is not None
        if getattr(connection, "autocommit", None) is True:
            begins = False
        if not (connection.in_transaction or begins or self._always_open):
            raise _no_transaction()

    def track_insert(self, table: str) -> Callable[[], bool]:
        """Return a function that tells whether the outbox row just inserted is uncommitted.

        SQLite has no transaction IDs, so the function checks whether a second connection sees the
        row.
        """
        query = f"SELECT id, hex(key) FROM {table} WHERE id = last_insert_rowid()"
        rows = sqlite3.Cursor(self._connection).execute(query).fetchall()
        reference, opened = _weak_reference(self._connection), self._opened
        return lambda: bool(
            rows
            and opened
            and (alive := reference())
            and _is_uncommitted(alive, opened[0], table, *rows[0])
        )

    def run(self, sql: str, arguments: Sequence[object] = ()) -> int:
        """Implement `Database.run`."""
        with contextlib.closing(sqlite3.Cursor(self._connection)) as cursor:
            return cursor.execute(sql, arguments).rowcount

    def run_many(self, sql: str, arguments: Iterable[Sequence[object]]) -> None:
        """Implement `Database.run_many`."""
        with contextlib.closing(sqlite3.Cursor(self._connection)) as cursor:
            cursor.executemany(sql, arguments)

    def read(self, sql: str, arguments: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Implement `Database.read`."""
        try:
            return self._query(sql, arguments)
        finally:
            if self._always_open and not self._inside and not has_written(self._connection):
                # End the read transaction, so that the next query sees newer commits.
                self._connection.commit()

    def _query(self, sql: str, arguments: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Like `read`, but never end the application's transaction."""
        with contextlib.closing(sqlite3.Cursor(self._connection)) as cursor:
            return sqlite_locks.retry(
                self._connection, lambda: _fetch_all(cursor, sql, arguments), self.lock_wait_ms
            )

    def table(self, name: str, max_length: int = _OWN_NAME_MAX) -> str:
        """Return the quoted name of a table in the main database.

        Attached databases are not supported, because a commit to several files may not be atomic.
        """
        return "main." + _quoted(name, _NAME, max_length, "letters, digits and _")

    def index(self, table: str, columns: str) -> str:
        """Implement `Database.index`."""
        name = _index_name(table, columns)
        return f'CREATE INDEX IF NOT EXISTS main.{name} ON "{table}" ({columns})'

    def create(self, table: str, *statements: str) -> str:
        """Implement `Database.create`."""
        query = "SELECT 1 FROM main.sqlite_master WHERE type = 'table' AND name = ?"
        if not self.read(query, [table]):
            with self.transaction():
                for statement in statements:
                    self.run(statement)
        return self.table(table)

    def address(self) -> str:
        """Implement `Database.address`."""
        return self._file()

    def _file(self) -> str:
        return next(
            text(row[2]) for row in self._query("PRAGMA database_list") if text(row[1]) == "main"
        )

    def try_relay_lock(self, table: str) -> Callable[[], object] | None:
        """Take the relay lock on a separate file next to the database.

        Closing any descriptor of the database file itself would release SQLite's own locks.
        """
        file = self._file()
        if not file:
            return lambda: None  # An in-memory database is private to its connection.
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
        journal = text(self._query("PRAGMA main.journal_mode")[0][0])
        level = int(self._query("PRAGMA main.synchronous")[0][0])
        found = {
            "file": self._file(),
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


class Postgres:
    """The adapter for psycopg 3, with or without autocommit."""

    kind = "postgres"
    lock_wait_ms = 0

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        import psycopg

        self._connection = connection
        self._psycopg = psycopg
        self._pooled = False
        # True if relay_step() has begun a transaction. transaction() then commits that one instead
        # of beginning its own.
        self._in_step = False

    def require_idle(self) -> None:
        """Implement `Database.require_idle`."""
        info, status = self._connection.info, self._psycopg.pq
        if info.pipeline_status != status.PipelineStatus.OFF:
            raise TransactionError("the connection is in pipeline mode; exit the pipeline first")
        # If the connection is lost, the next statement raises the appropriate error.
        if info.transaction_status != status.TransactionStatus.IDLE and not self._connection.closed:
            raise TransactionError(
                "the connection is already in a transaction (without autocommit, even a SELECT "
                "begins one); commit it or roll it back first"
            )

    def _cursor(self) -> psycopg.Cursor[tuple[Any, ...]]:
        return self._psycopg.Cursor(self._connection, row_factory=self._psycopg.rows.tuple_row)

    def _limit_lock_waits(self) -> None:
        """Apply `lock_wait_ms` to the current transaction, unless its limit is already shorter."""
        if limit := self.lock_wait_ms:
            self.run(
                f"SELECT set_config('lock_timeout', '{limit}ms', true) WHERE "
                f"current_setting('lock_timeout')::interval NOT BETWEEN '1ms' AND '{limit}ms'"
            )

    @contextlib.contextmanager
    def transaction(self, before_commit: Callable[[], None] = lambda: None) -> Iterator[None]:
        """Implement `Database.transaction`."""
        if not self._in_step:
            self.require_idle()
        try:
            if self._connection.autocommit and not self._in_step:
                self.run("BEGIN")
            self._limit_lock_waits()
            self.run(f"SAVEPOINT {_SAVEPOINT}")
            yield
            errors = self._psycopg.errors
            try:
                self.run(f"RELEASE SAVEPOINT {_SAVEPOINT}")
            except (errors.InvalidSavepointSpecification, errors.NoActiveSqlTransaction) as error:
                raise _ended_inside() from error
            before_commit()
            self._connection.commit()
        except BaseException:
            with contextlib.suppress(self._psycopg.Error):
                self._connection.rollback()
            raise

    def require_transaction(self) -> None:
        """Implement `Database.require_transaction`."""
        idle = self._psycopg.pq.TransactionStatus.IDLE
        if self._connection.autocommit and self._connection.info.transaction_status == idle:
            raise _no_transaction()

    def track_insert(self, table: str) -> Callable[[], bool]:
        """Tag the transaction, so that its end can be detected without a query.

        By the time of the check, a pool may have lent the connection to another thread, and a query
        would run in that thread's transaction. The tag is a SET LOCAL of _TAG_SETTING, which does
        not affect the running transaction. The setting reverts when the transaction ends, and
        PostgreSQL 14 and later report that change to the client.
        """
        with self._connection.lock:
            untagged = self._connection.info.parameter_status(_TAG_SETTING) == "off"
            pipelined = bool(self._connection.info.pipeline_status)
        status = self._psycopg.pq.TransactionStatus
        if untagged:
            _tagged[self._connection] = object()
            if pipelined:  # The transaction status is unknown while results are pending.
                self._cursor().execute("SELECT 1", prepare=False).fetchall()
            explicit = self._connection.info.transaction_status == status.INTRANS
            self.run(f"SET LOCAL {_TAG_SETTING} = on")
            # In pipeline mode, the server reports the setting only after a Sync message, which
            # opening a nested pipeline sends. Do this only after an explicit BEGIN. Without one,
            # the Sync would commit the transaction, so the transaction is left untracked.
            if pipelined and explicit:
                with self._connection.pipeline():
                    pass
        reference, transaction = weakref.ref(self._connection), _tagged.get(self._connection)

        def is_open() -> bool:
            connection = reference()
            if not (transaction and connection and connection.lock.acquire(blocking=False)):
                return False
            try:
                return (
                    _tagged[connection] is transaction
                    and connection.info.transaction_status in (status.INTRANS, status.ACTIVE)
                    and connection.info.parameter_status(_TAG_SETTING) == "on"
                )
            finally:
                connection.lock.release()

        return is_open

    def run(self, sql: str, arguments: Sequence[object] = ()) -> int:
        """Implement `Database.run`."""
        with self._cursor() as cursor:
            return cursor.execute(_formatted(sql), arguments, prepare=False).rowcount

    def run_many(self, sql: str, arguments: Iterable[Sequence[object]]) -> None:
        """Implement `Database.run_many`."""
        # Use ClientCursor, because the default cursor's executemany() creates a prepared statement.
        # That fails behind a connection pooler, which may run later statements in another session.
        with self._psycopg.ClientCursor(self._connection) as cursor:
            cursor.executemany(_formatted(sql), arguments)

    def read(self, sql: str, arguments: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Implement `Database.read`."""
        idle = self._connection.info.transaction_status == self._psycopg.pq.TransactionStatus.IDLE
        try:
            if idle and self.lock_wait_ms:
                if self._connection.autocommit:
                    self.run("BEGIN")
                self._limit_lock_waits()
            with self._cursor() as cursor:
                return cursor.execute(_formatted(sql), arguments, prepare=False).fetchall()
        finally:
            if idle:
                with contextlib.suppress(self._psycopg.Error):
                    self._connection.rollback()

    def table(self, name: str, max_length: int = _OWN_NAME_MAX) -> str:
        """Quote a table name. A name without a schema is resolved through the search_path."""
        allowed = "letters, digits and _, optionally preceded by a schema and a dot"
        return _quoted(name, _NAME_IN_SCHEMA, max_length, allowed)

    def index(self, table: str, columns: str) -> str:
        """Implement `Database.index`."""
        name = _index_name(table, columns)
        return f"CREATE INDEX IF NOT EXISTS {name} ON {self.table(table)} ({columns})"

    def create(self, table: str, *statements: str) -> str:
        """Create the table only if it is missing, since the user may lack the CREATE privilege."""
        query = (
            "SELECT (SELECT max(relpersistence::text) FROM pg_class WHERE oid = ANY (c.oid || "
            "ARRAY(SELECT relid::oid FROM pg_partition_tree(c.oid)))), "
            "format('%s.%I', relnamespace::regnamespace, relname) "
            "FROM pg_class AS c WHERE oid = to_regclass(?)"
        )
        if not (found := self.read(query, [self.table(table)])):
            with self.transaction():
                # Take a lock, because concurrent CREATE ... IF NOT EXISTS statements can fail.
                self.run("SELECT pg_advisory_xact_lock(hashtext(?))", ["mpqueue " + table])
                # Check again, because CREATE INDEX blocks writers even if the index exists. Opening
                # pg_class refreshes the cache that to_regclass() uses, at any isolation level.
                missing = "SELECT to_regclass(?) IS NULL FROM pg_class LIMIT 1"
                if self.read(missing, [self.table(table)])[0][0]:
                    for statement in statements:
                        self.run(statement)
            found = self.read(query, [self.table(table)])
        persistence, name = map(text, found[0])
        if persistence != "p":
            raise WeakDurability(
                f"{table} or one of its partitions is UNLOGGED or TEMPORARY, so a crash would "
                "empty it; use a regular table"
            )
        return name

    def try_relay_lock(self, table: str) -> Callable[[], object] | None:
        """Take an advisory lock for the session or, behind a pooler, only check that it is free.

        A pooler's session outlives the relay and serves other clients, so it must not keep a lock.
        """
        # Detect a connection pooler, which gives its clients a process ID that differs from the
        # server's.
        pid = self.read("SELECT pg_backend_pid()")[0][0]
        self._pooled = pid != self._connection.info.backend_pid
        name = [self.table(table)]
        if self._pooled:
            free = self.read(f"SELECT pg_try_advisory_xact_lock{_RELAY_LOCK}", name)[0][0]
            return (lambda: None) if free else None
        if not self.read(f"SELECT pg_try_advisory_lock{_RELAY_LOCK}", name)[0][0]:
            return None

        def release() -> None:
            with contextlib.suppress(self._psycopg.Error):  # A lost session holds no locks.
                self.read(f"SELECT pg_advisory_unlock{_RELAY_LOCK}", name)

        return release

    @contextlib.contextmanager
    def relay_step(self, table: str) -> Iterator[bool]:
        """Lock the outbox for one batch of a relay. Yield False if another relay has the lock.

        A direct connection already holds the lock. Behind a pooler such as PgBouncer, begin a
        transaction and try to take the lock for its duration.
        """
        if not self._pooled:
            yield True
            return
        try:
            self._in_step = True
            if self._connection.autocommit:
                self.run("BEGIN")
            # Let later queries see all commits made before the lock was taken. Otherwise they could
            # return rows that another relay has already put and deleted.
            self.run("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            self._limit_lock_waits()
            yield self.read(f"SELECT pg_try_advisory_xact_lock{_RELAY_LOCK}", [table])[0][0]
        finally:
            self._in_step = False
            with contextlib.suppress(self._psycopg.Error):
                self._connection.rollback()

    def settings(self) -> tuple[dict[str, str], str]:
        """Implement `Database.settings`."""
        names = ("synchronous_commit", "fsync", "full_page_writes")
        query = ", ".join(f"current_setting('{name}')" for name in names)
        found = dict(zip(names, map(text, self.read(f"SELECT {query}")[0]), strict=True))
        weak = [name for name in names if found[name] == "off"]
        if weak:
            problem = "is off; enable it" if len(weak) == 1 else "are off; enable them"
            return found, f"{' and '.join(weak)} {problem} with SET or in postgresql.conf"
        return found, ""

    def address(self) -> str:
        """Return "user@host:port/database". A pooler may route each user to a different server."""
        info = self._connection.info
        return f"{info.user}@{info.host}:{info.port}/{info.dbname}"


def _formatted(sql: str) -> str:
    return sql.replace("%", "%%").replace("?", "%s")


def _ended_inside() -> TransactionError:
    return TransactionError(
        "the transaction was ended inside the block (by commit(), rollback(), executescript() or "
        "`with connection:`); remove that call, because the block commits on exit"
    )


def _no_transaction() -> TransactionError:
    return TransactionError(
        "the connection is not in a transaction, so the outbox row would be committed alone; "
        "begin a transaction that includes the related changes"
    )
