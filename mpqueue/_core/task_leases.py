"""Suspend the leases of the items from get() while acks are deferred.

A task_done() call without an argument does not say which item is finished, so its ack is deferred
until all items from get() are finished. Until then, any of those items may already be finished. If
leases expired during that time, finished items would be delivered again and again, and would use up
their attempts.

Redelivering the item of a job that hangs would not help either, because no deferred ack is applied
until the original job has ended.
"""

import math
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from mpqueue.exceptions import MpqueueError

SUSPENDED = (
    "an item has been in progress for longer than lease_timeout ({:g} s), but it is not "
    "redelivered, because task_done() was called without saying which item is finished"
)


def lease_timeout(consumer: Any) -> float:
    """Read the queue's current `lease_timeout` in seconds. Return infinity if it is not set."""
    queue = consumer.queue
    options = getattr(queue, "options", queue)  # A StoreQueue has its options as attributes.
    return options.lease_timeout or math.inf


def set_leases(items: Iterable[Any], seconds: float) -> None:
    """Make the leases of the items expire `seconds` from now. Skip deliveries that have ended."""
    for item in items:
        with suppress(MpqueueError, MemoryError):  # On an error, the previous lease remains.
            if not item.settled:
                item.extend_lease(seconds)
