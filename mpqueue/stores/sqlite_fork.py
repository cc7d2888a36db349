"""Close the connections of a store that a forked child has inherited, before it opens its own.

SQLite shares locks and descriptors between a process's connections to one file. A new connection in
a forked child would therefore rely on locks that only the parent holds, and after daemonizing, on
descriptors that now belong to other files. See https://sqlite.org/howtocorrupt.html.

The application cannot close a store's connections itself, so this module does it when the child
calls `sqlite3.connect()`. That applies to a call for any database, because the new connection can
later `ATTACH` a store's. Closing the connections needs a thread, which is too costly at every fork.
"""

import contextlib
import os
import sys
import threading
import weakref
from typing import Any

from mpqueue.exceptions import Closed
from mpqueue.stores import session

_lock_paths: dict[str, str] = {}  # The lock file of each store that was opened, by its database.
_unclosable: set[str] = set()  # The lock files of the stores that could not be closed.
_is_watching = False
_PAUSE_TIMEOUT_S = 5.0  # This ends the wait if a signal handler forks during a store's operation.
connections: weakref.WeakSet[Any] = weakref.WeakSet()
"""The stores' connections. Each has a `lock` that is held while it is in use."""
_paused = threading.local()


def register(path: str, lock_path: str) -> None:
    """Protect the database at `path` in this process's future children."""
    for other, lock in list(_lock_paths.items()):
        if not session.has_handles(lock):
            _lock_paths.pop(other, None)
    _lock_paths[path] = lock_path


def _pause() -> None:
    """Wait for the running operations, because a child cannot close a connection that is in use."""
    _paused.locks = locks = []
    for lock in sorted((each.lock for each in list(connections)), key=id):
        if lock.acquire(timeout=_PAUSE_TIMEOUT_S):
            locks.append(lock)


def _resume() -> None:
    while locks := getattr(_paused, "locks", None):
        locks.pop().release()


def _after_fork() -> None:
    global _is_watching
    _resume()
    # An audit hook cannot be removed and slows down the process, so add it only if it is needed.
    if not _is_watching and any(map(session.has_handles, _lock_paths.values())):
        _is_watching = True
        sys.addaudithook(_before_connect)


def _before_connect(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "sqlite3.connect":
        return
    for path, lock_path in list(_lock_paths.items()):
        if path == _path_in(arguments[0]):
            session.close_stale(lock_path)
        elif lock_path not in _unclosable:
            try:
                session.close_stale(lock_path)
            except Closed:  # The failure must not prevent or delay the use of other databases.
                _unclosable.add(lock_path)


def _path_in(database: Any) -> str:
    """Return the real path that a file name or URI for `sqlite3.connect()` refers to, or ""."""
    from urllib.parse import unquote, urlsplit

    with contextlib.suppress(TypeError, ValueError, OSError):
        name = os.fsdecode(database)
        return os.path.realpath(unquote(urlsplit(name).path) if name.startswith("file:") else name)
    return ""


os.register_at_fork(before=_pause, after_in_parent=_resume, after_in_child=_after_fork)
