"""Find uncommitted changes in the SQLAlchemy sessions and connections that jobs share.

A session that outlives a job keeps that job's uncommitted changes. If the job succeeded, it would
be acked although its changes could still be lost. If it failed, the next job would commit its
partial changes.

SQLAlchemy's events reveal which sessions the jobs use and which statements they execute. No other
session is examined, because it may belong to a background thread or task, or to the parent process.
"""

import gc
import re
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from mpqueue._checks import late_commit
from mpqueue._pool import job
from mpqueue._util.loaded import loaded, loaded_classes

_ENGINE, _SESSION = "sqlalchemy.engine.Engine", "sqlalchemy.orm.Session"
_VERB = re.compile(r"(?:\s|\(|/\*.*?\*/|--[^\n]*)*(\w*)", re.DOTALL)
_READS = frozenset({"BEGIN", "EXPLAIN", "PRAGMA", "SELECT", "SET", "SHOW", "WITH"})
_WRITE = re.compile(r"(?i)\b(DELETE|INSERT|MERGE|REPLACE(?!\s*\()|UPDATE)\b")
# Matches a SELECT that begins with a function call, which may write. Aggregates are excluded.
_CALL = re.compile(r"(?i)\s*SELECT\s+(\*\s+FROM\s+)?(?!(avg|count|max|min|sum)\b)[\w.]+\(")


@dataclass
class _Transaction:
    """An open transaction that may contain writes."""

    is_used_by_job: bool = False
    changed_rows: bool = False  # Whether a job has certainly changed rows.
    savepoints: list[bool] = field(default_factory=list)  # `changed_rows` at each savepoint.
    # Whether a rollback could discard the changes of an acked job, or of another thread or task.
    must_keep: bool = False


class JobSessions:
    """The SQLAlchemy sessions and transactions that the jobs of this worker have used."""

    def __init__(self) -> None:
        self._sessions: weakref.WeakSet[Any] = weakref.WeakSet()
        # Each key is a pooled connection (`Connection.connection`). The `Connection` itself is an
        # unsuitable key, because older versions of SQLAlchemy make short-lived copies of it.
        self._transactions: weakref.WeakKeyDictionary[Any, _Transaction]
        self._transactions = weakref.WeakKeyDictionary()
        self._unwatched: dict[str, dict[str, Callable[..., None]]] = {
            _ENGINE: {
                "after_cursor_execute": self._on_statement,
                "begin": self._on_begin,
                "commit": self._on_end,
                "rollback": self._on_end,
            },
            _SESSION: {"after_transaction_create": self._on_use, "after_attach": self._on_use},
        }
        self._watch()

    def may_ack(self, run_tasks: late_commit.RunTasks) -> bool:
        """Return False if the job that has just succeeded certainly left uncommitted changes."""
        if self._persists(lambda: self._has_unflushed() or self._has_changed_rows()):
            # Another thread or task may be about to commit its own changes in a shared session.
            pauses = late_commit.pauses(run_tasks, may_sleep=True)
            if all(self._has_unflushed() or self._has_changed_rows() for _ in pauses):
                return False
        if self._transactions:
            for transaction in self._transactions.copy().values():
                transaction.must_keep = True
        return True

    def must_roll_back(self) -> bool:
        """Return whether the job that has just failed may have left uncommitted changes.

        Return False if a rollback could also discard other changes, such as those of an acked job.
        """
        left = self._persists(lambda: self._has_unflushed() or self._may_have_written())
        return left and not any(each.must_keep for each in self._transactions.copy().values())

    def _persists(self, has_changes: Callable[[], bool]) -> bool:
        """Return whether `has_changes()` is still true after discarded sessions are freed."""
        if "sqlalchemy" not in sys.modules:
            return False
        # If this job was the first to import SQLAlchemy, no listeners were installed while it ran.
        # If there are no other threads or tasks, every open session must belong to this job.
        if self._watch() and late_commit.is_sequential():
            self._adopt_sessions()
        # A session that the job has discarded will never be committed, but only the garbage
        # collector can free it. Try the young generations first, because that is much faster.
        for generation in (1, 2):
            if not has_changes():
                return False
            gc.collect(generation)
        return has_changes()

    def _adopt_sessions(self) -> None:
        for session in open_sessions():
            self._sessions.add(session)
            for connection in filter(_needs_commit, late_commit.connections_of_session(session)):
                self._transactions[connection.connection] = _Transaction(True, changed_rows=True)

    def _has_unflushed(self) -> bool:
        with suppress(RuntimeError):  # Another thread has changed a session in the meantime.
            sessions = filter(late_commit.has_unflushed_changes, self._sessions)
            return not all(_is_in_memory(each.bind) for each in sessions)
        return False

    def _has_changed_rows(self) -> bool:
        entries = self._transactions.copy().items()
        return any(each.changed_rows and _is_writing(key) for key, each in entries)

    def _may_have_written(self) -> bool:
        entries = self._transactions.copy().items()
        return any(each.is_used_by_job and _is_writing(key) is not False for key, each in entries)

    def _watch(self) -> bool:
        """Add listeners to newly imported SQLAlchemy classes. Return whether any were added."""
        new = [(name, kind) for name in self._unwatched for kind in loaded_classes(name)]
        for name, kind in new:
            for event, listener in self._unwatched.pop(name).items():
                sys.modules["sqlalchemy.event"].listen(kind, event, listener)
        return bool(new)

    def _on_use(self, session: object, *_: object) -> None:
        if job.is_caller():
            self._sessions.add(session)

    def _on_begin(self, connection: Any) -> None:
        # Assume that the transaction may write. If SQLAlchemy reports no statement in it, the
        # application may be using the driver directly, for example for COPY.
        if _needs_commit(connection):
            self._transactions.setdefault(connection.connection, _Transaction())

    def _on_statement(self, connection: Any, cursor: Any, statement: object, *_: object) -> None:
        verb = _verb(text := str(statement))
        writes = _WRITE.search(text if verb == "WITH" else verb)
        is_read = verb in _READS and not (writes or _CALL.match(text))
        if not _needs_commit(connection):
            return
        if is_read:
            if self._transactions.get(connection.connection) == _Transaction():
                self._on_end(connection)  # The transaction has only read, so stop tracking it.
            return
        transaction = self._transactions.setdefault(connection.connection, _Transaction())
        if not job.is_caller():
            transaction.must_keep = True
            return
        transaction.is_used_by_job = True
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
    """Return whether the database reports a write transaction, or None for an unknown driver.

    The executed statements alone do not show this, because a write needs no commit in autocommit
    mode or if its table is temporary.
    """
    if not pooled.is_valid:
        return False
    driver = getattr(pooled, "dbapi_connection", None)
    try:
        return late_commit.is_writing(driver) if late_commit.connection_of(driver) else None
    except Exception:  # The connection has failed, so any changes were not committed.
        return True
