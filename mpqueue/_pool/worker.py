"""A worker process, as the supervisor sees it."""

import contextlib
import errno
import math
import multiprocessing.process
import os
import select
import signal
import threading
import time
import warnings
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from multiprocessing.connection import Connection
from traceback import walk_tb
from typing import Any

from mpqueue._core.consumer import Item
from mpqueue._native import pidfd_open
from mpqueue._pool import fork_signals, handler, output
from mpqueue._pool.capture import Capture, JobOutput
from mpqueue._pool.channel import END, JOB, QUIT, Channel, ViaFile
from mpqueue._pool.heap import RepeatedSearch
from mpqueue._pool.supervisor import Child
from mpqueue._util import linux
from mpqueue._util.paths import working_directory
from mpqueue.codecs.encrypted import is_encrypted

_processes: weakref.WeakSet[Any] = weakref.WeakSet()


def _forget_workers() -> None:
    """Keep a forked child of the supervisor from waiting for the pool's workers when it exits.

    After a plain os.fork(), such as gunicorn uses, `multiprocessing` in the child still lists the
    pool's workers as its own children, and would call join() on them at exit.
    """
    multiprocessing.process._children.difference_update(_processes)  # type: ignore[attr-defined]


os.register_at_fork(after_in_child=_forget_workers)


def _check_working_directory() -> None:
    """Raise a clear error if a new worker could not enter the working directory.

    multiprocessing would also fail, but without stating the cause.
    """
    if not os.access(directory := working_directory(), os.X_OK, effective_ids=True):
        raise PermissionError(
            errno.EACCES,
            f"this user may not enter the working directory {directory}; "
            "restart the program in a directory that it may enter",
        )


def _close_launch_pipes(error: BaseException) -> None:
    """Close the two pipes that the "fork" start method of `multiprocessing` leaks if it fails.

    While other workers are running, the pool retries a failed fork() indefinitely, so the leak
    would use up all descriptors. The descriptor numbers are stored only in the local variables of
    the failed call, so this function reads them from the traceback of `error`.
    """
    for frame, _ in walk_tb(error.__traceback__):
        module, variables = frame.f_globals.get("__name__"), frame.f_locals
        if module == "multiprocessing.popen_fork" and not hasattr(variables.get("self"), "pid"):
            for read, write in ("parent_r", "child_w"), ("child_r", "parent_w"):
                # A later Python may close the pipes itself, and other files could then reuse the
                # numbers. Close them only if they are still the two ends of one pipe.
                with contextlib.suppress(KeyError, OSError):
                    if os.path.sameopenfile(variables[read], variables[write]):
                        os.close(variables[read])
                        os.close(variables[write])


@contextlib.contextmanager
def _ignore_native_threads(start_method: str) -> Iterator[None]:
    """Suppress Python's warning about fork() if the application has no other Python thread.

    The queue's native threads trigger that warning, although they are safe to fork with. Under
    `-W error`, Python 3.15 would raise it and stop the pool.
    """
    if start_method != "fork" or threading.active_count() > 1:
        yield
        return
    with warnings.catch_warnings():
        # The worker inherits this filter. The process ID keeps it from matching a job's own forks.
        message = rf"This process \(pid={os.getpid()}\) is multi-threaded"
        warnings.filterwarnings("ignore", message, DeprecationWarning)
        yield


@dataclass
class Slot:
    """A place for one worker, which is refilled whenever that worker ends."""

    has_started: bool = False  # Whether any worker in this slot has become ready.
    failures: int = 0  # The number of consecutive workers that failed to start.
    start_at: float = 0.0  # When to start the next worker, or infinity while the slot has one.


class Worker(Child):
    """A long-lived process and the batch of jobs that it was last given."""

    items: list[Item[Any]]

    def __init__(
        self,
        slot: Slot,
        context: Any,
        application: handler.Application,
        tasks: float,
        capture: bool,
        files: RepeatedSearch,
    ) -> None:
        """Start a worker that the pool replaces after `tasks` jobs.

        If `capture` is true, the supervisor collects the worker's stdout. `files` finds the files
        that a forked worker inherits.
        """
        self.slot = slot
        self.channel = Channel()
        self.stdout: Capture | None = None
        end = self.channel.worker_end
        try:
            if capture:
                end.delimiter = os.urandom(16)
                secret = is_encrypted(application.queue.options.codec)
                self.stdout = Capture(secret, end.delimiter)
                end.stdout = Connection(self.stdout.writing, readable=False)
            method = context.get_start_method()
            if method != "fork":
                _check_working_directory()
            inherited, shared = output.before_fork(files) if method == "fork" else ([], [])
            passed = application if method == "fork" else ViaFile(end.batch, application)
            arguments = (passed, end, method, inherited, shared)
            self._process = context.Process(target=handler.main, args=arguments)
            _processes.add(self._process)
            # A forked worker keeps the pool's signal handlers until it has installed its own.
            # Otherwise, a termination signal could kill it while it is starting.
            with fork_signals.inherited(), _ignore_native_threads(method):
                self._process.start()
        except BaseException as error:
            _close_launch_pipes(error)
            self.channel.close()
            if self.stdout is not None:
                self.stdout.close()
            raise
        finally:
            if end.stdout is not None:
                end.stdout.close()
        self.pid = self._process.pid
        self.start_time = status.start_time if (status := linux.process(self.pid)) else 0
        """The start time of the process in clock ticks, or 0 if it is unknown."""
        # Detect the worker's exit with a pidfd, which needs Linux 5.3. The fallback, the sentinel
        # pipe of multiprocessing, misses the exit while a subprocess of a job keeps that pipe open.
        try:
            self.exit_descriptor = pidfd_open(self.pid)
        except OSError:
            self.exit_descriptor = os.dup(self._process.sentinel)
        self._exited = self._session_ended = False
        self.ready = False
        """Whether the process has loaded the application."""
        self.created_at = time.monotonic()
        self.reported_age = 0.0
        """The age of the process, in seconds, when its slow start was last reported."""
        self.start_failure: tuple[str, str] | None = None
        """The cause and the traceback, if the process could not load the application."""
        self.quitting = False
        """Whether the process has been told to quit."""
        self.exit_failure: str | None = None
        """The failures of the worker's cleanup at exit, or "" if none. None until it reports."""
        self.at_risk = ""
        """How a crash would lose the output of successful jobs, or "" if it would not."""
        self.lingering = False
        """Whether the process has quit, but its subprocesses are still running."""
        self.linger_report_at = math.inf
        """The monotonic time at which to report that the pool is waiting for the subprocesses."""
        self.quit_by = math.inf
        """The monotonic time at which to kill a process that has been told to quit."""
        self.tasks_left = tasks
        self.free_retry = tasks > 1
        """Whether this worker can still grant one retry that does not count toward `max_attempts`.

        The retry goes to the first job that fails only because it left an asyncio task or an
        executor call running. Such a task may belong to a network client that the handler creates
        on first use. The retry then reuses the client, starts no new task, and succeeds.

        No such retry is granted if workers are replaced after every job. Each retry would create a
        new client, so the job would be retried forever.
        """
        self.items = []
        """The items of the current batch that are not settled yet, in order."""
        self.first = 0
        """The position of `items[0]` in the batch: the number of items that take() has removed."""
        self.working = False
        """Whether the process has a batch that it has not yet reported as finished."""
        self.sent_at = 0.0
        self.recalled = False
        """Whether recall() has taken back the current batch's unstarted jobs."""

    @property
    def idle(self) -> bool:
        """Whether the process is waiting for a batch."""
        ending = self.timed_out or self.canceled or self.quitting
        return self.ready and not (self.working or ending)

    def send(self, items: list[Item[Any]], ordered: bool) -> None:
        """Give an idle process a batch. If `ordered` is true, it skips the jobs after a failure."""
        self.items, self.first, self.blocked_at = items, 0, None
        jobs = [(i.body, i.seq, i.id, i.attempts, i.headers, i.enqueued_at) for i in items]
        self.channel.send(jobs, ordered)
        self.working, self.recalled, self.sent_at = True, False, time.monotonic()

    def take(self, end: int) -> list[Item[Any]]:
        """Remove and return the items of the jobs whose position in the batch is below `end`."""
        number = max(0, end - self.first)
        taken, self.items = self.items[:number], self.items[number:]
        self.first += len(taken)
        return taken

    def outputs(self, jobs: int) -> list[JobOutput]:
        """Remove and return the collected output of the next `jobs` finished jobs."""
        return [] if self.stdout is None else self.stdout.take(jobs)

    def recall(self) -> tuple[list[Item[Any]], bool]:
        """Take back the jobs that have not started.

        Return their items, and whether the worker had already finished the whole batch.

        The first job of a batch is never taken from a live worker. Without this rule, a worker that
        is slow to wake up could lose every batch before it has run any job.
        """
        self.recalled = True
        permits = self.channel.recall()
        unstarted = permits.count(JOB)
        if permits:
            keep_first = not self._exited and unstarted == self.first + len(self.items)
            unstarted -= keep_first
            # Give the worker back the END permit, and the first job's permit if that job is kept.
            # Do so even if the worker is dead. Otherwise a second recall() would find no permits,
            # and would wrongly report that the worker had finished every job.
            self.channel.send_permits(JOB * keep_first + END)
        kept = len(self.items) - unstarted
        recalled, self.items = self.items[kept:], self.items[:kept]
        return recalled, not permits

    def quit(self, seconds: float) -> None:
        """Tell an idle process to exit within `seconds`."""
        self.quitting, self.quit_by = True, time.monotonic() + seconds
        self.channel.send_permits(QUIT)

    def signal(self, number: int) -> None:
        """Send a signal to the worker and its subprocesses.

        The signal goes to the worker's session, and also directly to the worker in case it has not
        created that session yet.
        """
        if not self._pid_was_reused():
            super().signal(number)
        if not self.has_exited():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def has_exited(self) -> bool:
        """Return whether the process has exited."""
        if not self._exited:
            poller = select.poll()
            poller.register(self.exit_descriptor, select.POLLIN)
            self._exited = bool(poller.poll(0))
        return self._exited

    def _pid_was_reused(self) -> bool:
        """Return whether the worker's PID now belongs to an unrelated process.

        That can happen if a fork server reaps the worker while the supervisor is suspended. The
        kernel reuses the PID only after every process in the worker's session has ended.
        """
        return self.has_exited() and linux.pid_was_reused(self.pid, self.start_time)

    def has_subprocesses(self) -> bool:
        """Return whether any process is left in the session of a worker that has exited."""
        # Ignore zombies. They remain in the session until they are reaped, and process 1 of a
        # container may never reap them.
        members = [linux.process(pid) for pid, _, _ in linux.session_members({self.pid})]
        self._session_ended = not members
        return any(each and each.state != "Z" for each in members) and not self._pid_was_reused()

    def reap(self) -> int:
        """Kill the worker and the rest of its session, wait for it, and return its exit status.

        The result is 1 if the status is unknown.
        """
        # Skip the kill if the session is known to be empty. Finding the processes of a session is
        # slow on a busy machine.
        if not self._session_ended:
            self.signal(signal.SIGKILL)
        self._process.join()
        self._exited = True
        code: int | None = self._process.exitcode
        return 1 if code is None else code  # The status is lost if SIGCHLD is ignored.

    def close(self) -> None:
        """Free the descriptors of a process that has been reaped."""
        self.channel.close()
        if self.stdout is not None:
            self.stdout.close()
        os.close(self.exit_descriptor)
        with contextlib.suppress(ValueError):
            self._process.close()
