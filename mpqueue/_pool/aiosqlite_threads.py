"""Let a worker exit although its initializer or handler has left an aiosqlite connection open.

Each connection has a non-daemon thread that runs until the connection is closed. The application
cannot close it in an `atexit` function, because Python first waits for all such threads.
"""

import threading
import weakref
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from mpqueue._checks import aiosqlite_calls, late_commit
from mpqueue._pool.heap import find_instances
from mpqueue._util.loaded import loaded_classes

to_roll_back: weakref.WeakSet[Any] = weakref.WeakSet()
"""The connections whose uncommitted writes belong only to a failed job, and must be discarded."""


@contextmanager
def finishing_calls(loop: Any) -> Iterator[None]:
    """Make asyncio wait for the pending calls of all connections when it shuts `loop` down.

    Canceling a task does not stop its call. If the loop were closed before the call finished, the
    connection's thread would fail to deliver the result, and would die.
    """

    async def wait_at_shutdown() -> AsyncIterator[None]:
        try:
            yield
        finally:  # asyncio closes generators after it has canceled the tasks.
            for connection in _running().values():
                with suppress(TimeoutError):  # The connection has been closed.
                    aiosqlite_calls.call(connection, lambda _: None)

    def start() -> None:
        # asyncio tracks a generator only if its first step is requested in the running loop.
        next(generator.__anext__().__await__(), None)

    generator = wait_at_shutdown()
    if loaded_classes("aiosqlite.Connection") and not loop.is_closed():
        loop.call_soon(start)
    yield


def close_after_other_threads() -> list[str]:
    """Start a thread that closes the connections once no other non-daemon thread can use them.

    Return a list to which that thread adds a description of each failure. The list is complete once
    the caller has waited for all non-daemon threads.
    """
    failures: list[str] = []
    if running := _running():
        threading.Thread(target=_close, args=(running, failures), name="mpqueue-close").start()
    return failures


def _running() -> dict[threading.Thread, Any]:
    """Return the connections whose non-daemon threads are running, by thread."""
    kind = loaded_classes("aiosqlite.Connection")
    found = find_instances(lambda each: issubclass(each, kind)) if kind else []
    by_thread = {aiosqlite_calls.thread_of(each): each for each in found}
    return {thread: by_thread[thread] for thread in _waited_for() if thread in by_thread}


def _waited_for() -> set[threading.Thread]:
    """Return the running non-daemon threads, other than the caller and the main thread."""
    running = {each for each in threading.enumerate() if each.is_alive() and not each.daemon}
    return running - {threading.current_thread(), threading.main_thread()}


def _close(connections: dict[threading.Thread, Any], failures: list[str]) -> None:
    import asyncio

    while others := _waited_for() - connections.keys():
        others.pop().join()
    for connection in connections.values():
        try:
            # If the thread has died, call() raises, whereas close() would wait forever.
            has_writes = aiosqlite_calls.call(connection, late_commit.is_writing)
            if has_writes and connection not in to_roll_back:
                failures.append("an aiosqlite connection had uncommitted writes")
            asyncio.run(connection.close())
        except Exception as error:
            if aiosqlite_calls.is_open(connection):  # Otherwise, another thread has closed it.
                failures.append(f"it could not close an aiosqlite connection: {error}")
