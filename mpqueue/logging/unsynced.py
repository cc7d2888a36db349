"""Sync the files that logging handlers have written, before the listener acks their records.

A handler's flush() only passes the records to the kernel. Without a sync, a power cut could keep
the acks and lose the records.

A standard handler writes only its `stream`. The other files of a custom handler are found in three
ways: in its variables (see `handler_files`), through Python's audit events when the handler opens
them, and among the files that the process has open in append mode (see `appended_files`).
"""

import errno
import os
import stat
from contextlib import suppress
from typing import Any

from mpqueue._sinks.files import line_files
from mpqueue._util import descriptors, linux
from mpqueue.logging import handler_files
from mpqueue.logging.appended_files import AppendedFiles

AUDIT_EVENTS = frozenset({"open", "os.link", "os.mkdir", "os.remove", "os.rename", "os.truncate"})
_REMEMBERED_MAX = 4096
_HELD_MAX = 32  # The most descriptors to hold, because the application needs the others.

# The descriptors that cannot be closed yet, by device and inode. See _sync_path().
_locked: dict[tuple[int, int], descriptors.Descriptor] = {}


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
        self._appended: AppendedFiles | None = None  # It is created when it is first needed.
        self._writes: bytes | None = None  # `thread_writes()` before the first custom handler ran.
        self._found: dict[str, Any] = {}  # The file objects of those handlers, by their paths.
        # Each path that a handler has opened or created, and whether it may contain acked records.
        self._paths: dict[str, bool] = {}
        # The stream that each path had when its name was last synced. An inode number would not
        # reveal a rotation, because the new file can reuse the number of a deleted one.
        self._named: dict[str, object] = {}
        self._versions: dict[str, object] = {}  # The state of each found file at its last sync.
        self._error: OSError | None = None  # The error that the next sync() must raise.
        self.pending = False  # Whether sync() may have a file to flush or sync.
        self.is_durable = True  # If this is false, the files are flushed but not synced.

    def add_custom_handler(self, handler: Any) -> None:
        """Record that a custom handler is about to run, and may write any file."""
        if id(handler) not in self._custom:
            if self.is_durable and not self._custom:
                self._writes = linux.thread_writes()
            self._custom[id(handler)], self.pending = handler, True
            if self.is_durable:
                self._appended = self._appended or AppendedFiles()
                self._add_found(handler_files.files_of(handler))  # The handler may close these.

    def _add_found(self, files: list[handler_files.File]) -> None:
        known = set(map(id, self._found.values()))
        for file, _ in files:
            if id(file) not in known and (descriptor := _regular_descriptor(file)) is not None:
                with suppress(FileNotFoundError):  # Another thread has closed the file.
                    self._found[linux.descriptor_path(descriptor)] = file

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
                    _flush(files := handler_files.files_of(handler))
                    if self.is_durable:
                        self._add_found(files)
                streams = {linux.descriptor_path(file) for _, file in self._held}
                found = {path for path, file in self._found.items() if _is_open_at(file, path)}
                _sync_paths(self._paths.keys() - streams - found | self._found.keys() - found)
                for path in found:
                    self._sync_found(path, self._found[path])
                self._sync_streams()
                if self._custom and self.is_durable and self._appended:
                    self._sync_appended(self._appended, streams | found)
        except OSError:
            self._appended = None  # It may list a file whose name has not been synced.
            raise
        finally:
            self.close()

    def _sync_appended(self, files: AppendedFiles, synced: set[str]) -> None:
        """Sync the files in append mode that have changed, except those at the paths `synced`."""
        if self._writes is not None and self._writes == linux.thread_writes():
            return  # The handlers have written no file.
        for descriptor, path, is_new in files.changed():
            try:
                if path not in synced:
                    _sync_descriptor(descriptor, path)
                    if is_new:
                        descriptors.try_sync(os.path.dirname(path))
            except OSError as error:
                if error.errno != errno.EBADF:  # Another thread may have closed the file.
                    raise
        # A handler that has opened a similar path has probably rotated its log. Leave other closed
        # files alone, because reopening one could release the application's lock on it.
        opened = {part for path in self._paths for part in _directory_and_suffix(path)}
        _sync_paths({path for path in files.closed if opened & _directory_and_suffix(path)})

    def _sync_found(self, path: str, file: Any) -> None:
        """Sync a file that was found in a handler's variables, unless it is unchanged."""
        try:
            status = os.fstat(file.fileno())
            version = status.st_ino, status.st_size, status.st_mtime_ns
            is_stream = id(file) in self._streams
            if not is_stream and self._versions.get(path) != version:
                _sync_descriptor(file.fileno(), path)
                self._sync_name(file, path)
                _remember(self._versions, path, version)
        except (ValueError, OSError) as error:
            if isinstance(error, OSError) and error.errno != errno.EBADF:
                raise
            _sync_paths({path})  # Another thread has closed the file.

    def _sync_streams(self) -> None:
        try:
            for stream, file in reversed(self._held):
                link, path = linux.descriptor_link(file), linux.descriptor_path(file)
                if os.fstat(file).st_nlink:
                    self._sync_name(stream, path)
                if _is_open_at(stream, link):
                    _sync_descriptor(stream.fileno(), path)
                else:
                    _sync_path(link)
        finally:
            self._forget_streams()

    def _sync_name(self, stream: object, path: str) -> None:
        """If the stream is new, sync its file's directory and the newest rotated files."""
        if self._named.get(path) is stream:
            return
        # Another process, such as gzip, may have replaced a synced file with a compressed copy.
        # Sync the copy first, because any other sync can make the deletion of the original durable.
        rotated: list[str] = []
        with suppress(FileNotFoundError, PermissionError):
            rotated = line_files.names_of(path)[1 : 2 + len(self._held)]
        for each in rotated:
            _sync_path(each)
        descriptors.try_sync(os.path.dirname(path))
        _remember(self._named, path, stream)

    def _forget_streams(self) -> None:
        self._streams = {}
        while self._held:
            os.close(self._held.pop()[1])

    def close(self) -> None:
        """Forget the files without syncing them."""
        self._custom, self._found, self._paths = {}, {}, {}
        self._error, self.pending = None, False
        self._forget_streams()


def _flush(files: list[handler_files.File]) -> None:
    for file, policy in files:
        try:
            if policy != "never":
                with suppress(ValueError):  # Another thread has closed the file.
                    file.flush()
        except OSError as error:
            if policy == "required":
                error.filename = error.filename or getattr(file, "name", None)
                raise


def _directory_and_suffix(path: str) -> set[str]:
    return {os.path.dirname(path), os.path.splitext(path)[1]}


def _remember(table: dict[str, object], path: str, value: object) -> None:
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


def _sync_path(path: str) -> None:
    """Sync `path` if it is a regular file that this process may read.

    Closing any descriptor of a file releases the process's POSIX locks on it, and SQLite can then
    lose transactions. If the file is locked, the descriptor is kept until a later call.
    """
    if not os.path.isfile(path):
        return
    with suppress(FileNotFoundError, PermissionError):
        status = os.stat(path)
        key = status.st_dev, status.st_ino
        if (file := _locked.get(key)) is None or file.lost:
            file = _locked[key] = descriptors.Descriptor(os.open(path, os.O_RDONLY), path)
        try:
            _sync_descriptor(file.fileno(), path)
        finally:
            # A Descriptor closes itself when its last reference is dropped.
            for key, each in list(_locked.items()):
                if each.lost or not linux.is_locked(each.fileno(), 0, 0):
                    _locked.pop(key, None)


def _sync_descriptor(descriptor: int, path: str) -> None:
    try:
        os.fdatasync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EROFS, errno.ENOTSUP):  # It cannot be synced.
            raise OSError(error.errno, error.strerror, path) from error
