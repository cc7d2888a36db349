"""Track the items that get() has returned, and decide when task_done() may ack them.

A task_done() without an argument does not say which item is finished. The calling thread does
not identify the item either, because values are passed between threads and asyncio tasks share
threads.

Invariants:
    An item is acked only if its value is passed to task_done() or every tracked item is finished.
    Until all are finished, each task_done() call without an argument is counted as a deferred ack.
    No lease of a tracked item expires while an ack is deferred; see task_leases.py.
    A task_done() call that is evidently one too many is rejected; see surplus_calls.py.
    An item whose work may have been interrupted is not acked. join() ignores it while it is kept.
    An item whose work may have failed with an exception is dead-lettered instead of acked.
    No object in this module refers to the Queue, so dropping the Queue closes its consumer.

While one thread handles one item at a time, the fast path in native/python/consumer/fast_tasks.c
replaces this module. Call _leave_fast_path() before using the counters or the tracked items.
"""

import atexit
import math
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import CodeType
from typing import TYPE_CHECKING, Any
from weakref import WeakSet, WeakValueDictionary, ref

from mpqueue._checks import blame, call_stack, executors, uncommitted, unwinding
from mpqueue._checks.background_work import refuse_early_task_done
from mpqueue._checks.task_flow import TaskFlow, Verdict
from mpqueue._checks.value_flow import failed_on_result
from mpqueue._core.iteration import ack_on_read, release_if_interrupted
from mpqueue._core.kept_items import KeptItems, release_all
from mpqueue._core.stall import NO_PROGRESS_S, item_due_soon, out_of_space
from mpqueue._core.surplus_calls import SurplusCalls
from mpqueue._core.task_items import TaskItems
from mpqueue._core.task_leases import SUSPENDED, lease_timeout, set_leases
from mpqueue._core.task_matching import (
    Call,
    Delivery,
    PerThread,
    ThreadState,
    choose,
    explain,
    failed_items,
    reason_for,
)
from mpqueue._native import FastTasks, interrupts, is_exiting_after_ctrl_c, process_key
from mpqueue._util import log, threads
from mpqueue._util.deadlines import deadline_after, monotonic, time_left
from mpqueue._util.plural import count
from mpqueue.exceptions import Empty, MpqueueError, Sealed, UnfinishedTasks

if TYPE_CHECKING:
    from mpqueue._core.stdlib_compat import StdlibMixin
    from mpqueue._model.stats import Stats

POLL_SECONDS = 0.1
WARN_ITEMS = 1000
UNACKED_MAX = 32768  # get() normally withholds items once this many are unacked, to limit memory.
_AT_LIMIT = "get() has reached its limit of {:,} unacked items"
_FULL = "unacked items fill the queue"
STALL_WARN_SECONDS = 1.0
SLOW_WARN_SECONDS = 30.0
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

TOO_MANY = "task_done() called too many times: no item from get() is unfinished in this process"

_instances: WeakSet[Tasks] = WeakSet()


@atexit.register
def warn_at_exit() -> None:
    """Report the unacked items of handles that were never closed."""
    uncaught = getattr(sys, "last_value", None)
    for tasks in list(_instances):
        tasks.ended_by_ctrl_c = isinstance(uncaught, KeyboardInterrupt)
        tasks.kept.retry_dead_letters()
        tasks.warn_unacked()


class Tasks(FastTasks):
    """Owns the consumer that get() uses in one process, and tracks unacked items. Thread-safe."""

    def __init__(self, consumer: Any, options: Any, nowait: CodeType | None = None) -> None:
        """Take ownership of `consumer`.

        `nowait` is the code object of get_nowait(). If it is None, the fast path is not used.
        """
        self._nowait = nowait
        self._last_caller: CodeType | None = None  # The function that called get() last.
        self.consumer = consumer
        self.delivered = 0
        self.finished = 0
        self._deferred_calls: list[Call] = []
        self._path = consumer.queue.path
        self._process = process_key()
        self._capacity = options.capacity or math.inf
        self._lock = threading.RLock()  # Reentrant for signal handlers.
        self._balanced = threading.Condition(self._lock)
        # The unfinished deliveries, keyed by the id() of their value. Each item keeps its value
        # alive, so Python cannot reuse an id() while it is a key here.
        self._by_value: dict[int, list[Delivery]] = {}
        # While only one item is unfinished, its delivery is stored here as (item, thread, number)
        # instead of in `_by_value`, which is much slower to update.
        self._sole: tuple[Any, ThreadState, int] | None = None
        self._count = 0
        # For each thread, how many of its deliveries in `_by_value` still lack a task_done() call.
        self._owed: dict[ThreadState, int] = {}
        self._local = PerThread(ref(self), WeakValueDictionary())
        self._fast_thread = self._local.state  # The thread that last enabled the fast path.
        self.kept = KeptItems(consumer, self._lock)
        # The threads that are presumably working on an item, because they got one and have not
        # called get() again. Each maps to the serial number of its get() call.
        self._workers: dict[ThreadState, int] = {}
        self._worker_ended = False  # Whether a thread has ended while it was in `_workers`.
        self._task_items = TaskItems(self._lock)
        self._handed_off = False  # Whether a thread without an item has ever called task_done().
        self._flow = TaskFlow()
        self._surplus = SurplusCalls()
        self._deferred_at = 0.0
        self._pause_scale = 1
        self._pause_until = 0.0
        # The value of `delivered` and the time when a pause in _pause_to_balance() last timed out.
        self._failed_pause = 0, 0.0
        # None, unless unacked items are blocking a get() or put(). It is then a pair: the total
        # number of get() and task_done() calls so far, and the time when that total last changed.
        self._stall: tuple[int, float] | None = None
        self._polled = 0, 0.0  # The same kind of pair, for poll_failed().
        self._refused_at = -1  # The number of calls when get() last raised UnfinishedTasks.
        self._warned = self._warned_of_leases = False
        self.ended_by_ctrl_c = False  # Whether an uncaught KeyboardInterrupt is ending the process.
        _instances.add(self)

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not hasattr(self, "ended_by_ctrl_c"):  # A signal interrupted __init__().
            return
        try:
            self._close_consumer()
            self.warn_unacked()
        except AttributeError, RuntimeError, TypeError:
            # An exiting interpreter may have cleared the modules' globals or gevent's thread-local
            # data before it frees this object. warn_at_exit() has already reported unacked items.
            if not is_finalizing():
                raise

    def _close_consumer(self) -> None:
        # Close the consumer before its items are deallocated. Otherwise each item would be nacked
        # and reported as dropped.
        try:
            if self.ended_by_ctrl_c:
                # Close the consumer as Ctrl-C would, so that the deliveries in flight do not count
                # as attempts.
                with suppress(KeyboardInterrupt), self.consumer:
                    raise KeyboardInterrupt
            elif not self.consumer.closed:
                self.consumer.close()
        except ReferenceError:  # The consumer's StoreQueue was already garbage-collected.
            self.consumer._role.closed = True

    def warn_unacked(self) -> None:
        """Warn once if items from get() are unacked and will therefore be redelivered.

        A forked child does not warn. There is also no warning while an exception is being handled,
        unless it comes from sys.exit(0).
        """
        if self._process != process_key():
            return
        self._leave_fast_path()
        unacked = self._count + len(self.kept.by_seq)
        if unacked and sys.exception() is None:
            self._process = 0  # Warn only once.
            log.warn_caller(
                f"{self._path}: closed with {count(unacked, 'unacked item')} from get(), which "
                f"the next consumer will receive again. {self.kept.advice()}"
            )
        elif unacked:
            blame.report_exit(self._path, sys.exception())

    @property
    def unfinished(self) -> int:
        """The number of items from get() for which task_done() has not been called yet."""
        with self._lock:
            self._merge_fast_path()
            return self.delivered - self.finished

    @property
    def deferred(self) -> int:
        """The number of task_done() calls that cannot ack yet, because their item is unknown."""
        return len(self._deferred_calls)

    @property
    def interrupted(self) -> int:
        """The number of items that stay in flight unacked although task_done() was called.

        Ctrl-C, an exit or a cancellation may have interrupted their work, or they failed and could
        not be dead-lettered.
        """
        return sum(not item.settled for item in self.kept.by_seq.copy().values())

    def workers_have_ended(self) -> bool:
        """Return whether all the threads that were working on an item have ended.

        Return False if the application passes items between threads, because the working threads
        are then unknown.
        """
        self._leave_fast_path()
        workers = {thread.id for thread in self._workers.copy()}
        known = (bool(workers) or self._worker_ended) and not self._handed_off
        return known and workers.isdisjoint(threads.running_ids())

    def _thread_ended(
        self, thread: ThreadState, is_finalizing: Callable[[], bool] = sys.is_finalizing
    ) -> None:
        """Forget a thread that is ending. Its unfinished items stay tracked."""
        if is_finalizing() or self._process != process_key():
            return
        # Disable the fast path, or it would serve a new thread that reuses this ID. Limit the wait
        # for the lock, because its holder may be in a signal handler that is joining this thread.
        if thread is self._fast_thread and self._lock.acquire(timeout=STALL_WARN_SECONDS):
            try:
                self._merge_fast_path()
            finally:
                self._lock.release()
        if self._workers.pop(thread, None) is not None:
            self._worker_ended = True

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

    def _track(self, item: Any) -> None:
        """Record that get() is returning an item to this thread. fast_tasks.c also calls this."""
        with self._lock:
            if self._deferred_calls:
                set_leases([item], math.inf)
            # Increase `_count` first. A signal handler may call get() or task_done() at any point
            # below, and a nonzero count keeps that call from re-enabling the fast path.
            self._count += 1
            try:
                self._merge_fast_path()
                thread = self._local.state
                thread.puts_started = uncommitted.puts_started()
                self._workers[thread] = self.delivered = number = self.delivered + 1
                self._store(item, thread, number)
            except MemoryError:  # Leaving `_count` too high would defer all later acks.
                self._count -= 1
                raise
            if self.kept.by_seq:
                self.kept.by_seq.pop(item.seq, None)

    def _store(self, item: Any, thread: ThreadState, number: int) -> None:
        if self._count == 1:
            self._sole = item, thread, number
        else:
            self._index_sole()
            self._index(Delivery(item, thread, number))

    def _enter_fast_path(self, stack: call_stack.Stack, thread: ThreadState) -> None:
        """Let the fast path handle this thread's next get() and task_done(), if that is safe.

        `stack` belongs to a task_done() call that finished the only unfinished item, and whose
        verdict was `Verdict.PLAIN`. Call this with the lock held, after _merge_fast_path().
        """
        getter, finisher = self._last_caller, stack.caller
        # In `await to_thread(q.task_done)`, the call runs in an executor's thread. A later call in
        # that thread may come from a coroutine that has failed, and the fast path cannot detect the
        # failure. An executor's thread therefore uses the fast path only if one function calls both
        # get() and task_done().
        if self.kept.by_seq or (stack.task and getter is not finisher):
            return
        if self._nowait and getter and finisher and not thread.failed_get:
            self._fast_thread, seen = thread, thread.interrupts or 0
            self._open_fast_path(self.consumer, thread.id, seen, getter, finisher, self._nowait)

    def _leave_fast_path(self) -> None:
        if self._nowait and not self._count:  # The fast path is disabled while items are tracked.
            with self._lock:
                self._merge_fast_path()

    def _merge_fast_path(self) -> None:
        """Disable the fast path, and copy its state to this object.

        That state is the number of get() and task_done() calls that the fast path has handled, and
        its unfinished item, if any. The caller must hold the lock.
        """
        if (state := self._close_fast_path()) is None:
            return
        delivered, finished, item, puts = state
        thread = self._fast_thread
        self.finished += finished
        if delivered:
            self._workers[thread] = self.delivered = self.delivered + delivered
        if item is not None:
            self._count += 1
            thread.puts_started = puts
            self._store(item, thread, self.delivered)

    def _get_failed(self, item: Any, error: type[BaseException]) -> None:
        """Record that this thread's get() is raising `error`, to catch a task_done() that follows.

        `item` is the item that get() had reserved, or None. It is released, unless `error` is
        CodecError or MemoryError. fast_tasks.c also calls this method.
        """
        self._leave_fast_path()
        if item is not None:
            release_if_interrupted(item, error)
        self._refused_at = self.delivered + self.finished if error is UnfinishedTasks else -1
        thread = self._local.state
        self._workers.pop(thread, None)
        # A Ctrl-C that ended this get() interrupted no work on an item. Save the current count of
        # interruptions, so that the next task_done() does not take that Ctrl-C for a new one.
        thread.interrupts = interrupts()
        # Record the functions that called this failed get(), in case they call task_done() anyway.
        stack = call_stack.capture(1)
        thread.failed_get, thread.got_at = True, stack.sites()
        self._surplus.note_failed_get(stack, self.delivered)

    def _reduce_owed(self, thread: ThreadState) -> None:
        if (owed := self._owed.pop(thread, 0)) > 1:
            self._owed[thread] = owed - 1

    def _index(self, delivery: Delivery) -> None:
        self._owed[delivery.thread] = self._owed.get(delivery.thread, 0) + 1
        try:
            self._by_value.setdefault(id(delivery.item.value), []).append(delivery)
        except MemoryError:
            self._reduce_owed(delivery.thread)
            raise

    def _indexed_items(self) -> list[Any]:
        return [each.item for same in self._by_value.values() for each in same]

    def _index_sole(self) -> None:
        sole, self._sole = self._sole, None
        if sole is not None:
            try:
                self._index(Delivery(*sole))
            except MemoryError:
                self._sole = sole
                raise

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

    def _ack_in_get(self, item: Any, thread: ThreadState) -> None:
        with self._lock:  # Count the item first, or join() could return right after the ack.
            self.delivered += 1
        try:
            self._workers[thread] = self.delivered
            self._share_unfinished()
            ack_on_read(item)
        except BaseException:
            self._workers.pop(thread, None)
            with self._lock:
                self.delivered -= 1
            self._share_unfinished()
            raise

    def count_done(self) -> None:
        """Count a task_done() call under `auto_ack`, where get() has already acked the item."""
        with self._lock:
            self.finished = min(self.finished + 1, self.delivered)
        self._share_unfinished()

    def _share_unfinished(self) -> None:
        with self._lock, suppress(MpqueueError):  # The next ack or reserve reports the error.
            self.consumer._set_unfinished(max(0, self.delivered - self.finished))

    def done(self, value: object) -> None:
        """Handle task_done(): record that an item is finished, and ack it once that is safe.

        `value` is the argument of task_done(), or `...` if it had none. Without an argument, the
        item is unknown, so the ack is deferred until every item from get() is finished.

        If the work on an item raised an exception, the item is dead-lettered. If the work was
        interrupted, for example by Ctrl-C, the item stays unacked.
        """
        stack, thread = call_stack.capture(2), self._local.state
        in_callback, found = unwinding.done_callback(stack)
        found = found or unwinding.current(stack)
        # With one item unfinished, raise if the caller has only started work in a thread or task.
        if stack.frames and not found and self._count == 1:
            refuse_early_task_done(stack.frames[0])
        is_last = self._count - self.deferred == 1
        verdict = Verdict.FINISHED if found else self._flow.check_done(stack.frames, is_last)
        caught_ctrl_c = not found and thread.interrupts not in (None, interrupts())
        # The work also counts as interrupted if the process is exiting after Ctrl-C. Executors
        # reject new work at that point, so a part of the job may never have run.
        if caught_ctrl_c or verdict is Verdict.INTERRUPTED or is_exiting_after_ctrl_c():
            found = unwinding.interruption()
        if self._task_items.by_task and found is None:
            item, puts = self._task_items.only(stack.task or call_stack.calling_task()) or (None, 0)
            if item is not None and (value is ... or value is item.value):
                uncommitted.refuse_uncommitted(puts)
        # Executors reject work while the program stops, and refuse_rejected() below then raises
        # SystemExit. In a future's done callback, that exception would end the executor's thread,
        # and the remaining futures would never complete. In a callback, therefore, treat the work
        # as interrupted instead, which leaves the item unacked without raising.
        if in_callback and executors.has_rejected():
            found = unwinding.interruption()
        if executors.has_rejected() and (found is None or issubclass(found.kind, Exception)):
            with self._lock:
                self._merge_fast_path()
            executors.refuse_rejected(thread.puts_started)
        with self._lock:
            self._merge_fast_path()
            self._surplus.check_task(stack, self.delivered, value is ... and self._count > 0)
            sole = self._sole
            simple = sole and sole[1] is thread and found is None
            # Refuse to finish the item if a put that began after its get() is unfinished, as in an
            # uncommitted Batch. Check this only if the thread has exactly one item, because
            # otherwise the put may be part of the work on a different item.
            if simple or (found is None and self._owed.get(thread) == 1):
                uncommitted.refuse_uncommitted(thread.puts_started)
            elif found is None and value is not ...:
                uncommitted.record_unchecked_ack()
            if sole and simple and (value is ... or value is sole[0].value):
                items, failed = [sole[0]], None
                self._sole, self._count = None, 0
                if verdict is Verdict.PLAIN and not in_callback:
                    self._enter_fast_path(stack, thread)
            else:
                items, failed = self._finish(value, found, thread, stack)
            calls = self._deferred_calls
            interrupted = found and not items and (not calls or calls[-1].interrupted)
            if thread not in self._workers:
                self._handed_off = True
        try:
            if interrupted:
                blame.report_exit(self._path, sys.exception())
            if failed:
                self.kept.dead_letter(failed)
            if len(items) == 1:
                items[0].ack()
            elif items:
                self.consumer.ack_many(items)
            if self.kept.failed and monotonic() >= self.kept.retry_at:
                self.kept.retry_dead_letters()
        except MemoryError:
            release_all([*items, *(failed or ())])
            raise
        finally:
            with self._lock:  # Count task_done() after the ack, or join() could return early.
                self.finished += 1

    def _finish(
        self,
        value: object,
        found: unwinding.Unwinding | None,
        thread: ThreadState,
        stack: call_stack.Stack,
    ) -> tuple[list[Any], dict[Any, str]]:
        """Record a task_done() call. Return `(items to ack, {item to dead-letter: reason})`.

        `value` is the argument of task_done(), or `...` if there was none. Without an argument, the
        ack is deferred and the leases are suspended until every item is finished. `found` describes
        the exception that ended the work, or is None.

        An interrupted item is not returned, but passed to `self.kept`. If the work was interrupted
        before any one of the deferred calls, the items of all those calls count as interrupted.

        Raise ValueError if the call is surplus or `value` is not an unfinished item.
        """
        if not self._count:
            raise ValueError(TOO_MANY)
        self._index_sole()
        if value is ... and thread not in self._owed:
            self._surplus.check(thread, stack, self._owed, self._workers)
        if found is None or not found.count(-1):
            call = Call(thread.key, self.delivered, None)
        # A gevent.Timeout counts as a failure only if it is unknown which item to retry.
        elif found.is_failure or (found.is_timeout and value is ... and self._count > 1):
            own_item = value is ... and failed_on_result(thread.got_at)
            call = Call(found.thread, self.delivered, found.kind.__name__, own_item=own_item)
        else:
            call = Call(found.thread, self.delivered, None, interrupted=True)
        items, failed, calls = [], {}, self._deferred_calls
        if value is ...:
            if not calls and self._count > 1:
                self._deferred_at = monotonic()
                set_leases(self._indexed_items(), math.inf)
            calls.append(call)
            self._reduce_owed(thread)
        elif call.interrupted:
            self.kept.interrupt(self._remove(value))
        elif call.failure:
            failed[self._remove(value)] = reason_for(call.failure)
        else:
            items.append(self._remove(value, failed=False))
        if len(calls) != self._count:
            return items, failed
        try:
            rest = [each for same in self._by_value.values() for each in same]
            # If a deferred call followed an interruption, ack no item, as it could concern any one.
            if value is ... and call.interrupted and len(rest) == 1:
                self.kept.interrupt(rest[0].item)
            elif any(each.interrupted for each in calls):
                self.kept.keep([each.item for each in rest])
            else:
                failed |= failed_items(rest, calls)
                items += [each.item for each in rest if each.item not in failed]
        except BaseException:
            self.finished += 1
            release_all([*items, *failed, *self._indexed_items()])
            raise
        finally:
            calls.clear()
            self._by_value.clear()
            self._owed.clear()
            self._count = 0
            self._pause_scale = 1
            if self._pause_until:
                self._pause_until = 0.0
                self._balanced.notify_all()
        return items, failed

    def _remove(self, value: object, failed: bool = True) -> Any:
        same = self._by_value.get(id(value))
        if not same:
            raise ValueError(
                f"task_done() was given a {type(value).__name__} that is not an unfinished item; "
                "pass the object that get() returned, not a copy, and pass it only once"
            )
        delivery = choose(same, self._local.state, failed)
        same.remove(delivery)
        self._reduce_owed(delivery.thread)
        if not same:
            del self._by_value[id(value)]
        self._count -= 1
        return delivery.item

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
        if scale >= 4:
            self._warn("some get() calls have no matching task_done() call")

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

    def put_blocked(self, queue: StdlibMixin[Any]) -> None:
        """Warn or raise if a put waits for space that the unacked items from get() may occupy.

        Do nothing if no such item exists, or if this thread is not working on an item.
        """
        self._leave_fast_path()
        if self._count and self._local.state in self._workers:
            self._local.state.put_blocked_at = monotonic()
            stats = queue._quick_stats()
            expects_item = not stats.ready_items and item_due_soon(self.consumer, stats)
            self._check_stall(queue, stats, math.inf, expects_item)

    def poll_failed(self, queue: StdlibMixin[Any]) -> None:
        """Warn if this thread keeps polling for an item while unacked items fill the queue.

        The caller may only be displaying the queue's size or waiting for slow jobs. Therefore raise
        UnfinishedTasks only after NO_PROGRESS_S, and only if task_done() has never been called.
        """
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
