"""Limit how many items the tasks of an event loop reserve in one iteration of the loop.

A reserve that finds an item does not suspend its task, so tasks that drain a backlog would delay
timers and I/O. The limit is shared by all tasks. If each task had its own limit, the length of an
iteration would grow with the number of tasks. A count alone is not enough, because even a few items
can delay the loop if they are slow to process. Reserves are therefore also limited to a time slice
in each iteration.
"""

import asyncio
import time
from collections import deque

RESERVES_PER_ITERATION = 100
_SLICE_S = 0.005  # The time slice, which equals Python's default thread switch interval.


class Throttle:
    """Admits a limited number of calls per iteration of the loop, in FIFO order."""

    def __init__(self) -> None:
        self._left = RESERVES_PER_ITERATION
        self._until = 0.0  # The end of the current time slice, or 0 if none has begun.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._waiting: deque[asyncio.Future[None]] = deque()

    def admit(self) -> bool:
        """Count a call, and return whether it is within the limit.

        If the result is False, the caller must await `wait()` before it continues.
        """
        self._left -= 1
        now = time.monotonic()
        self._until = self._until or now + _SLICE_S
        return self._left >= 0 and now < self._until

    def reset(self) -> None:
        """Reset the call count and the time slice, unless tasks are waiting to be admitted.

        Call this before a task waits for an item, because the event loop can then do other work.
        """
        if not self._waiting:
            self._left, self._until = RESERVES_PER_ITERATION, 0.0

    def wait(self) -> asyncio.Future[None]:
        """Return a future that completes when the caller is admitted."""
        loop = asyncio.get_running_loop()
        # If the event loop has changed, forget the old loop's waiters, which may never be woken.
        if loop is not self._loop:
            self._loop, self._waiting = loop, deque()
        if not self._waiting:
            loop.call_soon(self._release, loop, self._waiting)
        future = loop.create_future()
        self._waiting.append(future)
        return future

    def _release(
        self, loop: asyncio.AbstractEventLoop, waiting: deque[asyncio.Future[None]]
    ) -> None:
        self._left, self._until = RESERVES_PER_ITERATION, time.monotonic() + _SLICE_S
        while waiting and self._left:
            if not (future := waiting.popleft()).done():
                future.set_result(None)
                self._left -= 1
        if waiting:
            loop.call_soon(self._release, loop, waiting)
