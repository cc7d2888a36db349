"""An unfinished batch loop, a missing `await` and a duplicate retry raise and lose no items."""

import asyncio
import builtins
import contextvars
import gc
import sqlite3
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from types import MappingProxyType
from typing import Any
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue, RunPython
from mpqueue import pipeline
from mpqueue._checks import uncommitted
from mpqueue._core import retries
from mpqueue._model import once
from mpqueue.aio import AsyncQueue
from mpqueue.inbox import Inbox
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["files", "store"])
def q(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    store = request.param == "store"
    with StoreQueue(MemoryStore(), key_window=10) if store else open_queue(key_window=10) as queue:
        yield queue


def test_a_batch_does_not_ack_items_that_its_loop_never_reached(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put_many([b"a", b"b", b"c"])
    with q.consumer() as consumer:
        batch = consumer.reserve_buffer(3)
        with pytest.raises(mpqueue.UnsettledItem, match="after 1 of its 3"), batch:
            assert (batch[-1], batch[1], next(iter(batch))) == (b"c", b"b", b"a")
        assert (len(q), q.stats().reserved_items) == (3, 0)
        with consumer.reserve_buffer(3) as batch:
            next(iter(batch))
            batch.nack(positions=slice(1, None))
        assert len(q) == 2
        # Each item has its own backoff delay, so the two need not arrive in one batch.
        assert [consumer.take().body for _ in range(2)] == [b"b", b"c"]
        q.put_many([b"b", b"c"])
        with consumer.reserve_buffer(3) as batch:  # zip() does not exhaust the iterator.
            assert dict(zip(range(2), batch, strict=False)) == {0: b"b", 1: b"c"}
        assert len(q) == 0


async def handle(*values: object) -> None:
    pass


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("style", ["function", "alias", "attribute", "table", "field", "unpacking"])
def test_a_call_without_await_is_not_acked(open_queue: OpenQueue, style: str) -> None:
    async def consume(handler: Any) -> None:
        async with AsyncQueue(q).consumer() as consumer:
            item = await consumer.reserve()
            with pytest.raises(mpqueue.UnsettledItem, match="without `await`"), item:
                if style == "function":
                    handle(item.body)
                elif style == "alias":
                    handler(item.body or None)
                elif style == "attribute":
                    asyncio.to_thread(print, end=item.body)
                elif style == "table":
                    handlers[item.body](item.body)
                elif style == "field":
                    worker.callback(item.body)
                else:
                    handle(*item.body)
            assert (len(q), q.stats().items_nacked) == (1, 1)
            with await consumer.reserve():
                await handle()
            assert len(q) == 0

    q, handlers, worker = open_queue(), {b"job": handle}, mock.Mock(callback=handle)
    q.put(b"job")
    asyncio.run(consume(handle))


def test_a_producer_that_discards_an_async_put_gets_an_error(open_queue: OpenQueue) -> None:
    q = AsyncQueue(open_queue())
    for _ in range(100):  # The interpreter specializes a call that runs repeatedly.
        with pytest.raises(TypeError, match=r"put\(\) was called without `await`"):
            q.put(b"discarded")
        with pytest.raises(TypeError, match=r"q\.queue\.put_many"):
            q.put_many([b"discarded"], timeout=1)

    puts = [q.put(b"stored")]
    puts.append(q.put(b"passed on"))
    puts.extend(map(q.put, [b"called from C"]))
    assert [asyncio.run(put) for put in puts] == [1, 2, 3]
    asyncio.run(q.close())


def test_an_awaited_put_does_not_disassemble_its_caller(open_queue: OpenQueue) -> None:
    """Disassembling a long function for each of its puts would block the event loop."""

    async def produce() -> None:
        async with AsyncQueue(open_queue()) as q:
            with mock.patch("dis.get_instructions", side_effect=AssertionError):
                await q.put(b"job")

    asyncio.run(produce())


def test_catching_the_error_of_a_discarded_put_does_not_ack(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"job")
    with (
        q.consumer() as consumer,
        pytest.raises(mpqueue.UnsettledItem, match="Await the put"),
        consumer.reserve(),
        suppress(TypeError),
    ):
        AsyncQueue(q).put(b"result")
    assert len(q) == 1


def test_a_discarded_put_does_not_disable_later_checks(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"job")
    with q.consumer() as consumer:
        with suppress(TypeError):
            AsyncQueue(q).put(b"discarded")
        uncommitted.record_unchecked_ack()
        with pytest.raises(mpqueue.UnsettledItem), q.batch() as batch, consumer.reserve():
            batch.append(b"result")


def test_a_synchronous_block_refuses_a_coroutine_and_keeps_its_warning(q: Any) -> None:
    q.put(b"job")
    with (
        q.consumer() as consumer,
        pytest.warns(RuntimeWarning, match="never awaited") as caught,
        pytest.raises(mpqueue.UnsettledItem, match=r"handle\(\) at"),
        consumer.reserve(),
    ):
        handle()
    assert ([each.filename for each in caught], len(q)) == ([__file__], 1)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_unrelated_coroutines_do_not_prevent_the_ack(q: Any) -> None:
    def library() -> None:
        handle()

    async def other_task() -> None:
        handle()

    async def consume(consumer: Any) -> None:
        superseded = [handle()]
        handle()
        with consumer.reserve():
            superseded.pop()
            library()
            await asyncio.to_thread(library)
            await asyncio.create_task(other_task())
            tasks = [asyncio.create_task(asyncio.wait_for(handle(), 60))]
            tasks[0].cancel()
            await asyncio.wait(tasks)
            tasks.pop()
            cycle: list[object] = [handle()]
            cycle.append(cycle)
            del cycle
            gc.collect()

    q.put(b"job")
    with q.consumer() as consumer:
        asyncio.run(consume(consumer))
    assert len(q) == 0


@pytest.mark.parametrize("style", ["item.key", "batch", "same key with a delay"])
def test_a_retry_is_not_discarded_as_a_duplicate(q: Any, style: str) -> None:
    q.put(b"job", key="order")
    with q.consumer() as consumer:
        with pytest.raises(ValueError, match=r"item\.nack"), consumer.reserve() as item:
            if style == "item.key":
                q.put(item.body, key=item.key, headers={"retry": item.key.decode()})
            elif style == "batch":
                q.put_many([b"other", item.body], keys=["other", item.key])
            else:
                q.put(item.body, key="order", delay=1)
        assert len(q) == 1


@pytest.mark.parametrize("how", ["put", "put_many", "to_thread", "async"])
def test_a_retry_in_an_except_clause_raises(q: Any, how: str) -> None:
    async def work() -> None:
        value = q.get()
        try:
            raise ConnectionError
        except ConnectionError:
            if how == "put":
                q.put(value, key="job")
            elif how == "put_many":
                q.put_many([value], keys=["job"])
            elif how == "to_thread" or isinstance(q, StoreQueue):
                await asyncio.to_thread(q.put, value, key="job")
            else:
                await AsyncQueue(q).put(value, key="job")
        finally:
            q.task_done()

    q.put(b"job", key="job")
    with pytest.raises(ValueError, match="discarded as a duplicate"):
        asyncio.run(work())
    assert len(q.dead) == 1


def test_a_duplicate_under_an_unrelated_exception_is_not_a_retry(q: Any) -> None:
    seq = q.put(b"job", key="job")
    try:
        raise ImportError
    except ImportError:
        q.get()
        assert q.put(b"job", key="job") == seq
    try:
        q.get_nowait()
    except mpqueue.Empty:
        assert q.put(b"job", key="job") == seq
    q.task_done()


def test_a_failure_is_not_mistaken_for_an_exception_that_has_ended(q: Any) -> None:
    q.put(b"job", key="job")
    try:
        raise OSError
    except OSError:
        q.get()
    try:
        raise OSError  # This exception usually has the id() of the first one.
    except OSError:
        with pytest.raises(ValueError, match="discarded as a duplicate"):
            q.put(b"job", key="job")
    q.task_done()


def unrelated_thread() -> ThreadPoolExecutor:
    """Start a thread now, because on free-threaded Python it inherits the caller's context."""
    executor = ThreadPoolExecutor(1)
    executor.submit(int).result()
    return executor


def test_an_ordinary_duplicate_of_an_item_in_flight_succeeds(q: Any, tmp_path: Path) -> None:
    seq = q.put(b"job", key="order")
    with q.consumer() as consumer, unrelated_thread() as producer, consumer.reserve() as item:
        assert item.key == b"order"
        assert q.put(b"job", key=b"order") == seq
        assert producer.submit(q.put, b"job", key="order", delay=1).result() == seq
        with mpqueue.Queue(tmp_path / "next", key_window=10) as following:
            following.put(item.body, key=item.key)
    assert len(q) == 0


@pytest.mark.parametrize("kind", ["dict", "mappingproxy", "frozendict"])
def test_an_inbox_refuses_a_copy_that_it_would_discard(q: Any, tmp_path: Path, kind: str) -> None:
    if kind == "frozendict" and sys.version_info < (3, 15):
        pytest.skip("requires Python 3.15")
    mapping = getattr(builtins, kind, MappingProxyType)
    q.put(b"job", headers=once.with_id("order", b"job", {}))
    with (
        closing(sqlite3.connect(tmp_path / "app.db")) as connection,
        q.consumer() as consumer,
        Inbox(connection, consumer, allow_weak=True) as inbox,
        mpqueue.Queue(tmp_path / "retry") as retry,
    ):
        item = consumer.reserve()
        with inbox.once(item):
            for destination in (q, retry):
                with pytest.raises(ValueError, match="once-id"):
                    destination.put(item.body, headers=mapping(item.headers), delay=1)
            pipeline.put(item, retry, item.body, part="retry")
            assert len(retry) == 1
            q.put(item.body, headers={**item.headers, "stage": "ship"})
        with pytest.raises(ValueError, match="once-id"):
            q.put(item.body, headers=item.headers)
        # Another thread or process, such as a relay, may still put a duplicate.
        contextvars.Context().run(q.put, item.body, headers=item.headers)
        assert len(q) == 2


def test_an_inbox_does_not_ack_items_that_its_loop_never_reached(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    q = open_queue()
    q.put_many([b"a", b"b", b"c"])
    with closing(sqlite3.connect(tmp_path / "db")) as db, q.consumer() as c:
        db.execute("PRAGMA journal_mode=WAL")
        inbox = Inbox(db, c)
        with (
            pytest.raises(mpqueue.UnsettledItem, match="at item 2 of 3"),
            inbox.once_many(c.reserve_many(3)) as fresh,
        ):
            for item in fresh:
                if item.body == b"b":
                    break
        with inbox.once_many(c.reserve_many(3)) as fresh:
            assert [item.body for item in fresh] == [b"a", b"b", b"c"]
    assert (len(q), inbox.fresh) == (0, 3)


def test_a_block_that_catches_the_cancellation_of_a_shutdown_does_not_ack(q: Any) -> None:
    async def job(consumer: Any, started: asyncio.Event) -> None:
        with consumer.reserve(), suppress(asyncio.CancelledError):
            started.set()
            await asyncio.Event().wait()
        with consumer.reserve() as again:  # A block that begins after the cancellation acks.
            seen.append((again.body, again.attempts))

    async def main(consumer: Any) -> asyncio.Task[None]:
        task = asyncio.create_task(job(consumer, started := asyncio.Event()))
        await started.wait()
        return task

    seen: list[tuple[bytes, int]] = []
    q.put_many([b"a", b"b"])
    with q.consumer() as consumer:
        asyncio.run(main(consumer)).result()
    assert (seen, len(q)) == ([(b"a", 1)], 1)


def test_a_batch_that_catches_the_cancellation_of_a_shutdown_is_not_acked(
    open_queue: OpenQueue,
) -> None:
    async def job(consumer: Any, started: asyncio.Event) -> None:
        with consumer.reserve_buffer(2), suppress(asyncio.CancelledError):
            started.set()
            await asyncio.Event().wait()

    async def main(consumer: Any) -> asyncio.Task[None]:
        task = asyncio.create_task(job(consumer, started := asyncio.Event()))
        await started.wait()
        return task

    q = open_queue()
    q.put_many([b"a", b"b"])
    with q.consumer() as consumer:
        asyncio.run(main(consumer)).result()
        assert [item.attempts for item in consumer.drain(ack="on_read")] == [1, 1]


@pytest.mark.parametrize("atomic", [True, False])
def test_a_delayed_batch_that_retries_the_current_item_raises(q: Any, atomic: bool) -> None:
    q.put(b"job", key="job")
    with q.consumer() as consumer:
        with pytest.raises(ValueError, match="rest of the batch was"), consumer.reserve():
            q.put_many([b"new", b"job"], keys=["new", "job"], delay=60, atomic=atomic)
        assert len(q) == 2
        with consumer.reserve():  # Other duplicates are still discarded silently.
            q.put_many([b"new"], keys=["new"], delay=60, atomic=atomic)
    assert len(q) == 1


@pytest.mark.parametrize("how", ["put", "put_many", "to_thread"])
def test_a_delayed_retry_raises_only_in_the_task_of_the_item_and_its_children(
    q: Any, how: str
) -> None:
    async def put() -> None:
        if how == "to_thread":
            await asyncio.to_thread(q.put, b"job", key="job", delay=60)
        elif isinstance(q, StoreQueue):
            q.put_many([b"job"], keys=["job"], delay=60)
        elif how == "put":
            await AsyncQueue(q).put(b"job", key="job", delay=60)
        else:
            await AsyncQueue(q).put_many([b"job"], keys=["job"], delay=60)

    async def process() -> None:
        independent = asyncio.create_task(put())
        with q.consumer() as consumer, consumer.reserve():
            await independent
            with pytest.raises(ValueError, match="nack"):
                await asyncio.gather(put())
            with pytest.raises(ValueError, match="nack"):
                await put()

    q.put(b"job", key="job")
    asyncio.run(process())


@pytest.mark.parametrize("how", ["executor", "after the ack"])
def test_a_possible_delayed_retry_is_reported(
    q: Any, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    retries.warn_same_key.cache_clear()  # All memory stores have the same path.
    seq = q.put(b"job", key="job")
    assert (q.put(b"job", key="job", delay=60), caplog.messages) == (seq, [])
    with q.consumer() as consumer, unrelated_thread() as thread, consumer.reserve() as item:
        if how == "executor":
            assert thread.submit(q.put, b"job", key="job", delay=60).result() == seq
        else:
            item.ack()
            assert q.put(b"job", key="job", delay=60) == seq
    assert "that retry will not happen" in caplog.text


def test_a_delayed_retry_through_append_raises(q: Any) -> None:
    q.put(b"job", key="job")
    with (
        q.consumer() as c,
        pytest.raises(ValueError, match="nack"),
        c.reserve(),
        q.batch() as batch,
    ):
        batch.append(b"job", key="job", delay=60)
    assert len(q) == 1


def test_a_delayed_retry_of_a_requeued_item_raises(q: Any) -> None:
    q.put(b"job", key="job")
    with q.consumer() as consumer:
        consumer.requeue(consumer.reserve())
        with pytest.raises(ValueError, match="nack"), consumer.reserve():
            q.put(b"job", key="job", delay=60)
    assert len(q) == 1


def test_a_delayed_retry_raises_in_the_command_of_a_job(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    q = open_queue(key_window=10)
    seqs = q.put_many([b"job", b"other"], keys=["job", "other"])
    with q.consumer() as consumer:
        (item := consumer.reserve()).release()
        monkeypatch.setenv("MPQUEUE_EXEC_ITEMS", f"{item.id[:32]} {item.seq}")
    with pytest.raises(ValueError, match="nack"):
        q.put(b"job", key="job", delay=60)
    assert q.put(b"other", key="other", delay=60) == seqs[1]


@pytest.mark.parametrize("how", ["put", "put_many"])
def test_a_possible_retry_without_a_delay_is_reported_once(
    q: Any, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    def put(key: str) -> Any:
        return q.put(b"page", key=key) if how == "put" else q.put_many([b"page"], keys=[key])

    retries.warn_same_key.cache_clear()  # All memory stores have the same path.
    first = put("home")
    q.get()
    assert put("other") == put("other")
    assert not caplog.messages
    assert put("home") == put("home") == first
    q.task_done()
    assert (len(q), caplog.text.count("that retry will not happen")) == (1, 1)


def test_a_block_may_yield_a_constant(q: Any) -> None:
    def steps(consumer: Any) -> Any:
        with consumer.reserve():
            yield "working"

    def values(consumer: Any) -> Any:
        with contextmanager(steps)(consumer) as value:
            yield value

    q.put(b"job")
    with q.consumer() as consumer:
        with pytest.raises(mpqueue.UnsettledItem, match="yields inside"):
            next(values(consumer))
        assert [len(q) for _ in steps(consumer)] == [1]
    assert len(q) == 0


@pytest.mark.extended
@pytest.mark.parametrize("how", ["item", "batch", "store", "task_done", "get", "signal"])
def test_an_exit_on_a_sentinel_is_reported(run_python: RunPython, spool: Path, how: str) -> None:
    script = """
        import logging, signal, sys, mpqueue
        from mpqueue.stores import MemoryStore, StoreQueue
        logging.basicConfig(stream=sys.stdout)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        how = sys.argv[2]
        with StoreQueue(MemoryStore()) if how == "store" else mpqueue.Queue(sys.argv[1]) as q:
            q.put(b"stop")
            if how in ("get", "task_done"):
                q.get()
                try:
                    sys.exit()
                finally:
                    if how == "task_done":
                        q.task_done()
            with q.consumer() as c, c.reserve_buffer(1) if how == "batch" else c.reserve():
                signal.raise_signal(signal.SIGTERM) if how == "signal" else sys.exit()
    """
    assert run_python(script, spool, how).count("is a sentinel") == (how != "signal")


@pytest.mark.parametrize("closed_in", ["finally", "__exit__", "except", "unrelated cleanup"])
@pytest.mark.parametrize("block", ["item", "batch", "store", "inbox"])
def test_closing_an_exit_stack_acks_unless_an_exception_has_ended_the_work(
    open_queue: OpenQueue, tmp_path: Path, block: str, closed_in: str
) -> None:
    with (
        StoreQueue(MemoryStore()) if block == "store" else open_queue() as q,
        q.consumer() as consumer,
        closing(sqlite3.connect(tmp_path / "db")) as database,
    ):
        q.put(b"job")
        manager = consumer.reserve_buffer(1) if block == "batch" else consumer.reserve()
        if block == "inbox":
            database.execute("PRAGMA synchronous=EXTRA")
            manager = Inbox(database, consumer).once(manager)
        stack = ExitStack()
        if closed_in != "unrelated cleanup":
            stack.enter_context(manager)
        with pytest.raises(KeyError), closing(stack):
            try:
                raise TimeoutError
            except TimeoutError:
                if closed_in == "except":
                    stack.close()
            try:
                raise KeyError
            finally:
                if closed_in == "unrelated cleanup":
                    stack.enter_context(manager)
                if closed_in != "__exit__":
                    stack.close()
        assert len(q) == (closed_in in ("finally", "__exit__"))
