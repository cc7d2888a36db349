"""The interface through which a supervisor reports what it is doing."""

import contextlib
import math
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from mpqueue._core.consumer import Item
from mpqueue._core.queue import Queue
from mpqueue._pool.capture import JobOutput
from mpqueue._pool.summary import Summary
from mpqueue._util import log

_SHOWN_MAX = 1 << 16


class OutputRelay:
    """Delivers the output of successful jobs, and delays their acks until it has done so.

    With this default implementation, jobs write directly to stdout, so no ack is ever delayed.
    """

    captures = False
    """Whether the supervisor must collect the stdout of each job."""
    queue: Queue[Any]
    """The queue that the jobs come from. The supervisor sets it."""
    poll_s = 0.01
    """The seconds between checks of whether the output on stdout has been read.

    The supervisor must check repeatedly, because poll() has no event for that.
    """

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
        """Start to write the collected stdout of successful jobs to this process's stdout.

        `items` are the items of those jobs. take() returns them once all the output is delivered.
        """

    def separates_jobs(self) -> bool:
        """Return whether the output of each job must be passed to submit() in a separate call."""
        return False

    def take(self, signaled: bool) -> Sequence[Item[Any]]:
        """Remove and return the items whose output has been delivered, so they can be acked.

        Raise an exception if the output can never be delivered. `signaled` is true if a shutdown
        was requested.
        """
        return ()

    def announce_stall(self, uuid: str, progress: int) -> None:
        """Tell the program that reads stdout that no item can be acked until it reads more.

        `uuid` identifies the queue. `progress` is a counter that increases whenever an item enters
        or leaves that queue.
        """

    def sync(self) -> None:
        """Make the delivered output durable, or raise OSError."""

    def adopt(self, pipe: int) -> None:
        """Keep relaying the output from `pipe`, the stdout of an exited worker, if possible.

        A subprocess of the worker may still write to the pipe. The caller closes the descriptor.
        """

    def suspects(self) -> Sequence[Item[Any]]:
        """Return the items whose output the next command in a shell pipeline may have rejected."""
        return ()

    def abandon(self) -> Sequence[Item[Any]]:
        """Stop waiting for output to be delivered, and return the items that are still unacked."""
        return ()


class Monitor:
    """Receives the events of a supervisor. This default implementation only logs messages."""

    def output_relay(self) -> OutputRelay:
        """Return the object that passes the output of jobs on to stdout during one run."""
        return OutputRelay()

    def output_stalled(self) -> bool:
        """Return whether stdout has stopped accepting data, so that jobs may never finish."""
        return False

    def report(self, text: str, details: str = "") -> None:
        """Log the message `text`, followed by the traceback `details` if there is one."""
        log.warn("%s", f"{text}\n{details}".rstrip())

    def show_failed(self, outputs: Sequence[JobOutput]) -> None:
        """Copy the last _SHOWN_MAX bytes of an unsuccessful job's stdout to stderr."""
        for output in outputs:
            with contextlib.suppress(OSError):
                data = output.read(max(0, output.size - _SHOWN_MAX), _SHOWN_MAX)
                self.write_stderr(data.removesuffix(b"\n") + b"\n")

    def write_stderr(self, data: bytes) -> None:
        print(data.decode(errors="replace"), end="", file=sys.stderr, flush=True)

    def started(self) -> None:
        """Handle the start of a run. The supervisor has just become the queue's consumer."""

    def signaled(self) -> None:
        """Handle a termination signal. This is called from the signal handler."""

    def stopping(self) -> None:
        """Handle the start of a shutdown. The supervisor starts no more jobs."""

    def update(self, summary: Summary) -> float:
        """Receive the job counts so far. Return the monotonic time at which to be called again."""
        return math.inf
