"""The implementation of get(): wait for an item, and keep deferred acks from stalling the queue.

`task_tracker` decides when task_done() may ack. If task_done() does not say which item is finished,
its ack is deferred until no item is in progress. This module handles the consequences:

- get() pauses from time to time, so that all running jobs can finish.
- While a slow job holds up the deferred acks, their items do not count toward `capacity`.
- If task_done() calls seem to be missing, get(), put() and empty() warn and eventually raise.
"""

import math
import threading
import time
from contextlib import suppress
from itertools import islice
from types import CodeType
from typing import TYPE_CHECKING, Any

from mpqueue._checks import call_stack, uncommitted, unwinding
from mpqueue._core.stall import NO_PROGRESS_S, item_due_soon, out_of_space
from mpqueue._core.task_leases import SUSPENDED, lease_timeout
from mpqueue._core.task_matching import (
    explain,
)
from mpqueue._core.task_tracker import TaskTracker
from mpqueue._native import interrupts
from mpqueue._util import log, threads
from mpqueue._util.deadlines import deadline_after, monotonic, time_left
from mpqueue.exceptions import Empty, MpqueueError, Sealed, UnfinishedTasks

if TYPE_CHECKING:
    from mpqueue._core.stdlib_compat import StdlibMixin
    from mpqueue._model.stats import Stats

POLL_SECONDS = 0.1
WARN_ITEMS = 1000
UNACKED_MAX = 32768  # get() normally withholds items once this many are unacked, to limit memory.
EXEMPT_BYTES = 64 << 20  # Limits the memory of the finished items that exceed the capacity.
_AT_LIMIT = "get() has reached its limit of {:,} unacked items"
_NO_BALANCE = (
    "a task_done() call is missing, or some item is always unfinished because the program reads "
    "ahead or collects batches"
)
_OLD_ACKS = (
    "acks have been deferred for {:g} seconds, so a crash would repeat the finished items. Unless "
    f"a job is still running, {_NO_BALANCE}"
)
_FULL = "unacked items fill the queue"
STALL_WARN_SECONDS = 1.0
SLOW_WARN_SECONDS = OLD_ACK_SECONDS = 30.0
# An ack is deferred if task_done() does not say which item is finished. Deferred acks are applied
# only when no item is in progress, so get() sometimes pauses to let all items finish. It pauses
# once PAUSE_AFTER_ITEMS acks are deferred, or the oldest is PAUSE_AFTER_SECONDS old. Half the
# queue's capacity replaces PAUSE_AFTER_ITEMS if that is smaller.
PAUSE_AFTER_ITEMS = 256
PAUSE_AFTER_SECONDS = 2.0
PAUSE_SECONDS = 0.5
PAUSE_MAX_SECONDS = 5.0
# If the application passes items between threads, get() cannot tell when a slow job has ended. So
# after a pause has timed out, the next one must wait PAUSE_SPACING times its own length. For
# example, a pause of 1 second can begin only 20 seconds after the previous pause ended.
PAUSE_SPACING = 20
_CALLERS_KEPT = 4  # How many of get()'s calling frames to record. This allows for wrappers.


class Tasks(TaskTracker):
    """Delivers items to get(), and reports the stalls that unacked items cause. Thread-safe."""

    def __init__(self, consumer: Any, options: Any, nowait: CodeType | None = None) -> None:
        """Take ownership of `consumer`. See `TaskTracker` for `nowait`."""
        self._capacity = options.capacity or math.inf
        # The number of deferred acks that do not count toward the capacity, and their items' size.
        self._exempt = self._exempt_bytes = 0
        self._old_ack_warnings = 0
        self._pause_scale = 1
        self._pause_until = 0.0
        # The value of `delivered` and the time when a pause in _pause_to_balance() last timed out.
        self._failed_pause = 0, 0.0
        # None, unless unacked items are blocking a get() or put(). It is then a pair: the total
        # number of get() and task_done() calls so far, and the time when that total last changed.
        self._stall: tuple[int, float] | None = None
        self._polled = 0, 0.0  # The same kind of pair, for poll_failed().
        self._warned = self._warned_of_leases = False
        super().__init__(consumer, nowait)
        self._balanced = threading.Condition(self._lock)

    def get(self, queue: StdlibMixin[Any], timeout: float | None) -> Any:
        """Return the next item's value. With `auto_ack`, ack the item; otherwise, track it."""
        self._leave_fast_path()
        thread, item = self._local.state, None
        self._workers.pop(thread, None)
        try:
            item = None if self._count or self.kept.by_seq else self.consumer.reserve(0)
            if item is None:
                item = self._reserve(queue, timeout)
                if call_stack.runs_canceled_call(2):  # As in a canceled `to_thread(q.get)`.
                    raise Empty(f"{self._path}: the task that called get() was canceled")
            value = item.value
        except BaseException as error:
            self._get_failed(item, type(error))
            raise
        thread.failed_get = False
        thread.interrupts = interrupts()
        if queue._auto_ack:
            self._ack_in_get(item, thread)  # Ack last, or a later error would lose the item.
            return value
        stack = call_stack.capture(2)
        if (found := unwinding.current(stack)) is not None:
            found.count(+1)
        self._flow.record_get(stack.frames)
        self._last_caller, thread.got_at = stack.caller, stack.sites(_CALLERS_KEPT)
        if stack.task:
            self._surplus.note_get(stack.task)
            self._task_items.add(stack.task, item, uncommitted.puts_started())
        self._track(item)
        return value

    def _reserve(self, queue: StdlibMixin[Any], timeout: float | None) -> Any:
        """Reserve an item, waiting up to `timeout` seconds, while limiting the unacked items.

        First, this may pause so that other threads can finish their items, warn that task_done() is
        never called, or nack the interrupted items if too many have accumulated.
        """
        deadline = deadline_after(timeout)
        # A worker that logs every exception and calls get() again must not spin.
        if self._refused_at == self.delivered + self.finished:
            time.sleep(min(time_left(deadline), STALL_WARN_SECONDS))
        if self._deferred_calls:
            self._pause_to_balance(queue, deadline)
            if self._pause_scale > 1:
                self._report_suspended_leases()
        elif self._count >= WARN_ITEMS and not self.finished:
            self._warn("task_done() has never been called")
        if len(self.kept.by_seq) >= UNACKED_MAX:
            self.kept.nack_all()
        item = None if self._at_limit() else self.consumer.reserve(0)
        if item is None and timeout == 0 and not self._at_limit():
            item = queue._ready_count.reserve(queue, self.consumer)
        return self._wait(queue, deadline) if item is None else item

    def _on_balanced(self) -> None:
        self._pause_scale, self._exempt_bytes = 1, 0
        if self._pause_until:
            self._pause_until = 0.0
            self._balanced.notify_all()
        self._set_exempt(0)

    def _exempt_deferred(self) -> bool:
        """Exempt the deferred acks from the queue's capacity, and return whether space was freed.

        This is done only if every unfinished item may belong to a running job. Otherwise, a
        task_done() call is missing, so the queue should fill up and the mistake be reported.
        """
        with self._lock:
            wanted = min(self.deferred, UNACKED_MAX)
            if (new := wanted - self._exempt) <= 0 or self._exempt_bytes >= EXEMPT_BYTES:
                return False
            if wanted and not self._handed_off and not self._has_job_for_each_item():
                return False
            # It is unknown which items are finished, so take the sizes of the newest ones.
            newest = islice(reversed(self._by_value.values()), new)
            with suppress(MpqueueError):
                self._exempt_bytes += sum(len(each[0].item.body) for each in newest)
            self._set_exempt(wanted)
        return True

    def _has_job_for_each_item(self) -> bool:
        """Return whether there is a running job for each unfinished item.

        A running job is a live thread that has got an item and has not called task_done() since.
        """
        with self._lock:
            live, workers = threads.live_ids(), self._workers.copy().items()
            jobs = sum(number > thread.done_at and thread.id in live for thread, number in workers)
            return self._count - self.deferred <= jobs

    def _set_exempt(self, items: int) -> None:
        if items != self._exempt:
            self._exempt = -1  # If the call is interrupted, the consumer's value is unknown.
            with suppress(MpqueueError):  # The next ack or reserve reports the error.
                self.consumer._set_exempt(items)
            self._exempt = items

    def _pause_to_balance(self, queue: StdlibMixin[Any], deadline: float) -> None:
        """Briefly withhold new items so that workers finish and deferred acks can be applied.

        Deferred acks are applied only when no item is in progress. Without a pause, that would
        never happen while several threads are kept busy.

        A pause starts once the deferred acks are numerous or old enough. If a slow job outlasts the
        pause, both thresholds are doubled, and no further pause starts while that job may still be
        running.
        """
        with self._lock:
            now, scale = monotonic(), self._pause_scale
            if not self._pause_until:
                overdue = self.deferred and now - self._deferred_at >= PAUSE_AFTER_SECONDS * scale
                limit = min(PAUSE_AFTER_ITEMS, self._capacity / 2) * scale
                if not overdue and self.deferred < limit:
                    return
                if scale > 1 and self._slow_job_may_remain(now):
                    return
                self._pause_until = now
                if self._handed_off or self._others_working():
                    self._pause_until += min(PAUSE_SECONDS * scale, PAUSE_MAX_SECONDS)
            until = self._pause_until
            while True:
                if self._pause_until != until:
                    return
                if (now := monotonic()) >= until:
                    break
                if now >= deadline or queue._immediate_shutdown or queue.closed:
                    return
                self._balanced.wait(min(until - now, deadline - now, POLL_SECONDS))
            self._pause_until = 0.0
            self._pause_scale *= 2
            self._failed_pause = self.delivered, until
        if scale >= 4 and not self._has_job_for_each_item():
            self._warn(f"some get() calls have no matching task_done() call yet: {_NO_BALANCE}")

    def _slow_job_may_remain(self, now: float) -> bool:
        """Return whether the job that outlasted the previous pause of get() may still run.

        Normally, a job has ended once its thread calls get() again. That test does not work if the
        application passes items to other threads. In that case, assume that the job keeps running
        for PAUSE_SPACING times the length of the next pause.
        """
        delivered, ended = self._failed_pause
        if self._handed_off:
            return now - ended < PAUSE_SPACING * min(
                PAUSE_SECONDS * self._pause_scale, PAUSE_MAX_SECONDS
            )
        return self._others_working(since=delivered)

    def _wait(self, queue: StdlibMixin[Any], deadline: float) -> Any:
        """Wait for an item and return it. Raise Empty at `deadline`.

        Raise Sealed if the queue is sealed or shut down and has no more items to deliver. Warn or
        raise if missing task_done() calls block delivery. If the queue is full, nack the items
        whose work was interrupted, so that they are delivered again.
        """
        while True:
            left = time_left(deadline)
            self._leave_fast_path()
            self.kept.retry_dead_letters()
            self.kept.report_interrupted()
            self._report_suspended_leases()
            if self._count or self.kept.by_seq or queue.is_shutdown:
                stats = queue._quick_stats()
                if queue.is_shutdown or stats.sealed:
                    # Reread `stats`, which may have missed a put that came just before the seal.
                    stats = queue._quick_stats()
                    # Unlike reserve(), get() raises Sealed even if items are still in flight.
                    if queue._immediate_shutdown or stats.depth <= stats.reserved_items:
                        why = "the queue is sealed" if stats.sealed else "this handle was shut down"
                        raise Sealed(f"{queue.path}: get() returns no more items because {why}")
                self._exempt_deferred()
                self._report_old_acks()
                if self.kept.by_seq and out_of_space(queue):
                    self.kept.nack_all()
                    if (item := self.consumer.reserve(0)) is not None:
                        return item
                self._check_stall(queue, stats, left, stats.delayed_items > 0)
            if left <= 0:
                raise Empty(f"{queue.path}: no item was ready in time")
            if self._at_limit() and not self.consumer.closed:
                time.sleep(min(left, POLL_SECONDS))
            elif (item := self.consumer.reserve(min(left, POLL_SECONDS))) is not None:
                return item

    def put_blocked(self, queue: StdlibMixin[Any], alone: bool) -> None:
        """Warn or raise if a put waits for space that the unacked items from get() may occupy.

        Do so only if this thread is working on an item, or if the items belong to threads that have
        ended. `alone` is true if no other Python code in this process can call task_done().
        """
        self._leave_fast_path()
        if self._exempt_deferred():
            return
        abandoned = alone and (self._worker_ended or not self._local.state.got_at)
        if self._count and (abandoned or self._local.state in self._workers):
            self._local.state.put_blocked_at = monotonic()
            stats = queue._quick_stats()
            expects_item = not stats.ready_items and item_due_soon(self.consumer, stats)
            self._check_stall(queue, stats, math.inf, expects_item)

    def poll_failed(self, queue: StdlibMixin[Any]) -> None:
        """Warn if this thread keeps polling for an item while unacked items fill the queue.

        The caller may only be displaying the queue's size or waiting for slow jobs. Therefore raise
        UnfinishedTasks only after NO_PROGRESS_S, and only if task_done() has never been called.
        """
        if self._deferred_calls:
            self._exempt_deferred()
        if not self._count or self._local.state not in self._workers or self._relies_on_leases():
            return
        if self._polled[0] != (progress := self.delivered + self.finished):
            self._polled = progress, monotonic()
        seconds = monotonic() - self._polled[1]
        if seconds < (SLOW_WARN_SECONDS if self.finished else STALL_WARN_SECONDS):
            return
        may_end = self._others_working() or queue._quick_stats().delayed_items
        if not may_end and out_of_space(queue):
            self._warn(_FULL)
            if seconds >= NO_PROGRESS_S and not self.finished:
                raise UnfinishedTasks(self._explain(_FULL))

    def _check_stall(
        self, queue: StdlibMixin[Any], stats: Stats, left: float, expects_item: bool
    ) -> None:
        """Warn if unacked items from get() keep blocking the caller's get() or put().

        Raise UnfinishedTasks if no thread can be expected to ack those items. `left` is the number
        of seconds until the caller's timeout. `expects_item` is true if the caller may be able to
        continue once a delayed item becomes ready. A full queue then does not count as a stall.
        """
        withheld = stats.ready_items and self._at_limit()
        full = not expects_item and out_of_space(queue)
        if not (self._count and (withheld or full)) or self._relies_on_leases():
            self._stall = None
            return
        now, progress, stall = monotonic(), self.delivered + self.finished, self._stall
        if stall is None or stall[0] != progress:
            stall = self._stall = progress, now
        prolonged = now - stall[1] >= SLOW_WARN_SECONDS
        noticeable = now - stall[1] >= STALL_WARN_SECONDS
        problem = _AT_LIMIT.format(UNACKED_MAX) if withheld else _FULL
        if self._others_working():  # Another thread may still finish the items, so only warn.
            if prolonged and (withheld or self.deferred):
                self._warn(problem)
            return
        if prolonged or (noticeable and self._may_owe_acks()):
            self._warn(problem)
        deadlocked = noticeable and left == math.inf and threads.is_only_thread()
        # No other thread is working on an item. Unless the application passes items between
        # threads, the items will never be acked, so raise after a long wait. Also raise if get()
        # times out only because of the limit UNACKED_MAX, since Empty would hide the ready items.
        if deadlocked or (not self._handed_off and (prolonged or (withheld and left <= 0))):
            raise UnfinishedTasks(self._explain(problem))

    def _may_owe_acks(self) -> bool:
        """Return whether acks are deferred, or task_done() has never been called."""
        return bool(self.deferred or not self.finished)

    def _relies_on_leases(self) -> bool:
        """Return whether task_done() may be omitted on purpose, so that a lease causes a retry."""
        return not self._may_owe_acks() and lease_timeout(self.consumer) < math.inf

    def _at_limit(self) -> bool:
        if self._count < UNACKED_MAX or self._relies_on_leases():
            return False
        return self._count - self.deferred >= UNACKED_MAX or not self._may_have_slow_job()

    def _may_have_slow_job(self) -> bool:
        """Return whether a job that is still running may be holding up the deferred acks.

        If not, the likely cause is that the application omitted a task_done() call.
        """
        return self._handed_off or self._others_working(since=self.delivered - UNACKED_MAX // 2)

    def _others_working(self, since: float = math.inf) -> bool:
        """Return whether another live thread got an item and has not called get() again.

        A thread is ignored if it is waiting for space in this queue, or if its item was not among
        the first `since` items that get() returned.
        """
        own, recently = self._local.state, monotonic() - 2 * STALL_WARN_SECONDS
        others = {
            thread.id
            for thread, number in self._workers.copy().items()
            if thread is not own and number <= since and thread.put_blocked_at <= recently
        }
        return bool(others and others & threads.live_ids())

    def _report_old_acks(self) -> None:
        """Log a warning if acks stay deferred although no known job explains that.

        The job may run in an executor, where it is invisible. Each warning therefore doubles the
        time until the next one.
        """
        with self._lock:
            seconds = OLD_ACK_SECONDS * 2**self._old_ack_warnings
            if not self.deferred or monotonic() - self._deferred_at < seconds:
                return
            if self._has_job_for_each_item():
                return
            self._old_ack_warnings += 1
            message = self._explain(_OLD_ACKS.format(seconds))
        log.warn("%s", message)

    def _report_suspended_leases(self) -> None:
        """Warn once if acks have been deferred for longer than `lease_timeout`.

        Raise UnfinishedTasks instead if no other thread can be working on an unfinished item.
        """
        with self._lock:
            lease = lease_timeout(self.consumer) if self._deferred_calls else math.inf
            if monotonic() - self._deferred_at < lease:
                return
            message = self._explain(SUSPENDED.format(lease))
            if not (self._handed_off or self._others_working()):
                raise UnfinishedTasks(message)
        if not self._warned_of_leases:
            self._warned_of_leases = True
            log.warn("%s", message)

    def _warn(self, problem: str) -> None:
        if not self._warned:
            self._warned = True
            log.warn_caller(self._explain(problem))

    def _explain(self, problem: str) -> str:
        return explain(self._path, problem, self._count - self.deferred, self.deferred)
