"""Deliver signals to a subcommand, either as exceptions or through a pipe."""

import os
import signal
import sys
import time
from types import FrameType
from typing import Any, ClassVar, Self

from mpqueue._util.deferral import Deferral
from mpqueue._util.signals import DUPLICATE_WINDOW_S, TERMINATING, keep_exit_statuses, not_ignored
from mpqueue.cli.support import exit_codes
from mpqueue.cli.support.watchdog import watchdog

# The signals whose default action ends the process and that can be handled, apart from those that
# report a hardware fault.
_FATAL = signal.valid_signals() - {
    *(signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH),
    *(signal.SIGKILL, signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU),
    *(signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV),
}
_DEFERRAL_MAX_S = 2.0


class SignalPipe:
    """Context manager in which the given signals make `descriptor` readable."""

    def __init__(self, *numbers: int) -> None:
        self._numbers = numbers

    def __enter__(self) -> Self:
        self.descriptor, self._write_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._previous_fd = signal.set_wakeup_fd(self._write_fd, warn_on_full_buffer=False)
        self._previous = {number: signal.signal(number, self._handle) for number in self._numbers}
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._previous.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._previous_fd)
        os.close(self.descriptor)
        os.close(self._write_fd)

    def read(self) -> bytes:
        """Return the numbers of the signals that arrived. `descriptor` must be readable."""
        return os.read(self.descriptor, 4096)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        """Do nothing. The interpreter writes the signal number to the pipe."""


class Interrupts:
    """Context manager that raises KeyboardInterrupt on SIGINT and Terminated on SIGTERM or SIGHUP.

    If the process ignores one of them on entry, it stays ignored. A second signal makes the process
    exit immediately, unless it arrives within `DUPLICATE_WINDOW_S` of the first.

    If SIGCHLD is ignored, it is reset to its default action within the block, because the kernel
    would otherwise discard the exit statuses of child processes.
    """

    number = 0
    _raised = 0.0
    status_is_final = False
    _current: ClassVar[Interrupts | None] = None

    def __init__(self, *, exiting: bool = False) -> None:
        """`exiting` is true if the process exits after the block."""
        self._exiting = exiting
        self._deferral = Deferral()

    @classmethod
    def defer_with(cls, deferral: Deferral) -> None:
        """Let `deferral` postpone the Terminated exception that SIGTERM or SIGHUP raises.

        If a signal arrives while `deferral.is_active` is true, the exception is raised when the
        deferral ends, or after `_DEFERRAL_MAX_S` at the latest.
        """
        if cls._current is not None:
            cls._current._deferral = deferral

    @classmethod
    def finalize_status(cls) -> None:
        """Keep later signals from interrupting the subcommand or changing its exit status.

        For example, `forward` calls this before it clears its saved record of lost items. From then
        on, only exit status 5 reports the loss, so SIGTERM must not change it to 143. The caller
        must exit soon afterward.
        """
        if (current := cls._current) is None:
            return
        current.status_is_final = True
        if current._exiting:
            # Stop the watchdog before ignoring the signals. Stopping it restores the previous
            # SIGALRM handler, which would replace the SIG_IGN that the loop below sets.
            watchdog.stop()
            for number in _FATAL:
                if signal.getsignal(number) is signal.SIG_DFL:
                    signal.signal(number, signal.SIG_IGN)
            if current.number:
                watchdog.start()

    @classmethod
    def restore(cls, number: int, handler: Any) -> None:
        """Restore `handler` as the handler of the signal `number`.

        If finalize_status() was called and the process is about to exit, ignore the signal instead.
        """
        current = cls._current
        # The interpreter removes Python handlers during its shutdown, but leaves SIG_IGN in place.
        ignore = current is not None and current._exiting and current.status_is_final
        signal.signal(number, signal.SIG_IGN if ignore else handler)

    def __enter__(self) -> None:
        Interrupts._current = self
        self._hook = sys.unraisablehook
        numbers = not_ignored(*TERMINATING)
        self._previous = {number: signal.getsignal(number) for number in numbers}
        sys.unraisablehook = self._unraisable
        for number in self._previous:
            signal.signal(number, self._raise)
        self._ignored_children = keep_exit_statuses()

    def __exit__(self, *_: object) -> None:
        if self._ignored_children:
            signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        for number, handler in self._previous.items():
            self.restore(number, handler)
        sys.unraisablehook = self._hook
        Interrupts._current = None

    def _raise(self, number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if self.number:
            if not self.status_is_final and now - self._raised > DUPLICATE_WINDOW_S:
                _exit_now(number)
            return
        self._raised, self.number = now, number
        watchdog.start()
        if self.status_is_final:
            return
        if number == signal.SIGINT:
            raise KeyboardInterrupt
        if not self._deferral.is_active:
            raise exit_codes.Terminated(number)
        self._deferral.pending = exit_codes.Terminated(number)
        watchdog.call_at(now + _DEFERRAL_MAX_S, self._deferral.end)

    def _unraisable(self, error: sys.UnraisableHookArgs) -> None:
        """Exit if an interrupt was raised inside a destructor, where Python would ignore it."""
        if issubclass(error.exc_type, KeyboardInterrupt):
            _exit_now(signal.SIGINT)
        if isinstance(error.exc_value, exit_codes.Terminated):
            _exit_now(error.exc_value.number)
        self._hook(error)


def _exit_now(number: int) -> None:
    """Kill the children started with `multiprocessing`, and exit without further cleanup."""
    processes = sys.modules.get("multiprocessing")
    for child in processes.active_children() if processes is not None else ():
        child.kill()
    os._exit(128 + number)
