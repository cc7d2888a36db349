"""The cost of a `with item:` block does not depend on the number of other blocks and tasks."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import ExitStack, closing
from typing import Any
from unittest import mock

from cost import steps
from mpqueue._checks import blame, uncommitted
from mpqueue.aio import AsyncQueue
from mpqueue.inbox import Inbox


def test_canceling_tasks_one_by_one_does_not_list_them_each_time(open_queue: Any) -> None:
    async def work(item: Any) -> None:
        with item:
            await asyncio.Event().wait()

    async def main() -> None:
        tasks = [asyncio.create_task(work(item)) for item in consumer.reserve_many(600)]
        await asyncio.sleep(0)
        with (
            mock.patch.object(asyncio.get_running_loop(), "time", return_value=0) as clock,
            mock.patch("asyncio.all_tasks", wraps=asyncio.all_tasks) as all_tasks,
        ):
            for task in tasks[:20]:
                task.cancel()
                await asyncio.wait([task])
            assert all_tasks.call_count == 1
            clock.return_value = 0.01
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            assert not blame.is_shared(asyncio.CancelledError())

    q = open_queue()
    q.put_many([b"job"] * 600)
    with q.consumer() as consumer:
        asyncio.run(main())


def test_the_finished_puts_of_child_tasks_are_forgotten(open_queue: Any) -> None:
    async def main() -> None:
        async def child() -> None:
            await q.put(b"job")

        async with AsyncQueue(open_queue()) as q, q.consumer() as consumer:
            await child()
            with await consumer.reserve():
                await asyncio.gather(*(child() for _ in range(200)))
            for _ in range(20):
                with await consumer.reserve():
                    await child()
            assert len(uncommitted._own_puts()) == 0

    asyncio.run(main())


def test_an_inbox_does_not_check_every_open_block_for_each_item(open_queue: Any) -> None:
    def process() -> None:
        with inbox.once(blocks.enter_context(consumer.reserve())):
            pass

    q = open_queue()
    q.put_many([b"job"] * 100)
    with closing(sqlite3.connect(":memory:")) as connection, q.consumer() as consumer:
        with Inbox(connection, consumer, allow_weak=True) as inbox, ExitStack() as blocks:
            costs = [steps(process) for _ in range(100)]
        assert inbox.pruned == 100
    assert min(costs[-10:]) <= min(costs[10:20])
