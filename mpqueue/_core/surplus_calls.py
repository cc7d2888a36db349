"""Reject a surplus task_done() call before it can ack an item that another thread is working on.

A call without an argument is *foreign* if the calling thread has no unfinished item. Foreign calls
are valid in a program that passes items between threads. They are rejected in two cases:

- The thread's last get() raised, and the same function now calls task_done(), as a `finally` clause
  would. In a thread that runs an event loop, such a call may be valid and is accepted.
- The thread has already finished its item and calls task_done() again from a different place, as
  when an `except` clause and a `finally` clause both call it. A loop that finishes a batch which
  several threads have filled makes all of its calls from one place, so it is accepted.

An executor's thread may run one caller's get() and then another caller's task_done(). Both rules
therefore apply only if the function that called get() is still on the stack.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from types import CodeType

from mpqueue._checks import call_stack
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
    """Checks the foreign task_done() calls for one queue. The caller holds the lock of `Tasks`."""

    def __init__(self) -> None:
        self._accepted = False  # Whether the program has shown that its threads share items.

    def check(
        self,
        thread: ThreadState,
        stack: call_stack.Stack,
        getter: CodeType | None,
        owners: Iterable[ThreadState],
        workers: Container[ThreadState],
    ) -> None:
        """Raise ValueError if a foreign call is surplus.

        Args:
            thread: The calling thread.
            stack: The callers of task_done().
            getter: The function that called get() last, in any thread.
            owners: The threads that have unfinished items.
            workers: The threads that have received an item and have not called get() again.
        """
        if thread.failed_get and thread.failed_get & call_stack.application_functions():
            raise ValueError(_AFTER_FAILED_GET)
        if (
            not self._accepted
            and thread.finished_at not in (None, stack.place)
            and all(each in workers for each in (thread, *owners))
            and id(getter) in call_stack.application_functions()
            and call_stack.running_loop() is None
        ):
            raise ValueError(_REPEATED)
        self._accepted = True
