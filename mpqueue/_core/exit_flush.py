"""Flush queues with the "interval" policy when a process exits without closing them.

The timer thread that would flush such a queue ends with the process. An `atexit` hook flushes the
queue instead. Children of `multiprocessing` leave through `os._exit()`, which skips `atexit`, so
the flush is also registered with that package's own exit hook.
"""

import atexit
import os
import sys
from typing import Any
from weakref import ref

from mpqueue import _native
from mpqueue._core import task_tracker
from mpqueue._util import log
from mpqueue.exceptions import MpqueueError, QueueRemoved

_queues: set[ref[_native.Queue[Any]]] = set()
_hooked = False


def register(queue: _native.Queue[Any]) -> None:
    """Arrange for a queue to be flushed at exit if its durability policy is then "interval".

    Every queue is registered, because its policy can change while it is open.
    """
    _queues.add(ref(queue, _queues.discard))
    _hook_multiprocessing()


def _flush_all() -> None:
    for reference in _queues.copy():
        if (queue := reference()) is None:
            continue
        try:
            queue._flush_at_exit()
        except QueueRemoved:
            pass  # This is normal for a queue in a temporary directory that was already deleted.
        except (MpqueueError, OSError) as error:
            log.warn("the flush at exit failed, so recent puts may not be on disk: %s", error)
    task_tracker.warn_at_exit()


def _hook_multiprocessing() -> None:
    global _hooked
    util = sys.modules.get("multiprocessing.util")
    # `Finalize` can be missing if another thread is still importing multiprocessing.util.
    if _hooked or util is None or not hasattr(util, "Finalize"):
        return
    _hooked = True

    def add_finalizer(callback: object) -> None:
        util.Finalize(None, callback, exitpriority=-100)

    add_finalizer(_flush_all)
    # Add the finalizer again in each child, because multiprocessing discards inherited ones.
    util.register_after_fork(_flush_all, add_finalizer)


atexit.register(_flush_all)
os.register_at_fork(before=_hook_multiprocessing)
