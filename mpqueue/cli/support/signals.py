"""Turn SIGINT and SIGTERM into exceptions while a subcommand runs."""

from __future__ import annotations

import os
import signal
import sys
import time
from types import FrameType

from mpqueue.cli.support import exit_codes
from mpqueue.cli.support.watchdog import watchdog

DUPLICATE_WINDOW_S = 0.1


class Interrupts:
    """While a subcommand runs: SIGINT and SIGTERM raise once, the next one does not wait for the end.

    `timeout` signals its child and then the group: what comes within `DUPLICATE_WINDOW_S` is the same signal.
    """

    number = 0

    def __enter__(self) -> None:
        self._hook = sys.unraisablehook
        self._previous = {
            number: signal.getsignal(number)
            for number in (signal.SIGINT, signal.SIGTERM)
            if signal.getsignal(number) is not signal.SIG_IGN
        }
        sys.unraisablehook = self._unraisable
        for number in self._previous:
            signal.signal(number, self._raise)

    def __exit__(self, *_: object) -> None:
        for number, handler in self._previous.items():
            signal.signal(number, handler)
        sys.unraisablehook = self._hook

    def _raise(self, number: int, frame: FrameType | None) -> None:
        self._raised = time.monotonic()
        for other in self._previous:
            signal.signal(other, self._again)
        self.number = number
        watchdog.start()
        raise KeyboardInterrupt if number == signal.SIGINT else exit_codes.Terminated

    def _again(self, number: int, frame: FrameType | None) -> None:
        if time.monotonic() - self._raised > DUPLICATE_WINDOW_S:
            _leave(number)

    def _unraisable(self, error: sys.UnraisableHookArgs) -> None:
        """An interrupt that struck in a destructor was printed and forgotten there."""
        if issubclass(error.exc_type, KeyboardInterrupt):
            _leave(signal.SIGINT)
        if issubclass(error.exc_type, exit_codes.Terminated):
            _leave(signal.SIGTERM)
        self._hook(error)


def _leave(number: int) -> None:
    """At once, but no process that the subcommand started goes on."""
    processes = sys.modules.get("multiprocessing")
    for child in processes.active_children() if processes is not None else ():
        child.kill()
    os._exit(128 + number)
