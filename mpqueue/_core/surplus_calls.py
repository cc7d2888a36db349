"""Reject a surplus task_done() call before it can ack an item that another thread is working on.

A call without an argument is *foreign* if the calling thread has no unfinished item. Foreign calls
are valid in a program that passes items between threads. They are rejected in two cases:

- The thread's last get() raised, and it calls task_done() anyway, as a `finally` clause would.
- The thread has already finished its item and calls task_done() again, as when an `except` clause
  and a `finally` clause both call it. Every other thread is still working on its own item.

Neither rule applies in the following situations, in which a foreign call is to be expected:

- The call is in a loop that does not call get(). Such a loop finishes a batch, which several
  threads may have filled.
- The function that called get() is no longer on the stack. The thread presumably runs
  functions that unrelated callers have submitted, as an executor's thread does.

An asyncio task can receive its item in many ways, so a narrower rule applies to tasks. A task's
call of task_done() is rejected only in the `finally` clause around an `await to_thread(q.get)` that
has just failed.
"""

from collections.abc import Container, Iterable
from types import CodeType
from typing import Any
from weakref import WeakKeyDictionary

from mpqueue._checks import call_stack
from mpqueue._checks.code_cache import code_cache
from mpqueue._checks.control_flow import ControlFlow
from mpqueue._core.task_matching import ThreadState

_AFTER_FAILED_GET = (
    "task_done() called too many times: the last get() in this thread raised an exception, and "
    "the unfinished items belong to other threads. Nothing was acked. Call task_done() only after "
    "get() has returned, or call task_done(value) to finish an item that another thread got"
)
_REPEATED = (
    "task_done() called too many times: this thread has already finished its item, and other "
    "threads are still working on theirs. Nothing was acked. Call task_done() once for every "
    "get(), or call task_done(value) to finish an item that another thread got"
)


class SurplusCalls:
    """Checks the task_done() calls of threads and tasks that have no unfinished item."""

    def __init__(self) -> None:
        # Whether check() has ever accepted a task_done() call from a thread that had no item.
        self._accepted = False
        # For each asyncio task that uses `to_thread(q.get)`, the number of its unfinished items.
        self._owed: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        # For each task, the call stack of its last get() that raised, and the number of items that
        # get() had returned by then.
        self._failures: WeakKeyDictionary[Any, tuple[call_stack.Sites, int]] = WeakKeyDictionary()

    def note_get(self, task: Any) -> None:
        """Record that a thread has received an item for `task`, as in `to_thread(q.get)`."""
        self._owed[task] = self._owed.get(task, 0) + 1

    def note_failed_get(self, stack: call_stack.Stack, delivered: int) -> None:
        """Record that a get() made for an asyncio task has raised. Ignore other callers.

        `delivered` is the number of items that get() has returned so far.
        """
        if stack.task:
            self._failures[stack.task] = stack.sites(), delivered

    def check_task(self, stack: call_stack.Stack, delivered: int, may_raise: bool) -> None:
        """Record a task_done() call by an asyncio task, and reject it if it follows a failed get().

        Do nothing if the caller is not a task. If the task has an unfinished item, count that item
        as finished. Otherwise, raise ValueError if all of these conditions are true:

        - `may_raise` is true.
        - The call is in a `finally` clause around the task's last failed get().
        - No item has been delivered since that failure. `delivered` is the number of items that
          get() has returned so far.
        """
        if not (self._owed or self._failures):
            return
        if (task := stack.task or call_stack.calling_task()) is None:
            return
        sites, before = self._failures.get(task, ([], -1))
        if self._owed.get(task):
            self._owed[task] -= 1
        elif may_raise and before == delivered:
            gets = dict(sites)
            for frame in filter(call_stack.is_application, stack.frames):
                code = frame.f_code
                if _repeats(code, frame.f_lasti, gets.get(code)):
                    return
                if code in gets and _is_finally_of(code, frame.f_lasti, gets[code]):
                    raise ValueError(_AFTER_FAILED_GET.replace("thread", "task"))

    def check(
        self,
        thread: ThreadState,
        stack: call_stack.Stack,
        owners: Iterable[ThreadState],
        workers: Container[ThreadState],
    ) -> None:
        """Accept or reject a task_done() call from a thread that has no unfinished item.

        Raise ValueError if the call appears to be one too many, because the thread's last get()
        raised or the thread has already finished its item.

        An accepted call shows that the application passes items between threads. From then on, a
        call from a thread without an item is rejected only if that thread's last get() raised.

        Args:
            thread: The calling thread.
            stack: The callers of task_done().
            owners: The threads that have unfinished items.
            workers: The threads that have received an item and have not called get() again.
        """
        repeated = not self._accepted and all(each in workers for each in (thread, *owners))
        if (thread.failed_get or repeated) and _pairs_with_get(thread, stack):
            raise ValueError(_AFTER_FAILED_GET if thread.failed_get else _REPEATED)
        self._accepted = True


def _pairs_with_get(thread: ThreadState, stack: call_stack.Stack) -> bool:
    """Return whether this task_done() call can run at most once for each get() in its thread.

    The result is False in asyncio code, and if the function that called get() is no longer on the
    stack.
    """
    if stack.task or call_stack.running_loop():
        return False
    gets = dict(thread.got_at)
    for frame in filter(call_stack.is_application, stack.frames):
        if _repeats(frame.f_code, frame.f_lasti, gets.get(frame.f_code)):
            return False
        if frame.f_code in gets:
            return True
    return False


@code_cache
def _repeats(code: CodeType, offset: int, get: int | None) -> bool:
    """Return whether a call that leads to task_done() can run twice without a get() in between.

    `offset` is the bytecode offset of the call in `code`. `get` is the bytecode offset of the get()
    call, or None if no get() call is known in `code`.
    """
    flow = ControlFlow(code)
    call, gets = flow.at(offset), () if get is None else flow.copies(flow.at(get))
    # Follow exception paths too, because the call may be in an exception handler. Stop at the
    # handlers of any `try` around get(). A path that reaches such a handler may have called get()
    # again, with get() raising the exception.
    stops = {*gets, *(handler for each in gets for handler in flow.handlers_of(each))}
    calls = flow.copies(call)
    return call not in gets and not calls.isdisjoint(flow.reachable(calls, stops, raising=True))


@code_cache
def _is_finally_of(code: CodeType, offset: int, get: int) -> bool:
    """Return whether the call at `offset` is in a `finally` clause around the call at `get`.

    Both `offset` and `get` are bytecode offsets in `code`.
    """
    flow = ControlFlow(code)
    calls, gets = flow.copies(flow.at(offset)), flow.copies(flow.at(get))
    # The compiler emits a `finally` clause at least twice, for the normal path and for an
    # exception. Only the copy for an exception leads to the instruction RERAISE.
    unwinding = {each for each in calls if flow.reachable([each], gets) & flow.named("RERAISE")}
    return len(calls) > 1 and bool(unwinding & flow.reachable(flow.handlers_of(flow.at(get)), gets))
