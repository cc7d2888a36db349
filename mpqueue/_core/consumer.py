"""The Consumer class.

The C extension reserves and settles items, and `mpqueue._core.iteration` provides iteration.
"""

from collections.abc import Callable, Iterable
from types import EllipsisType
from typing import TYPE_CHECKING, NoReturn

import mpqueue
from mpqueue import _native
from mpqueue._core.dead_letters import PARKED, Select
from mpqueue._core.iteration import IterationMixin, refuse_loop
from mpqueue._core.reserved import ReservedArray, ReservedBatch
from mpqueue._native import Item
from mpqueue._util.numpy_types import DTypeLike
from mpqueue.exceptions import Corrupt

__all__ = ["Consumer", "Item"]


class Consumer[T = bytes](_native.Consumer[T], IterationMixin[T]):
    """Receives and settles the items of a queue. Create one with `Queue.consumer()`.

    A queue has one consumer at a time, which any number of threads may use. The consumer holds the
    consumer role until it is closed or its process exits. All unacked items then return to the
    queue for the next consumer. Closing the consumer inside a `with item:` block therefore makes
    the block raise Closed, unless the item was acked first. After a crash, every delivery in flight
    counts as an attempt. After an orderly shutdown, the deliveries of unprocessed items do not
    count; see `Item`.

    Iteration waits for items until the queue is sealed and drained. It never acks. Use `with
    item:`, or keep the item and ack it later from any thread. Items are decoded on the first access
    to `item.value`, which can raise CodecError.

    An ack survives a crash of the process immediately. It survives a power cut after
    `ack_linger` seconds, or once flush(), checkpoint(), close() or `ack(durable=True)` returns.
    Under the "sync" policy every ack is durable on return. The "none" policy gives no guarantee.

    Example:
        ::

            with q.consumer() as consumer:
                for item in consumer:
                    with item:
                        handle(item.value)
    """

    __module__ = "mpqueue"
    _event_loop: object = None  # The event loop in which an AsyncConsumer opened this consumer.

    if TYPE_CHECKING:
        queue: mpqueue.Queue[T]

    def __init__(
        self,
        queue: mpqueue.Queue[T],
        *,
        wait: float | None = None,
        views: bool = False,
        on_loss: Callable[[Corrupt], object] | None = None,
    ) -> None:
        """Take the consumer role. See `Queue.consumer()` for the arguments and errors."""
        super().__init__(queue, wait=wait, views=views, on_loss=on_loss)

    def ack_many(self, items: Iterable[Item[T]], *, durable: bool = False) -> None:
        """Ack several items, with at most one wait for the disk.

        Args:
            items: Items reserved by this consumer, in any order.
            durable: If true, wait until the acks are on disk. See `Item.ack()`.

        Raises:
            TypeError: `items` is a consumer or an iterator such as drain(). Nothing was acked.
            StaleItem: An item's reservation has ended. The other items are still acked.
                Also raised, without acking anything, if an item belongs to another consumer.
            FlushFailed: The acks could not be written to disk.
            Closed: The consumer is closed.
        """
        if type(items) is not list:
            refuse_loop(items)
        super().ack_many(items, durable=durable)

    def reserve_buffer(
        self,
        n: int,
        *,
        max_bytes: int | None = None,
        linger: float = 0,
        timeout: float | None = None,
    ) -> ReservedBatch:
        """Reserve several items and copy their stored bodies into one buffer.

        Unlike reserve_many(), this creates no object per item and does not apply the codec. It
        waits in the same way and can raise the same errors.

        Args:
            n: The maximum number of items.
            max_bytes: The maximum total size of the bodies in bytes. The first item may exceed it.
            linger: The number of seconds to wait for more items after the first one.
            timeout: The number of seconds to wait in total, including `linger`. None waits
                indefinitely for the first item.

        Returns:
            The reserved items. The batch is empty if the timeout expired.

        Raises:
            TypeError: The queue is encrypted and was not opened with `raw=True`.
            ValueError: `n` or `max_bytes` is less than 1.
            Sealed: See reserve().
            Corrupt: See reserve().
            Closed: The consumer is closed.

        Example:
            ::

                with consumer.reserve_buffer(1000) as batch:
                    output.writelines(batch)
        """
        if self.queue._cipher is not None and self.queue._decode is not None:
            raise TypeError(
                "reserve_buffer() cannot decrypt or authenticate items; use reserve_many(), or "
                "open the queue with raw=True to read the ciphertext"
            )
        if n < 1 or (max_bytes is not None and max_bytes < 1):
            raise ValueError(
                f"reserve_buffer() requires n >= 1 and max_bytes >= 1; got {n=}, {max_bytes=}"
            )
        n, max_bytes = min(n, 2**63), min(max_bytes or 0, 2**63)
        return self._reserve_buffer(ReservedBatch, n, max_bytes, linger, timeout)

    def reserve_array(
        self, n: int, dtype: DTypeLike, *, timeout: float | None = None
    ) -> ReservedArray:
        """Reserve consecutive items of equal length as one numpy array, without copying them.

        Every checksum is verified. The items must be adjacent in one file, so the array can have
        fewer than `n` rows even if more items are ready. It ends at the end of a segment file, at
        an acked item, at an item of a different length, or at the space left by an abandoned put.

        Args:
            n: The maximum number of items.
            dtype: The numpy type of one item. It may include a shape, as in `("f4", 16)`.
            timeout: The number of seconds to wait for the first item, or None for no limit.

        Returns:
            The reserved items. The array is empty if the timeout expired.

        Raises:
            TypeError: The queue has a codec, or `dtype` contains objects or has a size of 0.
            ValueError: `n` is less than 1, or the length of the first item does not match `dtype`.
                That item is nacked, so it does not block later items.
            Sealed: See reserve().
            Corrupt: See reserve().
            Closed: The consumer is closed.
        """
        from mpqueue._core import arrays

        return arrays.reserve(self, n, dtype, timeout)

    def park(self, item: Item[T]) -> None:
        """Move an item to the dead-letter queue until unpark() is called.

        A parked item uses none of the queue's capacity, and `DeadLetters.sweep()` does not delete
        it. Durability and errors are those of `Item.dead_letter()`. After an error, the item is
        still in flight.

        Args:
            item: An item in flight.

        Raises:
            StaleItem: The reservation has ended.
            TypeError: `item` is not an `Item`.
        """
        if not isinstance(item, Item):
            raise TypeError(f"only an Item can be parked, not {type(item).__name__}")
        item.dead_letter(PARKED)

    def unpark(
        self, select: Select | None = None, *, timeout: float | EllipsisType | None = ...
    ) -> int:
        """Move parked items to the end of the queue, keeping their IDs and attempt counts.

        Durability and errors are those of `DeadLetters.redrive()`.

        Args:
            select: A collection of item IDs, a predicate on a `DeadLetter`, or None for all.
            timeout: The time limit in seconds, as for `DeadLetters.redrive()`.

        Returns:
            The number of items moved.

        Raises:
            Full: The queue had no space. Items that were already moved stay there.
            TooLarge: Some items exceed the current size limits. All others were moved.
            ConsumerBusy: Another process is consuming or redriving the dead letters.
        """
        return self.queue.dead._unpark(select, timeout)

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a Consumer cannot be pickled, because it works only in the process that opened it. "
            "Pickle the Queue instead, and call its consumer() in the consuming process"
        )

    def __repr__(self) -> str:
        state = " closed" if self.closed else ""
        return f"<mpqueue.Consumer of {self.queue.path!r}{state}>"
