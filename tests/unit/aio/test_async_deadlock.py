"""A put raises if it blocks its queue's consumer forever, and waits if that is only slow."""

from __future__ import annotations

import asyncio
import sys
import threading
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue._core import stdlib_compat
from mpqueue.aio import AsyncQueue, executor


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the waits, and hide the threads of the test runner."""
    monkeypatch.setattr(stdlib_compat, "STALL_WARN_SECONDS", 0)
    monkeypatch.setattr(executor, "WAIT_INTERVAL", 0.001)
    frames = sys._current_frames
    hidden = frames().keys() - {threading.get_ident()}
    monkeypatch.setattr(
        sys, "_current_frames", lambda: {k: v for k, v in frames().items() if k not in hidden}
    )


@pytest.mark.parametrize("shape", ["one task", "gather", "wait", "task group", "semaphore"])
def test_a_put_that_blocks_every_task_raises(open_queue: OpenQueue, shape: str) -> None:
    q = AsyncQueue(open_queue(capacity=2))

    async def visit(item: mpqueue.Item, slots: asyncio.Semaphore) -> None:
        with item:
            await q.put_many([b"link"])
        slots.release()

    async def work(consumer: Any) -> None:
        with await consumer.reserve():
            await q.put(b"link")

    async def crawl() -> None:
        await q.put_many([b"page", b"page"])
        await asyncio.to_thread(int)  # This leaves an idle executor thread.
        async with q, q.consumer() as consumer:
            if shape == "one task":
                await work(consumer)
            elif shape == "gather":
                await asyncio.gather(*(work(consumer) for _ in range(3)))
            elif shape == "wait":
                (task,), _ = await asyncio.wait([asyncio.create_task(work(consumer))])
                task.result()
            else:
                slots = asyncio.Semaphore(1 if shape == "semaphore" else 9)
                async with asyncio.TaskGroup() as group:
                    async for item in consumer:
                        await slots.acquire()
                        group.create_task(visit(item, slots))

    with pytest.raises((mpqueue.Full, ExceptionGroup)) as raised:
        asyncio.run(crawl())
    assert "also the consumer" in str(getattr(raised.value, "exceptions", [raised.value])[0])


@pytest.mark.parametrize("slow", ["task", "timer", "thread", "callback"])
def test_a_put_waits_for_a_slow_consumer(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, slow: str
) -> None:
    q = AsyncQueue(open_queue(capacity=1))
    check, checks, checked = q._refuse_deadlock, [], threading.Event()

    async def main() -> None:
        loop = asyncio.get_running_loop()
        finished = loop.create_future()

        def count(coordinator: Any) -> None:
            check(coordinator)
            checks.append(None)
            if len(checks) == 3:
                checked.set()
                finished.set_result(None)

        async def reserve() -> None:
            item = await consumer.reserve()
            finished.add_done_callback(lambda _: item.ack())

        monkeypatch.setattr(q, "_refuse_deadlock", count)
        await q.put(b"page")
        async with q, q.consumer() as consumer:
            # With a callback, the put comes from a task that does not process items.
            await (asyncio.create_task(reserve()) if slow == "callback" else reserve())
            if slow == "task":
                _task = asyncio.create_task(asyncio.wait([finished]))  # noqa: RUF006
            elif slow == "timer":
                loop.call_later(3600, int)
            elif slow == "thread":
                started = threading.Event()
                loop.run_in_executor(None, lambda: (started.set(), checked.wait()))
                started.wait()
            try:
                await q.put(b"link")
            finally:
                checked.set()
            with await consumer.reserve() as item:
                assert item.body == b"link"

    asyncio.run(main())
