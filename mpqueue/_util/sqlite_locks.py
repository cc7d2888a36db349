"""Wait for SQLite's locks, and find out whether a connection holds the write lock.

Waiting is done by polling. SQLite's busy handler backs off to one attempt every 100 ms, so it
almost always misses the gap between the consecutive transactions of another connection. It also
delays Python's signal handlers.
"""

from __future__ import annotations

import contextlib
import math
import os
import sqlite3
import time
from collections.abc import Callable
from typing import TypeVar

from mpqueue._util.deadlines import monotonic

T = TypeVar("T")

_POLL_S = 0.001
# The calls that are waiting for a write lock, oldest first, each with the path of its database.
_writers: dict[object, str] = {}
os.register_at_fork(after_in_child=_writers.clear)


def retry(
    connection: sqlite3.Connection, call: Callable[[], T], limit_ms: int = 0, write_lock: str = ""
) -> T:
    """Repeat `call` while the database is locked, until the connection's busy timeout expires.

    A nonzero `limit_ms` can shorten the wait. If `call` takes the write lock, `write_lock` is the
    path of the database. Such calls in one process run in FIFO order.
    """
    cursor, ticket = sqlite3.Cursor(connection), object()
    [(timeout_ms,)] = cursor.execute("PRAGMA busy_timeout")
    if not timeout_ms:
        return call()
    deadline = monotonic() + min(timeout_ms, limit_ms or math.inf) / 1000
    try:
        if write_lock:
            _writers[ticket] = write_lock
        cursor.execute("PRAGMA busy_timeout = 0").fetchall()
        return _poll(call, deadline, ticket, write_lock)
    finally:
        _writers.pop(ticket, None)
        cursor.execute(f"PRAGMA busy_timeout = {timeout_ms}").fetchall()


def _poll(call: Callable[[], T], deadline: float, ticket: object, write_lock: str) -> T:
    while monotonic() < deadline:
        waiting = [each for each, path in _writers.copy().items() if path == write_lock]
        ahead = waiting.index(ticket) if ticket in waiting else 0
        try:
            if not ahead:
                return call()
        except sqlite3.OperationalError as error:
            # SQLITE_BUSY_SNAPSHOT is not retried, because waiting cannot resolve it.
            code = getattr(error, "sqlite_errorcode", 0)
            if code not in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_BUSY_RECOVERY):
                raise
        # Calls far back in line poll less often, so that they do not slow down the writer.
        time.sleep(_POLL_S * max(1, ahead))
    return call()


def is_writing(connection: sqlite3.Connection, schema: str) -> bool:
    """Return whether the connection has a write transaction in the database `schema`.

    Python's sqlite3 does not expose sqlite3_txn_state(). As a substitute, start a backup of the
    database and abort it after one step. That step reports SQLITE_BUSY if the database has a write
    transaction.
    """

    def stop(status: int, _remaining: int, _total: int) -> None:
        raise StopIteration(status)

    try:
        with contextlib.closing(sqlite3.connect(":memory:")) as target:
            connection.backup(target, pages=1, progress=stop, name=schema)
    except StopIteration as step:
        if step.value == sqlite3.SQLITE_BUSY:
            # SQLITE_BUSY can also mean that another connection holds a lock. In that case, this
            # query raises an error.
            query = 'PRAGMA "{}".schema_version'.format(schema.replace('"', '""'))
            sqlite3.Cursor(connection).execute(query).close()
            return True
    return False


def has_write_lock(connection: sqlite3.Connection, schema: str) -> bool:
    """Return whether the connection holds the write lock of `schema`, without waiting."""

    def check() -> bool:
        # Ask twice, because the first call wrongly returns True if another connection releases its
        # lock during that call. The first call then leaves this connection with a read lock, which
        # makes the second result reliable.
        return is_writing(connection, schema) and is_writing(connection, schema)

    try:
        return retry(connection, check, limit_ms=1)
    except sqlite3.OperationalError as error:
        if getattr(error, "sqlite_errorcode", 0) & 0xFF != sqlite3.SQLITE_BUSY:
            raise
        return False
