"""Sync the files that logging handlers have written, before the listener acks their records.

A handler's flush() only passes the records to the kernel. Without a sync, a power cut could keep
the acks and lose the records.
"""

import errno
import os
import stat
from contextlib import suppress
from typing import Any

from mpqueue._sinks.files import line_files
from mpqueue._util import descriptors, linux

_NAMED_MAX = 1024


class UnsyncedFiles:
    """The regular files that have been written since the last `sync()`."""

    def __init__(self) -> None:
        # Each stream that was written, by its id(), and an O_PATH descriptor of its file, or None
        # if it has no file. That descriptor finds the file even after a rotation. Unlike closing a
        # duplicate descriptor, closing it does not release the application's locks on the file.
        self._streams: dict[int, tuple[Any, int | None]] = {}
        # The stream that each path had when its name was last synced. An inode number would not
        # reveal a rotation, because the new file can reuse the number of a deleted one.
        self._named: dict[str, object] = {}
        self.pending = False  # Whether sync() has a file to sync.

    def add(self, stream: Any) -> None:
        """Record that a handler has written to `stream`, which can be any object."""
        if id(stream) in self._streams:
            return
        try:
            is_file = stat.S_ISREG(os.fstat(descriptor := stream.fileno()).st_mode)
        except Exception:  # The stream need not have a descriptor.
            is_file = False
        file = os.open(linux.descriptor_link(descriptor), os.O_PATH) if is_file else None
        self._streams[id(stream)] = stream, file
        self.pending |= is_file

    def sync(self) -> None:
        """Make the files and their names durable, and forget them. Raise OSError on failure."""
        try:
            for stream, file in reversed(self._streams.values()):
                if file is not None:
                    self._sync_name(stream, file)
                    _sync_contents(stream, file)
        finally:
            self.close()

    def _sync_name(self, stream: object, file: int) -> None:
        """If the stream is new, sync its file's directory and the newest rotated files."""
        path = linux.descriptor_path(file)
        if self._named.get(path) is stream or not os.fstat(file).st_nlink:
            return
        # A handler's rotator may have replaced a synced file with a compressed copy. Sync the copy
        # first, because any other sync can make the deletion of the original durable.
        rotated: list[str] = []
        with suppress(FileNotFoundError, PermissionError):
            rotated = line_files.names_of(path)[1 : 2 + len(self._streams)]
        for each in *rotated, os.path.dirname(path):
            descriptors.try_sync(each)
        if len(self._named) >= _NAMED_MAX:
            self._named.clear()
        self._named[path] = stream

    def close(self) -> None:
        """Forget the files without syncing them."""
        streams, self._streams, self.pending = self._streams, {}, False
        for _, descriptor in streams.values():
            if descriptor is not None:
                os.close(descriptor)


def _sync_contents(stream: Any, file: int) -> None:
    try:
        is_open = os.path.sameopenfile(descriptor := stream.fileno(), file)
    except Exception:  # The handler has closed the stream.
        is_open = False
    if not is_open:
        descriptors.try_sync(linux.descriptor_link(file))
        return
    try:
        os.fdatasync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # EINVAL means that the file cannot be synced.
            raise OSError(error.errno, error.strerror, linux.descriptor_path(file)) from error
