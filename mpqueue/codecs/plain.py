"""Codecs that need only the standard library: bytes, JSON and pickle."""

from __future__ import annotations

import json
import pickle
from typing import Any, NoReturn

from typing_extensions import Buffer

from mpqueue.codecs.base import Base

__all__ = ["Bytes", "Json", "UnsafePickle"]


class Bytes(Base):
    """Stores bytes unchanged. It is mainly useful as the inner codec of `Zstd` or `Aes`."""

    name = "bytes"

    def encode(self, value: Buffer, /) -> Buffer:
        """Return `value` unchanged."""
        return value

    def decode(self, body: bytes, /) -> bytes:
        """Return `body` unchanged."""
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

        Raises:
            TypeError: The value contains a type that JSON does not support.
            ValueError: The value contains NaN, infinity, a lone surrogate or a circular reference.
        """
        return self._to_text(value).encode()

    def decode(self, body: bytes, /) -> Any:
        """Decode exactly one JSON value. Raise ValueError if `body` is invalid."""
        return self._to_value(str(body, "utf-8"))


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not valid JSON")


class UnsafePickle(Base):
    """Stores any picklable object.

    This codec is unsafe, because anyone who can write the queue's files can run code in the
    consumer. It is never selected automatically and must be passed each time the queue is opened.
    """

    name = "unsafe-pickle"

    def encode(self, value: Any, /) -> bytes:
        """Pickle `value` with protocol 5, which every supported Python version can read."""
        return pickle.dumps(value, 5)

    def decode(self, body: bytes, /) -> Any:
        """Unpickle `body`. This can run arbitrary code."""
        return pickle.loads(body)
