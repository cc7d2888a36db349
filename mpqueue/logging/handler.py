"""A logging handler that puts records into a queue.

As in the standard library, a log call propagates only exceptions such as KeyboardInterrupt. The
handler's lock is not held during a put. The records of several threads can therefore share one
flush, and a thread that waits for space does not extend the timeouts of the others.
"""

import contextlib
import copy
import logging
import logging.handlers
import math
import threading
import time
from typing import Any, cast

import mpqueue
from mpqueue._core.queue import Path
from mpqueue._core.stdlib_compat import PUT_WARNING
from mpqueue._native import process_key
from mpqueue._util.plural import count
from mpqueue.codecs.registry import decode_body
from mpqueue.logging import record as records
from mpqueue.logging.listener import QueueListener
from mpqueue.logging.output import (
    current,
    current_record,
    listeners,
)

_NOTICE_INTERVAL_S = 60.0
_NOTICE_BYTES = 4096  # Ample space for a warning about dropped records.


class QueueHandler(logging.handlers.QueueHandler):
    """Put each log record into a queue as JSON.

    If a record cannot be put, it is dropped and counted in `dropped`. If it did not fit, it is also
    counted in the queue's `items_dropped`. The handler later puts a WARNING from the
    `mpqueue.logging` logger that reports the count and the causes. It does so at most once a
    minute, or sooner if the queue is empty. Failures are also passed to `handleError`. While the
    queue is full, only the first drop is passed on, until the next such warning has been put.

    The handler works in threads, signal handlers and forked children. Unlike the standard handlers,
    it lets several threads run `emit()` at once, so a subclass must protect its own state.
    Durability follows the queue's policy. Under "sync" and "group" each log call waits for the
    disk, so "interval" suits most logs better.

    Args:
        queue: An open queue, which the caller must close, or the path of a queue to open or create.
        timeout: Seconds that a log call waits for free space, or None to wait indefinitely.
            The queue's own listener never waits, because only it can free the space.
        **options: Arguments for `mpqueue.Queue`. They are allowed only with a path.

    Raises:
        TypeError: Options were given with an open queue.
        ValueError: `timeout` is negative, or the queue's codec cannot store bytes.
        MpqueueError: The queue cannot be opened.

    Example:
        ::

            handler = mpqueue.logging.QueueHandler("spool", durability="interval")
            logging.getLogger().addHandler(handler)
    """

    lock: Any
    queue: Any
    """The `mpqueue.Queue` that receives the records."""
    dropped: int
    """The number of records that this handler has dropped. It restarts at 0 in a forked child."""

    def __init__(
        self, queue: mpqueue.Queue | Path, *, timeout: float | None = 0.0, **options: Any
    ) -> None:
        if timeout is not None and not timeout >= 0:
            raise ValueError(f"timeout must be at least 0 seconds or None, not {timeout}")
        self._path: Path | None = None
        opened: Any = queue
        if not isinstance(queue, mpqueue.Queue):
            self._path = queue
            opened = mpqueue.Queue(queue, **options)
        elif options:
            raise TypeError(
                f"cannot apply queue options ({', '.join(options)}) to an open queue; pass the "
                "queue's path, or omit the options"
            )
        if not _preserves_bytes(opened):
            codec = opened.options.codec
            if self._path is not None:
                opened.close()
            raise ValueError(
                f"{opened.path}: log records are put as bytes, which the codec {codec!r} does not "
                "preserve; use a queue with the default codec, or Aes('bytes', ...) for encryption"
            )
        super().__init__(opened)
        self.__listener: logging.handlers.QueueListener | None = None
        self._timeout = float("inf") if timeout is None else timeout
        self._process = process_key()
        self.dropped = self._unreported_drops = 0
        self._causes: dict[type, str] = {}  # A description of each kind of unreported failure.
        # The monotonic time until which "records were dropped" warnings are rate-limited.
        self._notice_at = 0.0

    @property
    def listener(self) -> logging.handlers.QueueListener | None:
        """The listener that `dictConfig()` has created for this handler, or None."""
        return self.__listener

    @listener.setter
    def listener(self, value: logging.handlers.QueueListener | None) -> None:
        # By default, dictConfig() creates the standard listener. That class cannot decode the
        # records, and would ack them without writing them. Convert the object instead of replacing
        # it, because the caller may start or stop it through another reference.
        given: Any = value
        is_standard = type(value) is logging.handlers.QueueListener
        if is_standard and given.queue is self.queue and given._thread is None:
            given.__class__ = QueueListener
            given.__init__(
                given.queue, *given.handlers, respect_handler_level=given.respect_handler_level
            )
        self.__listener = value

    def handle(self, record: logging.LogRecord) -> Any:
        """Filter and emit a record, without holding the handler's lock.

        Args:
            record: The record to put.

        Returns:
            A true value if the record passed the filters.
        """
        if passed := self.filter(record):
            self.emit(passed if isinstance(passed, logging.LogRecord) else record)
        return passed

    def emit(self, record: logging.LogRecord) -> None:
        """Put a record, and wait until it is as durable as the queue's policy requires.

        A failure is passed to `handleError` instead of being raised.

        Args:
            record: The record to put.
        """
        cause = None
        try:
            if self._process != process_key():
                self._after_fork()
            if record.msg is PUT_WARNING and self.queue.path in (record.args or ()):
                # This is mpqueue's warning that a put into this very queue is waiting for space.
                # Print it, because the queue has no space for the warning either.
                records.print_to_stderr(record)
                return
            if listeners and (cause := current_record(self.queue.uuid)):
                # One of the listener's handlers has logged a message while writing the record
                # `cause`, and the message is going into the same queue. To prevent an endless loop,
                # flag the message as "feedback", and drop it if `cause` was already feedback.
                if records.is_feedback(cause):
                    self._count_drop(None)
                    return
                record = records.as_feedback(record)
            self.enqueue(self.prepare(record))
        except mpqueue.Full as error:
            # `cause` is set if this record was logged by a handler that this queue's own listener
            # is calling. Drop the record without reporting an error. An error would make the
            # listener retry that handler, but the put cannot succeed until the listener moves on
            # and frees space.
            if cause:
                self._count_overflow(None)
            # If another queue's listener is calling this handler, the record is not dropped: that
            # listener sees the error and retries.
            elif current() or self._count_overflow(error):
                self.handleError(record)
        except (mpqueue.MpqueueError, OSError) as error:
            # Do not count a drop if a listener is calling this handler, because the listener will
            # retry or dead-letter the record.
            if not current() and not getattr(error, "accepted", 0):
                lacks_space = isinstance(error, mpqueue.TooLarge | mpqueue.NoSpace)
                (self._count_overflow if lacks_space else self._count_drop)(error)
            self.handleError(record)
        except Exception:
            self.handleError(record)

    def prepare(self, record: logging.LogRecord) -> bytes:
        """Encode a record with `mpqueue.logging.encode()`.

        If the handler has a formatter or overrides `format()`, that output becomes the message.

        Args:
            record: The record, which is not modified.

        Returns:
            The record as JSON.
        """
        is_standard = getattr(self.format, "__func__", None) is logging.Handler.format
        if is_standard and self.formatter is None:
            return records.encode(record)
        with self.lock:  # A formatter need not be thread-safe.
            return records.encode(record, cast("logging.Formatter", self))

    def enqueue(self, record: Any) -> None:
        """Put an encoded record.

        Args:
            record: The result of `prepare()`.

        Raises:
            Full: No space became available within the timeout.
        """
        timeout = self._timeout
        if timeout and self._is_listener_thread():
            # This thread is the queue's consumer, so it would be waiting for itself to free space.
            timeout = 0.0
        elif self._unreported_drops and self._notice_is_due(record):
            self._report_drops(timeout)
        self._put(record, timeout)

    def _put(self, body: bytes, timeout: float) -> None:
        while True:
            queue = self.queue
            try:
                # Do not pass on_full="drop". The queue would then count the record as dropped even
                # if a listener is calling this handler and will retry the record.
                queue.put(body, True, timeout)
                return
            except mpqueue.Closed as error:
                if self._path is None or error.accepted:
                    raise
            except mpqueue.QueueRemoved as error:
                if self._path is not None and _close_if_replaced(queue) and not error.accepted:
                    self._put(body, timeout)
                    error.accepted = 1
                # Report the error even if this record was put into the new queue, because earlier
                # records may have been left in the original queue.
                raise
            with self.lock:
                # Copying a handle reopens the queue. Skip that if another thread has already done
                # it.
                if self.queue is queue:
                    self.queue = copy.copy(queue)

    def _is_listener_thread(self) -> bool:
        found = listeners.get(threading.get_ident())
        return found is not None and found.uuid == self.queue.uuid

    def _count_overflow(self, error: Exception | None) -> bool:
        """Count a dropped record, both in this handler and in the queue's `items_dropped`.

        `error` and the result are as for `_count_drop()`.
        """
        with contextlib.suppress(mpqueue.MpqueueError):
            self.queue._count_dropped()
        return self._count_drop(error)

    def _count_drop(self, error: Exception | None) -> bool:
        """Count a record that was dropped because of `error`.

        Return whether it is the first drop since the last "records were dropped" warning. If
        `error` is None, return False, and leave the drop out of the next warning.
        """
        with self.lock:
            self.dropped += 1
            if error is None:
                return False
            self._unreported_drops += 1
            first = not self._causes
            self._causes[type(error)] = _describe(error, self.queue.path)
            return first

    def _notice_is_due(self, record: bytes) -> bool:
        """Return whether to put a "records were dropped" warning ahead of `record`.

        In a nearly full queue, the warning can take the space that a record needs, which causes
        another drop and another warning. Warnings are therefore rate-limited, unless the queue is
        empty and has room for both the warning and `record`.
        """
        if time.monotonic() >= self._notice_at:
            return True
        with contextlib.suppress(mpqueue.MpqueueError):
            if not len(self.queue):
                limits = self.queue.options
                needed = len(record) + _NOTICE_BYTES
                return bool(limits.capacity != 1 and needed <= (limits.max_bytes or math.inf))
        return False

    def _report_drops(self, timeout: float, *, closing: bool = False) -> None:
        """Put a warning with the number of dropped records, unless another thread is doing so.

        If the put fails, the exception propagates and the drops are kept for the next warning.
        In two cases, the warning is printed to stderr and nothing is raised:

        - The warning is too large for the queue.
        - `closing` is true, which means that the handler is being closed. The put then ignores
          `timeout` and does not wait for space.
        """
        with self.lock:
            drops, self._unreported_drops = self._unreported_drops, 0
            causes = "; ".join(dict.fromkeys(self._causes.values()))
        if not drops:
            return
        text = f"{count(drops, 'log record', 'were')} dropped: {causes}"
        warning = records.notice(logging.WARNING, text)
        try:
            try:
                body = self.prepare(warning)
            except Exception:  # The formatter may need a custom attribute, such as a request ID.
                body = records.encode(warning)
            if closing:
                self.queue.put_nowait(body)
            else:
                self._put(body, timeout)
        except BaseException as error:
            if not isinstance(error, Exception if closing else mpqueue.TooLarge):
                # `accepted` on the exception means that the warning was put despite the error.
                # Remove it, or emit() would conclude that the application's record was put.
                if not vars(error).pop("accepted", 0):
                    with self.lock:
                        self._unreported_drops += drops
                raise
            records.print_to_stderr(warning)
        with self.lock:
            # Keep the causes if another thread has dropped a record since the warning was composed.
            if not self._unreported_drops:
                self._causes = {}
        self._notice_at = time.monotonic() + _NOTICE_INTERVAL_S

    def _after_fork(self) -> None:
        """In a forked child, reset the parent's drop counts and reattach to the queue."""
        with self.lock:
            if self._process == process_key():
                return
            self.dropped = self._unreported_drops = 0
            self._causes = {}
            # A forked child must reattach to the queue, which any call on the handle does. Do not
            # leave that to the put, whose timeout may be too short. Ignore any error here, because
            # the put will report it.
            with contextlib.suppress(mpqueue.MpqueueError, OSError):
                self.queue._counter_stats()
            self._process = process_key()

    def flush(self) -> None:
        """Make all accepted records durable, regardless of the durability policy.

        Raises:
            FlushFailed: The records could not be written to disk.
            Poisoned: An earlier flush failed.
        """
        if not self.queue.closed:
            self.queue.flush()

    def close(self) -> None:
        """Report the dropped records that were not reported yet, and close the handler.

        The queue is closed only if the handler opened it. A later record then opens it again.
        """
        try:
            if self._process == process_key():
                self._report_drops(0, closing=True)
            if self._path is not None:
                self.queue.close()
        finally:
            super().close()


def _describe(error: Exception, path: str) -> str:
    """Return the cause of a failed put, for the warning about dropped records."""
    if isinstance(error, mpqueue.NoSpace):
        return f"the disk of {path} was full"
    if isinstance(error, mpqueue.Full):
        return f"{path} was full"
    if isinstance(error, mpqueue.TooLarge):
        return f"a record was too large for {path}"
    return f"a put failed with {type(error).__name__}: {error}"


def _close_if_replaced(queue: mpqueue.Queue) -> bool:
    """Close the handle `queue` if its path now leads to another queue.

    Return whether the handle is closed.
    """
    try:
        queue._check_path()
    except mpqueue.QueueRemoved, mpqueue.Closed:
        with contextlib.suppress(mpqueue.QueueRemoved):
            queue.close()
    return queue.closed


def _preserves_bytes(queue: Any) -> bool:
    """Return whether an encoded record survives a round trip through the queue's codec."""
    if queue._encode is None:
        return True
    probe = records.encode(records.notice(logging.INFO, "probe"))
    try:
        return bool(decode_body(queue, bytes(queue._encode(probe)), "", 0) == probe)
    except Exception:  # A user-defined codec may raise any exception.
        return False
