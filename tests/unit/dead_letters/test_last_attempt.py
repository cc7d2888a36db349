"""An item on its last attempt becomes a dead letter only through its own failure."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from conftest import OpenQueue, RunPython
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["file", "store"])
def q(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    is_file = request.param == "file"
    with open_queue(max_attempts=1) if is_file else StoreQueue(MemoryStore(), max_attempts=1) as q:
        q.put(b"job")
        yield q


def test_a_nack_ignores_its_delay(q: Any) -> None:
    with q.consumer() as c:
        c.reserve().nack(3600)
        assert (len(q), len(q.dead)) == (0, 1)


def test_a_requeue_allows_another_attempt(q: Any) -> None:
    with q.consumer() as c:
        c.requeue(c.reserve())
        with c.reserve(0) as item:
            assert (item.attempts, len(q.dead)) == (1, 0)


def test_a_failing_sibling_does_not_dead_letter_an_item(q: Any) -> None:
    async def job(item: Any) -> None:
        with item:
            if item.body == b"bad":
                raise ValueError
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0)  # The parent task handles its own cancellation first.

    async def main() -> None:
        async with asyncio.TaskGroup() as group:
            for item in c.reserve_many(2):
                group.create_task(job(item))
            await asyncio.Event().wait()

    q.put(b"bad")
    with q.consumer() as c, pytest.raises(ExceptionGroup):
        asyncio.run(main())
    assert (len(q), [letter.body for letter in q.dead]) == (1, [b"bad"])


@pytest.mark.parametrize(
    "case",
    ["item", "batch", "task", "close", "async close", "store item", "store task", "store close"],
)
@pytest.mark.extended
def test_a_signal_refunds_one_cancellation(spool: Any, run_python: RunPython, case: str) -> None:
    script = """
        import asyncio, contextlib, mpqueue, signal, sys
        from mpqueue.aio import AsyncQueue
        from mpqueue.stores import MemoryStore, StoreQueue

        case, kept = sys.argv[2], []
        if "store" in case:
            q = StoreQueue(MemoryStore(), max_attempts=1)
        else:
            q = mpqueue.Queue(sys.argv[1], max_attempts=1)

        async def job(stop):
            async with contextlib.AsyncExitStack() as stack:
                if "task" in case:
                    q.get_nowait()
                    stack.callback(q.task_done)
                elif "async" in case:
                    c = await stack.enter_async_context(AsyncQueue(q).consumer())
                    kept.append((item := await c.reserve(0), item.body))
                else:
                    c = stack.enter_context(q.consumer())
                    kept.append(c.reserve_buffer(1, timeout=0) if "batch" in case else c.reserve(0))
                    kept[-1].body if "close" in case else stack.enter_context(kept[-1])
                assert q.stats().reserved_items == 1
                stop()
                await asyncio.Event().wait()

        async def main():
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, lambda: task.cancel())
            for stop in (lambda: signal.raise_signal(signal.SIGTERM), lambda: task.cancel()):
                await asyncio.wait([task := asyncio.create_task(job(stop))])
                assert task.cancelled(), task

        q.put(b"job")
        asyncio.run(main())
        assert "task" in case or q.consumer().reserve(0.05) is None
        assert (len(q), len(q.dead)) == (0, 1)
    """
    run_python(script, spool, case)


@pytest.mark.parametrize("ready", [[], [b"ready"]])
def test_a_reserve_stops_moving_a_backlog_at_its_timeout(
    open_queue: OpenQueue, ready: list[bytes]
) -> None:
    q, backlog = open_queue(), [b"%d" % number for number in range(20)]
    q.put_many(backlog + ready)
    with q.consumer() as c:
        for item in c.reserve_many(len(backlog)):
            item.nack()
        q.set_options(max_attempts=1)
        found = c.reserve(1e-6)
        assert ([found.body] if found else []) == ready
        moved = len(q.dead)
        assert 0 < moved < len(backlog)
        if found:
            found.nack()  # The item does not wait behind the backlog.
        assert list(c.drain()) == []
    assert [each.body for each in q.dead] == backlog[:moved] + ready + backlog[moved:]


def test_threads_receive_ready_items_while_a_backlog_is_moved(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put_many([b"exhausted"] * 100 + [b"ready"] * 40)
    with q.consumer() as c, ThreadPoolExecutor(4) as pool:
        for item in c.reserve_many(100):
            item.nack()
        q.set_options(max_attempts=1)
        found = list(pool.map(c.reserve, [1e-6] * 40))
        assert [item and item.body for item in found] == [b"ready"] * 40
        c.ack_many(found)
