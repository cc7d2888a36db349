"""The job that a worker process is running."""

import math
from contextvars import ContextVar
from dataclasses import dataclass

from mpqueue.exceptions import Retry

# The stored body and the sequence number, followed by the fields of Job. Jobs are sent to workers
# as plain tuples, which are much cheaper to pickle than dataclasses.
JobTuple = tuple[bytes, int, str, int, dict[str, str], float]

# This is a global rather than a context variable, so that threads started by a handler see it too.
running: JobTuple | None = None
# The monotonic time at which the running job exceeds the pool's timeout.
deadline = math.inf
# The job to which the calling code belongs. A job's asyncio tasks inherit this variable, whereas
# older tasks, greenlets and other threads do not.
_owner: ContextVar[JobTuple | None] = ContextVar("job", default=None)


def enter_context() -> None:
    """Mark the calling thread or task, and any tasks it creates, as part of the running job."""
    _owner.set(running)


def is_caller() -> bool:
    """Return whether the calling code is part of the running job. See enter_context()."""
    return running is not None and _owner.get() is running


class NeedsRestart(Retry):
    """A job needs newer code than the pool has loaded, such as a Django task added in a deploy.

    The job is retried as for `Retry`. However, a pool that runs until its queue is drained stops
    instead, because the queue would never become empty.
    """


@dataclass(frozen=True)
class Job:
    """The item that a handler is processing, as returned by `current_job()`.

    Attributes:
        id: The item's ID, which is the same for every attempt. Use it to make a handler idempotent.
        attempts: The number of attempts, including this one.
        headers: The headers that were passed to the put.
        enqueued_at: The time of the put, in seconds since the Unix epoch.
    """

    __module__ = "mpqueue"

    id: str
    attempts: int
    headers: dict[str, str]
    enqueued_at: float


def current_job() -> Job:
    """Return the job that this worker process is running.

    Returns:
        The job's ID, attempt count, headers and time of the put.

    Raises:
        RuntimeError: This process is not running the handler of a `WorkerPool`.

    Example:
        ::

            def charge(order):
                payments.charge(order, idempotency_key=mpqueue.current_job().id)
    """
    if (fields := running) is None:
        raise RuntimeError("no job is running; call current_job() from the handler of a WorkerPool")
    return Job(*fields[2:])


current_job.__module__ = "mpqueue"
