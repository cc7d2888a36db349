"""An open AsyncConsumer follows changes of the queue's options."""

import asyncio
from pathlib import Path
from unittest import mock

import mpqueue
from mpqueue.aio import AsyncQueue


def test_acks_leave_the_event_loop_while_they_wait_for_the_disk(tmp_path: Path) -> None:
    async def main() -> None:
        async with AsyncQueue(mpqueue.Queue(tmp_path / "q")) as q, q.consumer() as consumer:
            threads = consumer._threads
            for durability, jobs in (("sync", 2), ("group", 0)):
                await q.put_many([b"a", b"b"])
                first, second = await consumer.reserve_many(2)
                with mpqueue.Queue(tmp_path / "q") as other:
                    other.set_options(durability=durability)
                with mock.patch.object(threads, "start", wraps=threads.start) as start:
                    await consumer.ack(first)
                    await consumer.ack_many([second])
                assert start.call_count == jobs

    asyncio.run(main())
