"""Report readiness, liveness and status to systemd, using the sd_notify(3) protocol.

All calls do nothing if NOTIFY_SOCKET is not set.
"""

import contextlib
import math
import os
import socket
import time

_STATUS_S = 1.0


class Notifier:
    """Sends notifications for a unit with Type=notify and, optionally, WatchdogSec.

    The constructor removes the protocol's environment variables, so that child processes cannot use
    them. A second Notifier in the same process therefore sends nothing.
    """

    def __init__(self) -> None:
        self._address = os.environ.pop("NOTIFY_SOCKET", "")
        if self._address.startswith("@"):  # An address in the abstract socket namespace.
            self._address = "\0" + self._address[1:]
        microseconds = os.environ.pop("WATCHDOG_USEC", "")
        watched = os.environ.pop("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        enabled = self._address and watched and microseconds.isdecimal() and int(microseconds)
        self.interval = int(microseconds) / 2e6 if enabled else math.inf
        """Seconds between heartbeats: half the watchdog timeout, or infinity without a watchdog."""
        self._ping_due = self.due = time.monotonic() + self.interval
        """The monotonic time at which heartbeat() must next be called."""
        self._status, self._status_due = "", -math.inf
        self._ready = False

    def notify(self, *assignments: str) -> None:
        """Send assignments such as `READY=1` or `STOPPING=1`, ignoring delivery errors."""
        if not self._address:
            return
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.settimeout(1.0)
            sock.sendto("\n".join(assignments).encode(), self._address)

    def alive(self, status: str = "") -> None:
        """Like `heartbeat`, but also report readiness on the first call."""
        if not self._ready:
            self._ready = True
            self.notify("READY=1")
        self.heartbeat(status)

    def heartbeat(self, status: str = "") -> None:
        """Ping the watchdog if a ping is due, and send a changed status at most once per second."""
        if not self._address:
            return
        now = time.monotonic()
        assignments = []
        if now >= self._ping_due:
            self._ping_due = now + self.interval
            assignments.append("WATCHDOG=1")
        if status != self._status and now >= self._status_due:
            self._status, self._status_due = status, now + _STATUS_S
            assignments.append(f"STATUS={status}")
        if assignments:
            self.notify(*assignments)
        self.due = self._ping_due
        if status != self._status:
            self.due = min(self.due, self._status_due)
