"""Keep the output of acked jobs from being lost in a worker's buffers.

After every successful job, the worker flushes stdout to the operating system. It also flushes each
regular file and named pipe that was opened with open(), even if it was opened before the job. The
worker writes the remaining output when it exits.

`multiprocessing` ends a forked process with `os._exit()`, which skips the cleanup of a normal exit.
This module therefore performs that cleanup, but only for the worker's own objects. Finalizing the
whole interpreter would also close connections and delete files that belong to the supervisor.
"""

import atexit
import builtins
import contextlib
import errno
import functools
import gc
import io
import logging
import multiprocessing.util
import operator
import os
import stat
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterable
from types import AsyncGeneratorType, CoroutineType, FunctionType, GeneratorType, ModuleType
from typing import Any, TypeGuard

from mpqueue._native import has_value
from mpqueue._pool import held_output, stray_errors
from mpqueue._pool.deleted_files import DeletionCheck
from mpqueue._pool.heap import NewObjects, RepeatedSearch, find_instances
from mpqueue._pool.truncated_files import TruncationWatch, is_truncating
from mpqueue._util import compressed, linux, readiness
from mpqueue.exceptions import Reject

_BUFFERED = (io.BufferedWriter, io.BufferedRandom)
_BINARY = (*_BUFFERED, io.FileIO)
_WRAPPERS = (*_BUFFERED, io.TextIOWrapper)
# The C base class of file objects. isinstance() with this class runs no Python code.
_FILE: Any = io.IOBase.__base__
_COMPRESSORS = ("gzip", "bz2", "lzma", "compression")
# The modules whose file objects are "stateful": they keep part of the file's data in memory and
# write it when they are closed, so only one process can write such a file.
_STATEFUL = frozenset({*_COMPRESSORS, "zipfile", "tarfile", "shelve", "zstandard", "zstd"})
_STANDARD = sys.stdlib_module_names | {""}
_RUNNING = {
    id(GeneratorType): "gi_running",
    id(CoroutineType): "cr_running",
    id(AsyncGeneratorType): "ag_running",
}
_WRITE_METHODS = ("write", "_writecheck", "addfile", "__setitem__", "__delitem__")

# prevent_freezing() disables gc.freeze() in a worker. Save the real function, because after_fork()
# must still call it if a job in that worker starts a pool of its own.
_freeze = gc.freeze

Files = list["weakref.ref[Any]"]

_used_streams: dict[int, Any] = {}
"""The supervisor's pipes and sockets that this worker has written to, by object ID."""


def _find_files(wanted: Callable[[Any], bool]) -> list[Any]:
    """Search the heap for the open, writable file objects for which `wanted` returns true.

    A forked worker does not find the files that it inherited, because it has called gc.freeze().
    """
    found = []
    for file in [each for each in gc.get_objects() if issubclass(type(each), _FILE)]:
        with contextlib.suppress(Exception):  # The object may be closed, detached or incomplete.
            if wanted(file) and not file.closed and file.writable():
                found.append(file)
    return found


def _is_plain(file: Any) -> bool:
    """Return whether `file` is a FileIO object, with or without the wrappers that open() adds."""
    binary = file.buffer if issubclass(type(file), io.TextIOWrapper) else file
    return type(binary.raw if issubclass(type(binary), _BUFFERED) else binary) is io.FileIO


def _is_regular(file: Any) -> bool:
    return _is_plain(file) and stat.S_ISREG(os.fstat(file.fileno()).st_mode)


def _may_be_nonblocking(file: Any) -> bool:
    """Return whether `file` is non-blocking, is a socket, or is a pipe on stdout.

    Any process that shares a socket or a pipe can make it non-blocking later, as Node.js does.
    """
    if not _is_plain(file):
        return False
    mode = os.fstat(descriptor := file.fileno()).st_mode
    is_shared = stat.S_ISSOCK(mode) or (descriptor == 1 and stat.S_ISFIFO(mode))
    return is_shared or not os.get_blocking(descriptor)


def _is_output(file: Any) -> bool:
    """Return whether `file` writes to a regular file, a named pipe or stdout.

    Other pipes and sockets are excluded. They often belong to a library or a subprocess, and
    flushing them could block.
    """
    return _is_plain(file) and (_is_output_descriptor(file.fileno()) or _is_named_pipe(file))


def _is_named_pipe(file: Any) -> bool:
    return _is_stream(file) and not isinstance(file.name, int)


def _is_output_descriptor(descriptor: int) -> bool:
    found = os.fstat(descriptor)
    return stat.S_ISREG(found.st_mode) or os.path.samestat(found, os.fstat(1))


def output_files() -> Files:
    """Return this process's file objects that write to a regular file, a named pipe or stdout."""
    return [weakref.ref(file) for file in _find_files(_is_output)]


def truncated_files() -> Files:
    """Return the open, raw files that were opened by name with mode "w"."""
    return list(map(weakref.ref, _find_files(is_truncating)))


def _may_buffer(kind: type) -> bool:
    is_file = issubclass(kind, _WRAPPERS) or bool(compressed.format_of(kind))
    return is_file or held_output.may_hold_output(kind)


def _compressed_files(candidates: Iterable[Any]) -> Files:
    """Return the compressed output files among `candidates`, including buffering wrappers of them.

    A wrapper, such as a TextIOWrapper, comes before the file that it wraps.
    """
    found = []
    for file in {id(each): each for each in candidates}.values():
        with contextlib.suppress(Exception):  # The object may be closed, detached or incomplete.
            descriptor = compressed.descriptor_of((layers := _layers(file))[-1])
            if descriptor and _is_output_descriptor(descriptor) and os.fstat(descriptor).st_nlink:
                found.append((len(layers), weakref.ref(file)))
    return [reference for _, reference in sorted(found, key=lambda each: -each[0])]


class _RecordingOpen:
    """A replacement for open() that records the opened files, so that they can be flushed.

    It is a callable object because, like the built-in, it must not become a bound method when it is
    stored in a class.
    """

    def __init__(self, record: Callable[[Any], None]) -> None:
        self._open, self._record = builtins.open, record
        functools.update_wrapper(self, self._open)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        file = self._open(*args, **kwargs)
        if type(file) is not io.BufferedReader:
            self._record(file)
        return file

    def __reduce__(self) -> str:
        return "open"


class OpenFiles:
    """The regular files, named pipes and wrappers of stdout that a worker has open for writing.

    Searching the heap after every job would be too slow, so open() is wrapped to record new files.
    Creating an instance replaces open() throughout the process, and installs hooks that detect
    write errors on stdout, stderr and discarded files. These changes are never undone.

    `inherited` lists the files that the supervisor had open before the fork. `preloaded` lists the
    files that a fork server had opened with mode "w".
    """

    def __init__(self, inherited: Files, preloaded: Files) -> None:
        self._files = inherited + output_files()
        self._new: Files = []
        self._stdout = getattr(sys.stdout, "buffer", None)
        # The highest reference count that each binary file has had at the end of a job. A higher
        # count suggests that a job has wrapped the file, for example in a TextIOWrapper, whose
        # buffer must then be flushed too.
        self._references: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        # The reference counts of `_stdout` and `_files` at the end of the previous job.
        self._last_counts: list[int] = []
        self._new_objects = NewObjects()
        self._compressed: Files = []
        self._positions: weakref.WeakKeyDictionary[Any, float] = weakref.WeakKeyDictionary()
        # The thread that opened each buffered binary output file, by descriptor.
        self._openers: dict[int, threading.Thread] = {}
        self._flushes = 0
        self._holders: Files = []  # The subprocesses and shelves.
        self.at_risk = ""
        """How a crash after the last flush() would lose output, or "". See `held_output`."""
        self.truncations = TruncationWatch()
        # A preloaded file was truncated only once, and all workers share its offset.
        for reference in set(truncated_files()) - set(preloaded):
            self.truncations.add(reference())
        self._deletions = DeletionCheck()
        for reference in self._files:
            _watch(reference())
            self._watch_deletion(reference())
        for stream in (sys.__stdout__, sys.__stderr__):
            with contextlib.suppress(OSError, ValueError):  # The stream was closed or detached.
                # Replace the write() method of stdout and stderr in two cases:
                # - The stream is a regular file or is unbuffered. A failed write may then leave no
                #   data for a later flush to fail on, so the error must be flagged when it occurs.
                # - The stream may be non-blocking. Writes must then wait while it is full.
                # A buffered, blocking pipe needs no replacement. Unwritten data stays in its
                # buffer, so the next flush raises the error again.
                unbuffered = type(getattr(stream, "buffer", None)) is io.FileIO
                if _is_regular(stream) or unbuffered or _may_be_nonblocking(stream):
                    raw = _layers(stream)[-1]
                    raw.write = functools.partial(_write_standard_stream, raw, unbuffered)
        original, recording = builtins.open, _RecordingOpen(self._record)
        # Some modules, such as tarfile, keep their own reference to open(), so replace it there
        # too. has_value() finds those modules without changing the reference counts of their
        # globals. In a forked worker, each such change would force the kernel to copy a memory
        # page.
        for name, module in list(sys.modules.items()):
            if name != "_io" and type(module) is ModuleType and has_value(vars(module), original):
                names = [key for key, value in vars(module).copy().items() if value is original]
                vars(module).update(dict.fromkeys(names, recording))

    def _record(self, file: Any) -> None:
        self._new.append(weakref.ref(file))
        if type(file) in _BUFFERED:
            self._openers[file.fileno()] = threading.current_thread()
        _watch(file)
        self._watch_deletion(file)
        self.truncations.add(_layers(file)[-1])

    def _watch_deletion(self, file: Any) -> None:
        with contextlib.suppress(AttributeError, OSError, ValueError):  # The file was closed.
            self._deletions.add(_layers(file)[-1])

    def flush(self) -> None:
        """Flush stdout and all tracked files.

        Raise OSError if a file other than stderr cannot be written, or if the job wrote to a
        deleted file. Raise Reject if the job wrote to a compressed file or archive and left it
        open, because such a file is unreadable until it is closed.
        """
        self._flushes += 1
        linux.flush_c_stdout()
        if self._new:
            self._last_counts = []
            self._files = [each for each in self._files if _needs_flush(each())]
            while self._new:
                if _needs_flush((reference := self._new.pop())()):
                    self._files.append(reference)
        # Searching the heap can be slow, so search for wrappers such as TextIOWrapper only at
        # startup, after the first job, and after a job that may have wrapped a binary file.
        if self._has_new_references() or self._flushes <= 2:
            self._find_wrappers()
        risks = (held_output.describe(reference()) for reference in self._holders)
        self.at_risk = next(filter(None, risks), "") if self._holders else ""
        unreadable = self._changed_compressed_files() if self._compressed else []
        if unreadable:
            # Collect garbage to close the archives that the job has discarded. Keep the underlying
            # files alive meanwhile, or one could be closed before the archive that writes to it.
            pinned = [reference() for reference in self._files]
            gc.collect()
            del pinned
        opened: list[Any] = [sys.stdout, *map(operator.call, self._files)]
        while _used_streams:
            opened.append(_used_streams.popitem()[1])
        for file in opened:
            try:
                file.flush()
            except AttributeError, ValueError:  # The file was collected, closed or detached.
                continue
            except OSError as error:
                # A failure of stderr does not fail the job. If it persists, finalize() reports it.
                if file in _layers(sys.__stderr__):
                    continue
                if isinstance(name := getattr(file, "name", None), str):
                    error.filename = name
                raise
        if self._deletions.find():
            # The deleted file may be a scratch file that only a reference cycle keeps open, so
            # collect garbage and check again. The first collection closes discarded archives while
            # the list `opened` keeps their underlying files alive. The second collection closes
            # those files.
            gc.collect()
            del opened, file
            gc.collect()
            if path := self._deletions.find():
                raise OSError(errno.ESTALE, "the job wrote to a file that was deleted", path)
        for reference in unreadable:
            if descriptor := compressed.descriptor_of(reference()):
                raise Reject(
                    "the job wrote to a file that is unreadable until it is closed, so a crash "
                    "would lose the data; write a separate file in each job and close it, or use "
                    f"an uncompressed file: {linux.descriptor_path(descriptor)}"
                )

    def _has_new_references(self) -> bool:
        """Return whether a binary file is new or has a higher reference count than ever before.

        A higher count suggests that a job has wrapped the file in an object with its own buffer,
        such as a TextIOWrapper. The caller then searches the heap for that object. The counts are
        saved, so each increase is reported only once.
        """
        files = [self._stdout, *map(operator.call, self._files)]
        if (counts := list(map(sys.getrefcount, files))) == self._last_counts:
            return False
        self._last_counts, grown = counts, False
        for file in files:
            if type(file) in _BINARY and sys.getrefcount(file) > self._references.get(file, 0):
                self._references[file], grown = sys.getrefcount(file), True
        return grown

    def _find_wrappers(self) -> None:
        """Track the buffering objects that were created without open(), such as a TextIOWrapper."""
        found = find_instances(_may_buffer, self._new_objects.take())
        known = {id(reference()) for reference in self._files}
        new = (file for file in found if id(file) not in known and _needs_flush(file))
        self._files += map(weakref.ref, new)
        self._compressed = _compressed_files([*map(operator.call, self._compressed), *found])
        holders = [*map(operator.call, self._holders), *found]
        by_id = {id(each): each for each in holders if held_output.may_hold_output(type(each))}
        self._holders = list(map(weakref.ref, by_id.values()))

    def lasting_error(self) -> OSError | None:
        """Flush the files after a failed job. Return an error that later jobs would get, or None.

        If the flush fails, collect garbage to close the files that only the failed job used, and
        flush again. Only an OSError from that second flush is returned.
        """
        with contextlib.suppress(Exception):
            self.flush()
            return None
        gc.collect()
        with contextlib.suppress(Exception):
            try:
                self.flush()
            except OSError as error:
                return error
        return None

    def _changed_compressed_files(self) -> Files:
        """Return the open compressed files that were written to since the last call.

        A file is skipped if it was opened by a background thread that is still running. The text
        and buffering layers of the other files are flushed. If any compressed file is open,
        `at_risk` names one of them.
        """
        changed = []
        for reference in self._compressed:
            file: Any = reference()
            with contextlib.suppress(AttributeError, ValueError):  # The file was closed.
                if not (descriptor := compressed.descriptor_of(_layers(file)[-1])):
                    continue
                self.at_risk = (
                    f"without closing {linux.descriptor_path(descriptor)}, so that file may be "
                    "incomplete; close a compressed file before the handler returns"
                )
                # Skip a file that was opened by a background thread that is still running. That
                # thread's work may be unrelated to the job, such as compressing a rotated log.
                opener = self._openers.get(descriptor)
                if opener is not threading.main_thread() and opener in threading.enumerate():
                    continue
                if type(file) in _WRAPPERS:
                    file.flush()
                elif (position := compressed.position(file)) != self._positions.get(file, 0):
                    self._positions[file] = position
                    changed.append(reference)
        return changed


def _write_standard_stream(raw: io.FileIO, unbuffered: bool, data: Any) -> int:
    """Write `data` to `raw`, which is the raw file object of stdout or stderr.

    If the write fails, set a flag on the exception so that is_stream_error() recognizes it.

    An unbuffered or large write bypasses the buffer. If such a write fails, a later flush has
    nothing to write and succeeds. Only the flag on the exception then shows that the stream is
    broken.
    """
    try:
        if not unbuffered and os.get_blocking(raw.fileno()):
            # A single write is enough, because after a partial write the buffering layer writes the
            # rest.
            return io.FileIO.write(raw, data)
        # A signal or a full stream can cause a partial write, and print() would discard the rest.
        rest = whole = memoryview(data).cast("B")
        while rest := rest[io.FileIO.write(raw, rest) or 0 :]:
            readiness.writable(raw)
        return len(whole)
    except OSError as error:
        # Do not flag an error without an error number, such as a TimeoutError from a signal
        # handler.
        if error.errno:
            error.filename, vars(error)["_mpqueue_from_stream"] = raw.name, True
        raise


def is_stream_error(error: BaseException) -> TypeGuard[OSError]:
    """Return whether `error` was raised by a write to the file behind stdout or stderr."""
    return "_mpqueue_from_stream" in vars(error)


def _watch(file: Any) -> None:
    """Install a hook that records write errors if `file` is discarded without being closed.

    Python closes a discarded file, but ignores any error in writing its buffered data. Before
    Python closes the file, it calls the raw file's `_dealloc_warn()` to issue a ResourceWarning.
    This function replaces `_dealloc_warn()` with the hook. The hook holds no reference to the file,
    so it does not delay the file's garbage collection.
    """
    if (raw := _raw_of(file)) is not None:
        raw._dealloc_warn = _before_implicit_close


def _before_implicit_close(file: Any) -> None:
    raw = _raw_of(file)
    # The application has wrapped the file in an object that open() does not create.
    if raw is None:
        return
    if _is_regular(raw):
        _record_errors(raw)
    type(raw)._dealloc_warn(raw, file)


def _record_errors(file: Any) -> None:
    """Make the job fail if writing `file` fails while a finalizer is closing it."""
    path, reference = getattr(file, "name", None), weakref.ref(file)

    def call(method: Callable[..., Any], *args: Any) -> Any:
        try:
            return method(reference(), *args)
        except OSError as error:
            stray_errors.collect_write_error(error, path, certain=type(reference()) is io.FileIO)
            raise

    for name in {"write", "flush", "close"} - vars(file).keys():
        setattr(file, name, functools.partial(call, getattr(type(file), name)))


def _raw_of(file: Any) -> Any:
    """Return the FileIO object below a buffered, writable file, or None for any other object."""
    with contextlib.suppress(ValueError):  # The file was detached.
        binary = file.buffer if isinstance(file, io.TextIOWrapper) else file
        if isinstance(binary, _BUFFERED) and type(binary.raw) is io.FileIO:
            return binary.raw
    return None


def _needs_flush(file: Any) -> bool:
    try:
        return _is_output(file) and file.writable()
    except OSError, ValueError:  # The file was closed or detached.
        return False


def _is_stateful(kind: type) -> bool:
    """Return whether `kind` is a class for compressed files, archives or shelves."""
    modules = (str(base.__module__).partition(".")[0] for base in kind.__mro__)
    return hasattr(kind, "close") and not _STATEFUL.isdisjoint(modules)


def _layers(file: Any) -> list[Any]:
    """Return `file` and the objects below its text and buffering layers, outermost first."""
    if type(file) not in _WRAPPERS:
        return [file]
    return [file, *_layers(file.buffer if type(file) is io.TextIOWrapper else file.raw)]


def _disown(file: Any) -> None:
    """Make a compressed file, archive or shelf that a worker inherited refuse all writes.

    If `file` wraps another file object, the caller must have passed the wrapped object to this
    function first.
    """
    kind, name = type(file), type(_layers(file)[-1]).__name__

    def refuse(*args: Any, **kwargs: Any) -> None:
        raise OSError(
            f"cannot write to a {name} that was opened before the worker was forked, "
            "because the data would be lost; open a file for each worker in the initializer"
        )

    methods: dict[str, Any] = {each: refuse for each in _WRITE_METHODS if hasattr(kind, each)}
    # Make flush() and close() do nothing. In the worker's copy of the file object, they would write
    # the supervisor's pending data a second time.
    methods |= dict.fromkeys(("flush", "close"), lambda *args: None)
    if kind not in _WRAPPERS:
        file.__class__ = type(name, (kind,), {"__slots__": (), **methods})
        return
    if kind is io.TextIOWrapper and getattr(file.buffer.write, "__name__", "") == "refuse":
        # A csv.writer keeps a reference to the file's original write() method, so it bypasses
        # refuse(). Turn off the text buffering, so that such a write reaches the wrapped file
        # object and is refused there.
        with contextlib.suppress(OSError):
            file.flush()  # The write fails, which discards the text inherited from the supervisor.
        file.reconfigure(write_through=True)
    vars(file).update(methods)


def _is_stream(file: Any) -> bool:
    """Return whether `file` buffers writes to a pipe or socket other than stdout and stderr."""
    if type(file) not in _WRAPPERS or not file.writable() or file.fileno() <= 2:
        return False
    return stat.S_IFMT(os.fstat(file.fileno()).st_mode) in (stat.S_IFIFO, stat.S_IFSOCK)


def _write_stream(file: Any, data: Any) -> Any:
    """Write to an inherited pipe or socket, and have it flushed when the job ends.

    An inherited stream that the worker has not written to is never flushed. A thread of the
    supervisor may have held its lock when the worker was forked, and a flush would then hang.
    """
    written = type(file).write(file, data)
    _used_streams[id(file)] = file
    return written


def file_search() -> RepeatedSearch:
    """Return a RepeatedSearch whose find() method lists the file objects in this process.

    The list includes compressed files, archives and shelves. The supervisor creates one
    RepeatedSearch and passes it to every call of before_fork(). The RepeatedSearch remembers its
    results, so later calls can usually avoid examining the whole heap.
    """
    return RepeatedSearch(lambda kind: issubclass(kind, _FILE) or _is_stateful(kind))


def before_fork(files: RepeatedSearch) -> tuple[Files, list[Any]]:
    """Flush the supervisor's buffered output files, so that a worker inherits empty buffers.

    Return two lists. The first has the files that were flushed successfully. The second has the
    pipes, sockets, compressed files, archives and shelves, and must be passed to `after_fork()`.
    Errors are ignored.

    This function also calls gc.unfreeze(), so that frozen file objects are found too.
    """
    # The search below would miss the files that gc.freeze() has hidden. The worker calls
    # gc.freeze() again after the fork.
    gc.unfreeze()
    with contextlib.suppress(OSError):
        linux.flush_c_stdout()
    flushed, shared = [], []
    for file in files.find():
        with contextlib.suppress(Exception):  # The object may be closed, detached or incomplete.
            if _is_stateful(type(_layers(file)[-1])):
                shared.append(file)
            elif _needs_flush(file) and not _is_named_pipe(file):
                file.flush()
                flushed.append(weakref.ref(file))
            elif _is_stream(file):
                shared.append(file)
                # Flush only if there is space, so as not to wait for the reader of a full pipe.
                if readiness.writable(file, timeout=0):
                    file.flush()
    return flushed, sorted(shared, key=lambda file: len(_layers(file)))


def after_fork(shared: list[Any]) -> None:
    """Keep a forked worker from cleaning up the supervisor's objects and threads when it exits.

    The supervisor's exit functions are unregistered too. `shared` lists the inherited files that
    need special care: pipes and sockets are flushed only if the worker writes to them, and
    compressed files, archives and shelves refuse writes.
    """
    _freeze()
    # In the child, the thread that ran the pool has become the main thread. Clear its daemon flag,
    # because new threads would inherit it. The thread may also have belonged to a
    # ThreadPoolExecutor. Clear the registry of executor threads, so that the worker does not
    # try to join the supervisor's threads at exit.
    threading.current_thread()._daemonic = False  # type: ignore[attr-defined]
    if executors := sys.modules.get("concurrent.futures.thread"):
        executors._threads_queues.clear()
    for file in shared:
        # Skip a file whose methods cannot be replaced because its class is written in C, and a file
        # that is closed or detached.
        with contextlib.suppress(AttributeError, TypeError, ValueError):
            if _is_stateful(type(_layers(file)[-1])):
                _disown(file)
            else:
                file.write = functools.partial(_write_stream, file)
    atexit._clear()
    finalizer: Any = weakref.finalize
    for inherited in list(finalizer._registry):
        inherited.atexit = False
    finalizer._registered_with_atexit = False
    atexit.register(logging.shutdown)
    atexit.register(multiprocessing.util._exit_function)  # type: ignore[attr-defined]


def prevent_freezing(forked: bool) -> None:
    """Disable gc.freeze(), because a frozen file object would never be found and flushed.

    Unless the worker was `forked`, also unfreeze the objects that are already frozen.
    """
    if not forked:
        # The application's main module is already imported, and may have called gc.freeze().
        gc.unfreeze()
    gc.freeze = lambda: None


def finalize(inherited: Files, needed: object) -> list[str]:
    """Wait for threads, run the exit functions and write out all files, as a normal exit does.

    `inherited` lists the buffered files that were open before the fork. `needed` is an object that
    the caller will still use, so neither it nor the objects that it refers to are finalized. Return
    a description of each step that failed.
    """
    # Flush regular files first, because the worker is killed if a later step takes too long.
    failures = _flush_each(_find_files(_is_regular))
    threading._shutdown()  # type: ignore[attr-defined]
    failures += _run_exit_functions()
    failures += _run_finalizers(needed)
    failures += _flush_each(filter(None, (reference() for reference in inherited)))
    failures += _flush_each(list(_used_streams.values()))
    try:
        linux.flush_c_stdout()
    except OSError as error:
        failures.append(f"it could not flush stdout: {error.strerror}")
    return list(dict.fromkeys(failures))


def _run_finalizers(needed: object) -> list[str]:
    """Run the finalizers of the worker's objects, and then flush the worker's files.

    An object is finalized before the objects that it refers to, because it may still need them. The
    caller will still use the object `needed` and stderr, so those two and the objects that they
    refer to are not finalized. Return a description of each failure instead of raising it.
    """
    seen: set[int] = set()
    _inner_first([needed, sys.stderr], seen)
    found = find_instances(lambda kind: hasattr(kind, "__del__"))
    # The loop below finalizes each object before the objects that it refers to. The two sorts
    # decide the remaining cases. The first sort is for reference cycles, in which the object that
    # is earliest in `found` is finalized first. A GzipFile is in a cycle with its buffers and must
    # be closed before them, so move buffers and other private objects to the end.
    found.sort(key=lambda each: type(each).__module__ == "_io" or type(each).__name__[:1] == "_")
    # The second sort is for objects that do not refer to each other. Among those, the one that is
    # last in `found` is finalized first. Move the application's objects to the very end, so that
    # their finalizers run while the files and connections in global variables are still open.
    found.sort(key=lambda each: not isinstance(each, _FILE) and _package(each) not in _STANDARD)
    own, ordered, failures = set(map(id, found)), _inner_first(found, seen), []
    for each in reversed(ordered):
        if id(each) not in own or _is_running(each):
            continue
        try:
            if not isinstance(each, _FILE):
                _call_finalizer(each)
                continue
            with contextlib.suppress(AttributeError, ValueError):  # The file is already closed.
                if not _is_plain(each) and each.writable():
                    each.close()  # Unlike the file's finalizer, close() raises on a write error.
        except OSError as error:
            name = getattr(each, "name", type(each).__name__)
            failures.append(f"it could not close {name!r}: {error}")
        except Exception as error:
            traceback.print_exc()
            # The finalizers of asyncio raise if their loop is closed, and a warning filter can turn
            # a ResourceWarning into an exception. Neither means that data was lost.
            if _package(each) != "asyncio" and not isinstance(error, Warning):
                kind = type(each).__name__
                failures.append(f"the finalizer of {kind} raised {type(error).__name__}")
    failures += _flush_each(_find_files(_is_plain))
    return failures


def _call_finalizer(each: Any) -> None:
    """Run an object's finalizer, and raise its exception.

    Unlike a direct call of `__del__()`, this function marks the object as finalized. The
    interpreter can therefore still free all objects at exit without running a finalizer twice.
    Freeing them matters because some objects of C extensions, such as `dbm` databases, are closed
    only when they are freed.
    """
    import ctypes

    errors: list[Any] = []
    call = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_CallFinalizer", ctypes.pythonapi))
    previous, sys.unraisablehook = sys.unraisablehook, lambda event: errors.append(event.exc_value)
    try:
        call(ctypes.py_object(each))
    finally:
        sys.unraisablehook = previous
    if errors:
        raise errors[0]


def _package(each: Any) -> str:
    """Return the package that defines an object's `__del__()`, or "" if that method is in C."""
    return (getattr(type(each).__del__, "__module__", None) or "").partition(".")[0]


def _is_running(each: Any) -> bool:
    """Return whether `each` is a generator or coroutine that a daemon thread is executing."""
    flag = _RUNNING.get(id(type(each)))
    return flag is not None and getattr(each, flag)


def _inner_first(roots: list[Any], seen: set[int]) -> list[Any]:
    """Return a list of the objects that are reachable from `roots`.

    Each object appears in the list after the objects that it refers to. In a reference cycle, the
    object that the search reaches first appears last. The search skips classes, modules, functions
    and objects whose id() is in `seen`. It adds the id() of each returned object to `seen`.
    """
    ordered, stack = [], [(each, False) for each in reversed(roots)]
    while stack:
        each, expanded = stack.pop()
        if expanded:
            ordered.append(each)
        elif id(each) not in seen and not issubclass(type(each), (type, ModuleType, FunctionType)):
            seen.add(id(each))
            stack.append((each, True))
            stack += [(used, False) for used in gc.get_referents(each) if gc.is_tracked(used)]
    return ordered


def _run_exit_functions() -> list[str]:
    failures, previous = [], sys.unraisablehook

    def record(event: Any) -> None:
        if "atexit" in (event.err_msg or ""):
            failures.append(f"an atexit function raised {event.exc_type.__name__}")
        previous(event)

    sys.unraisablehook = record
    atexit._run_exitfuncs()
    return failures


def _flush_each(files: Iterable[Any]) -> list[str]:
    failures = []
    for file in files:
        try:
            file.flush()
        except ValueError:  # The file has been closed.
            continue
        except Exception as error:
            failures.append(f"it could not flush {getattr(file, 'name', file)!r}: {error}")
    return failures
