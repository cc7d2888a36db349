"""Wrap the methods of logging handlers to detect their writes and the failures that they hide.

A handler can dispatch a record to any logger, so the methods of every handler in the process are
wrapped while a listener runs. In the listener's thread, each call of `handle()` becomes a `Write`
on that handler's `Output`. The call always succeeds for the caller: if the handler fails, the write
waits in the output's backlog. A retry therefore normally involves only the handler that failed.
`watched_handle()` describes the cases in which the calling handler is retried instead.
"""

import contextlib
import functools
import inspect
import logging
import logging.handlers
import socket
import sys
import types
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from mpqueue.logging import files, tcp
from mpqueue.logging.output import (
    FlushPolicy,
    Output,
    Write,
    check_result,
    current,
    listeners,
    unsynced_files,
    watch_opened_files,
)

WRITING_METHODS = ("handle", "emit", "flush")

_ATTRIBUTE = "mpqueue_wrapped"  # The attribute in which a handler stores its `Wrapped`.
_FLUSHING_EMITS = (
    logging.StreamHandler.emit,
    logging.FileHandler.emit,
    logging.handlers.BaseRotatingHandler.emit,
    logging.handlers.WatchedFileHandler.emit,
)
_NETWORK_TIMEOUT_S = 60.0
_ROTATING = logging.handlers.BaseRotatingHandler
_CHEAP_FLUSHES = (
    None,
    logging.Handler.flush,
    logging.StreamHandler.flush,
    logging.handlers.MemoryHandler.flush,
)


class Wrapped:
    """A handler whose methods are wrapped, and the number of listeners that watch it.

    The handler owns this object. Listeners refer to it weakly between writes, so that the garbage
    collector can free a handler that the application has discarded.
    """

    def __init__(self, handler: logging.Handler) -> None:
        self.watchers = 0
        wrappers: dict[str, Any] = {"handleError": _handle_error, "filter": _filter_once}
        for name, standard in (("emit", _FLUSHING_EMITS), ("flush", _CHEAP_FLUSHES)):
            if getattr(getattr(handler, name), "__func__", ...) not in standard:
                wrappers[name] = _call
        if isinstance(handler, logging.StreamHandler):
            wrappers["flush"] = _flush_stream
        if isinstance(handler, logging.handlers.HTTPHandler):
            wrappers["getConnection"] = _checked_connection
        if getattr(type(handler), "send", None) is logging.handlers.SocketHandler.send:
            wrappers["send"] = _checked_send
        if isinstance(handler, logging.handlers.SocketHandler | logging.handlers.SysLogHandler):
            wrappers["emit"] = _checked_emit
        if isinstance(handler, _ROTATING) and hasattr(handler, "doRollover"):
            wrappers |= {"doRollover": _roll_over, "rotate": _rotate}
        self._wrappers: dict[str, Any] = {
            name: functools.partial(wrapper, handler, name, getattr(handler, name))
            for name, wrapper in wrappers.items()
        }
        self._wrappers["handle"] = watched_handle(handler)
        # Avoid vars(handler), which would slow down every later method call on the handler.
        self._handler = handler
        self._previous: dict[str, Any] = {}  # The instance attributes that wrappers replace.
        object.__setattr__(handler, _ATTRIBUTE, self)
        for name, wrapper in self._wrappers.items():
            method, inherited = getattr(handler, name), getattr(type(handler), name, None)
            if inspect.isdatadescriptor(inherited):
                continue
            if not callable(inherited) or method != types.MethodType(inherited, handler):
                self._previous[name] = method
            object.__setattr__(handler, name, wrapper)

    def release(self) -> None:
        """Undo one call of `wrap()`, and restore the handler's methods if it was the last one."""
        self.watchers -= 1
        if self.watchers:
            return
        del _wrapped[id(self._handler)]
        for name, wrapper in self._wrappers.items():
            if getattr(self._handler, name) is wrapper:
                object.__delattr__(self._handler, name)
                if name in self._previous:
                    object.__setattr__(self._handler, name, self._previous[name])
        with contextlib.suppress(AttributeError):  # The handler may have replaced its __dict__.
            object.__delattr__(self._handler, _ATTRIBUTE)

    def remove_from(self, attributes: dict[str, Any]) -> None:
        """Remove mpqueue's wrappers from `attributes`, a copy of the handler's `__dict__`."""
        for name, wrapper in self._wrappers.items():
            if attributes.get(name) is wrapper:
                del attributes[name]
                if name in self._previous:
                    attributes[name] = self._previous[name]


_wrapped = weakref.WeakValueDictionary[int, Wrapped]()
# The copies of wrapped handlers. logging does not register them, because copying skips __init__().
copies: list[weakref.ref[logging.Handler]] = []
# Use logging's own lock. A separate lock could deadlock, because logging holds its lock while it
# creates handlers.
lock = logging._lock  # type: ignore[attr-defined]


@contextlib.contextmanager
def logging_unlocked() -> Iterator[None]:
    """Release logging's lock during the block, if this thread holds it.

    dictConfig() and basicConfig() hold the lock while they close handlers. If a handler's close()
    stops a listener, the listener's thread needs the lock in order to finish.
    """
    with contextlib.ExitStack() as stack:
        while lock._is_owned():
            lock.release()
            stack.callback(lock.acquire)
        yield


def wrap(handler: logging.Handler) -> Wrapped:
    """Wrap a handler's methods until `release()` is called. Both calls require `lock`."""
    wrapped = _wrapped[id(handler)] = _wrapped.get(id(handler)) or Wrapped(handler)
    wrapped.watchers += 1
    return wrapped


def _adopt(register: Callable[[logging.Handler], None], handler: logging.Handler) -> None:
    """Record a new or copied handler by calling `register(handler)`, and wrap it if needed.

    If a listener is writing a record, the handler's methods are wrapped until that write ends, so
    that the listener detects their failures.
    """
    with lock:
        register(handler)
        watches = listeners.copy().values()
        for watch in (each for each in watches if each.output and id(handler) not in each.adopted):
            watch.adopted[id(handler)] = wrap(handler)


def _reduce(handler: logging.Handler, protocol: int) -> Any:
    """Implement `Handler.__reduce_ex__()`, so that a copy of a handler omits mpqueue's wrappers.

    The wrappers are bound to the original handler, so the copy would otherwise write through it.
    """
    reduced = super(logging.Handler, handler).__reduce_ex__(protocol)
    state: Any
    match reduced:
        case (create, args, dict(state), *rest):
            attributes = state = state.copy()
        case (create, args, (dict(state), slots), *rest):
            attributes = state.copy()
            state = attributes, slots
        case _:
            return reduced
    if (wrapped := attributes.pop(_ATTRIBUTE, None)) is None:
        return reduced
    wrapped.remove_from(attributes)
    return _create_copy, (create, *args), state, *rest


def _create_copy(create: Callable[..., logging.Handler], *args: Any) -> logging.Handler:
    handler = create(*args)
    _adopt(lambda new: copies.append(weakref.ref(new, copies.remove)), handler)
    return handler


@functools.cache
def install_hooks() -> None:
    """Patch `logging` to detect when a handler is created, is copied or calls `handleError()`.

    `handleError()` is patched in the base class, because a wrapper on the instance would miss a
    call of `super().handleError()`.
    """
    module: Any = logging
    module._addHandlerRef = functools.partial(_adopt, module._addHandlerRef)
    module.Handler.__reduce_ex__ = _reduce
    standard = logging.Handler.handleError

    @functools.wraps(standard)
    def handle_error(self: logging.Handler, record: logging.LogRecord) -> None:
        _handle_error(self, "handleError", functools.partial(standard, self), record)

    module.Handler.handleError = handle_error


def loggers() -> list[Any]:
    return [logging.root, *logging.root.manager.loggerDict.copy().values()]


def owns(owner: object, handler: object) -> bool:
    """Return whether `handler` is attached to `owner`, which is a listener, logger or handler."""
    handlers = getattr(owner, "handlers", None)
    attached = isinstance(handlers, list | tuple) and handler in handlers
    return attached or getattr(owner, "target", None) is handler


def _flush_policy(handler: object) -> FlushPolicy:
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


def watched_handle(handler: Any) -> Callable[[Any], Any]:
    """Wrap `handler.handle`, so that a listener can detect and retry the calls that fail."""
    policy, method, key = _flush_policy(handler), handler.handle, id(handler)

    def handle(record: Any) -> Any:
        if (caller := current()) is None:
            return method(record)
        watch, parent, created = caller.watch, caller.write, getattr(record, "created", None)
        output = watch.outputs.get(key)
        # `same` is whether the calling handler passes on the record that it received. Compare the
        # creation times, because it may pass on a copy.
        same = created == getattr(parent.record, "created", None)
        if output and output.running:  # The handler has called itself.
            return _handle_nested(caller, method, record)
        if caller.nested:
            if output:
                # Flush the handler's earlier records first. If the call below fails, the handler
                # may discard its buffer, but the listener would retry only the caller.
                output.flush()
            return _handle_nested(caller, method, record)
        # One handler (`caller`) is passing a record on to this one. If this handler fails, it is
        # normally retried alone. In two cases (`inline`), the caller is retried instead. The first
        # is a record that may summarize several buffered records, and so belongs to no single item.
        # The second is a handler that the caller has just created, and may close before a retry.
        summary = len(caller.unflushed) > 1 or (caller.policy == "batch" and not same)
        inline = parent.inline or summary or key in watch.adopted
        if inline:
            if output:
                output.flush()
            output = Output(watch, handler, method, policy)
            sources = (x for x in caller.unflushed if getattr(x.record, "created", 0) == created)
            parent = next(sources, parent)
            same = created == getattr(parent.record, "created", None)
        # An untracked write is a test message, with which the listener checks whether the calling
        # handler works again. Do not pass that message on.
        elif not parent.tracked:
            return True
        elif output is None:
            output = watch.outputs[key] = Output(watch, handler, method, policy)
            output.wrapper = itself()
            owners = (each for each in (caller.handler, *loggers()) if owns(each, handler))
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
    """Call `method`, the handler's filter(), but never reject a record that it accepted earlier.

    A listener's retry of a record therefore cannot be filtered out. `name` is unused.
    """
    if (output := current()) is None or output.handler is not handler or output.nested:
        return method(record)
    write = output.write
    if write.filtered and record is write.record:
        return True
    if not (write.repeated and write.accepted):
        result = method(record)
    elif getattr(method, "__func__", None) is not logging.Filterer.filter:
        result = method(record) or True
    # The record passed the filters earlier, but this retry has a fresh copy of it. Run every filter
    # again for its side effects, such as redaction, and ignore rejections.
    else:
        result, single = record, logging.Filterer()
        for single.filters in ([each] for each in handler.filters):
            changed: object = single.filter(result)
            result = changed if isinstance(changed, logging.LogRecord) else result
    if result:
        write.accepted, write.filtered = True, record is write.record
        if write.filtered and isinstance(result, logging.LogRecord):
            write.record = result
    return result


def _handle_nested(caller: Output, method: Callable[..., Any], record: Any) -> Any:
    """Call `method`, a handler's handle(), as part of the write that `caller` is running.

    The call gets no `Write` of its own, so if it fails, the listener retries `caller`.
    """
    outer, caller.nested = caller.nested, True
    try:
        return method(record)
    finally:
        caller.nested = outer


def _call(handler: Any, name: str, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    return check_result(handler, name, method(*args, **kwargs))


def _flush_stream(handler: Any, name: str, flush: Any, *args: Any, **kwargs: Any) -> Any:
    """Call `flush`, and record the stream, because another handler may call emit() directly."""
    result = check_result(handler, name, flush(*args, **kwargs))
    if unsynced := unsynced_files():
        unsynced.add_stream(getattr(handler, "stream", None))
    return result


def _roll_over(handler: Any, name: str, method: Any, *args: Any, **kwargs: Any) -> Any:
    call = functools.partial(method, *args, **kwargs)
    # A subclass may roll over before FileHandler.__init__() has set `baseFilename`.
    has_file = hasattr(handler, "baseFilename")
    return files.roll_over(handler, call) if current() and has_file else call()


def _rotate(handler: Any, name: str, method: Any, *args: Any, **kwargs: Any) -> Any:
    standard = len(args) == 2 and not kwargs  # A subclass may define an unrelated rotate().
    if not (standard and current()):
        return method(*args, **kwargs)
    if (unsynced := unsynced_files()) is None:
        return files.rotate(method, *args)
    unsynced.add_path(args[1])  # A child process may write it, without an audit event.
    if has_rotator := getattr(handler, "rotator", None):
        watch_opened_files()
    result = files.rotate(method, *args)
    if has_rotator:
        unsynced.sync_paths()  # A child process may have replaced acked records with a copy.
    return result


def _handle_error(handler: Any, name: str, method: Callable[..., Any], record: Any) -> None:
    if output := current():
        output.errors.append(sys.exc_info()[1] or RuntimeError("a handler failed"))
    method(record)


def _checked_connection(
    handler: Any, name: str, connect: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    """Return a connection that raises for an error status, which HTTPHandler would ignore.

    The connection also gets a timeout if it has none. Outside a listener's write, the connection is
    returned unmodified.
    """
    connection = connect(*args, **kwargs)

    class Response(connection.response_class):  # type: ignore[misc, name-defined]
        def begin(self) -> None:
            try:
                super().begin()
                # HTTPHandler follows no redirects. Only 303 means that the request was processed.
                if self.status >= 300 and self.status != 303:
                    raise ConnectionError(f"the server answered {self.status} {self.reason}")
            except Exception:
                connection.close()  # HTTPHandler would leave the socket open.
                raise

    if current():
        connection.response_class = Response
        # A server that never answers would otherwise block every handler of the listener.
        if not isinstance(connection.timeout, int | float):
            connection.timeout = socket.getdefaulttimeout() or _NETWORK_TIMEOUT_S
    return connection


def _checked_send(handler: Any, name: str, send: Callable[[bytes], None], data: bytes) -> None:
    """Raise if a SocketHandler has dropped `data` during a listener's write."""
    send(data)
    if not handler.sock and current():
        raise ConnectionError(f"{handler!r} is not connected to {handler.address}")


def _checked_emit(handler: Any, name: str, emit: Callable[..., Any], record: Any) -> Any:
    """Call `emit`. During a listener's write, also check the handler's TCP connection.

    Reconnect first if the server has closed the connection, and check afterward that it has not
    ended. An OSError during such a write is passed to `handleError()` instead of being raised.
    """
    if not current():
        return emit(record)
    try:
        tcp.reconnect_if_closed(handler)
        tcp.await_space(handler, _NETWORK_TIMEOUT_S)
        _call(handler, name, emit, record)
        tcp.confirm(handler)
    except OSError:
        handler.handleError(record)
    return None
