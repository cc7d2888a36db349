"""A pytest plugin that delays each fork until the other threads are asleep.

The allocator of AddressSanitizer in GCC 12 does not take its locks around fork(), as the allocator
of libc does. If a thread is allocating at that moment, for example because it is starting, the
child inherits a held lock and hangs.
"""

import contextlib
import os
import threading
import time
from pathlib import Path


def _other_thread_is_running() -> bool:
    for task in Path("/proc/self/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            state = (task / "stat").read_text().rpartition(")")[2].split()[0]
            if state != "S" and int(task.name) != threading.get_native_id():
                return True
    return False


def _wait_for_other_threads() -> None:
    deadline = time.monotonic() + 1  # Some tests keep a thread busy on purpose.
    while _other_thread_is_running() and time.monotonic() < deadline:
        os.sched_yield()


os.register_at_fork(before=_wait_for_other_threads)
