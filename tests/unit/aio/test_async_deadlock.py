"""A put that may be blocking its queue's consumer warns, and raises if all jobs are blocked."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue._core import stdlib_compat
from mpqueue.aio import AsyncQueue, executor


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stdlib_compat, "STALL_WARN_SECONDS", 0)
    monkeypatch.setattr(stdlib_compat, "PUT_WARN_SECONDS", 0)
    monkeypatch.setattr("mpqueue.aio.put_coordinator.DEADLOCK_SECONDS", 0)
    monkeypatch.setattr(executor, "WAIT_INTERVAL", 0.001)


@pytest.mark.parametrize("handle", ["same", "other", "no consumer"])
def test_a_put_waits_for_an_ack_from_a_callback(
    open_queue: OpenQueue,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    handle: str,
) -> None:
    queue = open_queue(capacity=1)
    producer = queue if handle == "same" else mpqueue.Queue(queue.path)
    check, checks = producer._warn_if_stalled, []

    def count() -> None:
        check()
        checks.append(None)
        if len(checks) == 3:
            item.ack() if item else consume()

    def consume() -> None:
        with queue.consumer() as consumer:
            consumer.reserve().ack()

    async def main() -> None:
        async with AsyncQueue(producer) as q:
            await q.put(b"link")
            assert len(queue) == 1

    queue.put(b"page")
    consumer = None if handle == "no consumer" else queue.consumer()
    item = consumer and consumer.reserve()
    monkeypatch.setattr(producer, "_warn_if_stalled", count)
    asyncio.run(main())
    assert caplog.text.count("is waiting for space") == (handle != "no consumer")


def test_a_put_in_another_thread_warns(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ack(message: str, *args: Any) -> None:
        assert "is waiting for space" in message
        item.ack()

    q = open_queue(capacity=1)
    q.put(b"page")
    monkeypatch.setattr("mpqueue._util.log.warn", ack)
    with q.consumer() as consumer, ThreadPoolExecutor(1) as threads, consumer.reserve() as item:
        threads.submit(q.put, b"link").result(30)
    assert len(q) == 1


@pytest.mark.parametrize("behind_a_producer", [False, True])
def test_puts_raise_once_every_job_is_waiting_for_space(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, behind_a_producer: bool
) -> None:
    async def job(q: Any, item: Any, slow: bool) -> None:
        with pytest.raises(mpqueue.Full, match="would wait forever"), item:
            for _ in range(3 * slow):
                await checks.acquire()
                assert queue.stats().reserved_items == 2  # The other put is still waiting.
            await asyncio.gather(q.put(b"link"))

    async def main() -> None:
        async with asyncio.timeout(30), AsyncQueue(queue) as q, q.consumer() as consumer:
            producers = [asyncio.create_task(q.put(b"new")) for _ in range(behind_a_producer)]
            first, second = await consumer.reserve_many(2)
            await asyncio.gather(job(q, first, False), job(q, second, True))
            assert len(queue) == 2
            (await consumer.reserve()).ack()
            await asyncio.gather(*producers)

    queue, checks = open_queue(capacity=2), asyncio.Semaphore(0)
    queue.put_many([b"a", b"b"])
    monkeypatch.setattr(queue, "_warn_if_stalled", checks.release)
    asyncio.run(main())
