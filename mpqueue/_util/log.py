"""The logger `mpqueue`, imported on its first record.

Own module so that `import mpqueue` does not pay for `logging`. Nothing is configured here beyond a
NullHandler: what the application does not ask for stays silent.
"""

import sys
import warnings


def warn(message: str, *args: object) -> None:
    """Log a WARNING on `mpqueue`. Never called with a lock of the queue held."""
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
