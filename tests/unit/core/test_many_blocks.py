"""The cost of a `with item:` block does not depend on the number of other blocks and tasks."""

import asyncio
import sqlite3
from contextlib import ExitStack, closing
from typing import Any

from cost import steps
from mpqueue._checks import uncommitted
from mpqueue.aio import AsyncQueue
from mpqueue.inbox import Inbox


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
