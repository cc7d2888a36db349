"""Find out whether a psycopg or psycopg2 connection has uncommitted writes."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from mpqueue._checks.call_stack import has_other_loop
from mpqueue._util import linux

_IDLE, _ACTIVE, _IN_TRANSACTION = range(3)  # These are values of libpq's PGTransactionStatusType.
_COPY_IN = 4  # This is PGRES_COPY_IN in libpq.
# This query returns the current transaction's ID if the transaction has changed a table that is not
# temporary. Having an ID does not prove such a change, because a transaction also gets one for row
# locks, sequences, temporary tables and writes that were rolled back to a savepoint. The query
# therefore examines the locks. INSERT, UPDATE and DELETE take a RowExclusiveLock. TRUNCATE and
# CREATE take an AccessExclusiveLock, but so does LOCK TABLE, which changes nothing. An
# AccessExclusiveLock therefore counts only if the table's catalog row has changed too.
_WRITING_TRANSACTION = """
    SELECT txid_current_if_assigned() FROM pg_locks JOIN pg_class ON pg_class.oid = relation
    WHERE txid_current_if_assigned() IS NOT NULL AND pid = pg_backend_pid()
    AND relpersistence <> 't' AND (
        mode = 'RowExclusiveLock' AND relkind IN ('r', 'm')
        OR mode = 'AccessExclusiveLock' AND age(pg_class.xmin) <= 0
    ) LIMIT 1
"""
_tunneled: dict[tuple[bytes, bytes], bool] = {}  # The results of _is_tunneled(), by host and port.


def in_transaction(connection: Any) -> bool:
    """Return whether a connection is in a transaction in which a query can be sent now."""
    return _status(connection) == _IN_TRANSACTION


def is_copying_in(copy: Any) -> bool:
    """Return whether a psycopg `Copy` object is sending rows to the server."""
    status = getattr(copy.cursor.pgresult, "status", None)
    return status == _COPY_IN and _status(copy.connection) == _ACTIVE


def has_psycopg2_writes(connection: Any) -> bool:
    """Return whether a psycopg2 connection has uncommitted writes. Its errors propagate."""
    if not in_transaction(connection):
        return False
    with connection.cursor() as cursor:
        cursor.execute(_WRITING_TRANSACTION)
        return bool(cursor.rowcount > 0)


def writing_transaction(connection: Any) -> int:
    """Return the ID of a psycopg connection's transaction if it has uncommitted writes, or 0.

    The result is also 0 if other code is using the connection. Database errors propagate.
    """
    return int(_query(connection, _WRITING_TRANSACTION, _IN_TRANSACTION) or 0)


def outcome(connection: Any, transaction: int) -> bool | None:
    """Return whether a transaction was committed, or None if that is not known yet."""
    status = _query(connection, f"SELECT txid_status({transaction})", _IDLE, _IN_TRANSACTION)
    return {b"committed": True, b"aborted": False}.get(status)


def is_free(connection: Any) -> bool:
    """Return whether a blocking query can now be sent on a psycopg `AsyncConnection`."""
    if connection.lock.locked() or connection.closed:
        return False
    return not (has_other_loop() or _is_tunneled(connection))


def _query(connection: Any, query: str, *statuses: int) -> bytes:
    """Return the first value of a query's result, or b"" if there is none.

    The query runs only if the psycopg connection is not in use and its transaction status is one of
    `statuses`.
    """
    if _status(connection) not in statuses:  # Avoid the cost of _unless_busy() in the usual case.
        return b""
    # Send the query through libpq instead of a psycopg cursor. If another thread had just
    # committed, a cursor would begin a new transaction and leave it open. That thread's later `with
    # connection.transaction():` blocks would then create only savepoints, and their writes would
    # never be committed.
    with _unless_busy(connection) as can_query:
        if not can_query or _status(connection) not in statuses:
            return b""
        result = connection.pgconn.exec_(query.encode())
    if result.error_message:
        kind = connection.OperationalError if connection.closed else connection.DatabaseError
        raise kind(result.error_message.decode(errors="replace").strip())
    return bytes(result.get_value(0, 0) or b"") if result.ntuples else b""


@contextmanager
def _unless_busy(connection: Any) -> Iterator[bool]:
    """Yield whether a blocking query is possible. If so, no other code uses the connection now."""
    if hasattr(lock := connection.lock, "__aenter__"):
        # No other task can run before the caller has finished, so the lock need not be acquired.
        yield is_free(connection)
    elif lock.acquire(blocking=False):
        try:
            yield True
        finally:
            lock.release()
    else:
        yield False


def _is_tunneled(connection: Any) -> bool:
    """Return whether this process relays a connection's traffic, as an SSH tunnel does.

    The relay may run in the caller's event loop, in which case a blocking query would never finish.
    """
    if (server := (connection.pgconn.host, connection.pgconn.port)) not in _tunneled:
        _tunneled[server] = linux.is_connected_to_self(connection.fileno())
    return _tunneled[server]


def _status(connection: Any) -> int | None:
    """Return the transaction status, or None if the connection is closed or in pipeline mode."""
    if connection.closed or getattr(connection.info, "pipeline_status", 0):
        return None
    return int(connection.info.transaction_status)
