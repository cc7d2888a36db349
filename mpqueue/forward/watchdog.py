"""Enforce a timeout on a client library that would otherwise wait indefinitely."""

import contextlib
import math
import os
import socket
import struct
import threading
import time
from collections.abc import Iterator

from mpqueue._util import linux
from mpqueue.forward.sink import NO_RESPONSE, SinkUnavailable

_POLLS = 10  # The number of polls in each timeout period.


def discard_on_close(sock: socket.socket, *, enable: bool = True) -> None:
    """Choose whether closing a socket discards its unsent data and resets the connection.

    By default, the kernel keeps sending an abandoned request. That request competes with the next
    connection for a slow link, and can reach the server long after it was retried.
    """
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", enable, 0))


class Watchdog:
    """Shut down a socket when the server does not respond in time during a `limit()` block.

    The shutdown makes the client library raise a connection error, which `limit()` replaces with
    SinkUnavailable. A background thread polls the socket. That keeps `limit()` cheap, but can delay
    the shutdown by a fifth of the default timeout.
    """

    def __init__(self, descriptor: int, timeout_s: float) -> None:
        """Start watching a socket. The library keeps ownership of `descriptor`."""
        self._socket = socket.socket(fileno=os.dup(descriptor))
        self._timeout_s = timeout_s
        self._deadline = math.inf
        # The time that the server is given again whenever data arrives from it, or 0.
        self._extension_s = 0.0
        self._expired = False
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._poll, daemon=True)
        self._thread.start()

    @contextlib.contextmanager
    def limit(self, timeout_s: float | None = None, *, total: bool = False) -> Iterator[None]:
        """Apply `timeout_s`, or else the default timeout, to the block.

        Unless `total` is true, the timeout restarts whenever data arrives over TCP. On a slow link,
        a block with many requests or a large response could otherwise never complete.
        """
        self._extension_s = 0 if total else timeout_s or self._timeout_s
        self._deadline = time.monotonic() + (timeout_s or self._timeout_s)
        try:
            yield
        except Exception as error:
            if self._expired:
                raise SinkUnavailable(NO_RESPONSE) from error
            raise
        finally:
            self._deadline = math.inf

    def limit_request(self, began: float) -> None:
        """Stop treating incoming data as progress if the current request is overdue.

        `began` is the `time.monotonic()` at which the request was sent. Without this limit, a
        server that keeps sending notices but no result would never time out.
        """
        if time.monotonic() - began > self._extension_s:
            self._extension_s = 0

    def close(self) -> None:
        """Stop the thread. The connection stays open."""
        self._closed.set()
        self._thread.join()
        self._socket.close()

    def _poll(self) -> None:
        received, received_at = 0, -math.inf
        while not self._closed.wait(self._timeout_s / _POLLS):
            now = time.monotonic()
            if (latest := linux.tcp_received_bytes(self._socket)) != received:
                received, received_at = latest, now
            if now >= max(self._deadline, received_at + self._extension_s):
                self._expired = True
                discard_on_close(self._socket)
                with contextlib.suppress(OSError):
                    self._socket.shutdown(socket.SHUT_RDWR)
