"""Keep the waiting puts of one event loop in FIFO order, and combine their flushes.

After writing its item, a put may receive a ticket, which is a number that identifies the disk work
that it must wait for. Each event loop gets its own coordinator, so a put that was abandoned when
its loop closed cannot block the puts of a later loop.
"""

from __future__ import annotations

import asyncio
from typing import Any

from mpqueue._core.queue import Queue
from mpqueue.aio.executor import ThreadPool

_OWN_FLUSH = 2**64 - 1
"""The ticket of a put that needs its own flush, as under the "sync" durability policy."""


class PutCoordinator:
    """The state shared by the puts of one event loop."""

    def __init__(self, queue: Queue[Any], threads: ThreadPool) -> None:
        self.loop = asyncio.get_running_loop()
        self.lock = asyncio.Lock()
        """Held by the put that is waiting for free space. Later puts acquire it in FIFO order."""
        self.waiting = 0
        """The number of puts that hold or await the lock. Check this instead of `lock.locked()`,
        which is briefly false between one holder and the next."""
        self._queue = queue
        self._threads = threads
        self._unflushed: list[tuple[int, asyncio.Future[None]]] = []
        self._flushing = False

    async def flushed(self, ticket: int) -> None:
        """Wait for the disk work that a put still needs after writing its item.

        `ticket` is the number that the put received. It stands for a flush, which waiting puts
        share where possible, or is 0 if the next segment file must be allocated.
        """
        if ticket in (0, _OWN_FLUSH):  # Ticket 0 requests preallocation of the next segment.
            await self._threads.start(self._queue._await_flush, ticket)
            return
        future = self.loop.create_future()
        self._unflushed.append((ticket, future))
        if not self._flushing:
            self._flush_next()
        await future

    def _flush_next(self) -> None:
        """Start one flush for all waiting puts, and pass its outcome to each of them.

        Tickets increase, so the flush for the highest ticket covers them all. If more puts arrive
        in the meantime, another flush starts when this one ends.
        """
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
