"""The WorkerPool class."""

import contextlib
import dataclasses
import math
import multiprocessing
import multiprocessing.util
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Literal

from mpqueue._core.queue import Queue, require_queue
from mpqueue._model.options import delays_of
from mpqueue._pool.handler import Application
from mpqueue._pool.monitor import Monitor
from mpqueue._pool.policy import Policy
from mpqueue._pool.scheduler import Scheduler, WorkerOptions
from mpqueue._pool.shutdown import Shutdown
from mpqueue._pool.summary import Summary
from mpqueue._util import linux

GRACE_SECONDS = 30.0  # The default `grace`, which equals gunicorn's graceful_timeout.


class WorkerPool[T = bytes]:
    """Runs a function on the items of a queue in several processes, and survives their crashes.

    The process that calls run() is the queue's consumer. It keeps each item in flight until a
    worker process has finished it, so every job runs at least once. The outcome of the handler
    settles the item:

    - Returning acks the item. Returned awaitables and futures, and asyncio tasks that the job
      started, must succeed first. Returning an exception has the same effect as raising it. An
      exception inside a returned dict is ignored, unless it is a `Retry` or `Reject`. Returning a
      lazy iterator or a running thread, greenlet or process dead-letters the item.
    - Raising an exception is a failed attempt. The job is retried after the backoff, or is
      dead-lettered with its traceback if it has no attempts left.
    - A crash of the worker or a timeout is also a failed attempt. The worker is replaced.
    - Raising `Retry` runs the job again later without counting an attempt.
    - Raising `Reject` dead-letters the job immediately, as does a body that cannot be decoded.

    Failures are logged to the `mpqueue` logger, or to stderr if logging is not configured.

    Args:
        queue: An open queue. Its codec decodes the items in the workers.
        handler: A function or `async def` function that takes an item's value, or its name in the
            form "module:function". If a name is given, only the workers import the module. Each
            worker runs one job at a time, and `current_job()` describes that job.
        processes: The number of workers. The default is the number of usable CPUs.
        timeout: The seconds after which a job's worker and its subprocesses are killed, or None for
            no limit. The queue's `lease_timeout` does not apply to jobs.
        max_attempts: The number of attempts after which a job is dead-lettered. If the queue's
            `max_attempts` is lower, that value applies. The default is the queue's `max_attempts`,
            or 5 if the queue has none.
        backoff: The seconds before successive retries. The last value repeats. The default is the
            queue's `backoff` option.
        grace: The seconds that running jobs get to finish in a shutdown, or None for no limit. Jobs
            still running after that are killed and stay queued. The attempt is not counted.
            The workers and their subprocesses get the rest of this time to exit, and at least 5
            seconds.
        wait: The seconds to stand by while another process is the consumer. Use `math.inf` to start
            a new pool before stopping the old one.
        initializer: A function, or its name, that each worker calls before it loads the handler.
        initargs: The arguments for `initializer`.
        max_tasks_per_worker: The number of jobs after which a worker is replaced, or None.
        start_method: The `multiprocessing` start method. The default is always "spawn", which
            requires the functions, `initargs` and the codec to be picklable. "fork" is safe only if
            this process has no other threads and no database connections.

    Raises:
        TypeError: `queue` is not a `Queue`, or `handler` or `initializer` is not callable.
        ValueError: An argument is out of range.

    Example:
        ::

            def resize(job):
                ...

            if __name__ == "__main__":
                with mpqueue.Queue("spool", codec="json") as queue:
                    mpqueue.WorkerPool(queue, resize, processes=8, timeout=30).run()
    """

    __module__ = "mpqueue"

    def __init__(
        self,
        queue: Queue[T],
        handler: Callable[[T], object] | str,
        *,
        processes: int | None = None,
        timeout: float | None = None,
        max_attempts: int | None = None,
        backoff: Iterable[float] | None = None,
        grace: float | None = GRACE_SECONDS,
        wait: float = 0,
        initializer: Callable[..., object] | str | None = None,
        initargs: Iterable[Any] = (),
        max_tasks_per_worker: int | None = None,
        start_method: Literal["fork", "spawn", "forkserver"] | None = None,
    ) -> None:
        require_queue(queue)
        _check_function("handler", handler)
        if initializer is not None:
            _check_function("initializer", initializer)
        _check_count("processes", processes, 1024)
        _check_count("max_attempts", max_attempts, 65535)
        _check_count("max_tasks_per_worker", max_tasks_per_worker, 2**53)
        delays = None if backoff is None else delays_of(backoff)
        for delay in delays or ():
            _check_seconds("each backoff delay", delay, 1e9)
        for name, seconds in (("timeout", timeout), ("grace", grace), ("wait", wait)):
            if seconds is not None or name == "wait":
                _check_seconds(name, seconds, math.inf)
        if timeout == 0:
            raise ValueError("timeout must be greater than 0; use None for no limit")
        default = multiprocessing.get_start_method(allow_none=True)
        self._application = Application(
            queue, handler, initializer, tuple(initargs), default, timeout or math.inf
        )
        # Default to "spawn", because a forked worker inherits the state of the application's
        # libraries without their threads and file locks. SQLite, for example, can then lose commits
        # without reporting an error.
        self._options = WorkerOptions(
            multiprocessing.get_context(start_method or "spawn"),
            processes or linux.usable_cpus(),
            max_tasks_per_worker or math.inf,
        )
        self._policy = Policy(
            max_attempts=max_attempts,
            backoff=delays,
            timeout=timeout,
            kill_after=0,
            grace=grace,
            wait=wait,
            until_empty=False,
        )
        self._running = threading.Lock()
        self._shutdown = Shutdown()

    def run(self, *, until_empty: bool = False) -> Summary:
        """Start the workers and run jobs until the pool is stopped or a sealed queue is drained.

        In the main thread, SIGTERM, SIGINT and SIGHUP start a shutdown, and a second signal kills
        the running jobs. After the shutdown, the signal handler that the application had installed
        for that signal is called. If the application had no handler, SIGINT raises
        KeyboardInterrupt, and the other signals raise SystemExit.

        If this process is killed, the workers die with it, and the interrupted run of each job may
        count as an attempt. In a daemon thread, the pool shuts down when the program exits, as if
        stop() had been called.

        All acks are durable on return, and another consumer can open the queue.

        Args:
            until_empty: Also return when no item is ready, in flight or delayed.

        Returns:
            The counts of this run.

        Raises:
            WorkerStartError: One of the first workers could not run the initializer or load the
                handler. If a replacement worker fails in that way, the pool keeps starting new ones
                with a backoff, and raises this error once it has had no worker for about a minute.
            KeyMismatch: An item needs a newer encryption key. The item stays queued.
            ConsumerBusy: The queue still had another consumer after `wait` seconds.
            MpqueueError: The queue failed, for example because the disk is full. Unfinished jobs
                stay queued.
            OSError: A worker cannot write to stdout or to a file that stays open between jobs.
                Unfinished jobs stay queued.
            RuntimeError: The pool is already running.
        """
        scheduler = self._run(Monitor(), until_empty)
        if scheduler.error is not None:
            raise scheduler.error
        if number := scheduler.summary.signal:
            if signal.getsignal(number) is signal.SIG_DFL:
                raise SystemExit(scheduler.summary.exit_code)
            signal.raise_signal(number)
        return scheduler.summary

    def _run(self, monitor: Monitor, until_empty: bool) -> Scheduler:
        if not self._running.acquire(blocking=False):
            raise RuntimeError("the pool is already running; call run() from only one thread")
        try:
            policy = dataclasses.replace(self._policy, until_empty=until_empty)
            scheduler = Scheduler(self._application, self._options, policy, monitor, self._shutdown)
            with _stop_at_exit(self._shutdown):
                scheduler.run()
            return scheduler
        finally:
            self._shutdown = Shutdown()
            self._running.release()

    def stop(self, *, immediate: bool = False) -> None:
        """Make run() shut down and return. Any thread may call this, and it does not wait.

        If the pool is not running, its next run() returns without starting a job.

        Args:
            immediate: Kill the running jobs instead of giving them the grace period. They stay
                queued, and the attempt is not counted. Idle workers get 5 seconds to exit.
        """
        self._shutdown.request(immediate)


@contextlib.contextmanager
def _stop_at_exit(shutdown: Shutdown) -> Iterator[None]:
    """If a daemon thread is running the pool, shut the pool down when the program exits.

    `multiprocessing` joins its child processes at exit, so it would otherwise wait forever for the
    workers. This function registers a finalizer that runs before that join. The finalizer requests
    a shutdown, and then waits until the `with` block has ended.
    """
    if not threading.current_thread().daemon:
        yield
        return
    ended = threading.Event()

    def stop() -> None:
        shutdown.request()
        ended.wait()

    # Use a high priority, so that the pool stops before `multiprocessing` closes its queues and
    # managers. Running jobs may still be using them.
    finalizer = multiprocessing.util.Finalize(None, stop, exitpriority=100)
    try:
        if multiprocessing.util.is_exiting():
            shutdown.request()
        yield
    finally:
        ended.set()
        finalizer.cancel()


def _check_function(name: str, value: object) -> None:
    if not (callable(value) or isinstance(value, str)):
        raise TypeError(f'{name} must be a function or a "module:function" string, not {value!r}')


def _check_count(name: str, value: object, maximum: int) -> None:
    if value is not None and not (isinstance(value, int) and 1 <= value <= maximum):
        raise ValueError(f"{name} must be an integer from 1 to {maximum}, not {value!r}")


def _check_seconds(name: str, value: object, maximum: float) -> None:
    if not (isinstance(value, int | float) and 0 <= value <= maximum):
        raise ValueError(f"{name} must be a number of seconds from 0 to {maximum:g}, not {value!r}")
