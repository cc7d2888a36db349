"""Cache the results of functions that analyze a code object.

`functools.lru_cache` is unsuitable, because every hash of a code object hashes all of the functions
that it contains. A lookup for a script's top-level code would get slower as the script grows.
"""

import functools
import weakref
from collections.abc import Callable
from types import CodeType
from typing import Any, cast


def code_cache[F: Callable[..., Any]](function: F) -> F:
    """Cache the results of `function(code, *args)` for as long as the code object exists."""
    entries: dict[tuple[int, tuple[Any, ...]], tuple[Any, weakref.ref[CodeType]]] = {}

    @functools.wraps(function)
    def cached(code: CodeType, *args: Any) -> Any:
        key = id(code), args
        if (entry := entries.get(key)) is None:
            # Remove the entry when the code object is freed, because its id() can be reused.
            reference = weakref.ref(code, lambda _: entries.pop(key, None))
            entry = entries.setdefault(key, (function(code, *args), reference))
        return entry[0]

    return cast(F, cached)
