"""Deadlines for calls that block.

An application's tests may stop `time.monotonic()` with a library such as freezegun. Timeouts must
still expire, as they do in `queue.Queue`, so this module reads the kernel's clock directly. Do not
compare a deadline with `time.monotonic()`.
"""

import math
from time import CLOCK_MONOTONIC, clock_gettime


def monotonic() -> float:
    """Return the time of the kernel's monotonic clock, in seconds."""
    return clock_gettime(CLOCK_MONOTONIC)


def deadline_after(timeout: float | None) -> float:
    """Return the time at which `timeout` seconds will have passed, or infinity for None."""
    return math.inf if timeout is None else monotonic() + float(timeout)


def time_left(deadline: float) -> float:
    """Return the seconds until a deadline, or 0 if it has passed."""
    return max(0.0, deadline - monotonic())
