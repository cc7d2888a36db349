"""Match task_done() calls with the deliveries that they finish."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from threading import get_ident, local
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from mpqueue._checks.call_stack import Sites, calling_task, running_loop
from mpqueue._util import threads

# The exceptions with which get() ends a loop, each with the `queue` exception that catches it.
_FROM_GET = {"Empty": "Empty", "Sealed": "ShutDown"}


@dataclass(slots=True, weakref_slot=True, eq=False)
class ThreadState:
    """The state of get() and task_done() for one thread and one queue.

    Compare these objects instead of thread IDs. A new thread usually gets the ID of one that has
    ended, and must not inherit its unfinished items.
    """

    id: int
    key: int  # Identifies the thread, even after its ID is reused. See `threads.current.key`.
    # The call stack of the thread's last get(), as (code object, bytecode offset) pairs. Only the
    # innermost few frames are kept, unless that get() raised an exception.
    got_at: Sites = field(default_factory=list)
    failed_get: bool = False  # Whether the thread's last get() raised an exception.
    # The process's count of interrupting signals, such as Ctrl-C, at the thread's last get().
    # task_done() treats the work as interrupted if the count has changed since then.
    interrupts: int | None = None
    # The process-wide count of started puts at the time of the thread's last get(). task_done()
    # uses it to check that the puts that began after that get() have finished.
    puts_started: int = 0
    # The number of items that get() had returned at the thread's last task_done(). The fast
    # path does not update it.
    done_at: int = 0
    put_blocked_at: float = -math.inf  # When a put in this thread last waited for space.


class PerThread(local):
    """Gives each thread a `ThreadState`, and tells `owner()._thread_ended()` when a thread ends.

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

    thread: int  # The `ThreadState.key` of the calling thread.
    delivered: int  # The number of items that get() had returned before this call.
    failure: str | None  # The type name of the ordinary exception that was propagating, if any.
    interrupted: bool = False  # Whether an exit or a cancellation was propagating.
    # Whether the statement that raised `failure` used the result of the thread's last get(). If so,
    # the failure is assumed to concern that item, and not one from another thread.
    own_item: bool = False


def failed_items(deliveries: list[Delivery], calls: list[Call]) -> dict[Any, str]:
    """Return the items that may have failed, each with the reason for dead-lettering it.

    `calls` are the task_done() calls without an argument. A call that was made during an exception
    could refer to any item that had been delivered by then, so all of those items are returned.
    However, if every thread alternated between get() and task_done(), and each failure was raised
    by code that used its own thread's latest value, only the items of the failed calls are
    returned.
    """
    if not (failures := [call for call in calls if call.failure]):
        return {}
    pairs = _pair_by_thread(deliveries, calls)
    if pairs and all(call.own_item for call in failures):
        return {each.item: reason_for(call.failure) for each, call in pairs if call.failure}
    last = failures[-1]
    suspects = [each.item for each in deliveries if each.number <= last.delivered]
    reason = reason_for(str(last.failure))
    if len(suspects) > 1 and last.failure not in _FROM_GET:
        reason += (
            " for this item or another one in progress; call task_done(value) to identify the item"
        )
    return dict.fromkeys(suspects, reason)


def _pair_by_thread(deliveries: list[Delivery], calls: list[Call]) -> list[tuple[Delivery, Call]]:
    """Pair each item from get() with the next task_done() call of the thread that got it.

    Return [] unless every thread alternated between get() and task_done().
    """
    deliveries = sorted(deliveries, key=lambda each: (each.thread.key, each.number))
    pairs = list(zip(deliveries, sorted(calls, key=lambda call: call.thread), strict=True))
    previous = Call(0, 0, None)
    for delivery, call in pairs:
        after = previous.delivered if previous.thread == call.thread else 0
        if delivery.thread.key != call.thread or not after < delivery.number <= call.delivered:
            return []
        previous = call
    return pairs


def explain(path: str, problem: str, unfinished: int, deferred: int) -> str:
    """Build a message from `problem`, the counts of unacked items and advice on task_done()."""
    remedy = (
        "Call task_done(value), which acks each item immediately, once for every get()"
        if deferred
        else "Call task_done() or task_done(value) once for every get()"
    )
    return (
        f"{path}: {problem} (items from get() without task_done(): {unfinished}, deferred acks: "
        f"{deferred}). {remedy}, or open the queue with auto_ack=True to ack in get()"
    )


def reason_for(failure: str) -> str:
    """Return the dead-letter reason for an item whose work raised the exception named `failure`."""
    reason = f"{failure} was raised before task_done()"
    if failure in _FROM_GET:
        remedy = f"call task_done() in an `except {_FROM_GET[failure]}` that does not re-raise"
        reason += f" (if the work had finished, {remedy})"
    return reason


def choose(same: list[Delivery], thread: ThreadState, failed: bool) -> Delivery:
    """Choose the delivery that task_done(value) finishes.

    `same` lists the deliveries that have this value, oldest first. There can be several, because
    Python shares objects such as None and small integers. The oldest is normally chosen. That is
    safe even if the caller got a later one: the values are the same object, so the finished work
    also serves for the oldest delivery, which was made before the work began.

    If the lease of the oldest delivery has expired, the first of these rules that matches applies:

    - If the caller is outside asyncio and its `thread` has deliveries in `same`, choose one of
      those, preferably one that is still in flight.
    - If `failed` is true, because the work failed or was interrupted, choose the oldest.
    - Otherwise, choose the oldest. If `same` also has a redelivery of its item that is still in
      flight, first swap the `item` attributes of the two, so that task_done() acks the redelivery.
    """
    chosen = same[0]
    if len(same) == 1 or not chosen.item.settled:
        return chosen
    # Prefer this thread's delivery that is still in flight. If a thread called get() again after a
    # lease expired, it has abandoned the expired delivery.
    own = [each for each in same if each.thread is thread]
    if own and not (calling_task() or running_loop()):
        return next((each for each in own if not each.item.settled), own[0])
    for each in () if failed else same:
        if each.item.seq == chosen.item.seq and not each.item.settled:
            chosen.item, each.item = each.item, chosen.item
            break
    return chosen
