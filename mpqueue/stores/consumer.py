"""The consumer of a StoreQueue.

The consumer reads the store in sequence order, and `_cursor` is its read position. A ready item is
either at or after that position, or in `_returned`, the sorted list of items that await redelivery.
The lowest sequence number is delivered first. Each delivery has its own `Delivery` object, so an
item object from an earlier delivery cannot settle a later one.
"""

from __future__ import annotations

import bisect
import heapq
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Generic, NoReturn, cast

from typing_extensions import TypeVar

from mpqueue import stores
from mpqueue._core.dead_letters import PARKED, Select, parked
from mpqueue._core.iteration import IterationMixin, ack_on_read
from mpqueue._core.stdlib_compat import check_delay, check_timeout
from mpqueue._model import extension, layout
from mpqueue._native import is_shutdown
from mpqueue.exceptions import Closed, OutOfRange, Poisoned, Sealed, StaleItem
from mpqueue.stores import attempts
from mpqueue.stores import entry as entries
from mpqueue.stores.base import Op
from mpqueue.stores.entry import ATTEMPTS, Entry, key_of
from mpqueue.stores.item import Delivery, StoreItem

T = TypeVar("T", default=bytes)

TEXT_MAX = 1000  # The maximum stored size of a failure reason, in bytes.
# Waiting threads recheck the queue at this interval, because a finalizer or signal handler cannot
# always take the lock to wake them.
POLL_S = 1.0


class StoreConsumer(IterationMixin[T], Generic[T]):
    """The consumer of a `StoreQueue`. It is thread-safe and behaves like `mpqueue.Consumer`."""

    def __init__(self, queue: stores.StoreQueue[T]) -> None:
        """Do not call this directly. Use `StoreQueue.consumer()`."""
        self.queue: stores.StoreQueue[T] = queue
        self.closed = False
        self._pid = os.getpid()
        self._cursor = queue._oldest  # The lowest sequence number that has not been read yet.
        self._returned: list[int] = []
        self._in_flight: dict[int, Delivery] = {}
        self._delayed: list[tuple[float, int]] = []  # A heap of (due time, seq).
        self._leases: list[tuple[float, int]] = []  # A heap of (expiry time, seq).
        # The time and reason of each item's first and latest failure.
        self._failures: dict[int, list[tuple[int, bytes]]] = {}
        # The seq and delivery of each item that the application left unsettled.
        self._dropped: deque[tuple[int, Delivery | None]] = deque()
        self._refunded: set[int] = set()
        self._state_lock: Any = queue._state_lock
        self._guard = queue._guard
        self._reserve_lock = threading.RLock()

    @property
    def _lock(self) -> Any:
        """The queue's state lock, after checking that the call is not reentrant."""
        if self._state_lock._is_owned():
            self._guard.refuse()
        return self._state_lock

    def _check(self) -> None:
        """Raise if closed, then process dropped items, elapsed delays and expired leases.

        The caller holds the lock.
        """
        if self.closed:
            raise Closed(f"{self.queue.path}: this consumer was closed")
        if self._pid != os.getpid():
            raise Closed(f"{self.queue.path}: this consumer belongs to the parent process")
        self.queue._check()
        while self._dropped:
            seq, delivery = self._dropped.popleft()
            if delivery is not None and self._in_flight.get(seq) is delivery:
                if not delivery.started:
                    self._refund(seq)
                    self._return(seq)
                else:
                    self._postpone(seq, attempts.backoff(self.queue, delivery.attempts))
        while self._delayed and self._delayed[0][0] <= time.monotonic():
            bisect.insort(self._returned, heapq.heappop(self._delayed)[1])
        while self._leases and self._leases[0][0] <= time.monotonic():
            due, seq = heapq.heappop(self._leases)
            delivery = self._in_flight.get(seq)
            if delivery is not None and delivery.due == due and not delivery.committing:
                self._record_failure(seq, "the lease expired")
                self._return(seq)
                self.queue._counters["expired_leases"] += 1

    # ---- reserving

    def reserve(self, timeout: float | None = None) -> StoreItem[T] | None:
        """Reserve the ready item with the lowest sequence number.

        Args:
            timeout: Seconds to wait for an item, or None to wait indefinitely.

        Returns:
            The item, or None if the timeout expired.

        Raises:
            Sealed: The queue is sealed or shut down, and no more items will be delivered.
            Closed: The consumer or the queue is closed.
        """
        return _received(self._prefetch(timeout))

    def _prefetch(self, timeout: float | None) -> StoreItem[T] | None:
        check_timeout(timeout)
        deadline = None if timeout is None else time.monotonic() + timeout
        while True:
            item = self._next(deliver=True)
            if item is not None or not self._wait_for_more(deadline):
                return item

    def _reserve_range(self, first: int, end: int, /) -> tuple[StoreItem[T] | None, int, bool]:
        item = _received(self._next(deliver=True, seqs=range(first, end)))
        return item, first if item is None else item.seq + 1, False

    def _end_seq(self) -> int:
        with self._lock:
            self._check()
            return self.queue._written

    def _at_end(self) -> bool:
        """Return whether the queue is sealed or shut down and all its items are in flight."""
        queue = self.queue
        with self._reserve_lock, self._lock:
            self._check()
            return (queue._sealed or queue._is_shutdown) and queue._depth == len(self._in_flight)

    def _wait_for_more(self, deadline: float | None) -> bool:
        """Wait until an item may be ready. Return False if the deadline passes first."""
        queue = self.queue
        with self._lock:
            while True:
                self._check()
                if queue._immediate_shutdown or (queue._is_shutdown and queue._depth == 0):
                    raise Sealed(f"{queue.path}: this handle was shut down")
                if self._returned or self._cursor < queue._written:
                    return True
                if queue._sealed and queue._depth == 0:
                    raise Sealed(f"{queue.path}: the queue is sealed and drained")
                now = time.monotonic()
                ends = [now + POLL_S, *(due for due, _ in self._leases[:1] + self._delayed[:1])]
                if deadline is not None:
                    if deadline <= now:
                        return False
                    ends.append(deadline)
                queue._items.wait(max(0.0, min(ends) - now))

    def _pop_ready(self, seqs: range) -> int | None:
        """Remove and return the lowest ready seq in `seqs`. The caller holds the lock."""
        index = bisect.bisect_left(self._returned, seqs.start)
        if index < len(self._returned):
            return self._returned.pop(index) if self._returned[index] in seqs else None
        if self._cursor >= min(self.queue._written, seqs.stop):
            return None
        self._cursor += 1
        return self._cursor - 1

    def _next(self, deliver: bool, seqs: range = range(2**64)) -> StoreItem[T] | None:
        """Mark the next ready item as in flight and return it, or return None.

        If `deliver` is false, no attempt is counted and the caller must make the item ready again.
        """
        with self._reserve_lock:
            while True:
                with self._lock:
                    self._check()
                    if self.queue._immediate_shutdown or (seq := self._pop_ready(seqs)) is None:
                        return None
                    delivery = self._in_flight[seq] = Delivery()
                try:
                    item = self._read(seq, delivery, deliver)
                except BaseException:
                    with self._lock:
                        if self._in_flight.get(seq) is delivery:
                            self._return(seq)
                    raise
                if item is not None:
                    return item

    def _read(self, seq: int, delivery: Delivery, deliver: bool) -> StoreItem[T] | None:
        """Read a reserved item. Return None if it is missing, delayed or out of attempts."""
        queue = self.queue
        value = queue.store.get(key_of(queue._prefix, seq))
        if value is None:
            self._skip_gap(seq)
            return None
        entry = entries.unpack(value)
        delivery.size = len(entry.body)
        if (delay := entries.delay_of(entry)) > 0:
            with self._lock:
                self._postpone(seq, delay)
            return None
        before = attempts.count_of(queue, seq, entry)
        if queue.max_attempts is not None and before >= queue.max_attempts:
            self._dead_letter(StoreItem(self, seq, entry, before, delivery), "attempts")
            return None
        if deliver:
            return self._begin(StoreItem(self, seq, entry, before + 1, delivery), delivery)
        return StoreItem(self, seq, entry, before, None)

    def _postpone(self, seq: int, delay: float) -> None:
        """Turn an item in flight into a delayed item. The caller holds the lock."""
        del self._in_flight[seq]
        heapq.heappush(self._delayed, (time.monotonic() + delay, seq))
        self.queue._items.notify_all()

    def next_delay(self) -> float | None:
        """Return the seconds until the next item is ready, or None if none is ready or delayed."""
        if self.peek() is not None:
            return 0.0
        with self._lock:
            return max(0.0, self._delayed[0][0] - time.monotonic()) if self._delayed else None

    def _skip_gap(self, seq: int) -> None:
        """Advance the cursor past sequence numbers of failed puts and previously acked items."""
        queue = self.queue
        with self._lock:
            del self._in_flight[seq]
            written = queue._written
        following, _ = next(entries.scan(queue.store, queue._prefix, seq), (written, b""))
        with self._lock:
            self._cursor = max(self._cursor, min(written, following))

    def _begin(self, item: StoreItem[T], delivery: Delivery) -> StoreItem[T]:
        """Record a delivery before the handler runs, so that it counts even after a crash."""
        queue = self.queue
        if ops := attempts.writes(queue, [(item.seq, item.attempts)]):
            self._guard.commit(ops, False)
        with self._lock:
            self._check()
            queue._counts[item.seq] = delivery.attempts = item.attempts
            queue._counters["delivered_items"] += 1
            queue._counters["redelivered_items"] += item.attempts > 1
            if queue.lease_timeout is not None:
                self._lease(item.seq, delivery, queue.lease_timeout)
        return item

    def reserve_many(
        self,
        n: int,
        *,
        max_bytes: int | None = None,
        linger: float = 0,
        timeout: float | None = None,
    ) -> list[StoreItem[T]]:
        """Reserve up to `n` items.

        Args:
            n: The maximum number of items.
            max_bytes: The maximum total size of the bodies. The first item may exceed it.
            linger: Seconds to wait for more items after the first one.
            timeout: Seconds to wait for the first item, or None to wait indefinitely.

        Returns:
            The items, or an empty list if the timeout expired.

        Raises:
            ValueError: `n` or `max_bytes` is less than 1.
            Sealed: The queue is sealed or shut down, and no more items will be delivered.
        """
        if n < 1 or (max_bytes is not None and max_bytes < 1):
            raise ValueError(
                f"reserve_many() requires n >= 1 and max_bytes >= 1, got {n} and {max_bytes}"
            )
        check_timeout(linger)
        items: list[StoreItem[T]] = []
        size = 0
        deadline = time.monotonic() + linger
        while len(items) < n:
            if items and max_bytes is not None:
                ahead = self.peek()
                if ahead is not None and size + max(1, len(ahead._entry.body)) > max_bytes:
                    break
            try:
                item = self._prefetch(max(0.0, deadline - time.monotonic()) if items else timeout)
            except Sealed:
                if not items:
                    raise
                break
            if item is None:
                break
            if not items:
                deadline = time.monotonic() + linger
            items.append(item)
            size += len(item._entry.body)
        for item in items:
            _received(item)
        return items

    def take(self, timeout: float | None = None) -> StoreItem[T] | None:
        """Reserve an item as `reserve` does and ack it immediately, for at-most-once delivery.

        An item that cannot be decoded raises `CodecError` and is not acked.

        Args:
            timeout: Seconds to wait for an item, or None to wait indefinitely.

        Returns:
            The acked item, or None if the timeout expired.
        """
        item = self.reserve(timeout)
        if item is not None:
            ack_on_read(cast("Any", item))
        return item

    def peek(self) -> StoreItem[T] | None:
        """Return the next ready item without reserving it, or None if no item is ready."""
        return next(iter(self.peek_many(1)), None)

    def peek_many(self, n: int, /) -> list[StoreItem[T]]:
        """Return the next ready items without reserving them or counting a delivery.

        Args:
            n: The maximum number of items.

        Raises:
            ValueError: `n` is less than 1.
        """
        if n < 1:
            raise ValueError(f"peek_many() requires n >= 1, got {n}")
        items: list[StoreItem[T]] = []
        with self._reserve_lock:
            try:
                while len(items) < n and (item := self._next(deliver=False)) is not None:
                    items.append(item)
            finally:
                self._return_all(item.seq for item in items)
        return items

    def discard_until(self, seq: int, /) -> int:
        """Discard the ready and delayed items below `seq`, with the durability of an ack.

        Items in flight are not affected.

        Args:
            seq: The first sequence number that is kept.

        Returns:
            The number of items discarded.
        """
        visited: list[int] = []
        with self._reserve_lock:
            try:
                while (item := self._next(deliver=False)) is not None:
                    visited.append(item.seq)
                    if item.seq >= seq:
                        break
                with self._lock:
                    for each in (*self._returned, *(each for _, each in self._delayed)):
                        if each < seq:
                            self._in_flight[each] = Delivery()
                            visited.append(each)
                    self._returned = sorted(each for each in self._returned if each >= seq)
                    self._delayed = sorted(pair for pair in self._delayed if pair[1] >= seq)
                below = [each for each in visited if each < seq]
                self._settle(below)
            finally:
                self._return_all(visited)
        with self._lock:
            self.queue._counters["skipped_items"] += len(below)
            self.queue._counters["acked_items"] -= len(below)
        return len(below)

    def skip(self) -> int | None:
        """Discard the next ready item and return its sequence number, or None if none is ready."""
        item = self._next(deliver=True)
        if item is None:
            return None
        item.ack()
        with self._lock:
            counters = self.queue._counters
            counters["skipped_items"] += 1
            counters["acked_items"] -= 1
            counters["delivered_items"] -= 1
            counters["redelivered_items"] -= item.attempts > 1
        return item.seq

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until an item is ready, without reserving it.

        Args:
            timeout: The maximum wait in seconds, or None to wait indefinitely.

        Returns:
            Whether an item is ready.
        """
        check_timeout(timeout)
        deadline = None if timeout is None else time.monotonic() + timeout
        while self.peek() is None:
            if not self._wait_for_more(deadline):
                return False
        return True

    # ---- settling

    def ack(self, item: StoreItem[T], durable: bool = False) -> None:
        """Ack an item. See `StoreItem.ack`."""
        self.ack_many([item], durable)

    def ack_many(self, items: Iterable[StoreItem[T]], durable: bool = False) -> None:
        """Ack several items in one commit. See `StoreItem.ack`.

        Args:
            items: Items in flight.
            durable: Whether to wait until the acks are on disk.

        Raises:
            StaleItem: Some of the items are no longer in flight. The others were acked.
        """
        items = [_checked(item) for item in items]
        with self._lock:
            self._check()
            current = [item.seq for item in items if self._has(item)]
            self._begin_commit(current)
            others = [item for item in items if not self._has(item)]
        self._settle(current, durable)
        for item in items:
            item._settled = True
        for item in others:
            if item._delivery is None or not item._delivery.acked:
                self._raise_stale(item)

    def ack_up_to(self, seq: int) -> int:
        """Ack all items in flight whose sequence number is below `seq`.

        Args:
            seq: The first sequence number that is not acked.

        Returns:
            The number of acked items.

        Raises:
            OutOfRange: `seq` is beyond the consumer's read position. Nothing was acked.
        """
        with self._lock:
            self._check()
            if seq > self._cursor:
                raise OutOfRange(
                    f"{self.queue.path}: sequence number {seq} was not delivered yet; nothing was "
                    "acked"
                )
            in_flight = self._in_flight.items()
            below = [each for each, delivery in in_flight if each < seq and delivery.received]
            self._begin_commit(below)
        self._settle(below)
        return len(below)

    def _settle(self, seqs: Sequence[int], durable: bool = False) -> None:
        queue = self.queue
        if not seqs:
            return
        if durable and queue._poison is not None:
            self._abort_commit(seqs)
            raise Poisoned(queue._poison_errno, queue._poison)
        durable = durable or queue.durability == "sync"

        def on_done(error: Exception | None) -> None:
            if error is None:
                self._forget(seqs, acked=True)
            else:
                self._abort_commit(seqs)

        ops = [op for seq in seqs for op in self._removal(seq)]
        if failure := queue._commit(ops, on_done, durable):
            raise failure

    def _removal(self, seq: int) -> list[Op]:
        ops: list[Op] = [(key_of(self.queue._prefix, seq), None)]
        if self.queue._has_counts:
            ops.append((key_of(ATTEMPTS, seq), None))
        return ops

    def _forget(self, seqs: Iterable[int], acked: bool = False) -> None:
        """Drop the in-memory state of deleted items and wake producers that wait for space."""
        queue = self.queue
        with self._lock:
            for seq in seqs:
                if (delivery := self._in_flight.pop(seq, None)) is not None:
                    delivery.acked = acked
                    queue._depth -= 1
                    queue._counters["acked_items"] += 1
                queue._counts.pop(seq, None)
                self._failures.pop(seq, None)
                self._refunded.discard(seq)
            queue._wants_space = False
            queue._space.notify_all()
            if queue._sealed or queue._is_shutdown:
                queue._items.notify_all()

    def nack(
        self, item: StoreItem[T], delay: float | None = None, *, reason: str | None = None
    ) -> None:
        """Return an item to the queue for redelivery. See `StoreItem.nack`."""
        _checked(item)._rejected = True
        queue = self.queue
        if delay is None:
            delay = attempts.backoff(queue, item.attempts)
        delayed = entries.delayed(item._entry, delay) if delay else None
        with self._lock:
            self._check()
            if not self._has(item):
                item._settled = True
                self._raise_stale(item)
            self._record_failure(item.seq, reason)
            queue._counters["nacked_items"] += 1
            if delayed is None:
                self._return(item.seq)
            else:
                self._begin_commit([item.seq])
        if delayed is not None:
            try:
                queue._commit_or_raise([(key_of(queue._prefix, item.seq), entries.pack(delayed))])
            except BaseException:
                self._abort_commit([item.seq])
                raise
            with self._lock:
                self._postpone(item.seq, delay)
        item._settled = True

    def _release(self, item: StoreItem[T], delay: float) -> None:
        item._rejected = True
        check_delay(delay)
        queue = self.queue
        if (ops := attempts.writes(queue, [(item.seq, item.attempts - 1)])) and self._holds(item):
            queue._commit_or_raise(ops, False)
        with self._lock:
            self._check()
            if self._has(item):
                queue._counts[item.seq] = item.attempts - 1
        self.nack(item, delay)

    def rewind(self) -> tuple[int, int]:
        """Make all items in flight ready again.

        Returns:
            The number of items and the total size of their bodies in bytes.
        """
        with self._lock:
            self._check()
            seqs = [seq for seq, delivery in self._in_flight.items() if not delivery.committing]
            size = sum(self._in_flight[seq].size for seq in seqs)
            for seq in seqs:
                self._return(seq)
        return len(seqs), size

    # ---- items in flight

    def _has(self, item: StoreItem[T]) -> bool:
        return item._delivery is not None and self._in_flight.get(item.seq) is item._delivery

    def _owns(self, item: StoreItem[T]) -> bool:
        return item._consumer is self

    def _holds(self, item: StoreItem[T]) -> bool:
        with self._lock:
            if self.closed or self.queue._closed:
                return False
            self._check()
            return self._has(item)

    def _return(self, seq: int) -> None:
        """Make an item in flight ready again. The caller holds the lock."""
        del self._in_flight[seq]
        bisect.insort(self._returned, seq)
        self.queue._items.notify_all()

    def _begin_commit(self, seqs: Iterable[int]) -> None:
        """Protect items from lease expiry during their commit. The caller holds the lock."""
        self._guard.check()
        for seq in seqs:
            self._in_flight[seq].committing = True

    def _abort_commit(self, seqs: Iterable[int]) -> None:
        """Keep items in flight after their commit failed, and resume their leases."""
        with self._lock:
            for seq in seqs:
                if (delivery := self._in_flight.get(seq)) is not None:
                    delivery.committing = False
                    if delivery.due:
                        self._lease(seq, delivery, delivery.due - time.monotonic())

    def _return_all(self, seqs: Iterable[int]) -> None:
        with self._lock:
            for seq in seqs:
                if seq in self._in_flight:
                    self._return(seq)

    def _abandon(self, item: StoreItem[T]) -> None:
        """Schedule the redelivery of an item that the application left in flight.

        The caller may be a finalizer that runs while the lock is held, so this method never waits
        for the lock. If the lock is not free, the next `_check` schedules the redelivery.
        """
        self._dropped.append((item.seq, item._delivery))
        if not self._state_lock._is_owned() and self._state_lock.acquire(blocking=False):
            try:
                self._check()
            finally:
                self._state_lock.release()

    def _require(self, item: StoreItem[T]) -> None:
        """Raise StaleItem unless the item is in flight. The caller holds the lock."""
        self._check()
        if not self._has(item):
            self._raise_stale(item)

    def _raise_stale(self, item: StoreItem[T]) -> NoReturn:
        raise StaleItem(
            f"{self.queue.path}: item {item.seq} is no longer in flight, because it was already "
            "settled or its lease expired; nothing was changed"
        )

    # ---- leases, failures, dead letters

    def _lease(self, seq: int, delivery: Delivery, seconds: float) -> None:
        delivery.due = time.monotonic() + seconds
        heapq.heappush(self._leases, (delivery.due, seq))
        self.queue._items.notify_all()

    def _extend(self, item: StoreItem[T], seconds: float) -> None:
        if not seconds >= 0:
            raise ValueError(f"extend_lease() requires a number of seconds >= 0, got {seconds}")
        with self._lock:
            self._require(item)
            if self.queue.lease_timeout is not None:
                self._lease(item.seq, self._in_flight[item.seq], seconds)

    def _record_failure(self, seq: int, text: str | None) -> None:
        """Record a failure reason. Only an item's first and latest failures are kept."""
        if self.queue.max_attempts is not None and text is not None:
            failure = (time.time_ns(), self._stored_reason(text))
            self._failures[seq] = [self._failures.get(seq, [failure])[0], failure]

    def requeue(self, item: StoreItem[T], /) -> None:
        """Move an item in flight to the end of the queue, even if the queue is full or sealed.

        The item keeps its ID, enqueue time and attempt count. The move is atomic and as durable as
        a put.

        Args:
            item: An item in flight.

        Raises:
            StaleItem: The item is no longer in flight.
            NoSpace: The store is full. The item stays in flight.
            FlushFailed: The commit failed, and its outcome is unknown.
        """
        _checked(item)._rejected = True
        self._move(item, self.queue, 0, attempts=item.attempts.to_bytes(4, "little"))
        with self._lock:
            self.queue._counters["moved_items"] += 1

    def park(self, item: StoreItem[T]) -> None:
        """Move an item to the dead-letter queue until `unpark` is called.

        Parked items are exempt from `dead_retain`. Durability and exceptions are as for `requeue`.

        Args:
            item: An item in flight.
        """
        self._dead_letter(_checked(item), PARKED)

    def unpark(self, select: Select | None = None, *, timeout: float | None = 0) -> int:
        """Move parked items to the end of the queue, keeping their attempt counts.

        Args:
            select: The items to move, as for `mpqueue.DeadLetters.redrive`, or None for all.
            timeout: Seconds to wait for space, or None to wait indefinitely.

        Returns:
            The number of items moved.

        Raises:
            Full: The queue had no space. Items that were already moved stay there.
        """
        return self.queue.dead.redrive(parked(select), timeout=timeout)

    def _stored_reason(self, reason: str) -> bytes:
        """Encrypt a reason if necessary, and truncate it to TEXT_MAX bytes of valid UTF-8."""
        cipher = self.queue._cipher
        text: str = reason if cipher is None else cipher.encrypt_reason(reason)
        return text.encode(errors="backslashreplace")[:TEXT_MAX].decode(errors="ignore").encode()

    def _dead_letter(self, item: StoreItem[T], reason: str) -> None:
        """Move an item to the dead-letter queue. On failure, the item stays in flight."""
        item._rejected = True
        more = {
            "attempts": item.attempts.to_bytes(4, "little"),
            "reason": self._stored_reason(reason),
            "enqueued": item._entry.enqueued_at.to_bytes(8, "little"),
        }
        if failures := self._failures.get(item.seq):
            more["history"] = extension.pack_history(*failures)
        self._move(item, self.queue._dead_queue, 0, **more)
        with self._lock:
            self.queue._counters["dead_items"] += 1

    def _redrive(
        self, items: tuple[StoreItem[T], ...], queue: stores.StoreQueue[Any], timeout: float | None
    ) -> int:
        """Move the first of `items` back to `queue`, and return the number moved, which is 1."""
        metadata = extension.unpack(items[0]._extension)
        was_parked = metadata.get(layout.EXT_REASON) == PARKED.encode()
        kept = {"attempts": metadata[layout.EXT_ATTEMPTS]} if was_parked else {}
        self._move(items[0], queue, timeout, **kept)
        return 1

    def _redrive_skip(self, item: StoreItem[T]) -> None:
        """Leave an item in flight until the consumer closes, without counting the delivery."""
        item._settled = True

    def _move(
        self, item: StoreItem[T], to: stores.StoreQueue[Any], timeout: float | None, **more: bytes
    ) -> None:
        """Append an item to the queue `to` and delete the original in the same commit."""
        with self._lock:
            self._require(item)
            self._begin_commit([item.seq])
        origin = extension.pack_origin(item.id)
        moved: Entry = entries.moved(item._entry, origin, **more)
        within = moved if to is self.queue else None
        try:
            to._put([(moved.body, moved.extension)], timeout, self._removal(item.seq), within)
        except BaseException:
            self._abort_commit([item.seq])
            raise
        item._settled = True
        self._forget([item.seq])

    # ---- checkpointing and closing

    def checkpoint(self) -> None:
        """Make all earlier acks durable. See `StoreQueue.flush` for the exceptions."""
        with self._lock:
            self._check()
        self.queue.flush()

    def close(self) -> None:
        """Close the consumer and make its items in flight ready again. This is idempotent."""
        queue, stopping = self.queue, is_shutdown(sys.exception())
        with self._lock:
            if self.closed:
                return
            self.closed = True
            delayed = (seq for _, seq in self._delayed)
            if self._pid != os.getpid():
                return
            queue._oldest = min([*self._in_flight, *self._returned, *delayed, self._cursor])
            queue._items.notify_all()
            for seq, delivery in self._in_flight.items():
                unprocessed = stopping or not delivery.started
                if unprocessed and delivery.received and not delivery.committing:
                    self._refund(seq)
            counts = [(seq, queue._counts[seq]) for seq in self._refunded if seq in queue._counts]
        if ops := attempts.writes(queue, counts):
            with suppress(Exception):  # A failure costs each item only one attempt.
                self._guard.commit(ops, False)

    def _refund(self, seq: int) -> None:
        """Undo the attempt of an item in flight, which close() stores. The lock is held."""
        self.queue._counts[seq] = self._in_flight[seq].attempts - 1
        self._refunded.add(seq)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a StoreConsumer cannot be pickled, because a store belongs to one process")

    def __repr__(self) -> str:
        return f"<mpqueue.stores.StoreConsumer of {self.queue.path!r}{' closed' * self.closed}>"


def _received(item: StoreItem[T] | None) -> StoreItem[T] | None:
    """Record that the item is being returned to the application."""
    if item is not None and item._delivery is not None:
        item._delivery.received = True
    return item


def _checked(item: StoreItem[T]) -> StoreItem[T]:
    if not isinstance(item, StoreItem):
        raise TypeError(f"expected an item of this queue, got {type(item).__name__}")
    return item
