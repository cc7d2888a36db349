"""Call a function in the thread of an aiosqlite connection, without using an event loop.

aiosqlite wraps a sqlite3 connection that only the connection's own thread may use. Its public
methods are coroutines, which the synchronous code that acks an item cannot await.

Other threads must not even read `in_transaction` or `total_changes`. While a query runs, recent
versions of SQLite make them wait with the GIL held, which deadlocks a query that calls Python.
"""

import math
import threading
import weakref
from collections.abc import Callable
from typing import Any, Self

from mpqueue._util.deadlines import monotonic

_POLL_S = 0.05


class _Reply:
    """Acts as the future of one call and as that future's event loop."""

    def __init__(self) -> None:
        self.is_ready = threading.Event()
        self.is_abandoned = False
        self.outcome: Any = None

    def get_loop(self) -> Self:
        return self

    def call_soon_threadsafe(self, _setter: object, _future: object, outcome: object) -> None:
        self.outcome = outcome
        self.is_ready.set()


# The last call on each connection that timed out.
_abandoned: weakref.WeakKeyDictionary[Any, _Reply] = weakref.WeakKeyDictionary()


def thread_of(connection: Any) -> threading.Thread:
    """Return the thread of an aiosqlite connection."""
    # Before aiosqlite 0.22, a connection is its own thread.
    thread: threading.Thread = getattr(connection, "_thread", connection)
    return thread


def is_open(connection: Any) -> bool:
    """Return whether an aiosqlite connection has been opened and not closed."""
    return connection._connection is not None


def start(connection: Any, function: Callable[[Any], object]) -> _Reply:
    """Like call(), but do not wait for the function."""
    # The thread keeps its last call. That call must not refer to `connection`, because freeing an
    # unclosed connection is what stops the thread.
    reply, inner = _Reply(), connection._connection
    connection._tx.put_nowait((reply, lambda: reply.is_abandoned or function(inner)))
    return reply


def call[T](connection: Any, function: Callable[[Any], T], timeout: float = math.inf) -> T:
    """Pass the underlying sqlite3 connection to `function`, and return the result.

    The function runs after the calls that are already pending, and its exceptions propagate.

    Raises:
        TimeoutError: The function did not finish in `timeout` seconds, or the thread has ended.
    """
    if timeout < math.inf and (last := _abandoned.get(connection)) and not last.is_ready.is_set():
        raise TimeoutError("the aiosqlite connection has been busy since an earlier timeout")
    reply, deadline = start(connection, function), monotonic() + timeout
    while not reply.is_ready.wait(_POLL_S):
        if not thread_of(connection).is_alive():
            raise TimeoutError("the thread of the aiosqlite connection has ended")
        if monotonic() > deadline:
            reply.is_abandoned, _abandoned[connection] = True, reply
            raise TimeoutError(f"the aiosqlite connection was busy for {timeout} seconds")
    if isinstance(reply.outcome, BaseException):
        raise reply.outcome
    result: T = reply.outcome
    return result
