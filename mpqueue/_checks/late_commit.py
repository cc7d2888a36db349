"""Refuse to ack an item whose work is in a database transaction that commits later.

Python leaves nested blocks from the inside out. In `with db, item:`, the item is therefore acked
before the transaction commits, and a crash or a failed commit would lose the work. A loop that
commits only after every few items has the same risk. So does `with item, db.transaction():` if a
transaction is already open, because psycopg then creates only a savepoint.

`block_resources` and `task_resources` find the connections that the work uses. The ack is refused
if one of them has uncommitted writes when the work ends. SQLite and PostgreSQL are supported,
directly or through aiosqlite, SQLAlchemy, Django or peewee. An asyncpg connection cannot be
examined without awaiting, so it is checked only for a transaction that encloses the item.

If other threads or tasks may share a psycopg connection, its open transaction could be theirs. The
ack then waits briefly, and is allowed if that transaction is committed in the meantime.
"""

import ast
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from types import CodeType
from typing import Any

from mpqueue._checks import aiosqlite_calls, postgres_state, source, sqlite_state
from mpqueue._checks.call_stack import frame_of, has_other_loop, is_only_task, running_loop
from mpqueue._util.loaded import loaded, loaded_classes
from mpqueue.exceptions import UnsettledItem

RunTasks = Callable[[float], bool]
"""A function that runs the thread's other asyncio tasks for the given number of seconds.

It returns True after doing so, or returns False at once if there are no such tasks.
"""

_SHARED_WAIT_S, _SHARED_POLL_S = 1.0, 0.002
_EXECUTE_METHODS = "cursor", "execute", "executemany", "execute_fetchall", "execute_insert"
_SQLITE = ("sqlite3.Connection",)
_AIOSQLITE = ("aiosqlite.Connection",)
_PSYCOPG = "psycopg.Connection", "psycopg.AsyncConnection"
_POSTGRES = *_PSYCOPG, "psycopg2.extensions.connection"
_ASYNCPG = ("asyncpg.Connection",)
_ASYNCPG_POOLED = ("asyncpg.pool.PoolConnectionProxy",)
_ENGINE_CONNECTION = ("sqlalchemy.engine.Connection",)
_SESSION = ("sqlalchemy.orm.Session",)
_SCOPED_SESSION = ("sqlalchemy.orm.scoped_session",)
_ASYNC_SESSION = ("sqlalchemy.ext.asyncio.AsyncSession",)
_ASYNC_SQLALCHEMY = *_ASYNC_SESSION, "sqlalchemy.ext.asyncio.AsyncConnection"
_CURSORS = "sqlite3.Cursor", "psycopg.Cursor", "psycopg.AsyncCursor", "psycopg2.extensions.cursor"
_ASYNC = *_AIOSQLITE, "psycopg.AsyncConnection", *_ASYNCPG, *_ASYNCPG_POOLED, *_ASYNC_SQLALCHEMY
_PEEWEE = "peewee.Database", "peewee.DatabaseProxy"
_COPY = "psycopg.Copy", "psycopg.AsyncCopy"
_DATABASES = _SQLITE + _POSTGRES + _ASYNC + _ENGINE_CONNECTION + _SESSION + _PEEWEE + _COPY


def connections_in(node: ast.AST) -> list[ast.AST]:
    """Return the expressions on which `node` executes SQL, such as `db` for `db.execute(sql)`."""
    attributes = (each for each in ast.walk(node) if isinstance(each, ast.Attribute))
    return [each.value for each in attributes if each.attr in _EXECUTE_METHODS]


def names_in(entry: ast.withitem) -> list[str]:
    """Return the dotted names in one context manager of a `with` statement.

    For `db.begin() as t`, they are "t", "db.begin" and "db".
    """
    nodes = [entry.context_expr, entry.optional_vars]
    if isinstance(call := entry.context_expr, ast.Call):
        nodes.append(call.func)
        if source.called_name(call) in ("atomic", "begin", "transaction"):
            nodes.append(getattr(call.func, "value", None))
    return [name for name in map(source.dotted_name, nodes) if name]


def names_in_decorators(node: ast.AST) -> list[str]:
    """Return the dotted names in a function's `atomic` decorators, in the form of names_in().

    `@transaction.atomic` has the same effect as a `with` statement around the function's body.
    """
    names = [names_in(ast.withitem(each)) for each in getattr(node, "decorator_list", ())]
    return [name for each in names if any(x.endswith("atomic") for x in each) for name in each]


def is_database(value: object) -> bool:
    """Return whether `value` is a connection, a session or Django's `atomic` function."""
    return value is _django_atomic() or _is_instance(value, _DATABASES)


def is_session(value: object) -> bool:
    """Return whether `value` is a SQLAlchemy session, including a scoped or asynchronous one."""
    return _is_instance(value, _SESSION + _SCOPED_SESSION + _ASYNC_SESSION)


def refuse_unflushed(sessions: list[object]) -> None:
    """Raise UnsettledItem if an unshared SQLAlchemy session has changes that it has not flushed.

    This is the only check for a session that no `with` statement refers to. Its connection is not
    examined, because that takes a query, and the writes may belong to the setup of a test.
    """
    for each in unshared(filter(is_session, sessions)):
        session: Any = getattr(each, "sync_session", each) if is_async(each) else each
        if _is_instance(session, _SCOPED_SESSION):
            try:
                session = session() if session.registry.has() else None
            except RuntimeError:  # Flask-SQLAlchemy has no session outside an application context.
                continue
        if session is not None and has_unflushed_changes(session):
            raise _refusal(session, in_inbox=False)


def open_in_django() -> list[object]:
    """Return a list with Django's `atomic` if this thread is in an atomic block, or else []."""
    atomic, settings = _django_atomic(), loaded("django.conf.settings")
    is_ready = getattr(settings, "configured", False) is True
    return [atomic] if is_ready and _databases_of(atomic) else []


def is_sequential() -> bool:
    """Return whether the program runs no other thread or task that could share a connection."""
    return threading.active_count() == 1 and not _runs_tasks()


def unshared(values: Iterable[object]) -> list[object]:
    """Return the connections in `values` that no other thread or task could be using.

    If no other thread or task is running, return all of `values`, whatever their types.
    """
    if _runs_tasks() and not is_only_task():
        return []
    if threading.active_count() == 1:
        return list(values)
    return list(filter(_is_confined, values))


def _is_confined(value: object) -> bool:
    """Return whether only the calling thread can use the connection that `value` stands for."""
    if is_async(value):
        return bool(running_loop())  # Other event loops are looked for later, because that is slow.
    if _is_instance(value, _SCOPED_SESSION):
        return True
    if _is_instance(value, _PEEWEE):
        return bool(getattr(getattr(value, "obj", value), "thread_safe", False))
    return value is _django_atomic() or (_is_open_sqlite(value) and sqlite_state.is_confined(value))


def job_connections(
    connections: Iterable[object], is_loop_idle: Callable[[], bool]
) -> list[object]:
    """Return those of a pool handler's `connections` that can be checked for uncommitted writes.

    Every PostgreSQL connection is included, even if the worker has other threads. A worker runs one
    job at a time, and those threads usually belong to libraries that do not use the connection. A
    SQLite connection that may be shared is omitted, because it cannot be examined while another
    thread uses it. An asynchronous connection is included only if `is_loop_idle()` reports that
    the worker's event loop has no task that could share it.
    """
    synchronous, asynchronous = list[object](), list[object]()
    for each in connections:
        (asynchronous if is_async(each) else synchronous).append(each)
    found = unshared(synchronous) + list(filter(is_postgres, synchronous))
    return found + asynchronous if asynchronous and is_loop_idle() else found


def _runs_tasks() -> bool:
    """Return whether the current thread can switch between asyncio, Trio or gevent tasks."""
    if running_loop():
        return True
    # Importing gevent is not enough. It creates a hub for a thread when that thread first uses it.
    find_hub = loaded("gevent._hub_local.get_hub_if_exists")
    if "gevent" in sys.modules and (find_hub is None or find_hub() is not None):
        return True
    if lowlevel := sys.modules.get("trio.lowlevel"):
        with suppress(RuntimeError):  # Trio is imported, but is not running.
            lowlevel.current_trio_token()
            return True
    return False


def connection_of(value: Any) -> object:
    """Return the SQLite or PostgreSQL connection that `value` is or is a cursor of.

    Return None for any other value, including SQLAlchemy's objects. SQLAlchemy begins transactions
    implicitly, so its objects are checked for uncommitted writes only if a `with` statement refers
    to them.
    """
    if _is_instance(value, _CURSORS):
        return value.connection
    if _is_instance(value, ("aiosqlite.Cursor",)):
        return value._conn
    return value if _is_instance(value, _SQLITE + _AIOSQLITE + _POSTGRES) else None


def connections_in_caller(code: CodeType, names: list[str]) -> list[object]:
    """Return the connections that `names` now refer to in the running call of `code`.

    A connection is omitted if it cannot have uncommitted writes, or if another thread or task could
    be using it. A name that refers to another kind of object is removed from `names`.
    """
    if (frame := frame_of(code)) is None:
        return []
    values = {name: source.look_up(frame, name) for name in names.copy()}
    names[:] = [name for name, value in values.items() if may_be_connection(value)]
    # unshared() is slow for a new SQLite connection, so first drop the connections that cannot have
    # uncommitted writes.
    return unshared(filter(_may_have_writes, map(connection_of, values.values())))


def may_be_connection(value: object) -> bool:
    """Return whether `value` is a connection, a cursor or None.

    None counts because the work may later assign a connection to the variable.
    """
    return value is None or connection_of(value) is not None


def commit_check(
    values: Iterable[object],
    exempt: Container[int] = (),
    may_ack: bool = False,
    find_at_end: Callable[[], Iterable[object]] | None = None,
    run_tasks: RunTasks | None = None,
    always: Iterable[object] = (),
) -> Callable[[], None] | None:
    """Return a function that raises UnsettledItem if a database has uncommitted writes.

    Return None if there is nothing to check.

    Args:
        values: The objects that the work may use, of which only connections and sessions count.
        exempt: The id() of each driver connection that will be committed before the ack.
        may_ack: Whether the work can ack explicitly, which permits it to leave uncommitted writes.
        find_at_end: Returns the driver connections when the work has ended. The work may have
            opened some of them.
        run_tasks: Lets the tasks of an event loop that is not running end their transactions.
        always: Like `values`, but checked even if other asyncio tasks exist when the work ends. The
            `values` are skipped in that case, because those tasks may share them.
    """
    required = {id(each): each for value in always for each in _databases_of(value)}
    others = {id(each): each for value in values for each in _databases_of(value)}
    databases, required_ids = list((required | others).values()), set(required)
    earlier = set[tuple[int, int]]().union(*map(_asyncpg_transactions, required.values()))
    in_loop = bool(others and running_loop())
    # Use weak references. If the block fails, check() stays registered although it never runs, and
    # it must not keep a connection and its locks alive.
    watched = [(_weak_reference(each), _begin(each, exempt, may_ack)) for each in databases]

    def forget() -> None:
        for _, (state, _) in watched:
            if state:
                state.unchecked_since = None

    def check() -> None:
        for each in find_at_end() if find_at_end else ():
            if not any(reference() is each for reference, _ in watched):
                watched.append((_weak_reference(each), _begin_late(each, exempt)))
        found = ((reference(), changes) for reference, (_, changes) in watched)
        if in_loop and not is_only_task():
            found = ((each, changes) for each, changes in found if id(each) in required_ids)
        for each, changes in found:
            if _keeps_writes(each, changes, exempt, run_tasks):
                raise _refusal(each, in_inbox=bool(exempt))
            if id(each) in required_ids and _asyncpg_transactions(each) - earlier:
                raise UnsettledItem(
                    "the `with item:` block ran queries in an asyncpg transaction that is still "
                    "open, so an ack could lose the work. Nothing was acked. Begin the transaction "
                    "inside the block. To commit several items together, call ack_many() after the "
                    "commit. If the transaction only reads, call item.ack() in the block"
                )
        forget()

    # If the work calls ack() itself, check() never runs, and the work may leave uncommitted writes
    # on purpose. Clear the SQLite change counts that _begin() has saved in `unchecked_since`.
    # Otherwise, the check for a later item would start from those counts, find this item's writes
    # and refuse the ack.
    if may_ack:
        forget()
    return check if databases or find_at_end else None


def _refusal(database: object, in_inbox: bool) -> UnsettledItem:
    """Return the error for uncommitted writes, with the remedies that apply to `database`."""
    if in_inbox:
        remedy = "Write through the inbox's own connection, or commit the other one in the block"
    elif _is_instance(database, _COPY):
        remedy = "Finish the COPY and commit it, and then call ack_many() for its items"
    else:
        remedy = (
            "Commit first, as `with item, db:` does, and call rollback() after a failed attempt. "
            "To commit several items together, call ack_many() or task_done() after the commit. "
            "If the writes may be lost, as in a cache, call item.ack() in the block"
        )
    if _is_instance(database, _SQLITE + _AIOSQLITE):
        remedy += ". An open blob or an unfetched RETURNING row also prevents SQLite's commit"
    return UnsettledItem(
        "the work on the item ended while a database transaction had uncommitted writes, so an ack "
        f"could lose the work. Nothing was acked. {remedy}"
    )


def _keeps_writes(
    database: Any, changes: int | None, exempt: Container[int], run_tasks: RunTasks | None
) -> bool:
    """Like `_has_writes()`, but first give other threads and tasks time to commit the writes."""
    if _is_instance(database, _PSYCOPG) and id(database) not in exempt:
        if not (transaction := postgres_state.writing_transaction(database)):
            return False
        for _ in pauses(run_tasks, may_sleep=True):
            if (committed := postgres_state.outcome(database, transaction)) is not None:
                return not committed
        return True
    if not _has_writes(database, changes, exempt):
        return False
    # SQLite does not reveal whether a transaction ended in a commit or a rollback, so do not wait
    # for other threads. Wait only for the asyncio tasks of a pool's worker, which `run_tasks` runs.
    waits = pauses(run_tasks, may_sleep=False) if _is_instance(database, _SQLITE) else ()
    return all(_has_writes(database, changes, exempt) for _ in waits)


def pauses(run_tasks: RunTasks | None, may_sleep: bool) -> Iterator[None]:
    """Yield repeatedly, and pause before each yield so that other code can end its transaction.

    A pause runs the other tasks with `run_tasks`. If there are no such tasks and `may_sleep` is
    true, it sleeps instead, so that other threads can run. The iteration stops after
    _SHARED_WAIT_S, or as soon as there is no task or thread to wait for.
    """
    deadline = time.monotonic() + _SHARED_WAIT_S
    while time.monotonic() < deadline:
        if not (run_tasks and run_tasks(_SHARED_POLL_S)):
            if not may_sleep or is_sequential() or running_loop():
                return
            time.sleep(_SHARED_POLL_S)
        yield


def _asyncpg_transactions(database: Any) -> set[tuple[int, int]]:
    """Describe the open asyncpg transactions of a connection or session that are not read-only.

    Each element has the id() of the driver's connection and the number of queries that it has run.
    """
    if _is_instance(database, _SESSION):
        return set().union(*map(_asyncpg_transactions, connections_of_session(database)))
    if _is_instance(database, _ENGINE_CONNECTION):
        usable = database.in_transaction() and not database.invalidated
        database = usable and driver_of(database.connection)
    is_open = _is_instance(database, _ASYNCPG) and database.is_in_transaction()
    if is_open and not getattr(database._top_xact, "_readonly", False):
        return {(id(database), database._protocol.queries_count)}
    return set()


def _is_instance(value: object, classes: tuple[str, ...]) -> bool:
    """Like isinstance(), but take the classes by name and import nothing."""
    kind: Any = type(value)
    return type(kind).__hash__ is not None and _is_subclass(kind, classes)


@lru_cache(maxsize=256)
def _is_subclass(kind: type, classes: tuple[str, ...]) -> bool:
    return issubclass(kind, loaded_classes(*classes))


def _weak_reference(database: Any) -> Callable[[], object]:
    if _is_instance(database, _SQLITE):
        return sqlite_state.state_of(database).reference
    return weakref.ref(database)


def _django_atomic() -> object:
    return getattr(sys.modules.get("django.db.transaction"), "atomic", ...)


def _databases_of(value: object) -> list[Any]:
    """Return the connections or sessions that `value` stands for in a `with` statement.

    A connection or session stands for itself, except that SQLAlchemy's asynchronous objects and
    asyncpg's pooled connections stand for the objects that they wrap. Django's `atomic` stands for
    the Django connections that are in an atomic block. A peewee database stands for its connection
    while a transaction is open. For any other value, the result is empty.
    """
    if _is_instance(value, _ASYNC_SQLALCHEMY):
        wrapped = getattr(value, "sync_session", None) or getattr(value, "sync_connection", None)
        return _databases_of(wrapped)
    if _is_instance(value, _ASYNCPG_POOLED):
        return _databases_of(getattr(value, "_con", None))
    if callable(value) and value is _django_atomic():
        if loaded("django.VERSION") < (4, 1):  # Older versions lack `initialized_only`.
            return []
        wrappers = sys.modules["django.db"].connections.all(initialized_only=True)
        # Ignore the atomic blocks of Django's TestCase, which runs each test in a transaction that
        # is never meant to be committed.
        return [
            each.connection
            for each in wrappers
            if any(not getattr(block, "_from_testcase", False) for block in each.atomic_blocks)
        ]
    if _is_instance(value, _PEEWEE):
        database: Any = getattr(value, "obj", value)  # `obj` is None in an uninitialized proxy.
        connection = database and database.in_transaction() and database.connection()
        return [connection] if connection_of(connection) else []
    return [value] if _is_instance(value, _DATABASES) else []


def _begin(
    database: Any, exempt: Container[int], may_ack: bool = False
) -> tuple[sqlite_state.State | None, int | None]:
    """Record a SQLite connection's `total_changes` before the work on an item begins.

    Return the connection's `sqlite_state.State` and a baseline, which is normally the current
    `total_changes`. The check at the end of the work considers only the changes made since that
    baseline. Return (None, None) for any other kind of database, including aiosqlite.

    If a failed attempt has left uncommitted rows, keep the baseline from before that attempt.
    Otherwise, a retry that uses INSERT OR IGNORE would change nothing, and its item would be acked
    although the rows are still uncommitted.
    """
    if _is_instance(database, _ENGINE_CONNECTION):
        usable = database.in_transaction() and not database.invalidated
        database = usable and driver_of(database.connection)
    if is_aiosqlite(database) and aiosqlite_calls.is_open(database):
        # The connection's thread records the baseline before it runs the statements of the work.
        aiosqlite_calls.start(database, _reset_baseline if may_ack else partial(_begin, exempt=()))
    if not _is_open_sqlite(database):
        return None, None
    state = sqlite_state.state_of(database)
    earlier = state.unchecked_since
    if earlier is None or not _has_writes(database, earlier, exempt):
        state.unchecked_since = earlier = int(database.total_changes)
    return state, earlier


def _reset_baseline(connection: Any) -> None:
    sqlite_state.state_of(connection).unchecked_since = connection.total_changes


def record_baselines(connections: Iterable[object]) -> None:
    """Record the state before the work, for connections that a check's `find_at_end` may return."""
    for each in connections:
        _begin(each, ())


def count_all_changes(values: Iterable[object]) -> None:
    """Make the next check consider every uncommitted change on the SQLite connections in `values`.

    This is needed if a failed attempt may have used a connection before mpqueue could find it.
    """
    for connection in filter(_is_open_sqlite, unshared(values)):
        sqlite_state.state_of(connection).unchecked_since = 0


def _begin_late(
    connection: Any, exempt: Container[int]
) -> tuple[sqlite_state.State | None, int | None]:
    """Like `_begin()`, but for a connection found only after the work on the item has ended."""
    if not _is_instance(connection, _SQLITE):
        return None, None
    state = sqlite_state.state_of(connection)
    if state.unchecked_since is None and _has_writes(connection, None, exempt):
        # The connection's `total_changes` at the start of the work is unknown, so use 0. All of its
        # changes then count as new, and the ack of a retry is refused too if these writes are still
        # uncommitted.
        state.unchecked_since = 0
    return state, state.unchecked_since


def _in_transaction(connection: Any) -> bool:
    if is_postgres(connection):
        return postgres_state.in_transaction(connection)
    return _is_open_sqlite(connection) and connection.in_transaction


def _may_have_writes(connection: Any) -> bool:
    if is_aiosqlite(connection):
        return aiosqlite_calls.is_open(connection)
    return _in_transaction(connection) or (_is_open_sqlite(connection) and _autocommits(connection))


def _autocommits(connection: Any) -> bool:
    return connection.isolation_level is None or connection.autocommit is True


def _is_open_sqlite(value: Any) -> bool:
    if _is_instance(value, _SQLITE):
        with suppress(value.ProgrammingError):  # The connection is closed.
            return value.total_changes is not None
    return False


def _has_writes(database: Any, earlier_changes: int | None, exempt: Container[int]) -> bool:
    """Return whether a connection or session has uncommitted writes. Reads need no commit.

    For SQLite, `earlier_changes` is the connection's `total_changes` when the work began, or None
    if that is unknown. A connection whose id() is in `exempt` counts as having no writes. If the
    connection has failed, its error propagates and prevents the ack.
    """
    if id(database) in exempt:
        return False
    if _is_instance(database, _COPY):
        return postgres_state.is_copying_in(database)
    if _is_instance(database, _SESSION):
        if has_unflushed_changes(database):
            return True
        return any(_has_writes(each, None, exempt) for each in connections_of_session(database))
    if _is_instance(database, _ENGINE_CONNECTION):
        if database.invalidated and database.dialect.is_async:  # As after a canceled query.
            return False
        driver = database.in_transaction() and driver_of(database.connection)
        return _has_writes(driver, earlier_changes, exempt)
    if _is_instance(database, _AIOSQLITE):
        return _has_aiosqlite_writes(database) and not has_other_loop()
    if _is_instance(database, _SQLITE):
        with suppress(database.ProgrammingError):  # The connection is closed.
            if _is_returning_rows(database) or (
                database.in_transaction and _has_changed_rows(database, earlier_changes)
            ):
                return _writes_to_file(database)
    return is_postgres(database) and _has_postgres_writes(database)


def _has_aiosqlite_writes(connection: Any) -> bool:
    """Check an aiosqlite connection in its own thread. Return False if that thread stays busy."""

    def check(inner: Any) -> bool:
        state, changes = _begin_late(inner, ())
        if not (has_writes := _has_writes(inner, changes, ())) and state:
            state.unchecked_since = None
        return has_writes

    if aiosqlite_calls.is_open(connection):
        with suppress(TimeoutError):  # The thread is still running a canceled query.
            return aiosqlite_calls.call(connection, check, _SHARED_WAIT_S)
    return False


def driver_of(pooled: Any) -> Any:
    """Return the driver's own connection object for a pooled connection of SQLAlchemy, or None."""
    return getattr(pooled, "driver_connection", None)


def has_unflushed_changes(session: Any) -> bool:
    """Return whether a SQLAlchemy session has changes that it has not sent to the database yet."""
    return bool(session.new or session.deleted or any(map(session.is_modified, session.dirty)))


def is_writing(connection: Any) -> bool:
    """Return whether a SQLite or PostgreSQL connection has a write transaction open.

    For SQLite, a transaction that holds the write lock counts even if it has changed no rows.
    """
    if is_postgres(connection):
        return _has_postgres_writes(connection)
    if is_aiosqlite(connection):
        is_open = aiosqlite_calls.is_open(connection)
        return is_open and aiosqlite_calls.call(connection, is_writing, _SHARED_WAIT_S)
    return _in_transaction(connection) and _writes_to_file(connection)


def can_examine(connection: object) -> bool:
    """Return whether is_writing() can now give a reliable answer for a driver's connection."""
    if is_async(connection) and is_postgres(connection):
        return postgres_state.is_free(connection)
    return connection_of(connection) is not None


def is_explicitly_shared(value: object) -> bool:
    """Return whether `value` is a sqlite3 connection with `check_same_thread=False`."""
    return _is_instance(value, _SQLITE) and not sqlite_state.is_confined(value)


def is_async(value: object) -> bool:
    """Return whether `value` is an asynchronous connection or session."""
    return _is_instance(value, _ASYNC)


def is_aiosqlite(value: object) -> bool:
    """Return whether `value` is an aiosqlite connection."""
    return _is_instance(value, _AIOSQLITE)


def is_postgres(value: object) -> bool:
    """Return whether `value` is a psycopg or psycopg2 connection."""
    return _is_instance(value, _POSTGRES)


def _has_postgres_writes(connection: Any) -> bool:
    if _is_instance(connection, _PSYCOPG):
        return bool(postgres_state.writing_transaction(connection))
    # Under gevent, report no writes, because the query that detects them could deadlock. During the
    # query, psycopg2's wait callback would switch to another greenlet. If that greenlet used the
    # same connection, it would block the whole thread on the connection's mutex.
    if sys.modules["psycopg2.extensions"].get_wait_callback() and _runs_tasks():
        return False
    return postgres_state.has_psycopg2_writes(connection)


def connections_of_session(session: Any) -> set[Any]:
    """Return the connections that a SQLAlchemy session is using.

    SQLAlchemy has no public list of them. Session.connection() is unsuitable, because it connects
    an unused session and raises if there are several engines.
    """
    transaction = session.get_transaction() if session.is_active else None
    return {entry[0] for entry in getattr(transaction, "_connections", {}).values()}


def _has_changed_rows(connection: Any, earlier_changes: int | None) -> bool:
    """Return whether a SQLite connection has changed rows since it had `earlier_changes` changes.

    If that number is unknown, return whether the most recent write changed a row. An INSERT that
    ignores a duplicate takes the write lock, but needs no commit.
    """
    import sqlite3

    if earlier_changes is None:
        return bool(sqlite3.Cursor(connection).execute("SELECT changes()").fetchall()[0][0])
    return bool(connection.total_changes != earlier_changes)


def _is_returning_rows(connection: Any) -> bool:
    """Return whether a SQLite connection in autocommit mode has an unfinished write statement.

    A statement with a RETURNING clause is committed only after its last row has been fetched. Until
    then, SQLite refuses to open a savepoint, so this function detects such a statement by trying to
    open one.
    """
    import sqlite3

    if connection.in_transaction or not _autocommits(connection):
        return False
    # On a shared connection, executescript() could commit the transaction of another thread.
    if threading.active_count() > 1 and not sqlite_state.is_confined(connection):
        return False
    try:
        sqlite3.Cursor(connection).executescript("SAVEPOINT mpqueue; RELEASE mpqueue")
    except sqlite3.DatabaseError as error:
        return "statements in progress" in str(error)
    return False


def _writes_to_file(connection: Any) -> bool:
    """Return whether the open transaction of a SQLite connection has written to a database file.

    It is not enough that the connection has changed rows and is in a transaction. With
    `autocommit=False`, the changes may already be committed, because each commit begins the next
    transaction. They may also be changes to a temporary or in-memory database, which a commit would
    not make durable.
    """
    import sqlite3

    from mpqueue._util.sqlite_locks import has_write_lock

    # Use a plain cursor, which ignores the connection's `row_factory`.
    rows = sqlite3.Cursor(connection).execute("PRAGMA database_list").fetchall()
    return any(file and has_write_lock(connection, os.fsdecode(name)) for _, name, file in rows)
