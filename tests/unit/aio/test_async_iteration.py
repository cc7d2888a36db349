"""`async for` never acks an item, and `with item:` settles it however the block exits."""

import asyncio
import os
from collections.abc import Awaitable, Callable

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.aio import AsyncConsumer, AsyncQueue
from mpqueue.aio.executor import THREADS


class Oops(Exception):
    pass


async def leave_by_break(c: AsyncConsumer) -> None:
    async for item in c:
        if item.body == b"b":
            break
        item.ack()
    with pytest.warns(RuntimeWarning, match="without ack or nack"):
        del item


async def collect(c: AsyncConsumer) -> list[mpqueue.Item]:
    items = [item async for item in c]
    await c.ack_many(items)
    return items


async def leave_by_exception(c: AsyncConsumer) -> None:
    try:
        async for item in c:
            with item:
                if item.body == b"b":
                    raise Oops
    except Oops:
        pass


async def leave_by_cancellation(c: AsyncConsumer) -> None:
    async def body(reached: asyncio.Event) -> None:
        async for item in c:
            with item:
                if item.body == b"b":
                    reached.set()
                    await asyncio.Event().wait()

    reached = asyncio.Event()
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(body(reached))
            await reached.wait()
            raise Oops
    except* Oops:
        pass


LEAVE = [leave_by_break, leave_by_exception, leave_by_cancellation]


@pytest.mark.parametrize("durability", ["none", "sync"])
@pytest.mark.parametrize("leave", LEAVE, ids=lambda leave: leave.__name__)
def test_leaving_the_loop_nacks_the_current_item_immediately(
    open_queue: OpenQueue, leave: Callable[[AsyncConsumer], Awaitable[object]], durability: str
) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(durability=durability)) as q, q.consumer() as c:
            await q.put_many([b"a", b"b", b"c"])
            await leave(c)
            stats = q.queue.stats()  # The event loop has not run since leave() returned.
            assert (stats.reserved_items, stats.items_acked, stats.items_nacked) == (0, 1, 1)
            item = await c.reserve()
            assert (item.body, item.attempts) == (b"b", 2)
            item.ack()

    asyncio.run(main())


def test_with_block_respects_an_explicit_ack_or_nack(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue()) as q, q.consumer() as c:
            await q.put_many([b"a", b"b", b"c"])
            await q.seal()
            seen = []
            async for item in c:
                with item:
                    seen.append((item.body, item.attempts))
                    if item.body == b"a":
                        item.ack()
                    elif item.body == b"b" and item.attempts == 1:
                        item.nack()
            assert seen == [(b"a", 1), (b"b", 1), (b"b", 2), (b"c", 1)]
            assert len(q.queue) == 0
            with pytest.raises(mpqueue.Sealed):
                await c.reserve()

    asyncio.run(main())


@pytest.mark.parametrize("count", [1, 3])
def test_a_loop_that_does_not_settle_raises(open_queue: OpenQueue, count: int) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue()) as q, q.consumer() as c:
            await q.put_many([b"a"] * count)
            seen = []
            with pytest.raises(mpqueue.UnsettledItem, match="async for item in consumer"):
                async for item in c:
                    seen.append(item.seq)
            assert (seen, q.queue.qsize()) == ([1], count)

    asyncio.run(main())


@pytest.mark.parametrize(("tasks", "items"), [(20, 7), (1000, 4000)])
def test_any_number_of_tasks_share_a_consumer_until_it_is_sealed(
    open_queue: OpenQueue, tasks: int, items: int
) -> None:
    """Each item reaches one task, seal() also ends idle tasks, and no task needs its own thread."""

    async def main() -> None:
        before = len(os.listdir("/proc/self/task"))
        async with AsyncQueue(open_queue()) as q, q.consumer() as c:
            seen: list[int] = []
            together = asyncio.Event()

            async def work() -> None:
                async for item in c:
                    with item:
                        seen.append(item.seq)
                        if len(seen) == min(tasks, items):
                            together.set()
                        await together.wait()  # This hangs unless the tasks run concurrently.

            async with asyncio.TaskGroup() as group:
                for _ in range(tasks):
                    group.create_task(work())
                await q.put_many([b"x"] * items)
                await q.seal()
            assert sorted(seen) == list(range(1, items + 1))
            assert len(q.queue) == 0
            core = 1  # The C extension runs one thread that watches for items.
            assert len(os.listdir("/proc/self/task")) <= before + THREADS + core

    asyncio.run(main())


def test_item_is_redelivered_after_close_inside_the_loop(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue()) as q:
            await q.put(b"a")
            async with q.consumer() as c:
                with pytest.raises(mpqueue.Closed):
                    async for _ in c:
                        await c.close()
            async with q.consumer() as c:
                item = await c.reserve()
                assert (item.body, item.attempts) == (b"a", 1)
                item.ack()

    asyncio.run(main())


def test_codecs_decode_the_items(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(codec="json")) as q, q.consumer() as c:
            await q.put({"a": 1}, headers={"k": "v"})
            await q.put_many([[1], [2]])
            q.put_nowait("three")
            await q.seal()
            seen = [(item.value, item.headers) for item in await collect(c)]
            assert seen == [({"a": 1}, {"k": "v"}), ([1], {}), ([2], {}), ("three", {})]

    asyncio.run(main())


@pytest.mark.parametrize("immediate", [False, True])
def test_a_shutdown_of_the_handle_ends_loops_and_puts(
    open_queue: OpenQueue, immediate: bool
) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(capacity=3)) as q, q.consumer() as c:
            seen: list[bytes] = []

            async def work() -> None:
                async for item in c:
                    with item:
                        seen.append(item.body)

            idle = asyncio.create_task(work())
            await asyncio.sleep(0)
            q.queue.shutdown(immediate)
            await idle
            with pytest.raises(mpqueue.Sealed):
                await q.put(b"late")
        async with AsyncQueue(open_queue()) as q:
            await q.put_many([b"1", b"2", b"3"])
            waits = asyncio.create_task(q.put(b"no room"))
            while q.queue.stats().full == 0:
                await asyncio.sleep(0)
            q.queue.shutdown(immediate)
            with pytest.raises(mpqueue.Sealed):
                await waits
            async with q.consumer() as c:
                bodies = [item.body for item in await collect(c)]
            assert bodies == ([] if immediate else [b"1", b"2", b"3"])
        assert len(open_queue()) == (3 if immediate else 0)

    asyncio.run(main())
