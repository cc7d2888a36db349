"""A job that handles the error of its own TaskGroup is finished, but a canceled job is not."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from conftest import OpenQueue
from mpqueue.stores import MemoryStore, StoreQueue


async def fail() -> None:
    raise OSError


async def tolerate_failure(wait_in_block: bool) -> None:
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())
            if wait_in_block:
                await asyncio.Event().wait()


async def catch_cancellation() -> None:
    with suppress(asyncio.CancelledError):
        asyncio.current_task().cancel()
        await asyncio.Event().wait()


async def process(q: Any, how: str, job: Any) -> None:
    if how.endswith("get"):
        value = await asyncio.to_thread(q.get) if how == "thread get" else q.get()
        await job
        q.task_done(value)
    else:
        with q.consumer() as c, c.reserve_buffer(1) if how == "batch" else c.reserve():
            await job


@pytest.mark.parametrize("how", ["item", "batch", "get", "thread get", "store", "store get"])
@pytest.mark.parametrize("uncancel", [False, True])
def test_only_a_cancellation_prevents_the_ack(
    open_queue: OpenQueue, how: str, uncancel: bool
) -> None:
    async def main() -> None:
        for wait_in_block in (False, True, False):
            q.put(b"finished")
            await process(q, how, tolerate_failure(wait_in_block))
            assert (len(q), len(q.dead)) == (0, 0)
        if uncancel:
            asyncio.current_task().uncancel()
        q.put(b"canceled")
        await process(q, how, catch_cancellation())
        assert len(q) == 1

    async def main_and_close() -> None:
        with q:
            await main()
            raise KeyError  # This suppresses the warning about the unacked item.

    q = StoreQueue(MemoryStore()) if how.startswith("store") else open_queue()
    with pytest.raises(KeyError):
        asyncio.run(main_and_close())


@pytest.mark.parametrize("how", ["item", "batch", "store"])
def test_a_canceled_retry_is_not_acked(open_queue: OpenQueue, how: str) -> None:
    with StoreQueue(MemoryStore()) if how == "store" else open_queue() as q:
        q.put(b"job")
        for _ in range(2):
            asyncio.run(process(q, how, catch_cancellation()))
            assert len(q) == 1


@pytest.mark.parametrize("finished_between", [0, 3])
def test_each_caught_cancellation_prevents_the_ack(
    open_queue: OpenQueue, finished_between: int
) -> None:
    q = open_queue()
    timeouts = [0, *[None] * finished_between] * 3
    q.put_many([b"job"] * len(timeouts))

    async def work() -> None:
        for timeout in timeouts:
            q.get()
            async with asyncio.timeout(timeout):
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(0)
                q.task_done()

    asyncio.run(work())
    assert len(q) == 3
    with pytest.warns(RuntimeWarning, match="3 unacked items"):
        q.close()
