"""Open, lock and close file descriptors safely, and set the owner and mode of new files."""

import contextlib
import errno
import fcntl
import itertools
import os
import select
import stat
import weakref
from collections.abc import Iterator

from mpqueue._native import file_status, process_key
from mpqueue._util import linux

_TAGS = itertools.cycle(range(1, 62))
_LOCKED: weakref.WeakSet[Descriptor] = weakref.WeakSet()


@contextlib.contextmanager
def closing(fd: int) -> Iterator[int]:
    """Close a file descriptor at the end of a `with` block."""
    try:
        yield fd
    finally:
        os.close(fd)


def directory(
    path: str | os.PathLike[str], flags: int = 0
) -> contextlib.AbstractContextManager[int]:
    """Open a directory for the duration of a `with` block."""
    return closing(os.open(path, os.O_RDONLY | os.O_DIRECTORY | flags))


def try_sync(path: str | os.PathLike[str]) -> None:
    """Sync a file or directory that another process may have changed without syncing it.

    Do nothing if the path is missing or unreadable, or if its filesystem rejects fsync(), as a
    read-only one may. Raise OSError for other errors.
    """
    try:
        with closing(os.open(path, os.O_RDONLY)) as fd:
            os.fsync(fd)
    except OSError as error:
        unsupported = errno.EINVAL, errno.EROFS, errno.ENOTSUP
        if error.errno not in (errno.ENOENT, errno.EACCES, errno.EPERM, *unsupported):
            raise OSError(error.errno, error.strerror, os.fspath(path)) from None


def overwrite(fd: int, offset: int, data: bytes) -> None:
    """Write `data` at `offset` in a file that is open with O_APPEND."""
    fcntl.fcntl(fd, fcntl.F_SETFL, 0)
    try:
        os.lseek(fd, offset, os.SEEK_SET)
        rest = memoryview(data)
        while rest:
            rest = rest[os.write(fd, rest) :]
    finally:
        fcntl.fcntl(fd, fcntl.F_SETFL, os.O_APPEND)


def peer_closed(fd: int) -> bool:
    """Return whether the other end of a pipe or a socket has been closed."""
    poller = select.poll()
    poller.register(fd, 0)
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poller.poll(0))


def needs_name(fd: int) -> bool:
    """Return whether `fd` is a regular file whose readers can reach it only by its name.

    Data written to such a file is lost if the file is deleted. For a regular file, the result is:

    - True if the file has a name.
    - False if it has no name, but can still be read through this or another descriptor. An example
      is a temporary file that captures the output of a process.
    - True if it has neither a name nor a reader. The file was deleted, so writes are being lost.
    """
    status = os.fstat(fd)
    if status.st_nlink or not stat.S_ISREG(status.st_mode):
        return stat.S_ISREG(status.st_mode)
    return linux.is_abandoned(fd)


def reserve_standard_streams() -> None:
    """Open /dev/null on any of descriptors 0 to 2 that is closed.

    Call this function before opening a file or a connection. Otherwise, the new descriptor could
    get the number of a standard stream and receive the application's output.
    """
    for stream in range(3):
        try:
            fcntl.fcntl(stream, fcntl.F_GETFD)
        except OSError:
            fd = os.open(os.devnull, os.O_RDWR)
            if fd > 2:  # Another thread has already opened this standard descriptor.
                os.close(fd)
            else:
                os.set_inheritable(fd, True)


def inherit_owner(fd: int, model: os.stat_result) -> None:
    """Give a new file the owner and group of `model`, as far as this user is allowed to."""
    with contextlib.suppress(OSError):
        os.fchown(fd, model.st_uid if os.geteuid() == 0 else -1, model.st_gid)


def inherit_access(fd: int, model: os.stat_result) -> None:
    """Give a new file the owner, group and mode of `model`, as far as this user is allowed to.

    Execute bits are not copied, and the owner can always read and write.
    """
    inherit_owner(fd, model)
    mode = model.st_mode & 0o666 | 0o600
    # If the file has a different group than `model`, give that group no more permissions than other
    # users have.
    if os.fstat(fd).st_gid != model.st_gid:
        mode &= ~0o070 | mode << 3
    with contextlib.suppress(PermissionError):  # Some filesystems have fixed permissions.
        os.fchmod(fd, mode)


def stat_first(*paths: str) -> os.stat_result | None:
    """Return `os.stat()` of the first of `paths` that exists, or None."""
    for path in paths:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            return os.stat(path)
    return None


def open_or_create(path: str, flags: int, model: os.stat_result | None, mode: int) -> int:
    """Open a file, creating it if necessary, and return its descriptor.

    A new file gets the owner, group and mode of `model`. If `model` is None, the file gets `mode`
    as modified by the umask.
    """
    reserve_standard_streams()
    try:
        fd = os.open(path, flags | os.O_CREAT | os.O_EXCL, mode if model is None else 0o600)
    except FileExistsError:
        return os.open(path, flags)
    try:
        if model is not None:
            inherit_access(fd, model)
    except BaseException:
        os.close(fd)
        raise
    return fd


def open_like(path: str, model: str) -> Descriptor:
    """Open `path` to read and write, creating it if necessary.

    A new file gets the owner, group and mode of the existing file at the path `model`.
    """
    reserve_standard_streams()
    flags = os.O_RDWR | os.O_NOFOLLOW
    found = os.stat(model)
    if not os.path.lexists(path):
        # Set the owner and mode under a temporary name. If this process is killed midway, it then
        # cannot leave a file at `path` that other users are unable to open.
        temporary = os.path.join(os.path.dirname(path), f"making-{os.urandom(8).hex()}")
        fd = os.open(temporary, flags | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            inherit_access(fd, found)
            with contextlib.suppress(FileExistsError):
                os.link(temporary, path, follow_symlinks=False)
        finally:
            os.close(fd)
            os.unlink(temporary)
    return Descriptor(os.open(path, flags), path)


class Descriptor:
    """Owns a descriptor that stays open between calls, and closes it when it is collected.

    Other code in the process can close the descriptor and reuse its number for another file, as a
    process that daemonizes does. This class therefore verifies that the number still refers to the
    same open file before each use and before it closes the descriptor.
    """

    def __init__(self, fd: int, path: str | os.PathLike[str]) -> None:
        """Take ownership of `fd`. `path` is used in error messages."""
        # Tag the open file by setting its I/O signal number, which has no other effect without
        # O_ASYNC. The tag reveals if other code closes `fd` and reopens the same file under the
        # same number.
        linux.set_io_signal(fd, next(_TAGS))
        self._fd, self.path, self._identity = fd, path, _identify(fd)
        self._closer = weakref.finalize(self, _close, fd, self._identity)
        self._closer.atexit = False  # Other exit handlers may still use the file.
        self._locker = 0  # The process_key() of the process that took the lock, or 0.
        self._locker_pid = 0

    @property
    def closed(self) -> bool:
        """Whether `close()` was called."""
        return not self._closer.alive

    @property
    def lost(self) -> bool:
        """Whether other code closed the descriptor."""
        return not self.closed and _identify(self._fd) != self._identity

    def fileno(self) -> int:
        """Return the descriptor's number, or raise OSError if any code has closed it.

        If `lock()` was called before a fork, the child does not inherit the lock, so in the child
        this method tries to take it. If the lock is busy and the parent is alive, the parent
        presumably holds it, and the call succeeds. If the lock is busy but the parent has exited,
        an unrelated process holds it, and BlockingIOError is raised.
        """
        if self.closed or self.lost:
            who = "" if self.closed else " by other code in this process"
            text = f"the file was closed{who}; open it again"
            raise OSError(errno.EBADF, text, os.fspath(self.path))
        if self._locker not in (0, process_key()):
            shared = self._locker_pid != os.getpid() and linux.process_exists(self._locker_pid)
            if not (self.lock() or shared):
                text = (
                    "another process has locked the file since this process was forked; stop the "
                    "other process first"
                )
                raise BlockingIOError(errno.EAGAIN, text, os.fspath(self.path))
        return self._fd

    def lock(self, wait: bool = False) -> bool:
        """Lock the file exclusively. Return False if it is locked elsewhere and `wait` is false.

        A forked child does not inherit the lock.
        """
        _LOCKED.add(self)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        except BlockingIOError:
            return False
        self._locker, self._locker_pid = process_key(), os.getpid()
        return True

    def close(self) -> None:
        """Close the descriptor unless other code has already closed it. Idempotent."""
        self._closer()


def _drop_inherited_locks() -> None:
    """Reopen the locked files in a forked child, so that it does not keep its parent's locks."""
    for fd in [each._fd for each in _LOCKED if not (each.closed or each.lost)]:
        with contextlib.suppress(OSError), closing(linux.reopen(fd)) as new:
            linux.set_io_signal(new, linux.io_signal(fd))
            os.dup2(new, fd, inheritable=False)


os.register_at_fork(after_in_child=_drop_inherited_locks)


def _identify(fd: int) -> tuple[int, int, int] | None:
    try:
        device, inode, _ = file_status(fd)
        return device, inode, linux.io_signal(fd)
    except OSError:
        return None


def _close(fd: int, identity: tuple[int, int, int] | None) -> None:
    if _identify(fd) == identity:
        os.close(fd)
