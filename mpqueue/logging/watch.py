"""Detect the failures that logging handlers hide when a listener passes them a record.

A handler can dispatch a record to any logger, so every handler in the process is watched. Its
methods are wrapped while at least one listener runs. The wrappers have an effect only in a thread
that is inside `Watch.run()` or `flush()`. A handler that is created during such a call is wrapped
until the call ends.
"""

from __future__ import annotations

import functools
import inspect
import io
import logging
import logging.handlers
import os
import sys
import threading
import types
import weakref
from collections import deque
from collections.abc import Callable, Container, Iterable
from pathlib import Path
from typing import Any, Literal

from mpqueue._util import linux
from mpqueue.logging import tcp

WRITING_METHODS = ("handle", "emit", "flush")

# The listener flushes a handler after each record, after each batch, or never if the handler's
# emit() already flushes. A handler that is flushed per batch receives the whole batch again after a
# failure. To avoid those duplicates, a handler whose flush() is cheap is flushed after each record.
_Flush = Literal["never", "record", "batch"]
_FLUSHING_EMITS = (
    logging.StreamHandler.emit,
    logging.FileHandler.emit,
    logging.handlers.BaseRotatingHandler.emit,
    logging.handlers.WatchedFileHandler.emit,
)
_BLOCKED = RuntimeError("the handler must write earlier records first")
_SHIFTING_ROLLOVER = logging.handlers.RotatingFileHandler.doRollover
_CHEAP_FLUSHES = (
    None,
    logging.Handler.flush,
    logging.StreamHandler.flush,
    logging.handlers.MemoryHandler.flush,
)


class AsynchronousMethod(TypeError):
    """A method returns a coroutine, so it would never write the record."""

    def __init__(self, owner: object, name: str) -> None:
        super().__init__(
            f"{type(owner).__name__}.{name}() is asynchronous, but logging never awaits it; the "
            "records stay queued. Define it with `def`, and wait for the coroutine there, for "
            "example with asyncio.run()"
        )


class Attempt:
    """One attempt to write a record. Handlers are identified by their id()."""

    __slots__ = (
        "adopted",
        "batch",
        "blocked",
        "buffered",
        "buffering",
        "errors",
        "failed",
        "filtered",
        "format_errors",
        "nested",
        "record",
        "skipped",
        "sources",
        "succeeded",
    )

    def __init__(self, skipped: frozenset[int] = frozenset(), batch: bool = False) -> None:
        self.skipped = skipped  # The handlers that wrote the record in an earlier attempt.
        self.batch = batch  # Whether flush() will be called for this attempt.
        # The handlers that accepted the record but are not flushed yet, each with the record.
        self.buffered: dict[int, tuple[Any, logging.LogRecord]] = {}
        self.record: Any = None
        self.adopted: list[int] = []  # The handlers that were created during this attempt.
        self.errors: list[BaseException] = []
        self.format_errors: tuple[BaseException, ...] = ()  # The errors that formatters raised.
        self.succeeded: tuple[int, ...] = ()  # The handlers that wrote and flushed the record now.
        self.failed: tuple[int, ...] = ()
        self.sources: tuple[int, ...] = ()  # The failed handlers that called no failed handler.
        self.blocked: Container[int] = ()  # The handlers that fail without being called.
        self.filtered = False  # Whether the filter of a handler dropped the record.
        self.nested = False  # Whether a handler is running.
        self.buffering = False  # Whether that handler may pass on earlier records of the batch.

    @property
    def written(self) -> frozenset[int]:
        """The handlers that have written and flushed the record, now or earlier."""
        return self.skipped | (set(self.succeeded) - set(self.failed))

    def check(self, owner: object, name: str, result: object) -> None:
        """If a method's `result` is a coroutine, close it and record that as an error."""
        if inspect.iscoroutine(result):
            result.close()
            self.errors.append(AsynchronousMethod(owner, name))


class _Wrapped:
    """A handler whose methods are wrapped, and the number of listeners that watch it."""

    def __init__(self, handler: logging.Handler) -> None:
        self.watchers = 0
        wrappers: dict[str, Any] = {"handleError": _handle_error}
        for name, standard in (("emit", _FLUSHING_EMITS), ("flush", _CHEAP_FLUSHES)):
            if getattr(getattr(handler, name), "__func__", ...) not in standard:
                wrappers[name] = _call
        if isinstance(handler, logging.handlers.HTTPHandler):
            wrappers["getConnection"] = _checked_connection
        if getattr(type(handler), "send", None) is logging.handlers.SocketHandler.send:
            wrappers["send"] = _checked_send
        if isinstance(handler, logging.handlers.SocketHandler | logging.handlers.SysLogHandler):
            wrappers["emit"] = _checked_emit
        self._wrappers: dict[str, Any] = {
            name: functools.partial(wrapper, handler, name, getattr(handler, name))
            for name, wrapper in wrappers.items()
        }
        self._wrappers["handle"] = _watched_handle(handler)
        # Avoid vars(handler), which would slow down every later method call on the handler.
        self._handler = handler
        self._previous: dict[str, Any] = {}  # The instance attributes that wrappers replace.
        for name, wrapper in self._wrappers.items():
            method, inherited = getattr(handler, name), getattr(type(handler), name, None)
            if inspect.isdatadescriptor(inherited):
                continue
            if not callable(inherited) or method != types.MethodType(inherited, handler):
                self._previous[name] = method
            object.__setattr__(handler, name, wrapper)

    def restore(self) -> None:
        for name, wrapper in self._wrappers.items():
            if getattr(self._handler, name) is wrapper:
                object.__delattr__(self._handler, name)
                if name in self._previous:
                    object.__setattr__(self._handler, name, self._previous[name])


_attempts: dict[int, Attempt] = {}  # The current attempt of each listener, by thread ID.
_wrapped: dict[int, _Wrapped] = {}
# The UUID of each listener's queue and its current batch, by thread ID.
listeners: dict[int, tuple[str, list[tuple[Any, Attempt]]]] = {}
# Use logging's own lock. A separate lock could deadlock, because logging holds its lock while it
# creates handlers.
_lock = logging._lock  # type: ignore[attr-defined]
os.register_at_fork(after_in_child=_attempts.clear)


def _wrap(handler: logging.Handler) -> None:
    if id(handler) not in _wrapped:
        _wrapped[id(handler)] = _Wrapped(handler)
    _wrapped[id(handler)].watchers += 1


def _unwrap(key: int) -> None:
    _wrapped[key].watchers -= 1
    if not _wrapped[key].watchers:
        _wrapped.pop(key).restore()


def _adopt(register: Callable[[logging.Handler], None], handler: logging.Handler) -> None:
    """Register a new handler with logging, and wrap its methods to detect failures.

    The methods are wrapped only if a listener is writing a record, and only until that write ends.
    """
    with _lock:
        register(handler)
        for attempt in _attempts.copy().values():
            attempt.adopted.append(id(handler))
            _wrap(handler)


def _end(thread: int, attempt: Attempt) -> None:
    _attempts.pop(thread, None)
    if attempt.adopted:
        with _lock:
            for key in attempt.adopted:
                _unwrap(key)


@functools.cache
def _watch_new_handlers() -> None:
    module: Any = logging
    module._addHandlerRef = functools.partial(_adopt, module._addHandlerRef)


class Watch:
    """Detects the failures of logging handlers for one listener, by wrapping their methods."""

    def __init__(self) -> None:
        _watch_new_handlers()
        self._watched: set[int] = set()
        self._newest: list[weakref.ref[logging.Handler]] | None = None
        self._handlers: object = None

    def run(self, listener: Any, record: logging.LogRecord, attempt: Attempt) -> None:
        """Call `listener.handle(record)`, and store the outcome in `attempt`.

        Errors are stored instead of raised, except for AsynchronousMethod.
        """
        attempt.record = record
        thread = threading.get_ident()
        _attempts[thread] = attempt
        try:
            newest = logging._handlerList[-1:]  # type: ignore[attr-defined]
            if newest != self._newest or listener.handlers is not self._handlers:
                self._refresh(listener.handlers)
            if (result := listener.handle(record)) is not None:
                attempt.check(listener, "handle", result)
        except Exception as error:  # Raised by prepare() or by an overridden handle().
            attempt.errors.append(error)
        finally:
            _end(thread, attempt)
        if attempt.errors:
            _refuse_asynchronous(attempt)
            for key in attempt.failed:
                attempt.buffered.pop(key, None)

    def _refresh(self, handlers: Iterable[object]) -> None:
        """Wrap the methods of all current handlers of the process, and unwrap removed ones."""
        registered = logging._handlerList  # type: ignore[attr-defined]
        self._newest, self._handlers = registered[-1:], handlers
        # dictConfig() empties the registry, but leaves the handlers of other loggers attached.
        loggers = [logging.root, *logging.root.manager.loggerDict.copy().values()]
        attached = [each for logger in loggers for each in getattr(logger, "handlers", ())]
        self._update(with_targets([*handlers, *attached, *(each() for each in registered[:])]))

    def _update(self, handlers: list[logging.Handler]) -> None:
        current = {id(handler): handler for handler in handlers}
        with _lock:
            for key in current.keys() - self._watched:
                _wrap(current[key])
            for key in self._watched - current.keys():
                _unwrap(key)
        self._watched = set(current)

    def close(self) -> None:
        """Restore the methods of the handlers that no other listener watches."""
        self._update([])


def with_targets(handlers: Iterable[object]) -> list[logging.Handler]:
    """Return the handlers and, recursively, the targets of buffering handlers.

    Objects that are not instances of `logging.Handler`, such as loggers, are omitted.
    """
    found: dict[int, logging.Handler] = {}
    pending = list(handlers)
    while pending:
        handler = pending.pop()
        if isinstance(handler, logging.Handler) and id(handler) not in found:
            found[id(handler)] = handler
            pending.append(getattr(handler, "target", None))
    return list(found.values())


def write(receiver: Any, record: logging.LogRecord) -> None:
    """Pass a record to an object that has a `handle()` method but is not a `logging.Handler`."""
    _watched_handle(receiver)(record)


def replace_record(record: logging.LogRecord) -> None:
    """Make `record` the record that this thread's current attempt is writing.

    The call does nothing outside an attempt, or inside a handler.
    """
    if (attempt := _current()) and not attempt.nested and record is not None:
        attempt.record = record


def flush(attempts: list[Attempt]) -> set[int]:
    """Flush the handlers that buffered the records of a batch.

    Return the id() of each handler that is known to have written its records. The caller must end
    the batch at its first error, so that only the last attempt can have errors.
    """
    handlers = {key: value for attempt in attempts for key, value in attempt.buffered.items()}
    flushed, thread = set(), threading.get_ident()
    for key, (handler, record) in handlers.items():
        attempt = _attempts[thread] = Attempt()
        attempt.buffering = True
        try:
            attempt.check(handler, "flush", handler.flush())
        except Exception as error:
            _report(attempt, handler, record, error)
        finally:
            _end(thread, attempt)
        _refuse_asynchronous(attempt)
        # Do not count a handler as flushed if it failed on the last record, because it may have
        # discarded its whole buffer then. A QueueHandler has no buffer to discard.
        unbuffered = isinstance(handler, logging.handlers.QueueHandler)
        if not attempt.errors and (unbuffered or key not in attempts[-1].failed):
            flushed.add(key)
    return flushed


def _refuse_asynchronous(attempt: Attempt) -> None:
    for error in attempt.errors:
        if isinstance(error, AsynchronousMethod):
            raise error  # Stop the listener, because every record would be dead-lettered.


def _report(attempt: Attempt, handler: Any, record: logging.LogRecord, error: Exception) -> None:
    if isinstance(handler, logging.Handler):
        handler.handleError(record)
    else:
        attempt.errors.append(error)


def _flush_policy(handler: object) -> _Flush:
    """Return whether to flush a handler "never", after each "record" or after each "batch".

    The handler's methods must not be wrapped yet.
    """
    handle, emit, flush = (
        getattr(method := getattr(handler, name, None), "__func__", method)
        for name in WRITING_METHODS
    )
    if handle is logging.Handler.handle and emit in _FLUSHING_EMITS:
        return "never"
    return "record" if flush in _CHEAP_FLUSHES else "batch"


# ---- Wrappers


def _watched_handle(handler: Any) -> Callable[[Any], Any]:
    """Return a wrapper for `handler.handle` that also flushes if needed and notes the outcome.

    The outcome is stored in the Attempt of the listener that runs in this thread. A handler that
    wrote the record in an earlier attempt is skipped. In any other thread, only the original method
    is called.
    """
    policy, method, key = _flush_policy(handler), handler.handle, id(handler)
    is_file = isinstance(handler, logging.FileHandler)
    shifts = getattr(type(handler), "doRollover", None) is _SHIFTING_ROLLOVER
    write = _resuming_rollover(handler, method) if shifts else method
    may_have_fragment = is_stream = isinstance(handler, logging.StreamHandler)
    # The time and message of the latest records that failed, which include test messages.
    failures = deque[object](maxlen=8)

    def handle(record: Any) -> Any:
        nonlocal may_have_fragment
        attempt = _attempts.get(threading.get_ident())
        if attempt is None:
            return method(record)
        # Determine whether this is the record from the queue, or a copy of it, by comparing
        # creation times. A retry skips the handlers that have already written that record, but they
        # must still receive any new record that another handler logs.
        is_current = attempt.record and getattr(record, "created", None) == attempt.record.created
        # Detect a record that a handler logs for its own purposes, such as a debug message. Its
        # failure must not count against the queued record. A record is not of that kind if it is
        # the queued record, quotes the queued message, or comes from a handler that is writing out
        # its buffer.
        if attempt.nested and not (
            is_current or attempt.buffering or _quotes(record, attempt.record)
        ):
            if policy == "batch" and attempt.batch:  # This call may write earlier queued records.
                return method(record)
            return _handle_unrelated(attempt, method, record)
        if is_current and key in attempt.skipped:
            return True
        if key in attempt.blocked:
            attempt.errors.append(_BLOCKED)
            attempt.failed += (key,)
            return True
        # Decide whether the flush can wait until the end of the batch. It cannot if another handler
        # called this one. If the late flush failed, the retry would skip the calling handler, which
        # had succeeded, and so the record would never reach this handler again.
        defer = (
            policy == "batch" and attempt.batch and not (attempt.nested or key in attempt.adopted)
        )
        before, emitted, outer = len(attempt.errors), None, (attempt.nested, attempt.buffering)
        failed_before = attempt.failed
        message = getattr(record, "msg", None)
        identity = (record.created, message) if is_current and isinstance(message, str) else None
        attempt.nested = True
        attempt.buffering |= defer
        try:
            if is_file and _is_deleted(handler):
                _reopen(handler)
            if may_have_fragment:
                _start_line(handler)
                may_have_fragment = False
            if (emitted := write(record)) is not True:
                attempt.filtered |= emitted is False
                attempt.check(handler, "handle", emitted)
                # A filter that suppresses repeated messages would make a retry seem successful.
                if emitted is False and identity and identity in failures:
                    raise RuntimeError(
                        f"{handler!r} failed to write the record, and its filter rejected the "
                        "retry; move the filter to the QueueHandler and redrive the dead letters"
                    )
            if policy != "never" and not defer and hasattr(handler, "flush"):
                attempt.check(handler, "flush", handler.flush())
            may_discard = emitted and not (is_file and handler.stream)
            if may_discard and len(attempt.errors) == before and _has_discarded(handler, record):
                raise ConnectionError(f"{handler!r} is closed or has no destination")
        except Exception as error:
            _report(attempt, handler, record, error)
        finally:
            attempt.nested, attempt.buffering = outer
        if len(attempt.errors) > before:
            if attempt.failed == failed_before:
                attempt.sources += (key,)
            attempt.failed += (key,)
            may_have_fragment = is_stream
            failures.append(identity)
        elif defer:
            attempt.buffered[key] = handler, record
        # Do not record a handler that was created during this attempt. It may be temporary, and
        # another handler could then reuse its id().
        elif is_current and key not in attempt.adopted:
            attempt.succeeded += (key,)
        return emitted

    return handle


def _resuming_rollover(handler: Any, handle: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return a function like `handle` that retries only the last step of a failed rollover.

    A RotatingFileHandler renumbers its backups and then renames the current file. Repeating the
    whole rollover would delete the oldest backup on each retry.
    """
    shifted = False

    def write(record: Any) -> Any:
        nonlocal shifted
        path, errors = handler.baseFilename, _attempts[threading.get_ident()].errors
        backup = handler.rotation_filename(f"{path}.1")
        with handler.lock:
            if shifted and handler.stream is None and _inode_if_filled(path):
                Path(backup).unlink(missing_ok=True)
                handler.rotate(path, backup)
            shifted, before, count = False, _inode_if_filled(backup), len(errors)
            emitted = handle(record)
            if len(errors) > count and handler.stream is None and _inode_if_filled(path):
                shifted = _inode_if_filled(backup) != before
        return emitted

    return write


def _inode_if_filled(path: str) -> int:
    """Return the inode number of a file, or 0 if it is missing or empty."""
    try:
        return status.st_ino if (status := os.stat(path)).st_size else 0
    except OSError:
        return 0


def _quotes(record: logging.LogRecord, queued: logging.LogRecord) -> bool:
    """Return whether `record` contains the message of `queued`, as when a handler logs it again."""
    try:
        return (message := queued.getMessage()) != "" and message in record.getMessage()
    except Exception:  # The arguments do not match the format.
        return False


def _handle_unrelated(attempt: Attempt, method: Callable[..., Any], record: Any) -> Any:
    """Write a record that a handler itself logged while it was writing a queued record.

    Errors that reach `handleError` meanwhile do not count as failures of the queued record.
    """
    before = len(attempt.errors)
    try:
        return method(record)
    finally:
        del attempt.errors[before:]


def is_retried(record: logging.LogRecord) -> bool:
    """Return whether a listener in this thread will send `record` again if the handler fails."""
    if (attempt := _current()) is None:
        return False
    queued = attempt.record
    return attempt.buffering or record.created == queued.created or _quotes(record, queued)


def causes(uuid: str) -> list[logging.LogRecord]:
    """Return the queued records that could have caused a log call in this thread.

    These are the records that the thread is now writing or flushing as the listener of the queue
    `uuid`. In any other thread, the list is empty.
    """
    listened, batch = listeners.get(threading.get_ident(), ("", []))
    if listened != uuid or (attempt := _current()) is None:
        return []
    return [attempt.record] if attempt.record else [each.record for _, each in batch if each.record]


def _call(handler: Any, name: str, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    result = method(*args, **kwargs)
    if result is not None and (attempt := _current()):
        attempt.check(handler, name, result)
    return result


def _handle_error(handler: Any, name: str, method: Callable[..., Any], record: Any) -> None:
    if attempt := _current():
        attempt.errors.append(error := sys.exc_info()[1] or RuntimeError("a handler failed"))
        try:
            handler.format(record)
        except Exception as repeated:
            if type(repeated) is type(error):
                attempt.format_errors += (error,)
    method(record)


def _current() -> Attempt | None:
    return _attempts.get(threading.get_ident())


def _checked_connection(
    handler: Any, name: str, connect: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    """Return a connection that raises for an error status, which HTTPHandler would ignore.

    Outside a listener's write, the connection is returned unmodified.
    """
    connection = connect(*args, **kwargs)

    class Response(connection.response_class):  # type: ignore[misc, name-defined]
        def begin(self) -> None:
            super().begin()
            # HTTPHandler does not follow redirects. Only 303 means that the request was processed.
            if self.status >= 300 and self.status != 303:
                raise ConnectionError(f"the server answered {self.status} {self.reason}")

    if _current():
        connection.response_class = Response
    return connection


def _checked_send(handler: Any, name: str, send: Callable[[bytes], None], data: bytes) -> None:
    """Raise if a SocketHandler has dropped `data` during a listener's write."""
    send(data)
    if not handler.sock and _current():
        raise ConnectionError(f"{handler!r} is not connected to {handler.address}")


def _checked_emit(handler: Any, name: str, emit: Callable[..., Any], record: Any) -> Any:
    """Check a handler's TCP connection before and after a listener's write."""
    if not _current():
        return emit(record)
    try:
        tcp.reconnect_if_closed(handler)
        _call(handler, name, emit, record)
        tcp.confirm(handler)
    except OSError:
        handler.handleError(record)
    return None


def _start_line(handler: Any) -> None:
    """End the incomplete line that a failed write may have left in a StreamHandler's file."""
    handler.acquire()
    try:
        if (stream := getattr(handler, "stream", None)) is not None:
            _terminate(stream, handler.terminator)
        elif (
            getattr(type(handler), "_open", None) is logging.FileHandler._open
            and "a" in handler.mode
            and _inode_if_filled(handler.baseFilename)
        ):
            with handler._open() as stream:
                _terminate(stream, handler.terminator)
    finally:
        handler.release()


def _terminate(stream: Any, terminator: str) -> None:
    """Write `terminator` to an uncompressed text file, unless it is empty or ends with one."""
    buffer = getattr(stream, "buffer", None)
    if not isinstance(getattr(buffer, "raw", buffer), io.FileIO) or stream.closed:
        return
    stream.flush()  # The buffer may hold the rest of the line.
    path = linux.descriptor_link(stream.fileno())  # The stream itself is not open for reading.
    if not (terminator and _inode_if_filled(path)):
        return
    end = terminator[-1].encode(stream.encoding).removeprefix("".encode(stream.encoding))
    try:
        with open(path, "rb") as file:
            file.seek(-len(end), os.SEEK_END)
            if file.read(len(end)) == end:
                return
    except OSError:  # The process may have permission only to write.
        return
    stream.write(terminator)
    stream.flush()


def _is_deleted(handler: Any) -> bool:
    """Return whether a FileHandler would write its next record to a deleted file."""
    if isinstance(handler, logging.handlers.WatchedFileHandler):  # It reopens the file itself.
        return False
    try:
        status = os.fstat(handler.stream.fileno())
        # A path such as /dev/stdout can still lead to a file that has no links.
        return not (status.st_nlink or os.path.samestat(status, os.stat(handler.baseFilename)))
    except (AttributeError, ValueError, OSError) as error:  # The handler may have no open file.
        return isinstance(error, FileNotFoundError)


def _reopen(handler: Any) -> None:
    """Reopen a FileHandler's path, without truncating a file that has replaced the old one."""
    handler.acquire()
    mode = handler.mode
    try:
        handler.mode = mode.replace("w", "a").replace("x", "a")
        deleted, handler.stream = handler.stream, handler._open()
        deleted.close()
    finally:
        handler.mode = mode
        handler.release()


def _has_discarded(handler: Any, record: logging.LogRecord) -> bool:
    """Return whether a standard handler is in a state where it drops records without an error.

    `logging.shutdown()` and `dictConfig()` close all handlers, even if a listener still uses them.
    """
    # A closed FileHandler drops records only in mode "w". In other modes it reopens the file.
    if isinstance(handler, logging.FileHandler):
        return handler.stream is None and handler.mode == "w" and getattr(handler, "_closed", False)
    kind: Any = type(handler)
    if getattr(kind, "flush", None) is logging.handlers.MemoryHandler.flush:
        target = handler.target
        return target is None or (_has_discarded(target, record) and bool(target.filter(record)))
    return False
