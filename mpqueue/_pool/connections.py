"""Keep the database connection of a failed job from making the worker's later jobs fail.

A web framework resets its connections after each request, but nothing does so after a job. A
discarded SQLAlchemy session holds its locks until it is garbage collected. A session or psycopg
connection that jobs share refuses all work after a disconnect or an aborted transaction. So does a
shared `ProcessPoolExecutor` after one of its processes has been killed.

The worker cannot safely roll back a connection, which may belong to another thread or event loop.
The pool replaces the worker instead, in two cases:

- A failed job has left a write transaction open. Its locks would block the other workers, and the
  next job would see or commit its partial writes. However, the worker is kept if that transaction
  might also contain the writes of acked jobs, because ending the worker would roll them back.
- A job has failed, and a later job finds the connection unusable. The pool does not replace the
  worker at the first failure, because many handlers reconnect by themselves, and because a new
  worker may be unable to start during a database outage.
"""

import gc
import sys
import weakref
from collections.abc import Callable
from concurrent.futures import BrokenExecutor
from contextlib import suppress
from typing import Any

from mpqueue._checks import late_commit, resources
from mpqueue._pool import aiosqlite_threads
from mpqueue._pool.sqlalchemy_sessions import JobSessions, open_sessions
from mpqueue._util.loaded import loaded_classes
from mpqueue.exceptions import UnsettledItem

_ERRORS = "psycopg.Error", "psycopg2.Error", "duckdb.Error", "sqlalchemy.exc.SQLAlchemyError"
# PostgreSQL's error code (SQLSTATE) for a statement in a transaction that has already failed.
_IN_FAILED_TRANSACTION = "25P02"
# The error messages for a closed connection. psycopg and psycopg2 have no error code or exception
# class for that case.
_CLOSED = (
    "the connection is closed",
    "the connection is lost",
    "connection already closed",
    "cursor already closed",
)
# DuckDB's error messages for a transaction that an earlier job has not ended.
_DUCKDB_UNFINISHED = (
    "TransactionContext Error: Current transaction is aborted",
    "TransactionContext Error: cannot start a transaction within a transaction",
)

# The SQLAlchemy sessions that were still in a transaction after gc.collect(), and so are presumably
# shared by jobs.
_kept_sessions: weakref.WeakSet[Any] = weakref.WeakSet()


def was_unusable(error: BaseException) -> bool:
    """Return whether a job failed on a connection, session or executor that remains unusable."""
    first = _first_database_error(error, set())
    return (
        # Only submit() raises with this message, when the executor is already broken. A future that
        # was pending when the executor broke fails with a different message.
        (issubclass(type(error), BrokenExecutor) and "not usable anymore" in str(error))
        or isinstance(first, loaded_classes("sqlalchemy.exc.PendingRollbackError"))
        or getattr(first, "sqlstate", getattr(first, "pgcode", None)) == _IN_FAILED_TRANSACTION
        or str(first) in _CLOSED
        or str(first).startswith(_DUCKDB_UNFINISHED)
    )


def _first_database_error(error: BaseException | None, seen: set[int]) -> object:
    """Return the earliest database error in a chain of exceptions, or None.

    Later errors are only consequences of the first, as when rollback() fails after a disconnect.
    The result is None if the chain contains a Django database error, because
    `mpqueue.django.cleanup` deals with Django's connections. `seen` collects the id() of each
    visited exception, because a chain can have a cycle.
    """
    first, kinds = None, loaded_classes(*_ERRORS)
    while error is not None and id(error) not in seen:
        if issubclass(type(error), loaded_classes("django.db.Error")):
            return None
        if issubclass(type(error), kinds):
            first = getattr(error, "orig", error)  # SQLAlchemy wraps the driver's exception.
        seen.add(id(error))
        if isinstance(error, BaseExceptionGroup):  # A task group lists its earliest error first.
            members = (_first_database_error(each, seen) for each in error.exceptions)
            first = next(filter(None, members), first)
        error = error.__cause__ if error.__context__ is None else error.__context__
    return first


class HandlerConnections:
    """The connections on which a worker's handler executes SQL.

    `is_loop_idle` returns True if the worker has an event loop but no task that runs between jobs.
    """

    def __init__(
        self, handler: object, run_tasks: late_commit.RunTasks, is_loop_idle: Callable[[], bool]
    ) -> None:
        self._look_up = resources.handler_connections(handler, self._on_import)
        self._run_tasks, self._is_loop_idle = run_tasks, is_loop_idle
        # The id() of each connection that was checked in every successful job, or None before the
        # first one. Only these connections are known to have no uncommitted writes of acked jobs.
        self._always_checked: set[int] | None = None
        self._sessions = JobSessions()

    def begin_job(self) -> Callable[[], None] | None:
        """Return a function to call after the job, which raises if the job left uncommitted writes.

        Return None if no SQL calls were found in the handler.
        """
        if self._look_up is None:
            return None
        checked: set[int] = set()

        def find() -> list[object]:
            checked.update(map(id, found := self._checkable()))
            return found

        def finish() -> None:
            if check:
                check()
            earlier = self._always_checked
            self._always_checked = checked if earlier is None else checked & earlier

        # The job may start a background task. Decide only after the job whether an asynchronous
        # connection can be checked.
        found = self._checkable()
        late_commit.record_baselines(filter(late_commit.is_async, found))
        found = [each for each in found if not late_commit.is_async(each)]
        checked.update(map(id, found))
        check = late_commit.commit_check(found, find_at_end=find, run_tasks=self._run_tasks)
        return finish

    def refuse_session_writes(self) -> None:
        """Raise UnsettledItem if a job has left uncommitted writes in SQLAlchemy."""
        if not self._sessions.may_ack(self._run_tasks):
            raise UnsettledItem(
                "the job ended while a SQLAlchemy session or connection had uncommitted changes, "
                "so an ack could lose the work; call commit() or rollback() before the job returns"
            )

    def has_open_writes(self) -> bool:
        """Return whether a failed job has left a write transaction that is safe to roll back.

        A connection is ignored unless it was checked for uncommitted writes after every successful
        job. Its transaction could otherwise also contain the writes of acked jobs.
        """
        writing = self._sessions.drivers() if (needed := self._sessions.must_roll_back()) else []
        with suppress(Exception):
            checked = self._always_checked
            safe = (each for each in self._checkable() if checked is None or id(each) in checked)
            writing += filter(_is_writing, safe)
        aiosqlite_threads.to_roll_back.update(filter(late_commit.is_aiosqlite, writing))
        return needed or bool(writing)

    def _on_import(self, connections: list[object]) -> None:
        # The earlier jobs did not need to check these connections, because they had not imported
        # them.
        if self._always_checked is not None:
            self._always_checked.update(map(id, connections))

    def _checkable(self) -> list[object]:
        found = (each for each in self._look_up() if each is not None) if self._look_up else ()
        return late_commit.job_connections(found, self._is_loop_idle)


def _is_writing(connection: object) -> bool:
    # The transaction of a broken connection has already been rolled back.
    with suppress(Exception):
        return late_commit.is_writing(connection)
    return False


def free_discarded_connections() -> None:
    """Free the sqlite3 connections that a failed job has dropped with a write lock still held.

    The caller must first drop the job's exception, because its traceback can keep them alive.
    """
    if "sqlite3" in sys.modules:
        from mpqueue._util.sqlite_locks import process_has_write_lock

        # A sqlite3 connection is part of a reference cycle, so only the garbage collector can free
        # it. A collection is slow, so run one only if this process holds a write lock.
        if process_has_write_lock():
            gc.collect()


def free_discarded_sessions() -> None:
    """Free the SQLAlchemy sessions that a failed job has dropped with a transaction still open.

    The caller must first drop the job's exception, because its traceback can keep a session alive.
    """
    # Garbage collection is slow, so skip it if every open session has survived an earlier one.
    if any(session not in _kept_sessions for session in open_sessions()):
        gc.collect()
        _kept_sessions.update(open_sessions())
