"""Measure the cost of a call without a clock."""

import gc
import sys
from collections.abc import Callable
from typing import Any


def steps(call: Callable[[], object]) -> int:
    """Return the number of Python lines, calls and returns that `call` executes in this thread."""
    events = 0

    def trace(*_: object) -> Any:
        nonlocal events
        events += 1
        return trace

    previous, collecting = sys.gettrace(), gc.isenabled()
    gc.disable()  # A collection could run the finalizers of unrelated objects.
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(previous)
        if collecting:
            gc.enable()
    return events
