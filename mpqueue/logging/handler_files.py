"""Find the file objects in which a custom logging handler may have left buffered output.

The search starts from the handler's *variables*: its attributes, and the global and enclosing
variables that its code names. It is needed only for a handler that does not flush its own files.
"""

import dis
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
from typing import Any

from mpqueue._util import compressed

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


def is_custom(handler: object) -> bool:
    """Return whether `handler` may write to other files than its `stream`."""
    module = type(handler).__module__
    if module not in _STANDARD_MODULES and not module.startswith("mpqueue."):
        return True
    return not isinstance(getattr(handler, "stream", None), (*_FILE_TYPES, io.StringIO, NoneType))


def flush_files(handler: object) -> None:
    """Flush the regular files and standard streams that are, or are inside, a handler's variables.

    Other pipes and sockets are left alone, because flushing them could block.

    Raises:
        OSError: A file cannot be written.
    """
    classes = (each for each in type(handler).__mro__ if not _is_library(each.__module__))
    shared = (value for each in classes for value in _attributes(each))
    variables = list(_with_used_variables([*_attributes(handler), *shared]))
    direct = [each for each in variables if _or_nothing(_as_flushable, each)]
    others = (each for each in variables if each is not handler)
    nested = [file for each in others for file in _or_nothing(_files_in, each, _DEPTH)]
    # A nested file may belong to another thread, and a compressor is not thread-safe.
    for file in {id(each): each for each in (*direct, *filter(_is_plain, nested))}.values():
        if _is_output(file):
            try:
                file.flush()
            except ValueError:  # Another thread has closed the file.
                continue
            except OSError as error:
                error.filename = error.filename or getattr(file, "name", None)
                raise


def _as_flushable(value: Any) -> list[Any]:
    kind = type(value)
    is_file = issubclass(kind, _FILE_TYPES) or compressed.format_of(kind) in ("gzip", "zstd")
    return [value] if is_file else []


def _is_plain(file: Any) -> bool:
    """Return whether `file` is of the kind that open() returns."""
    binary = file.buffer if type(file) is io.TextIOWrapper else file
    return type(binary.raw if type(binary) in _BUFFERED else binary) is io.FileIO


def _is_output(file: Any) -> bool:
    try:
        descriptor = file.fileno()
        return file.writable() and (descriptor <= 2 or stat.S_ISREG(os.fstat(descriptor).st_mode))
    except Exception:  # The file is closed, detached or in memory.
        return False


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
        value = function.__globals__.get(name, print if name == "print" else None)
        found.append(value)
        for attribute in attributes:
            found.append(value := inspect.getattr_static(value, attribute, None))
    return found


@functools.lru_cache(maxsize=4096)
def _global_names(code: CodeType) -> frozenset[tuple[str, ...]]:
    """Return the global names that `code` reads, with their attributes, as in ("os", "write")."""
    names: list[list[str]] = []
    name: list[str] = []
    for instruction in dis.get_instructions(code):
        if instruction.opname == "LOAD_GLOBAL":
            names.append(name := [instruction.argval])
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


def _files_in(value: Any, depth: int) -> list[Any]:
    if issubclass(kind := type(value), _FILE_TYPES):
        return [value]
    if not depth or issubclass(kind, _LEAVES):
        return []
    if not issubclass(kind, _CONTAINERS):
        # An object of a C type, such as csv.writer(), has referents instead of attributes.
        parts = (_attributes(value) or gc.get_referents(value))[:_REFERENTS_MAX]
        return [file for each in parts for file in _files_in(each, depth - 1)]
    elements = dict.values(value) if issubclass(kind, dict) else value
    if not any(_files_in(each, depth - 1) for each in _copy(elements, _SAMPLE)):
        return []
    return [file for each in _copy(elements) for file in _files_in(each, depth - 1)]


def _copy(elements: Any, at_each_end: int | None = None) -> list[Any]:
    """Return a container's elements, or those at its ends. Another thread may be changing it."""
    for _ in range(100):
        with suppress(RuntimeError):  # The container has changed, so try again.
            found = list(islice(elements, at_each_end))
            if len(found) == at_each_end and isinstance(elements, Reversible):
                found += islice(reversed(elements), at_each_end)
            return found
    return []
