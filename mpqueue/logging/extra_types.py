"""Record the Python types that are lost when a value is stored as JSON, and restore them.

For example, JSON stores `(1, Decimal(2))` as `[1, "2"]`. `describe()` returns the description
`["tuple", None, "decimal"]`, with which `restore()` rebuilds the tuple. The form of a description
depends on the value:

    Nothing to restore      None
    Scalar                  A type name, such as "decimal"
    List, tuple or set      [type name, *element descriptions]
    Dict                    ["dict", *key descriptions, *value descriptions]
    Dataclass or namespace  ["object", {attribute name: value}, description of that dict]
    Enum member             ["enum", [module name, class name], member name]
"""

import dataclasses
import datetime
import math
import numbers
from collections.abc import Callable
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import UUID


def _parse_timedelta(text: str) -> datetime.timedelta:
    *days, clock = text.split()  # For example, "-2 days, 3:04:05.6".
    hours, minutes, seconds = map(float, clock.split(":"))
    return datetime.timedelta(int(days[0]) if days else 0, seconds, hours=hours, minutes=minutes)


# The name, base class and parser of the types that are stored with str(), most specific first.
_SCALARS: dict[str, tuple[type, Callable[[str], object]]] = {
    "decimal": (Decimal, Decimal),
    "int": (numbers.Integral, int),
    "fraction": (Fraction, Fraction),
    "float": (numbers.Real, float),
    "datetime": (datetime.datetime, datetime.datetime.fromisoformat),
    "date": (datetime.date, datetime.date.fromisoformat),
    "time": (datetime.time, datetime.time.fromisoformat),
    "timedelta": (datetime.timedelta, _parse_timedelta),
    "uuid": (UUID, UUID),
    "path": (Path, Path),
    "bytes": (bytes, lambda text: text[2:-1].encode().decode("unicode_escape").encode("latin-1")),
}
_ATTRIBUTE_TYPES = {type(None), bool, int, float, str, *(base for base, _ in _SCALARS.values())}
_COLLECTIONS = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}


class _Object(str):
    """A string that stands in for an object and has some of its attributes.

    For example, the string "User(id=7)" has an attribute `id` with the value 7.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        # Pickle as a plain string, because the server that a SocketHandler sends to may not have
        # mpqueue installed.
        return str, (str(self),)


def _shown_attributes(value: Any) -> dict[str, Any]:
    """Return the scalar attributes of `value` that appear in `str(value)`.

    Other attributes are left out, because they may contain secrets such as passwords.
    """
    text, shown = str(value), {}
    for name in getattr(value, "__dataclass_fields__", None) or vars(value):
        each = getattr(value, name, None)
        if f"{name}=" in text and type(each) in _ATTRIBUTE_TYPES and f"{name}={each!r}" in text:
            shown[name] = each
    return shown


def _class_name(kind: type) -> list[str]:
    # A child process that multiprocessing spawns imports the main module under another name.
    return ["__main__" if kind.__module__ == "__mp_main__" else kind.__module__, kind.__qualname__]


def _find_enum(module: str, name: str) -> type[Enum]:
    """Return the enum class with this module and name, without importing the module.

    Raise ValueError unless exactly one loaded class matches.
    """
    kinds = [Enum]
    for kind in kinds:
        kinds += type.__subclasses__(kind)
    [found] = {x for x in kinds if x.__qualname__ == name and _class_name(x) == [module, name]}
    return found


def describe(value: Any) -> Any:
    """Return the type names that `restore()` needs to rebuild `value` from JSON.

    For example, `(1, Decimal(2))` gives `["tuple", None, "decimal"]`. Return None if there is
    nothing to restore or the value cannot be examined, as when it contains itself.
    """
    try:
        return _describe(value)
    except Exception:
        return None


def _describe(value: Any) -> Any:
    kind = type(value)
    if issubclass(kind, Enum):
        return ["enum", _class_name(kind), value._name_]
    if value is None or issubclass(kind, (str, int)) or (kind is float and math.isfinite(value)):
        return None
    if issubclass(kind, dict):
        keys = [type(key).__name__ if type(key) in (int, float) else None for key in value]
        parts = [*keys, *map(_describe, value.values())]
        return ["dict", *parts] if any(parts) else None
    if kind in _COLLECTIONS.values():
        parts = list(map(_describe, value))
        return [kind.__name__, *parts] if any(parts) or kind is not list else None
    if dataclasses.is_dataclass(kind) or kind is SimpleNamespace:
        return ["object", shown, _describe(shown)] if (shown := _shown_attributes(value)) else None
    return next((name for name, (base, _) in _SCALARS.items() if issubclass(kind, base)), None)


def restore(value: Any, description: Any) -> Any:
    """Convert a JSON value back to its original type, using the result of `describe()`.

    A value that cannot be converted is returned unchanged.
    """
    try:
        match value, description:
            case _, ["enum", [str(module), str(kind)], str(member)]:
                return _find_enum(module, kind).__members__[member]
            case str(), str():
                parsed = _SCALARS[description][1](value)
                # Keep the string if parsing it loses information, such as the nanoseconds that a
                # subclass of datetime may have.
                return parsed if description == "float" or str(parsed) == value else value
            case str(), ["object", dict(attributes), types]:
                vars(text := _Object(value)).update(restore(attributes, types))
                return text
            case list(), [name, *parts] if len(parts) == len(value):
                return _COLLECTIONS[name](map(restore, value, parts, strict=True))
            case dict(), ["dict", *parts] if len(parts) == 2 * len(value):
                flat = list(map(restore, [*value, *value.values()], parts, strict=True))
                return dict(zip(flat[: len(value)], flat[len(value) :], strict=True))
    except ArithmeticError, KeyError, RecursionError, TypeError, ValueError:
        pass
    return value
