"""A put that may be blocking its queue's consumer warns, and raises if all jobs are blocked."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue import pipeline
from mpqueue._core import stdlib_compat
from mpqueue.aio import AsyncQueue, executor
from mpqueue.aio.put_coordinator import Turn
from put_priority import give_priority_to_a_batch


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
    assert caplog.text.count("is waiting for space") == 1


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


@pytest.mark.parametrize("delay", [280, 86_400])
def test_a_put_waits_only_for_an_item_that_is_due_soon(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, delay: int
) -> None:
    async def main() -> object:
        async with AsyncQueue(queue) as q, q.consumer() as consumer:
            with await consumer.reserve():
                return (await asyncio.gather(q.put(b"link"), return_exceptions=True))[0]

    queue, limits = open_queue(capacity=2), iter([2, 2])
    queue.put(b"reminder", delay=delay)
    queue.put(b"page")
    monkeypatch.setattr(
        queue, "_warn_if_stalled", lambda: queue.set_options(capacity=next(limits, 3))
    )
    assert isinstance(asyncio.run(main()), int if delay == 280 else mpqueue.Full)


@pytest.mark.parametrize("duplicate", [False, True])
def test_a_job_overtakes_a_put_that_needs_its_ack(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, duplicate: bool
) -> None:
    async def main() -> None:
        queue = open_queue(capacity=1 if duplicate else 3, key_window=8)
        async with asyncio.timeout(20), AsyncQueue(queue) as q, q.consumer() as consumer:
            await q.put(b"old", key="old")
            (await consumer.reserve()).ack()
            await q.put(b"page")
            blocked = asyncio.create_task(q.put_many([b"seed"] * queue.options.capacity))
            await asyncio.sleep(0)
            with await consumer.reserve():
                seq = await q.put(b"link", key="old" if duplicate else None)
            assert seq == (1 if duplicate else 3)
            queue.set_options(capacity=None)
            await blocked

    monkeypatch.setattr("mpqueue.aio.put_coordinator.DEADLOCK_SECONDS", 30)
    asyncio.run(main())


@pytest.mark.parametrize("timeout", [None, 0])
@pytest.mark.parametrize("limit", [{"capacity": 4}, {"max_bytes": 5000}], ids=["items", "bytes"])
def test_only_other_tasks_overtake_a_batch(
    open_queue: OpenQueue, limit: dict[str, int], timeout: int | None
) -> None:
    async def other(q: Any) -> Any:
        return await asyncio.gather(q.put(b"aa", timeout), q.put(b"b", timeout))

    async def main() -> None:
        async with asyncio.timeout(20), AsyncQueue(open_queue(**limit)) as q:
            await q.put(bytes(1000))
            own = asyncio.gather(q.put_many([bytes(1000)] * 4), q.put(b"last"))
            assert await asyncio.create_task(other(q)) == [2, 3]
            q.queue.set_options(**dict.fromkeys(limit))
            assert await own == [range(4, 8), 8]

    asyncio.run(main())


@pytest.mark.parametrize("timeout", [None, 0])
def test_the_cost_of_a_put_does_not_grow_with_the_number_of_waiting_puts(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, timeout: int | None
) -> None:
    async def main() -> None:
        coordinator = AsyncQueue(open_queue())._get_coordinator()
        coordinator.join(first := Turn(None, 1, 1, False))
        for _ in range(2):
            coordinator.report_blocked(first, mpqueue.Full())
        for number in range(100):
            coordinator.join(Turn(None, 1, 1, False, caller=number))
            coordinator.join(turn := Turn(timeout, 1, 1, False))
            await asyncio.gather(
                asyncio.sleep(0) if timeout is None else turn.ready, return_exceptions=True
            )
            coordinator.leave(turn)

    compared: list[Turn] = []
    monkeypatch.setattr(Turn, "is_smaller", lambda turn, _: compared.append(turn))
    asyncio.run(main())
    assert len(compared) <= 500


@pytest.mark.parametrize("many", [False, True])
def test_a_put_takes_the_space_of_a_larger_put_instead_of_timing_out(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, many: bool
) -> None:
    async def main() -> None:
        q = AsyncQueue(queue)
        await (q.put_many([bytes(1 << 20)], timeout=60) if many else q.put(b"c", 60))

    def next_wait(deadline: float) -> float:
        if not queue.full():
            return 0
        consumer.take()
        give_priority_to_a_batch(queue.path)
        return 1

    queue = open_queue(capacity=2)
    queue.put_many([b"a", b"b"])
    monkeypatch.setattr("mpqueue.aio.queue.next_wait", next_wait)
    with queue.consumer() as consumer:
        asyncio.run(main())
    assert (len(queue), queue.stats().full) == (2, 1)


@pytest.mark.parametrize("in_flight", [False, True])
def test_a_put_that_blocks_the_loop_of_its_consumer_raises(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_flight: bool
) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(capacity=1)) as q, q.consumer() as consumer:
            await q.put(b"first")
            first = await consumer.reserve() if in_flight else None
            with mpqueue.Queue(q.queue.path) as other, pytest.raises(mpqueue.Full, match="loop"):
                other.put(b"bill")
            with pytest.raises(mpqueue.Full, match="to_thread"):
                pipeline.forward(item, q.queue, b"bill")
            await asyncio.gather(
                asyncio.to_thread(pipeline.forward, item, q.queue, b"bill"),
                consumer.ack(first or await consumer.reserve()),
            )
            assert (len(source), len(q.queue)) == (0, 1)

    if in_flight:
        monkeypatch.setattr(stdlib_compat, "DEADLOCK_SECONDS", 0)
    with mpqueue.Queue(tmp_path / "source") as source, source.consumer() as orders:
        source.put(b"order")
        item = orders.reserve()
        asyncio.run(main())


def test_a_put_that_blocks_the_loop_waits_for_an_ack_from_a_thread(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(capacity=1)) as q, q.consumer() as consumer:
            await q.put(b"first")
            item = await consumer.reserve()
            monkeypatch.setattr(q.queue, "_warn_if_stalled", lambda: threads.submit(item.ack))
            q.queue.put(b"second")

    with ThreadPoolExecutor(1) as threads:
        asyncio.run(main())
