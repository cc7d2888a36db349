"""Keep the waiting puts of one event loop in FIFO order, and combine their flushes.

After writing its item, a put may receive a ticket, which is a number that identifies the disk work
that it must wait for. Each event loop gets its own coordinator, so a put that was abandoned when
its loop closed cannot block the puts of a later loop.
"""

from __future__ import annotations

import asyncio
import copy
from collections import OrderedDict
from typing import Any

from mpqueue._core.queue import Queue
from mpqueue._core.stdlib_compat import consuming_handles
from mpqueue._util.uncommitted import current_block
from mpqueue.aio.executor import ThreadPool
from mpqueue.exceptions import Full, LockTimeout

DEADLOCK_SECONDS = 30.0  # Gives an idle task time to reserve and ack another item.
_OWN_FLUSH = 2**64 - 1
"""The ticket of a put that needs its own flush, as under the "sync" durability policy."""


class PutCoordinator:
    """The state shared by the puts of one event loop."""

    def __init__(self, queue: Queue[Any], threads: ThreadPool) -> None:
        self.loop = asyncio.get_running_loop()
        self.turns: OrderedDict[asyncio.Future[None], asyncio.TimerHandle | None] = OrderedDict()
        """The waiting puts, oldest first. Only the first one may write its item.

        Each key is a *turn*, the future on which a put waits. Its value is the put's timeout timer.
        """
        self._expired: set[asyncio.Future[None]] = set()
        # For each waiting put without a timeout, the `with item:` block that started it, if any.
        self._blocks: dict[asyncio.Future[None], object] = {}
        self._blocked: Full | LockTimeout | None = None
        self._queue = queue
        self._threads = threads
        self._unflushed: list[tuple[int, asyncio.Future[None]]] = []
        self._flushing = False

    def join(self, deadline: float | None) -> asyncio.Future[None]:
        """Add a put to the line of waiting puts, and return a future that completes on its turn.

        The caller must later pass the future to `leave`. If `deadline` has passed and the first put
        in the line is waiting for free space or a lock, the future raises Full or LockTimeout. If
        the first put is merely slow, the future keeps waiting.
        """
        turn = self.loop.create_future()
        timer = None
        if not self.turns:
            turn.set_result(None)
        elif deadline is not None:
            timer = self.loop.call_at(deadline, self._expire, turn)
        self.turns[turn] = timer
        if deadline is None:
            self._blocks[turn] = current_block()
        return turn

    def leave(self, turn: asyncio.Future[None]) -> None:
        """Remove a put that has finished writing or has given up, and let the next one write."""
        was_first = next(iter(self.turns)) is turn
        if (timer := self.turns.pop(turn)) is not None:
            timer.cancel()
        self._expired.discard(turn)
        self._blocks.pop(turn, None)
        if was_first:
            self._blocked = None
            # Wake the next put, unless it was canceled or has timed out. In that case, it will call
            # leave() itself and wake the put after it.
            if self.turns and not (following := next(iter(self.turns))).done():
                following.set_result(None)

    def report_blocked(self, error: Full | LockTimeout) -> None:
        """Record that the first put is blocked, and fail the puts that timed out."""
        self._blocked = error
        while self._expired:
            self._expire(self._expired.pop())

    def refuse_deadlock(self, first: asyncio.Future[None]) -> None:
        """Fail the puts of the `with item:` blocks if all of those blocks are waiting for space.

        The puts fail only after no item has entered or left the queue for DEADLOCK_SECONDS. The
        first put in the line calls this method periodically, and passes its future from `join`.
        """
        queue = self._queue
        running = consuming_handles.get(queue.uuid, queue)._running_blocks()
        if not running or not running.issubset(self._blocks.values()):
            return
        if queue._stall()[0] < DEADLOCK_SECONDS:
            return
        error = queue._deadlock_error("every running `with item:` block is waiting for space")
        for turn, block in self._blocks.items():
            if block in running and not turn.done():
                turn.set_exception(copy.copy(error))
        if self._blocks.get(first) in running:
            raise error

    def _expire(self, turn: asyncio.Future[None]) -> None:
        if turn.done():
            return
        if self._blocked is None:
            self._expired.add(turn)
        else:
            turn.set_exception(copy.copy(self._blocked))

    async def flushed(self, ticket: int) -> None:
        """Wait for the disk work that a put still needs after writing its item.

        `ticket` is the number that the put received. 0 means that the next segment file must be
        allocated. Any other number stands for a flush, which waiting puts share where possible.
        """
        if ticket in (0, _OWN_FLUSH):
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

        try:
            job = self._threads.start(self._queue._await_flush, newest)
        except RuntimeError as error:  # No thread can be started, or the interpreter is exiting.
            (job := self.loop.create_future()).set_exception(error)
        self._flushing = True
        job.add_done_callback(done)
