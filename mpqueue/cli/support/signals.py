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
"""Signals this close together count as one. timeout(1) signals both its child and its group."""


class Interrupts:
    """Context manager in which the first SIGINT or SIGTERM raises and the second exits at once."""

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
            signal.signal(other, self._on_repeat)
        self.number = number
        watchdog.start()
        raise KeyboardInterrupt if number == signal.SIGINT else exit_codes.Terminated

    def _on_repeat(self, number: int, frame: FrameType | None) -> None:
        if time.monotonic() - self._raised > DUPLICATE_WINDOW_S:
            _exit_now(number)

    def _unraisable(self, error: sys.UnraisableHookArgs) -> None:
        """Exit if an interrupt was raised inside a destructor, where Python would ignore it."""
        if issubclass(error.exc_type, KeyboardInterrupt):
            _exit_now(signal.SIGINT)
        if issubclass(error.exc_type, exit_codes.Terminated):
            _exit_now(signal.SIGTERM)
        self._hook(error)


def _exit_now(number: int) -> None:
    """Kill the subcommand's child processes and exit without further cleanup."""
    processes = sys.modules.get("multiprocessing")
    for child in processes.active_children() if processes is not None else ():
        child.kill()
    os._exit(128 + number)
