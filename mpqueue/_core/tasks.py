"""Track the items that get() has returned, and decide when task_done() may ack them.

A task_done() without an argument does not say which item is finished. The calling thread is no
evidence either, because values are passed between threads and asyncio tasks share threads.

Invariants:
    An item is acked only if the caller names it or every tracked item is finished.
    Until then, each task_done() call is counted as a deferred ack.
    Nothing here refers to the queue handle, so dropping the handle releases the consumer role.
"""

from __future__ import annotations

import math
import threading
import time
from threading import get_ident
from typing import TYPE_CHECKING, Any

from mpqueue._model.stats import Stats
from mpqueue._util import log
from mpqueue.exceptions import Empty, Sealed, UnfinishedTasks

if TYPE_CHECKING:
    from mpqueue._core.stdlib_compat import StdlibNames

POLL_SECONDS = 0.1
WARN_ITEMS = 1000
STALL_WARN_SECONDS = 1.0
STALL_ERROR_SECONDS = 30.0
# get() pauses once this many acks are deferred, or they have been deferred for this long.
PAUSE_AFTER_ITEMS = 256
PAUSE_AFTER_SECONDS = 2.0
PAUSE_SECONDS = 0.5
PAUSE_MAX_SECONDS = 5.0

TOO_MANY = "task_done() called too many times: no item from get() is unfinished in this process"


class Tasks:
    """The consumer behind get() in one process, and its unacked items. Thread-safe."""

    def __init__(self, consumer: Any, limit: int, lease_timeout: float | None) -> None:
        """Take ownership of `consumer`. `limit` bounds the items that may accumulate unacked."""
        self.consumer = consumer
        self.delivered = 0
        self.finished = 0
        self.deferred = 0
        self._limit = limit
        self._lease = lease_timeout or math.inf
        self._lock = threading.RLock()  # Reentrant for signal handlers.
        self._balanced = threading.Condition(self._lock)
        # An item keeps its value alive, so an id is not reused while it is a key here.
        self._by_value: dict[int, list[Any]] = {}
        self._latest: dict[int, Any] = {}  # The most recent delivery of each seq.
        self._count = 0
        self._workers: set[int] = set()  # Threads that got an item and are not in get() now.
        self._handed_off = False
        self._deferred_at = 0.0
        self._pause_scale = 1
        self._pause_until = 0.0
        self._stall: tuple[int, float] | None = None  # Progress so far, and the start time.
        self._warned = False

    def __del__(self) -> None:
        # Close first: otherwise each item would be nacked and reported as dropped.
        if not self.consumer.closed:
            self.consumer.close()

    def get(self, queue: StdlibNames[Any], timeout: float | None) -> Any:
        """Reserve an item and return its value."""
        thread = get_ident()
        self._workers.discard(thread)
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        if self.deferred:
            self._pause_to_balance(queue, deadline)
        elif self._count >= WARN_ITEMS and not self.finished:
            self._warn(queue, "task_done() has never been called")
        item = None if self._count and self._at_limit() else self.consumer.reserve(0)
        if item is None:
            item = self._wait(queue, deadline)
        value = item.value
        if queue._auto_ack:
            try:
                item.ack()
            except BaseException as error:
                error.item = item  # type: ignore[attr-defined]  # It may be acked already.
                raise
            return value
        with self._lock:
            if self.deferred and item.seq in self._latest:
                # Carrying on would redeliver finished items indefinitely.
                item.release()
                problem = f"the lease of item {item.seq} expired while acks were deferred"
                raise UnfinishedTasks(self._explain(queue, problem))
            self._count += 1
            self.delivered += 1
            self._latest[item.seq] = item
            self._by_value.setdefault(id(value), []).append(item)
            self._workers.add(thread)
        return value

    def done(self, value: object) -> None:
        """Record that `value` is finished, or some item if it is `...`, and ack what is certain."""
        with self._lock:
            if not self._count:
                raise ValueError(TOO_MANY)
            if value is ...:
                items = []
                self.deferred += 1
            else:
                items = [self._remove(value)]
            if self.deferred == self._count:
                for same in self._by_value.values():
                    items += same
                self._by_value.clear()
                self._latest.clear()
                self._count = self.deferred = 0
                self._pause_scale = 1
                if self._pause_until:
                    self._pause_until = 0.0
                    self._balanced.notify_all()
            elif value is ...:
                if self.deferred == 1:
                    self._deferred_at = time.monotonic()
                self._handed_off |= get_ident() not in self._workers
        try:
            if len(items) == 1:
                items[0].ack()
            elif items:
                self.consumer.ack_many(items)
        finally:
            with self._lock:  # After the ack, so that join() cannot return before it.
                self.finished += 1

    def _remove(self, value: object) -> Any:
        same = self._by_value.get(id(value))
        if same is None:
            raise ValueError(
                f"task_done() was given a {type(value).__name__} that is not an unfinished item; "
                "pass the object that get() returned, not a copy, and pass it only once"
            )
        # Items that share one object, such as None, are interchangeable unless a lease expired.
        for item in same:
            if self._latest.get(seq := item.seq) is item:
                del self._latest[seq]
                break
        same.remove(item)
        if not same:
            del self._by_value[id(value)]
        self._count -= 1
        return item

    def _pause_to_balance(self, queue: StdlibNames[Any], deadline: float) -> None:
        """Briefly withhold new items, because the counts of a busy pool never balance by chance.

        Each pause that fails doubles the thresholds, so one slow item costs little throughput.
        """
        with self._lock:
            now, scale = time.monotonic(), self._pause_scale
            if not self._pause_until:
                age = min(PAUSE_AFTER_SECONDS, self._lease / 4) * scale
                overdue = self.deferred and now - self._deferred_at >= age
                if not overdue and self.deferred < PAUSE_AFTER_ITEMS * scale:
                    return
                self._pause_until = now
                if self._handed_off or self._others_working():
                    self._pause_until += min(PAUSE_SECONDS * scale, PAUSE_MAX_SECONDS)
            until = self._pause_until
            while self._pause_until == until and (now := time.monotonic()) < until:
                if now >= deadline or queue._shut_at_once or queue.closed:
                    return
                self._balanced.wait(min(until - now, deadline - now, POLL_SECONDS))
            if self._pause_until != until:
                return
            self._pause_until = 0.0
            self._pause_scale *= 2
        if scale >= 4:
            self._warn(queue, "the get() and task_done() calls do not balance")

    def _wait(self, queue: StdlibNames[Any], deadline: float) -> Any:
        """Wait for an item, watching for the end of the input and for a stall."""
        while True:
            left = deadline - time.monotonic()
            if self._count or queue.is_shutdown:
                stats = queue.stats()
                if queue.is_shutdown or stats.sealed:
                    stats = queue.stats()  # The first snapshot may predate the last put.
                    # Unlike reserve(), get() does not wait for the items that are in flight.
                    if queue._shut_at_once or stats.depth <= stats.reserved_items:
                        cause = "it is sealed" if stats.sealed else "this handle was shut down"
                        raise Sealed(f"{queue.path}: the queue has no more items because {cause}")
                self._check_stall(queue, stats, left)
            if left <= 0:
                raise Empty(f"{queue.path}: nothing was ready in time")
            if self._at_limit() and not self.consumer.closed:
                time.sleep(min(left, POLL_SECONDS))
            elif (item := self.consumer.reserve(min(left, POLL_SECONDS))) is not None:
                return item

    def put_blocked(self, queue: StdlibNames[Any]) -> None:
        """Check whether a put without a timeout waits for space that its own thread occupies."""
        if self._count and get_ident() in self._workers:
            self._check_stall(queue, queue.stats(), math.inf)

    def _check_stall(self, queue: StdlibNames[Any], stats: Stats, left: float) -> None:
        """Warn, and later raise, if only an ack can let the caller continue."""
        withheld = stats.ready_items and (stats.blocked_on_window or self._at_limit())
        full = not stats.scheduled_items and (queue.full() or queue._producer_blocked())
        suspect = self._suspect()
        if not (self._count and (withheld or full)) or (self._lease < math.inf and not suspect):
            self._stall = None
            return
        now, progress, stall = time.monotonic(), self.delivered + self.finished, self._stall
        if stall is None or stall[0] != progress:
            stall = self._stall = progress, now
        prolonged = now - stall[1] >= STALL_ERROR_SECONDS
        noticeable = now - stall[1] >= STALL_WARN_SECONDS
        problem = "unacked items " + ("block further deliveries" if withheld else "fill the queue")
        if self._others_working():  # A slow worker is not an error.
            if prolonged and (withheld or self.deferred):
                self._warn(queue, problem)
            return
        if prolonged or (noticeable and suspect):
            self._warn(queue, problem)
        deadlocked = noticeable and left == math.inf and threading.active_count() == 1
        # Empty would be untrue while ready items are withheld.
        if deadlocked or (prolonged and suspect) or (withheld and left <= 0):
            raise UnfinishedTasks(self._explain(queue, problem))

    def _suspect(self) -> bool:
        """Return whether some tracked items may be finished although they are not acked."""
        return bool(self.deferred or not self.finished)

    def _at_limit(self) -> bool:
        return self._count >= self._limit and self._suspect()

    def _others_working(self) -> bool:
        others = self._workers - {get_ident()}
        return any(thread.ident in others for thread in threading.enumerate())

    def _warn(self, queue: StdlibNames[Any], problem: str) -> None:
        if not self._warned:
            self._warned = True
            log.warn_caller(self._explain(queue, problem))

    def _explain(self, queue: StdlibNames[Any], problem: str) -> str:
        return (
            f"{queue.path}: {problem} (items from get() without task_done(): "
            f"{self._count - self.deferred}, deferred acks: {self.deferred}). Call task_done() "
            "once for every get(), as task_done(value) if several items are in progress, or open "
            "the queue with auto_ack=True to ack in get()"
        )
