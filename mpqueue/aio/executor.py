"""The thread pool in which an AsyncQueue runs blocking calls.

The interpreter joins pool threads at exit, so no call may block indefinitely. Long waits are split
into calls of at most `WAIT_INTERVAL` seconds.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from mpqueue._checks.executors import OWN_THREAD_PREFIX
from mpqueue._core.stdlib_compat import check_timeout
from mpqueue._native import process_key
from mpqueue.exceptions import Closed

THREADS = 4
WAIT_INTERVAL = 0.25
"""The most seconds that one call in a pool thread waits for free space or the consumer role."""


class ThreadPool:
    """A pool of at most `THREADS` threads, which are started on demand."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._process = process_key()
        self._pool = ThreadPoolExecutor(THREADS, thread_name_prefix=OWN_THREAD_PREFIX)

    def start[**P, R](
        self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> asyncio.Future[R]:
        """Run `function` in a thread and return its future. Raise Closed in a forked child.

        If no thread can be started or the pool has shut down, the function runs on the event loop
        instead, and blocks it.
        """
        self.check_process()
        loop = asyncio.get_running_loop()
        call: Callable[[], Any] | None = partial(function, *args, **kwargs)
        submitting = threading.Lock()

        def run_in_thread() -> Any:
            with submitting:
                accepted = call
            return accepted and accepted()

        with submitting:
            try:
                return loop.run_in_executor(self._pool, run_in_thread)
            except RuntimeError:
                # The pool keeps the job queued even if it failed to start a thread, so an existing
                # thread could still run it. Disable the job, because the function is run below
                # instead and must not run twice.
                call = None

        # No thread can be started, or the pool has shut down because the queue is closed or the
        # main thread has ended. Run the function on the event loop instead.
        future: asyncio.Future[R] = loop.create_future()

        def run_in_loop() -> None:
            if not future.cancelled():
                try:
                    future.set_result(function(*args, **kwargs))
                except Exception as error:
                    future.set_exception(error)

        loop.call_soon(run_in_loop)
        return future

    def forked(self) -> bool:
        """Return whether this is a forked child of the process that created the pool.

        The child has none of the threads, and it shares the loop's selector with the parent.
        """
        return self._process != process_key()

    def fork_error(self) -> Closed:
        """Return the exception to raise in a forked child."""
        return Closed(
            f"{self._path}: this AsyncQueue belongs to the parent process; create a new "
            "AsyncQueue in this process"
        )

    def check_process(self) -> None:
        """Raise Closed in a forked child. Public methods call this before changing any state."""
        if self.forked():
            raise self.fork_error()

    def end(self) -> None:
        """Shut down the pool without waiting. Calls that were already submitted still run."""
        self._pool.shutdown(wait=False)


class CloseJob:
    """Runs a close function once in a thread, even if the task that awaits it is canceled.

    `done` becomes true when the function has returned or raised.
    """

    def __init__(self, threads: ThreadPool, function: Callable[[], None]) -> None:
        self._threads = threads
        self._function = function
        self._running = threading.Lock()
        self._job: asyncio.Future[None] | None = None
        self._error: Exception | None = None
        self.done = False

    async def wait(self) -> None:
        """Start the function if necessary and wait for it to finish.

        If the function fails, only the first call that is not canceled raises its exception.
        """
        if not self.done:
            job, loop = self._job, asyncio.get_running_loop()
            if job is None or job.done() or job.get_loop() is not loop:
                job = self._job = self._threads.start(self._run)
            await asyncio.shield(job)
        error, self._error = self._error, None
        if error is not None:
            raise error

    def _run(self) -> None:
        with self._running:  # A _run() that an earlier event loop started may still be running.
            if not self.done:
                try:
                    self._function()
                except Exception as error:
                    self._error = error
                self.done = True


def deadline_of(timeout: float | None) -> float | None:
    """Return the loop time at which `timeout` expires, or None if `timeout` is None or >= 1e9."""
    if timeout is None:
        return None
    check_timeout(timeout)
    return asyncio.get_running_loop().time() + float(timeout) if timeout < 1e9 else None


def next_wait(deadline: float | None) -> float:
    """Return the seconds until `deadline`, limited to the range from 0 to `WAIT_INTERVAL`."""
    if deadline is None:
        return WAIT_INTERVAL
    return min(WAIT_INTERVAL, max(0.0, deadline - asyncio.get_running_loop().time()))
