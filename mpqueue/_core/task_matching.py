"""Match task_done() calls with the deliveries that they finish."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from threading import get_ident, local
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from mpqueue._util import threads


@dataclass(slots=True, weakref_slot=True, eq=False)
class ThreadState:
    """The state of get() and task_done() for one thread and one queue.

    Compare these objects instead of thread IDs. A new thread usually gets the ID of one that has
    ended, and must not inherit its unfinished items.
    """

    id: int
    key: int  # The value of `threads.current.key`.
    # The application's functions that were on the stack when the thread's last get() raised an
    # exception. It is None if that get() succeeded.
    failed_get: set[int] | None = None
    finished_at: object = None  # The `Stack.place` of the thread's last task_done() call.
    # The number of interruptions, such as Ctrl-C, at the time of the thread's last get().
    interrupts: int | None = None
    # The process-wide count of started puts at the time of the thread's last get(). task_done()
    # uses it to check that the puts that began after that get() have finished.
    puts_started: int = 0
    put_blocked_at: float = -math.inf  # When the thread last waited for space.


class PerThread(local):
    """Creates a `state` for each thread, and calls `owner()._thread_ended(state)` when it ends.

    If C code has started a thread, Python discards the thread's local data after each callback into
    Python, so the thread appears to end every time. As long as the thread has unfinished items, its
    state survives in `states`, and its next callback continues with that state.
    """

    def __init__(
        self, owner: Callable[[], Any], states: WeakValueDictionary[int, ThreadState]
    ) -> None:
        key = threads.current.key
        self.state = states.setdefault(key, ThreadState(get_ident(), key))
        self._end = _ThreadEnd(owner, self.state)


class _ThreadEnd(NamedTuple):
    owner: Callable[[], Any]
    state: ThreadState

    def __del__(self) -> None:
        if (owner := self.owner()) is not None:
            owner._thread_ended(self.state)


@dataclass(slots=True, eq=False)
class Delivery:
    """An item that get() has returned."""

    item: Any
    thread: ThreadState  # The thread that called get().
    number: int  # The number of items that get() had returned, including this one.


class Call(NamedTuple):
    """A task_done() call without an argument."""

    thread: int  # The key of the thread.
    delivered: int  # The number of items that get() had returned before this call.
    failure: str | None  # The type of the ordinary exception that was propagating.
    interrupted: bool = False  # Whether an exit or a cancellation was propagating.


def failed_items(deliveries: list[Delivery], calls: list[Call]) -> dict[Any, str]:
    """Return the items that may have failed, each with the reason for dead-lettering it.

    `calls` are the task_done() calls without an argument, some of which were made during an
    exception. If every thread alternated between get() and task_done(), each such failure belongs
    to the item that the thread got last. Otherwise, a failure could belong to any item, so all
    items are returned.
    """
    failure = next((call.failure for call in calls if call.failure), None)
    if failure is None:
        return {}
    deliveries = sorted(deliveries, key=lambda each: (each.thread.key, each.number))
    calls = sorted(calls, key=lambda call: call.thread)
    failed, previous = {}, Call(0, 0, None)
    for delivery, call in zip(deliveries, calls, strict=True):
        after = previous.delivered if previous.thread == call.thread else 0
        if delivery.thread.key != call.thread or not after < delivery.number <= call.delivered:
            reason = (
                f"{reason_for(failure)} for this item or another one in progress; call "
                "task_done(value) to identify the item"
            )
            return {each.item: reason for each in deliveries}
        if call.failure:
            failed[delivery.item] = reason_for(call.failure)
        previous = call
    return failed


def explain(path: str, problem: str, unfinished: int, deferred: int) -> str:
    """Return the message for a problem that missing task_done() calls may have caused."""
    return (
        f"{path}: {problem} (items from get() without task_done(): {unfinished}, deferred acks: "
        f"{deferred}). Call task_done() once for every get(), as task_done(value) if several items "
        "are in progress, or open the queue with auto_ack=True to ack in get()"
    )


def reason_for(failure: str) -> str:
    """Return the dead-letter reason for the name of an exception type."""
    return f"{failure} was raised before task_done()"


def choose(same: list[Delivery], thread: ThreadState) -> Delivery:
    """Choose the item for task_done(value) if get() has returned that object several times.

    Prefer a delivery to the calling thread, and then one that is still in flight.
    """
    candidates = [each for each in same if each.thread is thread] or same
    chosen = min(candidates, key=lambda each: each.item.settled)
    # An item whose lease expired can have several deliveries here, and it is unknown which one each
    # caller is finishing. Give all of them the chosen delivery's Item object, so that no
    # task_done() call fails because it was matched with the expired delivery.
    for each in candidates:
        if each.item.seq == chosen.item.seq:
            each.item = chosen.item
    return chosen
