"""Extend an error message with the changes that the failed call had already made."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def stating_outcome(describe: Callable[[], str | None]) -> Iterator[None]:
    """If the block raises OSError, append the result of `describe()` to the error's message.

    `describe()` returns a sentence about the changes made so far, or None to append nothing.
    """
    try:
        yield
    except OSError as error:
        if error.strerror and (outcome := describe()):
            error.strerror = f"{error.strerror}. {outcome}"
            error.args = (error.errno, error.strerror)
        raise
