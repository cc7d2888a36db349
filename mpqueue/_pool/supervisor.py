"""The event loop that consumes the queue and supervises the processes that run jobs.

The loop runs in one thread. It sleeps until a child process reports or exits, an item or a signal
arrives, or a deadline passes. Subclasses decide how a job is passed to a child and how its outcome
is read. This module handles timeouts, shutdown and waiting for another consumer to exit.
"""

import contextlib
import math
import select
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable
from typing import Any

from mpqueue._core.queue import Queue
from mpqueue._core.stall import item_due_soon
from mpqueue._core.stdlib_compat import progress_of
from mpqueue._model.stats import Stats
from mpqueue._pool.deliveries import Deliveries, Items
from mpqueue._pool.monitor import Monitor
from mpqueue._pool.policy import Policy
from mpqueue._pool.shutdown import Shutdown
from mpqueue._pool.summary import Summary
from mpqueue._util import linux
from mpqueue._util.display import human_time
from mpqueue._util.plural import count
from mpqueue.exceptions import ConsumerBusy, MpqueueError

PollTarget = tuple[int, int, Callable[[], object]]  # A descriptor, poll events and a callback.

_ROLE_POLL_S = 0.1
_STALL_POLL_S = 0.5
_REAP_INTERVAL_S = 1.0
_SLEEP_MAX_S = 86_400  # poll() rejects timeouts of more than about 24 days.


class Child(ABC):
    """A child process that leads its own session."""

    pid: int
    items: Items = ()
    """The items in flight that the process has been given."""
    deadline = math.inf
    """The monotonic time at which to send the next SIGTERM or SIGKILL."""
    timed_out = False
    """Whether the process is being terminated because its job exceeded the timeout."""
    canceled = False
    """Whether the process is being terminated because the supervisor is shutting down."""
    reniced = False
    """Whether the process's session has been given the supervisor's nice value (CPU priority)."""
    blocked_at: int | None = None
    """The value of progress_of() when the job last reported that its put is waiting for space.

    That counter increases whenever an item enters or leaves the queue.
    """

    @abstractmethod
    def has_exited(self) -> bool:
        """Return whether the process has exited."""

    def signal(self, number: int) -> None:
        """Send a signal to the process and its subprocesses."""
        linux.signal_session(self.pid, number)


class Supervisor(ABC):
    """Runs jobs in child processes until it is stopped or the queue is finished."""

    noun = "job"  # The noun in the message "shutting down; waiting for 2 jobs".
    views = False  # Whether item bodies are delivered as memoryviews instead of bytes.
    deliveries: Deliveries  # Set when this process becomes the queue's consumer.

    def __init__(
        self, queue: Queue[Any], policy: Policy, monitor: Monitor, shutdown: Shutdown
    ) -> None:
        self.queue = queue
        self.policy = policy
        self.monitor = monitor
        self.output = monitor.output_relay()
        self.output.queue = self.queue
        self.shutdown = shutdown
        self.summary = Summary()
        self.stopping = False
        self.stopped_at = math.inf
        self.has_role = False
        self.error: Exception | None = None
        """The first error that stopped the loop. The caller of run() must raise it."""
        self.sessions: set[int] = set()
        """The IDs of the sessions in which jobs may have left subprocesses that must be reaped.

        A subclass adds the session of each child that has ended.
        """
        self._reap_at = 0.0
        self._grace_ends = math.inf
        self._stall_check_at = 0.0
        self._role_deadline: float | None = None

    @abstractmethod
    def busy(self) -> Collection[Child]:
        """Return the child processes that have unfinished jobs."""

    @abstractmethod
    def collect(self) -> None:
        """Read the outcomes of the children's jobs, and settle the items of the finished ones."""

    @abstractmethod
    def dispatch(self) -> bool:
        """Start as many jobs as possible. Return True if the queue ran out of ready items."""

    @abstractmethod
    def poll_targets(self) -> Iterable[PollTarget]:
        """Return the descriptors that the loop must watch for the children."""

    @abstractmethod
    def release_unstarted(self) -> None:
        """Release the items whose jobs have not started."""

    @abstractmethod
    def close(self) -> None:
        """End all children, and release any items that they still have."""

    def finish(self) -> None:  # noqa: B027
        """Let a subclass do final work after the consumer is closed, while signals are handled."""

    def ready(self) -> bool:
        """Return whether jobs can be started. The consumer is not opened until they can."""
        return True

    def next_deadline(self) -> float:
        """Return the earliest monotonic time at which a child needs attention, as for a timeout."""
        return min((child.deadline for child in self.busy()), default=math.inf)

    def run(self) -> None:
        """Run jobs until a shutdown or an error, or until a sealed queue is drained.

        With `policy.until_empty`, the loop also ends when the queue is empty. An error that was
        passed to stop() is not raised. The caller must check `self.error`.
        """
        with self.shutdown.listening(self.monitor.signaled):
            with contextlib.ExitStack() as cleanup:
                cleanup.callback(self._release_role)
                try:
                    self._run_steps()
                finally:
                    self.close()
                self._wait_for_last_output()
            self.finish()
        self.summary.signal = self.shutdown.signal

    def _run_steps(self) -> None:
        # Keep this loop out of the `try` statement in run(). On Python 3.14, a signal
        # handler that raises at the end of an iteration could otherwise skip its `finally` clause.
        while self._step():
            pass

    def _wait_for_last_output(self) -> None:
        # Children may have written more output while they were exiting.
        while self.has_role and self._awaits_output(time.monotonic()):
            self.sleep(time.monotonic() + self.output.poll_s)

    def _release_role(self) -> None:
        if self.has_role:
            self.deliveries.close()

    def _step(self) -> bool:
        """Handle the pending events and sleep until the next one. Return False when finished."""
        self._handle_shutdown()
        self.collect()
        now = time.monotonic()
        self._enforce_deadlines(now)
        exhausted, wake_at = False, math.inf
        if not (self.has_role or self.stopping) and self.ready() and not self._take_role(now):
            wake_at = now + _ROLE_POLL_S
        output_pending = False
        if self.has_role:
            output_pending = self._awaits_output(now)
            wake_at = self.monitor.update(self.summary)
            exhausted = not (self.stopping or self.output.full) and self.dispatch()
            if self.deliveries.left_in_place:
                # The supervisor is consuming a dead-letter queue, and items that failed again stay
                # in flight. Sealing the queue does not wake a consumer that has items in flight, so
                # check periodically whether the queue is sealed.
                wake_at = min(wake_at, now + _STALL_POLL_S)
        if not self._renice_children():
            wake_at = min(wake_at, now + linux.RENICE_INTERVAL_S)
        if now >= self._reap_at:
            self._reap_at = now + _REAP_INTERVAL_S
            self.sessions = linux.reap_orphans(self.sessions | {each.pid for each in self.busy()})
        if self.sessions:
            wake_at = min(wake_at, self._reap_at)
        if output_pending:
            wake_at = min(wake_at, now + self.output.poll_s)
            if now >= self._stall_check_at and (exhausted or self.output.full) and not self.busy():
                self._stall_check_at = now + _STALL_POLL_S
                self._announce_stall()
        elif not self.busy() and (
            self.stopping or (exhausted and self.policy.until_empty and self.deliveries.is_empty())
        ):
            return False
        # Watch the queue only if it ran out of ready items. Otherwise its descriptor would stay
        # readable while all children are busy, and the loop would spin.
        self.sleep(min(wake_at, self._grace_ends, self.next_deadline()), watch_queue=exhausted)
        return True

    def _renice_children(self) -> bool:
        """Give busy children this process's nice value. Return False if that must be retried."""
        for child in self.busy():
            child.reniced = child.reniced or linux.pass_on_niceness(child.pid)
            if not child.reniced:
                return False
        return True

    def _announce_stall(self) -> None:
        """If acks are blocked until more output is read, notify the process that reads stdout."""
        with contextlib.suppress(MpqueueError):
            stats = self.queue._quick_stats()
            if self.output.full or not self._expects_item(stats):
                self.output.announce_stall(self.queue.uuid, progress_of(stats))

    def _expects_item(self, stats: Stats) -> bool:
        return stats.ready_items > 0 or item_due_soon(self.deliveries.consumer, stats)

    def must_refuse_put(self, max_jobs: int) -> bool:
        """Return whether one job's put must raise Full to end a deadlock.

        There is a deadlock if every running job waits for space in the queue, no other job can
        start soon, and no finished job is still waiting for its ack. `max_jobs` is the number of
        jobs that can run at once.

        After a True result, this method returns False until every job has reported again that it is
        waiting. Only one put is therefore refused at a time.

        The result is always False during a shutdown with a limited grace period.
        """
        if self.stopping and self.policy.grace is not None:
            # During a shutdown, let the puts keep waiting. Raising Full would cost the job an
            # attempt, whereas stopping it at the end of the grace period costs none.
            return False
        # Ignore an error from reading the queue's statistics. The job's own put will report it.
        with contextlib.suppress(MpqueueError):
            stats, busy = self.queue._quick_stats(), self.busy()
            progress = progress_of(stats)
            has_spare = len(busy) < max_jobs and not self.stopping
            can_start = has_spare and self._expects_item(stats)
            can_ack = stats.reserved_items > self.blocked_items()
            if not (can_start or can_ack) and all(each.blocked_at == progress for each in busy):
                # Refuse only one put, by forgetting all "blocked" reports. The job whose put is
                # refused may now end and free space for the other jobs.
                for each in busy:
                    each.blocked_at = None
                return True
        return False

    def blocked_items(self) -> int:
        """Return the number of items in flight that cannot be settled until a running job ends."""
        return len(self.busy())

    def _awaits_output(self, now: float) -> bool:
        """Ack the jobs whose output has been delivered, and return whether to wait for more.

        The result is True while other output is undelivered, unless the shutdown is immediate or
        its grace period has ended.
        """
        if not self.deliveries.ack_after_output(self.shutdown.requested) or self.shutdown.immediate:
            return False
        # The grace period limits this wait only after a shutdown request or an error. If the run
        # ended because the queue was drained, wait without a limit.
        if self.policy.grace is None or not (self.shutdown.requested or self.error):
            return True
        self.stopped_at = min(self.stopped_at, now)
        return now < self.stopped_at + self.policy.grace

    def _take_role(self, now: float) -> bool:
        try:
            consumer = self.queue.consumer(views=self.views)
        except ConsumerBusy as busy:
            if self._role_deadline is None:
                self._role_deadline = now + self.policy.wait
                if self.policy.wait:
                    self.monitor.report("standing by until the current consumer exits")
            if now >= self._role_deadline:
                self.stop(busy)
            return False
        self.deliveries = Deliveries(
            consumer, self.policy, self.monitor, self.output, self.summary, self.stop
        )
        self.has_role = True
        self.monitor.started()
        return True

    def sleep(self, until: float, watch_queue: bool = False) -> None:
        """Wait for an event or the monotonic time `until`, and run the callbacks of the events.

        If `watch_queue` is true, also wake up when the consumer's descriptor becomes readable.
        """
        poller = select.poll()
        callbacks = {}
        wakeup = (self.shutdown.fileno(), select.POLLIN, self.shutdown.clear)
        for descriptor, events, callback in (
            wakeup,
            *self.output.poll_targets(),
            *self.poll_targets(),
        ):
            poller.register(descriptor, events)
            callbacks[descriptor] = callback
        if watch_queue:
            poller.register(self.deliveries.consumer, select.POLLIN)
        timeout = min(max(0.0, until - time.monotonic()), _SLEEP_MAX_S)
        for descriptor, _ in poller.poll(1000 * timeout):
            if descriptor in callbacks:
                callbacks[descriptor]()

    def stop(self, error: Exception | None = None) -> None:
        """Start no further job, and let the running ones finish within the grace period.

        The first `error` that is not None is saved in `self.error`. This method does not wait.
        """
        self.error = self.error or error
        self.stopped_at = min(self.stopped_at, time.monotonic())
        if self.stopping:
            return
        self.stopping = True
        if self.policy.grace is not None:
            self._grace_ends = time.monotonic() + self.policy.grace
        if self.has_role:
            self.monitor.stopping()
        if self.busy() and (error is not None or self.shutdown.signal):
            self.monitor.report(f"shutting down; waiting for {count(len(self.busy()), self.noun)}")

    def cancel(self) -> None:
        """Kill the running jobs. Their items will be released without counting an attempt."""
        for child in self.busy():
            if not child.has_exited():
                child.canceled = True
                child.signal(signal.SIGKILL)

    def describe_exit(self, child: Child, code: int) -> str:
        """Describe how a process ended: by a timeout, with an exit status, or by a signal.

        A negative `code` is the negated number of the signal.
        """
        if child.timed_out and self.policy.timeout is not None:
            return f"took longer than {human_time(self.policy.timeout)}"
        if code >= 0:
            return f"exit status {code}"
        try:
            return f"killed by {signal.Signals(-code).name}"
        except ValueError:  # Most real-time signals have no name.
            return f"killed by signal {-code}"

    def _handle_shutdown(self) -> None:
        if self.stopping or self.shutdown.requested:
            # First take back the jobs that are reserved but have not started, so that none starts
            # after stop() has announced the shutdown.
            if self.has_role:
                self.release_unstarted()
            self.stop()
        if self.monitor.output_stalled() and self.policy.grace is None:
            self._grace_ends = 0.0
        if self.shutdown.immediate:
            self.cancel()

    def _enforce_deadlines(self, now: float) -> None:
        """Terminate each job that has timed out. After the grace period, terminate every job.

        A child gets SIGTERM, and SIGKILL `policy.kill_after` seconds later. If `kill_after` is 0,
        it gets only SIGKILL.
        """
        grace_is_over = self._grace_ends <= now
        if grace_is_over:
            self._grace_ends = math.inf
        for child in self.busy():
            terminating = child.timed_out or child.canceled
            overdue = child.deadline <= now
            if not (overdue or (grace_is_over and not terminating)) or child.has_exited():
                continue
            kill = terminating or not self.policy.kill_after
            child.signal(signal.SIGKILL if kill else signal.SIGTERM)
            child.deadline = math.inf if kill else now + self.policy.kill_after
            if not terminating:
                child.timed_out, child.canceled = overdue, not overdue
