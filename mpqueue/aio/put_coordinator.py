"""Keep the waiting puts of one event loop in order, and combine their flushes.

Puts write in FIFO order, and only the first one waits for space in a thread. If the first put keeps
finding the queue full, smaller puts of other tasks may try to overtake it. The C core ensures that
they cannot starve the first put (see native/producer/starvation.c).

After writing its item, a put may receive a ticket, which is a number that identifies the disk work
that it must wait for. Each event loop gets its own coordinator, so a put that was still waiting
when its loop closed cannot block the puts of a later loop.
"""

import asyncio
import contextlib
import copy
import sys
from collections import OrderedDict
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from mpqueue._checks.uncommitted import current_block, put_caller
from mpqueue._core.queue import Queue
from mpqueue._core.stall import item_due_soon
from mpqueue._core.stdlib_compat import DEADLOCK_SECONDS, consuming_handles
from mpqueue.aio.executor import ThreadPool
from mpqueue.exceptions import Full, LockTimeout

_OWN_FLUSH = 2**64 - 1
"""The ticket of a put that needs its own flush, as under the "sync" durability policy."""


@dataclass(eq=False, slots=True)
class Turn:
    """A put's place in the line of waiting puts."""

    deadline: float | None
    items: int
    size: int
    keyed: bool
    caller: int = field(default_factory=put_caller.get)
    block: object = field(default_factory=current_block)
    ready: asyncio.Future[None] = field(default_factory=asyncio.Future)
    """Completes when the put may try to write, or raises if the put must give up."""
    timer: asyncio.TimerHandle | None = None
    error: Full | LockTimeout | None = None
    """The reason why the put's latest try failed."""
    expired: bool = False

    def is_smaller(self, other: Turn) -> bool:
        """Return whether this put is smaller than `other`, a put that could not write.

        Compare the numbers of items if `other` hit the `capacity` limit, and otherwise the sizes in
        bytes.
        """
        if getattr(other.error, "reason", None) == "capacity":
            return self.items < other.items
        return self.size < other.size


class PutCoordinator:
    """Orders one event loop's waiting puts on an AsyncQueue, and combines their flushes."""

    def __init__(self, queue: Queue[Any], threads: ThreadPool) -> None:
        self.loop = asyncio.get_running_loop()
        self.turns: OrderedDict[Turn, None] = OrderedDict()
        """The waiting puts, oldest first."""
        self._by_caller: dict[int, OrderedDict[Turn, None]] = {}
        # The puts that _review() has yet to examine. Examining every put after each change would
        # take quadratic time.
        self._unreviewed: OrderedDict[Turn, None] = OrderedDict()
        self._overtaking: Turn | None = None  # The put that is trying to pass the first in line.
        # The smallest put that has found no space since the first put in line last tried. _review()
        # skips puts that are at least as large, because they would not fit either.
        self._smallest: Turn | None = None
        self._stalled = False  # Whether the first put in line has been blocked at least twice.
        self._review_scheduled = False
        self._deadlocked_since: float | None = None
        self._queue = queue
        self._uuid = queue.uuid
        self._threads = threads
        self._unflushed: list[tuple[int, asyncio.Future[None]]] = []
        self._flushing = False

    @property
    def first(self) -> Turn:
        """The first put in line, which has waited longest."""
        return next(iter(self.turns))

    def join(self, turn: Turn) -> None:
        """Add a put to the line of waiting puts. The caller must later call `leave`.

        If the put's deadline passes while an earlier put is waiting for free space or a lock,
        `turn.ready` raises Full or LockTimeout. If the earlier put is merely slow to write, this
        put keeps waiting past its deadline.
        """
        if not self.turns:
            turn.ready.set_result(None)
        elif turn.deadline is not None:
            turn.timer = self.loop.call_at(turn.deadline, self._expire, turn)
        self.turns[turn] = None
        self._by_caller.setdefault(turn.caller, OrderedDict())[turn] = None
        if self._stalled:
            self._schedule_review(turn)

    def leave(self, turn: Turn) -> None:
        """Remove a put that has finished writing or has given up, and let the next one write."""
        was_first = self.first is turn
        own = self._by_caller[turn.caller]
        del self.turns[turn], own[turn]
        if not own:
            del self._by_caller[turn.caller]
        if turn.timer is not None:
            turn.timer.cancel()
        self._unreviewed.pop(turn, None)
        if turn is self._overtaking:
            self._overtaking = None
            self._schedule_review(*islice((each for each in own if each.block == turn.block), 1))
        if was_first:
            self._stalled, self._deadlocked_since, self._smallest = False, None, None
            # Wake the next put, unless it was canceled or has timed out. Such a put will call
            # leave() itself, which wakes the put behind it.
            if self.turns and not self.first.ready.done():
                self.first.ready.set_result(None)

    async def wait_for_writes(self) -> None:
        """Wait until the puts now in line have written, or one of them needs space or a lock."""
        # Join the line like a put that has a timeout of 0 and is too large to overtake another.
        turn = Turn(self.loop.time(), items=sys.maxsize, size=sys.maxsize, keyed=False, caller=0)
        self.join(turn)
        try:
            with contextlib.suppress(Full, LockTimeout):
                await turn.ready
        finally:
            self.leave(turn)

    def report_blocked(self, turn: Turn, error: Full | LockTimeout) -> None:
        """Record that a put could not write. It must await `turn.ready` before it tries again.

        If `turn` is first in line and keeps finding the queue full, this method may log a warning,
        or raise Full to end a deadlock; see _refuse_deadlock().
        """
        if turn is self._overtaking:
            self._overtaking = None
        if turn is self.first:
            self._stalled, self._smallest = turn.error is not None, turn
            if self._stalled:
                self._unreviewed = self.turns.copy()
        else:
            turn.ready = self.loop.create_future()
            if self._smallest is not None and turn.is_smaller(self._smallest):
                self._smallest = turn
            if turn.expired:
                self._unreviewed[turn] = None
        turn.error = error
        self._schedule_review()
        if turn is self.first and isinstance(error, Full) and self._stalled:
            if any(each.deadline is None for each in self.turns):
                self._queue._warn_if_stalled()
            self._refuse_deadlock()

    def _expire(self, turn: Turn) -> None:
        turn.expired = True
        self._schedule_review(turn)

    def _schedule_review(self, *turns: Turn) -> None:
        self._unreviewed.update(dict.fromkeys(turns))
        if self._unreviewed and not (self._review_scheduled or self.loop.is_closed()):
            self._review_scheduled = True
            self.loop.call_soon(self._review)

    def _review(self) -> None:
        """While the first put in line is blocked, examine the puts behind it.

        Let one put that may fit try to overtake the first. Fail the other puts that have timed out.
        """
        self._review_scheduled = False
        if self._smallest is None or (error := self.first.error) is None:
            return
        while self._unreviewed and self._overtaking is None:
            turn, _ = self._unreviewed.popitem(last=False)
            if turn.ready.done() or not (turn.expired or self._stalled):
                continue
            smaller = turn.is_smaller(self.first if turn.expired else self._smallest)
            # A put with a deduplication key gets one try whatever its size, because it needs no
            # space if it turns out to be a duplicate.
            may_fit = smaller or (turn.keyed and turn.error is None)
            if may_fit and isinstance(error, Full) and self._is_next_of_its_task(turn):
                self._overtaking = turn
                turn.ready.set_result(None)
            elif turn.expired:
                turn.ready.set_exception(copy.copy(error))

    def _is_next_of_its_task(self, turn: Turn) -> bool:
        """Return whether no earlier put of the same task is waiting.

        Suppose that a task starts put A, which waits for space. The task then makes put B inside a
        `with item:` block for an item of this queue. If B waited for A, the block could never ack
        `item`, which may be the only way to free space for A. A put inside such a block therefore
        considers only the earlier puts from the same block. Likewise, a put outside any running
        block ignores the task's earlier puts from blocks that are still running.
        """
        own = self._by_caller[turn.caller]
        if (oldest := next(iter(own))).block == turn.block:
            return oldest is turn
        running = self._consuming_handle()._running_blocks()
        if turn.block in running:
            return turn is next(each for each in own if each.block == turn.block)
        return turn is next(each for each in own if each.block not in running)

    def _consuming_handle(self) -> Any:
        return consuming_handles.get(self._uuid, self._queue)

    def _refuse_deadlock(self) -> None:
        """Fail the puts inside `with item:` blocks if every running block is waiting for space.

        No block can then reach its ack, so no space will be freed. The puts fail once this state
        has lasted DEADLOCK_SECONDS with no item entering or leaving the queue. Each of them gets
        Full through `turn.ready`. If one of them is first in line, this method also raises Full.

        A put that has a timeout will end by itself, so it does not make its block count as waiting.
        The puts also keep waiting if no item is ready but a delayed item is due soon.
        """
        queue, handle, now = self._queue, self._consuming_handle(), self.loop.time()
        running, consumer = handle._running_blocks(), handle._own_consumer()
        blocked = [each for each in self.turns if each.deadline is None and each.block in running]
        if (
            not (running and consumer is not None)
            or running != {each.block for each in blocked}
            or (not (stats := queue._quick_stats()).ready_items and item_due_soon(consumer, stats))
        ):
            self._deadlocked_since = None
            return
        self._deadlocked_since = self._deadlocked_since or now
        if min(queue._stall()[0], now - self._deadlocked_since) < DEADLOCK_SECONDS:
            return
        error = queue._deadlock_error("every running `with item:` block is waiting for space")
        for turn in blocked:
            if not turn.ready.done():
                turn.ready.set_exception(copy.copy(error))
        if self.first in blocked:
            raise error

    async def flushed(self, ticket: int) -> None:
        """Wait for the disk work that a put still needs after writing its item.

        `ticket` is the number that `Queue._claim()` returned to identify that work. The value 0
        means that the next segment file must be allocated, and `_OWN_FLUSH` means that the put
        needs its own flush. Any other value identifies a flush that waiting puts can share.
        """
        if ticket in (0, _OWN_FLUSH):
            await asyncio.shield(self.start_flush(ticket))
            return
        future = self.loop.create_future()
        self._unflushed.append((ticket, future))
        if not self._flushing:
            self._flush_next()
        await future

    def start_flush(self, ticket: int) -> asyncio.Future[None]:
        """Start the disk work for `ticket`. It continues even if no put waits for the result.

        A canceled put needs this too, because the consumer may receive only flushed items.
        """
        job = self._threads.start(self._queue._await_flush, ticket)
        job.add_done_callback(asyncio.Future.exception)  # Keep asyncio from logging an error.
        return job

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
