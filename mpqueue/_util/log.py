"""Report problems through the `mpqueue` logger or the `warnings` module.

`logging` is slow to import, so it is loaded for the first record. The logger has only a NullHandler
and prints nothing unless the application configures logging.
"""

import sys
import warnings


def warn(message: str, *args: object) -> None:
    """Log a warning. The caller must hold no queue lock, because a log handler may put items."""
    import logging

    logger = logging.getLogger("mpqueue")
    if not logger.handlers:
        logger.addHandler(logging.NullHandler())
    logger.warning(message, *args)


def warn_caller(message: str) -> None:
    """Issue a RuntimeWarning that points at the application code that called mpqueue."""
    frame, level = sys._getframe(), 1
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("mpqueue."):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, RuntimeWarning, stacklevel=level)
