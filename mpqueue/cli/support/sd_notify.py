"""What a service manager is told: that this is ready, alive, ending. Where there is none, nothing.

The protocol is that of sd_notify(3): datagrams to the socket that NOTIFY_SOCKET names.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
import time

_STATUS_S = 1.0


class Manager:
    """The one that started this process, for units with Type=notify and WatchdogSec.

    Its variables leave the environment: no child is to speak for this process.
    """

    def __init__(self) -> None:
        self._address = os.environ.pop("NOTIFY_SOCKET", "")
        if self._address.startswith("@"):  # of the abstract kind, which has no file
            self._address = "\0" + self._address[1:]
        microseconds = os.environ.pop("WATCHDOG_USEC", "")
        watched = os.environ.pop("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        asked = self._address and watched and microseconds.isdecimal() and int(microseconds)
        self.interval = int(microseconds) / 2e6 if asked else math.inf
        """Seconds from one sign of life to the next, half of what is allowed; inf if none is
        asked for."""
        self._sign_due = self.due = time.monotonic() + self.interval
        """When live() has something to tell, by the monotonic clock."""
        self._status, self._status_due = "", -math.inf

    def tell(self, *facts: str) -> None:
        """`READY=1`, `STOPPING=1`, `STATUS=...`. A manager that does not hear is no error."""
        if not self._address:
            return
        with (
            contextlib.suppress(OSError),
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as speaker,
        ):
            speaker.settimeout(1.0)
            speaker.sendto("\n".join(facts).encode(), self._address)

    def live(self, status: str = "") -> None:
        """A sign of life, if one is due; and the status, at most once a second, if it is new."""
        if not self._address:
            return
        now = time.monotonic()
        facts = []
        if now >= self._sign_due:
            self._sign_due = now + self.interval
            facts.append("WATCHDOG=1")
        if status != self._status and now >= self._status_due:
            self._status, self._status_due = status, now + _STATUS_S
            facts.append(f"STATUS={status}")
        if facts:
            self.tell(*facts)
        self.due = self._sign_due
        if status != self._status:
            self.due = min(self.due, self._status_due)
