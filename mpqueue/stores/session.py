"""Open the database of an on-disk store, and reopen it after the process daemonizes.

A session is one opening of the database. It becomes stale in a forked child, or when other code
closes its file descriptors, as daemonizing does. mpqueue cannot see the descriptors inside a
database library. It checks its own descriptor of the lock file instead, and assumes that code that
closed this one has closed the library's too.

I1  The library's handles in a stale session are never used, because the application may have reused
    their descriptor numbers. They are closed only in a thread with its own descriptor table.
I2  Each session writes a random ID into the lock file. A store reopens its database only if its
    own ID is still there, so it cannot overwrite data that another store object has written in
    the meantime.
I3  The lock is released only after the library's handles are closed. A handle that was closed later
    could overwrite or delete files that the next owner has written.
"""

import _thread
import contextlib
import errno
import fcntl
import gc
import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any

from mpqueue._native import process_key
from mpqueue._util import descriptors, linux
from mpqueue._util.deadlines import monotonic
from mpqueue._util.loaded import loaded
from mpqueue.exceptions import Closed, NotAQueue, QueueInUse, QueueRemoved
from mpqueue.stores.headroom import Headroom
from mpqueue.stores.witness import Witness

_PARENT_EXIT_S = 5.0  # How long a daemon waits for its parent to exit and release the lock.
_ID_PREFIX = b"mpqueue store lock "

# The latest opening of each database, by the path of its lock file. Handles that a fork or
# daemonizing has made unusable must be closed before the database is opened again, because SQLite
# shares descriptors between all connections to a file and LMDB refuses a second open.
_SESSIONS: dict[str, _Session] = {}


class _Session:
    """One opening of a database: its lock, its witness file and the library's handles."""

    def __init__(self, path: str, lock: descriptors.Descriptor) -> None:
        self.path, self.lock = path, lock
        self.process, self.sid = process_key(), os.getsid(0)
        self.id = _ID_PREFIX + os.urandom(16)
        self.handles: list[Any] = []
        self.witness: Witness | None = None

    @property
    def stale(self) -> bool:
        """Whether this process is a forked child, or other code has closed the lock file."""
        return self.process != process_key() or self.lock.lost

    def close(self) -> None:
        """Close the database and then its lock.

        Do nothing if they are already closed. Also do nothing in a forked child, or if other code
        has closed the descriptors.
        """
        if not (self.stale or self.lock.closed):
            with contextlib.closing(self.lock):
                if self.witness:
                    self.witness.close()
                while self.handles:
                    self.handles.pop().close()
                # Unlock explicitly, because a forked child may share the descriptor.
                fcntl.flock(self.lock, fcntl.LOCK_UN)

    def __del__(self) -> None:
        # Do not close the database at exit, because a daemon thread may still be using it.
        if not sys.is_finalizing():
            self.close()


class Database:
    """Holds a store's exclusive lock, opens its database, and reopens it after daemonizing.

    Args:
        path: The store's path, for error messages.
        lock_path: The lock file.
        connect: Opens the database and appends the handles, which need a `close()` method, to the
            list that it is given. It must hold no reference to the store object, which would keep
            that object alive.
        headroom: The disk space that `connect` may use if the disk is full.
        data_file: The file that receives the commits, if `path` is a directory that has one.
        resumable: Whether the library can open the database again after losing its handles.

    Raises:
        NotAQueue: Another file has the lock file's name.
        QueueInUse: Another store object, in this or another process, holds the lock.
    """

    def __init__(
        self,
        path: str,
        lock_path: str,
        connect: Callable[[list[Any]], None],
        headroom: Headroom,
        *,
        data_file: str | None = None,
        resumable: bool = True,
    ) -> None:
        self._path, self._lock_path = path, lock_path
        self._connect, self._headroom, self._resumable = connect, headroom, resumable
        self._closed = False
        # Locks that let only one thread at a time reopen the database. Each process has its own,
        # because a forked child could inherit a lock that is held.
        self._resuming: dict[int, threading.RLock] = {}
        self._open(_lock_file(lock_path, 0, descriptors.stat_first(path)))
        self._watched = data_file or path
        self._opened = os.stat(self._watched)

    def _open(self, lock: descriptors.Descriptor) -> None:
        session = _Session(self._path, lock)
        try:
            found = os.pread(lock.fileno(), len(session.id) + 1, 0)
            if not _is_own_lock(found, len(session.id)):
                raise NotAQueue(
                    f"{self._lock_path}: the store needs this name for its lock file, but the "
                    "existing file is corrupt or belongs to another program; move it away and open "
                    "the store again. A lock file holds no items"
                )
            close_stale(self._lock_path, self._resumable)
            self._headroom.prepare_open()
            self._connect(session.handles)
            session.witness = Witness(self._path)
            # The lock file holds the ID of the store's most recent session. Truncate it first, so
            # that the previous ID is erased even if the disk is too full to write a new one.
            os.ftruncate(lock.fileno(), 0)
            with contextlib.suppress(OSError):
                os.pwrite(lock.fileno(), session.id, 0)
        except BaseException:
            for handle in reversed(session.handles):
                handle.close()
            lock.close()
            raise
        self._session = _SESSIONS[self._lock_path] = session
        weakref.finalize(self, _release, self._lock_path, session)

    def handles(self) -> Sequence[Any]:
        """Return the database library's open objects, such as SQLite connections.

        In a forked child or after daemonizing, reopen the database first.

        Raises:
            Closed: The store was closed, or it cannot be used in this process.
        """
        if self._closed:
            raise Closed(
                f"{self._path}: the store is closed; keep it open until its queue has been closed"
            )
        if self._session.stale:
            with self._resuming.setdefault(process_key(), threading.RLock()):
                if self._session.stale:
                    self._resume()
        return self._session.handles

    def witness(self) -> Witness | None:
        """Return the witness file, which records how many of the database's commits are durable.

        In a forked child or after daemonizing, reopen the database first.
        """
        self.handles()
        return self._session.witness

    def check_present(self) -> None:
        """Raise QueueRemoved if the store's files were deleted, moved or replaced.

        The database libraries do not detect this, and would keep writing to the old files.
        """
        try:
            present = os.path.samestat(os.stat(self._watched), self._opened)
        except FileNotFoundError:
            present = False
        except PermissionError:  # The process may have dropped its privileges, so skip the check.
            return
        if not present:
            raise QueueRemoved(
                errno.ENOENT,
                f"{self._path}: the store was deleted, moved or replaced while in use; nothing was "
                "written. Close the store and open it again",
            )

    def _resume(self) -> None:
        old = self._session
        if not self._resumable:
            raise _unusable(self._path, "its database cannot be opened again in this process")
        # Close any inherited descriptor of the lock file. That descriptor would keep the store
        # locked after the parent exits.
        _release(self._lock_path, old)
        try:
            lock = _lock_file(self._lock_path, _PARENT_EXIT_S if os.getsid(0) != old.sid else 0)
        except QueueInUse:
            raise _unusable(self._path, "another process has it open") from None
        if os.pread(lock.fileno(), len(old.id), 0) != old.id:
            lock.close()
            raise _unusable(self._path, "it has been opened elsewhere since then")
        self._open(lock)

    def close(self) -> None:
        """Close the database and release its lock. This method is idempotent."""
        session, self._closed = self._session, True
        session.close()
        _release(self._lock_path, session)


def has_handles(lock_path: str) -> bool:
    """Return whether this process has, or has inherited, open handles of a store's database."""
    return bool((session := _SESSIONS.get(lock_path)) and session.handles)


def close_stale(lock_path: str, is_possible: bool = True) -> None:
    """Close the handles of a store's stale session, so that its database can be opened again.

    Raise Closed if they cannot be closed. Pass `is_possible=False` if the library never allows it.
    """
    if (old := _SESSIONS.get(lock_path)) and old.handles and old.stale:
        _leak(old.handles)
        if not (is_possible and _close_in_isolation(old.handles)):
            raise _unusable(old.path, "its database cannot be opened again in this process")
        old.handles = []


def _unusable(path: str, reason: str) -> Closed:
    return Closed(
        f"{path}: the store was opened before this process forked or closed its descriptors, and "
        f"{reason}; open the store after daemonizing, or use mpqueue.Queue to share a queue "
        "between processes"
    )


def witness_of(store: object) -> Witness | None:
    """Return the store's witness file, which is used to detect that commits were lost.

    Return None for a custom or in-memory store, which has no such file.
    """
    database = getattr(store, "_database", None)
    return database.witness() if isinstance(database, Database) else None


def _release(lock_path: str, session: _Session) -> None:
    """Stop using an open database, without closing its handles now.

    In a forked child, or if other code has closed the descriptors, the handles are leaked, because
    closing them could close descriptors that the application has reused. Otherwise, they are closed
    when `session` is garbage-collected.
    """
    if session.stale:
        _leak(session.handles)
        if session.process != process_key():
            session.lock.close()
    elif _SESSIONS.get(lock_path) is session:
        del _SESSIONS[lock_path]


def _is_own_lock(found: bytes, size: int) -> bool:
    """Return whether `found` is the content of a lock file, which may therefore be overwritten.

    A lock file is empty or holds a session ID of `size` bytes that starts with `_ID_PREFIX`. All
    zeros are accepted too, because a power cut can leave them. So is an ID with one wrong byte in
    its prefix, because another program's file is very unlikely to match that closely.
    """
    if found in (b"", bytes(size)) or found.startswith(_ID_PREFIX):
        return True
    return len(found) == size and sum(a != b for a, b in zip(found, _ID_PREFIX, strict=False)) == 1


def _lock_file(
    path: str, wait: float, model: os.stat_result | None = None
) -> descriptors.Descriptor:
    """Lock the file at `path` exclusively until the returned descriptor is closed.

    Raise QueueInUse if the file is still locked after `wait` seconds.
    """
    fd = descriptors.open_or_create(path, os.O_RDWR, model, 0o600)
    descriptor = descriptors.Descriptor(fd, path)
    deadline = monotonic() + wait
    while not descriptor.lock():
        if monotonic() >= deadline:
            descriptor.close()
            raise QueueInUse(
                errno.EAGAIN,
                f"{path}: the store is already open in this or another process; close it there, "
                "or use mpqueue.Queue to share a queue between processes",
            )
        time.sleep(0.01)
    return descriptor


def _leak(handles: list[Any]) -> None:
    """Keep the database library's objects in `handles` from being destroyed, even at exit."""
    import ctypes

    ctypes.pythonapi.Py_IncRef(ctypes.py_object(handles))


def _close_in_isolation(handles: list[Any]) -> bool:
    """Close database handles whose file descriptors may no longer belong to the database.

    They are closed in a thread that has its own, empty descriptor table. The library frees its
    memory as usual, but cannot close a descriptor number that the application has reused. Return
    whether the handles were closed. This requires Linux 5.9.
    """
    # gevent replaces threads with greenlets, which share the caller's descriptor table.
    name, get_original = "start_joinable_thread", loaded("gevent.monkey.get_original")
    start = get_original("_thread", name) if get_original else getattr(_thread, name)
    caller, closed = linux.thread_id(), list[bool]()

    def close() -> None:
        if linux.thread_id() == caller:  # Another library, such as eventlet, replaces threads.
            return
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        if linux.drop_descriptor_table():
            for handle in handles:
                handle.close()
            closed.append(True)

    collecting = gc.isenabled()
    # Suspend garbage collection. It could run the application's finalizers in the closing thread,
    # which has no file descriptors.
    gc.disable()
    try:
        start(close).join(_PARENT_EXIT_S)
    finally:
        if collecting:
            gc.enable()
    return bool(closed)
