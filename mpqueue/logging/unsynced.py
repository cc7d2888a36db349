"""Sync the files that logging handlers have written, before the listener acks their records.

A handler's flush() only passes the records to the kernel. Without a sync, a power cut could keep
the acks and lose the records.

A standard handler writes only its `stream`. A custom handler can write any file, for example
through another logging library. After such a handler has run, every file that the process writes
sequentially is therefore synced if it has changed. Python's audit events reveal the files that the
handler has opened and closed again.
"""

import errno
import fcntl
import os
import stat
from contextlib import suppress
from typing import Any, NamedTuple

from mpqueue._native import output_descriptors
from mpqueue._sinks.files import line_files
from mpqueue._util import descriptors, linux
from mpqueue.logging import handler_files

AUDIT_EVENTS = frozenset({"open", "os.link", "os.mkdir", "os.remove", "os.rename", "os.truncate"})
_REMEMBERED_MAX = 4096
_HELD_MAX = 32  # The most descriptors to hold, because the application needs the others.

# The descriptors that cannot be closed yet, by device and inode. See _sync_path().
_locked: dict[tuple[int, int], descriptors.Descriptor] = {}


class _Version(NamedTuple):
    inode: int
    size: int
    mtime_ns: int


class UnsyncedFiles:
    """The regular files that have been written since the last `sync()`."""

    def __init__(self) -> None:
        # Each stream that has been examined, and whether it has a file, by the stream's id().
        self._streams: dict[int, tuple[Any, bool]] = {}
        # Each stream that has a file, and an O_PATH descriptor of that file. That descriptor finds
        # the file even after a rotation. Unlike closing a duplicate descriptor, closing it does not
        # release the application's locks on the file.
        self._held: list[tuple[Any, int]] = []
        self._custom: dict[int, Any] = {}  # The custom handlers that have run, by id().
        # The paths of the process's output files before the first of those handlers ran. A handler
        # may write and close one of them.
        self._earlier: set[str] = set()
        # Each path that a handler has opened or created, and whether it may contain acked records.
        self._paths: dict[str, bool] = {}
        # The stream that each path had when its name was last synced. An inode number would not
        # reveal a rotation, because the new file can reuse the number of a deleted one.
        self._named: dict[str, object] = {}
        self._versions: dict[str, _Version] = {}  # The state of each output file at its last sync.
        self._error: OSError | None = None  # The error that the next sync() must raise.
        self.pending = False  # Whether sync() may have a file to flush or sync.
        self.is_durable = True  # If this is false, the files are flushed but not synced.

    def add_custom_handler(self, handler: Any) -> None:
        """Record that a custom handler is about to run, and may write any file."""
        if self.is_durable and not self._custom:
            try:
                self._earlier = set(_output_files())
            except OSError as error:
                self._error = error
        self._custom[id(handler)], self.pending = handler, True

    def add_stream(self, stream: Any) -> bool:
        """Record that a handler has written to `stream`. Return whether that is a regular file."""
        if known := self._streams.get(id(stream)):
            return known[1]
        if (descriptor := _regular_descriptor(stream)) is not None:
            if len(self._held) >= _HELD_MAX:
                try:
                    self._sync_streams()
                except OSError as error:
                    self._error = error
            self._held.append((stream, os.open(linux.descriptor_link(descriptor), os.O_PATH)))
            self.pending = True
        self._streams[id(stream)] = stream, descriptor is not None
        return descriptor is not None

    def add_path(self, path: Any) -> None:
        """Record that a handler is about to write or create `path`."""
        if (path := _absolute(path)) and (os.path.isfile(path) or not os.path.exists(path)):
            self._paths[path], self.pending = self._has_acked(path), True

    def sync_paths(self) -> None:
        """Sync the files from `add_path()` now. If that fails, the next sync() raises the error."""
        try:
            _sync_paths(set(self._paths))
        except OSError as error:
            self._error = error

    def audit(self, event: str, args: tuple[Any, ...]) -> None:
        """Process one of AUDIT_EVENTS, which precedes a handler's file operation.

        Raises:
            OSError: A sync that must precede the operation has failed.
        """
        if event == "open" and args[2] & os.O_ACCMODE == os.O_RDONLY:
            return
        if not (path := _absolute(args[0])):
            return
        if event in ("os.rename", "os.link"):
            self._follow(path, _absolute(args[1]))
            return
        if event in ("os.remove", "os.truncate") or (event == "open" and args[2] & os.O_TRUNC):
            self._before_destroying(path)
        if event != "os.remove":
            self.add_path(path)

    def _has_acked(self, path: str) -> bool:
        """Return whether the file at `path` may contain data from before the last sync()."""
        with suppress(OSError):
            return self._paths.get(path, True) and os.stat(path).st_size > 0
        return False

    def _before_destroying(self, path: str) -> None:
        """Sync the new files, because one may be a copy of the acked records in `path`."""
        if self._has_acked(path):
            _sync_paths(self._paths.keys() - {path})
            self._paths[path] = False

    def _follow(self, source: str, dest: str) -> None:
        """Record that the file or directory `source` is about to get the name `dest`."""
        if dest:
            self._before_destroying(dest)
            inner = [each for each in self._paths if each.startswith(source + os.sep)]
            self._paths |= {dest + each.removeprefix(source): self._paths[each] for each in inner}
            self._paths[dest], self.pending = self._has_acked(source), True

    def sync(self) -> None:
        """Make the files and their names durable, and forget them. Raise OSError on failure."""
        try:
            if self._error:
                raise self._error
            if self.pending:
                for handler in self._custom.values():
                    handler_files.flush_files(handler)
                outputs = _output_files() if self._custom and self.is_durable else {}
                streams = {linux.descriptor_path(file) for _, file in self._held}
                _sync_paths((self._paths.keys() | self._earlier) - outputs.keys() - streams)
                for path in self._paths:  # A new file can reuse the inode number of the old one.
                    self._versions.pop(path, None)
                for path in outputs.keys() - streams:
                    self._sync_output(path, outputs[path])
                self._sync_streams()
        finally:
            self.close()

    def _sync_output(self, path: str, descriptor: int) -> None:
        """Sync a file that the process has open, unless it is unchanged since its last sync."""
        try:
            status = os.fstat(descriptor)
            version = _Version(status.st_ino, status.st_size, status.st_mtime_ns)
            if version == (previous := self._versions.get(path)):
                return
            appends = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND
            # The kernel reports a write error only once for each open file description. The file
            # may not be a log, so leave that report to its owner by opening the file again. That is
            # unsafe for a file in append mode, which another thread may be about to lock.
            if appends or not _sync_path(path):
                _sync_descriptor(descriptor, path)
            if not previous or previous.inode != version.inode or previous.size > version.size:
                self._sync_name(path, after_rotation=bool(appends))
            if linux.descriptor_path(descriptor) == path:
                _remember(self._versions, path, version)
                return
        except OSError as error:
            if error.errno not in (errno.EBADF, errno.ENOENT):
                raise
        _sync_paths({path})  # Another thread has closed the file.

    def _sync_streams(self) -> None:
        try:
            for stream, file in reversed(self._held):
                link, path = linux.descriptor_link(file), linux.descriptor_path(file)
                if os.fstat(file).st_nlink and self._named.get(path) is not stream:
                    self._sync_name(path, after_rotation=True)
                    _remember(self._named, path, stream)
                if _is_open_at(stream, link):
                    _sync_descriptor(stream.fileno(), path)
                else:
                    _sync_path(link)
        finally:
            self._forget_streams()

    def _sync_name(self, path: str, after_rotation: bool) -> None:
        """Sync the directory of a new file, and the newest rotated files if it may have any."""
        # Another process, such as gzip, may have replaced a synced file with a compressed copy.
        # Sync the copy first, because any other sync can make the deletion of the original durable.
        rotated: list[str] = []
        if after_rotation:
            with suppress(FileNotFoundError, PermissionError):
                rotated = line_files.names_of(path)[1 : 2 + len(self._held)]
        for each in rotated:
            _sync_path(each)
        descriptors.try_sync(os.path.dirname(path))

    def _forget_streams(self) -> None:
        self._streams = {}
        while self._held:
            os.close(self._held.pop()[1])

    def close(self) -> None:
        """Forget the files without syncing them."""
        self._custom, self._earlier, self._paths = {}, set(), {}
        self._error, self.pending = None, False
        self._forget_streams()


def _output_files() -> dict[str, int]:
    """Return a descriptor of each regular file that this process writes sequentially, by path."""
    found = {}
    for descriptor in output_descriptors():
        with suppress(FileNotFoundError):  # Another thread has closed the file.
            found[linux.descriptor_path(descriptor)] = descriptor
    return found


def _remember[T](table: dict[str, T], path: str, value: T) -> None:
    if len(table) >= _REMEMBERED_MAX:
        table.clear()
    table[path] = value


def _absolute(path: Any) -> str:
    """Return an absolute path, or "" if `path` is a descriptor or cannot be resolved."""
    with suppress(TypeError, OSError):
        return os.path.abspath(os.fsdecode(path))
    return ""


def _regular_descriptor(stream: Any) -> int | None:
    """Return the descriptor of `stream`, or None unless it is open on a regular file."""
    try:
        descriptor = stream.fileno()
        is_regular = type(descriptor) is int and stat.S_ISREG(os.fstat(descriptor).st_mode)
    except Exception:  # The stream can be any object, and need not have a descriptor.
        return None
    return descriptor if is_regular else None


def _is_open_at(stream: Any, path: str) -> bool:
    try:
        return os.path.samestat(os.fstat(stream.fileno()), os.stat(path))
    except Exception:  # The handler has closed the stream.
        return False


def _sync_paths(paths: set[str]) -> None:
    """Sync the regular files among `paths`, and then the directories that contain `paths`."""
    for path in paths:
        _sync_path(path)
    for directory in filter(os.path.isdir, set(map(os.path.dirname, paths))):
        descriptors.try_sync(directory)


def _sync_path(path: str) -> bool:
    """Sync `path` if it is a regular file that this process may read, and return whether it is.

    Closing any descriptor of a file releases the process's POSIX locks on it, and SQLite can then
    lose transactions. If the file is locked, the descriptor is kept until a later call.
    """
    if not os.path.isfile(path):
        return False
    with suppress(FileNotFoundError, PermissionError):
        status = os.stat(path)
        key = status.st_dev, status.st_ino
        if (file := _locked.get(key)) is None or file.lost:
            file = _locked[key] = descriptors.Descriptor(os.open(path, os.O_RDONLY), path)
        try:
            _sync_descriptor(file.fileno(), path)
            return True
        finally:
            # A Descriptor closes itself when its last reference is dropped.
            for key, each in list(_locked.items()):
                if each.lost or not linux.is_locked(each.fileno(), 0, 0):
                    _locked.pop(key, None)
    return False


def _sync_descriptor(descriptor: int, path: str) -> None:
    try:
        os.fdatasync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EROFS, errno.ENOTSUP):  # It cannot be synced.
            raise OSError(error.errno, error.strerror, path) from error
