"""The interface through which a supervisor reports what it is doing."""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from mpqueue._core.consumer import Item
from mpqueue._pool.capture import JobOutput
from mpqueue._pool.summary import Summary
from mpqueue._util import log

_SHOWN_MAX = 1 << 16


class OutputRelay:
    """Delivers the output of successful jobs, and delays their acks until it has done so.

    With this default implementation, jobs write directly to stdout, so no item is ever awaiting
    output.
    """

    captures = False
    """Whether the supervisor must collect the stdout of each job."""

    @property
    def pending(self) -> bool:
        """Whether any output has not been delivered yet."""
        return False

    @property
    def full(self) -> bool:
        """Whether so much output is waiting that no further job may start."""
        return False

    def poll_targets(self) -> Iterable[tuple[int, int, Callable[[], object]]]:
        """Return the descriptors that the event loop must watch, with events and callbacks."""
        return ()

    def submit(self, items: Sequence[Item[Any]], outputs: Sequence[JobOutput]) -> None:
        """Start to deliver `outputs`. take() returns `items` once the last output is delivered."""

    def take(self, signalled: bool) -> Sequence[Item[Any]]:
        """Remove and return the items whose output has been delivered, so they can be acked.

        Raise an exception if the output can never be delivered. `signalled` is true if a shutdown
        was requested.
        """
        return ()

    def announce_stall(self, uuid: str, progress: int) -> None:
        """Tell the reader of stdout that no item can be acked until it reads more output.

        `progress` is the current progress_of() value of the queue `uuid`.
        """

    def sync(self) -> None:
        """Make the delivered output durable, or raise OSError."""

    def adopt(self, pipe: int) -> None:
        """Deliver, if possible, what a background process still writes to an exited worker's pipe.

        The caller closes the descriptor.
        """

    def suspects(self) -> Sequence[Item[Any]]:
        """After the reader has exited, return the items whose output it may have rejected."""
        return ()

    def abandon(self) -> Sequence[Item[Any]]:
        """Remove and return all items that are awaiting output."""
        return ()


class Monitor:
    """Receives the events of a supervisor. This default implementation only logs messages."""

    def output_relay(self) -> OutputRelay:
        """Return the relay for the job output of one run."""
        return OutputRelay()

    def output_stalled(self) -> bool:
        """Return whether stdout has stopped accepting data, so that jobs may never finish."""
        return False

    def report(self, text: str, details: str = "") -> None:
        """Report a failure or a change of state. `details` is a traceback, if there is one."""
        log.warn("%s", f"{text}\n{details}".rstrip())

    def show_failed(self, outputs: Sequence[JobOutput]) -> None:
        """Copy the end of the collected stdout of an unsuccessful job to stderr."""
        for output in outputs:
            with contextlib.suppress(OSError):
                data = output.read(max(0, output.size - _SHOWN_MAX), _SHOWN_MAX)
                self.write_stderr(data.removesuffix(b"\n") + b"\n")

    def write_stderr(self, data: bytes) -> None:
        """Write `data` to stderr."""
        print(data.decode(errors="replace"), end="", file=sys.stderr, flush=True)

    def started(self) -> None:
        """Note that the supervisor has taken the consumer role."""

    def signalled(self) -> None:
        """Note a termination signal. This is called from the signal handler."""

    def stopping(self) -> None:
        """Note that no further job will be started."""

    def update(self, summary: Summary) -> float:
        """Receive the current counts, and return the monotonic time of the next required call."""
        return math.inf
