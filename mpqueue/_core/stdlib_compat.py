"""The interface of `queue.Queue`, implemented with a consumer's reserve and ack."""

import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable
from types import BuiltinFunctionType, CodeType, EllipsisType
from typing import TYPE_CHECKING, Any

from mpqueue._checks import call_stack, unwinding
from mpqueue._core.ready_count import ReadyCount
from mpqueue._core.stall import NO_PROGRESS_S
from mpqueue._core.task_tracker import TOO_MANY
from mpqueue._core.tasks import SLOW_WARN_SECONDS, STALL_WARN_SECONDS, Tasks
from mpqueue._native import process_key
from mpqueue._util import blocked_puts, log, threads
from mpqueue._util.deadlines import deadline_after, monotonic, time_left
from mpqueue._util.durations import as_seconds
from mpqueue._util.plural import count
from mpqueue.exceptions import (
    Closed,
    ConsumerBusy,
    Full,
    MpqueueError,
    UnfinishedTasks,
    UnsettledItem,
)

if TYPE_CHECKING:
    from mpqueue._model.stats import Stats


_JOIN_POLL_SECONDS = 0.05
# How long a put that appears to deadlock an asyncio consumer waits before it raises Full, if items
# are in flight. The wait is long because another task or thread might still ack one.
DEADLOCK_SECONDS = 30.0
PUT_WARN_SECONDS = 5.0
PUT_WARNING = (
    "%s: a put is waiting for space, and no item has been acked for %g seconds. It will keep "
    "waiting. Check that a consumer is running. A consumer that uses get() must call task_done() "
    "or open the queue with auto_ack=True. If the consumer is itself waiting for this put, raise "
    "the queue's limit, put into another queue, or set a timeout"
)

consuming_handles: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
"""For each queue UUID, the handle in this process that last opened a consumer."""

pool_is_deadlocked: Callable[[Any, int], bool] | None = (
    blocked_puts.is_deadlocked if blocked_puts.VARIABLE in os.environb else None
)
"""A function that tells the pool's supervisor that a put is waiting, or None outside a pool.

Its arguments are the queue and the result of progress_of(). It returns True if the supervisor has
found that all jobs are waiting for space, in which case the put must fail.
"""


def check_timeout(timeout: float | None) -> None:
    """Raise ValueError if `timeout` is negative or NaN."""
    if timeout is not None and not as_seconds(timeout) >= 0:
        raise ValueError(
            f"timeout must be a number of seconds >= 0, or None to wait forever, not {timeout}"
        )


def check_delay(delay: float | None) -> None:
    """Raise ValueError if `delay` is out of range."""
    if delay is not None and not 0 <= as_seconds(delay) <= 1e9:
        raise ValueError(f"delay must be a number of seconds from 0 to 1e9, not {delay}")


def progress_of(stats: Stats) -> int:
    """Return a counter that increases whenever an item enters or leaves the queue."""
    return stats.next_seq + stats.items_resolved


def _expects_signal() -> bool:
    """Return whether the application has a timer or handles a signal such as SIGUSR1 or SIGCHLD.

    A signal handler could ack an item, so a wait in the only thread need not be a deadlock.
    """
    numbers = signal.SIGCHLD, signal.SIGHUP, signal.SIGIO, signal.SIGUSR1, signal.SIGUSR2
    has_alarm = signal.getitimer(signal.ITIMER_REAL)[0] > 0
    return has_alarm or any(callable(signal.getsignal(number)) for number in numbers)


def _sleeps_alone() -> bool:
    """Return whether no other thread or greenlet can run while the caller is in time.sleep()."""
    return threads.is_only_thread() and not _uses_greenlets()


def _uses_greenlets() -> bool:
    """Return whether a library such as gevent has made time.sleep() run other greenlets."""
    return not isinstance(time.sleep, BuiltinFunctionType)


class StdlibMixin[T = bytes]:
    """Mixin that provides the consuming methods of `queue.Queue`."""

    _is_shutdown: bool
    # After shutdown(immediate=True), join() does not wait for undelivered items.
    _immediate_shutdown = False
    # The timer with which _stall() measures how long a call has been blocked. The tuple is
    # (monotonic time at which the timer last restarted, monotonic time of the latest check, result
    # of progress_of() at that check).
    _self_blocked = (0.0, 0.0, 0)
    _stall_check_at = 0.0  # The monotonic time of the next check in _warn_if_stalled().
    _was_busy = False  # Whether get() has raised ConsumerBusy.
    _warned_in_join = False
    _warned_in_reserve = False

    if TYPE_CHECKING:

        @property
        def path(self) -> str: ...
        @property
        def uuid(self) -> str: ...
        @property
        def closed(self) -> bool: ...
        def __len__(self) -> int: ...
        def qsize(self) -> int: ...
        def full(self) -> bool: ...
        def stats(self) -> Stats: ...
        def _own_consumer(self) -> object: ...
        def _new_tasks(self) -> Tasks: ...
        def _producer_blocked(self) -> bool: ...
        def _check_exists(self) -> None: ...

    def _init_tasks(self, auto_ack: bool) -> None:
        if auto_ack not in (True, False, None):  # A string such as "false" would count as true.
            raise TypeError(f"auto_ack must be True or False, not {auto_ack!r}")
        self._auto_ack = auto_ack
        self._ready_count = ReadyCount()
        # The places in the application at which qsize() or empty() has found a ready item.
        self._poll_sites: set[tuple[CodeType, int]] = set()
        # Both dicts are keyed by process_key(), so that a forked child does not use its parent's
        # consumer, unfinished items or lock.
        self._tasks: dict[int, Tasks] = {}
        self._role_locks: dict[int, threading.RLock] = {}

    def _role_lock(self) -> threading.RLock:
        """Return the lock that is held while the consumer of get() is being opened."""
        return self._role_locks.setdefault(process_key(), threading.RLock())

    def _take_role(self) -> Tasks:
        """Open the consumer that get() uses, and return the object that tracks its items.

        If another thread has just opened the consumer, that thread's object is returned.
        """
        process = process_key()
        with self._role_lock():
            tasks = self._tasks.get(process)
            if tasks is None:
                try:
                    tasks = self._tasks[process] = self._new_tasks()
                except ConsumerBusy:
                    # A signal handler may have called get(), and opened the consumer, meanwhile.
                    tasks = self._tasks.get(process)
                    if tasks is None:
                        raise
            return tasks

    def _take_role_slowly(self, timeout: float | None) -> tuple[Tasks, float | None]:
        """Call _take_role() for get(). Return the result and the remaining part of `timeout`.

        If the previous attempt failed, pause first, so that a loop that retries cannot spin.
        """
        if self._was_busy:
            pause = min(time_left(deadline_after(timeout)), STALL_WARN_SECONDS)
            time.sleep(pause)
            timeout = None if timeout is None else max(0.0, as_seconds(timeout) - pause)
        try:
            return self._take_role(), timeout
        except ConsumerBusy:
            self._was_busy = True
            raise

    def _counter_stats(self) -> Stats:
        """Return stats(), but skip the slow scan that a long backlog would need.

        The numbers of ready and delayed items, the oldest age and the free space may be wrong.
        """
        return self.stats()

    def _quick_stats(self) -> Stats:
        """Return stats(), but skip its slow steps, so that some values may be inexact.

        `floor` and the age of the oldest item may be unset, and the free space may be too high.
        Delayed items that cannot be read count as ready.
        """
        return self.stats()

    def _exhausted(self) -> bool:
        """Return whether there is no space even for the smallest item."""
        return self.full()

    def _note_poll(self, ready: int) -> int:
        """Return `ready`, the result of the calling qsize(), after checking for a stall.

        In a loop such as `if not q.empty(): q.get()`, get() is no longer called once unacked items
        fill the queue, so get() cannot report that stall. Such a loop is recognized by a call that
        has found items before and now finds none.
        """
        caller, _ = log.application_frame()
        site = caller.f_code, caller.f_lasti
        if ready:
            self._poll_sites.add(site)
        elif site in self._poll_sites and (tasks := self._tasks.get(process_key())):
            tasks.poll_failed(self)
        return ready

    def _put_blocked(self) -> None:
        """Raise if a put that is waiting for space is deadlocked, or warn if the queue is stalled.

        A deadlock occurs if the put itself keeps the consumer from freeing space. This method is
        called periodically while a put without a timeout waits.
        """
        if not (tasks := self._tasks.get(process_key())):
            self._refuse_blocked_loop()
            self._refuse_deadlock()
        elif (self._auto_ack or not tasks.unfinished) and not _expects_signal():
            self._refuse_deadlock()
        else:
            tasks.put_blocked(self, _sleeps_alone() and not _expects_signal())
        self._warn_if_stalled()

    def _refuse_blocked_loop(self) -> None:
        """Raise Full if the waiting put blocks the event loop of the queue's AsyncConsumer.

        Full is raised only after no item has entered or left the queue for STALL_WARN_SECONDS, or
        for DEADLOCK_SECONDS if items are in flight.
        """
        loop = call_stack.running_loop()
        consumer = loop and consuming_handles.get(self.uuid, self)._own_consumer()
        if loop is None or getattr(consumer, "_event_loop", None) is not loop:
            return
        # Wait longer if items are in flight, because another thread may ack one and free space.
        limit = DEADLOCK_SECONDS if self._counter_stats().reserved_items else STALL_WARN_SECONDS
        if self._stall()[0] >= limit:
            raise Full(
                f"{self.path}: the queue is full, and the put is blocking the event loop that runs "
                "the queue's consumer. Make the call with `await asyncio.to_thread(...)`"
            )

    def _refuse_deadlock(self) -> None:
        """Raise Full if the put that is waiting for space would wait forever.

        That is assumed if the process's only thread is also the consumer, or if every running job
        of this worker pool is waiting for space. In both cases, Full is raised only after no item
        has entered or left the queue for STALL_WARN_SECONDS.
        """
        # If greenlet is imported, assume that another greenlet may be consuming, because
        # is_only_thread() does not count greenlets.
        alone = threads.is_only_thread() and "greenlet" not in sys.modules
        if alone and self._own_consumer() is not None:
            if self._stall()[0] < STALL_WARN_SECONDS:
                return
            cause = "the only thread of this process is also the consumer"
        elif pool_is_deadlocked and threading.current_thread() is threading.main_thread():
            seconds, progress = self._stall()
            if seconds < STALL_WARN_SECONDS or not pool_is_deadlocked(self, progress):
                return
            cause = "every running job of its worker pool is waiting for space"
        else:
            return
        raise self._deadlock_error(cause)

    def _deadlock_error(self, cause: str) -> Full:
        """Return the error for a put that would wait forever, and restart the timer of _stall()."""
        self._self_blocked = 0.0, 0.0, 0
        duration = (
            f"at least {NO_PROGRESS_S:g} seconds, until a delayed item is due,"
            if self._quick_stats().delayed_items
            else "forever"
        )
        return Full(
            f"{self.path}: the queue is full, and the put would wait {duration} because {cause}. "
            "Raise the queue's limit, put into another queue, or ack items before putting more"
        )

    def _process_consumes(self) -> bool:
        """Return whether any handle in this process holds the queue's consumer role."""
        consumer = self._own_consumer() or consuming_handles.get(self.uuid, self)._own_consumer()
        return consumer is not None

    def _warn_if_stalled(self) -> None:
        """Warn once per handle if the queue makes no progress while a put waits for space."""
        # Limit the rate of checks, because every ack can wake the put and stats() is slow.
        if (now := monotonic()) < self._stall_check_at:
            return
        self._stall_check_at = now + PUT_WARN_SECONDS / 10
        try:
            seconds = self._stall()[0]
        except MpqueueError:  # The waiting put will report this error itself.
            return
        if seconds >= PUT_WARN_SECONDS:
            self._stall_check_at = float("inf")
            log.warn(PUT_WARNING, self.path, PUT_WARN_SECONDS)

    def _reserve_blocked(self, blocks_thread: bool = True) -> None:
        """Warn or raise if the consumer is waiting for an item that cannot arrive.

        This is called periodically during a wait without a timeout. An item cannot arrive if the
        queue is full, sealed or shut down while all of its items are in flight, and no
        `lease_timeout` would redeliver one. In that situation:

        - After STALL_WARN_SECONDS, raise UnsettledItem if the queue refuses even the smallest put,
          and no other thread or signal handler could ack an item.
        - Otherwise, warn once after SLOW_WARN_SECONDS.

        `blocks_thread` is false for an asyncio wait. Such a wait never raises UnsettledItem,
        because another task may still ack.
        """
        # Check for other threads before reading the statistics. In the opposite order, the last
        # worker thread could ack its item and exit in between, which would look like a deadlock.
        alone = blocks_thread and _sleeps_alone() and not _expects_signal()
        sealed = self._is_shutdown or self._quick_stats().sealed
        if not ((refuses_puts := sealed or self._exhausted()) or self._producer_blocked()):
            return
        options: Any = getattr(self, "options", self)
        stats = self._quick_stats()
        if options.lease_timeout or not 0 < stats.depth <= stats.reserved_items:
            return
        state = "sealed or shut down, and has only" if sealed else "full because of"
        problem = (
            f"{self.path}: the consumer is waiting for another item, but the queue is {state} "
            f"the consumer's {count(stats.depth, 'unacked item')}"
        )
        remedy = "Ack items before waiting for more, collect batches with reserve_many(), or " + (
            "receive all items in one `for` loop" if sealed else "raise the queue's limit"
        )
        seconds = self._stall()[0]
        # Raise only if the queue refuses every put. If it merely lacks space for one large put,
        # another producer can still put a smaller item, which would end the consumer's wait.
        if alone and refuses_puts and seconds >= STALL_WARN_SECONDS:
            self._self_blocked = 0.0, 0.0, 0
            raise UnsettledItem(f"{problem}, and the process has no other thread. {remedy}")
        if seconds >= SLOW_WARN_SECONDS and not self._warned_in_reserve:
            self._warned_in_reserve = True
            log.warn(
                "%s. Unless a job is still running, the consumer may wait forever. %s",
                problem,
                remedy,
            )

    def _stall(self) -> tuple[float, int]:
        """Update the handle's stall timer, and return `(elapsed seconds, progress_of(stats))`.

        The timer measures how long a call has waited. It restarts if an item has entered or left
        the queue since the previous update, or if that update was at least 2 * STALL_WARN_SECONDS
        ago.
        """
        now, progress = monotonic(), progress_of(self._counter_stats())
        first, last, before = self._self_blocked
        if progress != before or now - last >= 2 * STALL_WARN_SECONDS:
            first = now
        self._self_blocked = first, now, progress
        return now - first, progress

    def get(self, block: bool = True, timeout: float | None = None) -> T:
        """Return the value of the next item, as `queue.Queue.get` does.

        The item stays in the queue until task_done() acks it, unless the queue was opened with
        `auto_ack=True`. The first call takes the consumer role, which the handle keeps until it is
        closed or dropped. The next consumer then receives the unacked items again.

        Args:
            block: Whether to wait for an item. If qsize() or empty() has counted an item whose put
                is still in progress, even a non-blocking call waits up to one second for it.
            timeout: Maximum number of seconds to wait, or None for no limit.

        Returns:
            The body, or the decoded value if the queue has a codec.

        Raises:
            Empty: No item was ready in time.
            Sealed: The handle was shut down or the queue is sealed, and no item is left to deliver.
                After `shutdown(immediate=True)`, this is raised even if items are left.
            UnfinishedTasks: The items that still need a task_done() call fill the queue, or there
                are 32,768 of them. Also raised if acks have been deferred for longer than
                `lease_timeout` and no other thread can be working on an item; see task_done().
            ConsumerBusy: Another consumer has the role.
            Corrupt: Corrupt data was skipped.
            CodecError: The item cannot be decoded. Settle `error.item`; do not call task_done().
            Closed: This handle is closed.

        Example::

            value = queue.get()
            process(value)
            queue.task_done(value)
        """
        if not block:
            timeout = 0
        elif timeout is not None:
            check_timeout(timeout)
        if (tasks := self._tasks.get(process_key())) is None:
            tasks, timeout = self._take_role_slowly(timeout)
        value: T = tasks.get(self, timeout)
        return value

    def get_nowait(self) -> T:
        """Return the value of the next item without waiting, like `get(block=False)`.

        Returns:
            The body, or the decoded value if the queue has a codec.

        Raises:
            Empty: No item is ready. See get() for the other exceptions.
        """
        return self.get(block=False)

    @unwinding.forwarding
    def task_done(self, value: T | EllipsisType = ...) -> None:
        """Report, from any thread, that an item returned by get() is finished.

        The ack is as durable as `Item.ack()`. With `auto_ack=True`, the call only affects join().

        This method is often called from a `finally` block or a future's done callback. If it finds
        that the work has failed, it does not ack the item. After an ordinary exception, the item is
        dead-lettered. After a cancellation, such as a timeout, it is nacked. If the program is
        shutting down, the item is kept for the next consumer, and join() on this handle does not
        wait for it. See "Acknowledgment rules" in the documentation for the details.

        Args:
            value: The object that get() returned. Its item is acked immediately. If it is omitted
                while several items are unfinished, the ack is deferred until task_done() has been
                called for all of them.

        Raises:
            ValueError: No item is unfinished, or `value` is not an unfinished item. Also raised if
                a call without `value` follows a failed get() or repeats an earlier call in the same
                thread, and would therefore finish another thread's item.
            UnsettledItem: The caller is a generator or iterator that can yield between get() and
                this call, so the item may not have been processed yet. Also raised if a `Batch`
                that the caller appended to since get() is not committed. Nothing was acked.
            Closed: The queue is closed, so the finished item cannot be acked.
        """
        if tasks := self._tasks.get(process_key()):
            if self._auto_ack:
                tasks.count_done()
            else:
                tasks.done(value)
        elif self.closed:
            # Do not replace a propagating exception, such as the SystemExit of a signal handler
            # that has closed the queue. During that exception, task_done() would not have acked the
            # item anyway.
            if unwinding.current() is None:
                raise Closed(f"{self.path}: the queue is closed; call task_done() before close()")
        elif not self._auto_ack:
            raise ValueError(TOO_MANY)

    @property
    def is_shutdown(self) -> bool:
        """Whether shutdown() was called on this handle."""
        return self._is_shutdown

    @property
    def unfinished_tasks(self) -> int:
        """The number of items that were put and have not been reported as finished.

        After `shutdown(immediate=True)`, only items that get() has returned are counted.
        """
        tasks = self._tasks.get(process_key())
        deferred = tasks.deferred if tasks and not self._immediate_shutdown else 0
        return max(0, self._pending() - deferred)

    def _pending(self) -> int:
        """Return the number of items that join() has to wait for."""
        if self._auto_ack and not self._immediate_shutdown:
            return sum(self._depth_and_unfinished())
        queued = 0 if self._immediate_shutdown else len(self)
        tasks = self._tasks.get(process_key())
        if tasks is None:
            return queued
        if self._immediate_shutdown:
            return tasks.unfinished
        return max(0, queued - tasks.interrupted)

    def join(self, timeout: float | None = None) -> bool:
        """Wait until every item in the queue is acked, by this process or another one.

        With `auto_ack=True`, this also waits until the consumer, in any process, has called
        task_done() for each get(), or has closed its handle or exited.

        It does not wait for items that task_done() on this handle left unacked because their work
        was interrupted, or because they failed and could not be dead-lettered. After
        `shutdown(immediate=True)`, it waits only for the items that get() has already returned.

        Args:
            timeout: The maximum number of seconds to wait, or None for no limit.

        Returns:
            True if all items are finished, or False if the timeout expired.

        Raises:
            Closed: The handle was closed while items were unfinished.
            QueueRemoved: The queue was deleted or replaced.
            UnfinishedTasks: A call without a timeout would wait forever, because this process is
                the consumer and has no other thread. Also raised after 30 seconds without progress
                if items are still ready, but all worker threads have ended and some task_done()
                calls are missing.
        """
        check_timeout(timeout)
        deadline = deadline_after(timeout)
        pause, progress = 0.001, None
        checked_at = progress_at = monotonic()
        while self._pending():
            if not (left := time_left(deadline)):
                return False
            if self.closed:
                raise Closed(
                    f"{self.path}: join() cannot wait for the remaining items, because this handle "
                    "is closed; call join() before close(), or open the queue again and call "
                    "join() on the new handle"
                )
            self._check_exists()
            if timeout is None and (now := monotonic()) - checked_at >= STALL_WARN_SECONDS:
                checked_at, before, progress = now, progress, self._join_progress()
                if progress != before:
                    progress_at = now
                else:
                    self._join_stalled(now - progress_at)
            time.sleep(min(pause, left))
            pause = min(pause * 2, _JOIN_POLL_SECONDS)
        if not self.closed:
            self._check_exists()
            self._retry_dead_letters()
        return True

    def _depth_and_unfinished(self) -> tuple[int, int]:
        """Return the queue's depth and the number of auto-acked items that await task_done()."""
        depth, tasks = len(self), self._tasks.get(process_key())
        return depth, tasks.unfinished if tasks else 0

    def _awaited_calls(self) -> int:
        """Return the number of task_done() calls that join() is known to be waiting for."""
        if tasks := self._tasks.get(process_key()):
            return tasks.unfinished
        return self._depth_and_unfinished()[1] if self._auto_ack else 0

    def _join_progress(self) -> tuple[int, int, bool]:
        """Return values that change when an item finishes or a consumer starts or stops."""
        tasks, stats = self._tasks.get(process_key()), self._counter_stats()
        calls = tasks.finished if tasks else self._awaited_calls()
        return stats.items_resolved, calls, stats.consumer_attached

    def _join_stalled(self, seconds: float) -> None:
        """Check whether join() may wait forever, given that no item has finished for `seconds`.

        The first of these rules that matches applies:

        - If another process is the consumer and no task_done() call is known to be missing, return.
        - If this process is the consumer and has no other thread, raise UnfinishedTasks.
        - If `seconds` is less than SLOW_WARN_SECONDS, return.
        - If the worker threads have ended while task_done() calls are missing and items are ready,
          raise UnfinishedTasks.
        - Unless only delayed items remain, warn once.
        """
        # Check for other threads before counting the items. In the opposite order, the last worker
        # thread could finish its item and exit in between, which would look like a deadlock.
        alone, tasks = _sleeps_alone(), self._tasks.get(process_key())
        workers_ended = tasks and not _uses_greenlets() and tasks.workers_have_ended()
        consumes, unfinished = self._process_consumes(), self._awaited_calls()
        if not (pending := self._pending()):
            return
        stats = self._quick_stats()
        if unfinished:
            awaited = f"task_done() on {count(unfinished, 'item')} from get()"
            remedy = "Call task_done() once for every get(), including one that returns a sentinel"
            remedy += ", even with auto_ack=True" if self._auto_ack else ""
        elif consumes:
            awaited = f"the consumer in this process to ack {count(pending, 'item')}"
            remedy = "Keep the workers running until join() returns"
        elif not stats.consumer_attached:
            awaited = f"{count(pending, 'item')} while no consumer is running"
            remedy = "Start a consumer. To use several worker processes, use mpqueue.WorkerPool"
        else:
            return
        problem = f"{self.path}: join() is waiting for {awaited}"
        if alone and consumes:
            raise UnfinishedTasks(f"{problem}, but the process has no other thread. {remedy}")
        if seconds < SLOW_WARN_SECONDS:
            return
        # If the threads that called get() have ended, raise only if ready items remain. If none
        # remain, those threads may have passed every item to other threads that are still working.
        if workers_ended and unfinished and stats.ready_items:
            raise UnfinishedTasks(f"{problem}, but the worker threads have ended. {remedy}")
        if not self._warned_in_join and pending > stats.delayed_items:
            self._warned_in_join = True
            log.warn(
                "%s, and no item has finished for %.0f seconds. Unless a job is still running, "
                "join() may wait forever. %s",
                problem,
                seconds,
                remedy,
            )

    def _retry_dead_letters(self) -> None:
        if tasks := self._tasks.get(process_key()):
            tasks.kept.retry_dead_letters()

    def join_thread(self) -> None:
        """Do nothing. This method exists for compatibility with `multiprocessing.Queue`."""

    def cancel_join_thread(self) -> None:
        """Do nothing. This method exists for compatibility with `multiprocessing.Queue`."""

    def empty(self) -> bool:
        """Return whether no item is ready for delivery.

        As with `queue.Queue`, get() may block even if the result is false. For example, an item
        whose last attempt crashed counts as ready until a consumer dead-letters it.

        Raises:
            UnfinishedTasks: The calling thread has polled for five minutes while items from get()
                fill the queue, and task_done() has never been called.
        """
        return self.qsize() == 0
