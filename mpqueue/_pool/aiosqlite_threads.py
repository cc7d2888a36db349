"""Let a worker exit although its initializer or handler has left an aiosqlite connection open.

Each connection has a non-daemon thread that runs until the connection is closed. The application
cannot close it in an `atexit` function, because Python first waits for all such threads.
"""

import threading
from contextlib import suppress
from typing import Any

from mpqueue._pool.heap import find_instances
from mpqueue._util.loaded import loaded_classes


def close_after_other_threads() -> list[str]:
    """Start a thread that closes the connections once no other non-daemon thread can use them.

    Return a list to which that thread adds a description of each failure. The list is complete once
    the caller has waited for all non-daemon threads.
    """
    failures: list[str] = []
    if kind := loaded_classes("aiosqlite.Connection"):
        found = find_instances(lambda each: issubclass(each, kind))
        # Before aiosqlite 0.22, a connection is its own thread.
        by_thread = {getattr(each, "_thread", each): each for each in found}
        running = {t: by_thread[t] for t in _waited_for() if t in by_thread}
        if running:
            threading.Thread(target=_close, args=(running, failures), name="mpqueue-close").start()
    return failures


def _waited_for() -> set[threading.Thread]:
    """Return the running non-daemon threads, other than the caller and the main thread."""
    running = {each for each in threading.enumerate() if each.is_alive() and not each.daemon}
    return running - {threading.current_thread(), threading.main_thread()}


def _close(connections: dict[threading.Thread, Any], failures: list[str]) -> None:
    import asyncio

    from mpqueue._util.sqlite_locks import process_has_write_lock

    while others := _waited_for() - connections.keys():
        others.pop().join()
    for connection in connections.values():
        try:
            with suppress(ValueError):  # Another thread has closed the connection.
                # `in_transaction` alone does not prove that there are writes. With
                # `autocommit=False`, a transaction is always open, so check for a write lock too.
                if connection.in_transaction and process_has_write_lock():
                    failures.append("an aiosqlite connection had uncommitted writes")
                asyncio.run(connection.close())
        except Exception as error:
            failures.append(f"it could not close an aiosqlite connection: {error}")
