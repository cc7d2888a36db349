"""Let long operations report their progress to the command that runs them."""

from collections.abc import Callable
from contextvars import ContextVar

Listener = Callable[[str, float, float | None], None]

listener: ContextVar[Listener | None] = ContextVar("listener", default=None)


def report(activity: str, done: float, total: float | None = None) -> None:
    """Report that `done` out of `total` units of work are complete.

    Any unit may be used. If `total` is None, `done` must be a number of items.

    The call has no effect unless a `listener` is set in the current context.
    """
    if (notify := listener.get()) is not None:
        notify(activity, done, total)
