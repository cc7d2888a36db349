"""An item is not acked while a put that its processing started is unfinished."""

import asyncio
import atexit
import copy
import inspect
import sqlite3
import types
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from mpqueue import pipeline
from mpqueue._checks import uncommitted
from mpqueue.aio import AsyncQueue
from mpqueue.inbox import Inbox
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture
def out(tmp_path: Path) -> Iterator[mpqueue.Queue]:
    with mpqueue.Queue(tmp_path / "out") as queue:
        yield queue


@pytest.fixture(params=["item", "batch", "store"])
def source(request: pytest.FixtureRequest, spool: Path) -> Iterator[tuple[Any, Any]]:
    """Yield a queue with one item, and that item's reservation."""
    queue: Any = StoreQueue(MemoryStore()) if request.param == "store" else mpqueue.Queue(spool)
    with queue, queue.consumer() as consumer:
        queue.put(b"job")
        yield queue, consumer.reserve_buffer(1) if request.param == "batch" else consumer.reserve()


def test_an_ack_before_the_commit_is_refused(source: Any, out: mpqueue.Queue) -> None:
    queue, reserved = source
    with (
        pytest.raises(mpqueue.UnsettledItem, match="commit"),
        out.batch() as batch,
        reserved,
    ):
        batch.append(b"result")
    assert (len(queue), len(out)) == (1, 0)


def test_a_commit_before_the_ack_is_accepted(source: Any, out: mpqueue.Queue) -> None:
    queue, reserved = source
    with ExitStack() as acks, out.batch() as batch:
        acks.enter_context(reserved)
        batch.append(b"result")
    assert (len(queue), len(out)) == (0, 1)


def test_unrelated_appends_do_not_prevent_the_ack(source: Any, out: mpqueue.Queue) -> None:
    queue, reserved = source
    with out.batch() as batch, ThreadPoolExecutor(1) as thread:
        batch.append(b"earlier")
        with reserved:
            thread.submit(batch.append, b"another thread").result()
    assert (len(queue), len(out)) == (0, 2)


def test_later_batches_do_not_hide_a_dropped_one(source: Any, out: mpqueue.Queue) -> None:
    queue, reserved = source

    def process() -> None:
        with pytest.warns(RuntimeWarning, match="dropped"):
            out.batch().append(b"result")
        for _ in range(20):
            with out.batch() as batch:
                batch.append(b"other")

    with pytest.raises(mpqueue.UnsettledItem, match="commit"), reserved:
        process()
    assert len(queue) == 1


@pytest.mark.parametrize("earlier", [0, 3])  # Earlier items open the fast path.
def test_task_done_requires_the_commit(spool: Path, out: mpqueue.Queue, earlier: int) -> None:
    with mpqueue.Queue(spool) as queue, out.batch() as unrelated, out.batch() as batch:
        queue.put_many([b"job"] * (earlier + 1))
        for index in range(earlier + 1):
            unrelated.append(b"before get()")
            batch.append(queue.get())
            if index == earlier:
                with pytest.raises(mpqueue.UnsettledItem, match="commit"):
                    queue.task_done()
                assert len(queue) == 1
            batch.commit()
            queue.task_done()
        assert len(queue) == 0


def test_task_done_allows_the_batch_of_another_item(spool: Path, out: mpqueue.Queue) -> None:
    with mpqueue.Queue(spool) as queue, out.batch() as batch:
        queue.put_many([b"first", b"second"])
        first, second = queue.get(), queue.get()
        batch.append(second)
        queue.task_done(first)
        batch.commit()
        another = out.batch()
        another.append(second)
        with pytest.raises(mpqueue.UnsettledItem, match="commit"):
            queue.task_done(second)
        another.commit()
        queue.task_done(second)
        assert len(queue) == 0


def test_an_inbox_requires_the_commit(spool: Path, out: mpqueue.Queue, tmp_path: Path) -> None:
    with (
        closing(sqlite3.connect(tmp_path / "db")) as connection,
        mpqueue.Queue(spool) as queue,
        queue.consumer() as consumer,
    ):
        connection.execute("PRAGMA journal_mode=WAL")
        queue.put(b"job")
        with Inbox(connection, consumer) as inbox:
            with (
                pytest.raises(mpqueue.UnsettledItem, match="commit"),
                out.batch() as batch,
                inbox.once(consumer.reserve()),
            ):
                batch.append(b"result")
            with inbox.once(consumer.reserve(5)) as fresh, out.batch() as batch:
                assert fresh
                batch.append(b"result")
        assert (len(queue), len(out)) == (0, 1)


@pytest.mark.parametrize(("method", "value"), [("put", b"result"), ("put_many", [b"result"])])
def test_an_asynchronous_put_must_be_awaited(
    source: Any, out: mpqueue.Queue, method: str, value: object
) -> None:
    queue, reserved = source

    async def main() -> None:
        async with AsyncQueue(out) as target:
            with pytest.raises(mpqueue.UnsettledItem, match="await"), reserved:
                put = getattr(target, method)(value)
            await put
            await getattr(mock.create_autospec(AsyncQueue, instance=True), method)(value)

    asyncio.run(main())
    assert len(queue) == 1


def test_the_puts_of_other_tasks_do_not_prevent_the_ack(source: Any, out: mpqueue.Queue) -> None:
    queue, reserved = source

    async def process(target: AsyncQueue) -> None:
        with reserved:
            await asyncio.sleep(0)
            await asyncio.gather(target.put(b"a"), target.put_many([b"b"]))

    async def main() -> None:
        async with AsyncQueue(out) as target:
            await target.put(b"earlier")
            task = asyncio.create_task(process(target))
            await asyncio.sleep(0)
            unrelated = target.put(b"unrelated")
            await task
            await unrelated

    asyncio.run(main())
    assert len(queue) == 0


@pytest.mark.parametrize("held", [False, True])
def test_the_failure_of_a_put_task_outlives_the_task(
    source: Any, out: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch, held: bool
) -> None:
    queue, reserved = source
    out.seal()
    monkeypatch.setattr(uncommitted, "_KEEP_SECONDS", 0)  # Simulate a long block.

    async def main() -> None:
        freed = asyncio.Event()
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: freed.set())
        async with AsyncQueue(out) as target:
            with pytest.raises(mpqueue.UnsettledItem, match="retrieve"), reserved:
                tasks = [asyncio.create_task(target.put(b"result"))]
                if held:
                    await asyncio.wait(tasks)
                    await asyncio.sleep(0)
                tasks.clear()
                await freed.wait()

    asyncio.run(main())
    assert len(queue) == 1


def test_the_exception_of_a_put_task_may_be_retrieved_late(
    source: Any, out: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, reserved = source
    out.seal()
    monkeypatch.setattr(uncommitted, "_KEEP_SECONDS", 0)

    async def main() -> None:
        async with AsyncQueue(out) as target:
            with reserved:
                tasks = [asyncio.create_task(target.put(b"result"))]
                await asyncio.wait(tasks)
                await asyncio.sleep(0)
                assert tasks.pop().exception()

    asyncio.run(main())
    assert len(queue) == 0


@pytest.mark.parametrize("retrieved", [False, True])
def test_the_exception_of_a_put_task_must_be_retrieved(
    source: Any, out: mpqueue.Queue, retrieved: bool
) -> None:
    queue, reserved = source
    out.seal()

    async def main() -> None:
        async with AsyncQueue(out) as target:
            with ExitStack() as stack:
                if not retrieved:
                    stack.enter_context(pytest.raises(mpqueue.UnsettledItem, match="retrieve"))
                with reserved:
                    tasks = [asyncio.create_task(target.put(b"result"))]
                    await asyncio.wait(tasks)
                    assert not retrieved or tasks[0].exception()
                    tasks.clear()
                    await asyncio.sleep(0)

    asyncio.run(main())
    assert len(queue) == (not retrieved)


def test_an_append_in_an_awaited_thread_needs_the_commit(source: Any, out: mpqueue.Queue) -> None:
    queue, reserved = source

    async def main() -> None:
        with pytest.raises(mpqueue.UnsettledItem, match="Commit"), out.batch() as batch, reserved:
            await asyncio.to_thread(batch.append, b"result")

    asyncio.run(main())
    assert (len(queue), len(out)) == (1, 0)


def test_a_get_in_an_awaited_thread_belongs_to_the_task(spool: Path, out: mpqueue.Queue) -> None:
    async def main() -> None:
        first, second = await asyncio.to_thread(queue.get), await asyncio.to_thread(queue.get)
        queue.task_done(first)
        batch.append(second)
        with pytest.raises(mpqueue.UnsettledItem, match="Commit"):
            queue.task_done()
        assert len(queue) == 1
        batch.commit()
        queue.task_done()

    with mpqueue.Queue(spool) as queue, out.batch() as batch:
        queue.put_many([b"first", b"second"])
        asyncio.run(main())
        assert len(queue) == 0


def test_a_canceled_put_does_not_prevent_the_ack(source: Any, out: mpqueue.Queue) -> None:
    queue, reserved = source

    async def main() -> None:
        async with AsyncQueue(out) as target:
            with reserved:
                asyncio.create_task(target.put(b"abandoned")).cancel()

    asyncio.run(main())
    assert (len(queue), len(out)) == (0, 0)


@pytest.mark.parametrize("error", [SystemExit(0), GeneratorExit()], ids=repr)
def test_a_silent_exception_does_not_discard_a_batch_silently(
    spool: Path, error: BaseException
) -> None:
    with mpqueue.Queue(spool) as q:
        warning = pytest.warns(RuntimeWarning, match="was not put")
        with warning, pytest.raises(type(error)), q.batch() as batch:
            batch.append(b"item")
            raise error
        assert len(q) == 0


def test_the_check_does_not_discard_the_work_of_acked_items(
    spool: Path, out: mpqueue.Queue
) -> None:
    with mpqueue.Queue(spool) as q:
        q.put_many([b"job %d" % number for number in range(4)])
        with out.batch() as batch:
            for size in 3, 1:
                for value in [q.get() for _ in range(size)]:
                    batch.append(value)
                    q.task_done(value)
        assert (len(q), len(out)) == (0, 4)


@pytest.mark.parametrize("started", [False, True])
def test_a_put_task_that_is_canceled_at_exit_is_reported(out: mpqueue.Queue, started: bool) -> None:
    target = AsyncQueue(out)

    async def main() -> None:
        asyncio.create_task(target.put(b"job"))  # noqa: RUF006
        if not started:
            raise SystemExit

    async def blocked(*_: object) -> None:
        await asyncio.Event().wait()

    with (
        mock.patch.object(mpqueue.Queue, "_claim", return_value=None),
        mock.patch.object(AsyncQueue, "_claim_in_order", blocked),
        pytest.warns(RuntimeWarning, match="canceled a task"),
        suppress(SystemExit),
    ):
        asyncio.run(main())
    assert len(out) == 0
    asyncio.run(target.close())


@pytest.mark.parametrize("how", ["batch", "put"])
def test_the_puts_of_an_ended_child_task_are_checked(
    source: Any, out: mpqueue.Queue, how: str
) -> None:
    queue, reserved = source

    async def handle(target: AsyncQueue) -> Any:
        return batch.append(b"result") if how == "batch" else target.put(b"result")

    async def main() -> None:
        async with AsyncQueue(out) as target:
            with pytest.raises(mpqueue.UnsettledItem), reserved:
                put = await asyncio.shield(asyncio.wait_for(handle(target), 600))
            if put:
                await put
            batch.commit()

    batch = out.batch()
    asyncio.run(main())
    assert len(queue) == 1


def test_background_tasks_do_not_prevent_the_ack(spool: Path, out: mpqueue.Queue) -> None:
    async def append(stop: asyncio.Event | None = None) -> None:
        batch.append(b"unrelated")
        if stop:
            await stop.wait()

    async def main() -> None:
        with consumer.reserve():
            earlier = asyncio.create_task(append())
        with consumer.reserve():
            running = asyncio.create_task(append(stop := asyncio.Event()))
            await earlier
            assert len(batch) == 2
        stop.set()
        await running

    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer, out.batch() as batch:
        queue.put_many([b"first", b"second"])
        asyncio.run(main())
        assert len(queue) == 0


@pytest.mark.parametrize("store", [False, True])
def test_forward_requires_the_commit(spool: Path, out: mpqueue.Queue, store: bool) -> None:
    queue: Any = StoreQueue(MemoryStore()) if store else mpqueue.Queue(spool)
    with queue, queue.consumer() as consumer, out.batch() as batch:
        queue.put_many([b"first", b"second"])
        first, second = consumer.reserve_many(2)
        batch.append(first.body)
        pipeline.forward(second, out, second.body)  # The append belongs to the other item.
        with pytest.raises(mpqueue.UnsettledItem, match="Commit"):
            pipeline.forward(first, out, first.body)
        assert (len(queue), len(out)) == (1, 1)
        batch.commit()
        pipeline.forward(first, out, first.body)
        assert len(queue) == 0


@pytest.mark.parametrize("kind", ["item", "batch", "store"])
def test_a_refused_ack_counts_as_a_failure(spool: Path, out: mpqueue.Queue, kind: str) -> None:
    """Otherwise, a loop that catches the exception would receive the same item forever."""
    queue: Any = StoreQueue(MemoryStore()) if kind == "store" else mpqueue.Queue(spool)
    with queue, queue.consumer() as consumer:
        queue.put(b"job")
        reserved = consumer.reserve_buffer(1) if kind == "batch" else consumer.reserve()
        with pytest.raises(mpqueue.UnsettledItem), out.batch() as batch, reserved:
            batch.append(b"result")
        with consumer.reserve() as item:
            assert item.attempts == 2


@pytest.mark.parametrize("how", ["timeout", "close"])
def test_a_put_that_ends_before_it_starts_does_not_prevent_the_ack(
    source: Any, out: mpqueue.Queue, how: str
) -> None:
    queue, reserved = source

    async def main() -> None:
        async with AsyncQueue(out) as target:
            with reserved:
                put = target.put(b"abandoned")
                assert inspect.iscoroutine(put)
                with pytest.raises(TypeError, match="coroutine"):
                    copy.copy(put)
                if how == "close":
                    put.close()
                else:
                    with pytest.raises(TimeoutError):
                        await asyncio.wait_for(put, 0)

    asyncio.run(main())
    assert (len(queue), len(out)) == (0, 0)


@pytest.mark.parametrize("store", [False, True])
def test_a_refused_ack_in_an_exit_stack_is_a_shared_failure(
    spool: Path, out: mpqueue.Queue, store: bool
) -> None:
    queue: Any = (
        StoreQueue(MemoryStore(), max_attempts=1) if store else mpqueue.Queue(spool, max_attempts=1)
    )
    with queue, queue.consumer() as consumer:
        queue.put_many([b"faulty", b"valid"])
        with pytest.raises(mpqueue.UnsettledItem), out.batch() as batch, ExitStack() as stack:
            items = [stack.enter_context(item) for item in consumer.reserve_many(2)]
            batch.append(items[0].body)
        assert (len(queue), len(queue.dead)) == (2, 0)


@pytest.mark.parametrize("rename", [False, True])
def test_an_async_put_behaves_like_a_native_coroutine(out: mpqueue.Queue, rename: bool) -> None:
    @types.coroutine
    def delegate(put: Any) -> Any:
        return (yield from put)

    async def main() -> None:
        async with AsyncQueue(out) as target:
            put = target.put(b"job")
            if rename:
                put.__qualname__ = "renamed"
                assert "renamed" in repr(put)
            assert await delegate(put) == 1

    asyncio.run(main())


@pytest.mark.parametrize("own", [False, True])
def test_only_the_callers_append_after_a_commit_prevents_the_ack(
    source: Any, out: mpqueue.Queue, own: bool
) -> None:
    queue, reserved = source
    with out.batch() as batch, suppress(mpqueue.UnsettledItem), reserved:
        batch.append(b"result")
        batch.commit()
        if own:
            batch.append(b"uncommitted result")
        with ThreadPoolExecutor(1) as pool:
            pool.submit(batch.append, b"result of another job").result()
    assert len(queue) == own


@pytest.mark.parametrize("commits", [False, True])
def test_a_block_is_responsible_for_the_event_loop_that_it_runs(
    source: Any, out: mpqueue.Queue, commits: bool
) -> None:
    async def handle() -> None:
        batch.append(b"result")
        if commits:
            batch.commit()

    queue, reserved = source
    with suppress(mpqueue.UnsettledItem), out.batch() as batch, reserved:
        asyncio.run(handle())
    assert (len(queue), len(out)) == (not commits, commits)


def test_a_callback_is_not_responsible_for_the_tasks_of_its_loop(
    spool: Path, out: mpqueue.Queue
) -> None:
    async def unrelated() -> None:
        batch.append(b"other")

    async def main() -> None:
        loop = asyncio.get_running_loop()
        loop.call_soon(q.get)
        await asyncio.create_task(unrelated())
        loop.call_soon(q.task_done)
        await asyncio.sleep(0)

    with mpqueue.Queue(spool) as q, out.batch() as batch:
        q.put(b"job")
        asyncio.run(main())
        assert (len(q), len(q.dead)) == (0, 0)


@pytest.mark.parametrize("in_task", [False, True])
def test_a_block_keeps_the_output_of_an_item_that_was_acked_explicitly(
    source: Any, out: mpqueue.Queue, in_task: bool
) -> None:
    """An error at the end of the block would discard the batch, but could not undo the ack."""

    def handle() -> None:
        batch.append(b"result")
        reserved.ack()

    async def main() -> None:
        handle()

    queue, reserved = source
    with out.batch() as batch, reserved:
        asyncio.run(main()) if in_task else handle()
    assert (len(queue), len(out)) == (0, 1)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("awaits", [False, True])
def test_a_put_under_asyncio_run_must_be_awaited(
    source: Any, out: mpqueue.Queue, awaits: bool
) -> None:
    async def handle() -> None:
        async with AsyncQueue(mpqueue.Queue(out.path)) as target:
            put = target.put(b"result")
            if awaits:
                await put

    queue, reserved = source
    with suppress(mpqueue.UnsettledItem), reserved:
        asyncio.run(handle())
    assert (len(queue), len(out)) == (not awaits, awaits)


@pytest.mark.extended
def test_a_job_is_not_responsible_for_the_initializers_tasks(
    spool: Path, out: mpqueue.Queue
) -> None:
    job_started, tasks = asyncio.Event(), []

    async def record_metric() -> None:
        await job_started.wait()
        batch = out.batch()
        atexit.register(batch.commit)
        batch.append(b"metric")

    async def initialize() -> None:
        tasks.append(asyncio.create_task(record_metric()))

    async def handle(_: bytes) -> None:
        job_started.set()
        await asyncio.wait(tasks)

    with mpqueue.Queue(spool) as q:
        q.put(b"job")
        pool = mpqueue.WorkerPool(
            q, handle, initializer=initialize, processes=1, start_method="fork"
        )
        assert (pool.run(until_empty=True).failed, len(out)) == (0, 1)


@pytest.mark.extended
def test_later_puts_under_asyncio_run_do_not_hide_an_append(
    source: Any, out: mpqueue.Queue
) -> None:
    async def handle() -> None:
        batch.append(b"result")
        async with AsyncQueue(mpqueue.Queue(out.path)) as target:
            await asyncio.gather(*(target.put(b"other") for _ in range(300)))

    with pytest.raises(mpqueue.UnsettledItem), out.batch() as batch, source[1]:
        asyncio.run(handle())


@pytest.mark.extended
@pytest.mark.parametrize("in_child", [False, True])
def test_many_tasks_under_asyncio_run_do_not_hide_an_append(
    source: Any, out: mpqueue.Queue, in_child: bool
) -> None:
    async def append() -> None:
        batch.append(b"result")

    async def put(target: AsyncQueue) -> None:
        await target.put(b"other")

    async def handle() -> None:
        await (asyncio.create_task(append()) if in_child else append())
        async with AsyncQueue(mpqueue.Queue(out.path)) as target:
            for _ in range(3):
                await asyncio.gather(*(put(target) for _ in range(300)))

    with pytest.raises(mpqueue.UnsettledItem), out.batch() as batch, source[1]:
        asyncio.run(handle())


@pytest.fixture(params=["batch", "coroutine"])
def drop_a_put(request: pytest.FixtureRequest, out: mpqueue.Queue) -> Any:
    """Return a function that starts a put and drops it, as a handler that fails halfway does."""
    target = AsyncQueue(out)

    def drop() -> None:
        with pytest.warns(RuntimeWarning):
            id(out.batch().append(b"x") if request.param == "batch" else target.put(b"x"))

    return drop


def test_a_dropped_put_does_not_disable_later_checks(
    source: Any, out: mpqueue.Queue, drop_a_put: Any
) -> None:
    drop_a_put()
    out.put_many([b"first", b"second"])
    for value in out.get(), out.get():
        out.task_done(value)
    test_an_ack_before_the_commit_is_refused(source, out)


def test_dropped_puts_do_not_accumulate(out: mpqueue.Queue, drop_a_put: Any) -> None:
    out.put_many([b"job"] * 60)
    with out.consumer() as consumer:
        for item in consumer.drain():
            with pytest.raises(mpqueue.UnsettledItem), item:
                drop_a_put()
    assert len(uncommitted._own_puts()) < 30
