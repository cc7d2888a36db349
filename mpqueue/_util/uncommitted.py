"""Refuse to ack an item while a put that its processing started is unfinished.

A put is unfinished if it is in a batch that was not committed, or if it is a coroutine that has not
ended. If the ack came first, a crash or a later exception would leave the work in neither queue.

Code that acks implicitly calls `puts_started()` when it receives an item, and passes the result to
`refuse_uncommitted()` before the ack. Only the puts of the calling thread or asyncio task count.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Coroutine, Sized
from contextvars import ContextVar
from threading import get_ident
from typing import Any, TypeVar, cast

from mpqueue._native import count_put
from mpqueue._native import puts_started as puts_started
from mpqueue.exceptions import UnsettledItem

F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])

_PRUNE_MIN = 16


class _Puts(dict[int, tuple[int, Sized]]):
    """The number and `pending` object of each put, oldest first and keyed by id(pending)."""

    # Identifies the task or thread that owns this object. A new task inherits the object from its
    # creator, and must not use it.
    owner = 0
    prune_at = _PRUNE_MIN


_puts: ContextVar[_Puts | None] = ContextVar("mpqueue_puts", default=None)


def _owner() -> int:
    """Return a number that identifies the current asyncio task, or else the current thread."""
    asyncio: Any = sys.modules.get("asyncio")
    try:
        task = asyncio and asyncio._get_running_loop() and asyncio.current_task()
    except AttributeError:  # Another thread is still importing asyncio.
        task = None
    return id(task) if task else get_ident()


def record_put(pending: Sized) -> None:
    """Record a put, which is unfinished for as long as `pending` is not empty."""
    puts, owner = _puts.get(), _owner()
    if puts is None or puts.owner != owner:
        _puts.set(puts := _Puts())
        puts.owner = owner
    elif len(puts) >= puts.prune_at:
        for key, (_, earlier) in list(puts.items()):
            if not earlier:
                del puts[key]
        puts.prune_at = 2 * len(puts) + _PRUNE_MIN
    puts.pop(key := id(pending), None)
    puts[key] = count_put(), pending


def recorded(function: F) -> F:
    """Make a call of the coroutine function count as an unfinished put until the coroutine ends."""
    import asyncio
    import inspect

    @functools.wraps(function)
    async def run(pending: list[None], args: Any, options: Any) -> Any:
        try:
            return await function(*args, **options)
        finally:
            pending.clear()

    @functools.wraps(function)
    def start(*args: Any, **options: Any) -> Any:
        record_put(pending := [None])
        return run(pending, args, options)

    # Libraries such as unittest.mock must still recognize a coroutine function.
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(start)
    else:
        vars(start)["_is_coroutine"] = vars(asyncio.coroutines)["_is_coroutine"]
    return cast(F, start)


def refuse_uncommitted(before: int) -> None:
    """Raise UnsettledItem if the caller has an unfinished put with a number above `before`."""
    puts = _puts.get()
    if puts is None or puts.owner != _owner():
        return
    for number, pending in reversed(puts.values()):
        if number <= before:
            return
        if pending:
            raise UnsettledItem(
                "the code that processed the item appended to a batch that is not committed, or "
                "called AsyncQueue.put() or put_many() without awaiting it, so an ack could lose "
                "the work. Nothing was acked. Commit the batch or await the put before the item "
                "is acked"
            )
