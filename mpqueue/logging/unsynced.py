"""Sync the files that logging handlers have written, before the listener acks their records.

A handler's flush() only passes the records to the kernel. Without a sync, a power cut could keep
the acks and lose the records.

A file is found in one of two ways. Either the handler has it in an attribute, or the handler opens
or renames it, which Python reports as an audit event (see `sys.addaudithook`).
"""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from mpqueue._sinks.files import line_files
from mpqueue._util import descriptors, linux

AUDIT_EVENTS = frozenset({"open", "os.mkdir", "os.remove", "os.rename", "os.truncate"})
_NAMED_MAX = 1024
_HELD_MAX = 32  # The most descriptors to hold, because the application needs the others.


class UnsyncedFiles:
    """The regular files that have been written since the last `sync()`."""

    def __init__(self) -> None:
        self._streams: dict[int, Any] = {}  # Each stream that has been examined, by its id().
        # Each stream that has a file, and an O_PATH descriptor of that file. That descriptor finds
        # the file even after a rotation. Unlike closing a duplicate descriptor, closing it does not
        # release the application's locks on the file.
        self._held: list[tuple[Any, int]] = []
        self._paths: set[str] = set()  # The paths that handlers have opened, created or renamed to.
        # The stream that each path had when its name was last synced. An inode number would not
        # reveal a rotation, because the new file can reuse the number of a deleted one.
        self._named: dict[str, object] = {}
        self._error: OSError | None = None  # The error that the next sync() must raise.
        self._is_rotating = False
        self.pending = False  # Whether sync() has a file to sync.

    def add_handler(self, handler: Any) -> None:
        """Record that `handler` has written a record."""
        if (stream := getattr(handler, "stream", None)) is not None:
            self.add_stream(stream)
        elif isinstance(path := getattr(handler, "baseFilename", None), str):
            self.add_path(path)
        if not type(handler).__module__.startswith("logging"):
            # The handler may have a file of its own, or a console, as rich.logging.RichHandler has.
            console_file = getattr(getattr(handler, "console", None), "file", None)
            for each in filter(_has_fileno, (console_file, *_attributes(handler))):
                self.add_stream(each)

    def add_stream(self, stream: Any) -> None:
        """Record that a handler has written to `stream`, which can be any object."""
        if id(stream) in self._streams:
            return
        if len(self._held) >= _HELD_MAX:
            try:
                self._sync_streams()
            except OSError as error:
                self._error = error
        try:
            is_file = stat.S_ISREG(os.fstat(descriptor := stream.fileno()).st_mode)
        except Exception:  # The stream need not have a descriptor.
            is_file = False
        if is_file:
            self._held.append((stream, os.open(linux.descriptor_link(descriptor), os.O_PATH)))
            self.pending = True
        self._streams[id(stream)] = stream
        if type(stream).__module__ != "_io":  # The object may copy its input to several files.
            for value in _attributes(stream):
                for each in filter(_has_fileno, value if type(value) in (list, tuple) else [value]):
                    self.add_stream(each)

    def add_path(self, path: Any) -> None:
        """Record that a handler writes or creates `path`, which need not exist yet."""
        if isinstance(path, str | bytes | os.PathLike):  # An audit event can have a descriptor.
            path = os.path.abspath(os.fsdecode(path))
            if path not in self._paths and (os.path.isfile(path) or not os.path.exists(path)):
                self._paths.add(path)
                self.pending = True

    def audit(self, event: str, args: tuple[Any, ...]) -> None:
        """Process one of AUDIT_EVENTS, which precedes a handler's file operation.

        During a rollover, the operation may destroy a synced file that the handler has just copied
        or compressed. Sync the copy first. If that fails, raise OSError to prevent the operation.
        """
        is_write = event == "open" and args[2] & os.O_ACCMODE != os.O_RDONLY
        destroys = event in ("os.remove", "os.truncate") or (is_write and args[2] & os.O_TRUNC)
        if self._is_rotating and (destroys or (event == "os.rename" and args[0] in self._paths)):
            _sync_paths(self._paths)
        if is_write or event in ("os.mkdir", "os.rename"):
            self.add_path(args[event == "os.rename"])

    @contextmanager
    def rotating(self) -> Iterator[None]:
        """Treat the block as a handler's rollover."""
        outer, self._is_rotating = self._is_rotating, True
        try:
            yield
        finally:
            self._is_rotating = outer

    def sync(self) -> None:
        """Make the files and their names durable, and forget them. Raise OSError on failure."""
        try:
            if self._error:
                raise self._error
            if self.pending:
                _sync_paths(self._paths)
                self._sync_streams()
        finally:
            self.close()

    def _sync_streams(self) -> None:
        try:
            for stream, file in reversed(self._held):
                self._sync_name(stream, file)
                if not _sync_through(_fileno(stream), linux.descriptor_link(file)):
                    _sync_files({linux.descriptor_link(file)})
        finally:
            self._forget_streams()

    def _sync_name(self, stream: object, file: int) -> None:
        """If the stream is new, sync its file's directory and the newest rotated files."""
        path = linux.descriptor_path(file)
        if self._named.get(path) is stream or not os.fstat(file).st_nlink:
            return
        # Another process, such as gzip, may have replaced a synced file with a compressed copy.
        # Sync the copy first, because any other sync can make the deletion of the original durable.
        with suppress(FileNotFoundError, PermissionError):
            _sync_files(set(line_files.names_of(path)[1 : 2 + len(self._held)]))
        descriptors.try_sync(os.path.dirname(path))
        if len(self._named) >= _NAMED_MAX:
            self._named.clear()
        self._named[path] = stream

    def _forget_streams(self) -> None:
        self._streams = {}
        while self._held:
            os.close(self._held.pop()[1])

    def close(self) -> None:
        """Forget the files without syncing them."""
        self._paths, self._error, self.pending = set(), None, False
        self._forget_streams()


def _attributes(owner: object) -> list[Any]:
    return list(getattr(owner, "__dict__", {}).values())


def _has_fileno(value: object) -> bool:
    return hasattr(type(value), "fileno")


def _fileno(stream: Any) -> int:
    try:
        return int(stream.fileno())
    except Exception:  # The handler has closed the stream.
        return -1


def _sync_paths(paths: set[str]) -> None:
    """Sync the regular files among `paths`, and then the directories that contain `paths`."""
    _sync_files(paths)
    for directory in filter(os.path.isdir, set(map(os.path.dirname, paths))):
        descriptors.try_sync(directory)


def _sync_files(paths: set[str]) -> None:
    """Sync the regular files among `paths`.

    Use an existing descriptor if there is one, because closing a new descriptor would release the
    application's POSIX locks on the file.
    """
    if not (files := list(filter(os.path.isfile, paths))):
        return
    opened: dict[int, list[int]] = {}
    for descriptor in linux.open_descriptors():
        with suppress(OSError):
            opened.setdefault(os.fstat(descriptor).st_ino, []).append(descriptor)
    for path in files:
        with suppress(FileNotFoundError):
            if not any(_sync_through(each, path) for each in opened.get(os.stat(path).st_ino, ())):
                descriptors.try_sync(path)


def _sync_through(descriptor: int, path: str) -> bool:
    """Sync `path` through `descriptor`. Return False if that descriptor is not open on the file."""

    def is_same() -> bool:
        return os.path.samestat(os.fstat(descriptor), os.stat(path))

    try:
        if not is_same():
            return False
        os.fdatasync(descriptor)
        return is_same()  # Another thread may have closed the descriptor and reused its number.
    except OSError as error:
        if error.errno not in (errno.EBADF, errno.EINVAL):
            raise OSError(error.errno, error.strerror, os.path.realpath(path)) from error
        return error.errno == errno.EINVAL  # EINVAL means that the file cannot be synced.
