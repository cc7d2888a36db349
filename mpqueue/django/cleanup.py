"""Keep the state that a task leaves behind from affecting the next task in the same worker."""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

from django import db
from django.db.transaction import TransactionManagementError
from django.utils import timezone, translation

from mpqueue._sinks.sql.sqlite import has_written

_IDLE, _IN_TRANSACTION, _IN_ERROR = 0, 2, 3  # These are transaction states of libpq.
# Maps each Django connection object that has borrowed a database connection from a pool to the
# thread that uses it.
_borrowers: dict[Any, threading.Thread] = {}


@contextlib.contextmanager
def restoring_locale() -> Iterator[None]:
    """Restore the active language and time zone if the block changes them."""
    language, zone = translation.get_language(), timezone.get_current_timezone()
    try:
        yield
    finally:
        if timezone.get_current_timezone() != zone:
            timezone.activate(zone)
        if language is None:
            translation.deactivate_all()
        elif translation.get_language() != language:
            translation.activate(language)


def require_committed() -> None:
    """Raise TransactionManagementError if a connection has uncommitted changes."""
    for connection in _open_connections():
        if _has_changes(connection):
            raise TransactionManagementError(
                f"the task left a transaction open on the database {connection.alias!r}, so its "
                "changes were rolled back; commit before returning, or use transaction.atomic()"
            )


def run_commit_callbacks() -> None:
    """Run the `on_commit()` callbacks of a task that has committed with autocommit turned off.

    Django runs those callbacks only when autocommit is turned on again. Call `require_committed()`
    first.
    """
    for connection in _open_connections():
        committed = connection.run_commit_hooks_on_set_autocommit_on
        if committed and connection.run_on_commit and not connection.in_atomic_block:
            connection.commit()  # A later query may have begun a read-only transaction.
            connection.set_autocommit(True)


def roll_back(*, close: bool) -> None:
    """Roll back every open transaction. If `close` is true, also close the connections.

    A connection is always closed if its rollback fails, or if the task entered an `atomic()` block
    and never left it.

    The cleanup that Django runs after a request is not enough. It does not notice a transaction
    that was begun with raw SQL. It also leaves a connection unusable if an `atomic()` block is
    still open.
    """
    for connection in _open_connections():
        raw, reusable = connection.connection, False
        with contextlib.suppress(db.Error):
            connection._rollback()  # rollback() refuses to run inside an atomic block.
            # Check that the transaction has ended, because psycopg2 ignores a rollback in
            # autocommit mode.
            reusable = connection.vendor != "postgresql" or raw.info.transaction_status == _IDLE
        if close or connection.in_atomic_block or not reusable:
            connection.in_atomic_block = connection.closed_in_transaction = False
            connection.needs_rollback = False
            with contextlib.suppress(db.Error):
                connection.close()


def record_borrower(connection: Any, **_: object) -> None:
    """Receive the `connection_created` signal, and record which thread uses a pooled connection."""
    if _is_pooled(connection):
        _borrowers[connection] = threading.current_thread()


def recover_pools() -> None:
    """Keep leaked connections from exhausting Django's connection pools.

    Close the connections of threads that have ended, which returns those connections to their pool.

    The connections of live threads may still be in use, so they stay open. If a pool has failed to
    provide a connection, close that pool, so that Django creates a new one for the next query.
    Connections that were borrowed from the old pool remain usable.
    """
    borrowers = _borrowers.copy()
    for connection, thread in borrowers.items():
        if connection.connection is None:
            del _borrowers[connection]
        elif not (thread.is_alive() or connection.allow_thread_sharing):
            del _borrowers[connection]
            with contextlib.suppress(db.Error):
                # Django's public close() raises unless the calling thread created the connection.
                connection._close()
    for connection in filter(_is_pooled, [*borrowers, *db.connections.all(initialized_only=True)]):
        if connection.pool.get_stats().get("requests_errors"):
            connection.close_pool()


def _is_pooled(connection: Any) -> bool:
    # Do not read the `pool` attribute, because that creates the pool.
    pools = getattr(connection, "_connection_pools", ())
    return connection.vendor == "postgresql" and connection.alias in pools


def _open_connections() -> list[Any]:
    return [
        each for each in db.connections.all(initialized_only=True) if each.connection is not None
    ]


def _has_changes(connection: Any) -> bool:
    # Check for writes, and not just for an open transaction. Without autocommit, even a SELECT
    # begins a transaction, and rolling that back loses nothing.
    raw = connection.connection
    if connection.vendor == "sqlite":
        # sqlite3 raises ProgrammingError if the task has closed the connection.
        with contextlib.suppress(connection.Database.ProgrammingError):
            return bool(raw.in_transaction) and has_written(raw)
        return False
    if connection.vendor != "postgresql":
        return bool(connection.in_atomic_block)
    if (status := raw.info.transaction_status) != _IN_TRANSACTION:
        return bool(status == _IN_ERROR)
    with raw.cursor() as cursor:
        cursor.execute("SELECT txid_current_if_assigned()")
        return cursor.fetchone()[0] is not None
