"""Child processes for `bench` and `demo` that handle signals and errors without tracebacks."""

import multiprocessing
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

from mpqueue._util.signals import TERMINATING, not_ignored
from mpqueue.cli.support import exit_codes, output, queues


def start(target: Callable[..., None], *args: Any) -> BaseProcess:
    """Fork a child, with termination signals masked until it has installed its own handlers."""
    process = multiprocessing.get_context("fork").Process(target=_child, args=(target, args))
    with _signals_masked():
        process.start()
    return process


@contextmanager
def work_directory(prefix: str, path: str | None) -> Iterator[tuple[Path, str]]:
    """Yield a temporary directory and the path for a new queue, which is `path` if that is given.

    A signal during the creation of the directory leaves no files behind.
    """
    if path and queues.exists(path):
        raise exit_codes.UsageError(f"{path} already contains a queue; choose another path")
    with ExitStack() as stack:
        with _signals_masked():
            work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=prefix)))
        yield work, path or str(work / "queue")


@contextmanager
def _signals_masked() -> Iterator[None]:
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, TERMINATING)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def kill_all() -> None:
    """Kill and reap the remaining children that were started with `multiprocessing`."""
    for process in multiprocessing.active_children():
        process.kill()
        process.join()


def check(processes: list[BaseProcess], role: str) -> None:
    """Raise WorkerFailed if any of `processes` has exited with a nonzero status or by a signal.

    The message does not give the cause, because a child prints its own error.
    """
    for process in processes:
        if process.exitcode:
            raise exit_codes.WorkerFailed(
                f"{role} {process.pid} failed with exit code {process.exitcode}"
            )


class StartBarrier:
    """A barrier at which child processes wait until the parent releases them together.

    It uses pipes because an exception from a signal handler can leave the lock of a
    multiprocessing.Barrier in an inconsistent state.
    """

    def __init__(self) -> None:
        self._arrivals, self._arrive = os.pipe()
        self._start, self._go = os.pipe()

    def close(self) -> None:
        for descriptor in (self._arrivals, self._arrive, self._start, self._go):
            os.close(descriptor)

    def wait(self) -> None:
        """Block the calling child until the parent releases it or exits."""
        # Close the child's copy of the write end, so that the read below returns if the parent
        # exits.
        os.close(self._go)
        os.write(self._arrive, b".")
        os.read(self._start, 1)

    def release(self, processes: list[BaseProcess], timeout: float) -> None:
        """Wait for all `processes` to reach the barrier, then release them.

        Raises WorkerFailed if a process exits early, or if `timeout` seconds pass without another
        process reaching the barrier.
        """
        missing = len(processes)
        while missing:
            ready = wait([self._arrivals, *(process.sentinel for process in processes)], timeout)
            check(processes, "process")
            if self._arrivals not in ready:
                raise exit_codes.WorkerFailed(
                    f"{missing} of {len(processes)} worker processes did not start within "
                    f"{timeout:g} seconds; try again with fewer processes or on a less busy machine"
                )
            missing -= len(os.read(self._arrivals, missing))
        os.write(self._go, b"." * len(processes))


def _child(target: Callable[..., None], args: tuple[Any, ...]) -> None:
    # Ctrl-C signals the whole process group. Only the parent handles it, by killing its children.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for number in (signal.SIGTERM, *not_ignored(signal.SIGHUP)):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, TERMINATING)
    try:
        target(*args)
    except Exception as error:
        code = exit_codes.for_error(error)
        if code < 0:
            raise
        output.report(str(error) or type(error).__name__)
        sys.exit(code)
