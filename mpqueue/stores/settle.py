"""The methods of a StoreConsumer that settle items: acks, nacks, requeues and dead letters."""

import contextlib
import time
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from itertools import chain
from typing import Any

from mpqueue import stores
from mpqueue._checks import blame, uncommitted
from mpqueue._checks.interrupts import defer_signals
from mpqueue._core.dead_letters import PARKED
from mpqueue._core.stdlib_compat import check_delay
from mpqueue._model import extension, layout
from mpqueue._util.log import warn
from mpqueue.exceptions import Closed, ConsumerGone, NoSpace, StaleItem
from mpqueue.stores import attempts
from mpqueue.stores import entry as entries
from mpqueue.stores.base import Op
from mpqueue.stores.dedup import hash_of
from mpqueue.stores.entry import ATTEMPTS, ITEMS, KEYS, key_of
from mpqueue.stores.in_flight import BUSY_LOOP_PAUSE_S, InFlight
from mpqueue.stores.item import Delivery, StoreItem

_DEAD_LETTER_RETRY_S = 10.0


class SettleMixin[T = bytes](InFlight[T]):
    """Ends deliveries, and writes their outcome to the store."""

    def ack(self, item: StoreItem[T], durable: bool = False) -> None:
        """Implement `StoreConsumer.ack`."""
        self.ack_many([item], durable)

    def ack_many(self, items: Iterable[StoreItem[T]], durable: bool = False) -> None:
        """Implement `StoreConsumer.ack_many`."""
        items = [_checked(item) for item in items]
        try:
            self._ack_list(items, durable)
        except Closed:
            if not all(item._settled for item in items):
                self._report_closed()
            raise

    def _report_closed(self) -> None:
        """Warn once if the consumer is closed. Call this when an unsettled item is used."""
        if self.closed and not (self._auto_closed or self._reported_closed):
            self._reported_closed = True
            blame.report_closed(self.queue.path)

    @defer_signals()
    def _ack_list(self, items: list[StoreItem[T]], durable: bool) -> None:
        with self._lock:
            self._check(ConsumerGone)
            while True:
                for item in items:
                    self._resume(item.seq, item._delivery)
                current = [item.seq for item in items if self._has(item)]
                # _resume() can release the lock, so another thread may have begun to ack or nack
                # one of these items. If so, repeat the loop to wait for that thread.
                if len(items) == 1 or not any(self._in_flight[seq].committing for seq in current):
                    break
            others = [item for item in items if not self._has(item)]
            self._begin_ack(current)
        self._settle(current, durable)
        if durable and not current:  # An earlier ack of these items may not be on disk yet.
            self.queue.flush()
        for item in items:
            item._settled |= self._owns(item)
        for item in others:
            if not item._acked:
                with self._tolerating_lost_lease(item):
                    self._raise_stale(item)

    @contextlib.contextmanager
    def _tolerating_lost_lease(self, item: StoreItem[T]) -> Iterator[None]:
        """Turn StaleItem into a logged warning if the delivery ended because its lease expired."""
        try:
            yield
        except StaleItem as error:
            if isinstance(error, ConsumerGone) or not (self._owns(item) and item._lost):
                raise
            item._settled = True
            blame.report_lost_lease(self.queue.path, item.seq)

    def _begin_ack(self, seqs: Sequence[int]) -> None:
        for seq in seqs:
            if self._in_flight[seq].ack_refused:
                uncommitted.refuse_ack(seq)
        self._begin_commit(seqs)

    def _settle(self, seqs: Sequence[int], durable: bool = False, also: Sequence[Op] = ()) -> None:
        """Delete the items, and apply the operations in `also` in the same commit."""
        queue = self.queue
        if not seqs:
            return
        durable = durable or queue.durability == "sync"
        try:
            if durable and queue._poison:
                raise copy(queue._poison[0])
            ops = [*chain.from_iterable(map(self._removal, seqs)), *also]
            queue._commit_or_raise(ops, durable)
        except BaseException:
            self._abort_commit(seqs)
            raise
        self._forget(seqs, acked=True)

    def _removal(self, seq: int) -> list[Op]:
        ops: list[Op] = [(key_of(self.queue._prefix, seq), None)]
        # Delete the item's attempt count too, because a later item may reuse the sequence number.
        if self.queue._prefix == ITEMS and seq in self.queue._counts:
            ops.append((key_of(ATTEMPTS, seq), None))
        return ops

    def _index_if_moved(self, item: StoreItem[T]) -> None:
        """If a moved item has a deduplication key, map its original seq to its new one.

        The key still refers to the original seq. A put with the same key uses the map, `_moved_to`,
        to find the item. The caller holds the lock.
        """
        dedup = self.queue._dedup
        if item._extension and len(dedup) and (key := item._metadata().get(layout.EXT_KEY)):
            first = dedup.seq_of(hash_of(key))
            if first is not None and first < item.seq and item.seq not in self._moved_from:
                self._moved_to.setdefault(first, set()).add(item.seq)
                self._moved_from[item.seq] = first

    def _forget(self, seqs: Sequence[int], acked: bool = False) -> None:
        """Drop the in-memory state of deleted items and wake producers that wait for space."""
        try:
            self._drop_state(seqs, acked)
        # The items are already deleted from the store, so their in-memory state must be dropped
        # too. Try once more.
        except MemoryError:
            self._drop_state(seqs, acked)

    def _drop_state(self, seqs: Sequence[int], acked: bool) -> None:
        """Drop the in-memory state of the deleted items `seqs`. This method is idempotent."""
        queue = self.queue
        with self._lock:
            for seq in seqs:
                if (delivery := self._in_flight.get(seq)) is not None:
                    delivery.acked = acked
                    queue._depth -= 1
                    del self._in_flight[seq]
                    queue._counters["acked_items"] += 1
                queue._counts.pop(seq, None)
                queue._unattributed.discard(seq)
                queue._delays.discard(seq)
                self._expired.pop(seq, None)
                if first := self._moved_from.pop(seq, 0):
                    self._moved_to[first].remove(seq)
                    if not self._moved_to[first]:
                        del self._moved_to[first]
                self._failures.pop(seq, None)
                self._expiries.pop(seq, None)
                queue._postponements.pop(seq, None)
                self._unstored.discard(seq)
                self._unstored_due.pop(seq, None)
                self._returned.clear_rank(seq)
            queue._wants_space = False
            queue._space.notify_all()
            if queue._sealed or queue._is_shutdown or self._isolation.until:
                queue._items.notify_all()

    def nack(
        self, item: StoreItem[T], delay: float | None = None, *, reason: str | None = None
    ) -> None:
        """Implement `StoreConsumer.nack`."""
        _checked(item)._rejected = True
        with self._tolerating_lost_lease(item):
            self._nack(item, delay, reason, counted=True)

    @defer_signals()
    def _nack(
        self,
        item: StoreItem[T],
        delay: float | None,
        reason: str | None,
        counted: bool,
        demote: bool = False,
    ) -> None:
        queue = self.queue
        explicit = delay is not None
        if delay is None:
            delay = attempts.backoff(queue, item.attempts)
        check_delay(delay)
        if counted and attempts.exhausted(queue, item.attempts):
            # The item has no attempts left, so it is dead-lettered below without a delay.
            delay = 0
        ops: list[Op] = []
        if delay:
            delayed = entries.with_due(item._entry, time.time_ns() + int(delay * 1e9))
            ops.append((key_of(queue._prefix, item.seq), entries.pack(delayed)))
        with self._lock:
            self._check(ConsumerGone)
            if not self._resume(item.seq, item._delivery):
                item._settled |= self._owns(item)
                self._raise_stale(item)
            self._record_failure(item.seq, reason)
            queue._counters["nacked_items"] += 1
            count = queue._counts.get(item.seq, 0)
            attributed = item.seq not in queue._unattributed
            if counted:
                self._fail(item.seq)
            else:
                self._refund(item.seq)
                if delay:
                    self._count_postponement(item.seq)
            ops += attempts.writes(queue, [item.seq])
            self._begin_commit([item.seq])
        try:
            # A queue that is poisoned (by a failed commit) still accepts nacks, but commits them
            # without waiting for the disk.
            if ops:
                queue._commit_or_raise(ops, None if delay and not queue._poison else False)
        except BaseException as error:
            # On a full store, the nack fails only if the caller passed a nonzero delay. Otherwise
            # it succeeds, and the backoff delay is kept only in memory.
            if not isinstance(error, NoSpace) or (explicit and delay):
                with self._lock:  # The delivery continues, so it must still count as an attempt.
                    queue._counters["nacked_items"] -= 1
                    if item.seq in self._in_flight:
                        queue._counts[item.seq] = count
                        self._set_attributed(item.seq, attributed)
                self._abort_commit([item.seq])
                raise
        try:
            with self._lock:
                if delay:
                    self._unstored_due.pop(item.seq, None)
                elif counted:
                    self._rank_retry(item.seq)
                elif demote and attempts.may_reorder(queue):
                    self._let_others_go_first()
                    self._returned.rank_retry(item.seq)
                self._delay_item(item.seq, delay)
        except MemoryError:
            self._abort_commit([item.seq])
            raise
        item._settled = True
        if counted:
            self._retire_if_exhausted(item)
            if delay < BUSY_LOOP_PAUSE_S and item.attempts >= blame.RELEASE_LOOP:
                time.sleep(BUSY_LOOP_PAUSE_S)

    @defer_signals()
    def _fail_shared(self, item: StoreItem[T], reason: str) -> None:
        """End a delivery after an exception that another item may have caused."""
        with self._lock:
            self._record_failure(item.seq, reason)
        if item._delivery is not None:
            item._delivery.started = True  # The attempt counts even if the item was never read.
        self._abandon(item)
        item._settled = True
        self._retire_if_exhausted(item)

    def _retire_if_exhausted(self, item: StoreItem[T]) -> None:
        """Dead-letter a failed item if it has no attempts left and is to blame for its failure."""
        queue = self.queue
        if not attempts.exhausted(queue, item.attempts) or item.seq in queue._unattributed:
            return
        # Forget the deduplication key now, so that the item can be put again even if the
        # dead-lettering below fails or is left to another thread.
        if released := self._release_key(item):
            with contextlib.suppress(NoSpace):
                queue._commit_or_raise([(key_of(KEYS, released[1]), None)])
        with self._lock:
            if self.closed or item.seq not in self._returned:
                return
            self._returned.remove([item.seq])
            delivery = self._in_flight[item.seq] = Delivery()
        self._retire(StoreItem(item._role, item.seq, item._entry, item.attempts, delivery))

    def _retire(self, item: StoreItem[T]) -> None:
        """Dead-letter an item that has no attempts left, or delay it if there is no space."""
        try:
            self._dead_letter(item, "attempts")
        except NoSpace as error:
            item._settled = True
            with self._lock:
                self._delay_item(item.seq, _DEAD_LETTER_RETRY_S)
                reported, self._move_failed = self._move_failed, True
            if not reported:
                warn(
                    "item %d has no attempts left, but cannot become a dead letter yet: %s. To "
                    "deliver it again instead, reopen the queue with a higher max_attempts",
                    item.seq,
                    error,
                )
        except BaseException:
            # Make the item ready, so that the next reserve tries again to dead-letter it.
            self._return_all([item.seq])
            raise
        else:
            self._move_failed = False

    def _release(self, item: StoreItem[T], delay: float) -> None:
        item._rejected = True
        looping = not delay and not item.settled and self._note_release(item.seq)
        with self._tolerating_lost_lease(item):
            self._nack(item, delay, None, counted=False, demote=looping)
        if looping:
            blame.report_release_loop(self.queue.path, self._released[0])
        if looping or (delay and delay < BUSY_LOOP_PAUSE_S):
            time.sleep(BUSY_LOOP_PAUSE_S)

    @defer_signals()
    def _note_release(self, seq: int) -> bool:
        """Count a release, and return whether the application seems to release items endlessly.

        This method counts the releases of one tracked item at a time. Once that item has been
        released RELEASE_LOOP times, the result is true for the release of any item.

        Counting starts again with the item `seq` if the tracked item is no longer ready or in
        flight. While the count is below RELEASE_LOOP, counting also starts again if the application
        seems to have stopped releasing the tracked item. For example, if 5 items are in flight or
        returned, that is assumed after 5 consecutive releases of other items.
        """
        with self._lock:
            watched, count, others = self._released
            if seq == watched:
                self._released = seq, count + 1, 0
            elif (watched in self._in_flight or watched in self._returned) and (
                count >= blame.RELEASE_LOOP or others < len(self._in_flight) + len(self._returned)
            ):
                self._released = watched, count, others + 1
            else:
                self._released = seq, 1, 0
            return self._released[1] >= blame.RELEASE_LOOP

    @defer_signals()
    def rewind(self) -> tuple[int, int]:
        """Implement `StoreConsumer.rewind`."""
        with self._lock:
            self._check()
            seqs = [
                seq
                for seq, each in self._in_flight.items()
                if each.received and not each.committing
            ]
            self._expired.clear()
            size = sum(self._in_flight[seq].size for seq in seqs)
            self.queue._counters["nacked_items"] += len(seqs)
            looping = False
            for seq in seqs:
                self._fail(seq, cause_known=False)
                excess = self._in_flight[seq].attempts - blame.RELEASE_LOOP
                looping |= excess >= 0
                self._delay_item(seq, attempts.backoff(self.queue, excess) if excess > 0 else 0)
        if looping:  # Sleep to avoid a busy loop, because the backoff may be zero.
            time.sleep(BUSY_LOOP_PAUSE_S)
        return len(seqs), size

    @defer_signals()
    def requeue(self, item: StoreItem[T], /) -> None:
        """Implement `StoreConsumer.requeue`."""
        _checked(item)._rejected = True
        with self._tolerating_lost_lease(item):
            metadata = dict(item._metadata())
            # A dead letter, which is recognized by its reason, keeps all of its metadata when it is
            # requeued. Any other item loses its delay but keeps its attempt count.
            if layout.EXT_REASON not in metadata:
                metadata = attempts.carry_over(self.queue, item.attempts)
            self._move(item, self.queue, metadata)
            with self._lock:
                self.queue._counters["moved_items"] += 1

    def park(self, item: StoreItem[T]) -> None:
        """Implement `StoreConsumer.park`."""
        self._dead_letter(_checked(item), PARKED)

    @defer_signals()
    def _dead_letter(self, item: StoreItem[T], reason: str) -> None:
        """Move an item to the dead-letter queue. On failure, the item stays in flight."""
        item._rejected = True
        metadata = {
            layout.EXT_ATTEMPTS: extension.pack_attempts(item.attempts),
            layout.EXT_REASON: self._stored_reason(reason),
            layout.EXT_ENQUEUED: extension.pack_time(item._entry.enqueued_at),
        }
        if failures := self._failures.get(item.seq):
            metadata[layout.EXT_HISTORY] = extension.pack_history(*failures)
        with self._tolerating_lost_lease(item):
            self._move(item, self.queue.dead.queue, metadata)
            with self._lock:
                self.queue._counters["dead_items"] += 1

    @contextlib.contextmanager
    def _releasing_keys(self, items: Iterable[StoreItem[T]]) -> Iterator[list[Op]]:
        """Forget the items' deduplication keys, and restore them if the block raises.

        The block receives the operations that delete the keys from the store, and must commit them.
        """
        released: list[tuple[bytes, int]] = []
        try:
            released.extend(filter(None, map(self._release_key, items)))
            yield [(key_of(KEYS, seq), None) for _, seq in released]
        except BaseException:
            with self._lock:
                for digest, seq in released:
                    self.queue._dedup.restore(digest, seq)
            raise

    def _release_key(self, item: StoreItem[T]) -> tuple[bytes, int] | None:
        """Forget an item's deduplication key in memory, so that a put can use the key again.

        Return the key's hash and the sequence number under which the hash is stored, or None if the
        store has no such hash. The caller must delete the hash from the store.
        """
        metadata = item._metadata()
        key = None if layout.EXT_REDRIVEN in metadata else metadata.get(layout.EXT_KEY)
        seq = int(item.id.rpartition(":")[2])
        # Check that the key stored under `seq` is this item's, because a newer item may have reused
        # the sequence number.
        if key is None or self.queue.store.get(key_of(KEYS, seq)) != (digest := hash_of(key)):
            return None
        with self._lock:
            self.queue._dedup.release(digest, seq)
        return digest, seq

    @defer_signals()
    def _redrive(
        self, items: tuple[StoreItem[T], ...], queue: stores.StoreQueue[Any], timeout: float | None
    ) -> int:
        """Move the dead letter `items[0]` back to `queue`. Return 1, the number of items moved."""
        metadata = items[0]._metadata()
        was_parked = metadata.get(layout.EXT_REASON) == PARKED.encode()
        count = extension.integer(metadata, layout.EXT_ATTEMPTS)
        kept = attempts.carry_over(queue, count) if was_parked else {}
        if layout.EXT_KEY in metadata:
            kept[layout.EXT_REDRIVEN] = b"\1"
        self._move(items[0], queue, kept, timeout)
        return 1

    def _move(
        self,
        item: StoreItem[T],
        to: stores.StoreQueue[Any],
        metadata: dict[int, bytes],
        timeout: float | None = 0,
    ) -> None:
        """Append an item to the queue `to` and delete the original in the same commit."""
        moved = entries.moved(item._entry, extension.pack_origin(item.id), metadata)
        # A dead letter that is redriven must get its original put time again, because an inbox
        # detects duplicates by ID and put time.
        original = extension.integer(item._metadata(), layout.EXT_ENQUEUED)
        requeued = to is self.queue
        seqs = [item.seq]
        with self._lock:
            self._require(item)
            self._begin_commit(seqs)
        try:
            becomes_dead = layout.EXT_REASON in metadata and not requeued
            with self._releasing_keys([item] if becomes_dead else []) as deletions:
                to._put(
                    [(moved.body, moved.extension)],
                    timeout,
                    self._removal(item.seq) + deletions,
                    enqueued_at=moved.enqueued_at if requeued else original,
                    bounded=not requeued,
                )
        except BaseException:
            self._abort_commit([item.seq])
            raise
        item._settled = True
        self._forget(seqs)


def _checked[T](item: StoreItem[T]) -> StoreItem[T]:
    if not isinstance(item, StoreItem):
        raise TypeError(f"expected an item of this queue, got {type(item).__name__}")
    return item
