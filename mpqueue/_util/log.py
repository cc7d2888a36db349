"""Report problems through the `mpqueue` logger or the `warnings` module.

`logging` is slow to import, so it is loaded only on first use. The logger has no NullHandler,
so Python prints its warnings to stderr if the application has not configured logging. That is
deliberate, because some losses of data are reported only in the log.
"""

import sys
import time
import warnings
from types import FrameType

_warned_at: dict[tuple[str, str], float] = {}


def warn(message: str, *args: object) -> None:
    """Log a warning. Hold no queue lock during this call: a logging handler may put items."""
    import logging

    logging.getLogger("mpqueue").warning(message, *args)


def warn_rarely(message: str, path: str, *args: object) -> None:
    """Log a warning, unless the same `message` was logged for `path` in the last minute.

    `message` is a format string whose arguments are `path` and then `args`.
    """
    if (now := time.monotonic()) - _warned_at.get((message, path), -60) >= 60:
        _warned_at[message, path] = now
        warn(message, path, *args)


def warn_if_configured(message: str, *args: object) -> None:
    """Log a warning only if the application has configured logging.

    Use this for events that put no data at risk.
    """
    import logging

    if logging.getLogger("mpqueue").hasHandlers():
        warn(message, *args)


def warn_caller(message: str) -> None:
    """Issue a RuntimeWarning that points at the application code that called mpqueue."""
    warnings.warn(message, RuntimeWarning, stacklevel=application_frame()[1])


def application_frame() -> tuple[FrameType, int]:
    """Return the innermost frame outside mpqueue, and its `stacklevel` as seen from the caller."""
    frame, level = sys._getframe(1), 1
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("mpqueue."):
        frame, level = frame.f_back, level + 1
    return frame, level
