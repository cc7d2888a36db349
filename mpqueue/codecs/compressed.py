"""A codec that compresses the output of another codec."""

from __future__ import annotations

import threading
from typing import Any, Generic, Literal, TypeVar, overload

from mpqueue._native import body_of
from mpqueue._util.extras import library
from mpqueue.codecs.base import Base, Codec
from mpqueue.codecs.encrypted import is_encrypted

T = TypeVar("T")


class Zstd(Base, Generic[T]):
    """Compresses each item with Zstandard after encoding it with another codec.

    Args:
        inner: The codec to wrap, or its name.
        level: The compression level, from 1 (fast) to 22 (small). Negative levels are fastest.
        max_size: The maximum uncompressed size in bytes. Encoding and decoding raise ValueError for
            larger items, so a small compressed item cannot exhaust memory.

    Raises:
        ImportError: The ``zstd`` extra is not installed.
        ValueError: An argument is out of range, or `inner` encrypts its output.

    Example::

        q = mpqueue.Queue("events", codec=Zstd("json", level=9))
    """

    @overload
    def __init__(
        self: Zstd[bytes], inner: Literal["bytes"] = ..., level: int = ..., max_size: int = ...
    ) -> None: ...
    @overload
    def __init__(self, inner: Codec[T], level: int = ..., max_size: int = ...) -> None: ...
    @overload
    def __init__(self: Zstd[Any], inner: str, level: int = ..., max_size: int = ...) -> None: ...

    def __init__(
        self, inner: Codec[T] | str = "bytes", level: int = 3, max_size: int = 1 << 30
    ) -> None:
        if not max_size >= 0:
            raise ValueError(f"max_size must be at least 0 bytes, got {max_size}")
        self._zstd = library("zstandard", "zstd")
        if isinstance(inner, str):
            from mpqueue.codecs.registry import lookup

            inner = lookup(inner)
        if is_encrypted(inner.name):
            raise ValueError(
                "encrypted data does not compress; use Aes(Zstd(...)) instead of Zstd(Aes(...))"
            )
        self._zstd.ZstdCompressor(level=level)  # Reject an invalid level before the first put.
        self.name = f"{inner.name}+zstd"
        self._arguments = inner, level, max_size
        self._inner = inner
        self._level = level
        self._max = max_size
        # Compressor and decompressor objects are not thread-safe.
        self._local = threading.local()

    def encode(self, value: T, /) -> bytes:
        """Encode `value` with the inner codec and compress the result.

        Args:
            value: A value for the inner codec.

        Returns:
            One Zstandard frame.

        Raises:
            ValueError: The encoded value exceeds `max_size`.
        """
        plain = body_of(self._inner.encode(value))
        size = len(plain)
        if size > self._max:
            raise ValueError(
                f"the item has {size} bytes before compression, but max_size is {self._max}; "
                "split the item, or increase max_size in the producers and the consumer"
            )
        if not hasattr(self._local, "compressor"):
            self._local.compressor = self._zstd.ZstdCompressor(level=self._level)
        compressed: bytes = self._local.compressor.compress(plain)
        return compressed

    def decode(self, body: bytes, /) -> T:
        """Decompress `body` and decode the result with the inner codec.

        Args:
            body: The stored bytes of one item.

        Returns:
            The decoded value.

        Raises:
            ValueError: The uncompressed size is not recorded or exceeds `max_size`.
            zstandard.ZstdError: The body is not a valid Zstandard frame.
        """
        size: int = self._zstd.frame_content_size(body)
        if size < 0:
            raise ValueError("the Zstandard frame does not record its uncompressed size")
        if size > self._max:
            raise ValueError(
                f"the item has {size} bytes when decompressed, but max_size is {self._max}; "
                "increase max_size in the consumer"
            )
        if not hasattr(self._local, "decompressor"):
            self._local.decompressor = self._zstd.ZstdDecompressor()
        return self._inner.decode(self._local.decompressor.decompress(body, allow_extra_data=False))
