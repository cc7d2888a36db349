"""Find the open files of a logging handler that is not one of the standard ones.

The search starts from the handler's *variables*: its attributes, and the global and enclosing
variables that its code names.
"""

import dis
import fcntl
import functools
import gc
import inspect
import io
import os
import stat
import sys
from collections import deque
from collections.abc import Callable, Iterator, Reversible
from contextlib import suppress
from itertools import islice
from types import (
    BuiltinMethodType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    NoneType,
)
from typing import Any, Literal, NamedTuple

from mpqueue._util import compressed, linux

_BUFFERED = io.BufferedWriter, io.BufferedRandom
_FILE_TYPES = io.TextIOWrapper, *_BUFFERED, io.FileIO
_LEAVES = str, bytes, int, float, NoneType, type, FunctionType, ModuleType
_CONTAINERS = list, tuple, dict, deque, set, frozenset
_WRAPPERS = MethodType, staticmethod, classmethod, property, type(functools.cache(len))
_STANDARD_MODULES = "logging", "logging.handlers"
_DEPTH = 2  # This is enough for `variable.files[0]` and `variable[name].stream`.
_CALL_DEPTH = 3  # A method can call a function, which can call another one.
_REFERENTS_MAX = 1024  # An lru_cache has three referents per entry, and 128 entries by default.
_SAMPLE = 32  # A container is skipped if this many elements at each of its ends have no file.
# This name stands for a print() in an `except` clause, which is usually only a diagnostic.
_PRINT_ON_ERROR = "print on error"
_PRINTS = {"print": print, _PRINT_ON_ERROR: _PRINT_ON_ERROR}


class File(NamedTuple):
    """A file object that a handler may write."""

    file: Any
    # Whether to flush the file. The error of an "optional" flush is ignored.
    flush: Literal["never", "optional", "required"]


def is_custom(handler: object) -> bool:
    """Return whether `handler` may write to other files than its `stream`."""
    module = type(handler).__module__
    if module not in _STANDARD_MODULES and not module.startswith("mpqueue."):
        return True
    return not isinstance(getattr(handler, "stream", None), (*_FILE_TYPES, io.StringIO, NoneType))


def files_of(handler: object) -> list[File]:
    """Return the regular files and standard streams that are, or are inside, a handler's variables.

    Other pipes and sockets are omitted, because flushing them could block.
    """
    classes = (each for each in type(handler).__mro__ if not _is_library(each.__module__))
    shared = (value for each in classes for value in _attributes(each))
    variables = list(_with_used_variables([*_attributes(handler), *shared]))
    if any(each is call for each in variables for call in (os.write, os.writev, os.pwrite)):
        # Any integer may be the descriptor. Syncing an unrelated file is harmless.
        numbers = {1, 2, *(each for each in variables if type(each) is int)}
        variables += map(_as_file, numbers)
    # The console of a rich.logging.RichHandler can look up sys.stdout for each write.
    console_file = getattr(getattr(handler, "console", None), "file", None)
    others = (each for each in (console_file, *variables) if each is not handler)
    found = [file for each in others for file in _or_nothing(_files_in, each, _DEPTH, True)]
    own = _attributes(handler)
    if any(map(_flushes, variables)):
        # Other processes may write to the same file. If the code flushes whole lines itself, a
        # flush from outside could split a line that another thread is writing.
        found = [File(x.file, "never") if _may_be_shared(x.file) else x for x in found]
    found += (File(each, "required") for each in own if issubclass(type(each), _FILE_TYPES))
    if any(each is _PRINT_ON_ERROR for each in variables) and _is_regular(sys.stdout):
        found.append(File(sys.stdout, "optional"))
    return [each for each in found if _is_output(each.file)]


def _flushes(value: Any) -> bool:
    """Return whether `value` is a function that names flush() or passes a `flush` argument."""
    if not _is_application_function(value):
        return False
    code = value.__code__
    keywords = (each for each in code.co_consts if type(each) is tuple)
    return "flush" in code.co_names or any("flush" in each for each in keywords)


def _may_be_shared(file: Any) -> bool:
    """Return whether `file` is a pipe or is in append mode, and has no compressor."""
    with suppress(Exception):  # The file may be closed, detached or in memory.
        appends = fcntl.fcntl(file.fileno(), fcntl.F_GETFL) & os.O_APPEND
        return _is_plain(file) and bool(appends or not _is_regular(file))
    return False


def _is_regular(file: Any) -> bool:
    try:
        return stat.S_ISREG(os.fstat(file.fileno()).st_mode)
    except Exception:  # The file is closed, detached or in memory.
        return False


def _is_output(file: Any) -> bool:
    with suppress(Exception):
        return bool(file.writable()) and (file.fileno() <= 2 or _is_regular(file))
    return False


def _is_plain(file: Any) -> bool:
    """Return whether `file` is of the kind that open() returns."""
    binary = file.buffer if type(file) is io.TextIOWrapper else file
    return type(binary.raw if type(binary) in _BUFFERED else binary) is io.FileIO


def _as_file(number: int) -> io.FileIO | None:
    """Return a file object that borrows the descriptor `number`, if that is open for writing."""
    with suppress(OSError, ValueError, OverflowError):
        if fcntl.fcntl(number, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY:
            return _borrow(number, linux.descriptor_path(number), os.fstat(number).st_ino)
    return None


@functools.lru_cache(maxsize=256)
def _borrow(number: int, path: str, inode: int) -> io.FileIO:
    """Return the same object for the same file, because a new object means that a file is new."""
    return io.FileIO(number, "w", closefd=False)


def _or_nothing(search: Callable[..., list[Any]], *arguments: Any) -> list[Any]:
    """Call `search`, but return [] if it fails. A proxy or a lazy object can raise any error."""
    try:
        return search(*arguments)
    except Exception:
        return []


def _with_used_variables(values: list[Any]) -> Iterator[Any]:
    """Yield each of `values` once, and also the variables that the callable ones use."""
    seen: dict[int, object] = {}
    for _ in range(_CALL_DEPTH + 1):
        new = {id(each): each for each in values if id(each) not in seen}
        seen |= new
        yield from new.values()
        values = [used for each in new.values() for used in _or_nothing(_used_by, each)]


def _used_by(value: Any) -> list[Any]:
    """Return the variables that a call of `value` can use, other than the call's arguments."""
    if _is_application_function(value):
        return _variables_of(value)
    if value is print:
        return [sys.stdout]
    if (kind := type(value)) is functools.partial:
        return [value.func, *value.args, *value.keywords.values()]
    if kind is BuiltinMethodType:
        return [value.__self__]
    # A cache refers to every result, and ends with its function.
    return gc.get_referents(value)[-_REFERENTS_MAX:] if kind in _WRAPPERS else []


def _is_application_function(value: Any) -> bool:
    return type(value) is FunctionType and not _is_library(value.__globals__.get("__name__"))


def _is_library(module: object) -> bool:
    """Return whether a module name belongs to the standard library or to mpqueue."""
    package = str(module).partition(".")[0]
    return package == "mpqueue" or package in sys.stdlib_module_names


def _variables_of(function: FunctionType) -> list[Any]:
    found = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    found += gc.get_referents(*function.__closure__ or ())
    for name, *attributes in _global_names(function.__code__):
        value = function.__globals__.get(name, _PRINTS.get(name))
        found.append(value)
        for attribute in attributes:
            found.append(value := inspect.getattr_static(value, attribute, None))
    return found


@functools.lru_cache(maxsize=4096)
def _global_names(code: CodeType) -> frozenset[tuple[str, ...]]:
    """Return the global names that `code` reads, with their attributes, as in ("os", "write")."""
    names: list[list[str]] = []
    name: list[str] = []
    in_except = False  # The compiler moves the `except` clauses to the end of the code.
    for instruction in dis.get_instructions(code):
        in_except |= instruction.opname == "PUSH_EXC_INFO"
        if instruction.opname == "LOAD_GLOBAL":
            is_diagnostic = in_except and instruction.argval == "print"
            names.append(name := [_PRINT_ON_ERROR if is_diagnostic else instruction.argval])
        elif instruction.opname == "LOAD_ATTR":
            name.append(instruction.argval)
        elif instruction.opname != "EXTENDED_ARG":
            name = []
    inner = (_global_names(each) for each in code.co_consts if type(each) is CodeType)
    return frozenset(map(tuple, names)).union(*inner)


def _attributes(owner: object) -> list[object]:
    """Return the values in an object's `__dict__` and slots, without running any of its code."""
    found: list[object] = []
    with suppress(AttributeError):
        found += list(object.__getattribute__(owner, "__dict__").values())
    for slot in _slots(type(owner)):
        with suppress(AttributeError):
            found.append(slot.__get__(owner))
    return found


def _slots(kind: type) -> list[MemberDescriptorType]:
    classes = (vars(each) for each in kind.__mro__ if "__slots__" in vars(each))
    return [x for each in classes for x in each.values() if type(x) is MemberDescriptorType]


def _files_in(value: Any, depth: int, is_direct: bool) -> list[File]:
    """Search `value`. `is_direct` is false if it is an attribute of another object."""
    if issubclass(kind := type(value), _LEAVES):
        return []
    if issubclass(kind, _FILE_TYPES) or compressed.format_of(kind) in ("gzip", "zstd"):
        # Another thread may be writing a file inside another object. A flush would then corrupt a
        # compressor, or block on a pipe. A line-buffered file needs no flush.
        is_safe = is_direct or (_is_regular(value) and _is_plain(value))
        is_flushed = is_safe and not getattr(value, "line_buffering", False)
        return [File(value, "required" if is_flushed else "never")]
    if kind.__module__ in ("csv", "_csv"):  # A CSV writer refers to its file's write() method.
        parts = gc.get_referents(getattr(value, "writer", value))
        files = (each.__self__ for each in parts if type(each) in (BuiltinMethodType, MethodType))
        return [found for each in files for found in _files_in(each, 0, is_direct)]
    if not depth:
        return []
    if not issubclass(kind, _CONTAINERS):
        attributes = _attributes(value)[:_REFERENTS_MAX]
        return [file for each in attributes for file in _files_in(each, depth - 1, False)]
    elements = dict.values(value) if issubclass(kind, dict) else value
    if not any(_files_in(each, depth - 1, is_direct) for each in _copy(elements, _SAMPLE)):
        return []
    return [file for each in _copy(elements) for file in _files_in(each, depth - 1, is_direct)]


def _copy(elements: Any, at_each_end: int | None = None) -> list[Any]:
    """Return a container's elements, or those at its ends. Another thread may be changing it."""
    for _ in range(100):
        with suppress(RuntimeError):  # The container has changed, so try again.
            found = list(islice(elements, at_each_end))
            if len(found) == at_each_end and isinstance(elements, Reversible):
                found += islice(reversed(elements), at_each_end)
            return found
    return []
