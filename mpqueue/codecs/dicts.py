"""Detect dict subclasses, such as the forms of web frameworks, that lose values when encoded."""

import marshal
from collections.abc import Iterator
from contextlib import suppress
from operator import itemgetter
from typing import Any

from mpqueue._util.dict_types import DICTS
from mpqueue._util.loaded import loaded_classes

_CONTAINERS: tuple[type, ...] = (*DICTS, list, tuple)


def dict_subclasses(value: Any) -> list[dict[Any, Any]]:
    """Return the instances of dict subclasses in a value, which must have no reference cycle."""
    try:
        # marshal raises ValueError for a dict subclass, so success proves that there is none. That
        # test is much faster than _search(). Format version 2 is used because later versions spend
        # time on tracking shared references.
        marshal.dumps(value, 2)
    except ValueError:
        return list(_search(value))
    return []


def _search(value: object) -> Iterator[dict[Any, Any]]:
    # Search one level of nesting at a time, so that a level of scalars needs no Python loop.
    level: list[Any] = [value]
    while kinds := {kind for kind in set(map(type, level)) if issubclass(kind, _CONTAINERS)}:
        containers, level = [part for part in level if type(part) in kinds], []
        for part in containers:
            if type(part) is dict:
                level += part.values()
            elif isinstance(part, dict):
                yield part
                level += map(itemgetter(1), part.items())
            else:
                level += part.values() if isinstance(part, DICTS) else part


def require_single_values(mapping: Any) -> None:
    """Raise ValueError if `mapping` is a multidict that has several values for one key.

    Encoders call `items()`, which in most multidicts returns only one value for each key. A
    multidict is accepted if its `items()` returns the whole list of values instead.
    """
    if not hasattr(type(mapping), "getlist"):
        return
    for key, shown in mapping.items():
        values = []
        with suppress(TypeError):  # An unrelated method can have the same name.
            values = list(mapping.getlist(key))
        if len(values) > 1 and shown in values:
            raise ValueError(
                f"the consumer would receive only one of the {len(values)} values that a "
                f"{type(mapping).__name__} has for the key {key!r}; put dict(value.lists()) to "
                "keep all values, or dict(value.items()) to keep one for each key"
            )


def refuse_cookie(mapping: dict[Any, Any]) -> None:
    """Raise ValueError for a cookie of `http.cookies`, whose items do not include its value."""
    if isinstance(mapping, loaded_classes("http.cookies.Morsel")):
        raise ValueError(
            "the consumer would receive a cookie's attributes without its value; put the cookie's "
            "`value` attribute, or the result of its output() method"
        )


def require_own_items(mapping: dict[Any, Any]) -> None:
    """Raise ValueError if a dict subclass has items but stores none of them itself.

    An example is Flask's `request.values`, which reads its items from other dicts. json and msgspec
    encode such an object as an empty dict.
    """
    if not dict.__len__(mapping) and len(mapping):
        raise ValueError(
            f"the consumer would receive a {type(mapping).__name__} as an empty dict; convert it "
            "to a plain dict, for example with dict(value.lists()) or dict(value.items())"
        )
