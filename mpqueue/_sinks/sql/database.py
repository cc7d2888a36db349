"""The interface through which the inbox and the outbox use a database connection.

An adapter begins and ends transactions on the user's connection in any autocommit mode. It never
closes the connection or changes its behavior. The adapters are in `sqlite`, `postgres` and
`django_connection`.

I1  `transaction()` commits only the transaction that it began. It verifies this with a savepoint,
    which a commit or rollback inside the block would remove.
I2  Rows are read as tuples, regardless of the connection's row factory or cursor factory.
I3  In PostgreSQL, a transaction that contains only mpqueue's statements runs at READ COMMITTED. It
    then cannot fail with a serialization error, or make another transaction fail with one. A
    transaction that contains the application's statements runs at the application's isolation
    level.
"""

import contextlib
import os
import re
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from mpqueue._util import descriptors
from mpqueue.exceptions import MpqueueError

if TYPE_CHECKING:
    import psycopg

    class _DjangoConnection(Protocol):
        def ensure_connection(self) -> None: ...

    class _SqlAlchemyConnection(Protocol):
        def scalars(self, statement: Any, /) -> Any: ...

    Connection = sqlite3.Connection | psycopg.Connection[Any] | _DjangoConnection
    OutboxConnection = Connection | _SqlAlchemyConnection
else:
    Connection = Any  # psycopg may not be installed, so its types cannot be named at run time.
    OutboxConnection = Any

# The maximum length of the name of a table that mpqueue creates. It leaves space for suffixes
# within PostgreSQL's limit of 63 bytes.
OWN_NAME_MAX = 31
NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*", re.ASCII)
SAVEPOINT = "mpqueue_point"


class WeakDurability(MpqueueError, ValueError):
    """The database is configured so that a power cut can lose a commit.

    Args:
        message: The text of the error.
        settings: The value for the `settings` attribute. None gives an empty dict.
    """

    settings: dict[str, str]
    """The database's durability settings, as reported by `durability()`."""

    def __init__(self, message: str = "", settings: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.settings = settings or {}


class TransactionError(MpqueueError, RuntimeError):
    """A transaction was unexpectedly open, missing or ended, or an item was settled too early."""


class DatabaseRolledBack(MpqueueError):
    """The database lacks transactions that an inbox committed, as after a restore or a failover."""


class Database(Protocol):
    """A database connection. SQL statements use `?` as the parameter placeholder."""

    connection: Any
    """The driver connection on which the next statement will run."""
    is_for_tests: bool
    """Whether this is a test runner's in-memory database, which is not expected to be durable."""
    kind: str
    """Either "sqlite" or "postgres"."""
    lock_wait_ms: int
    """The maximum milliseconds to wait for each lock, or 0 to use only the connection's timeout."""

    def transaction(
        self, before_commit: Callable[[], None] = ..., *, keep_isolation: bool = False
    ) -> contextlib.AbstractContextManager[None]:
        """Run the block in a new transaction. Commit on success and roll back on an exception.

        `before_commit` runs after the block, and only if the transaction is still intact. Pass
        `keep_isolation=True` if the block runs the application's statements (I3).

        Raises:
            TransactionError: A transaction is already open, or the block ended the new one.
        """

    def end_savepoint(self, sql: str) -> None:
        """Execute a RELEASE or ROLLBACK TO statement.

        Raises:
            TransactionError: The savepoint is gone, because the application ended the transaction.
        """

    def require_atomic(self) -> None:
        """Raise WeakDurability if a failure could commit only a part of the open transaction."""

    def require_idle(self) -> None:
        """Raise TransactionError if the user has a transaction open.

        A PostgreSQL connection in pipeline mode is also refused. With sqlite3's autocommit=False, a
        transaction counts as open only once it has written.
        """

    def require_transaction(self) -> None:
        """Raise TransactionError if the next statement would be autocommitted."""

    def track_insert(self, table: str) -> Callable[[], bool]:
        """Return a function that tells whether the outbox row just inserted awaits its commit.

        The returned function gives False after a commit or rollback, or if the state is unknown.
        That function does not keep the connection alive, and is safe to call even after a
        connection pool has given the connection to another thread.
        """

    def run(self, sql: str, arguments: Sequence[object] = ()) -> int:
        """Execute a statement and return the number of changed rows."""

    def run_many(self, sql: str, arguments: Iterable[Sequence[object]]) -> None:
        """Execute a statement once for each sequence of arguments."""

    def read(self, sql: str, arguments: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Return the rows of a query. If the query begins a transaction, end that transaction."""

    def table(self, name: str, max_length: int = OWN_NAME_MAX) -> str:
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

        The block moves one batch of rows. The context manager yields True, or False if another
        relay has the lock.
        """

    def settings(self) -> tuple[dict[str, str], str]:
        """Return the database's durability settings, and a description of their weakness.

        The description says why a commit can be lost, and is "" if the settings are durable.
        """

    def address(self) -> str:
        """Return text that distinguishes this database from others that are in use."""


def quoted(name: str, pattern: re.Pattern[str], max_length: int, allowed: str) -> str:
    """Quote a table name, or raise ValueError. `allowed` describes `pattern` in the message."""
    if (
        not isinstance(name, str)
        or pattern.fullmatch(name) is None
        or max(map(len, name.split("."))) > max_length
    ):
        raise ValueError(
            f"invalid table name {name!r}; use up to {max_length} ASCII {allowed}. "
            "A name must not start with a digit"
        )
    return ".".join(f'"{part}"' for part in name.split("."))


def identifier(name: str) -> str:
    """Quote an arbitrary SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def index_name(table: str, columns: str) -> str:
    """Return the quoted name for an index on the columns of a table."""
    return f'"{table.rpartition(".")[2]}_{re.sub("[^a-z]+", "_", columns)}"'


def require_durable(database: Database, allow_weak: bool) -> bool:
    """Return whether commits are durable. If not, raise WeakDurability unless `allow_weak`."""
    settings, weakness = database.settings()
    if weakness and not (allow_weak or database.is_for_tests):
        raise WeakDurability(
            f"the database can lose a commit in a power cut: {weakness}, or pass "
            "allow_weak=True to accept the risk",
            settings,
        )
    return not weakness


def sync_visible_commits(database: Database) -> None:
    """Make the rows that were just read durable, in case their writer was killed mid-commit.

    SQLite can show the rows of a commit that was written but never synced, so sync its journal
    files and their directory. Do not open the database file itself, because closing any descriptor
    of that file would release SQLite's locks. PostgreSQL syncs a durable commit before making it
    visible.
    """
    if database.kind == "sqlite" and (file := database.address()):
        for path in f"{file}-wal", f"{file}-journal", os.path.dirname(file):
            descriptors.try_sync(path)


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


def driver_error(error: BaseException) -> BaseException:
    """Return the driver's exception if Django has wrapped it in `error`, or else `error` itself."""
    return (type(error).__module__ == "django.db.utils" and error.__cause__) or error


def is_locked(error: BaseException) -> bool:
    """Return whether a statement timed out while it waited for another transaction's lock."""
    error = driver_error(error)
    busy = getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY
    # 55P03 is PostgreSQL's error code lock_not_available.
    return busy or getattr(error, "sqlstate", None) == "55P03"


@contextlib.contextmanager
def explaining_role_change() -> Iterator[None]:
    """Add the remedy to a permission error in mpqueue's statements after an application's block."""
    try:
        yield
    except Exception as error:
        if getattr(driver_error(error), "sqlstate", None) == "42501":  # insufficient_privilege
            error.add_note(
                "mpqueue updates its table after the block. If the block runs SET LOCAL ROLE, end "
                "it with SET LOCAL ROLE NONE, or grant that role access to the table."
            )
        raise


def ended_inside() -> TransactionError:
    """Return the error for a `with` block that committed or rolled back mpqueue's transaction."""
    return TransactionError(
        "the transaction was ended inside the block (by commit(), rollback(), executescript(), "
        "`with connection:` or a caught error that rolled it back); remove that call or let the "
        "error propagate, because the block commits on exit"
    )


def no_transaction() -> TransactionError:
    """Return the error for an attempt to add an outbox row outside of a transaction."""
    return TransactionError(
        "the connection is not in a transaction, so the outbox row would be committed alone; "
        "begin a transaction that includes the related changes"
    )
