"""Detect a deadlock in which a command run by `mpqueue exec` puts into its own, full queue.

When a command's put is waiting for space, the command notifies `mpqueue exec`. It inherits no
descriptor for that purpose, so it sends a datagram to an abstract Unix socket. The environment
variable MPQUEUE_EXEC_JOB holds the job's address, in the form "QUEUE_UUID.RUN:JOB". RUN and JOB are
random strings that identify the `mpqueue exec` process and the command. The part before the colon
is the socket's name. Any local user can see that name, but cannot pose as a job without JOB.
"""

import _socket
import contextlib
import os
from collections.abc import Callable
from typing import Any

VARIABLE = b"MPQUEUE_EXEC_JOB"
_REPLY_TIMEOUT_S = 1.0


def is_deadlocked(queue: Any, progress: int) -> bool:
    """Tell `mpqueue exec` that a put is waiting for space, and return whether the put must fail.

    `progress` is a counter that increases whenever an item enters or leaves `queue`.
    """
    job_address = os.environb.get(VARIABLE, b"")
    if job_address.startswith(queue.uuid.encode()):
        with contextlib.suppress(OSError), contextlib.closing(_open(b"")) as connection:
            connection.settimeout(_REPLY_TIMEOUT_S)
            connection.connect(b"\0" + job_address.partition(b":")[0])
            connection.send(progress.to_bytes(8) + job_address)
            return connection.recv(1) == b"1"
    return False


def _open(address: bytes) -> _socket.socket:
    connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
    connection.setblocking(False)
    connection.bind(address)  # The kernel replaces an empty address with an unused one.
    return connection


class Listener:
    """The socket on which `mpqueue exec` learns that a command's put is waiting for space.

    If a sandbox forbids creating the socket, deadlocks are not detected.
    """

    def __init__(self, uuid: str) -> None:
        self._name = f"{uuid}.{os.urandom(8).hex()}"
        self.socket: _socket.socket | None = None
        with contextlib.suppress(OSError):
            self.socket = _open(b"\0" + self._name.encode())

    def new_address(self) -> bytes:
        """Return a unique address for a new command's MPQUEUE_EXEC_JOB environment variable."""
        return f"{self._name}:{os.urandom(8).hex()}".encode()

    def answer(self, refuses: Callable[[bytes, int], bool]) -> None:
        """Read one message from a blocked command, and reply whether its put must fail.

        The put must fail if `refuses` returns true. Its arguments are the command's address (from
        new_address()) and the `progress` value that the command passed to is_deadlocked().
        """
        assert self.socket is not None
        with contextlib.suppress(OSError):
            data, sender = self.socket.recvfrom(256)
            if sender:
                self.socket.sendto(b"%d" % refuses(data[8:], int.from_bytes(data[:8])), sender)

    def close(self) -> None:
        if self.socket is not None:
            self.socket.close()
