"""Find the objects that hold output which a worker cannot flush, and which its crash would lose."""

from typing import Any

from mpqueue._util.loaded import loaded_classes


def may_hold_output(kind: type) -> bool:
    """Return whether `describe()` can apply to an instance of `kind`."""
    return issubclass(kind, loaded_classes("subprocess.Popen", "shelve.Shelf"))


def describe(holder: Any) -> str:
    """Return how a crash of the worker would affect `holder`, or "" if it holds no output.

    The text completes a sentence that starts with "the worker ended".
    """
    state = getattr(holder, "__dict__", {})
    if state.get("writeback") and state.get("cache"):
        return (
            "with unsaved entries in a shelf that has writeback=True; call its sync() method "
            "before the handler returns"
        )
    # If the worker reads the subprocess's stdout, the jobs presumably wait for their results.
    pipe = state.get("stdin")
    if pipe and not pipe.closed and not state.get("stdout") and state.get("returncode") is None:
        return (
            f"while subprocess {holder.pid} was reading from it, so the output of that subprocess "
            "may be incomplete; run a separate subprocess in each job, and wait for it"
        )
    return ""
