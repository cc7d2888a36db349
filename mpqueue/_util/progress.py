"""Let long operations report their progress to the command that runs them."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

Listener = Callable[[str, float, float | None], None]

listener: ContextVar[Listener | None] = ContextVar("listener", default=None)


def report(activity: str, done: float, total: float | None = None) -> None:
    """Report `done` out of `total` in any unit. Without a total, `done` is a number of items."""
    if (notify := listener.get()) is not None:
        notify(activity, done, total)
