"""Create, inspect and remove a queue's named POSIX semaphore.

Processes sleep on the semaphore while they wait for the header lock, which serializes puts. The
semaphore does not determine the lock's owner. If the semaphore is unavailable, processes sleep on a
futex, so failures here are not fatal. Only the C extension waits on the semaphore and posts it.
"""

import os
import sys
from dataclasses import dataclass

from mpqueue import _native
from mpqueue._util import descriptors, log

_warned = False
# The exceptions that mean that a semaphore operation failed. Other exceptions are not caught,
# because they may come from the application's signal handler.
_FAILURES: tuple[type[Exception], ...] = (OSError, ValueError, MemoryError)

if "t" in sys.abiflags:  # On free-threaded Python, importing posix_ipc would enable the GIL.
    _create = _native.create_semaphore
    _check = _native.check_semaphore
    _unlink = _native.unlink_semaphore
else:
    import posix_ipc

    _FAILURES += (posix_ipc.Error,)

    def _create(name: str, mode: int, /) -> None:
        posix_ipc.Semaphore(name, posix_ipc.O_CREAT, mode=mode, initial_value=0).close()

    def _check(name: str, /) -> None:
        posix_ipc.Semaphore(name).close()

    def _unlink(name: str, /) -> None:
        posix_ipc.unlink_semaphore(name)


@dataclass(frozen=True, kw_only=True)
class Semaphore:
    """A description of an existing semaphore.

    Attributes:
        name: The POSIX name, including the leading slash.
        file: The backing file in /dev/shm, or "" if it cannot be found.
        mode: The permission bits of the file, or 0 without a file.
        uid: The owner of the file, or -1 without a file.
        identity: The device and inode of the file, or (0, 0) without a file.
    """

    name: str
    file: str = ""
    mode: int = 0
    uid: int = -1
    identity: tuple[int, int] = (0, 0)


def _file(name: str) -> str:
    """Return the path of the semaphore's file in /dev/shm, or "" if it does not exist.

    glibc and musl derive different file names from `name`. The result is the path for the C library
    of this process.
    """
    path = _native.SEMAPHORE_PREFIX + name[1:]
    return path if os.path.exists(path) else ""


def _set_mode(name: str, meta: os.stat_result) -> None:
    """Give the semaphore the queue's mode, owner and group, if this user owns the semaphore."""
    path = _file(name)
    if not path:
        return
    with descriptors.closing(os.open(path, os.O_RDONLY | os.O_NOFOLLOW)) as fd:
        found = os.fstat(fd)
        if found.st_uid == os.geteuid():
            os.fchmod(fd, meta.st_mode & 0o666 | 0o600)
            if (found.st_uid, found.st_gid) != (meta.st_uid, meta.st_gid):
                descriptors.inherit_owner(fd, meta)


def ensure(name: str, directory: str) -> bool:
    """Create the semaphore if it is missing, and return whether it is usable.

    If this user owns the semaphore, it gets the mode and owner of the queue in `directory`. Only
    the first failure in a process is logged.
    """
    global _warned
    try:
        meta = os.stat(os.path.join(directory, "meta"))
        _create(name, meta.st_mode & 0o666 | 0o600)
        _set_mode(name, meta)
    # TimeoutError is an OSError, so the next clause would catch it. The calls above cannot time
    # out, so it must have come from the application's signal handler.
    except TimeoutError:
        raise
    except _FAILURES as error:  # The queue works without a semaphore.
        if not _warned:
            _warned = True
            log.warn_if_configured(
                "no semaphore is available, because %s could not be set up (%s). Puts will wait "
                "for each other on a futex instead, which is safe but may be slower; check that "
                "/dev/shm is mounted and writable",
                name,
                error,
            )
        return False
    return True


def identity(name: str) -> tuple[int, int]:
    """Return the device and inode of the semaphore's file, or (0, 0) if it cannot be found.

    The name alone is ambiguous, because each container can have its own /dev/shm.
    """
    try:
        found = os.stat(_file(name))
    except OSError:
        return 0, 0
    return found.st_dev, found.st_ino


def inspect(name: str) -> Semaphore | None:
    """Describe the semaphore without creating it. Return None if it cannot be opened."""
    try:
        _check(name)
    except _FAILURES:
        return None
    if not (path := _file(name)):
        return Semaphore(name=name)
    found = os.stat(path)
    mode = found.st_mode & 0o777
    return Semaphore(name=name, file=path, mode=mode, uid=found.st_uid, identity=identity(name))


def unlink(name: str) -> bool:
    """Remove the semaphore's name and return whether that succeeded. Open handles keep working."""
    try:
        _unlink(name)
    except _FAILURES:  # Do not raise, because a semaphore that is left behind is harmless.
        return False
    return True
