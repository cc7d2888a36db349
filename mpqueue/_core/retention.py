"""Keep acked items on disk until a forwarder has checked that its destination still has them.

The `retain` option keeps acked items for a fixed time, so that they can be sent again. This module
prevents their deletion even after that time.
"""

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

from mpqueue.exceptions import Closed

if TYPE_CHECKING:
    from mpqueue._core.consumer import Consumer
    from mpqueue._core.queue import Queue

NEVER_CHECKED_NS = 1
"""A Unix time so early that passing it to `Queue._limit_retention()` keeps all retained items."""

_suspended: list[Queue[Any]] = []  # One entry for each active call of _suspend_expiry().
_forwarding: set[Consumer[Any]] = set()


@contextmanager
def _suspend_expiry(queue: Queue[Any], min_retain_s: float = 0) -> Iterator[None]:
    """During the block, keep this handle's consumer from deleting retained items by their age.

    The queue's `retain` option is also treated as at least `min_retain_s` seconds. Both effects
    last until the last such block for this handle has ended.
    """
    _suspended.append(queue)
    try:
        queue._limit_retention(NEVER_CHECKED_NS)
        if min_retain_s:
            queue._retain_at_least(int(min_retain_s * 1e9))
        yield
    finally:
        _suspended.remove(queue)
        # Let retained items expire again, unless another such block is active for this handle.
        if queue not in _suspended:
            with suppress(Closed):
                queue._limit_retention(0)
                queue._retain_at_least(0)


def sparing_retained(queue: Queue[Any]) -> AbstractContextManager[None]:
    """Return a context manager that keeps retained items from expiring inside its block.

    It has an effect only if the queue has a `forward` or `logd` file. A forwarder or logd may then
    still need to write those items again.
    """
    from mpqueue._model.forwarding.forward_file import NAMES  # Keep `import mpqueue` fast.

    forwarded = any(os.path.exists(os.path.join(queue.path, name)) for name in NAMES)
    return _suspend_expiry(queue) if forwarded else nullcontext()


@contextmanager
def forwarder_consumer(
    queue: Queue[Any], wait: float | None, min_retain_s: float
) -> Iterator[Consumer[Any]]:
    """Open a consumer for a forwarder, and suspend the expiry of the retained (acked) items.

    The forwarder lets items expire again by calling `Queue._limit_retention()`. During the
    block, the queue's `retain` option is treated as at least `min_retain_s` seconds.
    """
    with _suspend_expiry(queue, min_retain_s), queue.consumer(wait=wait) as consumer:
        _forwarding.add(consumer)
        try:
            yield consumer
        finally:
            _forwarding.remove(consumer)


def is_forwarding(consumer: Consumer[Any]) -> bool:
    """Return whether a forwarder is using `consumer`, and so has the file `forward` open."""
    return consumer in _forwarding
