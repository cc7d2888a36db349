"""Constants and helpers for the code that handles or blocks signals."""

import signal
from collections.abc import Callable

TERMINATING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""The signals that request a clean stop."""

DUPLICATE_WINDOW_S = 0.1
"""Signals that arrive within this many seconds of the first signal count as duplicates.

For example, timeout(1) sends its signal twice: to its child and to the whole process group.
"""


def keep_exit_statuses() -> bool:
    """Reset SIGCHLD to its default if it is ignored, and return whether it was ignored.

    If a parent ignores SIGCHLD, the programs that it starts inherit that setting. The kernel then
    discards the exit status of each child, and `subprocess` reports failed commands as successful.
    """
    ignored = signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN
    if ignored:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    return ignored


def not_ignored(*numbers: int) -> list[int]:
    """Return those of the given signals that this process does not currently ignore.

    nohup ignores SIGHUP to protect a program, and a shell can ignore SIGINT for a background job.
    Installing a signal handler for such a signal would remove that protection.
    """
    return [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]


def call_uninterrupted(function: Callable[[], bool]) -> bool:
    """Call `function` with termination signals blocked in this thread, and return its result."""
    # Save the mask in a separate call. The call that blocks the signals can run a pending signal
    # handler, and if that handler raised, the old mask would be lost.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, TERMINATING)
        return function()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
