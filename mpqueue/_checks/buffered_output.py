"""Flush the files that the work on an item has written to, before the item is acked.

After `file.write(line)` or `print(line)`, the line is normally still in the process's buffer. If
the item were acked and the process then killed, both the item and the line would be lost.

Python has no list of open files, so this module finds them in the source code. An *output* is the
dotted name of an object that the code writes to, such as "self.log" for `self.log.write(line)`.

Flushing every open file would be simpler, but is unsafe. A forked consumer would also flush the
buffers that it inherited from its parent, and the parent's data would be written twice.

Making stdout line-buffered is unsafe too. A signal handler that prints would then often raise
RuntimeError, because it can interrupt the flush of another print() call.
"""

import _csv
import ast
import errno
import gc
import io
import os
import stat
import sys
import threading
from collections.abc import Iterable
from contextlib import suppress
from types import CodeType, FrameType
from typing import Any
from weakref import WeakKeyDictionary

from mpqueue._checks import source
from mpqueue._checks.call_stack import frame_of
from mpqueue._util import descriptors, linux, readiness

_METHODS = frozenset({"write", "writelines", "writerow", "writerows"})
# The calls whose first argument is a file, as in csv.writer(file) and pandas' frame.to_csv(file).
_FILE_FIRST = frozenset({"writer", "DictWriter", "to_csv", "to_json"})
# The calls whose second argument is a file, as in json.dump(value, file), and its keywords.
_FILE_SECOND = frozenset({"dump", "safe_dump", "pprint", "pp", "copyfileobj"})
_FILE_KEYWORDS = "fp", "file", "stream", "fdst"
# The wrappers of a file, as (module, class, attribute with the wrapped object).
_WRAPPERS = (
    ("csv", "DictWriter", "writer"),
    ("tempfile", "_TemporaryFileWrapper", "file"),
    ("codecs", "StreamReaderWriter", "stream"),
    ("tarfile", "TarFile", "fileobj"),
)
_ASYNC_WRAPPERS = (
    ("aiofiles.threadpool.binary", "AsyncBufferedIOBase", "_file"),
    ("aiofiles.threadpool.binary", "AsyncBufferedReader", "_file"),
    ("aiofiles.threadpool.text", "AsyncTextIOWrapper", "_file"),
    ("anyio", "AsyncFile", "_fp"),
    ("trio._file_io", "AsyncIOWrapper", "_wrapped"),
)
# The name that stands for the destination of a plain print(). No variable can have this name.
STDOUT = "<stdout>"
# This name is used instead after print(flush=True). Stdout then needs only the check for deletion.
FLUSHED_STDOUT = "<flushed stdout>"
# The dotted name of a file gets this suffix, as in "self.log?", if the application catches and
# ignores its write errors. A failure to flush such a file does not prevent the ack.
OPTIONAL = "?"

# Concurrent flushes of a text file could reorder its data, so each file has a lock.
_locks: WeakKeyDictionary[Any, threading.RLock] = WeakKeyDictionary()
os.register_at_fork(after_in_child=_locks.clear)
# Each file's offset at its last check for deletion, or None if the file needs no further check.
_offsets: WeakKeyDictionary[Any, int | None] = WeakKeyDictionary()


def output_of(call: ast.Call) -> ast.AST | None:
    """Return the expression that a call writes to, such as `log` in `log.write(line)`, or None."""
    name, options = source.called_name(call), {each.arg: each.value for each in call.keywords}
    target = None
    if name in _METHODS:
        target = getattr(call.func, "value", None)
    elif name in _FILE_SECOND:
        named = [options[each] for each in _FILE_KEYWORDS if each in options]
        default = [ast.Name(STDOUT)] if name in ("pprint", "pp") else []
        target = next(iter(call.args[1:] + named + default), None)
    elif name in _FILE_FIRST and call.args:
        target = call.args[0]
    elif name == "print" and isinstance(call.func, ast.Name):
        flushes = getattr(options.get("flush"), "value", None) is True
        target = options.get("file", ast.Name(FLUSHED_STDOUT if flushes else STDOUT))
    if isinstance(target, ast.Attribute) and target.attr == "buffer":
        target = target.value
    # Ignore stderr, because Python flushes it after every line.
    return None if source.dotted_name(target) == "sys.stderr" else target


def may_be_file(frame: FrameType, output: str) -> bool:
    """Return whether the dotted name `output` needs `flush()`, or has no value yet."""
    if (file := _file_of(value := _value_of(frame, output))) is None:
        return value is None
    is_unbuffered = type(getattr(file, "buffer", None)) is io.FileIO and file.write_through
    is_flushed = is_unbuffered or output.startswith(FLUSHED_STDOUT)
    return not is_flushed or _is_deletable(file)


def is_file(value: object) -> bool:
    """Return whether `value` is a writable file from open(), or a wrapper of one."""
    return _file_of(value) is not None


def flush_in_caller(code: CodeType, outputs: Iterable[str]) -> None:
    """Like flush(), but look up `outputs` in the innermost running call of `code`, if any."""
    if frame := frame_of(code):
        flush(frame, outputs)


def _value_of(frame: FrameType, output: str) -> object:
    name = output.removesuffix(OPTIONAL)
    return sys.stdout if name in (STDOUT, FLUSHED_STDOUT) else source.look_up(frame, name)


def _file_of(value: Any) -> Any:
    """Return the writable file that `value` is or writes to, or None. The file may be closed."""
    for module, kind, attribute in _WRAPPERS:
        if type(value) is getattr(sys.modules.get(module), kind, None):
            return _file_of(vars(value).get(attribute))
    for module, kind, attribute in _ASYNC_WRAPPERS:
        if type(value) is getattr(sys.modules.get(module), kind, None):
            # Ignore an unseekable file, such as a pipe. Flushing it could block the event loop, and
            # deadlock if the pipe's reader is a task in that loop.
            file = _file_of(vars(value).get(attribute))
            return file if file and (file.closed or file.seekable()) else None
    if type(value) is _csv.Writer:
        # A CSV writer has no attribute for its file. It does hold the file's bound write() method,
        # so find the file through that method.
        methods = (getattr(each, "__wrapped__", each) for each in gc.get_referents(value))
        return next(filter(None, (_file_of(getattr(x, "__self__", None)) for x in methods)), None)
    with suppress(ValueError):  # The file was detached.
        binary = value.buffer if type(value) is io.TextIOWrapper else value
        # Compare by identity, because `in` could call a metaclass's __eq__().
        is_buffered = type(binary) is io.BufferedWriter or type(binary) is io.BufferedRandom
        raw = binary.raw if is_buffered else binary
        if type(raw) is io.FileIO and (is_buffered or raw.writable()):
            return value
    return None


def flush(frame: FrameType, outputs: Iterable[str]) -> None:
    """Flush the files that the dotted names in `outputs` refer to in `frame`.

    Raise OSError if a flush fails or a file was deleted, unless the name has the suffix OPTIONAL.
    """
    for output in outputs:
        ignored = [OSError] if output.endswith(OPTIONAL) else []
        if file := _file_of(_value_of(frame, output)):
            lock = _locks.get(file) or _locks.setdefault(file, threading.RLock())
            # ValueError means that the file was closed, which has flushed it.
            with suppress(ValueError, *ignored), lock:
                if not output.startswith(FLUSHED_STDOUT):
                    _flush_completely(file)
                _refuse_deleted(file)


def _is_deletable(file: Any) -> bool:
    """Return whether `file` is a regular file that does not also receive stderr.

    A file that receives stderr is a log, and a failure to log must not fail an item.
    """
    try:
        descriptor = file.fileno()
        return stat.S_ISREG(os.fstat(descriptor).st_mode) and not os.path.sameopenfile(
            descriptor, 2
        )
    except OSError, ValueError:  # The file or stderr is closed.
        return False


def _refuse_deleted(file: Any) -> None:
    """Raise OSError if `file` was written to since the last call, and nothing can read that data.

    The first call checks only stdout. Another new file may be a scratch file that the work deleted.
    """
    if (before := _offsets.get(file, -1)) is None:
        return
    try:
        offset = os.lseek(descriptor := file.fileno(), 0, os.SEEK_CUR)
        is_written = offset != before if before >= 0 else offset and file is sys.__stdout__
        if not is_written or os.fstat(descriptor).st_nlink:
            _offsets[file] = offset
            return
        is_lost = _is_deletable(file) and descriptors.needs_name(descriptor)
    except OSError:  # The file is not seekable, or the application has closed its descriptor.
        is_lost = False
    if not is_lost:
        _offsets[file] = None
        return
    path = linux.descriptor_path(descriptor).removesuffix(" (deleted)")
    raise OSError(
        errno.ESTALE,
        f"{path}: this output file was deleted, so the item was not acked; reopen the file, or "
        "restart the program",
    )


def _flush_completely(file: Any) -> None:
    while True:
        try:
            file.flush()
        except BlockingIOError:  # The file is a full, non-blocking pipe or socket.
            readiness.writable(file)
        else:
            return
