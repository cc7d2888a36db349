"""Refuse to ack an item whose result is still in a batch that has not been committed.

If a `with item:` block appends to a batch that was opened outside it, the ack comes before the
commit. A crash or a later exception would then leave the work in neither queue.
"""

from __future__ import annotations

from collections.abc import Sized
from contextvars import ContextVar

from mpqueue._native import count_append
from mpqueue.exceptions import UnsettledItem

# The latest append in this thread or asyncio task: its number, and the pending items of its batch.
_latest: ContextVar[tuple[int, Sized]] = ContextVar("mpqueue_append", default=(0, ()))


def record_append(pending: Sized) -> None:
    """Record an append to a batch. Committing or discarding the batch must empty `pending`."""
    _latest.set((count_append(), pending))


def latest_append() -> int:
    """Return the number of the caller's latest append, or 0 if it has made none."""
    return _latest.get()[0]


def refuse_uncommitted(before: int) -> None:
    """Raise UnsettledItem if the caller has an uncommitted append with a number above `before`."""
    number, pending = _latest.get()
    if number > before and pending:
        raise UnsettledItem(
            "the `with` block appended to a batch that is not committed yet, so an ack could lose "
            "the work. Nothing was acked. Commit the batch inside the block, or keep the items and "
            "ack them after the commit"
        )
