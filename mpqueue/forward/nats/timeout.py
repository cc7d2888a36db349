"""A timeout for NATS operations that does not expire while a large message is being received.

The sink reads messages back to verify them, which can take longer than the timeout on a slow link.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any, TypeVar

T = TypeVar("T")

_PROGRESS_BYTES = 1 << 15  # This exceeds the size of the responses to a default batch.


async def unless_stalled(client: Any, work: Awaitable[T], timeout_s: float) -> T:
    """Await `work`, and raise TimeoutError after a period in which little data was received."""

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
            if received() - before < _PROGRESS_BYTES:
                raise TimeoutError
    finally:
        task.cancel()
