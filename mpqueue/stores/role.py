"""The state and operations that a StoreConsumer shares with its items.

A StoreConsumer is a thin wrapper around a `Role` object. Items refer only to the `Role`, so they do
not keep the StoreConsumer alive. The queue can therefore detect that the application has dropped
the StoreConsumer, and allows a new one as soon as every item is settled.

This module reserves items, and settle.py settles them. "The lock" is the queue's state lock. A
*retry* is a queued item that has been delivered before. See ready.py for the delivery order.
"""

import math
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, islice, takewhile

from mpqueue._checks import blame
from mpqueue._checks.interrupts import defer_signals
from mpqueue._core.stdlib_compat import check_timeout
from mpqueue._native import is_shutdown, process_key, xxh64
from mpqueue._util.deadlines import deadline_after, time_left
from mpqueue.exceptions import NoSpace, Sealed
from mpqueue.stores import attempts
from mpqueue.stores import entry as entries
from mpqueue.stores.base import Op
from mpqueue.stores.entry import key_of
from mpqueue.stores.in_flight import POLL_S
from mpqueue.stores.item import Delivery, StoreItem
from mpqueue.stores.peek import peek_after_retry
from mpqueue.stores.ready import OTHERS_PER_FAILURE
from mpqueue.stores.settle import SettleMixin

_ISOLATION_POLL_S = 0.1
# While a reserve searches for a ready item, it dead-letters the items that have no attempts left,
# which takes time. The search may continue for this many seconds after the timeout has expired.
# Otherwise, a call with a short timeout could return None although an item was ready.
_OVERTIME_S = 0.25
# purge() deletes this many items per commit, so that each commit fits on a nearly full disk.
_DISCARD_BATCH = 256


def _unreserve_all[T](items: list[StoreItem[T]], _: object = None) -> None:
    for item in items:
        item._unreserve()


class Role[T = bytes](SettleMixin[T]):
    """The implementation of a `StoreConsumer`."""

    exempt = 0  # The number of items in flight that do not count toward the queue's capacity.

    # ---- reserving

    @defer_signals(lambda item, _: item._unreserve())
    def reserve(self, timeout: float | None = None) -> StoreItem[T] | None:
        """Implement `StoreConsumer.reserve`."""
        deadline, cutoff = _deadlines(timeout)
        while True:
            item = self._next(deliver=True, cutoff=cutoff)
            if item is not None or not (time_left(cutoff) and self._wait_for_more(deadline)):
                return self._deliver_one(item)

    @defer_signals(lambda found, _: found[0] and found[0]._unreserve())
    def _reserve_range(
        self, first: int, end: int, /
    ) -> tuple[StoreItem[T] | None, int, bool, bool]:
        with self._reserve_lock:
            if first == 0:
                with self._lock:
                    self._check()
                    self._returned.begin_pass(self._read_seq)
            item = self._next(deliver=True, seqs=range(first, end))
            with self._lock:
                more = bool(self._returned) or self._read_seq < end
                paused = (more and self._isolation.refused) or self._returned.count_deferred() > 0
                isolating = paused and not self.queue._immediate_shutdown
        if item is None:
            return None, first, False, isolating
        return self._deliver_one(item), max(first, item.seq + 1), False, False

    @defer_signals()
    def _end_seq(self) -> int:
        with self._lock:
            self._check()
            return self.queue._written

    @defer_signals()
    def _at_end(self) -> bool:
        """Return whether the queue is sealed or shut down and all its items are in flight."""
        queue = self.queue
        with self._reserve_lock, self._lock:
            self._check()
            return (queue._sealed or queue._is_shutdown) and queue._depth == len(self._in_flight)

    @defer_signals()
    def _wait_for_more(self, deadline: float, lingering: bool = False) -> bool:
        """Wait until an item may be ready. Return False if the deadline passes first.

        Raise Sealed if the queue is sealed or shut down and no more items will be delivered.
        Normally, an item in flight prevents Sealed, because the item could still be nacked. If
        `lingering` is true, the caller is filling a batch that is itself in flight, so the items in
        flight are ignored.
        """
        queue = self.queue
        with self._lock:
            while True:
                self._check()
                self._check_sealed(ignored=len(self._in_flight) if lingering else 0)
                isolating = self._isolation.blocks()
                if not isolating and (self._has_deliverable() or self._read_seq < queue._written):
                    return True
                if not (left := time_left(deadline)):
                    return False
                now = time.monotonic()
                ends = [now + min(left, POLL_S), queue._delays.next_due()]
                ends += (due for due, _ in self._leases[:1])
                if isolating:
                    ends.append(self._isolation.until)
                if not queue._items.wait(max(0.0, min(ends) - now)) and deadline == math.inf:
                    break
        queue._reserve_blocked()  # This call can log a warning, so the state lock must not be held.
        return True

    def _check_sealed(self, ignored: int = 0) -> None:
        """Raise Sealed if the queue is sealed or shut down, and is drained.

        The queue counts as drained if exactly `ignored` items remain. After an immediate shutdown,
        raise even if the queue is not drained. The caller holds the lock.
        """
        queue = self.queue
        drained = queue._depth == ignored
        if queue._immediate_shutdown or (queue._is_shutdown and drained):
            raise Sealed(f"{queue.path}: this handle was shut down")
        if queue._sealed and drained:
            raise Sealed(f"{queue.path}: the queue is sealed and drained")

    def _has_deliverable(self) -> bool:
        """Return whether any ready item that the consumer has already read can be delivered.

        While one item is being retried alone to find the cause of a crash, the other items that may
        have caused the crash must wait, and therefore do not count.
        """
        withheld = self._returned.count_deferred() if self._isolation.has_other_suspect() else 0
        return len(self._returned) > withheld

    def _pop_ready(self, seqs: range | None) -> int | None:
        """Take the next ready item in delivery order, and return its sequence number.

        Return None if there is none. During drain(), `seqs` is the range of sequence numbers that
        drain() has yet to visit. The caller holds the lock.
        """
        withheld = self._isolation.has_other_suspect()
        if not withheld and not self._isolation.is_turn_of_others():
            self._returned.end_deferral()
        if seqs is None:
            seq = self._returned.pop(self._advance, self.queue._written)
        else:
            seq = self._returned.pop_in_pass(self._advance, seqs)
        return self._returned.pop_deferred() if seq is None and not withheld else seq

    def _advance(self, end: int) -> int | None:
        """Return the next unread sequence number below `end` that is not delayed, or None.

        That number and the delayed ones before it then count as read. The caller holds the lock.
        """
        while (seq := self._read_seq) < min(self.queue._written, end):
            self._read_seq += 1
            if seq not in self.queue._delays:
                return seq
        return None

    def _next(
        self,
        deliver: bool,
        seqs: range | None = None,
        max_bytes: float = math.inf,
        previous: StoreItem[T] | None = None,
        cutoff: float = math.inf,
    ) -> StoreItem[T] | None:
        """Put the next ready item in flight and return it, or return None if none is available.

        An item that is only examined, not delivered, has a `_delivery` of None. No attempt is
        counted for it, and the caller must make it ready again.

        Args:
            deliver: If false, only examine the item, as for a peek.
            seqs: During drain(), the range of sequence numbers that drain() has yet to visit.
            max_bytes: If the item's body is larger than this, only examine the item.
            previous: The last item so far in a batch. If `_ends_batch()` ends the batch there, only
                examine the item.
            cutoff: The monotonic time at which to give up the search and return None.
        """
        with self._reserve_lock:
            while True:
                with self._lock:
                    self._check()
                    if deliver and (self.queue._immediate_shutdown or not self._isolation.resume()):
                        return None
                    unread, delivery = self._read_seq, Delivery()
                    if (seq := self._pop_ready(seqs)) is None:
                        return None
                    limit = (
                        0 if previous is not None and self._ends_batch(previous, seq) else max_bytes
                    )
                    try:
                        self._in_flight[seq] = delivery
                    except MemoryError:
                        self._returned.add(seq)
                        raise
                try:
                    item = self._read(seq, delivery, deliver, limit, inherited=seq >= unread)
                except BaseException:
                    with self._lock:
                        if self._in_flight.get(seq) is delivery:
                            self._return(seq)
                    raise
                if item is not None:
                    if seqs is not None:
                        with self._lock:
                            self._returned.note_pass_delivery(seq, was_unread=seq >= unread)
                    return item
                if not time_left(cutoff):
                    return None

    def _ends_batch(self, previous: StoreItem[T], seq: int) -> bool:
        """Return whether reserve_many() should end its batch after `previous`, without item `seq`.

        If one bad item makes a whole batch fail, retrying the same batch would fail forever. A
        batch of repeatedly failed items therefore ends at a pseudorandom position.

        If `previous` has had at most SEPARATE_FROM attempts, the probability of ending here is 1/2.
        After more attempts, it is about 1 divided by the number of ready retries, so that most
        batches are still full. The caller holds the lock.
        """
        queue, count = self.queue, self.queue._counts.get(seq, 0)
        if count < attempts.SEPARATE_FROM or not self._returned.has_rank(seq):
            return False
        if attempts.exhausted(queue, count) or not attempts.may_reorder(queue):
            return False
        choices = len(self._returned) + 2 if previous.attempts > attempts.SEPARATE_FROM else 2
        return xxh64(struct.pack("<3Q", seq, count, self._read_seq)) % choices == 0

    def _read(
        self,
        seq: int,
        delivery: Delivery,
        deliver: bool,
        max_bytes: float,
        *,
        inherited: bool,
    ) -> StoreItem[T] | None:
        """Load a reserved item from the store, and return it.

        The delivery is counted only if `deliver` is true and the body fits in `max_bytes`.
        Return None if the item is missing or must not be delivered now. The item is then no longer
        in flight: it was skipped, dead-lettered, delayed or made ready again. `inherited` is true
        if this consumer has not read the item before.
        """
        queue = self.queue
        value = queue.store.get(key_of(queue._prefix, seq))
        if value is None:
            self._skip_gap(seq)
            return None
        entry = entries.unpack(value)
        delivery.size = len(entry.body)
        before = attempts.count_of(queue, seq, entry)
        if seq in queue._unattributed:
            if self._must_wait(seq, before, deliver):
                return None
        elif attempts.exhausted(queue, before):
            self._retire(StoreItem(self, seq, entry, before, delivery))
            return None
        elif inherited and self._is_demoted(seq, before, due := entries.due_of(value)):
            unread, _ = self._find_unread()
            with self._lock:
                self._inherit(seq, before, due, max(unread, self._read_seq) + OTHERS_PER_FAILURE)
            return None
        if deliver and max(1, delivery.size) <= max_bytes:
            return self._begin(StoreItem(self, seq, entry, before + 1, delivery), delivery)
        return StoreItem(self, seq, entry, before, None)

    def _is_demoted(self, seq: int, count: int, due_ns: int) -> bool:
        """Return whether unread items go before an item that an earlier consumer returned.

        `count` is the number of attempts that item `seq` has had, and `due_ns` is its due time in
        Unix nanoseconds, or 0 if it has none.
        """
        queue = self.queue
        # A requeued item has its attempt count in its metadata and not in `_counts`. The requeue
        # has already moved it to the end of the queue, so it need not be placed any later.
        if seq not in queue._counts:
            return False
        postponed = count == 0 and seq in queue._postponements
        if not (count >= 2 or postponed) or not attempts.may_reorder(queue):
            return False
        # A failed item that has no due time goes after the unread items only if attempts are
        # unlimited. With max_attempts, the item cannot block the queue for long, because it will
        # become a dead letter.
        if not due_ns:
            return count >= 2 and queue.max_attempts is None
        return count >= 2 or due_ns > self._find_unread()[1]

    def _inherit(self, seq: int, count: int, due_ns: int, turn: int) -> None:
        """Make an item that an earlier consumer failed or postponed ready for delivery.

        The item goes behind the unread items whose sequence numbers are below `turn`.

        `count` and `due_ns` are as for `_is_demoted()`. The caller holds the lock.

        If the item has had two or more attempts, `turn` is saved in the store, and later consumers
        use the saved value instead of their own `turn`. Otherwise, each restart would let more new
        items go first, and frequent restarts could keep the item waiting forever.
        """
        if count >= 2 and self._inherited_turn:
            turn = self._inherited_turn
        elif count >= 2:
            self._returned.shared_turn = max(self._returned.shared_turn, turn)
        self._returned.rank_inherited(seq, count, due_ns)
        self._returned.let_others_go_first(min(turn, self._end_at_open))
        self._return(seq)

    def _find_unread(self) -> tuple[int, int]:
        """Return the seq and put time of the oldest item that has no delay and no attempt count.

        If there is no such item, return the end of the queue as the seq, and a time of 0. The
        result is cached for the life of the consumer.
        """
        if self._oldest_unread is None:
            queue = self.queue
            unread = (
                (seq, entries.unpack(value).enqueued_at)
                for seq, value in entries.scan(queue.store, queue._prefix)
                if seq not in queue._counts and seq not in queue._delays
            )
            self._oldest_unread = next(unread, (queue._written, 0))
        return self._oldest_unread

    def _must_wait(self, seq: int, count: int, deliver: bool) -> bool:
        """Return whether an item that may have caused a crash cannot be delivered yet.

        The item may have to wait for other items, or until it can be retried alone. In that case,
        this method ends the reservation and puts the item back in the queue, possibly with a delay.
        `count` is its number of attempts so far, and `deliver` is false for a peek.
        """
        queue = self.queue
        with self._lock:
            # Without max_attempts, deliver other items before one that keeps crashing the consumer.
            # With max_attempts, that is unnecessary, because such an item becomes a dead letter.
            if queue.max_attempts is None:
                if not attempts.failed_repeatedly(queue, count):
                    return False
                if not self._returned.has_rank(seq):
                    self._inherit(seq, count, 0, queue._written + OTHERS_PER_FAILURE)
                elif deliver and count >= attempts.SEPARATE_FROM and len(self._in_flight) > 1:
                    self._set_attributed(seq, True)
                    self._separate(seq, count)
                else:
                    return False
            elif not deliver:
                return False
            elif self._isolation.has_other_suspect(seq):
                self._returned.rank_deferred(seq)
                self._return(seq)
            elif count < queue.max_attempts:
                return False
            elif attempts.may_reorder(queue) and self._isolation.others_go_first(
                self._returned.is_deferred(seq)
            ):
                self._returned.rank_deferred(seq)
                self._return(seq)
            elif (delay := self._isolation.admit(seq, count - queue.max_attempts)) is not None:
                self._delay_item(seq, delay)
            else:
                return False
        return True

    def _deliver_one(self, item: StoreItem[T] | None) -> StoreItem[T] | None:
        if item is not None:
            item._single = True
            try:
                self._deliver([item])
            except MemoryError:
                item._unreserve()
                raise
        return item

    def _deliver(self, items: list[StoreItem[T]]) -> None:
        """Store the attempt counts of reserved items in one commit, and then start their leases.

        The stored attempts still count after a crash. If the commit fails for a reason other than
        lack of space, the attempts are undone and the items become ready again.
        """
        queue = self.queue
        with self._reserve_lock:
            try:
                with self._lock:
                    self._check()
                    ops = self._attempt_writes([item for item in items if self._has(item)])
                if ops:
                    with suppress(NoSpace):  # On a full disk, count the attempts only in memory.
                        queue._commit_or_raise(ops, False)
                        queue._turn_unstored = False
            except BaseException:
                with self._lock:
                    for item in filter(self._has, items):
                        self._refund(item.seq)
                        self._return(item.seq)
                raise
        with self._lock:
            for item in filter(self._has, items):
                delivery = self._in_flight[item.seq]
                delivery.received = True
                self._begin_lease(item.seq, delivery)
            expired, self._unreported_seq = self._unreported_seq, 0
            suspect = self._isolation.take_suspect()
        if suspect:
            blame.report_suspect(queue.path, suspect)
        if expired:
            blame.report_expiry(queue.path, expired)

    def _attempt_writes(self, items: list[StoreItem[T]]) -> list[Op]:
        """Return the store operations that record the attempts of items about to be delivered.

        Each attempt is stored with a flag that says whether to blame the item if the consumer
        crashes. An item is blamed only if it is alone in flight and on its last attempt. The caller
        holds the lock.
        """
        seqs = [item.seq for item in items]
        # If an item was alone in flight until now, it is no longer the only possible cause of a
        # crash. Record that it must not be blamed for one.
        previous_seq, self._sole_seq = self._sole_seq, 0
        previous = self._in_flight.get(previous_seq)
        if previous is not None and not previous.committing and previous_seq not in seqs:
            self._set_attributed(previous_seq, False)
            seqs.append(previous_seq)
        for item in items:
            to_blame = len(self._in_flight) == 1 and attempts.exhausted(self.queue, item.attempts)
            self._set_attributed(item.seq, to_blame)
            if to_blame:
                self._sole_seq = item.seq
            if item.attempts > 2:
                # `shared_turn` makes the next consumer deliver some unread items before the items
                # that have failed twice or more. Such an item is being delivered now, so the unread
                # items have already gone first. Clear the limit.
                self._returned.shared_turn = 0
        # The commit of these operations stores the attempt counts, so close() need not store them.
        self._unstored.difference_update(seqs)
        return attempts.writes(self.queue, seqs) + self._turn_writes()

    def _turn_writes(self) -> list[Op]:
        """Return the store operations that save `ReadyItems.shared_turn` if it has changed.

        The next consumer delivers the unread items below that sequence number before the items that
        have failed repeatedly. The caller holds the lock.
        """
        queue, turn = self.queue, self._returned.shared_turn
        if turn == queue._retry_turn and not queue._turn_unstored:
            return []
        queue._retry_turn, queue._turn_unstored = turn, True
        return [(entries.RETRY_TURN, turn.to_bytes(8) if turn else None)]

    @defer_signals()
    def next_delay(self) -> float | None:
        """Implement `StoreConsumer.next_delay`."""
        if self.peek() is not None:
            return 0.0
        with self._lock:
            paused = self._isolation.blocks()
            if self._has_deliverable() and not paused:
                # A delayed item has become due since the call to peek() above.
                return 0.0
            expiry = self._next_expiry()
            if expiry == math.inf and self.queue.lease_timeout is not None:
                # The lease heap is empty, so check the items in flight. If a lease expires while
                # its item's ack or nack is being committed, the lease is dropped from the heap but
                # the item stays in flight.
                leases = (delivery.due for delivery in self._in_flight.values() if delivery.due)
                expiry = next(leases, math.inf)
            delay = max(0.0, min(self.queue._delays.next_due(), expiry) - time.monotonic())
            if self._returned or (paused and self._read_seq < self.queue._written):
                # Items are ready, but must wait while an item that may have caused a crash is
                # retried alone. That can end at any time, so make the caller check again soon.
                return min(delay, _ISOLATION_POLL_S)
            return delay if delay < math.inf else None

    @defer_signals()
    def skip_to(self, seq: int) -> None:
        """Skip the unread items below `seq`. They stay queued for the next consumer."""
        with self._lock:
            self._lowest_skipped = min(self._lowest_skipped, self._read_seq)
            self._read_seq = max(self._read_seq, seq)

    def _skip_gap(self, seq: int) -> None:
        """Drop the reservation of a `seq` that is not in the store, and skip to the next item.

        Failed puts and previously acked items leave such unused sequence numbers.
        """
        queue = self.queue
        with self._lock:
            del self._in_flight[seq]
            written = queue._written
        following, _ = next(entries.scan(queue.store, queue._prefix, seq), (written, b""))
        with self._lock:
            self._read_seq = max(self._read_seq, min(written, following))

    def _begin(self, item: StoreItem[T], delivery: Delivery) -> StoreItem[T]:
        """Count a delivery in memory, and return the item.

        If the item has been delivered before, it is no longer ordered behind other items, and
        close() will erase any due time of the item from the store.
        """
        queue = self.queue
        with self._lock:
            self._check()
            queue._counts[item.seq] = delivery.attempts = item.attempts
            self._returned.clear_rank(item.seq)
            self._expired.pop(item.seq, None)
            self._index_if_moved(item)
            if item.attempts > 1:
                self._unstored_due[item.seq] = 0
            queue._counters["delivered_items"] += 1
            queue._counters["redelivered_items"] += item.attempts > 1
        return item

    @defer_signals(_unreserve_all)
    def reserve_many(
        self,
        n: int,
        *,
        max_bytes: int | None = None,
        linger: float = 0,
        timeout: float | None = None,
    ) -> list[StoreItem[T]]:
        """Implement `StoreConsumer.reserve_many`."""
        if n < 1 or (max_bytes is not None and max_bytes < 1):
            raise ValueError(
                f"reserve_many() requires n >= 1 and max_bytes >= 1, got {n} and {max_bytes}"
            )
        if linger is None:
            raise TypeError("linger must be a number of seconds, not None; pass 0 for no wait")
        check_timeout(linger)
        items: list[StoreItem[T]] = []
        size, (deadline, cutoff) = 0, _deadlines(timeout)
        try:
            while len(items) < n:
                remaining = max_bytes - size if items and max_bytes is not None else math.inf
                with self._reserve_lock:
                    previous = items[-1] if items else None
                    item = self._next(True, max_bytes=remaining, previous=previous, cutoff=cutoff)
                    if item is not None and item._delivery is None:
                        self._return_all([item.seq])
                        break
                if item is not None:
                    if not items:
                        deadline = min(deadline, deadline_after(linger))
                    items.append(item)
                    size += len(item._entry.body)
                elif remaining <= 0 or not (
                    time_left(cutoff) and self._wait_for_more(deadline, lingering=bool(items))
                ):
                    break
        except Sealed:
            if not items:
                raise
        except BaseException:
            _unreserve_all(items)
            raise
        if items:
            try:
                self._deliver(items)
            except MemoryError:
                _unreserve_all(items)
                raise
        return items

    @defer_signals()
    def peek(self, cutoff: float = math.inf) -> StoreItem[T] | None:
        """Implement `StoreConsumer.peek`."""
        items = [] if self._isolation.blocks() else self.peek_many(1, cutoff)
        with self._lock:
            self._check()
            self._check_sealed()
        return items[0] if items else None

    @defer_signals()
    def peek_many(self, n: int, /, cutoff: float = math.inf) -> list[StoreItem[T]]:
        """Implement `StoreConsumer.peek_many`."""
        if n < 1:
            raise ValueError(f"peek_many() requires n >= 1, got {n}")
        items: list[StoreItem[T]] = []
        with self._reserve_lock:
            try:
                while len(items) < n and (item := self._next(False, cutoff=cutoff)) is not None:
                    items.append(item)
                    if (rest := peek_after_retry(self, item.seq)) is not None:
                        return items + list(islice(rest, min(n, sys.maxsize) - len(items)))
            finally:
                self._return_all(item.seq for item in items)
        return items

    def _discard_until(self, seq: int, /) -> int:
        """Discard the ready and delayed items below `seq` for purge(), and return their number."""
        queue, discarded = self.queue, 0
        with self._reserve_lock:
            start, end = self._read_seq, min(seq, self._end_seq())
            with self._lock:
                read = sorted(e for e in (*self._returned, *queue._delays) if e < min(start, end))
                for each in read:
                    self._expired.pop(each, None)
            stored = (each for each, _ in entries.scan(queue.store, queue._prefix, start))
            seqs = chain(read, takewhile(lambda each: each < end, stored))
            while batch := list(islice(seqs, _DISCARD_BATCH)):
                self._discard(batch)
                discarded += len(batch)
        return discarded

    def _read_for_keys(self, seqs: list[int]) -> Iterator[StoreItem[T]]:
        """Load and yield the items `seqs`, so that their deduplication keys can be released.

        Yield nothing if the store has no keys, or for dead letters, which hold no keys.
        """
        queue = self.queue
        has_keys = queue._prefix == entries.ITEMS and entries.last_seq(queue.store, entries.KEYS)
        for seq in seqs if has_keys else ():
            if (value := queue.store.get(key_of(queue._prefix, seq))) is not None:
                yield StoreItem(self, seq, entries.unpack(value), 0, None)

    @defer_signals()
    def _discard(self, seqs: list[int]) -> None:
        """Delete the ready or delayed items `seqs`, which must be in ascending order.

        The caller holds the reserve lock.
        """
        with self._lock:
            self._check()
            self._guard.check()
            self._returned.remove(seqs)
            self._in_flight.update((seq, Delivery(committing=True)) for seq in seqs)
            self._read_seq = max(self._read_seq, seqs[-1] + 1)
        try:
            with self._releasing_keys(self._read_for_keys(seqs)) as deletions:
                self._settle(seqs, also=deletions)
        finally:
            self._return_all(seqs)
        with self._lock:
            self.queue._counters["skipped_items"] += len(seqs)
            self.queue._counters["acked_items"] -= len(seqs)

    def wait(self, timeout: float | None = None) -> bool:
        """Implement `StoreConsumer.wait`."""
        deadline, cutoff = _deadlines(timeout)
        while self.peek(cutoff) is None:
            if not (time_left(cutoff) and self._wait_for_more(deadline)):
                return False
        return True

    # ---- checkpointing and closing

    @defer_signals()
    def checkpoint(self) -> None:
        """Implement `StoreConsumer.checkpoint`."""
        with self._lock:
            self._check()
        self.queue.flush()

    @defer_signals()
    def close(self) -> None:
        """Implement `StoreConsumer.close`."""
        queue, error = self.queue, sys.exception()
        stopping = is_shutdown(error)

        def is_refunded(delivery: Delivery) -> bool:
            signaled = error is not None and blame.is_shutdown_since(error, delivery.signals)
            return stopping or signaled or not delivery.started

        with self._lock:
            if self.closed:
                return
            self.closed = True
            if self._process != process_key():
                return
            for seq, delivery in list(self._expired.items()):
                if delivery.received and is_refunded(delivery):
                    self._resume(seq, delivery, wait=False)
            unread = min(self._read_seq, self._lowest_skipped)
            queue._oldest = min([*self._in_flight, *self._returned, *queue._delays, unread])
            queue._items.notify_all()
            for seq, delivery in self._in_flight.items():
                # Another thread may be deleting this item from the store. Do not store the item's
                # due time, because that rewrites the whole item and would undo the deletion.
                if delivery.committing:
                    self._unstored_due.pop(seq, None)
                if not delivery.attempts or delivery.committing:
                    continue
                if is_refunded(delivery):
                    queue._counters["nacked_items"] += 1
                    self._refund(seq)
                # On a normal close, record that the attempt has failed. If an exception is closing
                # the consumer, store no outcome, so that the next consumer treats the attempt as if
                # the process had crashed.
                elif error is None:
                    self._fail(seq, cause_known=False)
                else:
                    self._returned.note_failure(seq)
            self._returned.end_pass()
            ops = attempts.writes(queue, self._unstored) + self._turn_writes()
            self._closing = True
        # Store the changed attempt counts and due times, and ignore any error. At worst, an item is
        # charged one attempt too many or is retried without its delay.
        try:
            with suppress(Exception):
                if ops := ops + self._due_time_writes():
                    self._guard.commit(ops, False)
        finally:
            self._closing = False

    def _due_time_writes(self) -> list[Op]:
        """Return the store operations that write the due times in `_unstored_due`."""
        ops: list[Op] = []
        for seq, due in list(self._unstored_due.items()):
            self._guard.check()
            key = key_of(self.queue._prefix, seq)
            if (value := self.queue.store.get(key)) is not None and entries.due_of(value) != due:
                ops.append((key, entries.pack(entries.with_due(entries.unpack(value), due))))
        return ops


def _deadlines(timeout: float | None) -> tuple[float, float]:
    """Validate `timeout`, and return two monotonic times, (deadline, cutoff).

    A call stops waiting for an item at the deadline. At the slightly later cutoff, it also stops
    searching through items that cannot be delivered. As on a `Queue`, the cutoff is infinite if
    `timeout` is 0 or None.
    """
    check_timeout(timeout)
    deadline = deadline_after(timeout)
    return deadline, deadline + _OVERTIME_S if timeout else math.inf
