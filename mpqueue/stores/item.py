"""What the consumer of a StoreQueue hands out."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Generic, Self

from mpqueue._model import extension, layout
from mpqueue.stores.entry import Entry

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    from mpqueue.stores.consumer import StoreConsumer, _Held

    T = TypeVar("T", default=bytes)
else:
    from typing import TypeVar

    T = TypeVar("T")

__all__ = ["StoreItem"]


class StoreItem(Generic[T]):
    """One hand-out of an item; see `mpqueue.Item`."""

    def __init__(
        self, consumer: StoreConsumer[T], seq: int, entry: Entry, attempts: int, token: int
    ) -> None:
        self._consumer = consumer
        self._entry = entry
        self._token = token
        self._told = token == 0  # what became of it; 0: it was only looked at
        self._hand_out: _Held | None = None
        self._on_drop: Callable[[int], bool] | None = None
        self._moved = False  # to or from the dead letters
        self._value: tuple[T] | None = None
        self.seq = seq
        """Its number in the queue."""
        self.attempts = attempts
        """Hand-outs so far, this one included."""

    @property
    def body(self) -> bytes:
        """The stored bytes."""
        return self._entry.body

    @property
    def value(self) -> T:
        """What was put. Raises CodecError."""
        if self._value is None:
            decode: Any = self._consumer.queue._decode
            value: Any = self._entry.body if decode is None else decode(self)
            self._value = (value,)
        return self._value[0]

    @property
    def id(self) -> str:
        """uuid:epoch:seq of when it was first put."""
        origin = extension.unpack(self._extension).get(layout.EXT_ORIGIN)
        if origin is None:
            return f"{self._consumer.queue.uuid}:{self._entry.epoch}:{self.seq}"
        return extension.unpack_origin(origin)

    @property
    def enqueued_at(self) -> float:
        """Wall clock of the put, seconds."""
        return self._entry.enqueued_at / 1e9

    @property
    def headers(self) -> dict[str, str]:
        """Its headers."""
        return extension.unpack_headers(
            extension.unpack(self._extension).get(layout.EXT_HEADERS, b"")
        )

    @property
    def key(self) -> bytes | None:
        """The key that it was put with."""
        key = extension.unpack(self._extension).get(layout.EXT_KEY)
        cipher = self._consumer.queue._cipher
        return key if key is None or cipher is None else cipher.decrypt_key(key)

    @property
    def settled(self) -> bool:
        """It is not in hand any more, by whatever way."""
        return self._told or not self._consumer._holds(self)

    @property
    def _extension(self) -> bytes:
        return self._entry.extension

    def ack(self, durable: bool = False) -> None:
        """It is done with. Repeats are harmless. Raises StaleItem, Closed, FlushFailed."""
        self._consumer.ack(self, durable)

    def nack(self, delay: float | None = None, *, reason: str | None = None) -> None:
        """Ready again in its place, at once or after `delay` seconds, which are kept in the store;
        None is as long as `backoff` says.
        reason: goes with a dead letter. Raises StaleItem, Closed, ValueError."""
        self._consumer._nack(self, delay, reason)

    def dead_letter(self, reason: str = "rejected") -> None:
        """Move it to the dead letters. Raises StaleItem, Closed, FlushFailed."""
        self._consumer._bury(self, reason)

    def extend_lease(self, seconds: float) -> None:
        """Its lease ends so much later than now. Raises StaleItem, Closed, ValueError."""
        self._consumer._extend(self, seconds)

    def release(self, delay: float = 0, /) -> None:
        """Not tried: ready again after `delay` seconds, and this hand-out is no attempt.
        Raises StaleItem, Closed, ValueError."""
        self._consumer._release(self, delay)

    def _unreserve(self) -> None:
        """Gives it back as if it had never been handed out."""
        self._consumer._unreserve(self)

    def __enter__(self) -> Self:
        self._consumer._require(self)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, _: object) -> None:
        if self._told:
            return
        if kind is None:
            self.ack()
        elif self._consumer._holds(self):
            exiting = issubclass(kind, KeyboardInterrupt | SystemExit)
            self.nack(0 if exiting else None, reason=f"{kind.__name__}: {error}")

    def __del__(self) -> None:
        if getattr(self, "_told", True):
            return
        consumer = self._consumer
        if consumer.closed or consumer.queue._closed or not consumer._has(self):
            return
        reported = self._on_drop is not None and self._on_drop(self.seq)
        consumer._abandon(self)
        if not reported:
            warnings.warn(
                f"{consumer.queue.path}: an item was dropped without ack or nack and will be "
                "delivered again; use `with item:`, or call item.ack() or item.release()",
                RuntimeWarning,
                stacklevel=2,
            )

    def __repr__(self) -> str:
        return f"<mpqueue.Item seq={self.seq} attempts={self.attempts} bytes={len(self.body)}>"
