"""A cancelled or failed close() still releases the consumer role and closes the handle.

The tests block every worker thread of the AsyncQueue, so that close() is cancelled before its job
starts. Opening another consumer afterward proves that the role was released.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue, RunPython
from mpqueue.aio import AsyncConsumer, AsyncQueue, executor


def block_threads(q: AsyncQueue) -> Callable[[], None]:
    """Block every worker thread and return a function that unblocks them."""
    resume = threading.Event()
    for _ in range(executor.THREADS):
        q._threads.start(resume.wait)
    return resume.set


async def cancelled(call: Awaitable[object]) -> None:
    task = asyncio.ensure_future(call)
    for _ in range(3):
        await asyncio.sleep(0)
    assert not task.done()
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


@pytest.mark.parametrize("how", ["again", "with", "by itself", "queue"])
def test_cancelled_close_releases_the_consumer_role(open_queue: OpenQueue, how: str) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue()) as q:
            c = await q.consumer().__aenter__()
            await q.put(b"x")
            item = await c.reserve()
            unblock = block_threads(q)
            for _ in range(3):
                await cancelled(c.close())
                assert not c.closed
                with pytest.raises(mpqueue.ConsumerBusy):
                    open_queue().consumer()
                with pytest.raises(mpqueue.Closed):
                    await c.reserve()
            unblock()
            if how == "again":
                await asyncio.gather(c.close(), c.close())
            elif how == "with":
                await c.__aexit__(None, None, None)
            elif how == "queue":
                await q.close()
            else:
                while not c.closed:
                    await asyncio.sleep(0)
            assert c.closed
            with open_queue().consumer() as other, other.reserve(0) as again:
                assert again.seq == item.seq

    asyncio.run(main())


def test_waiters_on_a_closed_loop_do_not_prevent_close(open_queue: OpenQueue) -> None:
    q = AsyncQueue(open_queue())
    tasks = []

    async def enter() -> AsyncConsumer:
        c = await q.consumer().__aenter__()
        tasks.extend(asyncio.create_task(c.reserve()) for _ in range(3))
        await asyncio.sleep(0)
        assert len(c._waiters) == 3
        return c

    async def close(c: AsyncConsumer) -> None:
        await c.close()
        assert c.closed
        open_queue().consumer().close()
        await c.close()
        await q.close()

    loop = asyncio.new_event_loop()
    c = loop.run_until_complete(enter())
    loop.close()
    asyncio.run(close(c))
    for task in tasks:
        task._log_destroy_pending = False


def test_close_started_in_one_loop_can_be_awaited_in_another(open_queue: OpenQueue) -> None:
    q = AsyncQueue(open_queue())
    kept: list[AsyncConsumer] = []

    async def first() -> Callable[[], None]:
        kept.append(await q.consumer().__aenter__())
        unblock = block_threads(q)
        await cancelled(kept[0].close())
        return unblock

    async def second(unblock: Callable[[], None]) -> None:
        closing = asyncio.create_task(kept[0].close())
        await asyncio.sleep(0)
        assert not kept[0].closed
        unblock()
        await closing
        open_queue().consumer().close()
        await q.close()

    loop = asyncio.new_event_loop()
    unblock = loop.run_until_complete(first())
    asyncio.run(second(unblock))
    loop.close()


def test_close_error_is_raised_once_to_the_next_waiter(open_queue: OpenQueue) -> None:
    class Failing:
        calls = 0

        def close(self) -> None:
            self.calls += 1
            raise mpqueue.FlushFailed(5, "the disk is gone")

    async def main() -> None:
        async with AsyncQueue(open_queue()) as q:
            failing, unblock = Failing(), block_threads(q)
            close_job = executor.CloseJob(q._threads, failing.close)
            await cancelled(close_job.wait())
            unblock()
            with pytest.raises(mpqueue.FlushFailed):
                await close_job.wait()
            await close_job.wait()
            assert failing.calls == 1
            assert close_job.done

    asyncio.run(main())


@pytest.mark.parametrize("consumes", [False, True])
def test_cancelled_queue_close_still_closes_the_handle(
    open_queue: OpenQueue, consumes: bool
) -> None:
    async def main() -> None:
        handle = open_queue()
        q = AsyncQueue(handle)
        consumer = q.consumer()
        if consumes:
            await consumer.__aenter__()
        unblock = block_threads(q)
        task = asyncio.create_task(q.close())
        for _ in range(1 + consumes):  # Cancel the close of the consumer, then of the handle.
            for _ in range(3):
                await asyncio.sleep(0)
            assert not task.done()
            task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        assert not handle.closed
        again = asyncio.create_task(q.close())
        await asyncio.sleep(0)
        assert not again.done(), "the second close must wait without blocking the loop"
        unblock()
        await again
        assert handle.closed
        assert consumer.closed
        open_queue().consumer().close()

    asyncio.run(main())


@pytest.mark.extended
@pytest.mark.parametrize("durability", ["none", "interval", "group", "sync"])
@pytest.mark.parametrize("body", [b"x", b"x" * 100_000])
def test_puts_waiting_for_a_flush_succeed_when_the_queue_closes(
    open_queue: OpenQueue, durability: str, body: bytes
) -> None:
    """A put raises Closed only if its item is not in the queue.

    A large body is copied in a worker thread, so its put can lose the race with close().
    """

    async def main() -> None:
        handle = open_queue(durability=durability)
        q = AsyncQueue(handle)
        await q.put(b"first")
        puts = [asyncio.create_task(q.put(b"%d" % number + body)) for number in range(7)]
        await asyncio.sleep(0)
        await q.close()
        results = await asyncio.gather(*puts, return_exceptions=True)
        returned = [result for result in results if isinstance(result, int)]
        assert {type(result) for result in results} <= {int, mpqueue.Closed}
        assert len(returned) == 7 or len(body) > 1
        with open_queue().consumer() as c:
            assert [item.seq for item in c.drain(ack="on_read")] == [1, *returned]

    asyncio.run(main())


@pytest.mark.parametrize("when", ["before it has the role", "while it stands by"])
def test_close_during_consumer_entry_releases_the_role(open_queue: OpenQueue, when: str) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue()) as q:
            holder = open_queue().consumer() if when == "while it stands by" else None
            c = q.consumer(3600)
            unblock = block_threads(q)
            entering = asyncio.create_task(c.__aenter__())
            await asyncio.sleep(0)
            await c.close()
            unblock()
            with pytest.raises(mpqueue.Closed):
                await entering
            assert c.closed
            if holder is not None:
                holder.close()
            open_queue().consumer().close()

    asyncio.run(main())


def test_queue_works_after_the_main_thread_ends(run_python: RunPython, tmp_path: Path) -> None:
    """From then on, a ThreadPoolExecutor rejects jobs."""
    script = """
        import asyncio, mpqueue.aio, sys, threading

        async def main():
            threading.main_thread().join()
            async with mpqueue.aio.AsyncQueue(mpqueue.Queue(sys.argv[1])) as q:
                await q.put(b"late")
                asyncio.get_running_loop().call_soon(q.queue.consumer().close)
                async with q.consumer(wait=3600) as consumer:  # This must let the callback run.
                    await consumer.ack(item := await consumer.reserve(), durable=True)
            print(item.value, q.queue.closed)

        threading.Thread(target=asyncio.run, args=(main(),)).start()
    """
    assert run_python(script, tmp_path / "q") == "b'late' True\n"


def test_close_reaches_the_consumer_after_a_second_one_was_refused(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue()) as q:
            c = await q.consumer().__aenter__()
            waiting = asyncio.create_task(c.reserve())
            with pytest.raises(mpqueue.ConsumerBusy):
                await q.consumer().__aenter__()
            unblock = block_threads(q)
            closing = asyncio.create_task(q.close())
            await asyncio.sleep(0)
            try:
                with pytest.raises(mpqueue.Closed):
                    await c.reserve(0)
            finally:
                unblock()
                await closing
            with pytest.raises(mpqueue.Closed):
                await waiting

    asyncio.run(main())


@pytest.mark.parametrize("method", ["seal", "flush", "close"])
@pytest.mark.parametrize("capacity", [None, 5])
def test_earlier_puts_go_first_unless_they_wait_for_space(
    open_queue: OpenQueue, method: str, capacity: int | None
) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(capacity=capacity)) as q:
            calls = [q.put(b"x") if number % 2 else q.put_many([b"x"]) for number in range(20)]
            puts = asyncio.gather(*calls, return_exceptions=True)
            await getattr(q, method)()
            assert len(open_queue()) == (capacity or 20)
        assert not any(isinstance(result, Exception) for result in (await puts)[:capacity])

    asyncio.run(main())


def test_a_flush_in_another_loop_does_not_reorder_puts(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue()) as q:
            puts = asyncio.gather(*(q.put_many([b"x"]) for _ in range(5)))
            await asyncio.sleep(0)
            thread = threading.Thread(target=asyncio.run, args=[q.flush()])
            thread.start()
            thread.join()
            assert await q.put(b"last") > (await puts)[-1][0]

    asyncio.run(main())
