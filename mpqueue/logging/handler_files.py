"""Find the open files of a logging handler that is not one of the standard ones."""

import io
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any

FILE_TYPES = io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO
_LEAVES = str, bytes, int, float, type(None), type, FunctionType, ModuleType
_STANDARD_MODULES = "logging", "logging.handlers"
_DEPTH = 3  # This is enough for `handler.stream.files[0]` and `handler.files[name].stream`.
_SAMPLE = 32  # A container is skipped if its first 32 elements have no file.


def is_custom(handler: object) -> bool:
    """Return whether `handler` may write to other files than its `stream`."""
    module = type(handler).__module__
    if module not in _STANDARD_MODULES and not module.startswith("mpqueue."):
        return True
    return not isinstance(getattr(handler, "stream", None), (*FILE_TYPES, io.StringIO, type(None)))


def files_of(handler: object) -> Iterator[Any]:
    """Yield the file objects in a handler's attributes. A file can be yielded more than once."""
    # The console of a rich.logging.RichHandler can look up sys.stdout for each write.
    console_file = getattr(getattr(handler, "console", None), "file", None)
    shared = [value for each in type(handler).__mro__ for value in _attributes(each)]
    for value in console_file, *_attributes(handler), *shared:
        yield from _files_in(value, _DEPTH - 1)


def is_own(handler: object, file: object) -> bool:
    """Return whether `file` is an attribute of `handler` itself, and not of another object."""
    return any(each is file for each in _attributes(handler))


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
    if issubclass(kind := type(value), FILE_TYPES):
        return [value]
    if not depth or issubclass(kind, _LEAVES):
        return []
    if not issubclass(kind, (list, tuple, dict)):
        return [file for each in _attributes(value) for file in _files_in(each, depth - 1)]
    elements = dict.values(value) if issubclass(kind, dict) else value
    # Iterate over copies, because another thread may change the container.
    if not any(_files_in(each, depth - 1) for each in list(islice(elements, _SAMPLE))):
        return []
    return [file for each in list(elements) for file in _files_in(each, depth - 1)]
