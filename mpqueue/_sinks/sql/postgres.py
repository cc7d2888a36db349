"""The `Database` adapter for psycopg 3 connections.

No statement is prepared, because a connection pooler may run the next one in another session.
"""

import contextlib
import re
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from mpqueue._sinks.sql.database import (
    NAME,
    OWN_NAME_MAX,
    SAVEPOINT,
    TransactionError,
    WeakDurability,
    ended_inside,
    explaining_role_change,
    index_name,
    no_transaction,
    quoted,
    text,
)

if TYPE_CHECKING:
    import psycopg

_NAME_IN_SCHEMA = re.compile(rf"({NAME.pattern}\.)?{NAME.pattern}", re.ASCII)
_RELAY_LOCK = "(hashtext('mpqueue relay'), hashtext(to_regclass(?)::oid::text))"
_TAG_SETTING = "default_transaction_read_only"
# Maps each connection to a unique object that identifies the connection's most recent transaction
# that inserted an outbox row.
_tagged: weakref.WeakKeyDictionary[Any, object] = weakref.WeakKeyDictionary()


class Postgres:
    """The adapter for psycopg 3, with or without autocommit."""

    is_for_tests = False
    kind = "postgres"
    lock_wait_ms = 0

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        import psycopg

        self.connection = connection
        self._psycopg = psycopg
        self._pooled = False
        # True while relay_step() has a transaction open. transaction() then uses and commits that
        # transaction instead of beginning its own.
        self._in_step = False

    def require_idle(self) -> None:
        """Implement `Database.require_idle`."""
        info, status = self.connection.info, self._psycopg.pq
        if info.pipeline_status != status.PipelineStatus.OFF:
            raise TransactionError("the connection is in pipeline mode; exit the pipeline first")
        # Do not raise for a lost connection. Its next statement raises a more accurate error.
        if info.transaction_status != status.TransactionStatus.IDLE and not self.connection.closed:
            raise TransactionError(
                "the connection is already in a transaction (without autocommit, even a SELECT "
                "begins one); commit it or roll it back first"
            )

    def _cursor(self) -> psycopg.Cursor[tuple[Any, ...]]:
        return self._psycopg.Cursor(self.connection, row_factory=self._psycopg.rows.tuple_row)

    def _limit_lock_waits(self) -> None:
        """Apply `lock_wait_ms` to the current transaction, unless its limit is already shorter."""
        if limit := self.lock_wait_ms:
            self.run(
                f"SELECT set_config('lock_timeout', '{limit}ms', true) WHERE "
                f"current_setting('lock_timeout')::interval NOT BETWEEN '1ms' AND '{limit}ms'"
            )

    def _begin(self, keep_isolation: bool = False) -> None:
        """Begin a transaction at READ COMMITTED, or at the level that the application chose."""
        # Without autocommit, psycopg itself sends BEGIN before the first statement.
        autocommit = self.connection.autocommit
        if not keep_isolation:
            command = "BEGIN" if autocommit else "SET TRANSACTION"
            self.run(f"{command} ISOLATION LEVEL READ COMMITTED")
        elif autocommit and (level := self.connection.isolation_level):
            self.run(f"BEGIN ISOLATION LEVEL {level.name.replace('_', ' ')}")
        elif autocommit:
            self.run("BEGIN")
        self._limit_lock_waits()

    @contextlib.contextmanager
    def transaction(
        self, before_commit: Callable[[], None] = lambda: None, *, keep_isolation: bool = False
    ) -> Iterator[None]:
        """Implement `Database.transaction`."""
        if not self._in_step:
            self.require_idle()
        try:
            if not self._in_step:
                self._begin(keep_isolation)
            self.run(f"SAVEPOINT {SAVEPOINT}")
            yield
            self.end_savepoint(f"RELEASE SAVEPOINT {SAVEPOINT}")
            with explaining_role_change():
                before_commit()
            self.connection.commit()
        except BaseException:
            with contextlib.suppress(self._psycopg.Error):
                self.connection.rollback()
            raise

    def end_savepoint(self, sql: str) -> None:
        """Implement `Database.end_savepoint`."""
        errors = self._psycopg.errors
        try:
            self.run(sql)
        except (errors.InvalidSavepointSpecification, errors.NoActiveSqlTransaction) as error:
            raise ended_inside() from error

    def require_atomic(self) -> None:
        """Implement `Database.require_atomic`. Every PostgreSQL commit is atomic."""

    def require_transaction(self) -> None:
        """Implement `Database.require_transaction`."""
        idle = self._psycopg.pq.TransactionStatus.IDLE
        if self.connection.autocommit and self.connection.info.transaction_status == idle:
            raise no_transaction()

    def track_insert(self, table: str) -> Callable[[], bool]:
        """Return a function that tells, without a query, whether this transaction is still open.

        By the time of the check, a pool may have lent the connection to another thread, and a query
        would run in that thread's transaction. This method therefore tags the transaction by
        turning on _TAG_SETTING with SET LOCAL. The setting is harmless, because it only supplies a
        default for new transactions. It reverts when the transaction ends, and PostgreSQL 14 and
        later report that change to the client without being asked.
        """
        with self.connection.lock:
            untagged = self.connection.info.parameter_status(_TAG_SETTING) == "off"
            pipelined = bool(self.connection.info.pipeline_status)
        status = self._psycopg.pq.TransactionStatus
        if untagged:
            _tagged[self.connection] = object()
            if pipelined:
                # In pipeline mode, the transaction status is unknown while results are pending, so
                # wait for them by fetching the result of a trivial query.
                self._cursor().execute("SELECT 1", prepare=False).fetchall()
            explicit = self.connection.info.transaction_status == status.INTRANS
            self.run(f"SET LOCAL {_TAG_SETTING} = on")
            # In pipeline mode, the server reports the setting only after a Sync message, which
            # opening a nested pipeline sends. Do this only if the transaction began with an
            # explicit BEGIN. A Sync would commit an implicit transaction, so leave such a
            # transaction untracked.
            if pipelined and explicit:
                with self.connection.pipeline():
                    pass
        reference, transaction = weakref.ref(self.connection), _tagged.get(self.connection)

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
        with self._psycopg.ClientCursor(self.connection) as cursor:
            cursor.executemany(_formatted(sql), arguments)

    def read(self, sql: str, arguments: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Implement `Database.read`."""
        return self._read(sql, arguments, begin=True)

    def _read_catalog(self, sql: str, arguments: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Read system catalogs or settings, which is safe at any isolation level.

        Avoid sending BEGIN, because a connection pooler in statement mode refuses it.
        """
        return self._read(sql, arguments, begin=bool(self.lock_wait_ms))

    def _read(self, sql: str, arguments: Sequence[object], *, begin: bool) -> list[tuple[Any, ...]]:
        connection = self.connection
        idle = connection.info.transaction_status == self._psycopg.pq.TransactionStatus.IDLE
        try:
            # Do not begin a transaction in pipeline mode. The connection can then appear idle while
            # the application's implicit transaction is open.
            if begin and idle and not connection.info.pipeline_status:
                self._begin()
            with self._cursor() as cursor:
                return cursor.execute(_formatted(sql), arguments, prepare=False).fetchall()
        finally:
            if idle:
                # End the query's transaction with a commit, because a rollback would make psycopg
                # discard the application's prepared statements.
                with contextlib.suppress(self._psycopg.Error):
                    connection.commit()

    def table(self, name: str, max_length: int = OWN_NAME_MAX) -> str:
        """Quote a table name. A name without a schema is resolved through the search_path."""
        allowed = "letters, digits and _, optionally preceded by a schema and a dot"
        return quoted(name, _NAME_IN_SCHEMA, max_length, allowed)

    def index(self, table: str, columns: str) -> str:
        """Implement `Database.index`."""
        name = index_name(table, columns)
        return f"CREATE INDEX IF NOT EXISTS {name} ON {self.table(table)} ({columns})"

    def create(self, table: str, *statements: str) -> str:
        """Implement `Database.create`.

        No CREATE statement runs if the table exists, because the user may lack that privilege.
        """
        query = (
            "SELECT (SELECT max(relpersistence::text) FROM pg_class WHERE oid = ANY (c.oid || "
            "ARRAY(SELECT relid::oid FROM pg_partition_tree(c.oid)))), "
            "format('%s.%I', relnamespace::regnamespace, relname) "
            "FROM pg_class AS c WHERE oid = to_regclass(?)"
        )
        if not (found := self._read_catalog(query, [self.table(table)])):
            with self.transaction():
                # Take a lock, because concurrent CREATE ... IF NOT EXISTS statements can fail.
                self.run("SELECT pg_advisory_xact_lock(hashtext(?))", ["mpqueue " + table])
                # Another session may have created the table while this one waited for the lock.
                # Check again, because CREATE INDEX blocks writers even if the index exists. The
                # query reads pg_class in order to refresh the cache that to_regclass() uses, which
                # works at any isolation level.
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
        """Take the relay's advisory lock for the session. Behind a pooler, only test the lock.

        A connection pooler such as PgBouncer reuses the server session for other clients after the
        relay has exited, so a session lock might never be released.
        """
        # Detect a connection pooler. The backend process ID that a pooler reports to a new client
        # differs from the real one, which pg_backend_pid() returns.
        pid = self.read("SELECT pg_backend_pid()")[0][0]
        self._pooled = pid != self.connection.info.backend_pid
        name = [self.table(table)]
        if self._pooled:
            free = self.read(f"SELECT pg_try_advisory_xact_lock{_RELAY_LOCK}", name)[0][0]
            return (lambda: None) if free else None
        if not self.read(f"SELECT pg_try_advisory_lock{_RELAY_LOCK}", name)[0][0]:
            return None

        def release() -> None:
            # Ignore errors, because PostgreSQL releases the lock anyway if the connection is lost.
            with contextlib.suppress(self._psycopg.Error):
                self.read(f"SELECT pg_advisory_unlock{_RELAY_LOCK}", name)

        return release

    @contextlib.contextmanager
    def relay_step(self, table: str) -> Iterator[bool]:
        """Lock the outbox for one batch of a relay. Yield False if another relay has the lock.

        A connection without a pooler already holds the lock (see `try_relay_lock()`). Behind a
        pooler such as PgBouncer, begin a transaction and try to take the lock for its duration.
        """
        if not self._pooled:
            yield True
            return
        try:
            self._in_step = True
            # READ COMMITTED lets later queries see all commits made before the lock was taken.
            # Otherwise they could return rows that another relay has already put and deleted.
            self._begin()
            yield self.read(f"SELECT pg_try_advisory_xact_lock{_RELAY_LOCK}", [table])[0][0]
        finally:
            self._in_step = False
            with contextlib.suppress(self._psycopg.Error):
                self.connection.rollback()

    def settings(self) -> tuple[dict[str, str], str]:
        """Implement `Database.settings`."""
        names = ("synchronous_commit", "fsync", "full_page_writes")
        query = ", ".join(f"current_setting('{name}')" for name in names)
        found = dict(zip(names, map(text, self._read_catalog(f"SELECT {query}")[0]), strict=True))
        weak = [name for name in names if found[name] == "off"]
        if weak:
            problem = "is off; enable it" if len(weak) == 1 else "are off; enable them"
            with_set = "with SET or " if weak == ["synchronous_commit"] else ""
            return found, f"{' and '.join(weak)} {problem} {with_set}in postgresql.conf"
        return found, ""

    def address(self) -> str:
        """Return "user@host:port/database". A pooler may route each user to a different server."""
        info = self.connection.info
        return f"{info.user}@{info.host}:{info.port}/{info.dbname}"


def _formatted(sql: str) -> str:
    return sql.replace("%", "%%").replace("?", "%s")
