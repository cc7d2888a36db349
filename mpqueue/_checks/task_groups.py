"""Make `Task.cancelling()` reliable before Python 3.13.

A TaskGroup cancels its parent task when a child fails, and later withdraws that request. Before
Python 3.13, the request is never withdrawn if the parent was already waiting at the end of the
`async with` block. A parent that catches the child's error and continues then still appears to be
canceled. On those versions, this module therefore wraps a method of TaskGroup to withdraw the
request when the last child has ended, as Python 3.13 does.
"""

from __future__ import annotations

import functools
import sys
from typing import Any


def is_aborting(task: Any) -> bool:
    """Return whether `task` belongs to a TaskGroup that has canceled all of its tasks."""
    callbacks = getattr(task, "_callbacks", None) or ()
    return any(getattr(getattr(call, "__self__", None), "_aborting", 0) for call, _ in callbacks)


def repair() -> None:
    """Keep a TaskGroup from leaving its parent task flagged as canceled after a child fails.

    This does nothing on Python 3.13 and later. It also does nothing until asyncio is imported. The
    application can import asyncio at any time, so call this function before each job.
    """
    module = sys.modules.get("asyncio.taskgroups") if sys.version_info < (3, 13) else None
    if task_group := getattr(module, "TaskGroup", None):
        _wrap(task_group)


@functools.cache
def _wrap(task_group: Any) -> None:
    original = task_group._on_task_done

    def on_task_done(group: Any, child: Any) -> None:
        requested = group._parent_cancel_requested
        original(group, child)
        if group._exiting and group._parent_cancel_requested and not requested:
            # The group has just canceled its parent task. Clear the group's
            # `_parent_cancel_requested` flag, so that only the code below calls uncancel().
            group._parent_cancel_requested, group._mpqueue_requested = False, True
        if not group._tasks and vars(group).pop("_mpqueue_requested", False):
            group._parent_task.uncancel()

    task_group._on_task_done = on_task_done
