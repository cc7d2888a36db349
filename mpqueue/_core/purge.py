"""Discard the whole backlog of a queue. See `Queue.purge()`."""

import time
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from mpqueue._core.consumer import Consumer
from mpqueue._core.retention import is_forwarding
from mpqueue._util import progress
from mpqueue._util.deadlines import monotonic
from mpqueue._util.outcome import stating_outcome
from mpqueue._util.plural import count

# Discard at most this many items per call into C, because Ctrl-C cannot interrupt such a call.
_STEP = 1 << 16
_PUT_TIMEOUT_S = 1.0  # How long to wait for a producer that is in the middle of a put.


def purge(opening: AbstractContextManager[Consumer[Any]]) -> int:
    """Durably discard the ready and delayed items now in the queue, and return their number.

    `opening` is a context manager that yields the consumer to purge with. If it had to open that
    consumer, it closes the consumer on exit.

    Raise TimeoutError if a producer's unfinished put keeps later items from being discarded.
    """
    from mpqueue._core.ledger_recovery import purging  # Keep `import mpqueue` fast.

    outcome = None
    with (
        stating_outcome(lambda: outcome),
        opening as consumer,
        nullcontext() if is_forwarding(consumer) else purging(consumer.queue),
    ):
        outcome = "The purge may already have discarded items; fix the cause and purge again"
        return _discard(consumer)


def _discard(consumer: Consumer[Any]) -> int:
    queue = consumer.queue
    end = queue._bounded_stats()["next_seq"]
    discarded = limit = position = 0
    deadline = monotonic() + _PUT_TIMEOUT_S
    while True:
        limit = min(end, max(limit, position) + _STEP)
        discarded += consumer._discard_until(limit)
        now = queue._stats()
        progress.report("Discarding items", discarded, discarded + now["depth"])
        reached = now["read_seq"]
        # The purge is complete when the consumer has read up to `end`, or when every remaining item
        # is in flight. The second test is needed because recovery leaves some sequence numbers
        # unused, so the consumer may never reach `end`.
        done = limit == end and (reached >= end or now["depth"] <= now["reserved_items"])
        if reached > position:
            position, deadline = reached, monotonic() + _PUT_TIMEOUT_S
        if done or (limit == end and monotonic() > deadline):
            break
        if reached < limit:
            limit = end
            queue.flush()  # With "sync" or "group" durability, unflushed items block the purge.
            time.sleep(0.001)
    consumer.checkpoint()
    if done:
        return discarded
    raise TimeoutError(
        f"{queue.path}: the purge stopped after {count(discarded, 'item')} because a producer has "
        "not finished its put; run `mpqueue doctor` to find the process, resume or kill it, and "
        "purge again"
    )
