"""Wait for SQLite's locks, and find out whether a connection or process holds a write lock.

This module polls for a lock instead of using SQLite's busy handler. The busy handler backs off to
one attempt every 100 ms, so it almost always misses the gap between the consecutive transactions of
another connection. It also delays Python's signal handlers.
"""

import contextlib
import gc
import math
import os
import sqlite3
import time
import weakref
from collections.abc import Callable
from typing import Any

from mpqueue._util import linux
from mpqueue._util.deadlines import monotonic

_POLL_S = 0.001
# A writer locks one of these bytes: the RESERVED byte of the database file or, in WAL mode, the
# WAL_WRITE_LOCK byte of the "-shm" file. See https://sqlite.org/walformat.html and SQLite's os.h.
_RESERVED_BYTE = 0x4000_0001
_WAL_WRITE_BYTE = 120
# The calls that are waiting for a write lock, oldest first, each with the path of its database.
_writers: dict[object, str] = {}
os.register_at_fork(after_in_child=_writers.clear)


def retry[T](
    connection: sqlite3.Connection, call: Callable[[], T], limit_ms: int = 0, write_lock: str = ""
) -> T:
    """Repeat `call` while the database is locked, until the connection's busy timeout expires.

    A nonzero `limit_ms` can shorten the wait. If `call` takes the write lock, `write_lock` is the
    path of the database. Threads of this process that wait for that lock get it in FIFO order.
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


def _poll[T](call: Callable[[], T], deadline: float, ticket: object, write_lock: str) -> T:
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


def has_write_lock(connection: sqlite3.Connection, schema: str) -> bool:
    """Return whether the connection has a write transaction in the database `schema`.

    This function neither waits nor takes a lock. Python's sqlite3 does not expose
    sqlite3_txn_state(), so the answer is derived from two calls that fail in such a transaction.
    """

    def check() -> bool:
        if _blocks_backup(connection, schema):
            # A backup is blocked in two cases: this connection has a write transaction, or it holds
            # no lock and another connection has locked the database. A checkpoint tells the cases
            # apart, because it fails with SQLITE_LOCKED if this connection holds any lock.
            quoted = schema.replace('"', '""')
            sqlite3.Cursor(connection).execute(f'PRAGMA "{quoted}".wal_checkpoint').fetchall()
        return False

    try:
        return retry(connection, check, limit_ms=1)
    except sqlite3.OperationalError as error:
        code: int = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code not in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
            raise
        return code == sqlite3.SQLITE_LOCKED


def _blocks_backup(connection: sqlite3.Connection, schema: str) -> bool:
    """Start a backup, abort it after one step, and return whether that step found it busy."""

    def stop(status: int, _remaining: int, _total: int) -> None:
        raise StopIteration(status)

    try:
        with contextlib.closing(sqlite3.connect(":memory:")) as target:
            connection.backup(target, pages=1, progress=stop, name=schema)
    except StopIteration as step:
        return bool(step.value == sqlite3.SQLITE_BUSY)
    return False


def process_has_write_lock() -> bool:
    """Return whether any connection in this process holds the write lock of a database file."""
    # A writer may also lock SQLite's PENDING byte, which comes just before the RESERVED byte. The
    # kernel then reports both as one lock that starts at the PENDING byte.
    starts = _WAL_WRITE_BYTE, _RESERVED_BYTE - 1, _RESERVED_BYTE
    return any(start in starts for start in linux.own_write_locks())


def statement_cache(connection: sqlite3.Connection) -> Any:
    """Return the connection's internal statement cache, or None if it cannot be found.

    A `sqlite3.Connection` does not support weak references, but its cache (an lru_cache) does and
    lives exactly as long. The cache's `__wrapped__` attribute is the connection.
    """
    parts = gc.get_referents(connection)
    return next((x for x in parts if getattr(x, "__wrapped__", None) is connection), None)


def weak_reference(connection: sqlite3.Connection) -> Callable[[], sqlite3.Connection | None]:
    """Emulate `weakref.ref(connection)`. A strong reference could keep a write lock held."""
    if (cache := statement_cache(connection)) is None:
        return lambda: None
    reference = weakref.ref(cache)
    return lambda: getattr(reference(), "__wrapped__", None)
