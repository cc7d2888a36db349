"""Count the requests to cancel an asyncio task.

A TaskGroup cancels its parent task when a child fails, and later withdraws that request. Before
Python 3.13, it does not withdraw a request that it makes while the parent is waiting at the end of
the `async with` block. A job that handles the child's error then looks like one that was canceled.
The task has no record of the difference, so on those versions this module wraps the TaskGroup's
callback to count the leftover requests. The wrapper does not change the behavior of asyncio.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

from mpqueue._util.call_stack import running_loop


def of_task(task: Any) -> int:
    """Return `task.cancelling()` without the requests that TaskGroups have left behind."""
    requests: int = task.cancelling()
    if leftover := getattr(task, "_mpqueue_leftover", 0):
        # The application may have withdrawn leftover requests by calling uncancel().
        task._mpqueue_leftover = leftover = min(leftover, requests)
    return requests - leftover


def of_current_task() -> int:
    """Return `of_task()` for the current task, or 0 outside a task. Call it before a job too."""
    asyncio: Any = sys.modules.get("asyncio")
    if sys.version_info < (3, 13) and hasattr(asyncio, "TaskGroup"):
        _watch(asyncio.taskgroups.TaskGroup)
    task = (loop := running_loop()) and asyncio.current_task(loop)
    return of_task(task) if task else 0


@functools.cache
def _watch(task_group: Any) -> None:
    original = task_group._on_task_done

    def on_task_done(group: Any, child: Any) -> None:
        parent, requested = group._parent_task, group._parent_cancel_requested
        original(group, child)
        if group._exiting and group._parent_cancel_requested and not requested:
            parent._mpqueue_leftover = getattr(parent, "_mpqueue_leftover", 0) + 1

    if original.__module__ != __name__:  # Another thread may have installed its wrapper.
        task_group._on_task_done = on_task_done
