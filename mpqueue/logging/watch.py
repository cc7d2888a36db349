"""Detect the failures that logging handlers hide, while a listener passes them a record.

A handler can dispatch a record to any logger, so every handler in the process is watched. Its
methods are wrapped while at least one listener runs. The wrappers have an effect only in a thread
that is inside `Watch.attempt()`.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import logging.handlers
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

WRITING_METHODS = ("handle", "emit", "flush")


class AsynchronousMethod(TypeError):
    """A method returns a coroutine, so it would never write the record."""

    def __init__(self, owner: object, name: str) -> None:
        super().__init__(
            f"{type(owner).__name__}.{name}() is asynchronous, but logging never awaits it; the "
            "records stay queued. Define it with `def`, and wait for the coroutine there, for "
            "example with asyncio.run()"
        )


@dataclass
class Attempt:
    """One attempt to write a record. Handlers are identified by their id()."""

    created: float
    """The record's creation time, which also identifies copies of the record."""
    written: frozenset[int]
    """The handlers that wrote the record in an earlier attempt, and are now skipped."""
    errors: list[BaseException] = field(default_factory=list)
    succeeded: set[int] = field(default_factory=set)
    failed: set[int] = field(default_factory=set)

    def check(self, owner: object, name: str, result: object) -> None:
        """Record an error if a method returned a coroutine instead of writing."""
        if inspect.iscoroutine(result):
            result.close()
            self.errors.append(AsynchronousMethod(owner, name))


class _Wrapped:
    """A handler whose methods are wrapped, and the number of listeners that watch it."""

    def __init__(self, handler: logging.Handler) -> None:
        self.watchers = 0
        wrappers: dict[str, Any] = {
            "handle": _handle,
            "emit": _call,
            "flush": _call,
            "handleError": _handle_error,
        }
        if isinstance(handler, logging.handlers.HTTPHandler):
            wrappers["getConnection"] = _checked_connection
        own = vars(handler)
        self._previous = {name: own[name] for name in wrappers if name in own}
        self._wrappers = {
            name: functools.partial(wrapper, handler, name, getattr(handler, name))
            for name, wrapper in wrappers.items()
        }
        self._own = own
        own.update(self._wrappers)

    def restore(self) -> None:
        for name, wrapper in self._wrappers.items():
            if self._own.get(name) is wrapper:
                del self._own[name]
                if name in self._previous:
                    self._own[name] = self._previous[name]


_attempts: dict[threading.Thread, Attempt] = {}
_wrapped: dict[int, _Wrapped] = {}
_lock = threading.Lock()
os.register_at_fork(after_in_child=_lock._at_fork_reinit)  # type: ignore[attr-defined]


class Watch:
    """The handlers that one listener watches."""

    def __init__(self) -> None:
        self._watched: set[int] = set()
        self._newest: list[weakref.ref[logging.Handler]] | None = None
        self._handlers: object = None

    @contextlib.contextmanager
    def attempt(
        self, handlers: Iterable[object], record: logging.LogRecord, written: set[int]
    ) -> Iterator[Attempt]:
        """Collect the errors of the block, and add the handlers that succeed to `written`."""
        self._refresh(handlers)
        thread = threading.current_thread()
        attempt = _attempts[thread] = Attempt(record.created, frozenset(written))
        try:
            yield attempt
        finally:
            del _attempts[thread]
            written |= attempt.succeeded - attempt.failed

    def _refresh(self, handlers: Iterable[object]) -> None:
        """Watch the current handlers of the process, if any were created since the last call."""
        registered = logging._handlerList  # type: ignore[attr-defined]
        if registered[-1:] == self._newest and handlers is self._handlers:
            return
        self._newest, self._handlers = registered[-1:], handlers
        # dictConfig() empties the registry, but leaves the handlers of other loggers attached.
        loggers = [logging.root, *logging.root.manager.loggerDict.copy().values()]
        attached = [each for logger in loggers for each in getattr(logger, "handlers", ())]
        self._update(with_targets([*handlers, *attached, *(each() for each in registered[:])]))

    def _update(self, handlers: list[logging.Handler]) -> None:
        current = {id(handler): handler for handler in handlers}
        with _lock:
            for key in current.keys() - self._watched:
                if key not in _wrapped:
                    _wrapped[key] = _Wrapped(current[key])
                _wrapped[key].watchers += 1
            for key in self._watched - current.keys():
                _wrapped[key].watchers -= 1
                if not _wrapped[key].watchers:
                    _wrapped.pop(key).restore()
        self._watched = set(current)

    def close(self) -> None:
        """Restore the methods of the handlers that no other listener watches."""
        self._update([])


def with_targets(handlers: Iterable[object]) -> list[logging.Handler]:
    """Return the handlers and, recursively, the targets of buffering handlers."""
    found: dict[int, logging.Handler] = {}
    pending = list(handlers)
    while pending:
        handler = pending.pop()
        if isinstance(handler, logging.Handler) and id(handler) not in found:
            found[id(handler)] = handler
            pending.append(getattr(handler, "target", None))
    return list(found.values())


def write(handler: Any, record: logging.LogRecord) -> None:
    """Pass a record to a handler, or to any other object with a `handle()` method."""
    attempt = _current()
    if attempt is None or isinstance(handler, logging.Handler):
        handler.handle(record)
    else:
        _handle(handler, "handle", handler.handle, record)


# ---- Wrappers. Each receives the handler, the method's name and the original method.


def _handle(handler: Any, name: str, method: Callable[..., Any], record: Any) -> Any:
    """Write and flush the record of the current attempt, unless the handler already has."""
    attempt = _current()
    # Another record is never skipped. Its errors count, because it may carry the same message.
    if attempt is None or getattr(record, "created", None) != attempt.created:
        return method(record)
    return id(handler) in attempt.written or _write(attempt, handler, method, record)


def _write(attempt: Attempt, handler: Any, handle: Callable[..., Any], record: Any) -> Any:
    before, emitted = len(attempt.errors), None
    try:
        emitted = handle(record)
        attempt.check(handler, "handle", emitted)
        if hasattr(handler, "flush"):
            attempt.check(handler, "flush", handler.flush())
        if emitted and len(attempt.errors) == before and _has_discarded(handler, record):
            raise ConnectionError(f"{handler!r} is closed or has no destination")
    except Exception as error:
        if isinstance(handler, logging.Handler):
            handler.handleError(record)
        else:
            attempt.errors.append(error)
    (attempt.succeeded if len(attempt.errors) == before else attempt.failed).add(id(handler))
    return emitted


def _call(handler: Any, name: str, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    result = method(*args, **kwargs)
    if result is not None and (attempt := _current()):
        attempt.check(handler, name, result)
    return result


def _handle_error(handler: Any, name: str, method: Callable[..., Any], record: Any) -> None:
    if attempt := _current():
        attempt.errors.append(sys.exc_info()[1] or RuntimeError("a handler failed"))
    method(record)


def _current() -> Attempt | None:
    return _attempts.get(threading.current_thread())


def _checked_connection(
    handler: Any, name: str, connect: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    """Return a connection that raises for an error status, which HTTPHandler would ignore."""
    connection = connect(*args, **kwargs)

    class Response(connection.response_class):  # type: ignore[misc, name-defined]
        def begin(self) -> None:
            super().begin()
            if self.status >= 400:
                raise ConnectionError(f"the server answered {self.status} {self.reason}")

    if _current():
        connection.response_class = Response
    return connection


def _has_discarded(handler: Any, record: logging.LogRecord) -> bool:
    """Return whether a standard handler is in a state where it drops records without an error.

    `logging.shutdown()` and `dictConfig()` close all handlers, even if a listener still uses them.
    """
    kind: Any = type(handler)
    if getattr(kind, "flush", None) is logging.handlers.MemoryHandler.flush:
        target = handler.target
        return target is None or (_has_discarded(target, record) and bool(target.filter(record)))
    if isinstance(handler, logging.FileHandler):  # In other modes, emit() reopens the file.
        closed = handler.stream is None and getattr(handler, "_closed", False)
        return handler.mode == "w" and closed
    base = logging.handlers.SocketHandler
    if not isinstance(handler, base):
        return False
    return kind.emit is base.emit and kind.send is base.send and not handler.sock
