"""Leases and dead letters work through the asyncio interface."""

import asyncio

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.aio import AsyncQueue


def test_task_can_dead_letter_an_item(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue()) as q, q.consumer() as c:
            await q.put_many([b"a", b"b"])
            item = await c.reserve()
            await c.dead_letter(item, reason="no")
            assert item.settled
            with pytest.raises(mpqueue.StaleItem):
                await c.dead_letter(item)
            await c.dead_letter(await c.reserve())
            letters = [(letter.body, letter.reason) for letter in q.queue.dead]
            assert letters == [(b"a", "no"), (b"b", "rejected")]

    asyncio.run(main())


def test_waiting_task_receives_an_item_whose_lease_expired(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(lease_timeout=3600)) as q, q.consumer() as c:
            await q.put(b"job")
            stuck = await c.reserve()
            waiting = asyncio.create_task(c.reserve())
            await asyncio.sleep(0)
            stuck.extend_lease(0.01)
            again = await waiting
            assert (again.seq, again.attempts, stuck.settled) == (stuck.seq, 2, True)
            await c.ack(again)

    asyncio.run(main())


def test_item_is_not_delivered_after_max_attempts(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(max_attempts=2)) as q, q.consumer() as c:
            await q.put_many([b"poison", b"good"])
            for _ in range(2):
                item = await c.reserve()
                item.nack(reason="bad")
            item = await c.reserve()
            assert item.body == b"good"
            await c.ack(item)
            assert await c.reserve(0) is None
            assert [letter.body for letter in q.queue.dead] == [b"poison"]

    asyncio.run(main())
