"""The `Store` protocol, and helpers shared by the on-disk stores."""

import errno
import os
import re
from collections.abc import Callable, Sequence
from typing import Protocol

from mpqueue._util import descriptors
from mpqueue.exceptions import FormatError, MpqueueError, NotAQueue

type Op = tuple[bytes, bytes | None]
"""A key and its new value. A value of None deletes the key if it exists."""


class Store(Protocol):
    """An ordered mapping from bytes to bytes with atomic commits, as needed by `StoreQueue`.

    All methods must be thread-safe. Keys are at most 16 bytes long.
    """

    def get(self, key: bytes, /) -> bytes | None:
        """Read the value of a key.

        Args:
            key: The key to look up.

        Returns:
            The value, or None if the key does not exist.
        """

    def seek(self, key: bytes, /) -> tuple[bytes, bytes] | None:
        """Find the lowest key that is greater than or equal to `key`, in byte order.

        Args:
            key: The lower bound, which need not exist.

        Returns:
            The key that was found and its value, or None if there is no such key.
        """

    def seek_back(self, key: bytes, /) -> tuple[bytes, bytes] | None:
        """Find the highest key that is less than or equal to `key`, in byte order.

        Args:
            key: The upper bound, which need not exist.

        Returns:
            The key that was found and its value, or None if there is no such key.
        """

    def commit(self, ops: Sequence[Op], durable: bool, /) -> None:
        """Apply a sequence of writes atomically.

        `Closed`, `QueueRemoved` and the exceptions listed below mean that nothing was written. Any
        other error means that the outcome is unknown, and the queue then rejects puts until it is
        reopened. The queue defers Python signal handlers until the commit returns.

        Args:
            ops: (key, value) pairs. A value of None deletes the key if it exists.
            durable: If true, this and all earlier commits must survive a power cut on return.
                Otherwise the commit must survive a crash of the process.

        Raises:
            FormatError: The database is corrupt. Nothing was written.
            NoSpace: The store is full. Nothing was written.
            LockTimeout: Another writer has locked the store. Nothing was written.
        """

    def close(self) -> None:
        """Release the store's resources. This method must be idempotent."""


def corrupt_store(path: object, problem: object) -> FormatError:
    """Return the exception for corruption that removing individual items cannot repair."""
    return FormatError(
        f"{path}: the store is corrupt ({problem}); restore it from a backup, or move its files "
        "away to start an empty queue"
    )


class CorruptionGuard:
    """A reusable context manager that translates the exceptions of a database library.

    A failed system call becomes an OSError, and corruption becomes a FormatError.

    Args:
        path: The store's path, for error messages.
        is_corruption: Returns whether an exception from the library means corruption.
    """

    def __init__(self, path: str, is_corruption: Callable[[Exception], bool]) -> None:
        self._path, self._is_corruption = path, is_corruption

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if not isinstance(error, Exception) or isinstance(error, MpqueueError):
            return
        if isinstance(error, OSError) and error.errno:
            return
        code = reported_errno(error)
        # RocksDB can label a failed system call, such as a denied open(), as corruption. Believe
        # that label only if the message has no errno, or has ENOENT or EINVAL, which corrupt data
        # can really cause. Raise OSError for any other errno.
        if code in (None, errno.ENOENT, errno.EINVAL) and self._is_corruption(error):
            raise corrupt_store(self._path, error) from error
        if code is not None:
            raise OSError(
                code,
                f"{self._path}: cannot access the store ({error}); keep its files, correct the "
                "cause of this error, and open the store again",
            ) from error


def prepare_directory(
    path: str, required_file: str, leftovers: str, why_foreign: Callable[[], str | None]
) -> None:
    """Create a private directory, or check that an existing one is empty or contains a store.

    Args:
        path: The directory.
        required_file: The name of a file that every complete store has.
        leftovers: A regular expression for the names of the files that can remain if the creation
            of a store is interrupted.
        why_foreign: Returns the reason why the existing database is not a store, or None if it is
            one. It must not write to the directory.

    Raises:
        NotAQueue: The directory contains other files or another database. Nothing was changed.
    """
    os.makedirs(path, mode=0o700, exist_ok=True)
    names = os.listdir(path)
    if required_file in names and (reason := why_foreign()):
        raise NotAQueue(f"{path}: {reason}; nothing was changed. Use a new or empty directory")
    allowed = rf"\..*|lost\+found|mpqueue-(headroom|witness)|{leftovers}"
    foreign = [name for name in names if not re.fullmatch(allowed, name)]
    if foreign and required_file not in names:
        raise NotAQueue(
            f"{path}: cannot create a store in a directory that contains other files "
            f"({foreign[0]!r}); use a new or empty directory",
        )


def sync_directories(path: str) -> None:
    """Sync a store's directory and its ancestors, up to the root of the filesystem.

    `prepare_directory()` may have created any of these directories. They are synced even if they
    already existed, because an earlier process may have been killed before it synced them.
    """
    descriptors.try_sync(path := os.path.realpath(path))
    while not os.path.ismount(path):
        descriptors.try_sync(path := os.path.dirname(path))


def reported_errno(error: BaseException) -> int | None:
    """Return the errno that caused a store's exception, or None if it does not report one."""
    if isinstance(error, OSError) and error.errno:
        return error.errno
    # The LMDB and RocksDB bindings give no errno, only its text within their message, as in
    # "/data/LOG: Permission denied". RocksDB may append a sentence to that text. Ignore a match
    # that is followed by a colon, as in "Invalid argument: ...", because such a match is the name
    # of a RocksDB status.
    codes = {os.strerror(code): code for code in errno.errorcode}
    texts = "|".join(map(re.escape, sorted(codes, key=len, reverse=True)))
    found = re.findall(rf"(?:^|: )({texts})(?![:\w])", str(error))
    return codes[found[-1]] if found else None


def errno_of(error: BaseException) -> int:
    """Return the errno that caused a store's exception, or EIO if the store does not report one."""
    return reported_errno(error) or errno.EIO
