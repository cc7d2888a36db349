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
from collections.abc import Callable
from contextlib import suppress
from types import CodeType
from typing import Any
from weakref import WeakSet, WeakValueDictionary, ref

from mpqueue._checks import blame, call_stack, executors, skipped_work, uncommitted, unwinding
from mpqueue._checks.background_work import refuse_early_task_done
from mpqueue._checks.task_flow import TaskFlow, Verdict
from mpqueue._checks.value_flow import failed_on_result
from mpqueue._core.iteration import ack_on_read, release_if_interrupted
from mpqueue._core.kept_items import KeptItems, release_all
from mpqueue._core.surplus_calls import SurplusCalls
from mpqueue._core.task_items import TaskItems
from mpqueue._core.task_leases import set_leases
from mpqueue._core.task_matching import (
    Call,
    Delivery,
    PerThread,
    ThreadState,
    choose,
    failed_items,
    reason_for,
)
from mpqueue._native import FastTasks, interrupts, is_exiting_after_ctrl_c, process_key
from mpqueue._util import log, threads
from mpqueue._util.deadlines import monotonic
from mpqueue._util.plural import count
from mpqueue.exceptions import MpqueueError, UnfinishedTasks

_LOCK_WAIT_S = 1.0
TOO_MANY = "task_done() called too many times: no item from get() is unfinished in this process"

_instances: WeakSet[TaskTracker] = WeakSet()


@atexit.register
def warn_at_exit() -> None:
    """Report the unacked items of handles that were never closed."""
    uncaught = getattr(sys, "last_value", None)
    for tasks in list(_instances):
        tasks.ended_by_ctrl_c = isinstance(uncaught, KeyboardInterrupt)
        tasks.kept.retry_dead_letters()
        tasks.warn_unacked()


class TaskTracker(FastTasks):
    """Owns the consumer that get() uses in one process, and tracks unacked items. Thread-safe."""

    def __init__(self, consumer: Any, nowait: CodeType | None) -> None:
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
        self._lock = threading.RLock()  # Reentrant for signal handlers.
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
        self._refused_at = -1  # The number of calls when get() last raised UnfinishedTasks.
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
        if thread is self._fast_thread and self._lock.acquire(timeout=_LOCK_WAIT_S):
            try:
                self._merge_fast_path()
            finally:
                self._lock.release()
        if self._workers.pop(thread, None) is not None:
            self._worker_ended = True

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
        # The function may have left its loop at a shutdown without using the value from get().
        skipped = None
        if stack.frames and not found:
            skipped = skipped_work.skipped_value(stack.frames[0], self._is_unfinished)
        if skipped is not None:
            value, found = skipped if value is ... else value, unwinding.interruption()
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
            sole, thread.done_at = self._sole, self.delivered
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

    def _is_unfinished(self, value: object) -> bool:
        """Return whether `value` is the value of an unfinished item."""
        with self._lock:
            self._merge_fast_path()
            return id(value) in self._by_value or bool(self._sole and self._sole[0].value is value)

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
            self._on_balanced()
        return items, failed

    def _on_balanced(self) -> None:
        """Called, with the lock held, when the deferred acks are about to take effect."""

    def _remove(self, value: object, failed: bool = True) -> Any:
        same = self._by_value.get(id(value))
        if not same:
            raise ValueError(
                f"task_done() was given a value of type {type(value).__name__} that is not an "
                "unfinished item; pass the object that get() returned, not a copy, and pass it "
                "only once"
            )
        delivery = choose(same, self._local.state, failed)
        same.remove(delivery)
        self._reduce_owed(delivery.thread)
        if not same:
            del self._by_value[id(value)]
        self._count -= 1
        return delivery.item
