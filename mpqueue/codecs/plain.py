"""Codecs that need only the standard library: bytes, JSON and pickle."""

import json
import math
import re
from collections.abc import Buffer
from typing import Any, NoReturn

from mpqueue._native import body_of
from mpqueue.codecs.base import Base
from mpqueue.codecs.dicts import (
    dict_subclasses,
    refuse_cookie,
    require_own_items,
    require_single_values,
)

# Matches a JSON key that may have been converted from a number, a bool or None, as in {"1": ...}.
_CONVERTED_KEY = re.compile(rb'"(?:[-0-9][-+.e0-9]*|true|false|null)":')


class Bytes(Base):
    """Stores bytes unchanged. It is mainly useful as the inner codec of `Zstd` or `Aes`."""

    name = "bytes"

    def encode(self, value: Buffer, /) -> Buffer:
        """Return the bytes of `value`.

        Args:
            value: A bytes-like object.

        Raises:
            TypeError: `value` is not a bytes-like object.
        """
        return body_of(value)

    def decode(self, body: bytes, /) -> bytes:
        """Return `body` unchanged.

        Args:
            body: The stored bytes of one item.
        """
        return body


class Json(Base):
    """Stores values as strict JSON in UTF-8.

    Tuples are decoded as lists, and dict keys are always decoded as strings.
    """

    name = "json"

    def __init__(self) -> None:
        encoder = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
        self._to_text = encoder.encode
        self._to_value = json.JSONDecoder(parse_constant=_refuse).decode

    def encode(self, value: Any, /) -> bytes:
        """Return `value` as compact JSON.

        Args:
            value: A value made of dicts, lists, strings, numbers, booleans and None.

        Raises:
            TypeError: The value contains a type that JSON does not support.
            ValueError: The value contains NaN, infinity, a lone surrogate or a circular reference,
                or dict keys that are equal in JSON, such as 1 and "1". Also raised if a multidict,
                such as a web form, has several values for a key.
        """
        body = self._to_text(value).encode()
        # Skip the search for a plain dict whose only "{" is at index 0, because it has no nested
        # dict.
        if type(value) is not dict or body.rfind(b"{"):
            for mapping in dict_subclasses(value):
                require_single_values(mapping)
                refuse_cookie(mapping)
                require_own_items(mapping)
        check_json_keys(body)
        return body

    def decode(self, body: bytes, /) -> Any:
        """Return the JSON value in `body`.

        Args:
            body: The stored bytes of one item.

        Raises:
            ValueError: The body is not exactly one valid JSON value.
        """
        return self._to_value(str(body, "utf-8"))


class FiniteJson(Json):
    """A JSON codec that refuses to decode numbers such as 1e999, which `Json` reads as infinity.

    The command line uses it to validate input. `Json` itself must accept such numbers, because the
    triggers that `Outbox.watch()` creates write SQLite's infinity as 9e999.
    """

    def __init__(self) -> None:
        super().__init__()
        self._to_value = json.JSONDecoder(parse_constant=_refuse, parse_float=_finite).decode


def _finite(text: str) -> float:
    if math.isinf(number := float(text)):
        raise ValueError("it has a number that is too large for a float (write it as a string)")
    return number


def check_json_keys(body: bytes) -> None:
    """Raise ValueError if keys such as 1 and "1" collide, because decoding would drop a value."""
    if _CONVERTED_KEY.search(body):
        json.loads(body, object_pairs_hook=_refuse_duplicates)


def _refuse_duplicates(pairs: list[tuple[str, object]]) -> None:
    seen = set()
    for key, _ in pairs:
        if key in seen:
            raise ValueError(
                f"JSON cannot represent two dict keys that both become {key!r}; rename or remove "
                "one of the keys"
            )
        seen.add(key)


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not valid JSON")


class UnsafePickle(Base):
    """Stores any picklable object.

    This codec is unsafe, because anyone who can write the queue's files can run code in the
    consumer. It is never selected automatically and must be passed each time the queue is opened.
    """

    name = "unsafe-pickle"

    def __init__(self) -> None:
        import pickle  # Imported on demand, so that other codecs load faster.

        self._dumps, self._loads = pickle.dumps, pickle.loads
        if type(self) is UnsafePickle:  # Save one Python call per item.
            vars(self)["decode"] = pickle.loads

    def encode(self, value: Any, /) -> bytes:
        """Return `value` in pickle protocol 5, which every supported Python version can read.

        Args:
            value: An object that can be pickled.

        Raises:
            Exception: `value` cannot be pickled. The exception from ``pickle`` propagates.
        """
        return self._dumps(value, 5)

    def decode(self, body: bytes, /) -> Any:
        """Return the unpickled object. Unpickling can run arbitrary code.

        Args:
            body: The stored bytes of one item, which must come from a trusted producer.

        Raises:
            Exception: `body` cannot be unpickled. The exception from ``pickle`` propagates.
        """
        return self._loads(body)
