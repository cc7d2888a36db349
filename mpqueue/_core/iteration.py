"""Iteration over a consumer, shared by the synchronous, asyncio and store APIs.

Asking for the next item does not prove that the previous one was processed, so iterating does not
ack unless the caller passes `ack="on_read"`. Otherwise the caller must settle (ack or nack) each
item. If it drops its last reference to an item without doing so, the loop raises UnsettledItem.
"""

import gc
import itertools
import sys
import time
import weakref
from collections.abc import Iterator
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self

# The C extension calls `block_entry`. Import it now, because an import can fail after the process
# has dropped its privileges.
from mpqueue._checks import block_entry as block_entry
from mpqueue._checks.loop_variable import is_loop_variable
from mpqueue._native import Item
from mpqueue._util import log
from mpqueue._util.deadlines import deadline_after, time_left
from mpqueue.exceptions import Closed, CodecError, MpqueueError, Sealed, StaleItem, UnsettledItem

AckMode = Literal["manual", "on_read"]

__all__ = ["IterationMixin", "LoopState", "ack_on_read", "refuse_loop", "release_if_interrupted"]

# How often a loop that is waiting for an item checks whether the caller has dropped an earlier one.
_CHECK_INTERVAL_S = 0.1
_DRAIN_FLUSH_S = 1.0  # How long drain() waits for an unfinished put before it flushes.
_DRAIN_POLL_S = 0.002
# The loop raises UnsettledItem if the leases of this many items keep expiring and nothing is acked.
# Fewer such items cause no error, because they may just belong to a few jobs that hang.
_LIVELOCK_ITEMS = 32
# An item is "dropped" if a loop discards it without an ack or nack, which raises UnsettledItem.
# After this many such errors on one queue, dropped items return to the queue with a delay. The
# first errors cause no delay, so that the items keep their order while the user fixes the loop.
_DROP_LOOP = 10

# For each queue UUID: the number of errors about dropped items, the monotonic time at which the
# delays began, and the time of the last error. This state is not stored in the Queue object,
# because an application may reopen the queue after each error.
_drops: dict[str, tuple[int, float, float]] = {}


class LoopState[T = bytes]:
    """Base class of the iterators. It tracks the items that one loop has delivered."""

    _statement = "for"

    def __init__(self, queue: Any) -> None:
        self._queue = queue
        self._path = queue.path
        # The state of _check_livelock(). `_retried` has the seqs of the items that were redelivered
        # since the last ack. `_acked` is the queue's total of acks, and `_expired` its total of
        # expired leases. Both were read when the first of those items was redelivered.
        self._retried: set[int] = set()
        self._acked = self._expired = -1
        self._previous: Item[T] | None = None
        self._dropped: list[int] = []
        self._finished = False
        # The timeout of each reserve. It is None until the caller asks for the next item while the
        # previous one is still unsettled. From then on, the loop wakes up periodically to check two
        # things: whether the caller has dropped an unsettled item, and whether the queue is sealed
        # and contains only the caller's unsettled items, which ends the loop.
        self._timeout: float | None = None

    def _begin_step(self) -> None:
        """Raise UnsettledItem if the caller has dropped an item without acking or nacking it.

        The previous item counts as dropped if it is unsettled and the caller has no reference to it
        except the loop variable. It is then released. If the caller has kept the item elsewhere, as
        in a list, it counts as dropped only if it is later garbage-collected while still unsettled.
        A later step of the loop raises the error in that case.

        __next__ or __anext__ must call this method directly, because it finds the frame of the
        caller's loop at a fixed depth in the stack.
        """
        item, self._previous = self._previous, None
        if item is not None and not item.settled:
            self._timeout = _CHECK_INTERVAL_S
            baseline = object()
            references = sys.getrefcount(item) - sys.getrefcount(baseline)
            abandoned = references == 0
            if references == 1 and (caller := sys._getframe(1).f_back) is not None:
                abandoned = is_loop_variable(caller, item)
            if not abandoned:
                item._on_drop = _DropRecorder(self)
                # A loop that feeds an executor reserves the whole backlog. If the process is
                # killed, only the items that were being processed must use up an attempt.
                item._note_waiting()
            # Another thread may have settled the item since the check above.
            elif not item.settled:
                item.release()
                self._dropped.append(item.seq)
        # Delete the local variable, or the traceback of the error below would keep the item alive.
        del item
        if self._dropped:
            raise self._error()

    def _end_step(self, item: Item[T] | None) -> None:
        """Remember the item that was just reserved, so that _begin_step() can detect a drop.

        If the caller dropped an earlier item during the reserve, return the new item to the queue
        and raise UnsettledItem instead. The same happens if `item` is a redelivery and
        _check_livelock() finds that leases keep expiring without any ack.
        """
        if self._dropped:
            if item is not None:
                item._unreserve()
            raise self._error()
        if self._timeout and item is not None and item.attempts > 1:
            self._check_livelock(item)
        self._previous = item

    def _check_livelock(self, item: Item[T]) -> None:
        """Record the redelivery of `item`, and check whether the loop is making progress.

        If `item` was already redelivered since the last ack, and the leases of many items have
        expired in that time, return `item` to the queue and raise UnsettledItem. Do nothing if the
        queue has no `lease_timeout`.
        """
        if not getattr(self._queue, "options", self._queue).lease_timeout:
            return
        stats = self._queue._quick_stats()
        if stats.items_acked != self._acked:
            self._acked, self._expired = stats.items_acked, stats.leases_expired
            self._retried.clear()
        expired = min(len(self._retried), stats.leases_expired - self._expired)
        if item.seq in self._retried and expired >= _LIVELOCK_ITEMS:
            self._acked = -1
            item._unreserve()
            raise UnsettledItem(
                f"{self._path}: leases keep expiring and no item is being acked. A lease starts "
                "when the loop receives the item, so it can expire while the item waits for a free "
                "task or thread. Take the next item only when a worker is free, for example by "
                "acquiring a semaphore in the loop, or increase lease_timeout. The items are still "
                "queued"
            )
        self._retried.add(item.seq)

    def _sync_consumer(self) -> IterationMixin[T]:
        raise NotImplementedError

    def _delay_if_repeated(self, seqs: list[int]) -> None:
        """Record that the loop dropped the items `seqs`, and delay them if that keeps happening.

        An application that catches UnsettledItem and restarts its loop would otherwise spin on the
        same items. The items are released instead of nacked, because a nack could dead-letter them.

        Each delay equals the time since the first delay began, which gives a series such as 1, 1,
        2, 4 and 8 seconds. The delays stay between the shortest and the longest nonzero delay in
        the `backoff` option. If that option has no nonzero delay, the items are not delayed.
        """
        now = time.monotonic()
        delays = [each for each in getattr(self._queue, "options", self._queue).backoff if each]
        count, since, last = _drops.get(self._queue.uuid, (0, now, now))
        # If no item has been dropped for a long time, assume that the faulty loop has stopped, and
        # restart the count of UnsettledItem errors.
        if now - last > 2 * max(delays, default=0):
            count = 0
        count, since = count + 1, now if count < _DROP_LOOP else since
        _drops[self._queue.uuid] = count, since, now
        if count < _DROP_LOOP or not delays:
            return
        delay = min(max(now - since, min(delays)), max(delays))
        for seq in seqs:
            # Reserve the item again in order to release it with a delay. It has already returned to
            # the queue, so its original Item object cannot be used.
            with suppress(Closed, Sealed):
                if (item := self._sync_consumer()._reserve_range(seq, seq + 1)[0]) is not None:
                    item.release(delay)

    def _error(self) -> UnsettledItem:
        dropped, self._dropped = self._dropped, []
        self._delay_if_repeated(dropped)
        seq = dropped[0]
        return UnsettledItem(
            f"{self._path}: the loop dropped item {seq} without ack or nack, so the item is still "
            "queued. Iterating does not ack. Pass the item itself to the code that processes it "
            "and call item.ack() there, or process it inside the block:\n"
            f"    {self._statement} item in consumer:\n"
            "        with item:\n"
            "            ..."
        )


class _DropRecorder:
    """A callback that tells a loop that one of its items was garbage-collected while unsettled.

    The callback returns True if the loop is still active and will therefore raise UnsettledItem.
    """

    __slots__ = ("_loop",)

    def __init__(self, loop: LoopState[Any]) -> None:
        self._loop = weakref.ref(loop)

    def __call__(self, seq: int) -> bool:
        loop = self._loop()
        if loop is None or loop._finished:
            return False
        loop._dropped.append(seq)
        return True


class _Follow[T = bytes](LoopState[T]):
    def __init__(self, consumer: IterationMixin[T], ack: AckMode) -> None:
        if ack not in ("manual", "on_read"):
            raise ValueError(f"ack must be 'manual' or 'on_read', not {ack!r}")
        super().__init__(consumer.queue)
        self._consumer = consumer
        self._on_read = ack == "on_read"

    def _sync_consumer(self) -> IterationMixin[T]:
        return self._consumer

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Item[T]:
        self._begin_step()
        try:
            item = None if self._finished else self._reserve()
        except Sealed:
            item = None
        if item is not None and self._on_read:
            return ack_on_read(item)
        self._end_step(item)
        if item is None:
            self._finished = True
            raise StopIteration
        return item

    def _reserve(self) -> Item[T] | None:
        while True:
            item: Item[T] | None = self._consumer.reserve(self._timeout)
            if item is not None or self._dropped or self._consumer._at_end():
                return item
            self._queue._reserve_blocked()


class _Drain[T = bytes](_Follow[T]):
    """The iterator for drain(), which makes one pass over the items that are already queued.

    An item that is requeued during the pass gets a new, higher sequence number, so the same pass
    does not deliver it again.
    """

    def __init__(self, consumer: IterationMixin[T], ack: AckMode) -> None:
        super().__init__(consumer, ack)
        self._first = 0
        self._end = consumer._end_seq()

    def _reserve(self) -> Item[T] | None:
        deadline, warned = None, False
        while True:
            found, self._first, incomplete, isolating = self._consumer._reserve_range(
                self._first, self._end
            )
            item: Item[T] | None = found
            if item is not None or self._dropped or not (incomplete or isolating):
                return item
            if not isolating:  # The pass is waiting for a producer to finish a put.
                deadline = deadline or deadline_after(_DRAIN_FLUSH_S)
                if not time_left(deadline):
                    if not warned:
                        log.warn(
                            "%s: drain() is waiting for a put that has not finished within %g s; "
                            "run `mpqueue doctor` to find the producer",
                            self._path,
                            _DRAIN_FLUSH_S,
                        )
                    # Under the durability policies "sync" and "group", an item is delivered only
                    # after it is flushed. Flush here, because an interrupted put can leave an item
                    # that its producer never flushes.
                    self._consumer.queue.flush()
                    deadline, warned = None, True
            time.sleep(_DRAIN_POLL_S)


def refuse_loop(items: object) -> None:
    """Raise TypeError if ack_many() would reserve new items by iterating over `items`."""
    if type(items) is itertools.islice:  # Unlike map(), it passes the items to no other code.
        for inner in gc.get_referents(items):
            refuse_loop(inner)
    if isinstance(items, (LoopState, IterationMixin)):
        raise TypeError(
            "ack_many() was given a consumer or its iterator, so it would ack items that the "
            "caller has never received. Nothing was acked. Pass a list of the finished items"
        )


def release_if_interrupted(item: Item[Any], error: type[BaseException]) -> None:
    """Return an item to the queue if its decoding was interrupted, for example by Ctrl-C.

    `error` is the type of the exception that decoding raised. For CodecError and MemoryError, this
    function does nothing, because the item itself is assumed to have caused them.
    """
    if not issubclass(error, CodecError | MemoryError):
        with suppress(MpqueueError):
            item._unreserve()


def ack_on_read[T](item: Item[T]) -> Item[T]:
    """Decode, ack and return an item.

    If decoding raises, release_if_interrupted() handles the item and the error propagates. If the
    lease expires during decoding, raise StaleItem.

    If the ack raises, the item is attached to the exception as its `item` attribute, because the
    ack may have taken effect. MemoryError is treated differently. If the ack took effect before the
    MemoryError, the item is returned as usual. Otherwise, the item goes back to the queue and the
    MemoryError propagates.
    """
    try:
        _ = item.value
    except BaseException as error:
        release_if_interrupted(item, type(error))
        raise
    try:
        item.ack()
        # If the lease expired during decoding, the ack had no effect and the queue redelivers the
        # item. Raise instead of returning the item, which would then be delivered twice.
        if not item._acked:
            raise StaleItem(
                f"item {item.seq} lost its lease while it was being decoded; increase lease_timeout"
            )
        return item
    except BaseException as error:
        if isinstance(error, MemoryError):
            if item._acked:  # The item has left the queue, so raising would lose it.
                return item
            item._unreserve()
            raise
        error.item = item  # type: ignore[attr-defined]
        raise


class IterationMixin[T = bytes]:
    """Mixin that makes a consumer iterable and a context manager."""

    if TYPE_CHECKING:
        queue: Any

        def reserve(self, timeout: Any = None) -> Any: ...
        def close(self) -> None: ...
        def _at_end(self) -> bool: ...
        def _end_seq(self) -> int: ...
        def _reserve_range(self, first: int, end: int, /) -> tuple[Any, int, bool, bool]: ...

    def __iter__(self) -> Iterator[Item[T]]:
        return self.follow()

    def follow(self, ack: AckMode = "manual") -> Iterator[Item[T]]:
        """Iterate over items as they arrive, until the queue is sealed and drained.

        The loop can end while items are still in flight. It does not wait for the caller to settle
        them (for example, to ack them from another thread).

        Args:
            ack: With "manual", the caller settles each item, using `with item:` or a later call
                from any thread. With "on_read", each item is decoded and acked before it is
                returned, so delivery is at most once.

        Returns:
            An iterator of items. Each step can raise the same errors as reserve(), except that
            `Sealed` ends the iteration instead.

        Raises:
            UnsettledItem: The caller neither settled an item nor kept a reference to it. The item
                is still queued.
            CodecError: With "on_read", an item cannot be decoded. It is not acked.
            ValueError: `ack` is neither "manual" nor "on_read".
        """
        return _Follow(self, ack)

    def drain(self, ack: AckMode = "manual") -> Iterator[Item[T]]:
        """Iterate once over the items that are in the queue now.

        Each item is delivered at most once, even if it is nacked. Items put after this call are
        left in the queue, as are items that are in flight when the pass reaches them. Items that
        become due during the pass may be left too. Like reserve(), the pass waits for a producer
        that is in the middle of a put. If an item must be retried while no other item is in flight
        (isolation), the pass also waits a limited time for the items in flight to be settled.

        Args:
            ack: See follow().

        Returns:
            An iterator of items. Each step can raise the same errors as follow().

        Raises:
            UnsettledItem: The caller neither settled an item nor kept a reference to it. The item
                is still queued.
            ValueError: `ack` is neither "manual" nor "on_read".
        """
        return _Drain(self, ack)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()
