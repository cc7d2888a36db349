"""The records that each logging handler has yet to write or flush for a listener.

A `Delivery` is one queued record. Each call of a handler's `handle()` for that record is a `Write`,
which belongs to that handler's `Output`. The record is acked when all its writes have succeeded.
An output's *backlog* is the list of its writes that have failed or are waiting behind a failed one.
"""

import contextlib
import copy
import functools
import hashlib
import io
import logging
import logging.handlers
import os
import sys
import threading
import types
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal

from mpqueue._util import compressed
from mpqueue.logging import files, handler_files
from mpqueue.logging.record import is_feedback
from mpqueue.logging.unsynced import AUDIT_EVENTS, UnsyncedFiles

if TYPE_CHECKING:
    from mpqueue.logging.watch import Watch

# The listener flushes a handler after each record, after each batch, or never if the handler's
# emit() already flushes. A handler that is flushed per batch receives the whole batch again after a
# failure. To avoid those duplicates, a handler whose flush() is cheap is flushed after each record.
FlushPolicy = Literal["never", "record", "batch"]
_IDENTITY = ("name", "baseFilename", "address", "host", "url")

listeners: dict[int, Watch] = {}  # The running listeners, by thread ID.
os.register_at_fork(after_in_child=listeners.clear)


class AsynchronousMethod(TypeError):
    """A method of a handler or listener returned a coroutine, which logging never awaits."""

    def __init__(self, owner: object, name: str) -> None:
        super().__init__(
            f"{type(owner).__name__}.{name}() is asynchronous, but logging never awaits it; the "
            "records stay queued. Define it with `def`, and wait for the coroutine there, for "
            "example with asyncio.run()"
        )


class HandlerIsClosed(ConnectionError):
    """A handler is closed or has no destination, so it would discard the record."""


class StreamCannotFlush(ConnectionError):
    """A handler writes to a compressor that keeps the records in memory until it is closed."""


class LoggerHasNoHandlers(ConnectionError):
    """The listener has only loggers, and they are disabled or have no handlers."""


class Delivery:
    """A log record and its unacked queue item. The listener's own messages have no item."""

    def __init__(self, item: Any, record: Any) -> None:
        self.item, self.record = item, record
        self.pending = 0  # The number of handler calls that have yet to write this record.
        # The error of a handler that has permanently failed to write the record, if any.
        self.error: BaseException | None = None


class Write:
    """The state of one call of a handler's `handle()` for a log record, including its retries."""

    def __init__(self, name: str, delivery: Any = None, record: Any = None) -> None:
        self.name, self.delivery, self.record = name, delivery, record
        self.calls: list[Write] = []  # The calls that this handler made to other handlers.
        # The calls that this handler made to other handlers in earlier, failed tries. On a retry,
        # the handler makes those calls again, and this list shows which ones to skip as duplicates.
        self.earlier: list[Write] = []
        self.accepted = False  # The handler's filters have accepted the record.
        self.filtered = False  # The handler's filters have already been applied to `record`.
        # This call is a retry. The first try may have been made by a previous listener.
        self.repeated = False
        # True if this call has succeeded, or if the listener itself will retry it after a failure.
        # In both cases, a retry of the calling handler need not repeat this call.
        self.tracked = False
        # If true, a failure makes the listener retry the calling handler instead of this one.
        self.inline = False
        self.done = False
        # The handler's `Output.backlog`. It is None until Output.add() receives this write.
        self.backlog: deque[Write] | None = None

    def reached_destination(self) -> bool:
        """Return whether this handler, or one that it called, has written the record.

        A handler does not count if it has a backlog, or if it only passed the record on.
        """
        if not self.done or self.backlog:
            return False
        calls = self.calls + self.earlier
        return any(call.reached_destination() for call in calls) if calls else self.accepted

    def undo(self, names: set[str]) -> None:
        """Mark the calls of the named handlers as not done, and also every call that made others.

        Repeating a caller skips those of its calls that are still done.
        """
        calls = self.calls + self.earlier
        if calls or self.name.removesuffix("+") in names:
            self.done = False
        for call in calls:
            call.undo(names)

    def dump(self) -> list[Any]:
        """Return JSON data that says which handlers have written the record. `load()` reads it."""
        calls = [x.dump() for x in self.calls + self.earlier if x.tracked or not self.done]
        done = self.done and all(each[2] for each in calls)
        return [self.name, self.accepted, done, calls]

    @classmethod
    def load(cls, saved: list[Any], repeat: bool = False) -> Write:
        """Rebuild a Write from the result of `dump()`.

        If `repeat` is true, treat this handler and the handlers that it called as not having
        written the record, whatever `saved` says.
        """
        name, accepted, done, calls = saved
        write = cls(name)
        write.accepted = accepted
        write.done = write.tracked = done and not repeat
        for call in calls:
            # Handlers with the same name cannot be told apart after a restart. If any of them has
            # not written the record, pass it to all of them again.
            unsure = any(x is not call and x[0] == call[0] and not x[2] for x in calls)
            write.earlier.append(cls.load(call, repeat or unsure))
        return write


class Output:
    """A logging handler and the records that it has yet to write or flush."""

    def __init__(
        self, watch: Watch, handler: Any, handle: Callable[[Any], Any], policy: FlushPolicy
    ) -> None:
        self.watch, self.handler, self.policy = watch, handler, policy
        known = (getattr(handler, name, None) for name in _IDENTITY)
        identity = type(handler).__name__, [each for each in known if isinstance(each, str | tuple)]
        # Identifies the handler in the listener's progress file, so it must be the same after a
        # restart.
        self.name = hashlib.sha256(ascii(identity).encode()).hexdigest()[:12]
        # How records reach the handler, as (owner, attached handler) pairs. An owner is a listener,
        # a logger or another handler.
        self.route: list[tuple[Any, Any]] = []
        # The wrapper around `handler.handle`. Watch.fan_out() checks that it is still installed.
        self.wrapper: object = None
        self.unflushed: list[Write] = []
        self.backlog = deque[Write]()
        self.errors: list[BaseException] = []  # The errors of the latest call of the handler.
        self.running = False
        # True during a recursive call, in which this handler calls itself or one of its callers.
        self.nested = False
        # The number of failed retries of the oldest unwritten record, and the monotonic time of its
        # next retry.
        self.failures, self.retry_at = 0, 0.0
        self.reported = False  # Whether the listener has reported this handler's current outage.
        # The entries of `handler.buffer` that belong to the writes in `unflushed`.
        self._buffered: list[object] = []
        self._filters_first = getattr(handle, "__func__", None) is logging.Handler.handle
        self._is_file = isinstance(handler, logging.FileHandler)
        self._is_logger = isinstance(handler, logging.Logger)
        self._is_custom = not self._is_logger and handler_files.is_custom(handler)
        # If a FileHandler's file is deleted, _write() reopens its path. That is impossible for a
        # handler that has only a stream, and may not help if the path is a symbolic link such as
        # /dev/stdout, which can still lead to the deleted file. For those handlers, _write() checks
        # the stream after each write, and fails if the file was deleted.
        self._checks_stream = hasattr(handler, "stream") and (
            not self._is_file or os.path.islink(getattr(handler, "baseFilename", ""))
        )
        self._handle = handle
        self._may_have_fragment = isinstance(handler, logging.StreamHandler)

    def add(self, write: Write) -> None:
        """Pass a new record to the handler, or queue it behind any records that await a retry."""
        write.tracked, write.backlog = True, self.backlog
        write.delivery.pending += 1
        if not self.backlog:
            self.attempt(write)
        # The record must wait. Filter it now, because a filter's result may depend on the time.
        elif self._filters_first and self._run(self._filter, write) and not write.accepted:
            self.finish(write)
        else:
            # Copy the record, because later handlers may modify it before this one writes it.
            write.record = copy.copy(write.record)
            self.backlog.append(write)

    def attempt(self, write: Write, alone: bool = False) -> bool:
        """Pass a record to the handler, and return whether that succeeded.

        A successful write is flushed, unless the handler is flushed per batch. Pass `alone=True` to
        flush such a handler too. After a failure, the unflushed records move to the front of
        `backlog` for a retry.
        """
        self.unflushed.append(write)
        if self._run(self._write, write):
            if self.policy == "never" or (self._filters_first and not write.accepted):
                self.finish(self.unflushed.pop())
                return True
            return (self.policy == "batch" and not alone) or self.flush()
        # A failed handler may have discarded its buffer, so all unflushed writes are retried. A
        # QueueHandler has no buffer, so only its last write is retried.
        if isinstance(self.handler, logging.handlers.QueueHandler) and self.unflushed[:-1]:
            self._fail([self.unflushed.pop()])
            self.flush()
        return self._fail(self.unflushed)

    def flush(self) -> bool:
        """Flush the handler. If that fails, move `unflushed` to `backlog` and return False."""
        writes = self.unflushed
        if writes:
            # The handler's flush() may log a message to the queue. To prevent a loop, QueueHandler
            # drops that message if the record being written was itself logged by a handler. A flush
            # covers several records, so choose one, `cause`, for QueueHandler to examine. Prefer a
            # record that the application logged, so that the handler's message is not dropped.
            cause = min(writes, key=lambda write: is_feedback(write.delivery.record))
            if not self._run(self._flush, cause):
                return self._fail(writes)
        for write in writes:
            self.finish(write)
        self.unflushed, self._buffered = [], []
        return True

    def finish(self, write: Write, error: BaseException | None = None) -> None:
        """Mark a write as successful, or as permanently failed if `error` is given.

        After the record's last write, add the record to `watch.finished`. The listener then acks
        it, or dead-letters it if any write failed. Do nothing unless `write.tracked` is true.
        """
        if write.tracked:
            write.done, delivery = error is None, write.delivery
            if error is not None:
                delivery.error = error
            delivery.pending -= 1
            if not delivery.pending:
                self.watch.finished.append(delivery)

    def _fail(self, writes: list[Write]) -> bool:
        # Remove the unflushed records from the handler's buffer, because the retry adds them again.
        if self._buffered:
            ours = set(map(id, self._buffered))
            with getattr(self.handler, "lock", None) or contextlib.nullcontext():
                self.handler.buffer[:] = (x for x in self.handler.buffer if id(x) not in ours)
            self._buffered = []
        self._may_have_fragment = isinstance(self.handler, logging.StreamHandler)
        while writes:
            write = writes.pop()
            write.record, write.repeated = copy.copy(write.record), True
            write.earlier, write.calls = write.calls + write.earlier, []
            self.backlog.appendleft(write)
        return False

    def _run(self, step: Callable[[Any], None], write: Write) -> bool:
        """Run `step`, which filters, writes or flushes a record, and return whether it succeeded.

        Errors are saved in `self.errors`, including those that the handler passes to handleError().
        An exception from `step` is passed to handleError() instead of being raised.
        """
        watch, outer = self.watch, self.watch.output
        watch.output, self.write, self.errors, self.running = self, write, [], True
        try:
            if outer is None:
                watch.refresh()
            step(write.record)
        except Exception as error:
            self.errors.append(error)
            with contextlib.suppress(Exception):  # handleError() may be missing, or may raise.
                self.handler.handleError(write.record)
        finally:
            watch.output, self.running = outer, False
            if outer is None:
                watch.end_call()
        return not self.errors

    def _filter(self, record: Any) -> None:
        self.write.accepted = bool(self.handler.filter(record))

    def _write(self, record: Any) -> None:
        handler = self.handler
        self._require_destination()
        self._note_custom_call()
        if self._is_file and files.is_deleted(handler):
            files.reopen(handler)
        if self._may_have_fragment:
            files.start_line(handler)
            self._may_have_fragment = False
        buffer = self.policy != "never" and getattr(handler, "buffer", None)
        size = len(buffer) if type(buffer) is list else None
        try:
            result = self._handle(record)
        finally:
            if size is not None:
                self._buffered += handler.buffer[size:]
        if self._filters_first:
            self.write.accepted = bool(result)
        elif result:
            check_result(handler, "handle", result)
        if result and not (self._is_file and handler.stream) and _discards(handler):
            raise HandlerIsClosed(f"{handler!r} is closed or has no destination")
        if result or not self._filters_first:
            self._note_stream()
        if self._checks_stream and (result or not self._filters_first):
            files.refuse_deleted_stream(handler)
        # If no other handler was called, check again that the record had a destination. Another
        # thread may have removed a logger's handlers during the call.
        if not self.write.calls:
            self._require_destination()

    def _require_destination(self) -> None:
        if self._is_logger and self.watch.has_only_idle_loggers():
            raise LoggerHasNoHandlers(
                f"{self.handler!r} would discard the record; enable the logger and give it a "
                "handler"
            )
        if form := _unflushable_format(self.handler):
            raise StreamCannotFlush(
                f"{self.handler!r} cannot flush its {form} stream, so a crash would lose the "
                "record; use gzip or compression.zstd, or compress the file after it is rotated"
            )

    def _flush(self, record: Any) -> None:
        if hasattr(self.handler, "flush"):
            self._note_custom_call()
            check_result(self.handler, "flush", self.handler.flush())
            self._note_stream()

    def _note_custom_call(self) -> None:
        """Prepare to flush and sync the files that a custom handler is about to write."""
        if self._is_custom:
            self.watch.file_writers.add(self.name)
            self.watch.unsynced.add_custom_handler(self.handler)
            if self.watch.unsynced.is_durable:
                watch_opened_files()

    def _note_stream(self) -> None:
        """Have the listener sync the handler's stream before the next ack, if it is a file."""
        unsynced, stream = self.watch.unsynced, getattr(self.handler, "stream", None)
        if unsynced.is_durable and stream is not None and unsynced.add_stream(stream):
            self.watch.file_writers.add(self.name)


def current() -> Output | None:
    """Return the `Output` of the handler that a listener is calling in this thread, or None."""
    return watch.output if (watch := listeners.get(threading.get_ident())) else None


def unsynced_files() -> UnsyncedFiles | None:
    """Return the files to sync if a listener that syncs is calling a handler in this thread."""
    watch = listeners.get(threading.get_ident())
    return watch.unsynced if watch and watch.output and watch.unsynced.is_durable else None


@functools.cache
def watch_opened_files() -> None:
    """Install an audit hook that reports the file operations of handlers to their listeners.

    A hook cannot be removed, and it slows down functions such as id() in the whole process. It is
    therefore installed only once a listener calls a custom handler or rotator.
    """
    # The hook also runs while the interpreter exits, when module globals can be None.
    events, running, thread_id = AUDIT_EVENTS, listeners, threading.get_ident

    def audit(event: str, args: tuple[Any, ...]) -> None:
        if event in events and thread_id() in running and (unsynced := unsynced_files()):
            unsynced.audit(event, args)

    sys.addaudithook(audit)


def current_record(uuid: str) -> logging.LogRecord | None:
    """Return the record that this thread is writing as the listener of the queue `uuid`.

    Return None if the thread is not that listener, or is not calling a handler.
    """
    output = current()
    return output.write.delivery.record if output and output.watch.uuid == uuid else None


def check_result(handler: Any, name: str, result: Any) -> Any:
    """Return `result`, which the handler's method `name` returned, after checking it.

    If `result` is a coroutine and a listener is calling a handler in this thread, close the
    coroutine and make that call fail with AsynchronousMethod.
    """
    if isinstance(result, types.CoroutineType) and (output := current()):
        result.close()
        output.errors.append(AsynchronousMethod(handler, name))
    return result


def _unflushable_format(handler: Any) -> str:
    """Return "xz" or "bzip2" if a stream handler has output in such a compressor, or else ""."""
    if getattr(type(handler), "flush", None) is not logging.StreamHandler.flush:
        return ""
    file: Any = getattr(getattr(handler, "stream", None), "buffer", None)
    form = "" if type(file) is io.BufferedWriter else compressed.format_of(type(file))
    return form if form in ("xz", "bzip2") and not file.closed and file.tell() else ""


def _discards(handler: Any) -> bool:
    """Return whether a standard handler is in a state where it drops records without an error.

    `logging.shutdown()` and `dictConfig()` close all handlers, even if a listener still uses them.
    """
    # A closed FileHandler drops records only in mode "w". In other modes it reopens the file.
    if isinstance(handler, logging.FileHandler):
        return handler.stream is None and handler.mode == "w" and getattr(handler, "_closed", False)
    is_memory = getattr(type(handler), "flush", None) is logging.handlers.MemoryHandler.flush
    return is_memory and handler.target is None
