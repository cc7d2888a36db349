"""Enforce a timeout on a client library that would otherwise wait indefinitely."""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
from collections.abc import Iterator


class Watchdog:
    """Shut down a socket when a `limit()` block exceeds the timeout.

    The library then raises its usual connection error. A background thread polls twice per timeout
    period, which keeps `limit()` cheap but may delay the shutdown by half a period.
    """

    def __init__(self, descriptor: int, timeout_s: float) -> None:
        """Start watching a socket. The library keeps ownership of `descriptor`."""
        self._socket = socket.socket(fileno=os.dup(descriptor))
        self._timeout_s = timeout_s
        self._since = 0.0
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._poll, daemon=True)
        self._thread.start()

    @contextlib.contextmanager
    def limit(self) -> Iterator[None]:
        """Apply the timeout to the entire block."""
        self._since = time.monotonic()
        try:
            yield
        finally:
            self._since = 0.0

    def close(self) -> None:
        """Stop the thread. The connection stays open."""
        self._closed.set()
        self._thread.join()
        self._socket.close()

    def _poll(self) -> None:
        while not self._closed.wait(self._timeout_s / 2):
            since = self._since
            if since and time.monotonic() - since > self._timeout_s:
                with contextlib.suppress(OSError):
                    self._socket.shutdown(socket.SHUT_RDWR)
