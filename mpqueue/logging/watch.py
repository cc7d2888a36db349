"""Find the logging handlers that a listener can reach, and keep them wrapped while it runs."""

import contextlib
import logging
import logging.handlers
import weakref
from collections.abc import Iterable
from typing import Any

from mpqueue.logging.output import (
    Delivery,
    Output,
    Write,
)
from mpqueue.logging.unsynced import UnsyncedFiles
from mpqueue.logging.wrappers import Wrapped, copies, install_hooks, lock, loggers, owns, wrap

# To free the handlers that the application has discarded, refresh() must unwrap handlers and wrap
# them again, which is slow. It therefore rewraps only about this many handlers per call on average.
# For example, 640 handlers are all rewrapped on every tenth call. A call counts only if the set of
# handlers has changed since the previous one.
_REWRAPS_PER_REFRESH = 64


class Watch:
    """Tracks the handlers that one listener calls. `uuid` identifies the listener's queue."""

    def __init__(self, listener: Any, uuid: str) -> None:
        install_hooks()
        self._listener, self.uuid = listener, uuid
        # Track the listener itself like a handler, because its handle() and prepare() can fail too.
        self.root = Output(self, listener, listener.handle, "never")
        self.outputs: dict[int, Output] = {}  # Each handler's Output, by the handler's id().
        self.output: Output | None = None  # The Output of the handler that is being called, if any.
        self.finished: list[Delivery] = []
        self.unsynced = UnsyncedFiles()
        self.file_writers: set[str] = set()  # The `Output.name` of handlers that may write files.
        self.adopted: dict[int, Wrapped] = {}  # The handlers created during the current write.
        self._watched = weakref.WeakValueDictionary[int, Wrapped]()
        self._refreshes = 0  # The refreshes since unattached handlers were last unwrapped.
        self._newest: object = None
        self._handlers: object = None

    def prune(self) -> bool:
        """Discard the `Output` of each idle handler, if the set of handlers has changed.

        Return whether the set has changed since the last refresh(), which means that a handler was
        created or the listener's list of handlers was replaced. A handler is idle if it has nothing
        to write or flush.
        """
        if _newest() == self._newest and self._listener.handlers is self._handlers:
            return False
        self.outputs = {key: x for key, x in self.outputs.items() if x.backlog or x.unflushed}
        return True

    def refresh(self) -> None:
        """Wrap the methods of all current handlers of the process, and unwrap removed ones."""
        if not self.prune():
            return
        registered = logging._handlerList  # type: ignore[attr-defined]
        self._newest, self._handlers = _newest(), self._listener.handlers
        handlers = [*self._listener.handlers, *(each.handler for each in self.outputs.values())]
        # Also ask the loggers for their handlers. dictConfig() empties `registered`, but leaves
        # handlers attached to the loggers that it does not configure.
        attached = [each for logger in loggers() for each in getattr(logger, "handlers", ())]
        # Wrapping a handler creates a reference cycle, which keeps the handler alive after the
        # application has discarded it. Periodically unwrap the handlers that are not attached to a
        # logger or to the listener, so that discarded ones are freed. Then rewrap the rest.
        self._refreshes += 1
        if self._refreshes * _REWRAPS_PER_REFRESH >= len(self._watched):
            self._refreshes = 0
            self._update(with_targets([*handlers, *attached]))
        self._update(with_targets([*handlers, *attached, *(x() for x in registered + copies)]))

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
        """Record that no handler is running, and unwrap the handlers created during the write."""
        self.output = None
        while self.adopted:
            with lock:
                self.adopted.popitem()[1].release()

    def is_rerouted(self) -> bool:
        """Return whether the application has removed a handler that still has records to retry."""
        for output in self.outputs.values():
            if output.backlog and not all(owns(*pair) for pair in output.route):
                return True
        return False

    def has_only_idle_loggers(self) -> bool:
        """Return whether the listener passes records only to loggers that cannot write them.

        `logging.lastResort` does not count as a handler, because it drops records below WARNING.
        """
        return all(map(_is_idle_logger, self._listener.handlers))

    def reset(self) -> None:
        """Cancel all pending retries, and update each handler's `Output.route`.

        The update drops each (owner, handler) pair whose handler was removed from that owner.
        """
        for output in self.root, *self.outputs.values():
            output.backlog.clear()
            output.failures = 0
            output.route = [pair for pair in output.route if owns(*pair)]

    def _update(self, handlers: list[logging.Handler]) -> None:
        current = {id(handler): handler for handler in handlers}
        with lock:
            watched = dict(self._watched.items())
            for key in current.keys() - watched.keys():
                self._watched[key] = wrap(current[key])
            for key in watched.keys() - current.keys():
                self._watched.pop(key).release()

    def close(self) -> None:
        """Restore the methods of the handlers that no other listener watches."""
        self._update([])
        self.unsynced.close()


def _is_idle_logger(target: Any) -> bool:
    # A Logger subclass that overrides one of these methods may write records without a handler.
    for name in ("handle", "callHandlers"):
        if getattr(type(target), name, None) is not getattr(logging.Logger, name):
            return False
    return target.disabled or not handlers_of(target)


def handlers_of(logger: Any) -> list[logging.Handler]:
    """Return a logger's handlers, including those of the ancestors to which it propagates."""
    handlers = []
    while logger:
        handlers += logger.handlers
        logger = logger.propagate and logger.parent
    return handlers


def _newest() -> object:
    """Return a value that changes whenever a handler is created or copied."""
    return logging._handlerList[-1:] + copies[-1:]  # type: ignore[attr-defined]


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
