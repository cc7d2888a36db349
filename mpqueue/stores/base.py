"""What a queue asks of a store: ordered keys, and one write that is whole or absent."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Sequence
from typing import Protocol, TypeAlias

from mpqueue._util import descriptors
from mpqueue.exceptions import QueueInUse

__all__ = ["Op", "Store", "hold"]

Op: TypeAlias = tuple[bytes, bytes | None]
"""A key, and the value that it gets; None deletes it, and is no error where it is not there."""


class Store(Protocol):
    """A map of bytes to bytes in the order of the keys. It knows nothing of queues.

    All calls may come from any thread, at the same time. A key has at most 16 bytes.
    """

    def get(self, key: bytes, /) -> bytes | None:
        """The value of a key."""

    def seek(self, key: bytes, /) -> tuple[bytes, bytes] | None:
        """The smallest key that is not below this one, and its value."""

    def seek_back(self, key: bytes, /) -> tuple[bytes, bytes] | None:
        """The greatest key that is not above this one, and its value."""

    def commit(self, ops: Sequence[Op], durable: bool, /) -> None:
        """Do all of it or nothing. durable: with all commits before it, it survives a power cut
        when this returns; else at least the end of the process.

        Raises NoSpace when there was no room, LockTimeout when somebody else was writing: nothing
        was done then. After any other exception nobody knows what was done, and the queue takes
        nothing more until it is opened anew.
        """

    def close(self) -> None:
        """Give back what it has open. Idempotent."""


def hold(path: str) -> descriptors.Descriptor:
    """A descriptor that keeps other processes, and other stores of this one, out of `path`.

    Raises QueueInUse, OSError.
    """
    descriptors.reserve_standard_streams()
    descriptor = descriptors.Descriptor(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), path)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        descriptor.close()
        raise QueueInUse(
            errno.EAGAIN,
            f"{path}: the store is open already, here or in another process, and it is for one: "
            "close it there, or use mpqueue.Queue, which any number of processes share",
        ) from None
    return descriptor


def abandon_if_lost(lock: descriptors.Descriptor, *handles: object) -> bool:
    """Leak the database handles and return True if other code closed the store's descriptors.

    The database library still has the old numbers. Closing or collecting its handles, even at
    exit, would write to and close whichever files have those numbers now.
    """
    if not lock.lost:
        return False
    import ctypes

    ctypes.pythonapi.Py_IncRef(ctypes.py_object(handles))
    return True


def errno_of(error: Exception) -> int:
    """Return the errno that caused a store's exception, or EIO if the store does not report one."""
    if isinstance(error, OSError) and error.errno:
        return error.errno
    # The LMDB and RocksDB bindings report only the text of the errno, at the end of the message.
    codes = (code for code in errno.errorcode if str(error).endswith(os.strerror(code)))
    return next(codes, errno.EIO)
