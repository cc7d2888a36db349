"""Keep the database connection of a failed job from making the worker's later jobs fail.

A web framework resets its connections after each request, but nothing does so after a job. A
discarded SQLAlchemy session holds its locks until it is garbage collected. A session or psycopg
connection that jobs share refuses all work after a disconnect or an aborted transaction.

The worker cannot safely roll back a connection, which may belong to another thread or event loop.
The pool replaces the worker instead. It does so only if the uncommitted changes are already lost.
"""

from __future__ import annotations

import contextlib
import gc
import sys
from enum import Enum, auto
from typing import Any

from mpqueue._pool.output import find_instances

_IN_ERROR = 3  # PQTRANS_INERROR in libpq


class Failure(Enum):
    """What a job's exception implies about the worker's database connections."""

    UNRELATED = auto()
    SESSION_ABORTED = auto()  # The transaction of an SQLAlchemy session was aborted.
    PSYCOPG_ERROR = auto()  # A connection that the job used directly may be unusable.


def classify(error: BaseException) -> Failure:
    """Classify a job's exception by its own type, or by that of the exception that led to it."""
    causes: tuple[Any, ...] = (error, error.__context__)
    for each in causes:
        kind = type(each)
        if issubclass(kind, _loaded("django.db.Error")):  # See mpqueue.django.cleanup.
            break
        if issubclass(kind, _loaded("sqlalchemy.exc.PendingRollbackError")):
            return Failure.SESSION_ABORTED
        if issubclass(kind, _loaded("sqlalchemy.exc.DBAPIError")):
            # In PostgreSQL, every failed statement aborts the transaction.
            from_postgres = hasattr(each.orig, "pgcode") or hasattr(each.orig, "pgresult")
            aborted = from_postgres or each.connection_invalidated
            return Failure.SESSION_ABORTED if aborted else Failure.UNRELATED
        if issubclass(kind, (_loaded("psycopg.Error"), _loaded("psycopg2.Error"))):
            return Failure.PSYCOPG_ERROR
    return Failure.UNRELATED


def recover(failure: Failure) -> bool:
    """Free the discarded connections and sessions, and return whether the others are usable.

    Free the job's exception first, because its traceback can keep a discarded connection alive.
    """
    if not _open_sessions() and _are_usable(failure):
        return True
    gc.collect()
    return _are_usable(failure)


def _are_usable(failure: Failure) -> bool:
    if failure is Failure.PSYCOPG_ERROR:
        kinds = _loaded("psycopg.BaseConnection"), _loaded("psycopg2.extensions.connection")
        if any(map(_is_broken, find_instances(lambda kind: issubclass(kind, kinds)))):
            return False
    aborted = failure is Failure.SESSION_ABORTED
    return all(session.is_active and not aborted for session in _open_sessions())


def _is_broken(connection: Any) -> bool:
    """Return whether a psycopg connection was disconnected or is in an aborted transaction."""
    with contextlib.suppress(Exception):  # The connection may have failed to open.
        disconnected = getattr(connection, "broken", connection.closed == 2)  # 2 is from psycopg2.
        return bool(disconnected or connection.info.transaction_status == _IN_ERROR)
    return False


def _open_sessions() -> list[Any]:
    """Return the SQLAlchemy sessions that are in a transaction."""
    # SQLAlchemy has no public list of its sessions. Before version 1.4, it lacks in_transaction().
    registry = _loaded("sqlalchemy.orm.session._sessions")
    # valuerefs() makes a copy, so other threads can create sessions in the meantime.
    sessions = [reference() for reference in registry.valuerefs()] if registry else []
    return [each for each in sessions if hasattr(each, "in_transaction") and each.in_transaction()]


def _loaded(name: str) -> Any:
    """Return the object with this qualified name, or () if its module has not been imported."""
    module, _, attribute = name.rpartition(".")
    return getattr(sys.modules.get(module), attribute, ())
