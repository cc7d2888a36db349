"""A time limit for a client library that waits for an answer without end."""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


class Watch:
    """Cuts a connection when a call in `limit` has taken longer than it may, up to twice as long.

    The library then sees the end of the connection, and raises what it raises for that. One thread
    looks now and then, so that a call costs two stores.
    """

    def __init__(self, descriptor: int, timeout_s: float) -> None:
        """descriptor: of the socket, which stays the library's."""
        self._line = socket.socket(fileno=os.dup(descriptor))
        self._timeout_s = timeout_s
        self._since = 0.0
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._look, daemon=True)
        self._thread.start()

    @contextlib.contextmanager
    def limit(self) -> Iterator[None]:
        """For the calls in the block, together."""
        self._since = time.monotonic()
        try:
            yield
        finally:
            self._since = 0.0

    def close(self) -> None:
        """Ends the thread; the connection stays."""
        self._closed.set()
        self._thread.join()
        self._line.close()

    def _look(self) -> None:
        while not self._closed.wait(self._timeout_s / 2):
            since = self._since
            if since and time.monotonic() - since > self._timeout_s:
                with contextlib.suppress(OSError):
                    self._line.shutdown(socket.SHUT_RDWR)
