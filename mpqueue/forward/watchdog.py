"""Enforce a timeout on a client library that would otherwise wait indefinitely."""

from __future__ import annotations

import contextlib
import math
import os
import socket
import struct
import threading
import time
from collections.abc import Iterator

from mpqueue.forward.sink import SinkUnavailable


class Watchdog:
    """Shut down a socket when a `limit()` block exceeds the timeout.

    The library then raises a connection error that blames the server, and `limit()` replaces it
    with SinkUnavailable. A background thread polls twice per timeout period, which keeps `limit()`
    cheap but may delay the shutdown by half a period.
    """

    def __init__(self, descriptor: int, timeout_s: float) -> None:
        """Start watching a socket. The library keeps ownership of `descriptor`."""
        self._socket = socket.socket(fileno=os.dup(descriptor))
        self._timeout_s = timeout_s
        self._deadline = math.inf
        self._expired = False
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._poll, daemon=True)
        self._thread.start()

    @contextlib.contextmanager
    def limit(self, timeout_s: float | None = None) -> Iterator[None]:
        """Apply `timeout_s`, or else the default timeout, to the entire block."""
        self._deadline = time.monotonic() + (timeout_s or self._timeout_s)
        try:
            yield
        except Exception as error:
            if self._expired:
                raise SinkUnavailable("the server did not respond within --timeout") from error
            raise
        finally:
            self._deadline = math.inf

    def close(self) -> None:
        """Stop the thread. The connection stays open."""
        self._closed.set()
        self._thread.join()
        self._socket.close()

    def _poll(self) -> None:
        while not self._closed.wait(self._timeout_s / 2):
            if time.monotonic() > self._deadline:
                self._expired = True
                with contextlib.suppress(OSError):
                    # Discard unsent data on close. Otherwise, the kernel would keep sending it, and
                    # the server would hold the transaction's locks until it had all arrived.
                    linger = struct.pack("ii", 1, 0)
                    self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                    self._socket.shutdown(socket.SHUT_RDWR)
