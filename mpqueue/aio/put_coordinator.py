"""Together: what the puts of one event loop share, a line for room and the flushes of the disk.

A loop that was closed in the middle takes its own with it: the next one begins anew.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mpqueue._core.queue import Queue
    from mpqueue.aio.executor import Threads

_OWN = 2**64 - 1
"""The ticket of a put that wants a flush of its own, under the policy sync."""


class Together:
    """Made by the first put of a loop."""

    def __init__(self, queue: Queue[Any], threads: Threads) -> None:
        self.loop = asyncio.get_running_loop()
        self.line = asyncio.Lock()
        """Who holds it waits for room; those behind it keep their order."""
        self.waiting = 0
        """How many hold the line or stand in it: between two holders nobody has the lock."""
        self._queue = queue
        self._threads = threads
        self._unflushed: list[tuple[int, asyncio.Future[None]]] = []
        self._flushing = False

    async def flushed(self, ticket: int) -> None:
        """Return when the put with that ticket is on the disk. Raises FlushFailed, Poisoned."""
        if ticket in (0, _OWN):  # 0: the next segment is to be prepared
            await self._threads.start(self._queue._await_flush, ticket)
            return
        future = self.loop.create_future()
        self._unflushed.append((ticket, future))
        if not self._flushing:
            self._flush_next()
        await future

    def _flush_next(self) -> None:
        """One flush for all that were claimed by now: tickets are numbers of flushes, ascending."""
        served, self._unflushed = self._unflushed, []
        newest = max(ticket for ticket, _ in served)

        def done(job: asyncio.Future[None]) -> None:
            self._flushing = False
            error = job.exception()
            for _, future in served:
                if future.done():
                    continue
                if error is None:
                    future.set_result(None)
                else:
                    future.set_exception(error)
            if self._unflushed:
                self._flush_next()

        job = self._threads.start(self._queue._await_flush, newest)
        self._flushing = True
        job.add_done_callback(done)
