"""Reused buffers and cancelled calls must not lose or alter items."""

import asyncio
import io
import threading
from pathlib import Path

import pytest

import mpqueue
from mpqueue.aio import AsyncQueue
from mpqueue.aio.executor import THREADS


def test_put_many_copies_a_reused_buffer(tmp_path: Path) -> None:
    source, buffer = io.BytesIO(b"aabbcc"), bytearray(2)

    async def main() -> None:
        async with AsyncQueue(mpqueue.Queue(tmp_path / "q")) as q, q.consumer() as c:
            await q.put_many(buffer for _ in range(3) if source.readinto(buffer))
            assert [item.body for item in c.consumer.peek_many(3)] == [b"aa", b"bb", b"cc"]

    asyncio.run(main())


@pytest.mark.parametrize("timeout", [0, 0.001])  # With 0, the coroutine never starts.
@pytest.mark.parametrize("method", ["nack", "requeue", "dead_letter"])
def test_cancelled_rejection_is_not_acked(tmp_path: Path, method: str, timeout: float) -> None:
    async def main() -> None:
        async with AsyncQueue(mpqueue.Queue(tmp_path / "q", backoff=[60])) as q, q.consumer() as c:
            await q.put(b"job")
            resume = threading.Event()
            for _ in range(THREADS):
                q._threads.start(resume.wait)
            try:
                with await c.reserve() as item, pytest.raises(TimeoutError):
                    await asyncio.wait_for(getattr(c, method)(item), timeout)
                assert len(q.queue) == 1
            finally:
                resume.set()

    asyncio.run(main())


def test_a_waiting_put_copies_its_headers(tmp_path: Path) -> None:
    async def main() -> None:
        async with AsyncQueue(mpqueue.Queue(tmp_path / "q", capacity=1)) as q, q.consumer() as c:
            headers = {}

            async def send(user: str) -> None:
                headers["user"] = user
                await q.put(user.encode(), headers=headers)

            puts = asyncio.gather(*map(send, "abc"))
            for user in "abc":
                with await c.reserve() as item:
                    assert item.headers == {"user": user}
            await puts

    asyncio.run(main())
