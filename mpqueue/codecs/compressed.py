"""A codec that compresses the output of another codec."""

import threading
from typing import Any, Literal, overload

from mpqueue._native import body_of
from mpqueue.codecs.base import Base, Codec
from mpqueue.codecs.encrypted import is_encrypted


def _import_zstd() -> Any:
    try:
        from compression import zstd
    except ImportError as error:
        raise ImportError(
            f"the Zstd codec needs compression.zstd, which cannot be imported ({error}); "
            "use a Python that was built with libzstd",
            name="compression.zstd",
        ) from error
    return zstd


class Zstd[T](Base):
    """Compresses each item with Zstandard after encoding it with another codec.

    Args:
        inner: The codec to wrap, or its name.
        level: The compression level, from 1 (fast) to 22 (small). Negative levels are fastest.
        max_size: The maximum uncompressed size in bytes. Encoding and decoding raise ValueError for
            larger items, so a small compressed item cannot exhaust memory.

    Raises:
        ImportError: Python was built without the `compression.zstd` module.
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
        self._zstd = _import_zstd()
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
        # Each thread has its own compressor, so that threads can compress in parallel.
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
        compressed: bytes = self._local.compressor.compress(
            plain, self._zstd.ZstdCompressor.FLUSH_FRAME
        )
        return compressed

    def decode(self, body: bytes, /) -> T:
        """Decompress `body` and decode the result with the inner codec.

        Args:
            body: The stored bytes of one item.

        Returns:
            The decoded value.

        Raises:
            ValueError: The body is not exactly one frame, or its uncompressed size is not recorded
                or exceeds `max_size`.
            compression.zstd.ZstdError: The frame is corrupt.
        """
        size: int | None = self._zstd.get_frame_info(body).decompressed_size
        if size is None:
            raise ValueError("the Zstandard frame does not record its uncompressed size")
        if size > self._max:
            raise ValueError(
                f"the item has {size} bytes when decompressed, but max_size is {self._max}; "
                "increase max_size in the consumer"
            )
        # Limit the output, because the size in the header of a corrupt frame may be too small.
        decompressor = self._zstd.ZstdDecompressor()
        plain = decompressor.decompress(body, max_length=size + 1)
        if not decompressor.eof or decompressor.unused_data:
            raise ValueError(
                f"the {len(body)} bytes of the item are not exactly one Zstandard frame"
            )
        return self._inner.decode(plain)
