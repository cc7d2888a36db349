"""Fail a job for the errors that Python prints because it has no caller to raise them to.

These are an uncaught exception in a thread, a coroutine that was never awaited, and the exception
of an asyncio future that nothing retrieved. Each means that some of the job's work was not done.
"""

from __future__ import annotations

import sys
import threading
import warnings
from typing import Any

_NEVER_AWAITED = "was never awaited"

errors: list[BaseException] = []
"""The errors that have occurred in this process since the list was last cleared."""


def install() -> None:
    """Start collecting errors. The previous hooks still report them."""
    thread_hook, unraisable_hook = threading.excepthook, sys.unraisablehook

    def on_thread_error(args: threading.ExceptHookArgs) -> None:
        if isinstance(args.exc_value, Exception):
            errors.append(args.exc_value)
        thread_hook(args)

    def on_unraisable(args: sys.UnraisableHookArgs) -> None:
        if isinstance(error := args.exc_value, RuntimeWarning) and _NEVER_AWAITED in str(error):
            errors.append(error.with_traceback(None))
        unraisable_hook(args)

    threading.excepthook, sys.unraisablehook = on_thread_error, on_unraisable
    # A warning that a finalizer raises as an error is passed to sys.unraisablehook.
    warnings.filterwarnings("error", f"coroutine .* {_NEVER_AWAITED}", RuntimeWarning)


def on_loop_error(loop: Any, context: dict[str, Any]) -> None:
    """Collect the exception of a discarded future. This is an asyncio exception handler."""
    if "future" in context and isinstance(error := context.get("exception"), Exception):
        errors.append(error)
    loop.default_exception_handler(context)
