"""Report that a coroutine was canceled before it started.

Such a coroutine runs none of its code, not even a `finally` clause. Only a wrapper can therefore
distinguish it from a coroutine that the application forgot to await.
"""

from collections.abc import Callable
from types import CoroutineType
from typing import Any


class WatchedCoroutine:
    """Wraps a coroutine, and calls `on_cancel` if it is canceled or closed before it starts."""

    __slots__ = ("__weakref__", "_coroutine", "_on_cancel")

    # Pose as a coroutine. Libraries call inspect.iscoroutine(), which reads __class__, to decide
    # whether to await a value.
    __class__ = CoroutineType  # type: ignore[assignment]

    def __init__(self, coroutine: Any, on_cancel: Callable[[], None]) -> None:
        object.__setattr__(self, "_coroutine", coroutine)
        object.__setattr__(self, "_on_cancel", on_cancel)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._coroutine, name, value)

    def __reduce_ex__(self, protocol: object) -> Any:
        return self._coroutine.__reduce_ex__(protocol)

    def __repr__(self) -> str:
        return repr(self._coroutine)

    def __await__(self) -> Any:
        return self._coroutine.__await__()

    __iter__ = __await__  # A generator-based coroutine awaits with `yield from`.

    def send(self, value: object) -> Any:
        """Start or resume the coroutine."""
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an exception in the coroutine."""
        self._report_if_unstarted()
        try:
            return self._coroutine.throw(*error)
        finally:
            del error  # The traceback refers to this frame, so the variable would form a cycle.

    def close(self) -> None:
        self._report_if_unstarted()
        self._coroutine.close()

    def _report_if_unstarted(self) -> None:
        if not (self.cr_suspended or self.cr_running) and self.cr_frame:
            self._on_cancel()
