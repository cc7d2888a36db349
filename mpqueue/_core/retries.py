"""Reject a put that would be discarded as a duplicate of the item being processed.

An application may try to retry an item by putting it again with the same deduplication key or
`once-id` header. The copy would be discarded, so the retry would never happen.

native/python/put_retry.c states the rules and applies them to `Queue`. This module has the helpers
that apply the same rules to inboxes, to jobs and to `StoreQueue`.
"""

from __future__ import annotations

import functools
import os
import threading
import weakref
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from mpqueue._util import log
from mpqueue._util.call_stack import calling_task, running_loop

R = TypeVar("R")
Caller = tuple[int, object]
"""The ID of a thread, and a weak reference to an asyncio task or None."""

ADVICE = "Retry the item with item.nack(delay=...), or put it with a different key"
"""The end of the message of a refused retry, here and in put_retry.c."""


class _PerThread(threading.local):
    # The function that check_put() calls for each put with a `once-id` header. An inbox sets it
    # while it processes an item in this thread.
    check: Callable[[Any, Any, Mapping[str, str]], None] | None = None
    # The deduplication key that this thread last read from `StoreItem.key`, and the UUID of the
    # queue that the item belongs to.
    key: tuple[bytes | None, str] = (None, "")
    attempts = 0  # The attempt count of that item.
    # The thread and task that started the put which this thread is running in `call_as()`.
    caller: Caller | None = None


this_thread = _PerThread()
job_id: Callable[[], str] = lambda: os.environ.get("MPQUEUE_ID", "")  # noqa: E731
"""Return the ID of the item whose job this process is running. A pool's worker replaces this."""


def is_job(uuid: bytes, seq: int) -> bool:
    """Return whether this process is running the job of the item that was put as `seq`."""
    return job_id().split(":")[::2] == [uuid.hex(), str(seq)]


def caller() -> Caller:
    """Return the thread and the task on whose behalf the current put is running."""
    if this_thread.caller is not None:
        return this_thread.caller
    task = calling_task()
    return threading.get_ident(), None if task is None else weakref.ref(task)


def call_as(origin: Caller, put: Callable[..., R], *args: Any) -> R:
    """Call `put` for another thread. During the call, `caller()` returns `origin`.

    `origin` is the value that `caller()` returned in that other thread.
    """
    this_thread.caller = origin
    try:
        return put(*args)
    finally:
        this_thread.caller = None


def owner() -> object:
    """Return the task or thread that counts as processing an item that is read now.

    If an event loop is running, this is a weak reference to the current task, or None in a loop
    callback. Otherwise it is the ID of the thread.
    """
    return caller()[1] if running_loop() else threading.get_ident()


def check_put(queue: Any, body: Any, headers: Mapping[str, str]) -> None:
    """Raise ValueError if the inbox in this thread would discard the new item as a duplicate."""
    if this_thread.check is not None:
        this_thread.check(queue, body, headers)


@functools.lru_cache(256)
def warn_same_key(path: str) -> None:
    """Report a discarded put that may be a retry. The cache limits this to once per queue."""
    log.warn(
        "%s: a put was discarded as a duplicate, because it has the deduplication key of the item "
        "being processed. If it was meant to retry the item, that retry will not happen; nack the "
        "item or use a different key. Further such puts are not reported",
        path,
    )


def same_key(path: str, others_put: bool = False) -> ValueError:
    """Return the error for a retry that has the deduplication key of the original item."""
    outcome = "only the other items were put" if others_put else "nothing was put"
    return ValueError(
        f"{path}: this put has the deduplication key of the item being processed, so it would be "
        f"discarded as a duplicate; {outcome}. {ADVICE}"
    )
