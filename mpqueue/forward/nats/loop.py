"""The event loop of a NATS connection, which has its own thread so that it answers pings.

A termination signal can raise an exception in the main thread at any point. A coroutine for which
that thread was waiting may then keep running in the event loop until the connection is closed.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from mpqueue._util import signals

_HEARTBEAT_S = 0.25


class LoopThread:
    """An event loop in a background thread. It can be started again after it has been stopped."""

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop
        self.thread: threading.Thread | None = None

    def start(self) -> None:
        """Create the event loop and start its thread."""

        def create() -> bool:
            self.loop = asyncio.new_event_loop()
            return True

        # Defer signals, because the finalizer of a partly constructed event loop would fail.
        signals.call_uninterrupted(create)
        (thread := threading.Thread(target=self.loop.run_forever, daemon=True)).start()
        # Set `self.thread` only after the thread has started. Otherwise, if the start failed,
        # stop() would wait forever for an event loop that is not running.
        self.thread = thread

    def run[T](self, work: Coroutine[Any, Any, T], heartbeat: Callable[[], object]) -> T:
        """Return the result of `work`, and call `heartbeat` regularly while waiting for it."""
        future = asyncio.run_coroutine_threadsafe(work, self.loop)
        try:
            while not future.done():
                with suppress(TimeoutError):
                    return future.result(_HEARTBEAT_S)
                heartbeat()
            return future.result()
        finally:
            if not future.done():
                self._ignore_errors()
                future.cancel()

    def stop(self, cleanup: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """If the event loop is running, run `cleanup` in it and then close it."""
        if (thread := self.thread) is None:
            return
        self._ignore_errors()
        asyncio.run_coroutine_threadsafe(cleanup(), self.loop).result()
        # Clear `thread` before stopping the loop. If a signal then interrupts this method, the next
        # call of stop() does not wait for an event loop that has already stopped.
        self.thread = None
        self.loop.call_soon_threadsafe(self.loop.stop)
        thread.join()
        self.loop.close()

    def _ignore_errors(self) -> None:
        """Stop asyncio from logging the errors of abandoned work.

        The NATS client can ignore a cancellation. The work then fails when its connection is gone.
        """
        self.loop.set_exception_handler(lambda loop, context: None)
