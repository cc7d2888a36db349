"""A thread that passes queued log records to logging handlers and acks them once written.

Each record is dispatched once, and stays in flight until every handler that accepted it has flushed
it. A handler that fails collects its records in its own backlog (see `output`), which this module
retries. An outage therefore does not count toward the queue's `max_attempts`. A listener that stops
saves the progress of its unacked records, so that the next listener skips the handlers that have
already written them.

A handler has an *outage* if it cannot write any record. A record is *unwritable* if it makes an
otherwise working handler fail.

The listener counts an attempt before it passes a new record to the handlers, and undoes that count
afterward. The attempt remains only if the process crashes in between. A record's count of earlier
attempts is therefore the number of crashes that it may have caused.
"""

import contextlib
import copy
import errno
import inspect
import logging
import logging.handlers
import math
import pathlib
import random
import sys
import threading
import time
from itertools import islice
from queue import Full
from typing import Any, Self

import mpqueue
from mpqueue._core.queue import Path
from mpqueue._native import process_key
from mpqueue._util import state_file
from mpqueue.codecs.registry import require_key
from mpqueue.logging import files, watch, wrappers
from mpqueue.logging import record as records
from mpqueue.logging.output import (
    AsynchronousMethod,
    Delivery,
    Output,
    Write,
    current,
    listeners,
)

POLL_S = 0.1  # How often an idle listener checks for a stop request.
PAUSE_S = 0.1  # The first retry delay, which doubles up to PAUSE_MAX_S.
PAUSE_MAX_S = 5.0
BATCH_RECORDS = 256
BATCH_S = 0.05
BACKLOG_RECORDS = 30_000
_PROGRESS_BYTES = 16 * BACKLOG_RECORDS  # The disk space that is reserved for the saved progress.
_NO_SPACE_RETRY_S = 10.0
_PROBE_ATTRIBUTE_MAX = 1000  # In a test message, an attribute longer than this is emptied.
# If a handler keeps failing on a record but accepts a short test message (see _is_available()), the
# record is probably at fault. It is retried this many more times before it is given up. One retry
# is not enough, because the test message may have used up a server's rate limit.
_TEST_ATTEMPTS = 8
# A handler has an outage if it still fails on a record this many seconds after an earlier listener
# stopped at that record.
_OUTAGE_S = 10.0
_DISK_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
# The names of exception classes that suggest an outage. They are matched by name because each
# database driver (PEP 249) and network client defines its own classes.
_OUTAGE_NAMES = ("OperationalError", "InterfaceError", "ConnectionError", "TimeoutError")


class HandlerOutage(Exception):
    """The log record was dead-lettered so that a failing handler would not block the others."""


class ListenerCrash(Exception):
    """The listener's process died repeatedly while the handlers were processing the record."""


class QueueListener(logging.handlers.QueueListener):
    """Consume a queue and pass its log records to handlers, in order.

    Stopping the listener does not affect producers, and remaining records stay in the queue.
    Delivery is at least once, because a crash between a write and its ack repeats the record. Use
    `mpqueue logd` to write each record exactly once. A handler that defines its own `flush()` is
    flushed once for a batch of up to 256 records, and receives the whole batch again after a
    failure. The standard handlers, including `MemoryHandler`, are flushed after each record.

    Unless the queue's durability policy is "none", the listener syncs a handler's `stream` before
    it acks a batch. For a custom handler, it also looks for other files to flush and sync.

    During an outage, the failed handler is retried indefinitely while the others continue.
    If so many records wait for it that the other handlers get no new ones, the waiting records are
    dead-lettered until it recovers. A record that is itself unwritable, for example because it is
    too long or lacks a formatter's field, is dead-lettered after `max_attempts` attempts and
    reported to the handlers. If an item is not a log record, the handlers instead receive an ERROR
    record from the logger `mpqueue.logging` that quotes its body.

    Args:
        queue: An open queue, or a path that `start()` opens and `stop()` closes.
        *handlers: The handlers or loggers that receive the records. If one passes a record on to
            other handlers, the record is acked only after those have written it. If every argument
            is a logger without handlers, the records stay queued until a handler is added.
        respect_handler_level: Skip a handler for records below its level.
        max_attempts: The number of attempts before an unwritable record is dead-lettered. While the
            listener is stopping, a record may be dead-lettered sooner.

    Raises:
        ValueError: `max_attempts` is less than 1.

    Example:
        >>> from logging.handlers import WatchedFileHandler
        >>> with QueueListener("spool", WatchedFileHandler("app.log")):  # doctest: +SKIP
        ...     run_application()
    """

    dead_lettered: int
    """The number of records that this listener has dead-lettered."""

    def __init__(
        self,
        queue: mpqueue.Queue | Path,
        *handlers: logging.Handler,
        respect_handler_level: bool = False,
        max_attempts: int = 5,
    ) -> None:
        if max_attempts < 1:
            raise ValueError(f"max_attempts must be at least 1, not {max_attempts}")
        given: Any = queue
        super().__init__(given, *handlers, respect_handler_level=respect_handler_level)
        self._thread: threading.Thread | None = None
        self._max_attempts = max_attempts
        self.dead_lettered = 0

    def start(self) -> None:
        """Take the consumer role and start the thread.

        Raises:
            RuntimeError: The listener is already running.
            ValueError: The listener would discard every record, for example because it has no
                handlers, or only a `QueueHandler` for its own queue.
            TypeError: A handler has no `handle()` method, or its `emit()`, `handle()` or `flush()`
                is a coroutine function.
            ConsumerBusy: The queue already has a consumer.
            MpqueueError: The queue cannot be opened.
        """
        if self._running():
            raise RuntimeError("the listener is already started; call stop() first")
        if not self.handlers and type(self) is QueueListener:
            raise ValueError("the listener would discard every record; pass at least one handler")
        if getattr(self.handle, "__func__", None) in _STANDARD_METHODS:
            for handler in self.handlers:
                if not hasattr(handler, "handle"):
                    raise TypeError(
                        f"{handler!r} is not a log handler because it has no handle() method; "
                        "pass each handler object as a separate argument"
                    )
        for owner in (self, *self.handlers, *watch.with_targets(self.handlers)):
            for name in wrappers.WRITING_METHODS:
                if inspect.iscoroutinefunction(getattr(owner, name, None)):
                    raise AsynchronousMethod(owner, name)
        self._opened: mpqueue.Queue | None = None
        queue: Any = self.queue
        with contextlib.ExitStack() as on_failure:
            if not isinstance(queue, mpqueue.Queue):
                self._opened = queue = mpqueue.Queue(queue)
                on_failure.callback(queue.close)
            if type(self) is QueueListener and all(_discards(x, queue) for x in self.handlers):
                raise ValueError(
                    f"{queue.path}: the listener would discard every record, because none of "
                    f"{list(self.handlers)} writes outside this queue; pass a handler such as "
                    "FileHandler, or an enabled logger that has one"
                )
            self._consumer: mpqueue.Consumer = queue.consumer()
            on_failure.callback(self._consumer.close)
            self._reset_state(queue)
            self._thread = threading.Thread(target=self._monitor, name="mpqueue-log", daemon=True)
            on_failure.callback(setattr, self, "_thread", None)
            self._thread.start()
            on_failure.pop_all()

    def _reset_state(self, queue: mpqueue.Queue) -> None:
        """Initialize the attributes that a new listener thread uses.

        This includes loading the progress file, which says which handlers have already written each
        unacked record. If possible, disk space is reserved for that file.
        """
        self._process = process_key()
        monkey = sys.modules.get("gevent.monkey")
        self._is_greenlet = monkey is not None and monkey.is_module_patched("threading")
        self._stopping = threading.Event()
        # Before it stops, the listener handles the records below this sequence number.
        self._limit = 0
        self._watch = watch.Watch(self, queue.uuid)
        self._unsettled: dict[Delivery, Write] = {}
        self._progress_path = pathlib.Path(queue.path, "listener").absolute()
        # Which handlers have already written each record that was returned to the queue. The key is
        # the item's sequence number and put time.
        self._progress: dict[tuple[int, float], Write] = {}
        # The records at which the previous listener's failing handlers were stuck, by `_key()`.
        # There is one for each such handler: its oldest unwritten record. Each value is a pair: the
        # Unix time at which a listener first stopped at that record, and the queue's
        # `items_dropped` at that time.
        self._outages: dict[tuple[int, float], list[Any]] = {}
        # The items for which an attempt was counted in case a handler crashes the process.
        # _commit() undoes those counts after it has flushed the handlers.
        self._counted: list[mpqueue.Item] = []
        # A record is dead-lettered after this many crashes. The limit is one more than the queue's
        # `max_attempts`, because another record of the same batch may have caused the first crash.
        # If the queue has no `max_attempts`, there is no limit, because the process may have been
        # killed for reasons unrelated to the record.
        self._max_crashes = (queue.options.max_attempts or math.inf) + 1
        self._reported_backlog = False
        # The failing handlers whose backlogs are dead-lettered because they block a working
        # handler.
        self._overflowing: list[Output] = []
        # An earlier value of the queue's `items_dropped`, which serves as a baseline. If the
        # current count is higher, producers are dropping records. The baseline is updated when the
        # handlers in `_overflowing` recover.
        self._dropped = queue._counter_stats().items_dropped
        methods = [getattr(each, "__func__", None) for each in (self.handle, self.prepare)]
        self._is_customized = methods != _STANDARD_METHODS
        self._load_progress()
        with contextlib.suppress(OSError):
            state_file.reserve(self._progress_path, _PROGRESS_BYTES)

    def stop(self, drain: bool = True) -> None:
        """Stop the thread and release the consumer role.

        This method does nothing if the listener is not running in the calling process.

        Args:
            drain: First handle the records that were put before this call. If this is false, or a
                handler keeps failing, the remaining records stay in the queue.
        """
        if not self._running():
            self._thread = None
            return
        if drain and not self._consumer.closed:
            self._limit = self._consumer.queue._counter_stats().next_seq
        self._stopping.set()
        assert self._thread is not None
        with wrappers.logging_unlocked():
            self._thread.join()
        self._thread = None
        if self._opened is not None:
            self._opened.close()

    def _running(self) -> bool:
        return self._thread is not None and self._process == process_key()

    def enqueue_sentinel(self) -> None:
        """Ask the thread to stop after the current record. Nothing is put into the queue."""
        if self._running():
            self._stopping.set()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    # ---- The listener thread

    def _monitor(self) -> None:
        """Process records until the listener stops, then return the unacked ones to the queue.

        A queue error ends the thread and is reported by `threading.excepthook`.
        """
        with contextlib.closing(self._watch), self._consumer:
            self._consumer._supervise(0)
            # Keep the records in order across crashes only if the queue has max_attempts. Without
            # that limit, a record that always crashes the process would block all later ones
            # forever.
            if self._max_crashes < math.inf:
                self._consumer._keep_order()
            listeners[threading.get_ident()] = self._watch
            try:
                self._listen()
            finally:
                del listeners[threading.get_ident()]
                self._sync_files()  # The saved progress says that the files have the records.
                blocked = [x.backlog[0] for x in self._outputs() if x.backlog and x.reported]
                self._release_all()
                self._save_progress({_key(each.delivery.item) for each in blocked})

    def _listen(self) -> None:
        """Alternate between a batch of new records and the retries that are due."""
        read_until = wait = 0.0
        while True:
            stopping = self._stopping.is_set()
            try:
                busy = self._read_batch(wait)
            except mpqueue.Sealed:
                busy, stopping = False, stopping or not self._unsettled
                self._stopping.wait(wait)
            self._commit()
            # If a failing handler was removed, return the unfinished records to the queue so that
            # the current handlers receive them. Wait first, because the application may be about to
            # add a replacement.
            if self._watch.is_rerouted() and not self._stopping.wait(PAUSE_MAX_S):
                self._release_all()
            started, wait, count = time.monotonic(), 0.0, len(self._unsettled)
            if busy and (stopping or started < read_until):
                continue
            self._watch.prune()
            for output in [each for each in self._outputs() if each.backlog]:
                if self._limit if stopping else started >= output.retry_at:
                    self._retry(output, stopping)
            if self._limit or not stopping:
                self._limit_backlogs(busy, stopping)
            self._commit()
            if stopping and not len(self._unsettled) < BACKLOG_RECORDS <= count:
                # Stop now, with one exception. Reading pauses while BACKLOG_RECORDS records are
                # unacked. If the retries above have just ended that pause, run the loop again to
                # read the remaining records.
                return
            # Retries can be slow, as when a connection times out. Keep them from starving new
            # records by allowing as much time for reading as the retries just took.
            now = time.monotonic()
            read_until = now + (now - started)
            due = [each.retry_at - now for each in self._outputs() if each.backlog]
            wait = 0 if len(self._unsettled) < count else max(0, min([POLL_S, *due]))

    def _report_outage(self, output: Output, error: BaseException) -> None:
        """Print that a handler keeps failing, because its `handleError()` may print nothing."""
        output.reported = True
        notice = records.notice(
            logging.ERROR,
            "%s: the handler %r keeps failing with %s, so its log records stay queued until it "
            "recovers; repair or remove that handler. If its handleError() is a fallback that "
            "saves records elsewhere, move that code into emit(), because the listener retries the "
            "record whenever handleError() is called",
        )
        notice.args = self._consumer.queue.path, output.handler, type(error).__name__
        records.print_to_stderr(notice)

    def _limit_backlogs(self, busy: bool, stopping: bool) -> None:
        """Keep the backlog of a handler with an outage from blocking the other handlers.

        If the queue is full or too many records are unsettled, report that once per outage. If a
        working handler also gets no new records as a result, dead-letter records from the backlog.

        `busy` is true if the listener is still reading new records, which shows that it is not
        blocked. If `stopping` is true, the whole backlog is dead-lettered, not one batch at a time.
        """
        failed = []
        for output in (each for each in self._outputs() if each.backlog):
            # A handler has an outage in either of two cases. First, it still fails on the record at
            # which an earlier listener stopped at least _OUTAGE_S seconds ago. Second, it has
            # failed `max_attempts` times. The second rule does not apply while the listener is
            # stopping, because the retries then have no pauses, and a brief problem would count as
            # an outage.
            outage = self._outages.get(_key(output.backlog[0].delivery.item))
            if outage and output.reported and time.time() - outage[0] >= _OUTAGE_S:
                self._dropped = min(self._dropped, outage[1])
                failed.append(output)
            elif output.failures >= self._max_attempts and not stopping:
                failed.append(output)
        queue, paused = self._consumer.queue, len(self._unsettled) >= BACKLOG_RECORDS
        if not failed:
            if self._overflowing:
                self._dropped = queue._counter_stats().items_dropped
            self._reported_backlog, self._overflowing = False, []
        elif not busy and (paused or queue.full() or queue._producer_blocked()):
            if not self._reported_backlog:
                self._reported_backlog = True
                self._report(
                    f"{queue.path}: the backlog of the failed handler {failed[0].handler!r} is "
                    "full. If the backlog blocks other handlers, its log records are "
                    "dead-lettered until the failed handler recovers. Repair that handler, then "
                    f"see `mpqueue dead show {queue.path}`"
                )
            if (
                paused
                or queue._producer_blocked()
                or queue._counter_stats().items_dropped > self._dropped
            ):
                newest = islice(reversed(self._unsettled.values()), BATCH_RECORDS)
                if any(write.reached_destination() for write in newest):
                    self._overflowing = failed
        if failed == self._overflowing and not self._watch.root.backlog:
            for output in failed:
                self._dead_letter_backlog(
                    output, len(output.backlog) if stopping else BATCH_RECORDS
                )

    def _dead_letter_backlog(self, output: Output, limit: int) -> None:
        """Dead-letter up to `limit` records of a handler's backlog, but keep the oldest one.

        Stop early if a record cannot be moved, for example because the dead-letter queue is full.
        """
        # Keep the oldest record, because retrying it shows when the handler has recovered.
        for write in list(islice(output.backlog, 1, limit + 1)):
            # If another handler still has to write the record, or the record is one of the
            # listener's own messages, only mark this write as failed. _settle() does the rest.
            if write.delivery.item is None or write.delivery.pending > 1:
                output.finish(write, HandlerOutage())
            elif not self._dead_letter(write.delivery, HandlerOutage()):
                return
            output.backlog.remove(write)

    def _outputs(self) -> list[Output]:
        return [self._watch.root, *self._watch.outputs.values()]

    def _read_batch(self, wait: float) -> bool:
        """Pass a batch of records to the handlers, and return whether there were any.

        Wait up to `wait` seconds for the first record, and do not wait for the others. Finished
        records may be acked during the batch. If corrupt data was skipped, report that to the
        handlers and return True. Read nothing while BACKLOG_RECORDS records are unsettled.
        """
        deadline = 0.0
        self._watch.unsynced.is_durable = self._consumer.queue.options.durability != "none"
        for _ in range(BATCH_RECORDS):
            if self._is_greenlet:  # A busy listener never waits, so let the other greenlets run.
                time.sleep(0)
            if len(self._unsettled) >= BACKLOG_RECORDS:
                self._stopping.wait(wait)
                break
            # While stopping, wait briefly if records from before the stop() call remain, because a
            # producer may not have finished putting one of them.
            if not deadline and self._stopping.is_set():
                wait = POLL_S if self._consumer.queue._counter_stats().floor < self._limit else 0
            try:
                item = self._consumer.reserve(wait)
            except mpqueue.Corrupt as error:
                self._report(f"log records were lost: {error}")
                return True
            if item is None:
                break
            if item.seq >= self._limit if self._stopping.is_set() else self._watch.is_rerouted():
                item._unreserve()
                break
            deadline, wait = deadline or time.monotonic() + BATCH_S, 0
            # After a crash, process each affected record alone to find out which one is the cause.
            if item.attempts > 1:
                self._commit()
            self._dispatch(item)
            if item.attempts > 1:
                self._commit()
            # Ack after each record, so that a crash repeats fewer records. If each ack would
            # have to wait for the disk, ack only after the batch.
            if not (self._watch.unsynced.pending or self._consumer._acks_wait()):
                self._settle()
            if time.monotonic() >= deadline:
                break
        return bool(deadline)

    def _dispatch(self, item: mpqueue.Item) -> None:
        delivery = Delivery(item, None)
        write = self._unsettled[delivery] = Write("", delivery)
        if self._progress and (saved := self._progress.pop(_key(item), None)):
            write.earlier = saved.earlier
        try:
            if item.attempts > self._max_crashes:
                raise ListenerCrash(f"the process died in each of {item.attempts - 1} attempts")
            item._count_attempt()
            self._counted.append(item)
            delivery.record = write.record = records.from_item(item)
        except (mpqueue.CodecError, ListenerCrash) as error:
            require_key(self._consumer.queue, item.body)
            if not self._dead_letter(delivery, error):
                self._release(delivery, _NO_SPACE_RETRY_S)
        else:
            if self._is_customized or write.earlier or self._watch.root.backlog:
                self._watch.root.add(write)
            else:
                self._watch.fan_out(write, self.handlers, self.respect_handler_level)

    def _report(self, text: str) -> None:
        """Pass an error message to the handlers."""
        delivery = Delivery(None, records.notice(logging.ERROR, text))
        write = self._unsettled[delivery] = Write("", delivery, delivery.record)
        self._watch.root.add(write)

    def _commit(self) -> None:
        """Flush the handlers, and ack or dead-letter the finished records."""
        while (outputs := [x for x in self._outputs() if x.unflushed]) or self._watch.finished:
            for output in outputs:
                output.flush()
            self._settle()
        self._sync_files()  # Even if no record is finished, one handler may have written some.
        while self._counted:
            if not (item := self._counted.pop()).settled:
                item._refund_attempt()

    def _settle(self) -> None:
        """Ack or dead-letter the records that no handler still has to write.

        A record that cannot be dead-lettered returns to the queue with a delay.
        """
        self._sync_files()
        finished, self._watch.finished, items = self._watch.finished, [], []
        for delivery in finished:
            if delivery.error is None:
                del self._unsettled[delivery]
                if delivery.item is not None:
                    items.append(delivery.item)
            elif delivery.item is None:
                self._release(delivery)
            elif not self._dead_letter(delivery, delivery.error):
                # The dead-letter queue may lack space. Retry later, when acks may have freed some.
                self._release(delivery, _NO_SPACE_RETRY_S)
        self._consumer.ack_many(items)

    def _retry(self, output: Output, stopping: bool) -> None:
        """Retry the records in one handler's backlog, oldest first.

        Give up on an unwritable record after `max_attempts` attempts, or sooner if the listener is
        `stopping`. Return before the backlog is empty in two cases:

        - The handler may have an outage. `output.retry_at` is then the time of its next retry.
        - BATCH_S seconds have passed, and the listener is not `stopping`.

        Raise AsynchronousMethod, which ends the listener's thread, if the handler returns a
        coroutine.
        """
        deadline = time.monotonic() + BATCH_S
        while output.backlog or not output.flush():
            write = output.backlog[0]
            # Flush a record alone if it is being retried, so that an error identifies the record
            # that caused it.
            alone = write.repeated
            if (alone or len(output.unflushed) >= BATCH_RECORDS) and not output.flush():
                continue
            if output is self._watch.root and write.delivery.item is not None:
                # Decode the record again, because prepare() may have modified it.
                write.record = records.from_item(write.delivery.item)
            if not output.attempt(output.backlog.popleft(), alone):
                if not alone:
                    continue
                if isinstance(error := output.errors[0], AsynchronousMethod):
                    raise error
                output.failures += 1
                exhausted = stopping or output.failures + 1 >= self._max_attempts
                # A record without an item is one of the listener's own error messages. Give up on
                # it at once, which makes _settle() print it to stderr.
                if write.delivery.item is None:
                    output.finish(output.backlog.popleft(), error)
                elif _is_caused_by_record(error, output, write.record):
                    if not exhausted:
                        continue
                    output.finish(output.backlog.popleft(), error)
                elif not (exhausted and _resolve(output, error)):
                    if exhausted and not output.reported:
                        self._report_outage(output, error)
                    output.retry_at = time.monotonic() + _pause(output.failures)
                    return
            output.failures, output.reported = 0, False
            if not stopping and time.monotonic() >= deadline:
                return

    def _dead_letter(self, delivery: Delivery, error: BaseException) -> bool:
        """Dead-letter a record and report that. Return False if the move fails."""
        # The error text is omitted because it may quote the record.
        reason = f"cannot be logged: {type(error).__name__}"
        try:
            delivery.item.dead_letter(reason)
        except mpqueue.MpqueueError, OSError:
            return False
        del self._unsettled[delivery]
        self.dead_lettered += 1
        # Do not report each record of a handler's outage. _limit_backlogs() has reported it once.
        if isinstance(error, HandlerOutage):
            return True
        cause = text if len(text := str(error)) <= 200 else f"{text[:200]}..."
        self._report(
            f"log record {delivery.item.id} {reason}: {cause}; it was dead-lettered, "
            f"see `mpqueue dead show {self._consumer.queue.path}`"
        )
        return True

    def _release(self, delivery: Delivery, delay: float = 0) -> None:
        """Return a record to the queue, and remember which handlers have already written it.

        The listener's own error messages are not queued, so they are printed to stderr instead.
        """
        write, item = self._unsettled.pop(delivery), delivery.item
        if item is not None:
            self._progress[_key(item)] = Write.load(write.dump())
            item._unreserve(delay)
        else:
            records.print_to_stderr(delivery.record)

    def _release_all(self) -> None:
        for delivery in reversed(list(self._unsettled)):
            self._release(delivery)
        self._watch.reset()

    def _sync_files(self) -> None:
        try:
            self._watch.unsynced.sync()
        except OSError as error:
            self._repeat_unsynced(error)

    def _repeat_unsynced(self, error: OSError) -> None:
        """After a failed sync, pass the unacked records again to handlers that may write files."""
        text = f"cannot sync a log file, so its latest records will be written again: {error}"
        records.print_to_stderr(records.notice(logging.ERROR, text))
        for write in self._unsettled.values():
            write.undo(self._watch.file_writers)
        self._release_all()
        self._watch.finished.clear()
        if self._stopping.wait(PAUSE_MAX_S):
            self._limit = 0  # Leave the records to the next listener.

    def _load_progress(self) -> None:
        """Read which handlers had written each unacked record when the previous listener stopped.

        If the file cannot be read, every handler receives those records again.
        """
        with contextlib.suppress(ValueError):
            for seq, at, saved, *outage in state_file.load(self._progress_path):
                self._progress[seq, at] = Write.load(saved)
                if outage:
                    self._outages[seq, at] = outage

    def _save_progress(self, blocked: set[tuple[int, float]]) -> None:
        """Save which handlers have written each unacked record, for the next listener.

        `blocked` identifies the records at which handlers with an outage are stuck. It has the
        `_key()` of the oldest record in each such handler's backlog.
        """
        with contextlib.suppress(mpqueue.MpqueueError, OSError):
            stats = self._consumer.queue._counter_stats()
            outages = {key: [time.time(), stats.items_dropped] for key in blocked} | self._outages
            rows = [
                [*key, write.dump(), *outages.get(key, ())]
                for key, write in self._progress.items()
                if key[0] >= stats.floor
            ]
            # Overwrite the file even if there are no rows. Deleting it would free its reserved
            # space, and the disk may be full when the next listener starts.
            state_file.save(self._progress_path, rows)

    def handle(self, record: logging.LogRecord) -> None:
        """Pass a record to each handler.

        An exception from a handler is passed to that handler's `handleError`.

        Args:
            record: A record that was read from the queue.
        """
        prepared = self.prepare(record)
        if prepared is not record and (output := current()) and output.handler is self:
            output.write.record = prepared
        record = prepared
        for handler in self.handlers:
            if self.respect_handler_level and record.levelno < getattr(handler, "level", 0):
                continue
            receiver: object = handler  # Loggers and other objects are also accepted.
            if isinstance(receiver, logging.Handler):
                receiver.handle(record)
            else:
                wrappers.watched_handle(receiver)(record)


_STANDARD_METHODS = [QueueListener.handle, QueueListener.prepare]


def _key(item: mpqueue.Item | None) -> tuple[int, float]:
    """Return a key that identifies a record across restarts, or (0, 0) if it has no item."""
    return (0, 0) if item is None else (item.seq, item.enqueued_at)


def _pause(failures: int) -> float:
    return random.uniform(0, min(PAUSE_S * 2 ** min(failures, 30), PAUSE_MAX_S))


def _is_caused_by_record(error: BaseException, output: Output, record: Any) -> bool:
    """Return whether the record cannot be formatted or encoded, or is too long."""
    # Blame `record` for these errors only if the handler is not flushed in batches. Otherwise, an
    # earlier record in the handler's buffer may have caused them.
    if output.policy != "batch" and (
        isinstance(error, UnicodeEncodeError)
        or (isinstance(error, OSError) and error.errno == errno.EMSGSIZE)
        or (isinstance(error, AttributeError) and isinstance(error.obj, logging.LogRecord))
    ):
        return True
    try:
        output.handler.format(copy.copy(record))
    except Exception as repeated:
        return repr(repeated) == repr(error) and not isinstance(error, OSError)
    return False


def _is_connection_error(error: BaseException) -> bool:
    return (isinstance(error, OSError) and not error.filename) or any(
        base.__name__ in _OUTAGE_NAMES for base in type(error).__mro__
    )


def _resolve(output: Output, error: BaseException) -> bool:
    """Try to finish the oldest record in a handler's backlog, which keeps failing with `error`.

    Test whether the handler can write other records. If it cannot, or its rollover fails, the
    handler has an outage, so return False. Otherwise, retry the record, give up on it if it still
    fails, and return True. After a connection error, the test and the retry are run up to three
    times, because an unreliable connection can fail by chance.
    """
    rounds, attempts = (3, 3) if _is_connection_error(error) else (1, _TEST_ATTEMPTS)
    for _ in range(rounds):
        if not _is_available(output, error):
            return False
        if any(output.attempt(output.backlog.popleft(), alone=True) for _ in range(attempts)):
            return True
        if files.is_rollover_error(output.errors[0]):
            return False
    output.finish(output.backlog.popleft(), error)
    return True


def _is_available(output: Output, error: BaseException) -> bool:
    """Return whether a handler that keeps failing on one record can write a different one.

    First try a test message that has the record's attributes. A working handler may reject that
    message too, if an attribute caused the failure. So also try up to two later records, unless
    `error` indicates a failed connection.

    If `error` indicates a full disk, a full queue or a failed rollover, return False at once. The
    short test message might still fit, and the original record would then wrongly be blamed.

    The test really writes to the handler. A later record that it writes is removed from the
    backlog.
    """
    if files.is_rollover_error(error):
        return False
    if isinstance(error, Full) or (isinstance(error, OSError) and error.errno in _DISK_FULL):
        return False
    backlog, first = output.backlog, output.backlog[0]
    if isinstance(probe := copy.copy(first.record), logging.LogRecord):
        probe.msg = probe.message = f"mpqueue is retrying log record {first.delivery.item.id}"
        probe.args = probe.exc_text = probe.stack_info = None
        # Empty the test message's large attributes, because a server may have rejected the original
        # record for its size.
        for name, value in list(vars(probe).items()):
            if isinstance(value, str | list | dict) and len(str(value)) > _PROBE_ATTRIBUTE_MAX:
                setattr(probe, name, type(value)())
        write = Write("", first.delivery, probe)
        write.accepted, write.filtered, write.repeated = first.accepted, first.filtered, True
        if output.attempt(write, alone=True):
            return True
        backlog.popleft()
    if _is_connection_error(error):
        return False
    later = list(backlog)[1:]
    if not isinstance(error, LookupError | TypeError | ValueError | OSError):
        # Do not test with a record of a lower level. The handler's emit() may ignore it, and so
        # appear to succeed during an outage.
        later = [x for x in later if x.delivery.record.levelno >= first.delivery.record.levelno]
    for write in later[:1] + random.sample(later[1:], len(later) > 1):
        del backlog[index := backlog.index(write)]
        if not output.attempt(write, alone=True):
            backlog.insert(index, backlog.popleft())
        elif write.accepted or not first.accepted:
            return True
    return False


def _discards(target: Any, queue: mpqueue.Queue) -> bool:
    """Return whether a handler or logger would only drop records or put them back into `queue`."""
    if type(target) in (logging.Logger, logging.RootLogger):
        if target.disabled:
            return True
        handlers = watch.handlers_of(target)
        # A logger without handlers does not count, because it may get some after start(). The
        # records stay queued until then.
        return bool(handlers) and all(_discards(each, queue) for each in handlers)
    own: object = isinstance(target, logging.handlers.QueueHandler) and target.queue
    return isinstance(own, mpqueue.Queue) and own.uuid == queue.uuid
