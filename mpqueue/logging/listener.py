"""A listener thread that passes queued records to handlers and acks them once they are written.

A record is acked when every handler has accepted it and flushed without an error. Handlers swallow
errors in `handleError`, so the `watch` module detects them. A record that fails stays reserved and
is retried on the handlers that failed. This preserves the order, and an outage does not count
toward the queue's `max_attempts`. During an outage, the other handlers receive the later records,
which stay reserved in a backlog until the failed handlers have written them too.

Records are flushed and acked in batches if a handler buffers them or an ack waits for the disk. A
batch ends when it is full, is BATCH_S old or has a failed record. It also ends when no record is
ready, so it never waits for more records. After a failure, the records that are not known to be
flushed are retried one at a time.
"""

from __future__ import annotations

import contextlib
import errno
import inspect
import logging
import logging.handlers
import os
import random
import sys
import threading
import time
from collections import deque
from collections.abc import Container
from queue import Full
from typing import Any, Self

import mpqueue
from mpqueue._core.queue import Path
from mpqueue._util.backoff import Backoff
from mpqueue.codecs.registry import require_key
from mpqueue.logging import record as records
from mpqueue.logging import watch

POLL_S = 0.1  # How often an idle listener checks for a stop request.
PAUSE_S = 0.1  # The first retry delay, which doubles up to PAUSE_MAX_S.
PAUSE_MAX_S = 5.0
BATCH_RECORDS = 256
BATCH_S = 0.05
BACKLOG_RECORDS = 30_000
_NO_HANDLERS: frozenset[int] = frozenset()
_NO_SPACE_RETRY_S = 10.0
_LEASE_S = 86_400.0
_DISK_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
# The names of exception classes that suggest an outage. They are matched by name because each
# database driver (PEP 249) and network client defines its own classes.
_OUTAGE_NAMES = ("OperationalError", "InterfaceError", "ConnectionError", "TimeoutError")


class QueueListener(logging.handlers.QueueListener):
    """Consume a queue and pass its log records to handlers, in order.

    Stopping the listener does not affect producers, and remaining records stay in the queue.
    Delivery is at least once, because a crash between a write and its ack repeats the record. Use
    `mpqueue logd` to write each record exactly once. A handler that defines its own `flush()` is
    flushed once for a batch of up to 256 records, and receives them again if it fails. The standard
    handlers, including `MemoryHandler`, are flushed after each record.

    During an outage, such as a full disk or a lost connection, a record is retried indefinitely.
    A record that is itself unwritable, for example because it is too long or lacks a field of the
    format, is dead-lettered after `max_attempts` attempts and reported to the handlers. If an
    item is not a log record, the handlers instead receive an ERROR record from the logger
    `mpqueue.logging` that quotes its body.

    Args:
        queue: An open queue, or a path that `start()` opens and `stop()` closes.
        *handlers: The handlers or loggers that receive the records. If one passes a record on to
            other handlers, the record is acked only after those have written it.
        respect_handler_level: Skip a handler for records below its level.
        max_attempts: The number of attempts before an unwritable record is dead-lettered. While the
            listener is stopping, a record may be dead-lettered after one attempt.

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
            ValueError: The listener has no handlers, so it would discard every record.
            TypeError: A handler's `emit()`, `handle()` or `flush()` is a coroutine function.
            ConsumerBusy: The queue already has a consumer.
            MpqueueError: The queue cannot be opened.
        """
        if self._running():
            raise RuntimeError("the listener is already started; call stop() first")
        if not self.handlers and type(self) is QueueListener:
            raise ValueError("the listener would discard every record; pass at least one handler")
        for owner in (self, *self.handlers, *watch.with_targets(self.handlers)):
            for name in watch.WRITING_METHODS:
                if inspect.iscoroutinefunction(getattr(owner, name, None)):
                    raise watch.AsynchronousMethod(owner, name)
        self._opened: mpqueue.Queue | None = None
        queue: Any = self.queue
        if not isinstance(queue, mpqueue.Queue):
            self._opened = queue = mpqueue.Queue(queue)
        try:
            self._consumer: mpqueue.Consumer = queue.consumer()
        except BaseException:
            if self._opened is not None:
                self._opened.close()
            raise
        self._pid = os.getpid()
        monkey = sys.modules.get("gevent.monkey")
        self._is_greenlet = monkey is not None and monkey.is_module_patched("threading")
        self._stopping = threading.Event()
        self._limit = 0  # Sequence numbers below this are handled before stopping.
        self._watch = watch.Watch()
        # The unacked items of the current batch, each with the outcome of its first write attempt.
        self._batch: list[tuple[mpqueue.Item, watch.Attempt]] = []
        # The records to retry, oldest first, each with the handlers that have written it.
        self._backlog = deque[tuple[mpqueue.Item, frozenset[int]]]()
        self._behind: set[int] = set()  # The handlers that must write the backlog first.
        self._commit_at = 0.0
        self._acks_wait = queue.options.durability == "sync"
        self._previous_failed = False
        self._thread = threading.Thread(target=self._monitor, name="mpqueue-log", daemon=True)
        self._thread.start()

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
            self._limit = self._consumer.queue.stats().next_seq
        self._stopping.set()
        assert self._thread is not None
        self._thread.join()
        self._thread = None
        if self._opened is not None:
            self._opened.close()

    def _running(self) -> bool:
        return self._thread is not None and self._pid == os.getpid()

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
            watch.listeners[threading.get_ident()] = self._consumer.queue.uuid, self._batch
            try:
                while self._step():
                    pass
            finally:
                del watch.listeners[threading.get_ident()]
                self._release_batch()

    def _step(self) -> bool:
        """Process the next record, or flush and ack the current batch if no record is ready.

        Records lost to corruption are reported to the handlers. Return False if the thread must
        stop.
        """
        stopping = self._stopping.is_set()
        if self._is_greenlet:  # A busy listener never waits, so let the other greenlets run.
            time.sleep(0)
        try:
            item = self._consumer.reserve(0)
            if item is None and self._batch:
                return self._commit()
            if item is None and (not stopping or self._consumer.queue.stats().floor < self._limit):
                item = self._consumer.reserve(POLL_S)
        except mpqueue.Sealed:
            return False
        except mpqueue.Corrupt as error:
            proceed = self._commit()
            self._emit(records.notice(logging.ERROR, f"log records were lost: {error}"))
            return proceed
        if item is None:
            return not stopping
        if stopping and item.seq >= self._limit:
            item._unreserve()
            self._commit()
            return False
        return self._add(item)

    def _add(self, item: mpqueue.Item) -> bool:
        """Pass a record to the handlers, and then ack it or add it to the current batch.

        The batch is flushed and acked if it is full, is old enough, or contains a failed record.
        Return False if the thread must stop.
        """
        try:
            item.extend_lease(_LEASE_S)
            attempt = self._write(item, _NO_HANDLERS, True)
            if not (attempt.errors or attempt.buffered or self._batch or self._acks_wait):
                # Ack at once, because batching would save no time and a crash would repeat more
                # records.
                item.ack()
                self._previous_failed = False
                return True
        except mpqueue.StaleItem:  # The lease expired, so the record is redelivered.
            return True
        except BaseException:
            item._unreserve()
            raise
        now = time.monotonic()
        if not self._batch:
            self._commit_at = now + BATCH_S
        self._batch.append((item, attempt))
        if attempt.errors or len(self._batch) >= BATCH_RECORDS or now >= self._commit_at:
            return self._commit()
        return True

    def _commit(self) -> bool:
        """Flush the handlers, ack the written records of the batch, and retry the others.

        Return False if the thread must stop.
        """
        if not self._batch:
            return True
        flushed = watch.flush([attempt for _, attempt in self._batch])
        complete, first_attempts = [], dict(self._batch)
        for item, attempt in self._batch:
            if attempt.errors or not flushed.issuperset(attempt.buffered):
                written = attempt.written | flushed.intersection(attempt.buffered)
                self._backlog.append((item, written))
                self._behind.update(attempt.sources, attempt.buffered.keys() - flushed)
            else:
                complete.append(item)
                self._previous_failed = False
        with contextlib.suppress(mpqueue.StaleItem):
            self._consumer.ack_many(complete)
        while self._backlog:
            item, written = self._backlog[0]
            if self._stopping.is_set() and item.seq >= self._limit and item not in first_attempts:
                return False
            with contextlib.suppress(mpqueue.StaleItem):
                if not self._retry(item, written, first_attempts.get(item) or watch.Attempt()):
                    return False
            self._backlog.popleft()
        self._release_batch()
        return True

    def _release_batch(self) -> None:
        """Empty the batch and the backlog, returning their unacked records to the queue."""
        self._behind.clear()
        while self._backlog:
            self._backlog.pop()[0]._unreserve()
        while self._batch:
            self._batch.pop()[0]._unreserve()

    def _retry(self, item: mpqueue.Item, written: frozenset[int], attempt: watch.Attempt) -> bool:
        """Retry a record until it is written and acked, or is given up as unwritable.

        An unwritable record is dead-lettered. `written` holds the id() of each handler that already
        wrote the record and is skipped. `attempt` is the first attempt. If it has no errors, the
        record is written again at once. Return False if the listener must stop first.
        """
        attempts, errors = 0, attempt.errors
        backoff = Backoff(PAUSE_S, PAUSE_MAX_S)
        while True:
            item.extend_lease(_LEASE_S)
            attempts += 1
            if attempts > 1 or not errors:
                attempt = self._write(item, written)
                errors, written = attempt.errors, attempt.written
            stopping = self._stopping.is_set()
            # While the listener is stopping, a record can be dead-lettered after one attempt, but
            # not if the previous record failed too. Consecutive failures suggest an outage, which
            # would otherwise turn the whole backlog into dead letters.
            exhausted = not self._previous_failed if stopping else attempts >= self._max_attempts
            if errors and exhausted and not self._is_outage(item, errors, written):
                if any(map(_may_be_outage, errors)):  # Retry, in case an outage has just ended.
                    attempt = self._write(item, written)
                    errors, written = attempt.errors, attempt.written
                if errors and self._dead_letter(item, errors[0]):
                    return True
            if not errors:
                item.ack()
                self._previous_failed = False
                return True
            if stopping:
                return False
            # Waiting cannot repair a record. It can help if dead-lettering the record has failed.
            if exhausted or not all(_is_caused_by_record(error, attempt) for error in errors):
                retry_at = time.monotonic() + backoff.next()
                if exhausted and attempt.sources and (written or len(self.handlers) > 1):
                    self._behind.update(attempt.sources)
                    self._write_ahead(retry_at)
                self._stopping.wait(retry_at - time.monotonic())

    def _write_ahead(self, deadline: float) -> None:
        """Pass later records to the working handlers until `deadline`, and extend the backlog."""
        for held, _ in self._backlog:
            with contextlib.suppress(mpqueue.StaleItem):
                held.extend_lease(_LEASE_S)
        while len(self._backlog) < BACKLOG_RECORDS and not self._stopping.is_set():
            if self._is_greenlet:
                time.sleep(0)
            if (left := deadline - time.monotonic()) <= 0:
                return
            try:
                if (item := self._consumer.reserve(min(left, POLL_S))) is None:
                    continue
                self._backlog.append((item, _NO_HANDLERS))
                item.extend_lease(_LEASE_S)
                attempt = self._write(item, _NO_HANDLERS, blocked=self._behind)
                self._backlog[-1] = item, attempt.written
                if not attempt.errors:  # For example, its level is too low for the failed handler.
                    self._backlog.pop()
                    item.ack()
                elif any(map(_may_be_outage, attempt.errors)):
                    self._behind.update(attempt.sources)
            except mpqueue.Corrupt as error:
                self._emit(records.notice(logging.ERROR, f"log records were lost: {error}"))
            except (mpqueue.Sealed, mpqueue.StaleItem):
                return

    def _write(
        self,
        item: mpqueue.Item,
        written: frozenset[int],
        batch: bool = False,
        blocked: Container[int] = (),
    ) -> watch.Attempt:
        """Pass an item's record to the handlers whose id() is not in `written`.

        Return the outcome, including any errors. If `batch` is true, handlers that buffer records
        are not flushed, so the caller must flush them. The handlers in `blocked` count as failed.
        """
        attempt = watch.Attempt(written, batch)
        attempt.blocked = blocked
        try:
            record = records.from_item(item)
        except mpqueue.CodecError as error:
            require_key(self._consumer.queue, item.body)
            attempt.errors.append(error)
        else:
            self._watch.run(self, record, attempt)
        return attempt

    def _is_outage(
        self, item: mpqueue.Item, errors: list[BaseException], written: frozenset[int]
    ) -> bool:
        """Return whether the errors come from an unavailable destination, not from this record.

        A full disk or queue always counts as an outage. Other errors can be ambiguous: OSError is
        raised both if a server is unreachable and if it rejects one record. To tell these apart,
        send a short test message to the failing handlers. If that fails too, it is an outage.
        A handler may choose its file by the record's attributes, so after a file error, repeat the
        test with the attributes of a later record.
        """
        if not any(map(_may_be_outage, errors)):
            return False
        if any(map(_is_out_of_space, errors)):
            return True
        same = self._probe(item, item, written)
        if not any(map(_may_be_outage, same.errors)):
            return False
        if not all(getattr(error, "filename", None) for error in same.errors):
            return True
        later = []
        try:
            later = self._consumer.reserve_many(BATCH_RECORDS, timeout=0)
            if models := later + [each for each, _ in self._backlog if each is not item]:
                other = self._probe(item, random.choice(models), written)
                return bool(other.errors) or other.filtered or other.written.isdisjoint(same.failed)
        except (mpqueue.Corrupt, mpqueue.CodecError) as error:
            self._emit(records.notice(logging.ERROR, f"log records are unreadable: {error}"))
        finally:
            for each in reversed(later):
                each._unreserve()
        return True

    def _probe(
        self, item: mpqueue.Item, model: mpqueue.Item, written: frozenset[int]
    ) -> watch.Attempt:
        """Write a test message about `item` that has the attributes of the record in `model`."""
        probe = records.from_item(model)
        probe.msg = probe.message = f"mpqueue is retrying log record {item.id}"
        probe.exc_text = probe.stack_info = None
        self._watch.run(self, probe, attempt := watch.Attempt(written))
        return attempt

    def _dead_letter(self, item: mpqueue.Item, error: BaseException) -> bool:
        """Dead-letter a record, and report that to the handlers.

        If there is no space for the dead letter, return the record to the queue with a delay
        instead. Return False if the move fails for another reason, which leaves the record in
        flight.
        """
        # The error text is omitted because it may quote the record.
        reason = f"cannot be logged: {type(error).__name__}"
        try:
            item.dead_letter(reason)
        except (mpqueue.Full, mpqueue.NoSpace):
            # There is no space for the dead letter. Continue with the later records, because acking
            # them may free some.
            item._unreserve(_NO_SPACE_RETRY_S)
            self._previous_failed = True
            return True
        except (mpqueue.MpqueueError, OSError):
            return False
        self.dead_lettered += 1
        self._previous_failed = True
        text = (
            f"log record {item.id} {reason}: {str(error)[:200]}; it was dead-lettered, see "
            f"`mpqueue dead show {self._consumer.queue.path}`"
        )
        notice = records.notice(logging.ERROR, text)
        if self._emit(notice) and logging.lastResort is not None:
            logging.lastResort.handle(notice)
        return True

    def _emit(self, record: logging.LogRecord) -> list[BaseException]:
        """Pass a record to the handlers, and return the errors."""
        attempt = watch.Attempt()
        self._watch.run(self, record, attempt)
        return attempt.errors

    def handle(self, record: logging.LogRecord) -> None:
        """Pass a record to each handler that has not yet written it.

        Each handler is flushed now, or at the end of the batch if it defines its own `flush()`. An
        exception from a handler is passed to that handler's `handleError`.

        Args:
            record: A record that was read from the queue.
        """
        if (prepared := self.prepare(record)) is not record:
            watch.replace_record(record := prepared)
        for handler in self.handlers:
            if self.respect_handler_level and record.levelno < getattr(handler, "level", 0):
                continue
            receiver: object = handler  # Loggers and other objects are also accepted.
            if isinstance(receiver, logging.Handler):
                receiver.handle(record)
            else:
                watch.write(receiver, record)


def _is_out_of_space(error: BaseException) -> bool:
    return isinstance(error, Full) or (isinstance(error, OSError) and error.errno in _DISK_FULL)


def _is_caused_by_record(error: BaseException, attempt: watch.Attempt) -> bool:
    """Return whether the record cannot be decoded, formatted or encoded, or is too long.

    Other errors keep their backoff, because they may come from an unrecognized outage.
    """
    return not _may_be_outage(error) and (
        error in attempt.format_errors
        or isinstance(error, UnicodeEncodeError | mpqueue.CodecError)
        or (isinstance(error, OSError) and error.errno == errno.EMSGSIZE)
        or (isinstance(error, AttributeError) and isinstance(error.obj, logging.LogRecord))
    )


def _may_be_outage(error: BaseException) -> bool:
    if isinstance(error, Full):
        return True
    if isinstance(error, OSError):
        return error.errno != errno.EMSGSIZE
    return any(base.__name__ in _OUTAGE_NAMES for base in type(error).__mro__)
