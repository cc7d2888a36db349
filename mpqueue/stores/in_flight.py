"""The in-memory state of a StoreConsumer: its read position, items in flight and leases.

The consumer reads the store in sequence order. Its read position, `_read_seq`, is the first
sequence number that it has not read. If an earlier item becomes ready, for example after a nack, it
is added to `_returned`. `_returned` also decides whether a returned item or an unread item is
delivered next. Each delivery has its own `Delivery` object, so an item object from an earlier
delivery cannot settle a later one.

"The lock" is the queue's state lock. An item is *blamed* for a failure if the attempt is attributed
to it (see attempts.py).
"""

import heapq
import math
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, NoReturn

from mpqueue import stores
from mpqueue._checks import blame
from mpqueue._checks.interrupts import defer_signals
from mpqueue._native import process_key
from mpqueue._util.durations import as_seconds
from mpqueue.exceptions import Closed, ConsumerGone, StaleItem
from mpqueue.stores import attempts
from mpqueue.stores.isolation import Isolation
from mpqueue.stores.item import Delivery, StoreItem
from mpqueue.stores.ready import OTHERS_PER_FAILURE, ReadyItems

BUSY_LOOP_PAUSE_S = 0.001

# Leases that expire within this many seconds of each other count as expiring together. This is far
# longer than the time between two reserves of a batch.
_TOGETHER_S = 0.05
# The heap of leases is rebuilt once it has this many entries beyond two per item in flight.
_OBSOLETE_LEASES = 100
TEXT_MAX = 1000  # The maximum stored size of a failure reason, in bytes.
# Waiting threads recheck the queue at this interval. A finalizer that returns an item to the queue
# cannot always take the lock to wake those threads.
POLL_S = 1.0
BUSY_POLL_S = 0.001  # The polling interval while another thread loads or settles an item.


class InFlight[T = bytes]:
    """The in-memory part of the consumer's implementation. No method here calls the store."""

    def __init__(self, queue: stores.StoreQueue[T], consumer: stores.StoreConsumer[T]) -> None:
        self._consumer_ref = weakref.ref(consumer)
        self.queue: stores.StoreQueue[T] = queue
        self.closed = False
        # Whether the consumer closed itself. It does so once the application has dropped its last
        # reference to the StoreConsumer and has settled every item.
        self._auto_closed = False
        self._closing = False  # True while close() is writing to the store.
        self._process, self._pid = process_key(), os.getpid()
        self._read_seq = queue._oldest  # The lowest sequence number that has not been read yet.
        # Role.skip_to() advances the read position past items that stay in the queue. This is the
        # position before its first call, or 2**64 if there was none. The next consumer must not
        # start after it, or that consumer would miss the skipped items.
        self._lowest_skipped = 1 << 64
        self._raised_blocks = 0  # The number of `with item:` blocks that ended with an exception.
        # Whether the warning about entering `with item:` for an acked item has been logged.
        self._reported_reentry = False
        # Whether the warning about using an item after its consumer was closed has been logged.
        self._reported_closed = False
        self._returned = ReadyItems(queue._retry_turn)
        # An earlier consumer may have left retries: items that failed at least twice, or that were
        # released with a delay (their attempt count is 0). This consumer can sort a retry only
        # after reading it from the store, so read up to the last retry before delivering the first.
        # The retries then have the same order as in `mpqueue.Queue`.
        retries = (seq for seq, count in queue._counts.items() if count != 1)
        self._returned.let_others_go_first(max(retries, default=0) + 1)
        # The seq and put time of the oldest item that is neither delayed nor a retry, as cached by
        # Role._find_unread().
        self._oldest_unread: tuple[int, int] | None = None
        # A sequence number that an earlier consumer saved, or 0. Unread items below it are
        # delivered before the repeatedly failed items that earlier consumers left.
        self._inherited_turn = queue._retry_turn
        # Items with this or a higher sequence number were put after this consumer was opened.
        # Role._inherit() does not schedule them ahead of the retries that an earlier consumer left.
        self._end_at_open = queue._written
        # Items that are repeatedly released with a delay are redelivered in rounds. This is the
        # number of such releases that remain in the current round. After each round, some unread
        # items are delivered before the next one begins; see _count_postponement().
        self._round_left = 0
        self._in_flight: dict[int, Delivery] = {}
        # The deliveries whose lease has expired. Each can still be acked until its item is
        # redelivered or moved, or rewind() is called. native/retry/lease.c has the same rule.
        self._expired: dict[int, Delivery] = {}
        # A deduplication key refers to the seq of its item's original put, but a moved item has a
        # new seq. Once a moved item has been delivered, `_moved_to` maps its old seq to the new
        # one, and `_moved_from` does the reverse. The values of `_moved_to` are sets, because
        # several items can have the same key after a redrive.
        self._moved_to: dict[int, set[int]] = {}
        self._moved_from: dict[int, int] = {}
        self._expiries: dict[int, int] = {}  # The number of lease expiries, by the item's seq.
        # The seq of the latest item whose lease expiry has not been logged yet, or 0.
        self._unreported_seq = 0
        # Tracks one item, to detect that the application releases it endlessly. The fields are its
        # seq, how often it was released, and how often other items were released since its last
        # release. native/ack/fairness.c uses the same method.
        self._released = (0, 0, 0)
        self._isolation = Isolation(self._in_flight)
        # The seq of an item that is alone in flight on its last attempt, or 0. A crash is
        # attributed to that item.
        self._sole_seq = 0
        self._leases: list[tuple[float, int]] = []  # A heap of (expiry time, seq).
        # When two leases expire almost together, this is set to the later of their expiry times. An
        # item whose lease expires at or before this time is not blamed for the expiry, because the
        # application may have been stuck on one of the other items.
        self._shared_expiry = 0.0
        # Maps an item's seq to the time and reason of its first failure and of its latest failure.
        self._failures: dict[int, list[tuple[int, bytes]]] = {}
        # Whether the latest automatic dead-lettering failed for lack of space. While this is true,
        # further such failures are not logged.
        self._move_failed = False
        # The sequence number and `Delivery` object of each item that the application abandoned
        # without settling it.
        self._dropped: deque[tuple[int, Delivery | None]] = deque()
        # The seqs of the items whose changed attempt counts close() must write to the store.
        self._unstored: set[int] = set()
        # The due times that close() must write to the store, by seq. Each is a Unix time in
        # nanoseconds, or 0 to erase the item's stored due time.
        self._unstored_due: dict[int, int] = {}
        self._state_lock: Any = queue._state_lock
        self._guard = queue._guard
        self._reserve_lock: Any = threading.RLock()

    def _close_if_dropped(self) -> None:
        """Close the consumer if the application has dropped it and has settled all of its items.

        The caller holds the lock.
        """
        if not self.closed and self._consumer_ref() is None:
            self._check()
            unsettled = self._in_flight or any(each.received for each in self._expired.values())
            self.closed = self._auto_closed = not unsettled

    @property
    def _lock(self) -> Any:
        """The queue's state lock. RuntimeError is raised if this thread already holds it."""
        if self._state_lock._is_owned():
            self._guard.refuse()
        return self._state_lock

    def _check(self, error: type[Closed] = Closed) -> None:
        """Raise `error` if the consumer is unusable, and otherwise apply pending redeliveries.

        This schedules the redelivery of abandoned items and of items whose lease has expired, and
        makes the delayed items that are due ready. The caller holds the lock.
        """
        if self.closed:
            # The consumer closed itself, because the application dropped it after settling every
            # item. Do not raise, so that those items behave as they would with an open consumer.
            if self._auto_closed:
                return
            raise error(f"{self.queue.path}: this consumer was closed; open a new one")
        if self._process != process_key():
            raise error(
                f"{self.queue.path}: this consumer belongs to the parent process; open a new "
                "consumer in this process"
            )
        self.queue._check()
        while self._dropped:
            seq, delivery = self._dropped.popleft()
            if delivery is not None and self._resume(seq, delivery, wait=False):
                self.queue._counters["nacked_items"] += 1
                if not delivery.started:
                    self._refund(seq)
                    self._return(seq)
                else:
                    self._fail(seq, cause_known=False)
                    self._separate(seq, delivery.attempts)
        if self.queue._delays:
            self._make_ready(self.queue._delays.pop_due())
        while self._leases and self._leases[0][0] <= time.monotonic():
            due, seq = heapq.heappop(self._leases)
            delivery = self._in_flight.get(seq)
            if delivery is not None and delivery.due == due and not delivery.committing:
                self._expire(seq, delivery)

    def _next_expiry(self, expired: int = 0) -> float:
        """Return the time at which the next lease expires, or infinity. The caller holds the lock.

        The lease of the item whose seq is `expired` is ignored. Obsolete entries at the top of the
        lease heap are discarded.
        """
        while self._leases:
            due, seq = self._leases[0]
            if seq != expired and seq in self._in_flight and self._in_flight[seq].due == due:
                return due
            heapq.heappop(self._leases)
        return math.inf

    def _expire(self, seq: int, delivery: Delivery) -> None:
        """Schedule a redelivery after a lease has expired. The caller holds the lock.

        If only this lease has expired, the item normally waits for the backoff. Without that delay,
        a job that always hangs would be redelivered to one worker after another until all were
        stuck. The item is ready at once if this was its first attempt, or if extend_lease(0) ended
        the lease.

        If several leases expire together, the item waits for `expiry_backoff()`. One slow item may
        have caused all the expiries, so an item with no attempts left is retried alone before it
        can be dead-lettered.
        """
        if (due := self._next_expiry(expired=seq)) - delivery.due <= _TOGETHER_S:
            self._shared_expiry = due
        shared = delivery.due <= self._shared_expiry
        self._record_failure(seq, "the lease expired")
        self._fail(seq, cause_known=not shared)
        backoff = attempts.expiry_backoff if shared else attempts.backoff
        repeated = delivery.attempts >= 2 and delivery.received
        if (shared or repeated) and (delay := backoff(self.queue, delivery.attempts)):
            self._delay_item(seq, delay)
        else:
            self._rank_retry(seq)
            self._return(seq)
        # If the queue has no `lease_timeout`, only extend_lease(0) can have ended the lease. Count
        # that as a nack instead of an expiry.
        self.queue._counters["expired_leases" if self.queue.lease_timeout else "nacked_items"] += 1
        self._expired[seq] = delivery
        # Count the expiry and schedule a warning about it. Skip both if the application ended the
        # lease on purpose with extend_lease(0), which sets `received` to false.
        if delivery.received:
            delivery.expired, self._unreported_seq = True, seq
            self._expiries[seq] = self._expiries.get(seq, 0) + 1

    def _resume(self, seq: int, delivery: Delivery | None, wait: bool = True) -> bool:
        """Return whether a delivery can still be acked or nacked.

        If the delivery's lease has expired but the item was not redelivered, put the item back in
        flight.

        The answer is not yet known while another thread is settling the delivery, or is reading the
        item from the store to redeliver it or peek at it. In those cases, release the lock and wait
        for that thread. If `wait` is false, return False instead of waiting.
        """
        while (current := self._in_flight.get(seq)) is not None:
            if current is delivery and current.committing:
                if not wait:
                    return False
                self._guard.check()
            elif self._expired.get(seq, False) is not delivery:
                return current is delivery
            elif not wait or self._reserve_lock._is_owned():
                del self._expired[seq]
                return False
            self.queue._items.wait(BUSY_POLL_S)
            self._check(ConsumerGone)
        if delivery is not None and self._expired.get(seq) is delivery:
            self._returned.remove([seq])
            self._returned.clear_rank(seq)
            self.queue._delays.discard(seq)
            self._in_flight[seq] = self._expired.pop(seq)
            self._expiries[seq] -= 1
            delivery.expired = False
            self._begin_lease(seq, delivery)
        return delivery is not None and self._in_flight.get(seq) is delivery

    def _begin_lease(self, seq: int, delivery: Delivery) -> None:
        if (lease := self.queue.lease_timeout) is not None:
            self._lease(seq, delivery, lease * 2 ** min(self._expiries.get(seq, 0), 31))

    def _is_valid(self, item: StoreItem[T]) -> bool:
        return self._has(item) or self._expired.get(item.seq, False) is item._delivery

    def _has(self, item: StoreItem[T]) -> bool:
        return item._delivery is not None and self._in_flight.get(item.seq) is item._delivery

    def _owns(self, item: StoreItem[T]) -> bool:
        return item._role is self

    @defer_signals()
    def _holds(self, item: StoreItem[T]) -> bool:
        with self._lock:
            if self.closed or self.queue._closed:
                return False
            self._check()
            return self._is_valid(item)

    def _return(self, seq: int) -> None:
        """End an item's delivery, and make it ready unless it is delayed. The lock must be held."""
        if seq not in self.queue._delays:
            self._returned.add(seq)
        del self._in_flight[seq]
        self.queue._items.notify_all()

    def _make_ready(self, due: Iterable[int]) -> None:
        """Make the items in `due`, whose delays have ended, ready. The caller holds the lock.

        Items that the consumer has not read yet need no action, because it will reach them in
        order.
        """
        for seq in due:
            if seq < self._read_seq and seq not in self._in_flight:
                self._rank_retry(seq)
                self._returned.add(seq)

    def _rank_retry(self, seq: int) -> None:
        """Place an item after the other ready items if it keeps returning to the queue.

        That applies once the item has failed twice, or has been released with a delay twice. One
        failure and one release are not enough. No item is moved if the queue requires strict order
        (see `attempts.may_reorder()`).

        Call this just before a failed or delayed item becomes ready. The caller holds the lock.
        """
        queue, count = self.queue, self.queue._counts.get(seq, 0)
        demoted = attempts.failed_repeatedly(queue, max(count, queue._postponements.get(seq, 0)))
        # An item that has no attempts left keeps its place. It should be dead-lettered, or retried
        # alone, without waiting for the other items.
        if demoted and not attempts.exhausted(queue, count):
            self._returned.rank_retry(seq)

    def _count_postponement(self, seq: int) -> None:
        """Count that item `seq` was released with a delay. The caller holds the lock.

        If the application keeps releasing the same items with a short delay, one of them may always
        be ready, and the unread items would never be delivered. From an item's second such release
        on, this method therefore schedules some unread items first. It does so once per round,
        where a round is one delivery of each item that was ready when the round began.
        """
        times = self.queue._postponements[seq] = self.queue._postponements.get(seq, 0) + 1
        if attempts.failed_repeatedly(self.queue, times):
            # `_round_left` is the number of deliveries left in this round. Only a release with a
            # delay decrements it, so it is too high if the application acked some items instead.
            # Limit it to the number of ready items, plus one for this item.
            self._round_left = min(self._round_left, len(self._returned) + 1) - 1
            if self._round_left < 0:
                self._round_left = len(self._returned)
                self._let_others_go_first()

    def _delay_item(self, seq: int, delay: float) -> None:
        """Make an item in flight ready after `delay` seconds. The caller holds the lock."""
        if delay:
            self.queue._delays.add(seq, time.monotonic() + float(delay))
        self._return(seq)

    def _separate(self, seq: int, count: int) -> None:
        """Return an item to the queue after a failure that another item may have caused.

        `count` is the item's number of attempts. The retry delay is randomized after repeated
        failures, so that items that failed together are retried at different times. The delay may
        be 0, and is written to the store only when the consumer closes. The caller holds the lock.
        """
        if delay := attempts.separate_backoff(self.queue, count):
            self._unstored_due[seq] = time.time_ns() + int(delay * 1e9)
        self._delay_item(seq, delay)

    def _begin_commit(self, seqs: Iterable[int]) -> None:
        """Protect items from lease expiry and rewind() while they are being settled in the store.

        The caller holds the lock.
        """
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

    @defer_signals()
    def _abandon(self, item: StoreItem[T]) -> None:
        """Schedule the redelivery of an item that the application left in flight.

        The caller may be a finalizer that runs while the lock is held, so this method never waits
        for the lock. If the lock is not free, the next `_check` schedules the redelivery.
        """
        self._dropped.append((item.seq, item._delivery))
        if not self._state_lock._is_owned() and self._state_lock.acquire(blocking=False):
            try:
                if not self.closed:
                    self._check()
            finally:
                self._state_lock.release()

    def _require(self, item: StoreItem[T]) -> None:
        """Raise StaleItem unless the item can still be settled. The caller holds the lock.

        If the item's lease has expired but the item was not redelivered, put it back in flight.
        """
        self._check(ConsumerGone)
        if not self._resume(item.seq, item._delivery):
            self._raise_stale(item)

    def _raise_stale(self, item: StoreItem[T]) -> NoReturn:
        cause = (
            "was nacked, released or dead-lettered, "
            "or was redelivered or moved after its lease expired"
        )
        if not self._owns(item):
            cause = "belongs to another consumer"
        elif item._acked:
            cause = "was already acked"
        gone = item._role.closed and not item._role._auto_closed
        error = ConsumerGone if gone else StaleItem
        message = f"{self.queue.path}: item {item.seq} {cause}; this item was not changed"
        if item._entries and item._settled and not item._acked:
            message += (
                ". If a `with item:` block has nacked the item because of an exception, catch the "
                "exception and settle the item inside that block"
            )
        raise error(message)

    def _lease(self, seq: int, delivery: Delivery, seconds: float) -> None:
        delivery.due = time.monotonic() + as_seconds(seconds)
        heapq.heappush(self._leases, (delivery.due, seq))
        # Rebuild the heap without the entries of settled items. Otherwise, those entries would stay
        # in the heap until their expiry times.
        if len(self._leases) > 2 * len(self._in_flight) + _OBSOLETE_LEASES:
            current = {(each.due, key) for key, each in self._in_flight.items()}
            self._leases = sorted(current.intersection(self._leases))
        self.queue._items.notify_all()

    @defer_signals()
    def _extend(self, item: StoreItem[T], seconds: float) -> None:
        if not seconds >= 0:
            raise ValueError(f"extend_lease() requires a number of seconds >= 0, got {seconds}")
        with self._lock:
            self._check(ConsumerGone)
            # Skip _require() for an item in flight, because it would wait if another thread is
            # committing the item's ack or nack. Extending the lease does not need that wait.
            if not self._has(item):
                self._require(item)
            if self.queue.lease_timeout is not None or seconds == 0:
                if seconds == 0:
                    # Install a copy of the `Delivery` object. `item` still refers to the old
                    # object, and can therefore no longer be acked or nacked.
                    self._in_flight[item.seq] = replace(self._in_flight[item.seq], received=False)
                    item._rejected = True
                self._lease(item.seq, self._in_flight[item.seq], seconds)
        if seconds < BUSY_LOOP_PAUSE_S and item.attempts >= blame.RELEASE_LOOP:
            time.sleep(BUSY_LOOP_PAUSE_S)

    def _record_failure(self, seq: int, text: str | None) -> None:
        """Record a failure reason in memory, if there is one and `max_attempts` is set.

        Only an item's first and latest failures are kept.
        """
        if self.queue.max_attempts is not None and text is not None:
            failure = (time.time_ns(), self._stored_reason(text))
            self._failures[seq] = [self._failures.get(seq, [failure])[0], failure]

    def _stored_reason(self, reason: str) -> bytes:
        """Encrypt a reason if necessary, and truncate it to TEXT_MAX bytes of valid UTF-8."""
        cipher = self.queue._cipher
        text: str = reason if cipher is None else cipher.encrypt_reason(reason)
        return text.encode(errors="backslashreplace")[:TEXT_MAX].decode(errors="ignore").encode()

    def _refund(self, seq: int) -> None:
        """Stop counting an item's current delivery as an attempt. The caller holds the lock."""
        self.queue._counts[seq] = self._in_flight[seq].attempts - 1
        self._set_attributed(seq, not attempts.exhausted(self.queue, self.queue._counts[seq]))

    def _fail(self, seq: int, cause_known: bool = True) -> None:
        """Record that the attempt of an item in flight has failed. The caller holds the lock.

        The item stays in flight, so the caller must return it to the queue.

        Pass false for `cause_known` if another item may have caused the failure. If the item has no
        attempts left, it is then retried alone instead of being dead-lettered. The exception is an
        item that was alone in flight, which is dead-lettered anyway. The argument has no effect on
        an item that has attempts left.

        If the item has failed repeatedly, some unread items are also scheduled before the items
        that keep failing. The item's own place in the order is set by `_rank_retry()`, not here.
        """
        queue, count = self.queue, self._in_flight[seq].attempts
        self._returned.note_failure(seq)
        if count and (cause_known or not attempts.exhausted(queue, count)):
            self._set_attributed(seq, True)
        elif count and seq in queue._unattributed:
            self._isolation.period_began = 0.0
        if attempts.failed_repeatedly(queue, count):
            self._let_others_go_first()

    def _let_others_go_first(self) -> None:
        """Schedule up to OTHERS_PER_FAILURE unread items before the items that keep failing.

        The caller holds the lock.
        """
        end = min(self._read_seq + OTHERS_PER_FAILURE, self.queue._written)
        self._returned.let_others_go_first(end)

    def _set_attributed(self, seq: int, attributed: bool) -> None:
        """Record whether an item is to blame if its latest attempt fails or has failed.

        Pass false for `attributed` if another item could be the cause. The flag is changed only in
        memory, and a later commit stores it. The caller holds the lock.
        """
        if attributed:
            self.queue._unattributed.discard(seq)
        else:
            self.queue._unattributed.add(seq)
        self._unstored.add(seq)
