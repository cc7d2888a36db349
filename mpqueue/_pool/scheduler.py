"""The supervisor of a worker pool, which distributes jobs and replaces workers.

A round trip to a worker costs far more than a trivial job, so short jobs are sent in batches that
take about BATCH_SECONDS. If a batch takes longer than RECALL_SECONDS, the jobs that have not
started return to the queue, where any worker can get them. From then on the worker has only one
job, whose timeout the supervisor can measure.

Each worker occupies a *slot*, which gets a new worker whenever the previous one ends.

Invariants:
    An item is acked only after its worker has finished the job without reporting a failure.
    A delivery counts as an attempt only in two cases: the job is known to have started, or it was
    the only job in its batch.
"""

import contextlib
import errno
import math
import os
import pickle
import select
import signal
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from mpqueue._pool.channel import BATCH_MAX, Report
from mpqueue._pool.deliveries import describe
from mpqueue._pool.handler import Application
from mpqueue._pool.monitor import Monitor
from mpqueue._pool.output import file_search
from mpqueue._pool.policy import Policy
from mpqueue._pool.shutdown import Shutdown
from mpqueue._pool.supervisor import PollTarget, Supervisor
from mpqueue._pool.truncated_files import Event, Truncations
from mpqueue._pool.worker import Slot, Worker
from mpqueue._util import linux
from mpqueue._util.display import human_time
from mpqueue._util.durations import MIN_POLL_S
from mpqueue._util.plural import count
from mpqueue._util.process_reaper import ProcessReaper
from mpqueue._util.queue_files import has_queue
from mpqueue.exceptions import KeyMismatch, QueueRemoved, WorkerStartError

BATCH_SECONDS = 0.025
RECALL_SECONDS = 0.06
BATCH_BYTES = 1 << 20
QUIT_SECONDS = 5.0  # The minimum time that a worker gets to exit, even after the grace period.
LINGER_POLL_SECONDS = 0.05
LINGER_REPORT_SECONDS = 2.0
# While the pool is starting, a worker that is killed before it is ready is replaced. The pool stops
# if this many workers in a row are killed in that way in the same slot.
KILLED_STARTS = 10
# The seconds to wait after each consecutive failure to replace a worker. The last value repeats.
START_DELAYS = (0, 1, 2, 4, 8, 16, 30)
# The supervisor warns about a worker that is still starting after this many seconds. It repeats the
# warning each time the worker's age has doubled.
SLOW_START_SECONDS = 30.0

_SLOW_EXIT = (
    "it was killed because it did not exit in time; check its threads and atexit functions, or "
    "increase the grace period"
)
_SLOW_SUBPROCESSES = (
    "its subprocesses were killed because they did not exit in time; stop them in an atexit "
    "function, or increase the grace period"
)


@dataclass(frozen=True)
class WorkerOptions:
    """The `multiprocessing` context, the number of workers, and the job limit of each worker."""

    context: Any
    processes: int
    max_tasks: float


class Scheduler(Supervisor):
    """Keeps a fixed number of worker processes supplied with jobs."""

    def __init__(
        self,
        application: Application,
        options: WorkerOptions,
        policy: Policy,
        monitor: Monitor,
        shutdown: Shutdown,
    ) -> None:
        super().__init__(application.queue, policy, monitor, shutdown)
        self._application = application
        self._options = options
        self._slots = [Slot() for _ in range(options.processes)]
        self._workers: list[Worker] = []
        # The workers that have sent a report or exited since the last collect().
        self._active: dict[Worker, None] = {}
        self._batch_size = 1
        self._files = file_search()
        self._truncations = Truncations()
        self._reaper: ProcessReaper | None = None

    def run(self) -> None:
        # The reaper is a helper process that kills the workers' subprocesses if the supervisor
        # dies. A frozen program, or one that embeds Python, has no interpreter to run it. In that
        # case, only each worker's own process group is killed (see
        # WorkerEnd.die_with_supervisor()).
        program = "" if getattr(sys, "frozen", False) else sys.executable or ""
        if "python" in os.path.basename(program) and os.access(program, os.X_OK):
            try:
                self._reaper = ProcessReaper()
            except OSError as error:
                raise WorkerStartError(
                    f"cannot start the pool's helper process: {error}; check the limits on "
                    "processes (`ulimit -u`), open files and memory"
                ) from error
        with self._reaper or contextlib.nullcontext():
            super().run()

    def busy(self) -> list[Worker]:
        return [worker for worker in self._workers if worker.working]

    def ready(self) -> bool:
        return any(worker.ready for worker in self._workers)

    def poll_targets(self) -> Iterator[PollTarget]:
        for worker in self._workers:

            def activate(worker: Worker = worker) -> None:
                self._active[worker] = None

            yield worker.channel.fileno(), select.POLLIN, activate
            if not worker.lingering:
                yield worker.exit_descriptor, select.POLLIN, activate
            # Do not poll the stdout pipe of a busy worker whose jobs have never printed anything.
            # The worker writes a delimiter to the pipe after every job, and each delimiter would
            # wake the supervisor. Polling starts once the batch has run for RECALL_SECONDS, so a
            # job that unexpectedly fills the pipe is blocked for at most that long.
            if worker.stdout and (worker.stdout.used or worker.recalled or not worker.working):
                yield from worker.stdout.poll_targets()

    def next_deadline(self) -> float:
        start = math.inf if self.stopping else min(slot.start_at for slot in self._slots)
        recalls = (each.sent_at + RECALL_SECONDS for each in self.busy() if not each.recalled)
        reports = map(_slow_start_deadline, self._workers)
        return min(super().next_deadline(), self._next_exit_check(), start, *recalls, *reports)

    # ---- distributing jobs

    def dispatch(self) -> bool:
        idle = [worker for worker in self._workers if worker.idle]
        ordered = self._options.processes == 1 and self.deliveries.strict_order
        while idle and not (self.stopping or self.shutdown.requested):
            # Limit the batch size so that a small backlog is divided among all idle workers.
            share = math.ceil(len(self.queue) / len(idle))
            size = int(max(1, min(self._batch_size, share, idle[-1].tasks_left)))
            items = self.deliveries.reserve(size, BATCH_BYTES)
            if items is None:
                return True
            if items:
                # If the batch has only one job, count its attempt before it starts. The job might
                # kill the supervisor, for example by exhausting the memory, and the attempt could
                # then not be counted afterward. A restarted supervisor begins with batches of one
                # job, so such a job eventually runs out of attempts.
                if len(items) == 1:
                    self.deliveries.begin(items)
                idle.pop().send(items, ordered)
        return False

    def release_unstarted(self) -> None:
        for worker in self.busy():
            if not worker.recalled:
                self._recall(worker)

    def _recall(self, worker: Worker) -> None:
        """Reduce a worker's batch to the job that is running, and start that job's timeout.

        Jobs that have not started return to the queue, finished jobs are settled, and an attempt is
        counted for the running job. The size of later batches is limited to half the number of jobs
        that this batch had started, but is at least 1.
        """
        unstarted, ended = worker.recall()
        self.deliveries.release(unstarted)
        started = worker.first + len(worker.items)
        # Read the worker's messages only after taking back the unstarted jobs. A worker reports a
        # failure before it starts its next job, so every job before the running one has either been
        # reported as failed or can be acked.
        self._receive(worker)
        if not worker.working:
            return
        self._ack(worker, started if ended else started - 1)
        self.deliveries.begin(worker.items)
        self._batch_size = max(1, min(self._batch_size, started // 2))
        if self.policy.timeout is not None:
            since = worker.sent_at if started == 1 else time.monotonic()
            worker.deadline = since + self.policy.timeout

    # ---- collecting outcomes

    def collect(self) -> None:
        active, self._active = self._active, {}
        for worker in active:
            if worker.has_exited() and not worker.quitting:
                self._remove(worker)
            else:
                self._receive(worker)
        self._check_exits()
        now = time.monotonic()
        for worker in self._workers:
            if worker.working and not worker.recalled and now >= worker.sent_at + RECALL_SECONDS:
                self._recall(worker)
            if worker.idle and worker.tasks_left <= 0:
                self._quit(worker)
            if now >= _slow_start_deadline(worker):
                self._report_slow_start(worker, now)
        # Start at most one worker per step of the event loop. Starting many at once would keep the
        # loop from enforcing timeouts.
        slot = min(self._slots, key=lambda each: each.start_at)
        if slot.start_at <= now and not self.stopping:
            self._start_worker(slot)

    def _note_truncation(self, event: Event, path: str) -> None:
        if (workers := self._truncations.note(event, path)) < 2:
            return
        problem = f'{path}: several workers have opened this file with mode "w"'
        remedy = 'mode "a", or a separate file for each worker'
        if path in self._truncations.outputs:
            text = f"{problem}, so the output of acked jobs may be lost; unfinished jobs stay "
            self.stop(OSError(errno.EIO, f"{text}queued. Use {remedy}"))
        elif workers == 2:  # The contents may not matter, as with a lock file or a log.
            self.monitor.report(f"{problem}, which erases the output of the others; use {remedy}")

    def _receive(self, worker: Worker) -> None:
        for report in worker.channel.receive():
            if report.kind == "ready":
                self._started(worker)
            elif report.kind == "start_failed":
                worker.start_failure = report.cause, report.details
                if worker.slot.has_started:
                    # Once the worker has exited, _remove() schedules the start of its replacement.
                    worker.quit(QUIT_SECONDS)
                else:
                    self._start_failed(worker.slot, *worker.start_failure)
            elif report.kind == "at_risk":
                worker.at_risk = report.cause
            elif report.kind == "truncated" or report.kind == "extended":
                self._note_truncation(report.kind, report.cause)
            elif report.kind == "exiting":
                worker.exit_failure = report.cause
            elif report.kind == "blocked":
                worker.blocked_at = report.position
                if self.must_refuse_put(self._usable_slots()):
                    worker.channel.refuse_put(report.position)
            elif report.kind == "finished":
                self._finish_batch(worker)
            # A "signaled" report says that a termination signal reached the worker during a job.
            # Release the job's item only if the supervisor has also received a shutdown signal.
            # Otherwise, the job may have sent the signal itself, and would do so again on every
            # redelivery, so the job counts as successful.
            elif report.kind != "signaled" or self.shutdown.signal:
                self._ack(worker, report.position)
                (item,) = worker.take(report.position + 1)
                self.monitor.show_failed(worker.outputs(1))
                self._settle(worker, item, report)
                if report.left_writes:
                    worker.tasks_left = -math.inf
                    self.monitor.report(
                        f"replacing worker {worker.pid}, because a failed job left a database "
                        "transaction open; to avoid this, roll back when a job fails"
                    )

    def _ack(self, worker: Worker, end: int) -> None:
        if items := worker.take(end):
            # Submit each job's output separately if the output relay requires that, or if a job is
            # a retry. The next command in the shell pipeline may have rejected that job's earlier
            # output, and another rejection can then be traced to a single job.
            retried = self.output.captures and any(item.attempts > 1 for item in items)
            separate = retried or self.output.separates_jobs()
            for part in [[item] for item in items] if separate else [items]:
                self.deliveries.ack(part, worker.outputs(len(part)))

    def _settle(self, worker: Worker, item: Any, report: Report) -> None:
        if report.kind == "still_running" and worker.free_retry:
            worker.free_retry = False
            self.deliveries.postpone([item], 0, report.cause)
        elif self.shutdown.caused(report.returncode):
            self.deliveries.release([item])
        elif report.kind in ("failed", "still_running"):
            self.deliveries.fail(item, report.cause, report.reason, report.details)
        elif report.kind == "retry":
            delay = None if report.delay is None else max(report.delay, MIN_POLL_S)
            self.deliveries.postpone([item], delay, report.cause or None)
        elif report.kind == "needs_restart":
            if self._is_draining():
                self.deliveries.release([item])
                self.stop(WorkerStartError(f"{report.cause}. Unfinished jobs stay queued"))
            else:
                self.deliveries.postpone([item], report.delay, f"Retry: {report.cause}")
        elif report.kind == "skipped":
            self.deliveries.release([item])
            worker.tasks_left += 1
            self._batch_size = 1
        elif report.kind == "broken_connection":
            self.deliveries.release([item])
            worker.tasks_left = -math.inf
            self.monitor.report(
                f"replacing worker {worker.pid}, because a failed job left a database connection, "
                "a session or an executor unusable; to avoid this, roll back, reconnect or create "
                "a new executor when a job fails"
            )
        elif report.kind == "signaled":
            # Release the item although the handler returned. The shutdown signal may have reached a
            # subprocess of the job, which can trap the signal and exit with status 0 without
            # finishing its work.
            self.deliveries.release([item])
            self.monitor.report(
                f"{describe([item])}: not acked, because the shutdown signal may have interrupted "
                "a subprocess; signal only the supervisor, as with KillMode=mixed in a systemd unit"
            )
        elif report.kind == "missing_key":
            self.deliveries.release([item])
            self.stop(KeyMismatch(report.cause))
        elif report.kind == "unwritable":
            self.deliveries.release([item])
            remedy = "Remove any incomplete line from the file, and restart the pool when the "
            remedy += "file can be written"
            if report.errno == errno.ESTALE:
                remedy = "Restart the pool to reopen the file. If the handler itself deletes the "
                remedy += "file, change the handler so that it closes the file first"
            self.stop(
                OSError(report.errno, f"{report.cause}; unfinished jobs stay queued. {remedy}")
            )
        else:
            self.summary.undecodable += report.kind == "undecodable"
            self.deliveries.reject(item, report.reason, report.cause)

    def _finish_batch(self, worker: Worker) -> None:
        self._ack(worker, BATCH_MAX)
        worker.working, worker.deadline = False, math.inf
        worker.tasks_left -= worker.first
        fitting = worker.first * BATCH_SECONDS / max(time.monotonic() - worker.sent_at, 1e-6)
        self._batch_size = int(max(1, min(fitting, 2 * self._batch_size, BATCH_MAX)))

    # ---- starting and ending workers

    def _start_worker(self, slot: Slot) -> None:
        options, captures = self._options, self.output.captures
        try:
            worker = Worker(
                slot, options.context, self._application, options.max_tasks, captures, self._files
            )
            self._workers.append(worker)
            if self._reaper:
                self._reaper.register(worker.pid, worker.start_time)
            slot.start_at = math.inf
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            self.stop(
                WorkerStartError(
                    f"the {options.context.get_start_method()!r} start method cannot pickle the "
                    f"handler, initializer or codec: {error}. Functions must be defined at the "
                    "top level of a module"
                )
            )
        except (EOFError, ConnectionError) as error:
            # A fork server exits if fork() fails, which breaks the connection to it.
            cause = (
                f"a new worker process or its fork server died ({error}); check stderr for the "
                "cause"
            )
            self._start_failed(slot, cause)
        except OSError as error:
            cause = f"cannot start a worker process: {error}"
            if error.errno in (errno.EAGAIN, errno.ENOMEM):
                self._start_failed(slot, cause)
            else:
                # Unlike a lack of processes or memory, this error is not temporary. An example is a
                # deleted working directory.
                self.stop(WorkerStartError(cause))

    def _report_slow_start(self, worker: Worker, now: float) -> None:
        # Do not kill the worker, because a valid initializer can take any amount of time.
        worker.reported_age = now - worker.created_at
        self.monitor.report(
            f"worker {worker.pid} is still starting after {human_time(worker.reported_age)}, and "
            "runs no jobs until the handler is imported and the initializer has returned. If it "
            f"is stuck, replace it with `kill -KILL {worker.pid}`, and add a timeout to the "
            "blocking call"
        )

    def _started(self, worker: Worker) -> None:
        slot = worker.slot
        if slot.has_started and slot.failures:
            failures = count(slot.failures, "failure")
            self.monitor.report(f"worker {worker.pid} started after {failures}")
        worker.ready, slot.has_started, slot.failures = True, True, 0
        self.output.submit((), worker.outputs(1))

    def _start_failed(
        self, slot: Slot, cause: str, details: str = "", killed: bool = False
    ) -> None:
        """Handle a worker that failed to start: let `slot` start another one, or stop the pool.

        If no worker in the slot has ever become ready, the application is probably misconfigured,
        so the pool stops. The exception is a `killed` worker, which is replaced until the slot has
        had KILLED_STARTS failures in a row.

        If an earlier worker in the slot did become ready, the cause is probably temporary, such as
        a database outage, so the start is retried after a delay. The pool then stops only in these
        cases:

        - It is expected to exit when the queue is empty, and no items are left.
        - The queue is no longer at its path.
        - Every slot has used up the delays in START_DELAYS.

        `cause` is the message to report, and `details` is a traceback or "". `killed` is true if
        the worker died from SIGKILL or SIGTERM.
        """
        slot.failures += 1
        error = WorkerStartError(cause)
        if details:
            error.add_note(details.rstrip())
        if not slot.has_started:
            # Stop the pool, unless the worker died from SIGKILL or SIGTERM, which may be unrelated
            # to the application. Stop anyway if the kills recur, as they do when loading the
            # application exhausts the memory.
            if not killed or slot.failures >= KILLED_STARTS:
                self.stop(error)
            return
        draining = self._is_draining()
        if draining and self.has_role and len(self.queue) <= self.deliveries.left_in_place:
            # No work is left, so stop the pool here. dispatch() would not notice the empty queue,
            # because it reserves items only if a worker is idle.
            self.stop()
        elif self._queue_is_gone() or not self._usable_slots():
            # Stop with an error, so that a service manager can restart the pool or a standby pool
            # can take over.
            self.stop(error)
        else:
            delay = START_DELAYS[min(slot.failures, len(START_DELAYS)) - 1]
            slot.start_at = time.monotonic() + delay
            when = f" in {human_time(delay)}" if delay else ""
            text = f"{cause}; starting another worker{when}"
            self.monitor.report(text, details if slot.failures == 1 else "")

    def _usable_slots(self) -> int:
        """Return how many workers the pool can be expected to have.

        A slot is not counted if its worker still fails to start after every delay in START_DELAYS.
        """
        return sum(slot.failures <= len(START_DELAYS) for slot in self._slots)

    def _queue_is_gone(self) -> bool:
        """Return whether a new worker can no longer open the queue by its path."""
        try:
            self.queue._check_path()
        except QueueRemoved:
            return True
        return not has_queue(self.queue.path)

    def _is_draining(self) -> bool:
        """Return whether the pool is expected to exit when the queue is empty."""
        return self.policy.until_empty or self.queue._counter_stats().sealed

    def _remove(self, worker: Worker, failure: str = "") -> None:
        """Kill the remaining processes in a worker's session, and settle the worker's jobs.

        The running job fails, or is released if it was canceled. A warning is reported if the
        worker may have lost output. If the worker died during startup, the pool may be stopped.

        `failure` is an explanation to include in that warning if the worker or its subprocesses
        took too long to exit. Otherwise, it is "".
        """
        self._workers.remove(worker)
        worker.slot.start_at = 0.0
        with contextlib.closing(worker):
            code = worker.reap()
            if self._reaper:
                self._reaper.unregister(worker.pid)
            self.sessions.add(worker.pid)
            self._receive(worker)
            cause = self.describe_exit(worker, code)
            if worker.ready and (failure := _lost_output(worker, code, cause, failure)):
                self.summary.unclean_exits += 1
                self.monitor.report(f"worker {worker.pid} may have lost output: {failure}")
            if worker.working:
                self._recall(worker)
                if worker.canceled:
                    self.deliveries.release(worker.items)
                elif worker.items:
                    cause = cause if worker.timed_out else f"the worker process died ({cause})"
                    if code == 0 and not worker.timed_out:
                        cause += " (to ack the item, the handler must return instead of exiting)"
                    self.deliveries.fail(worker.items[0], cause, cause)
            elif not (worker.ready or self.stopping):
                died = f"a worker process died while it was starting ({cause}); see its output"
                killed = code in (-signal.SIGKILL, -signal.SIGTERM)
                self._start_failed(worker.slot, *(worker.start_failure or (died, "")), killed)
            rest = worker.stdout.finish() if worker.stdout else []
            if worker.ready and worker.quitting and not failure:
                self.output.submit((), rest)
                if worker.stdout:
                    worker.stdout.close(self.output.adopt)
            else:
                self.monitor.show_failed(rest)

    def _quit(self, worker: Worker) -> None:
        """Tell an idle worker to exit within the rest of the grace period.

        The worker and its subprocesses get at least QUIT_SECONDS.
        """
        grace = math.inf if self.policy.grace is None else self.policy.grace
        used = max(0.0, time.monotonic() - self.stopped_at)
        worker.quit(max(grace - used, QUIT_SECONDS))

    def _next_exit_check(self) -> float:
        soon = time.monotonic() + LINGER_POLL_SECONDS
        checks = (soon if worker.lingering else worker.quit_by for worker in self._workers)
        return min(checks, default=math.inf)

    def _check_exits(self, kill: bool = False) -> None:
        """Remove the quitting workers that have finished, and kill those that are out of time.

        If `kill` is true, kill the unfinished ones without waiting for their deadline.
        """
        for worker in [each for each in self._workers if each.quitting]:
            if self.shutdown.immediate:
                worker.quit_by = min(worker.quit_by, time.monotonic() + QUIT_SECONDS)
            if not worker.lingering and worker.has_exited():
                worker.lingering = True
                worker.linger_report_at = time.monotonic() + LINGER_REPORT_SECONDS
            if worker.lingering and not worker.has_subprocesses():
                self._remove(worker)
            elif kill or time.monotonic() >= worker.quit_by:
                self._remove(worker, _SLOW_SUBPROCESSES if worker.lingering else _SLOW_EXIT)
            elif time.monotonic() >= worker.linger_report_at:
                worker.linger_report_at = math.inf
                self.monitor.report(
                    f"worker {worker.pid} has exited, and the pool is waiting for its subprocesses "
                    "because they may still be writing output. If one of them never exits by "
                    "itself, stop it in an atexit function"
                )

    def close(self) -> None:
        self.stopping = True
        self.cancel()
        for worker in self.busy():
            self._remove(worker)
        for worker in self._workers:
            if worker.idle:
                self._quit(worker)
        others = [each for each in self._workers if not each.quitting]
        try:
            for worker in others:
                if self._truncations.outputs and not (worker.ready or worker.has_exited()):
                    # The worker is still starting, so it has not reported the files that it has
                    # truncated. Suspend it first, so that it cannot open another one.
                    worker.signal(signal.SIGSTOP)
                    for path in self._truncations.outputs & linux.written_paths(worker.pid):
                        self._note_truncation("truncated", path)
                self._remove(worker)
            self._wait_for_exits()
        finally:
            self._check_exits(kill=True)
            for worker in list(self._workers):
                self._remove(worker)

    def _wait_for_exits(self) -> None:
        self._check_exits()
        while self._workers:
            self.sleep(self._next_exit_check())
            for worker in self._workers:
                self._receive(worker)
            self._check_exits()


def _slow_start_deadline(worker: Worker) -> float:
    """Return the monotonic time at which to report that a worker is still starting."""
    if worker.ready or worker.quitting:
        return math.inf
    return worker.created_at + max(SLOW_START_SECONDS, 2 * worker.reported_age)


def _lost_output(worker: Worker, code: int, cause: str, killed: str) -> str:
    """Return why an exited worker may have lost the output of acked jobs, or "" if it has not.

    `code` is the worker's exit status, and `cause` is that status in words. `killed` is an
    explanation if the worker or its subprocesses were killed for exiting too slowly, or else "".
    """
    reported = worker.exit_failure is not None
    if worker.quitting:
        # `reported` is true if the worker has said that its cleanup is finished. If it has not, any
        # nonzero status is a failure. If it has, only death by a signal (a negative status) is a
        # failure, because C libraries may not have flushed their buffers yet. A positive status is
        # ignored then, because reap() also returns 1 if the real status is unknown.
        died = code < 0 if reported else code != 0
        ending = killed or (f"it died while it was exiting ({cause})" if died else "")
        return "; ".join(filter(None, (worker.exit_failure, ending)))
    if reported:
        return worker.exit_failure or ""
    return worker.at_risk and f"it ended ({cause}) {worker.at_risk}"
