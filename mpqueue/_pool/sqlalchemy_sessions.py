"""Find uncommitted changes in the SQLAlchemy sessions and connections that jobs share.

A session that outlives a job keeps that job's uncommitted changes. If the job succeeded, it would
be acked although its changes could still be lost. If it failed, the next job would commit its
partial changes.

SQLAlchemy's events reveal which sessions and transactions the jobs use. No others are examined,
because they may belong to a background thread or task, or to the parent process. The events omit
the statements that are sent directly through the driver, so the database is also asked for writes.
"""

import gc
import importlib
import re
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from mpqueue._checks import late_commit
from mpqueue._pool import callers
from mpqueue._pool.callers import Caller
from mpqueue._pool.import_hooks import after_import
from mpqueue._util.loaded import loaded

_VERB = re.compile(r"(?:\s|\(|/\*.*?\*/|--[^\n]*)*(\w*)", re.DOTALL)
_READS = frozenset({"BEGIN", "EXPLAIN", "PRAGMA", "SELECT", "SET", "SHOW", "WITH"})
_WRITE = re.compile(r"(?i)\b(DELETE|INSERT|MERGE|REPLACE(?!\s*\()|UPDATE)\b")
# Matches a SELECT that begins with a function call, which may write. Common built-in functions
# are excluded.
_PURE = "avg|coalesce|count|exists|max|min|now|sum|version"
_CALL = re.compile(rf"(?i)\s*SELECT\s+(\*\s+FROM\s+)?(?!({_PURE})\b)[\w.]+\(")


@dataclass
class _Transaction:
    """An open transaction. The methods take its pooled connection as an argument."""

    total_changes: int | None  # SQLite's count of changed rows, when it was last read.
    users: set[Caller] = field(default_factory=set)  # They began it or executed a statement.
    writers: set[Caller] = field(default_factory=set)  # They executed a statement that may write.
    has_read: bool = False
    changed_rows: bool = False  # Whether a job or its executor call has certainly changed rows.
    savepoints: list[bool] = field(default_factory=list)  # `changed_rows` at each savepoint.
    is_writing: bool | None = None  # The database's last answer, or None if it is unknown.
    has_acked_changes: bool = False  # Whether a rollback could discard the changes of an acked job.

    def has_background_writer(self) -> bool:
        """Return whether code that is not part of a job may have written."""
        return not all(each.is_job for each in self.writers.copy())

    def count_changes(self, pooled: Any) -> None:
        """Update `changed_rows` from SQLite's counter, which includes the driver's statements."""
        earlier, self.total_changes = self.total_changes, _total_changes(pooled)
        if earlier != self.total_changes and callers.BACKGROUND not in self.writers:
            self.changed_rows = True

    def has_job_changes(self, pooled: Any) -> bool:
        """Return whether a job has certainly made changes that are not committed."""
        self.is_writing = None
        if not _includes_job(self.writers if self.has_background_writer() else self.users):
            return False
        self.count_changes(pooled)
        try:
            self.is_writing = _is_writing(pooled)
        except Exception:  # The connection has failed, so any changes were not committed.
            return self.changed_rows or _includes_job(self.writers)
        # SQLite also reports a write transaction for a lock without changes. PostgreSQL's answer is
        # sufficient, unless the changes may be those of a background thread or task.
        is_postgres = late_commit.is_postgres(late_commit.driver_of(pooled))
        is_conclusive = is_postgres and not self.has_background_writer()
        return bool(self.is_writing) and (self.changed_rows or is_conclusive)

    def may_have_job_changes(self, pooled: Any) -> bool:
        """Return whether a job holds a write lock, or may have made uncommitted changes."""
        # A statement that failed has changed nothing, but it can leave SQLite's write lock held.
        if self.has_job_changes(pooled) or self.is_writing:
            return True
        return self.is_writing is None and _includes_job(self.writers)

    def record_ack(self) -> None:
        """Record that a job has succeeded. has_job_changes() must have been called just before."""
        if self.is_writing is None:
            # If SQLAlchemy has reported no statement, the driver may have been used directly.
            self.has_acked_changes |= bool(self.writers) or not self.has_read
        else:
            self.has_acked_changes = self.is_writing
        if self.is_writing is False:  # Losing the connection now would lose no work of a job.
            self.changed_rows = False
            self.writers -= {each for each in self.writers.copy() if each.is_job}


class JobSessions:
    """The SQLAlchemy sessions and transactions that the jobs of this worker have used."""

    def __init__(self) -> None:
        self._sessions: weakref.WeakKeyDictionary[Any, Caller] = weakref.WeakKeyDictionary()
        # Each key is a pooled connection (`Connection.connection`). The `Connection` itself is an
        # unsuitable key, because older versions of SQLAlchemy make short-lived copies of it.
        self._transactions: weakref.WeakKeyDictionary[Any, _Transaction]
        self._transactions = weakref.WeakKeyDictionary()
        callers.watch_executors()
        after_import("sqlalchemy", self._watch_engines)
        after_import("sqlalchemy.orm", self._watch_sessions)

    def may_ack(self, run_tasks: late_commit.RunTasks) -> bool:
        """Return False if the job that has just succeeded certainly left uncommitted changes."""
        if not (self._sessions or self._transactions):
            return True
        self._merge_calls()
        if _persists(lambda: self._find(_Transaction.has_job_changes)):
            # Another thread or task may be about to commit its own changes in a shared session.
            pauses = late_commit.pauses(run_tasks, may_sleep=True)
            if all(self._find(_Transaction.has_job_changes) for _ in pauses):
                return False
        for transaction in self._transactions.copy().values():
            transaction.record_ack()
        return True

    def must_roll_back(self) -> bool:
        """Return whether the job that has just failed may have left uncommitted changes.

        Return False if a rollback could also discard other changes, such as those of an acked job.
        """
        self._merge_calls()
        return _persists(lambda: self._find(_Transaction.may_have_job_changes)) and not any(
            each.has_acked_changes or each.has_background_writer()
            for each in self._transactions.copy().values()
        )

    def drivers(self) -> list[object]:
        """Return the driver's connection for each open transaction."""
        return list(map(late_commit.driver_of, self._transactions.copy()))

    def _merge_calls(self) -> None:
        """Keep a long transaction from accumulating the executor calls of all jobs."""
        for transaction in self._transactions.copy().values():
            callers.merge_calls(transaction.users)
            callers.merge_calls(transaction.writers)

    def _find(self, has_changes: Callable[[_Transaction, Any], bool]) -> bool:
        """Return whether a job's session has unflushed changes, or a transaction `has_changes`."""
        with suppress(RuntimeError):  # Another thread has changed a session in the meantime.
            for session, user in self._sessions.items():
                is_changed = user.is_job and late_commit.has_unflushed_changes(session)
                if is_changed and not _is_in_memory(session.bind):
                    return True
        return any(has_changes(each, key) for key, each in self._transactions.copy().items())

    def _watch_engines(self, sqlalchemy: Any) -> None:
        _listen(
            sqlalchemy.engine.Engine,
            after_cursor_execute=self._on_statement,
            begin=self._track,
            commit=self._on_end,
            rollback=self._on_end,
        )

    def _watch_sessions(self, orm: Any) -> None:
        _listen(orm.Session, after_transaction_create=self._on_use, after_attach=self._on_use)

    def _on_use(self, session: object, *_: object) -> None:
        caller = callers.current()
        if caller is callers.BACKGROUND:
            return
        if not self._sessions.get(session, callers.BACKGROUND).is_job:
            self._sessions[session] = caller

    def _track(self, connection: Any) -> _Transaction | None:
        """Add the caller to the users of a connection's transaction, and return the transaction."""
        if not _needs_commit(connection):
            return None
        if (transaction := self._transactions.get(pooled := connection.connection)) is None:
            transaction = self._transactions[pooled] = _Transaction(_total_changes(pooled))
        transaction.users.add(callers.current())
        return transaction

    def _on_statement(self, connection: Any, cursor: Any, statement: object, *_: object) -> None:
        if (transaction := self._track(connection)) is None:
            return
        verb = _verb(text := str(statement))
        writes = _WRITE.search(text if verb == "WITH" else verb)
        if verb in _READS and not (writes or _CALL.match(text)):
            transaction.has_read = True
            return
        transaction.writers.add(caller := callers.current())
        if caller is callers.BACKGROUND:
            return
        transaction.count_changes(connection.connection)
        if verb == "SAVEPOINT":
            transaction.savepoints.append(transaction.changed_rows)
        elif verb in ("RELEASE", "ROLLBACK") and transaction.savepoints:
            earlier = transaction.savepoints.pop()
            transaction.changed_rows = transaction.changed_rows if verb == "RELEASE" else earlier
        elif writes:
            # With a RETURNING clause, `rowcount` can be 0 until the rows are fetched.
            transaction.changed_rows |= bool(cursor.rowcount or cursor.description)

    def _on_end(self, connection: Any) -> None:
        if not (connection.closed or connection.invalidated):
            self._transactions.pop(connection.connection, None)


def _listen(kind: object, **listeners: Callable[..., object]) -> None:
    if not isinstance(kind, type):  # An application's tests have replaced SQLAlchemy with a mock.
        return
    for event, listener in listeners.items():
        importlib.import_module("sqlalchemy.event").listen(kind, event, listener)


def _includes_job(found: set[Caller]) -> bool:
    return any(each.is_job for each in found.copy())


def _persists(has_changes: Callable[[], bool]) -> bool:
    """Return whether `has_changes()` is still true after discarded sessions are freed."""
    # A session that the job has discarded will never be committed, but only the garbage collector
    # can free it. Try the young generations first, because that is much faster.
    for generation in (1, 2):
        if not has_changes():
            return False
        gc.collect(generation)
    return has_changes()


def open_sessions() -> list[Any]:
    """Return all SQLAlchemy sessions in this process that are in a transaction."""
    # SQLAlchemy has no public list of its sessions. Before version 1.4, it lacks in_transaction().
    registry = loaded("sqlalchemy.orm.session._sessions")
    # valuerefs() makes a copy, so other threads can create sessions in the meantime.
    sessions = [reference() for reference in registry.valuerefs()] if registry else []
    return [each for each in sessions if hasattr(each, "in_transaction") and each.in_transaction()]


def _verb(statement: str) -> str:
    match = _VERB.match(statement)
    return match[1].upper() if match else ""


def _is_in_memory(bind: Any) -> bool:
    if (url := getattr(getattr(bind, "engine", None), "url", None)) is None:
        return False
    return bool(url.get_backend_name() == "sqlite") and url.database in (None, "", ":memory:")


def _needs_commit(connection: Any) -> bool:
    """Return whether a commit would make the writes of a `Connection` durable."""
    if connection.closed or connection.invalidated or _is_in_memory(connection):
        return False
    # SQLAlchemy has no public way to detect autocommit mode without a query.
    return not getattr(connection, "_is_autocommit_isolation", bool)()


def _is_writing(pooled: Any) -> bool | None:
    """Return whether the database reports a write transaction, or None if it cannot be asked.

    The executed statements alone do not show this, because a write needs no commit in autocommit
    mode or if its table is temporary.
    """
    if not pooled.is_valid:
        return False
    driver = late_commit.driver_of(pooled)
    if late_commit.is_postgres(driver) and driver.closed:
        raise ConnectionError("the connection was lost during a transaction")
    return late_commit.is_writing(driver) if late_commit.can_examine(driver) else None


def _total_changes(pooled: Any) -> int | None:
    """Return the number of rows that a sqlite3 connection has changed, or else None."""
    with suppress(Exception):  # The connection is closed, or has no such counter.
        return int(pooled.dbapi_connection.total_changes)
    return None
