"""The consumer of a StoreQueue.

Ready items are either at or after the cursor, or in a sorted list of returned items. The lowest seq
is delivered first. Deliveries are tracked in memory by token, so a stale one cannot settle an item.
"""

from __future__ import annotations

import bisect
import contextlib
import heapq
import itertools
import random
import threading
import time
from collections import deque
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Generic, NoReturn, cast

from mpqueue._core.dead_letters import PARKED, parked
from mpqueue._core.iteration import Loops, ack_on_read
from mpqueue._core.stdlib_compat import check_delay, check_timeout
from mpqueue._model import extension, layout
from mpqueue.exceptions import Closed, OutOfRange, Poisoned, Sealed, StaleItem
from mpqueue.stores import entry as entries
from mpqueue.stores.entry import ATTEMPTS, ITEMS, Entry, key_of, seq_of
from mpqueue.stores.item import StoreItem

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    from mpqueue._core.dead_letters import Select
    from mpqueue.stores.base import Op
    from mpqueue.stores.queue import StoreQueue

    T = TypeVar("T", default=bytes)
else:
    from typing import TypeVar

    T = TypeVar("T")

__all__ = ["StoreConsumer"]

TEXT_MAX = 1000  # bytes of what is kept of a failure
SLICE_S = 1.0  # the garbage collector and signal handlers may wake nobody


class _Held:
    """A hand-out."""

    __slots__ = ("acked", "due", "leaving", "received", "size", "token")

    def __init__(self, token: int) -> None:
        self.token, self.size, self.due = token, 0, 0.0
        self.acked = False  # here, as ack_up_to() does not have the items to tell them
        self.received = False  # by the application; ack_up_to() passes over it until then
        self.leaving = False  # its commit is under way: neither lease nor rewind takes it back


class StoreConsumer(Loops[T], Generic[T]):
    """The consumer role of a StoreQueue; see `mpqueue.Consumer`. Any number of threads share it."""

    def __init__(self, queue: StoreQueue[T]) -> None:
        """Use `queue.consumer()`."""
        self.queue: StoreQueue[T] = queue
        self.closed = False
        self._cursor = queue._oldest  # what is not below it was never handed out by this consumer
        self._again: list[int] = []
        self._held: dict[int, _Held] = {}
        self._later: list[tuple[float, int]] = []  # due, seq of what is neither ready nor in hand
        self._leases: list[tuple[float, int, int]] = []  # due, seq, token
        self._failures: dict[int, list[tuple[int, bytes]]] = {}  # first and last: when, text
        self._tokens = itertools.count(1)
        self._garbage: deque[StoreItem[T]] = deque()
        self._lock = queue._lock_state
        self._choosing = threading.RLock()

    def _check(self) -> None:
        """Lock held: what is due is ready again, and the caller may go on."""
        if self.closed:
            raise Closed(f"{self.queue.path}: this consumer was closed")
        self.queue._check()
        while self._garbage:
            dropped = self._garbage.popleft()
            if self._has(dropped):
                del self._held[dropped.seq]
                due = time.monotonic() + self._backoff(dropped)
                heapq.heappush(self._later, (due, dropped.seq))
                self.queue._items.notify_all()
        while self._later and self._later[0][0] <= time.monotonic():
            bisect.insort(self._again, heapq.heappop(self._later)[1])
        while self._leases and self._leases[0][0] <= time.monotonic():
            due, seq, token = heapq.heappop(self._leases)
            held = self._held.get(seq)
            if held is not None and (held.token, held.due) == (token, due) and not held.leaving:
                self._failed(seq, "the lease ran out")
                self._return(seq)
                self.queue._tally["expired_leases"] += 1

    # ---- reserving

    def reserve(self, timeout: float | None = None) -> StoreItem[T] | None:
        """The lowest ready item; None when nothing came in time. Raises Sealed when there will be
        nothing more, Closed."""
        return _received(self._prefetch(timeout))

    def _prefetch(self, timeout: float | None) -> StoreItem[T] | None:
        check_timeout(timeout)
        deadline = None if timeout is None else time.monotonic() + timeout
        while True:
            item = self._next(hand_out=True)
            if item is not None or not self._wait_for_more(deadline):
                return item

    def _reserve_range(self, first: int, end: int, /) -> tuple[StoreItem[T] | None, None]:
        return _received(self._next(hand_out=True, seqs=range(first, end))), None

    def _end_seq(self) -> int:
        with self._lock:
            self._check()
            return self.queue._written

    def _at_end(self) -> bool:
        """Return whether input has ended and every remaining item is in flight."""
        queue = self.queue
        with self._choosing, self._lock:
            self._check()
            return (queue._sealed or queue._is_shutdown) and queue._depth == len(self._held)

    def _wait_for_more(self, deadline: float | None) -> bool:
        """False when the time is up. Raises Sealed, Closed."""
        queue = self.queue
        with self._lock:
            while True:
                self._check()
                if queue._shut_at_once or (queue._is_shutdown and queue._depth == 0):
                    raise Sealed(f"{queue.path}: this handle was shut down")
                if self._again or self._cursor < queue._written:
                    return True
                if queue._sealed and queue._depth == 0:
                    raise Sealed(f"{queue.path}: the queue is sealed and drained")
                now = time.monotonic()
                ends = [
                    now + SLICE_S,
                    *(first[0] for first in (*self._leases[:1], *self._later[:1])),
                ]
                if deadline is not None:
                    if deadline <= now:
                        return False
                    ends.append(deadline)
                queue._items.wait(max(0.0, min(ends) - now))

    def _pop_ready(self, seqs: range) -> int | None:
        """Remove and return the lowest ready seq in `seqs`. The caller holds the lock."""
        index = bisect.bisect_left(self._again, seqs.start)
        if index < len(self._again):
            return self._again.pop(index) if self._again[index] in seqs else None
        if self._cursor >= min(self.queue._written, seqs.stop):
            return None
        self._cursor += 1
        return self._cursor - 1

    def _next(self, hand_out: bool, seqs: range = range(2**64)) -> StoreItem[T] | None:
        """The lowest ready item, held also for a look; those past max_attempts are buried."""
        with self._choosing:
            while True:
                with self._lock:
                    self._check()
                    if self.queue._shut_at_once:
                        return None
                    if (seq := self._pop_ready(seqs)) is None:
                        return None
                    held = self._held[seq] = _Held(next(self._tokens))
                try:
                    item = self._read(seq, held, hand_out)
                except BaseException:
                    with self._lock:
                        if self._held.get(seq) is held:
                            self._return(seq)
                    raise
                if item is not None:
                    return item

    def _read(self, seq: int, held: _Held, hand_out: bool) -> StoreItem[T] | None:
        """An item that nobody else has now; None where there is none, or none any more."""
        queue = self.queue
        value = queue.store.get(key_of(queue._lane, seq))
        if value is None:
            self._pass_gap(seq)
            return None
        entry = entries.unpack(value)
        held.size = len(entry.body)
        if (delay := entries.delay_of(entry)) > 0:
            self._postpone(seq, delay)
            return None
        before = self._attempts(seq, entry)
        if queue.max_attempts is not None and before >= queue.max_attempts:
            self._bury(StoreItem(self, seq, entry, before, held.token), "attempts")
            return None
        if hand_out:
            return self._begin(StoreItem(self, seq, entry, before + 1, held.token), held)
        return StoreItem(self, seq, entry, before, 0)

    def _postpone(self, seq: int, delay: float) -> None:
        with self._lock:
            del self._held[seq]
            heapq.heappush(self._later, (time.monotonic() + delay, seq))
            self.queue._items.notify_all()

    def next_delay(self) -> float | None:
        """Seconds until an item is due: 0.0 when one is ready, None when none waits."""
        if self.peek() is not None:
            return 0.0
        with self._lock:
            return max(0.0, self._later[0][0] - time.monotonic()) if self._later else None

    def _pass_gap(self, seq: int) -> None:
        """A put that failed, or what a consumer before has acked: on to the next key at once."""
        queue = self.queue
        with self._lock:
            del self._held[seq]
            written = queue._written
        found = queue.store.seek(key_of(queue._lane, seq))
        if found is not None and found[0][:1] == queue._lane:
            written = min(written, seq_of(found[0]))
        with self._lock:
            self._cursor = max(self._cursor, written)

    def _attempts(self, seq: int, entry: Entry) -> int:
        """Hand-outs so far; those of processes before are in the store when they matter."""
        count = self.queue._counts.get(seq)
        if count is None and self.queue.max_attempts is not None:
            value = self.queue.store.get(key_of(ATTEMPTS, seq))
            count = None if value is None else int.from_bytes(value, "little")
        if count is None and entry.extension and self.queue._lane == ITEMS:
            brought = extension.unpack(entry.extension).get(layout.EXT_ATTEMPTS, b"")
            count = int.from_bytes(brought, "little")
        return count or 0

    def _begin(self, item: StoreItem[T], held: _Held) -> StoreItem[T]:
        """Counts before anybody sees it: a handler that kills its process is counted, too."""
        item._hand_out = held
        queue = self.queue
        if queue.max_attempts is not None:
            count = item.attempts.to_bytes(4, "little")
            queue.store.commit([(key_of(ATTEMPTS, item.seq), count)], False)
        with self._lock:
            self._check()
            queue._counts[item.seq] = item.attempts
            queue._tally["delivered_items"] += 1
            queue._tally["redelivered_items"] += item.attempts > 1
            if queue.lease_timeout is not None:
                self._lease(item.seq, held, queue.lease_timeout)
        return item

    def reserve_many(
        self,
        n: int,
        *,
        max_bytes: int | None = None,
        linger: float = 0,
        timeout: float | None = None,
    ) -> list[StoreItem[T]]:
        """Up to n items; `linger` waits for more once there is one. See `mpqueue.Consumer`."""
        if n < 1 or (max_bytes is not None and max_bytes < 1):
            raise ValueError("reserve_many() wants n >= 1 and max_bytes >= 1")
        check_timeout(linger)
        items: list[StoreItem[T]] = []
        size = 0
        deadline = time.monotonic() + linger
        while len(items) < n:
            if items and max_bytes is not None:
                ahead = self.peek()
                if ahead is not None and size + max(1, len(ahead.body)) > max_bytes:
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
            size += len(item.body)
        for item in items:
            _received(item)
        return items

    def take(self, timeout: float | None = None) -> StoreItem[T] | None:
        """reserve() and ack at once: at most once. What cannot be decoded is not acked."""
        item = self.reserve(timeout)
        if item is not None:
            ack_on_read(cast("Any", item))
        return item

    def peek(self) -> StoreItem[T] | None:
        """The next item, which stays where it is."""
        return next(iter(self.peek_many(1)), None)

    def peek_many(self, n: int, /) -> list[StoreItem[T]]:
        """The next n items, without taking or counting them. Raises Closed, ValueError."""
        if n < 1:
            raise ValueError("peek_many() wants n >= 1")
        items: list[StoreItem[T]] = []
        with self._choosing:
            try:
                while len(items) < n and (item := self._next(hand_out=False)) is not None:
                    items.append(item)
            finally:
                self._return_held(item.seq for item in items)
        return items

    def discard_until(self, seq: int, /) -> int:
        """Drop all below seq that is in nobody's hands, also what is due later; returns how many.

        As durable as an ack. Raises Closed, FlushFailed.
        """
        met: list[int] = []
        with self._choosing:
            try:
                while (item := self._next(hand_out=False)) is not None:
                    met.append(item.seq)
                    if item.seq >= seq:
                        break
                with self._lock:
                    for each in (*self._again, *(each for _, each in self._later)):
                        if each < seq:
                            self._held[each] = _Held(next(self._tokens))
                            met.append(each)
                    self._again = sorted(each for each in self._again if each >= seq)
                    self._later = sorted(pair for pair in self._later if pair[1] >= seq)
                below = [each for each in met if each < seq]
                self._settle(below)
            finally:
                self._return_held(met)
        with self._lock:
            self.queue._tally["skipped_items"] += len(below)
            self.queue._tally["acked_items"] -= len(below)
        return len(below)

    def skip(self) -> int | None:
        """Drop the next item; returns its seq, None when there is none."""
        item = self._next(hand_out=True)
        if item is None:
            return None
        item.ack()
        with self._lock:
            tally = self.queue._tally
            tally["skipped_items"] += 1
            tally["acked_items"] -= 1
            tally["delivered_items"] -= 1
            tally["redelivered_items"] -= item.attempts > 1
        return item.seq

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until a reserve would not wait."""
        check_timeout(timeout)
        deadline = None if timeout is None else time.monotonic() + timeout
        while self.peek() is None:
            if not self._wait_for_more(deadline):
                return False
        return True

    # ---- settling

    def ack(self, item: StoreItem[T], durable: bool = False) -> None:
        """See `StoreItem.ack`."""
        self.ack_many([item], durable)

    def ack_many(self, items: Iterable[StoreItem[T]], durable: bool = False) -> None:
        """In any order. Where one is stale, the others are acked all the same."""
        items = [_checked(item) for item in items]
        with self._lock:
            self._check()
            mine = [item.seq for item in items if self._has(item)]
            self._leave(mine)
            others = [item for item in items if not self._has(item)]
        self._settle(mine, durable)
        for item in items:
            item._told = True
        for item in others:
            if item._hand_out is None or not item._hand_out.acked:
                self._refuse(item)

    def ack_up_to(self, seq: int) -> int:
        """Everything in hand below seq; returns how many. Raises OutOfRange."""
        with self._lock:
            self._check()
            if seq > self._cursor:
                raise OutOfRange(f"{self.queue.path}: {seq} was not delivered; nothing was acked")
            below = [each for each, held in self._held.items() if each < seq and held.received]
            self._leave(below)
        self._settle(below)
        return len(below)

    def _settle(self, seqs: Sequence[int], durable: bool = False) -> None:
        queue = self.queue
        if not seqs:
            return
        if durable and queue._poison is not None:
            self._keep(seqs)
            raise Poisoned(queue._poison_errno, queue._poison)
        durable = durable or queue.durability == "sync"
        failures: list[Exception] = []

        def tell(error: Exception | None) -> None:
            if error is None:
                self._forget(seqs, acked=True)
            else:
                self._keep(seqs)
                failures.append(error)

        queue._commit([op for seq in seqs for op in self._removal(seq)], tell, durable)
        if failures:
            raise failures[0]

    def _removal(self, seq: int) -> list[Op]:
        ops: list[Op] = [(key_of(self.queue._lane, seq), None)]
        if self.queue._has_counts:
            ops.append((key_of(ATTEMPTS, seq), None))
        return ops

    def _forget(self, seqs: Iterable[int], acked: bool = False) -> None:
        """They are gone, so there is room."""
        queue = self.queue
        with self._lock:
            for seq in seqs:
                if (held := self._held.pop(seq, None)) is not None:
                    held.acked = acked
                    queue._depth -= 1
                    queue._tally["acked_items"] += 1
                queue._counts.pop(seq, None)
                self._failures.pop(seq, None)
            queue._wants_space = False
            queue._space.notify_all()
            if queue._sealed or queue._is_shutdown:
                queue._items.notify_all()

    def nack(
        self, item: StoreItem[T], delay: float | None = None, *, reason: str | None = None
    ) -> None:
        """See `StoreItem.nack`."""
        self._nack(_checked(item), delay, reason)

    def _backoff(self, item: StoreItem[T]) -> float:
        queue = self.queue
        if not queue.backoff:
            return 0.0
        step = queue.backoff[min(item.attempts, len(queue.backoff)) - 1]
        return step * (1 - queue.backoff_jitter * random.random())

    def _nack(self, item: StoreItem[T], delay: float | None, reason: str | None) -> None:
        queue = self.queue
        if delay is None:
            delay = self._backoff(item)
        later = entries.delayed(item._entry, delay) if delay else None
        with self._lock:
            self._check()
            mine = self._has(item)
            if mine:
                self._failed(item.seq, reason)
                queue._tally["nacked_items"] += 1
                if later is None:
                    self._return(item.seq)
                else:
                    self._leave([item.seq])
        if mine and delay and later is not None:
            try:
                queue._commit_or_raise([(key_of(queue._lane, item.seq), entries.pack(later))])
            except BaseException:
                self._keep([item.seq])
                raise
            self._postpone(item.seq, delay)
        item._told = True
        if not mine:
            self._refuse(item)

    def _release(self, item: StoreItem[T], delay: float) -> None:
        check_delay(delay)
        queue = self.queue
        with self._lock:
            self._check()
            mine = self._has(item)
        if mine and queue.max_attempts is not None:
            count = (item.attempts - 1).to_bytes(4, "little")
            queue._commit_or_raise([(key_of(ATTEMPTS, item.seq), count)], False)
        with self._lock:
            if self._has(item):
                queue._counts[item.seq] = item.attempts - 1
        self._nack(item, delay, None)

    def _unreserve(self, item: StoreItem[T]) -> None:
        with contextlib.suppress(StaleItem, Closed):
            self._release(item, 0)
        item._told = True

    def rewind(self) -> tuple[int, int]:
        """Give back all that is in hand: how many items, and bytes of their bodies."""
        with self._lock:
            self._check()
            seqs = [seq for seq, held in self._held.items() if not held.leaving]
            size = sum(self._held[seq].size for seq in seqs)
            for seq in seqs:
                self._return(seq)
        return len(seqs), size

    # ---- what is in hand

    def _has(self, item: StoreItem[T]) -> bool:
        held = self._held.get(item.seq)
        return item._consumer is self and held is not None and held.token == item._token

    def _holds(self, item: StoreItem[T]) -> bool:
        with self._lock:
            if self.closed or self.queue._closed:
                return False
            self._check()
            return self._has(item)

    def _return(self, seq: int) -> None:
        """Lock held: it is ready again."""
        del self._held[seq]
        bisect.insort(self._again, seq)
        self.queue._items.notify_all()

    def _leave(self, seqs: Iterable[int]) -> None:
        """Lock held: a commit is about to take them out of the hand."""
        for seq in seqs:
            self._held[seq].leaving = True

    def _keep(self, seqs: Iterable[int]) -> None:
        """That commit has failed: their leases count again."""
        with self._lock:
            for seq in seqs:
                if (held := self._held.get(seq)) is not None:
                    held.leaving = False
                    if held.due:
                        self._lease(seq, held, held.due - time.monotonic())

    def _return_held(self, seqs: Iterable[int]) -> None:
        with self._lock:
            for seq in seqs:
                if seq in self._held:
                    self._return(seq)

    def _abandon(self, item: StoreItem[T]) -> None:
        """Return a dropped item. A finalizer can run under the lock; the next call then does it."""
        copy = StoreItem(self, item.seq, item._entry, item.attempts, 0)
        copy._token = item._token
        self._garbage.append(copy)
        if self._lock.acquire(blocking=False):
            try:
                self._check()
            finally:
                self._lock.release()

    def _require(self, item: StoreItem[T]) -> None:
        """Raise StaleItem unless the item is in flight."""
        with self._lock:
            self._check()
            if not self._has(item):
                self._refuse(item)

    def _refuse(self, item: StoreItem[T]) -> NoReturn:
        raise StaleItem(
            f"{self.queue.path}: item {item.seq} is not in hand any more: it was settled, given "
            "back, moved, its lease ran out, or it was handed out anew; nothing was done"
        )

    # ---- leases, failures, dead letters

    def _lease(self, seq: int, held: _Held, seconds: float) -> None:
        held.due = time.monotonic() + seconds
        heapq.heappush(self._leases, (held.due, seq, held.token))
        self.queue._items.notify_all()

    def _extend(self, item: StoreItem[T], seconds: float) -> None:
        if not seconds >= 0:
            raise ValueError("extend_lease() takes a number of seconds >= 0")
        with self._lock:
            self._check()
            mine = self._has(item)
            if mine and self.queue.lease_timeout is not None:
                self._lease(item.seq, self._held[item.seq], seconds)
        if not mine:
            self._refuse(item)

    def _failed(self, seq: int, text: str | None) -> None:
        """Keeps the first failure and the newest one."""
        if self.queue.max_attempts is not None and text is not None:
            told = (time.time_ns(), _cut(self._stored_reason(text)).replace(b"\0", b" "))
            self._failures[seq] = [self._failures.get(seq, [told])[0], told]

    def requeue(self, item: StoreItem[T], /) -> None:
        """Move an item in hand to the end, with its id, time and attempts, whatever capacity and
        seal say. One commit, as durable as a put. Raises StaleItem, Closed, NoSpace, FlushFailed.
        """
        self._move(_checked(item), self.queue, 0, attempts=item.attempts.to_bytes(4, "little"))
        with self._lock:
            self.queue._tally["moved_items"] += item._moved

    def park(self, item: StoreItem[T]) -> None:
        """Set an item in hand aside, among the dead letters, where no sweep drops it. Durability
        and errors as of requeue()."""
        self._bury(_checked(item), PARKED)

    def unpark(self, select: Select | None = None, *, timeout: float | None = 0) -> int:
        """Put parked items back at the end, with their attempts; returns how many. select, timeout
        (seconds) and errors as for `queue.dead.redrive()`."""
        return self.queue.dead.redrive(parked(select), timeout=timeout)

    def _stored_reason(self, reason: str) -> str:
        cipher = self.queue._cipher
        return reason if cipher is None else cipher.encrypt_reason(reason)

    def _bury(self, item: StoreItem[T], reason: str) -> None:
        """Moves an item in hand to the dead letters; it stays in hand where that fails."""
        more = {
            "attempts": item.attempts.to_bytes(4, "little"),
            "reason": _cut(self._stored_reason(reason)),
            "enqueued": item._entry.enqueued_at.to_bytes(8, "little"),
        }
        if failures := self._failures.get(item.seq):
            more["history"] = extension.pack_history(*failures)
        self._move(item, self.queue._letters, 0, **more)
        with self._lock:
            self.queue._tally["dead_items"] += item._moved

    def _redrive(
        self, items: tuple[StoreItem[T], ...], queue: StoreQueue[Any], timeout: float | None
    ) -> int:
        """Moves the first dead letter back; returns how many went."""
        said = extension.unpack(items[0]._extension)
        was_parked = said.get(layout.EXT_REASON) == PARKED.encode()
        kept = {"attempts": said[layout.EXT_ATTEMPTS]} if was_parked else {}
        self._move(items[0], queue, timeout, **kept)
        return 1

    def _stays(self, item: StoreItem[T]) -> None:
        """In hand until the consumer closes; this hand-out does not count."""
        with self._lock:
            self.queue._counts[item.seq] -= 1
        item._told = True

    def _move(
        self, item: StoreItem[T], to: StoreQueue[Any], timeout: float | None, **more: bytes
    ) -> None:
        """In one commit, so that it is in one of the two, and never in both."""
        with self._lock:
            self._check()
            if mine := self._has(item):
                self._leave([item.seq])
        if not mine:
            self._refuse(item)
        origin = extension.pack_origin(item.id)
        moved: Entry = entries.moved(item._entry, origin, **more)
        within = moved if to is self.queue else None
        try:
            to._append([(moved.body, moved.extension)], timeout, self._removal(item.seq), within)
        except BaseException:
            self._keep([item.seq])
            raise
        item._told = item._moved = True
        self._forget([item.seq])

    # ---- the role

    def checkpoint(self) -> None:
        """Acks are durable. Raises FlushFailed, Poisoned."""
        with self._lock:
            self._check()
        self.queue.flush()

    def close(self) -> None:
        """Give the role back; what is in hand is ready again. Idempotent."""
        queue = self.queue
        with self._lock:
            if self.closed:
                return
            self.closed = True
            queue._oldest = min(
                [*self._held, *self._again, *(seq for _, seq in self._later), self._cursor]
            )
            queue._items.notify_all()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a consumer cannot be pickled: a store is for one process")

    def __repr__(self) -> str:
        return f"<mpqueue.stores.StoreConsumer of {self.queue.path!r}{' closed' * self.closed}>"


def _received(item: StoreItem[T] | None) -> StoreItem[T] | None:
    """Record that the item is being returned to the application."""
    if item is not None and item._hand_out is not None:
        item._hand_out.received = True
    return item


def _checked(item: StoreItem[T]) -> StoreItem[T]:
    if not isinstance(item, StoreItem):
        raise TypeError(f"an item of this queue is wanted, not {type(item).__name__}")
    return item


def _cut(text: str) -> bytes:
    """At most TEXT_MAX bytes of UTF-8, whole characters."""
    return text.encode("utf-8", "backslashreplace")[:TEXT_MAX].decode("utf-8", "ignore").encode()
