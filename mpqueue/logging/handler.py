"""A logging handler that puts records into a queue.

As in the standard library, a log call propagates only exceptions such as KeyboardInterrupt. The
handler's lock is held while a record is added to the queue, but not while the log call
waits for the disk, so that the records of several threads can share one flush.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import logging.handlers
import threading
from typing import Any

import mpqueue
from mpqueue._core.queue import Path
from mpqueue._native import getpid
from mpqueue._util.plural import count
from mpqueue.codecs.registry import decode_body
from mpqueue.logging import record as records
from mpqueue.logging import watch

_DEFERRED_MAX = 100
_IDLE = (0, 0)


class _PerThread(threading.local):
    # The flushes that the running handle() must wait for, each as a queue and a flush number.
    flushes: list[tuple[Any, int]] | None = None


class QueueHandler(logging.handlers.QueueHandler):
    """Put each log record into a queue as JSON.

    If the queue is full, the record is dropped and counted in `dropped` and in the queue's
    `items_dropped`. The next record that fits is preceded by a WARNING from the `mpqueue.logging`
    logger that reports the count. The first drop of a series, and every other failure, goes to
    `handleError`.

    The handler works in forked children. A record that is logged during a put, for example by a
    signal handler, is put afterwards. If 100 such records are already waiting, it is dropped.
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
            raise TypeError(f"options require a path, not an open queue: {', '.join(options)}")
        if not _preserves_bytes(opened):
            codec = opened.options.codec
            if self._path is not None:
                opened.close()
            raise ValueError(
                f"{opened.path}: log records are put as bytes, which the codec {codec!r} does not "
                "preserve; use a queue with the default codec"
            )
        super().__init__(opened)
        self.listener: logging.handlers.QueueListener | None = None
        self._timeout = float("inf") if timeout is None else timeout
        self._this_thread = _PerThread()
        self._reset(getpid())

    def _reset(self, pid: int) -> None:
        """Reset the per-process state, which a forked child must not inherit."""
        self._pid = pid
        self._busy = _IDLE
        self._deferred: list[logging.LogRecord] = []
        self.dropped = 0
        self._unreported_drops = 0

    def prepare(self, record: logging.LogRecord) -> bytes:
        """Encode a record with `mpqueue.logging.encode()`.

        Args:
            record: The record, which is not modified.

        Returns:
            The record as JSON.
        """
        return records.encode(record, self.formatter)

    def enqueue(self, record: Any) -> None:
        """Put an encoded record.

        Args:
            record: The result of `prepare()`.

        Raises:
            Full: No space became available within the timeout.
        """
        if self._path is not None and self.queue.closed:
            # Copying the handle reopens the queue with its current options.
            self.queue = copy.copy(self.queue)
        if self._unreported_drops and not self._must_not_wait():
            dropped = count(self._unreported_drops, "log record", "were")
            text = f"{dropped} dropped: {self.queue.path} was full"
            self._put(self.prepare(records.notice(logging.WARNING, text)))
            self._unreported_drops = 0
        self._put(record)

    def _must_not_wait(self) -> bool:
        """Return whether this thread must ignore the handler's timeout and never wait for space.

        This is true in the thread of the queue's own listener, because only that thread can free
        space. It must not take the handler's lock either, because a put that waits for space holds
        that lock. The result is False if the timeout is 0, because no put waits then.
        """
        found = self._timeout and watch.listeners.get(threading.get_ident())
        return bool(found and found[0] == self.queue.uuid)

    def _put(self, body: bytes) -> None:
        queue, flushes = self.queue, self._this_thread.flushes
        if self._must_not_wait():
            accepted = queue.put(body, False, on_full="drop") is not None
        elif flushes is None or type(queue).put is not mpqueue.Queue.put:
            accepted = queue.put(body, True, self._timeout, on_full="drop") is not None
        else:
            accepted = self._publish(body, flushes)
        if not accepted:
            raise mpqueue.Full(
                f"{self.queue.path}: the queue is full, so the log record was dropped; start or "
                "speed up the listener, or raise the queue's limits"
            )

    def _publish(self, body: bytes, flushes: list[tuple[Any, int]]) -> bool:
        """Put a record without waiting for the disk. Return False if a full queue dropped it.

        If the put needs a flush, append it to `flushes`, so that handle() can wait for it later.
        """
        queue = self.queue
        encoded = body if queue._encode is None else queue._encode(body)
        try:
            _, ticket = queue._claim(encoded, None, self._timeout)
        except mpqueue.Full:
            queue._count_dropped()
            return False
        if ticket is not None:
            flushes.append((queue, ticket))
        return True

    def handle(self, record: logging.LogRecord) -> Any:
        """Filter and emit a record, and wait until it is as durable as the queue's policy requires.

        Args:
            record: The record to put.

        Returns:
            A true value if the record passed the filters.
        """
        if self._must_not_wait():
            if passed := self.filter(record):
                self._send(passed if isinstance(passed, logging.LogRecord) else record)
            return passed
        flushes: list[tuple[Any, int]] = []
        outer = self._this_thread.flushes
        try:
            self._this_thread.flushes = flushes
            result = super().handle(record)
        finally:
            self._this_thread.flushes = outer
        for queue, ticket in flushes:
            try:
                queue._await_flush(ticket)
            except Exception:
                self.handleError(record)
        return result

    def emit(self, record: logging.LogRecord) -> None:
        """Put a record into the queue. `handle()` calls this method with the handler's lock held.

        A failure is passed to `handleError` instead of being raised.

        Args:
            record: The record to put.
        """
        pid = getpid()
        if pid != self._pid:
            self._reset(pid)
            # A forked child reattaches to the queue on first use. Trigger that here, so that the
            # put's timeout does not apply to it. If it fails, the put reports the error.
            with contextlib.suppress(mpqueue.MpqueueError, OSError):
                self.queue.stats()
        me = (pid, threading.get_ident())
        if self._busy == me:  # This thread is already inside a put.
            if len(self._deferred) < _DEFERRED_MAX:
                self._deferred.append(record)
            else:
                self.dropped += 1
                self._unreported_drops += 1
            return
        self._busy = me
        try:
            self._send(record)
        finally:
            try:
                for _ in range(_DEFERRED_MAX):
                    if not self._deferred:
                        break
                    self._send(self._deferred.pop(0))
            finally:
                self._busy = _IDLE

    def _send(self, record: logging.LogRecord) -> None:
        causes = None
        try:
            if watch.listeners and (causes := watch.causes(self.queue.uuid)):
                # A handler of this queue's listener is logging into the same queue. Writing the new
                # record could log another one, and so on forever. To end that loop, mark the new
                # record as feedback, and drop it if it was itself caused only by feedback.
                if all(map(records.is_feedback, causes)):
                    self.dropped += 1
                    return
                record = records.as_feedback(record)
            self.enqueue(self.prepare(record))
        except mpqueue.Full:
            if causes:  # An error would make the listener retry, but a retry frees no space.
                self.dropped += 1
                return
            if watch.is_retried(record):
                self.handleError(record)
                return
            self.dropped += 1
            self._unreported_drops += 1
            if self._unreported_drops == 1:
                self.handleError(record)
        except Exception:
            self.handleError(record)

    def flush(self) -> None:
        """Make all accepted records durable, regardless of the durability policy.

        Raises:
            FlushFailed: The records could not be written to disk.
            Poisoned: An earlier flush failed.
        """
        if not self.queue.closed:
            self.queue.flush()

    def close(self) -> None:
        """Close the queue if the handler opened it; a later record opens it again."""
        self.acquire()
        try:
            if self._path is not None:
                self.queue.close()
        finally:
            self.release()
            super().close()


def _preserves_bytes(queue: Any) -> bool:
    """Return whether an encoded record survives a round trip through the queue's codec."""
    if queue._encode is None:
        return True
    probe = records.encode(records.notice(logging.INFO, "probe"))
    try:
        return bool(decode_body(queue, bytes(queue._encode(probe)), "", 0) == probe)
    except Exception:  # A user-defined codec may raise any exception.
        return False
