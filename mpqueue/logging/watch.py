"""Track which logging handlers have written a record, including the failures that they hide.

A handler can dispatch a record to any logger, so the methods of every handler in the process are
wrapped while a listener runs. In the listener's thread, each call of `handle()` becomes a `Write`
on that handler's `Output`. The call always succeeds for the caller: if the handler fails, the write
waits in the output's backlog. A retry therefore normally involves only the handler that failed.
`watched_handle()` describes the cases in which the calling handler is retried instead.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import hashlib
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
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Literal

from mpqueue._native import file_status
from mpqueue._util import linux
from mpqueue.logging import tcp
from mpqueue.logging.record import is_feedback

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
_IDENTITY = ("name", "baseFilename", "address", "host", "url")
_REWRAPS_PER_REFRESH = 64  # Limits the average cost of looking for discarded handlers.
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


class Delivery:
    """A log record and its unacked queue item, which is None for the listener's own messages."""

    def __init__(self, item: Any, record: Any) -> None:
        self.item, self.record = item, record
        self.pending = 0  # The number of handler calls that have yet to write this record.
        self.error: BaseException | None = None  # Why a handler can never write the record.


class Write:
    """One call of a handler's `handle()`, which is repeated until it succeeds or is given up."""

    def __init__(self, name: str, delivery: Any = None, record: Any = None) -> None:
        self.name, self.delivery, self.record = name, delivery, record
        self.calls: list[Write] = []  # The calls that this handler made to other handlers.
        # The calls to other handlers that were made before a failure, and that the retry has not
        # made again yet. They are kept so that those handlers do not write the record twice.
        self.earlier: list[Write] = []
        self.accepted = False  # The handler's filters have accepted the record.
        self.filtered = False  # `record` is the result of the filters, which need not run again.
        self.repeated = False  # This call is a retry, possibly of a previous listener's call.
        self.tracked = False  # This call has succeeded, or will be retried on its own if it fails.
        self.inline = False  # If this call fails, the handler that made it is retried instead.
        self.done = False

    def dump(self) -> list[Any]:
        """Return JSON data that says which handlers have written the record. `load()` reads it."""
        calls = [x.dump() for x in self.calls + self.earlier if x.tracked or not self.done]
        done = self.done and all(each[2] for each in calls)
        return [self.name, self.accepted, done, calls]

    @classmethod
    def load(cls, saved: list[Any], repeat: bool = False) -> Write:
        """Rebuild the state that `dump()` saved.

        If `repeat` is true, treat the record as unwritten by this handler and all that it called.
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
        self, watch: Watch, handler: Any, handle: Callable[[Any], Any], policy: _Flush
    ) -> None:
        self.watch, self.handler, self.policy = watch, handler, policy
        known = (getattr(handler, name, None) for name in _IDENTITY)
        identity = type(handler).__name__, [each for each in known if isinstance(each, str | tuple)]
        # Identifies the handler in saved state, so it must be the same after a restart.
        self.name = hashlib.sha256(ascii(identity).encode()).hexdigest()[:12]
        # How records reach the handler, as (owner, attached handler) pairs. An owner is a listener,
        # a logger or another handler.
        self.route: list[tuple[Any, Any]] = []
        # The replacement for `handler.handle` that created this object.
        self.wrapper: object = None
        self.unflushed: list[Write] = []
        self.backlog = deque[Write]()
        self.errors: list[BaseException] = []  # The errors of the latest call of the handler.
        self.running = False
        self.nested = False  # True while this handler is calling one that was already running.
        # How often the oldest unwritten record has failed on retry, and when to try it next.
        self.failures, self.retry_at = 0, 0.0
        self.reported = False  # The listener has reported the current outage.
        self._buffered: list[object] = []  # What the unflushed writes added to `handler.buffer`.
        self._filters_first = getattr(handle, "__func__", None) is logging.Handler.handle
        self._is_file = isinstance(handler, logging.FileHandler)
        shifts = getattr(type(handler), "doRollover", None) is _SHIFTING_ROLLOVER
        self._handle = _resuming_rollover(weakref.proxy(self), handle) if shifts else handle
        self._may_have_fragment = isinstance(handler, logging.StreamHandler)

    def add(self, write: Write) -> None:
        """Pass a new record to the handler, or queue it behind any records that await a retry."""
        write.tracked = True
        write.delivery.pending += 1
        if not self.backlog:
            self.attempt(write)
        # Run the filters now, because their result may depend on the time.
        elif self._filters_first and self._run(self._filter, write) and not write.accepted:
            self.finish(write)
        else:
            write.record = copy.copy(write.record)  # Later handlers may modify the record.
            self.backlog.append(write)

    def attempt(self, write: Write, alone: bool = False) -> bool:
        """Pass a record to the handler, and return whether that succeeded.

        A handler that is normally flushed once per batch is flushed now only if `alone` is true.
        After a failure, the unflushed records are queued for a retry, ahead of any others.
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
        """Flush the handler. If that fails, queue its records for a retry and return False."""
        writes = self.unflushed
        if writes:
            # The flush may itself log a message. To prevent loops, QueueHandler drops that message
            # if the record being written was also logged by a handler. A flush covers several
            # records, so attribute it to one that the application logged, if there is one. The
            # message is then kept.
            cause = min(writes, key=lambda write: is_feedback(write.delivery.record))
            if not self._run(self._flush, cause):
                return self._fail(writes)
        for write in writes:
            self.finish(write)
        self.unflushed, self._buffered = [], []
        return True

    def finish(self, write: Write, error: BaseException | None = None) -> None:
        """Mark a log record as written by the handler or, if `error` is given, as failed."""
        if write.tracked:
            write.done, delivery = error is None, write.delivery
            if error is not None:
                delivery.error = error
            delivery.pending -= 1
            if not delivery.pending:
                self.watch.finished.append(delivery)

    def _fail(self, writes: list[Write]) -> bool:
        if self._buffered:  # Remove these writes from the buffer, because a retry adds them again.
            ours = set(map(id, self._buffered))
            with getattr(self.handler, "lock", None) or contextlib.nullcontext():
                self.handler.buffer[:] = [x for x in self.handler.buffer if id(x) not in ours]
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
        """
        watch, outer = self.watch, self.watch.output
        watch.output, self.write, self.errors, self.running = self, write, [], True
        try:
            if outer is None:
                watch.refresh()
            step(write.record)
        except Exception as error:
            self.errors.append(error)
            with contextlib.suppress(Exception):  # The method may be missing or raise the error.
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
        if self._is_file and _is_deleted(handler):
            _reopen(handler)
        if self._may_have_fragment:
            _start_line(handler)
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
            _check(handler, "handle", result)
        if result and not (self._is_file and handler.stream) and _discards(handler):
            raise ConnectionError(f"{handler!r} is closed or has no destination")

    def _flush(self, record: Any) -> None:
        if hasattr(self.handler, "flush"):
            _check(self.handler, "flush", self.handler.flush())


class _Wrapped:
    """A handler whose methods are wrapped, and the number of listeners that watch it."""

    def __init__(self, handler: logging.Handler) -> None:
        self.watchers = 0
        wrappers: dict[str, Any] = {"handleError": _handle_error, "filter": _filter_once}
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
        self._wrappers["handle"] = watched_handle(handler)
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


listeners: dict[int, Watch] = {}  # The running listeners, by thread ID.
_wrapped: dict[int, _Wrapped] = {}
# Use logging's own lock. A separate lock could deadlock, because logging holds its lock while it
# creates handlers.
_lock = logging._lock  # type: ignore[attr-defined]
os.register_at_fork(after_in_child=listeners.clear)


@contextlib.contextmanager
def logging_unlocked() -> Iterator[None]:
    """Release logging's lock during the block, if this thread holds it.

    dictConfig() and basicConfig() hold the lock while they close handlers. If a handler's close()
    stops a listener, the listener's thread needs the lock in order to finish.
    """
    with contextlib.ExitStack() as stack:
        while _lock._is_owned():
            _lock.release()
            stack.callback(_lock.acquire)
        yield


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
        for watch in listeners.copy().values():
            if watch.output:
                _wrap(handler)
                watch.adopted.append(id(handler))


@functools.cache
def _install_hooks() -> None:
    """Patch `logging` to notice new handlers and every call of `Handler.handleError()`.

    Wrapping each handler's own method would miss a call of `super().handleError()`.
    """
    module: Any = logging
    module._addHandlerRef = functools.partial(_adopt, module._addHandlerRef)
    standard = logging.Handler.handleError

    @functools.wraps(standard)
    def handle_error(self: logging.Handler, record: logging.LogRecord) -> None:
        _handle_error(self, "handleError", functools.partial(standard, self), record)

    module.Handler.handleError = handle_error


class Watch:
    """Tracks the handlers that one listener calls. `uuid` identifies the listener's queue."""

    def __init__(self, listener: Any, uuid: str) -> None:
        _install_hooks()
        self._listener, self.uuid = listener, uuid
        # Track the listener itself like a handler, because its handle() and prepare() can fail too.
        self.root = Output(self, listener, listener.handle, "never")
        self.outputs: dict[int, Output] = {}  # The state of each handler, by the handler's id().
        self.output: Output | None = None  # The state of the handler that is running, if any.
        self.finished: list[Delivery] = []
        self.adopted: list[int] = []  # The handlers that were created during the current write.
        self._watched: set[int] = set()
        self._refreshes = 0  # The refreshes since the unattached handlers were last unwrapped.
        self._newest: list[weakref.ref[logging.Handler]] | None = None
        self._handlers: object = None

    def refresh(self) -> None:
        """Wrap the methods of all current handlers of the process, and unwrap removed ones."""
        registered = logging._handlerList  # type: ignore[attr-defined]
        if registered[-1:] == self._newest and self._listener.handlers is self._handlers:
            return
        self._newest, self._handlers = registered[-1:], self._listener.handlers
        self.outputs = {key: x for key, x in self.outputs.items() if x.backlog or x.unflushed}
        handlers = [*self._listener.handlers, *(each.handler for each in self.outputs.values())]
        # dictConfig() empties the registry, but leaves the handlers of other loggers attached.
        attached = [each for logger in _loggers() for each in getattr(logger, "handlers", ())]
        # A wrapper keeps its handler alive. Unwrap the unattached handlers first, so that Python
        # frees those that the application has discarded. Then wrap the ones that remain.
        self._refreshes += 1
        if self._refreshes * _REWRAPS_PER_REFRESH >= len(self._watched):
            self._refreshes = 0
            self._update(with_targets([*handlers, *attached]))
        self._update(with_targets([*handlers, *attached, *(each() for each in registered[:])]))

    def fan_out(self, write: Write, handlers: Iterable[Any], respect_level: bool) -> None:
        """Pass a record to each handler directly, which is faster than the listener's `handle()`.

        Use this only if the listener overrides neither `handle()` nor `prepare()`.
        """
        self.refresh()
        outputs = []
        for handler in handlers:
            if respect_level and write.record.levelno < getattr(handler, "level", 0):
                continue
            output = self.outputs.get(id(handler))
            if output is None or output.wrapper is not handler.handle:
                self.root.add(write)
                return
            outputs.append(output)
        delivery, write.tracked = write.delivery, True
        delivery.pending += 1
        self.output, self.root.write = self.root, write
        try:
            for output in outputs:
                write.calls.append(call := Write(output.name, delivery, write.record))
                output.add(call)
        finally:
            self.end_call()
        self.root.finish(write)

    def end_call(self) -> None:
        """Record that no handler is running, and stop watching those created during the call."""
        self.output = None
        while self.adopted:
            with _lock:
                _unwrap(self.adopted.pop())

    def is_rerouted(self) -> bool:
        """Return whether the application has removed a handler that still has records to retry."""
        for output in self.outputs.values():
            if output.backlog and not all(_owns(*pair) for pair in output.route):
                return True
        return False

    def reset(self) -> None:
        """Forget the records that await a retry, and forget that any handler was detached."""
        for output in self.root, *self.outputs.values():
            output.backlog.clear()
            output.failures = 0
            output.route = [pair for pair in output.route if _owns(*pair)]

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


def _loggers() -> list[Any]:
    return [logging.root, *logging.root.manager.loggerDict.copy().values()]


def _owns(owner: object, handler: object) -> bool:
    """Return whether `handler` is attached to `owner`, which is a listener, logger or handler."""
    handlers = getattr(owner, "handlers", None)
    attached = isinstance(handlers, list | tuple) and handler in handlers
    return attached or getattr(owner, "target", None) is handler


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
            # Another thread may still be constructing the handler, so its __getattr__() can fail.
            with contextlib.suppress(Exception):
                pending.append(getattr(handler, "target", None))
    return list(found.values())


def _flush_policy(handler: object) -> _Flush:
    """Return whether to flush a handler "never", after each "record" or after each "batch".

    The handler's methods must not be wrapped yet.
    """
    handle, emit, flush = (
        getattr(method := getattr(handler, name, None), "__func__", method)
        for name in WRITING_METHODS
    )
    if flush is logging.handlers.BufferingHandler.flush:  # This method only discards the records.
        return "never"
    if handle is logging.Handler.handle and emit in _FLUSHING_EMITS:
        return "never"
    return "record" if flush in _CHEAP_FLUSHES else "batch"


# ---- Wrappers


def watched_handle(handler: Any) -> Callable[[Any], Any]:
    """Wrap `handler.handle`, so that a listener can detect and retry the calls that fail."""
    policy, method, key = _flush_policy(handler), handler.handle, id(handler)

    def handle(record: Any) -> Any:
        if (caller := current()) is None:
            return method(record)
        watch, parent, created = caller.watch, caller.write, getattr(record, "created", None)
        output = watch.outputs.get(key)
        # Compare the records by creation time, because the calling handler may pass on a copy.
        same = created == getattr(parent.record, "created", None)
        if output and output.running:  # The handler has called itself.
            return _handle_nested(caller, method, record)
        if caller.nested:
            if output:
                # Flush first, because if this call fails, the handler may discard the records in
                # its buffer unnoticed.
                output.flush()
            return _handle_nested(caller, method, record)
        # Normally, a handler that fails is retried on its own. If the record may be a summary of
        # several buffered records, it belongs to no single item, so the calling handler is retried
        # instead. The same applies if the handler was created during this call, because it could be
        # closed before the retry.
        summary = len(caller.unflushed) > 1 or (caller.policy == "batch" and not same)
        inline = parent.inline or summary or key in watch.adopted
        if inline:
            if output:
                output.flush()
            output = Output(watch, handler, method, policy)
            sources = (x for x in caller.unflushed if getattr(x.record, "created", 0) == created)
            parent = next(sources, parent)
            same = created == getattr(parent.record, "created", None)
        # The listener is testing whether the calling handler works again. Do not pass its test
        # message on.
        elif not parent.tracked:
            return True
        elif output is None:
            output = watch.outputs[key] = Output(watch, handler, method, policy)
            output.wrapper = itself()
            owners = (each for each in (caller.handler, *_loggers()) if _owns(each, handler))
            output.route = caller.route + [(each, handler) for each in owners]
        write = Write(output.name if same else f"{output.name}+", parent.delivery, record)
        for earlier in parent.earlier:
            if earlier.name == write.name:
                parent.earlier.remove(earlier)
                if earlier.tracked and same and not inline:
                    parent.calls.append(earlier)
                    return True
                write.accepted = write.repeated = earlier.accepted
                write.earlier = earlier.earlier[:]
                break
        parent.calls.append(write)
        if inline:
            write.inline = True
            output.attempt(write, alone=True)
            caller.errors += output.errors
        else:
            output.add(write)
        return write.accepted or not write.done

    itself = weakref.ref(handle)  # A reference cycle would keep a discarded handler's file open.
    return handle


def _filter_once(handler: Any, name: str, method: Callable[[Any], Any], record: Any) -> Any:
    """Apply a handler's filters, but never reject a record that they have accepted before."""
    if (output := current()) is None or output.handler is not handler or output.nested:
        return method(record)
    write = output.write
    if write.filtered and record is write.record:
        return True
    if not (write.repeated and write.accepted):
        result = method(record)
    elif getattr(method, "__func__", None) is not logging.Filterer.filter:
        result = method(record) or True
    else:  # The record was rebuilt, so every filter must modify it again, for example to redact it.
        result, single = record, logging.Filterer()
        for single.filters in ([each] for each in handler.filters):
            changed: object = single.filter(result)
            result = changed if isinstance(changed, logging.LogRecord) else result
    if result:
        write.accepted, write.filtered = True, record is write.record
        if write.filtered and isinstance(result, logging.LogRecord):
            write.record = result
    return result


def _resuming_rollover(output: Output, handle: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return a function like `handle` that retries only the last step of a failed rollover.

    A RotatingFileHandler renumbers its backups and then renames the current file. Repeating the
    whole rollover would delete the oldest backup on each retry.
    """
    handler, shifted = output.handler, False

    def write(record: Any) -> Any:
        nonlocal shifted
        path, errors = handler.baseFilename, output.errors
        backup = handler.rotation_filename(f"{path}.1")
        with handler.lock:
            if shifted and handler.stream is None and _inode_if_filled(path):
                Path(backup).unlink(missing_ok=True)
                handler.rotate(path, backup)
            shifted, before = False, _inode_if_filled(backup)
            emitted = handle(record)
            if errors and handler.stream is None and _inode_if_filled(path):
                shifted = _inode_if_filled(backup) != before
        return emitted

    return write


def _inode_if_filled(path: str) -> int:
    """Return the inode number of a file, or 0 if it is missing or empty."""
    try:
        return status.st_ino if (status := os.stat(path)).st_size else 0
    except OSError:
        return 0


def _handle_nested(caller: Output, method: Callable[..., Any], record: Any) -> Any:
    """Call a handler without tracking it separately. If it fails, `caller` is retried instead."""
    outer, caller.nested = caller.nested, True
    try:
        return method(record)
    finally:
        caller.nested = outer


def cause(uuid: str) -> logging.LogRecord | None:
    """Return the record that this thread is writing as the listener of the queue `uuid`."""
    output = current()
    return output.write.delivery.record if output and output.watch.uuid == uuid else None


def _call(handler: Any, name: str, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    return _check(handler, name, method(*args, **kwargs))


def _check(handler: Any, name: str, result: Any) -> Any:
    """Return the result of a method. If it is a coroutine, close it and record an error."""
    if isinstance(result, types.CoroutineType) and (output := current()):
        result.close()
        output.errors.append(AsynchronousMethod(handler, name))
    return result


def _handle_error(handler: Any, name: str, method: Callable[..., Any], record: Any) -> None:
    if output := current():
        output.errors.append(sys.exc_info()[1] or RuntimeError("a handler failed"))
    method(record)


def current() -> Output | None:
    """Return the state of the handler that a listener is calling in this thread, or None."""
    return watch.output if (watch := listeners.get(threading.get_ident())) else None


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

    if current():
        connection.response_class = Response
    return connection


def _checked_send(handler: Any, name: str, send: Callable[[bytes], None], data: bytes) -> None:
    """Raise if a SocketHandler has dropped `data` during a listener's write."""
    send(data)
    if not handler.sock and current():
        raise ConnectionError(f"{handler!r} is not connected to {handler.address}")


def _checked_emit(handler: Any, name: str, emit: Callable[..., Any], record: Any) -> Any:
    """Check a handler's TCP connection before and after a listener's write."""
    if not current():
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
        _, _, links = file_status(fd := handler.stream.fileno())
        # A path such as /dev/stdout can still lead to a file that has no links.
        return not (links or os.path.samestat(os.fstat(fd), os.stat(handler.baseFilename)))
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


def _discards(handler: Any) -> bool:
    """Return whether a standard handler is in a state where it drops records without an error.

    `logging.shutdown()` and `dictConfig()` close all handlers, even if a listener still uses them.
    """
    # A closed FileHandler drops records only in mode "w". In other modes it reopens the file.
    if isinstance(handler, logging.FileHandler):
        return handler.stream is None and handler.mode == "w" and getattr(handler, "_closed", False)
    is_memory = getattr(type(handler), "flush", None) is logging.handlers.MemoryHandler.flush
    return is_memory and handler.target is None
