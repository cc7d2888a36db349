"""Detect that the server of a SocketHandler or SysLogHandler has closed the TCP connection.

The first send on such a connection succeeds, although the server never receives the data. The
checks ask the kernel for the connection's state, because unread data from the server would hide
the end of the stream from recv(). Unix sockets need no check, because their first send fails.
"""

import contextlib
import os
import select
import socket
import sys
import time
import weakref
from logging.handlers import SocketHandler, SysLogHandler
from typing import Any

from mpqueue._util import linux
from mpqueue._util.deadlines import monotonic

_CONFIRM_S = 5.0
_stalled = weakref.WeakSet[socket.socket]()  # The sockets whose last wait for space timed out.


def reconnect_if_closed(handler: Any) -> None:
    """Make the handler use a new connection if the server has closed the current one.

    A connection also counts as closed if the server has closed only its sending side, because a
    proxy does that when it loses the connection to the server behind it.

    A SysLogHandler that cannot re-create its TLS connection is not reconnected. Its socket is shut
    down instead, so that the next send fails.
    """
    old = _socket(handler)
    state = linux.tcp_state(old)
    if state is None or (state == linux.TCP_ESTABLISHED and not _tls_ended(handler)):
        return
    if isinstance(handler, SocketHandler):
        handler.sock = None
    elif hasattr(old, "do_handshake") and type(handler).createSocket is SysLogHandler.createSocket:
        # SysLogHandler.createSocket() would replace this TLS connection with an unencrypted one.
        # Shut the socket down instead, so that the send fails and a subclass can reconnect in its
        # own way. Use a duplicate descriptor, because SSLSocket.shutdown() would also turn off TLS.
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(old.fileno())) as raw:
            raw.shutdown(socket.SHUT_WR)
        return
    else:
        handler.createSocket()
    # Drain the old socket before closing it. Closing a socket that has unread data resets the
    # connection, which can discard records that were already sent.
    with contextlib.closing(old), contextlib.suppress(OSError):
        while state == linux.TCP_CLOSE_WAIT and os.read(old.fileno(), 65536):
            pass


def await_space(handler: Any, timeout_s: float) -> None:
    """Raise TimeoutError if the server stops reading and the handler's socket has no timeout.

    A send would block every handler of the listener. A timeout on the socket itself could leave a
    part of a record in the stream. After a timeout, later calls fail at once for as long as the
    buffer is full. This function also applies to Unix sockets.
    """
    sock = _socket(handler)
    if isinstance(sock, socket.socket) and sock.gettimeout() is None and sock.fileno() >= 0:
        (poller := select.poll()).register(sock, select.POLLOUT)
        if not poller.poll(0 if sock in _stalled else 1000 * timeout_s):
            _stalled.add(sock)
            raise TimeoutError(f"the server of {handler!r} has stopped reading")
        _stalled.discard(sock)


def confirm(handler: Any) -> None:
    """Raise ConnectionError if the connection ended before the server received the sent data.

    A server that closes the connection may still have received the record, for example if it closed
    only its sending side. Its kernel then acknowledges the data. If the record arrived after the
    server had closed the connection completely, its kernel sends a reset instead.

    If the server has closed its side, wait up to _CONFIRM_S seconds for that acknowledgment. If the
    connection is still established, return without waiting.
    """
    sock, deadline = _socket(handler), monotonic() + _CONFIRM_S
    while (state := linux.tcp_state(sock)) == linux.TCP_CLOSE_WAIT and monotonic() < deadline:
        if not linux.unacknowledged_bytes(sock.fileno()):
            return
        time.sleep(0.001)
    if state in (linux.TCP_CLOSED, linux.TCP_CLOSE_WAIT):
        raise ConnectionError(f"the server of {handler!r} closed the connection")


def _socket(handler: Any) -> Any:
    return getattr(handler, "sock" if isinstance(handler, SocketHandler) else "socket", None)


def _tls_ended(handler: Any) -> bool:
    """Return whether the server has ended the TLS session, which can leave TCP connected.

    This check discards data from the server, so it is skipped if the handler may read replies.
    """
    sock, kind, ssl = _socket(handler), type(handler), sys.modules.get("ssl")
    if not (
        ssl is not None
        and isinstance(sock, ssl.SSLSocket)
        and kind.emit in (SocketHandler.emit, SysLogHandler.emit)
        and getattr(kind, "send", None) in (SocketHandler.send, None)
    ):
        return False
    timeout = sock.gettimeout()
    sock.settimeout(0)
    try:
        return not all(sock.recv(65536) for _ in range(1024))
    except OSError as error:
        return not isinstance(error, ssl.SSLWantReadError | ssl.SSLWantWriteError)
    finally:
        sock.settimeout(timeout)
