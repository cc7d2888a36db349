"""Decide how long to wait for a NATS operation.

The sink reads messages back to verify them, which can take longer than the timeout on a slow link.
`unless_stalled()` therefore keeps waiting as long as data arrives. A server that shuts down drops
pending requests without an error. `unless_server_gone()` detects the shutdown, so that the sink
need not wait for the timeout.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Any

from nats import errors

# An operation times out unless this many bytes arrive in each timeout period. The responses to a
# batch of the default size are smaller, so they do not extend the timeout.
_PROGRESS_BYTES = 1 << 15
_POLL_S = 1.0
# The maximum number of times that unless_server_gone() polls the stream's leader during one
# operation. Without a limit, unless_stalled() could mistake the leader's responses for progress and
# never time out.
_POLLS_MAX = 8


async def unless_stalled[T](client: Any, work: Awaitable[T], timeout_s: float) -> T:
    """Await `work`. Raise TimeoutError if less than 32 KiB arrives in a period of `timeout_s`.

    While a message has only partly arrived, any amount of data counts as progress.
    """

    def received() -> int:
        # The client counts only complete messages. Its parser holds the incomplete one.
        return int(client.stats["in_bytes"]) + len(client._ps.buf)

    # asyncio.timeout() would not work, because the client ignores a cancellation during a flush.
    task = asyncio.ensure_future(work)
    try:
        while True:
            before = received()
            await asyncio.wait([task], timeout=timeout_s)
            if task.done():
                return task.result()
            if received() - before < (1 if client._ps.buf else _PROGRESS_BYTES):
                raise TimeoutError
    finally:
        _abandon(task)


async def unless_server_gone[T](
    client: Any, work: Awaitable[T], check_leader: Callable[[], Awaitable[object]]
) -> T:
    """Await `work`, but raise as soon as the connection is closed or `check_leader()` raises."""

    async def watch() -> None:
        for polls in count():
            await asyncio.sleep(_POLL_S)
            if client.is_closed:
                raise errors.ConnectionClosedError
            if polls < _POLLS_MAX:
                with suppress(errors.Error, OSError):  # No server answers during an election.
                    await asyncio.wait_for(check_leader(), _POLL_S)

    task, watcher = asyncio.ensure_future(work), asyncio.ensure_future(watch())
    try:
        await asyncio.wait([task, watcher], return_when=asyncio.FIRST_COMPLETED)
        failure = watcher.exception() if watcher.done() else None
        if failure and not task.done():
            raise failure
        return task.result()
    finally:
        _abandon(task)
        _abandon(watcher)


def _abandon(task: asyncio.Future[Any]) -> None:
    """Cancel a task without waiting for it, and discard any exception that it raises.

    The NATS client can ignore a cancellation, so the task may keep running and fail later.
    """
    task.cancel()
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
