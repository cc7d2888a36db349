"""Find the logging handlers that a listener can reach, and keep them wrapped while it runs."""

from __future__ import annotations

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
from mpqueue.logging.wrappers import install_hooks, lock, loggers, owns, unwrap, wrap

_REWRAPS_PER_REFRESH = 64  # Limits the average cost of looking for discarded handlers.


class Watch:
    """Tracks the handlers that one listener calls. `uuid` identifies the listener's queue."""

    def __init__(self, listener: Any, uuid: str) -> None:
        install_hooks()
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
        attached = [each for logger in loggers() for each in getattr(logger, "handlers", ())]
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
            with lock:
                unwrap(self.adopted.pop())

    def is_rerouted(self) -> bool:
        """Return whether the application has removed a handler that still has records to retry."""
        for output in self.outputs.values():
            if output.backlog and not all(owns(*pair) for pair in output.route):
                return True
        return False

    def reset(self) -> None:
        """Forget the records that await a retry, and forget that any handler was detached."""
        for output in self.root, *self.outputs.values():
            output.backlog.clear()
            output.failures = 0
            output.route = [pair for pair in output.route if owns(*pair)]

    def _update(self, handlers: list[logging.Handler]) -> None:
        current = {id(handler): handler for handler in handlers}
        with lock:
            for key in current.keys() - self._watched:
                wrap(current[key])
            for key in self._watched - current.keys():
                unwrap(key)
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
            # Another thread may still be constructing the handler, so its __getattr__() can fail.
            with contextlib.suppress(Exception):
                pending.append(getattr(handler, "target", None))
    return list(found.values())
