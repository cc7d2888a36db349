"""Decide when a producer should stop waiting for space in a full queue.

`mpqueue import` and the outbox relay use `Stall` to give up on a queue that makes no progress.
`Queue.put()` does not use it.
"""

import math
import time
from typing import TYPE_CHECKING, Any

from mpqueue._util.display import human_time
from mpqueue.exceptions import MpqueueError

if TYPE_CHECKING:
    from mpqueue._core.queue import Queue
    from mpqueue._core.stdlib_compat import StdlibMixin
    from mpqueue._model.stats import Stats

NO_CONSUMER_S = 10.0
"""How long `Stall` waits by default if no ack can free space, as when no consumer is running."""
NO_PROGRESS_S = 300.0
"""How long `Stall` waits by default if a consumer frees no space, as during a slow job."""


class Stall:
    """Watches a full queue for progress during one wait for space.

    Two events count as progress:

    - The backlog becomes smaller than at any earlier time during the wait.
    - The oldest item leaves the queue, provided that it was put before the wait began.

    Other acks do not count. For example, other producers could keep putting small items that the
    consumer acks at once, without there ever being room for a large put that is waiting.

    Args:
        queue: The full queue.
        timeout: The seconds to wait without progress. None means NO_PROGRESS_S, or NO_CONSUMER_S
            while no consumer can free space.
    """

    def __init__(self, queue: Queue[Any], timeout: float | None) -> None:
        self._queue = queue
        self._timeout = timeout
        self._first_new_seq: int | None = None
        self._lowest: tuple[float, ...] = (math.inf,) * 3
        self._removed = 0  # How many items had left the queue when cause() last saw progress.
        self._progress_at = self._consumable_at = 0.0

    def cause(self) -> str | None:
        """Return why the producer should stop waiting for space, or None if it should keep waiting.

        Call this each time that the put raises Full.
        """
        stats, now = self._queue.stats(), time.monotonic()
        # An item that was moved to the end of the queue counts as resolved, but frees no space.
        removed = stats.items_resolved - stats.items_moved
        if self._first_new_seq is None:
            self._first_new_seq = stats.next_seq
        remaining = stats.depth, stats.backlog_bytes, max(0, self._first_new_seq - stats.floor)
        if (lowest := tuple(map(min, self._lowest, remaining, strict=True))) != self._lowest:
            self._lowest, self._removed = lowest, removed
            self._progress_at = self._consumable_at = now
        if obstacle := _obstacle(stats):
            if self._timeout is None and now - self._consumable_at >= NO_CONSUMER_S:
                return obstacle
        else:
            self._consumable_at = now
        limit = NO_PROGRESS_S if self._timeout is None else self._timeout
        if now - self._progress_at < limit:
            return None
        failure = "removed no item" if removed == self._removed else "not reduced the backlog"
        return obstacle or f"the consumer has {failure} for {human_time(limit)}"


def item_due_soon(consumer: Any, stats: Stats) -> bool:
    """Return whether a delayed item may become ready within NO_PROGRESS_S seconds.

    If so, an idle worker could receive and ack that item, which frees space. A put that is waiting
    for space is therefore not deadlocked yet. The result is also True if the consumer raises an
    MpqueueError.
    """
    try:
        return bool(stats.delayed_items) and (consumer.next_delay() or 0) < NO_PROGRESS_S
    except MpqueueError:  # The consumer's next reserve reports the error.
        return True


def _obstacle(stats: Stats) -> str | None:
    """Return the reason why no consumer can free space now, or None if one can."""
    if stats.depth and stats.delayed_items >= stats.depth:
        return "every item in the queue is delayed, so no space is freed until one is due"
    if not stats.consumer_attached:
        return "no consumer is freeing space"
    if not stats.depth:
        return "the put does not fit although the queue is empty, so no ack can free space for it"
    return None


def out_of_space(queue: StdlibMixin[Any]) -> bool:
    """Return whether the queue is full, or a producer is waiting for space."""
    return queue._exhausted() or queue._producer_blocked()
