"""Sync the files that logging handlers have written, before the listener acks their records.

A handler's flush() only passes the records to the kernel. Without a sync, a power cut could keep
the acks and lose the records.
"""

import errno
import fcntl
import os
import stat
from typing import Any

from mpqueue._util import descriptors, linux

_NAMED_MAX = 1024


class UnsyncedFiles:
    """The regular files that have been written since the last `sync()`."""

    def __init__(self) -> None:
        # Each stream that was written, by its id(), and a duplicate of its descriptor. The
        # duplicate stays open even if the handler rotates the file. It is None for other streams.
        self._streams: dict[int, tuple[object, int | None]] = {}
        # For each file whose name is known to be durable: its path, device and inode.
        self._named: set[tuple[str, int, int]] = set()
        self.pending = False  # Whether sync() has a file to sync.

    def add(self, stream: Any) -> None:
        """Record that a handler has written to `stream`, which can be any object."""
        if id(stream) in self._streams:
            return
        try:
            is_file = stat.S_ISREG(os.fstat(descriptor := stream.fileno()).st_mode)
        except Exception:  # The stream need not have a descriptor.
            is_file = False
        copy = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, 3) if is_file else None
        self._streams[id(stream)] = stream, copy
        self.pending |= is_file

    def sync(self) -> None:
        """Make the files and their names durable, and forget them. Raise OSError on failure."""
        try:
            for _, descriptor in self._streams.values():
                if descriptor is not None:
                    self._sync(descriptor)
        finally:
            self.close()

    def _sync(self, descriptor: int) -> None:
        path, status = linux.descriptor_path(descriptor), os.fstat(descriptor)
        try:
            os.fdatasync(descriptor)
        except OSError as error:
            if error.errno != errno.EINVAL:  # EINVAL means that the file cannot be synced.
                raise OSError(error.errno, error.strerror, path) from error
        if status.st_nlink and (name := (path, status.st_dev, status.st_ino)) not in self._named:
            descriptors.try_sync(os.path.dirname(path))
            if len(self._named) >= _NAMED_MAX:
                self._named.clear()
            self._named.add(name)

    def close(self) -> None:
        """Forget the files without syncing them."""
        streams, self._streams, self.pending = self._streams, {}, False
        for _, descriptor in streams.values():
            if descriptor is not None:
                os.close(descriptor)
