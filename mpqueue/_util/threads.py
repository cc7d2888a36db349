"""Find the threads of this process, including those that libraries such as Qt have started."""

import sys
import threading


def live_ids() -> set[int | None]:
    """Return the identifiers of the threads that `threading` knows or that run Python code."""
    return {*sys._current_frames(), *(thread.ident for thread in threading.enumerate())}


def is_only_thread() -> bool:
    """Return whether `threading` knows no other thread, and no other thread runs Python code."""
    return threading.active_count() == 1 and len(sys._current_frames()) == 1
