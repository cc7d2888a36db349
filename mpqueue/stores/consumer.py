"""The public interface of a StoreQueue's consumer. role.py has the implementation."""

from collections.abc import Iterable
from types import EllipsisType
from typing import Any, NoReturn, cast

from mpqueue import stores
from mpqueue._checks.interrupts import defer_signals
from mpqueue._core.dead_letters import Select
from mpqueue._core.iteration import IterationMixin, ack_on_read, refuse_loop
from mpqueue.stores.item import StoreItem
from mpqueue.stores.role import Role


class StoreConsumer[T = bytes](IterationMixin[T]):
    """The consumer of a `StoreQueue`. It is thread-safe and behaves like `mpqueue.Consumer`.

    Create one with `StoreQueue.consumer()`.
    """

    def __init__(self, queue: stores.StoreQueue[T]) -> None:
        """Do not call this directly. Use `StoreQueue.consumer()`."""
        self._role = Role(queue, self)

    @property
    def queue(self) -> stores.StoreQueue[T]:
        """The queue that this consumer reads."""
        return self._role.queue

    @property
    def closed(self) -> bool:
        """Whether the consumer is closed."""
        return self._role.closed

    def reserve(self, timeout: float | None = None) -> StoreItem[T] | None:
        """Reserve the next ready item.

        Args:
            timeout: Seconds to wait for an item, or None to wait indefinitely.

        Returns:
            The item, or None if the timeout expired.

        Raises:
            Sealed: The queue is sealed or shut down, and no more items will be delivered.
            FlushFailed: The attempt could not be stored. The item stays in the queue.
            Closed: The consumer or the queue is closed.
        """
        return self._role.reserve(timeout)

    def next_delay(self) -> float | None:
        """Find out when the next item can be delivered.

        Returns:
            The seconds until a delayed item is due or a lease expires, 0 if an item is ready, or
            None if no item is ready, delayed or in flight with a lease.

        Raises:
            Sealed: See `reserve`.
            Closed: The consumer or the queue is closed.
        """
        return self._role.next_delay()

    def reserve_many(
        self,
        n: int,
        *,
        max_bytes: int | None = None,
        linger: float = 0,
        timeout: float | None = None,
    ) -> list[StoreItem[T]]:
        """Reserve up to `n` items.

        Items that have failed three times are spread over several batches, so a short batch does
        not mean that the queue is empty.

        Args:
            n: The maximum number of items.
            max_bytes: The maximum total size of the bodies in bytes. The first item may exceed it.
            linger: Seconds to wait for more items after the first one.
            timeout: Seconds to wait in total, including `linger`. None waits indefinitely for the
                first item.

        Returns:
            The items, or an empty list if the timeout expired.

        Raises:
            ValueError: `n` or `max_bytes` is less than 1.
            Sealed: The queue is sealed or shut down, and no more items will be delivered.
            FlushFailed: See `reserve`.
            Closed: The consumer or the queue is closed.
        """
        return self._role.reserve_many(n, max_bytes=max_bytes, linger=linger, timeout=timeout)

    def take(self, timeout: float | None = None) -> StoreItem[T] | None:
        """Reserve an item as `reserve` does and ack it immediately, for at-most-once delivery.

        If the ack fails, the exception has the item in its `item` attribute.

        Args:
            timeout: Seconds to wait for an item, or None to wait indefinitely.

        Returns:
            The acked item, or None if the timeout expired.

        Raises:
            CodecError: The item cannot be decoded. It is not acked.
            StaleItem: The lease expired while the item was being decoded, so the item was not
                acked. Increase `lease_timeout`.
            Sealed: See `reserve`.
            FlushFailed: The commit failed, and its outcome is unknown.
            Closed: The consumer or the queue is closed.
            NoSpace: The store has no space for the commit.
        """
        item = self.reserve(timeout)
        if item is not None:
            ack_on_read(cast("Any", item))
        return item

    def peek(self) -> StoreItem[T] | None:
        """Read the next ready item without reserving it or counting a delivery.

        As in `reserve`, items that have no attempts left may be dead-lettered along the way.

        Returns:
            The item, which needs no ack, or None if no item is ready.

        Raises:
            Sealed: See `reserve`.
            Closed: The consumer or the queue is closed.
        """
        return self._role.peek()

    def peek_many(self, n: int, /) -> list[StoreItem[T]]:
        """Return the next ready items without reserving them or counting a delivery.

        Args:
            n: The maximum number of items.

        Returns:
            A list of items in delivery order. They need no ack.

        Raises:
            ValueError: `n` is less than 1.
            Closed: The consumer or the queue is closed.
        """
        return self._role.peek_many(n)

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until an item is ready, without reserving it.

        Args:
            timeout: The maximum wait in seconds, or None to wait indefinitely.

        Returns:
            Whether an item is ready.

        Raises:
            Sealed: See `reserve`.
            Closed: The consumer or the queue is closed.
        """
        return self._role.wait(timeout)

    def ack(self, item: StoreItem[T], *, durable: bool = False) -> None:
        """Remove an item from the queue. Acking it again has no effect.

        Args:
            item: An item in flight.
            durable: Return only after the ack is on disk. The "sync" policy always does this.

        Raises:
            StaleItem: The item was already nacked, released or moved. If the delivery ended because
                its lease expired, the call logs a warning instead of raising, and acks nothing.
            FlushFailed: The commit failed, and its outcome is unknown.
            Closed: The consumer or the queue is closed.
            NoSpace: The store has no space for the commit.
        """
        self._role.ack(item, durable)

    def ack_many(self, items: Iterable[StoreItem[T]], *, durable: bool = False) -> None:
        """Ack several items in one commit. See `StoreItem.ack`.

        Args:
            items: Items in flight.
            durable: Return only after the acks are on disk. The "sync" policy always does this.

        Raises:
            TypeError: `items` is a consumer or an iterator such as drain(). Nothing was acked.
            StaleItem: Some items are neither in flight nor already acked. The others were acked. An
                item that was redelivered after its lease expired causes only a logged warning.
            FlushFailed: The commit failed, and its outcome is unknown.
            Closed: The consumer or the queue is closed.
            NoSpace: The store has no space for the commit.
        """
        refuse_loop(items)
        self._role.ack_many(items, durable)

    def nack(
        self, item: StoreItem[T], delay: float | None = None, *, reason: str | None = None
    ) -> None:
        """Return an item to the queue after a failed attempt.

        Args:
            item: An item in flight.
            delay: Seconds before the redelivery. None uses the queue's `backoff` option. A delay is
                stored as durably as a put.
            reason: A description of the failure. With `max_attempts`, the first and latest reasons
                that this consumer saw are stored if the item becomes a dead letter.

        Raises:
            StaleItem: The delivery has already ended. If an expired lease ended it, the call logs a
                warning instead of raising.
            NoSpace: The store has no space to record `delay`. The item stays in flight.
            FlushFailed: The commit failed, and its outcome is unknown.
            Closed: The consumer or the queue is closed.
        """
        self._role.nack(item, delay, reason=reason)

    def rewind(self) -> tuple[int, int]:
        """Make the items in flight ready again, except those that are being reserved or settled.

        Their deliveries count as attempts. The items are normally ready immediately. An item that
        has had more than 1,000 attempts waits for the backoff instead. This keeps one bad item from
        blocking the others forever in an application that rewinds after every error.

        Returns:
            The number of items and the total size of their bodies in bytes.

        Raises:
            Closed: The consumer or the queue is closed.
        """
        return self._role.rewind()

    def requeue(self, item: StoreItem[T], /) -> None:
        """Move an item in flight to the end of the queue, even if the queue is full or sealed.

        The item keeps its ID, enqueue time and attempt count. The move is atomic and as durable as
        a put.

        Args:
            item: An item in flight.

        Raises:
            StaleItem: The delivery has already ended. If an expired lease ended it, the call logs a
                warning instead of raising.
            NoSpace: The store is full. The item stays in flight.
            FlushFailed: The commit failed, and its outcome is unknown.
            Closed: The consumer or the queue is closed.
        """
        self._role.requeue(item)

    def park(self, item: StoreItem[T]) -> None:
        """Move an item to the dead-letter queue until `unpark` is called.

        Parked items are exempt from `dead_retain`. The move is atomic and as durable as a put.

        Args:
            item: An item in flight.

        Raises:
            StaleItem: See `requeue`.
            NoSpace: The store is full. The item stays in flight.
            FlushFailed: The commit failed, and its outcome is unknown.
            Closed: The consumer or the queue is closed.
        """
        self._role.park(item)

    def unpark(
        self, select: Select | None = None, *, timeout: float | EllipsisType | None = ...
    ) -> int:
        """Move parked items to the end of the queue, keeping their attempt counts.

        An item that has reached `max_attempts` gets one more attempt.

        Args:
            select: A collection of item IDs, a predicate on a `DeadLetter`, or None for all.
            timeout: The time limit in seconds, as for `DeadLetters.redrive()`.

        Returns:
            The number of items moved.

        Raises:
            Full: The queue had no space. Items that were already moved stay there.
            ConsumerBusy: Another thread is consuming or redriving the dead letters.
        """
        return self.queue.dead._unpark(select, timeout)

    def checkpoint(self) -> None:
        """Make all earlier puts and acks durable.

        Raises:
            NoSpace: The store is full.
            FlushFailed: The commit failed, and its outcome is unknown.
            Poisoned: An earlier commit failed. Close and reopen the queue and its store.
            Closed: The consumer or the queue is closed.
        """
        self._role.checkpoint()

    def close(self) -> None:
        """Close the consumer and make its items in flight ready again. This is idempotent.

        An item that the application has not read uses up no attempt. Neither does any item in
        flight during an orderly shutdown, such as Ctrl-C.
        """
        self._role.close()

    def _reserve_range(
        self, first: int, end: int, /
    ) -> tuple[StoreItem[T] | None, int, bool, bool]:
        return self._role._reserve_range(first, end)

    @defer_signals()
    def _set_exempt(self, count: int) -> None:
        """Set how many items in flight do not count toward the queue's capacity."""
        with (queue := self._role.queue)._state_lock:
            self._role.exempt, queue._wants_space = count, False
            queue._space.notify_all()

    def _set_unfinished(self, count: int) -> None:
        """Ignore `count`, the number of acked items that are still being processed.

        The consumer of a `Queue` shares this number with the queue's other handles. A StoreQueue
        has only one handle, so there is nothing to do.
        """

    def _end_seq(self) -> int:
        return self._role._end_seq()

    def _at_end(self) -> bool:
        return self._role._at_end()

    def _redrive(
        self, items: tuple[StoreItem[T], ...], queue: stores.StoreQueue[Any], timeout: float | None
    ) -> int:
        return self._role._redrive(items, queue, timeout)

    def _discard_until(self, seq: int, /) -> int:
        return self._role._discard_until(seq)

    def _redrive_next(self, seq: int, /) -> StoreItem[T] | None:
        """Skip the unread dead letters below `seq`, and reserve the next one without waiting."""
        if seq:
            self._role.skip_to(seq)
        return self.reserve(0)

    def _redrive_skip(self, item: StoreItem[T]) -> None:
        """Skip a dead letter that was not selected to be redriven or deleted.

        The dead letter stays in flight until the consumer closes, so that this consumer does not
        receive it again. The delivery does not count as an attempt.
        """
        item._settled = True

    def _owns(self, item: StoreItem[T]) -> bool:
        return self._role._owns(item)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a StoreConsumer cannot be pickled, because a store belongs to one process")

    def __repr__(self) -> str:
        return f"<mpqueue.stores.StoreConsumer of {self.queue.path!r}{' closed' * self.closed}>"
