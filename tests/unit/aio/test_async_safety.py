"""Reused buffers and cancelled calls must not lose or alter items."""

import asyncio
import io
from pathlib import Path

import mpqueue
from mpqueue.aio import AsyncQueue


def test_put_many_copies_a_reused_buffer(tmp_path: Path) -> None:
    source, buffer = io.BytesIO(b"aabbcc"), bytearray(2)

    async def main() -> None:
        async with AsyncQueue(mpqueue.Queue(tmp_path / "q")) as q, q.consumer() as c:
            await q.put_many(buffer for _ in range(3) if source.readinto(buffer))
            assert [item.body for item in c.consumer.peek_many(3)] == [b"aa", b"bb", b"cc"]

    asyncio.run(main())
