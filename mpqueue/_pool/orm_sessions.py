"""Keep the SQLAlchemy session of a failed job from making the worker's later jobs fail.

A web framework closes the session after each request, but nothing does so after a job. A discarded
session holds its locks until it is garbage collected. A session that jobs share refuses all work
after its transaction has been aborted.

The worker cannot safely roll back a session, which may belong to another thread or event loop. The
pool replaces the worker instead. It does so only for an aborted transaction, whose changes are
already lost.
"""

from __future__ import annotations

import gc
import sys
from typing import Any


def aborts_transaction(error: BaseException) -> bool:
    """Return whether `error`, or the exception that led to it, implies an aborted transaction."""
    exc = sys.modules.get("sqlalchemy.exc")
    causes: tuple[Any, ...] = (error, error.__context__)
    for each in causes:
        kind = type(each)
        if issubclass(kind, getattr(exc, "PendingRollbackError", ())):
            return True
        if issubclass(kind, getattr(exc, "DBAPIError", ())):
            # In PostgreSQL, every failed statement aborts the transaction.
            from_postgres = hasattr(each.orig, "pgcode") or hasattr(each.orig, "pgresult")
            return from_postgres or bool(each.connection_invalidated)
    return False


def recover(aborted: bool) -> bool:
    """Free the discarded sessions, and return whether the others are still usable.

    `aborted` is the result of aborts_transaction() for the job's exception.
    """
    if _in_transaction():
        gc.collect()
    return all(session.is_active and not aborted for session in _in_transaction())


def _in_transaction() -> list[Any]:
    # SQLAlchemy has no public list of its sessions. Before version 1.4, it lacks in_transaction().
    registry = getattr(sys.modules.get("sqlalchemy.orm.session"), "_sessions", None)
    # valuerefs() makes a copy, so other threads can create sessions in the meantime.
    sessions = [reference() for reference in registry.valuerefs()] if registry else []
    return [each for each in sessions if hasattr(each, "in_transaction") and each.in_transaction()]
