"""Iterating never acks, a dropped item is reported, and drain() makes exactly one pass."""

import asyncio
import itertools
import random
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from multiprocessing.pool import ThreadPool
from types import SimpleNamespace
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue._core import iteration
from mpqueue.aio import AsyncQueue
from mpqueue.cli.commands.get import _ItemWriter
from mpqueue.inbox import Inbox
from mpqueue.stores import MemoryStore, StoreQueue

Filled = Callable[..., tuple[Any, Any]]
both_loops = pytest.mark.parametrize("loop", ["follow", "drain"])


@pytest.fixture(params=["files", "store"])
def filled(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Filled]:
    """Return a function that opens a queue with `count` items, and its consumer."""
    with ExitStack() as stack:

        def fill(count: int, **options: Any) -> tuple[Any, Any]:
            if request.param == "files":
                q = open_queue(**options)
            else:
                q = stack.enter_context(StoreQueue(MemoryStore(), **options))
            q.put_many([b"%d" % number for number in range(count)])
            return q, stack.enter_context(q.consumer())

        yield fill


@both_loops
@pytest.mark.parametrize("count", [1, 3])
def test_a_loop_that_does_not_settle_raises(filled: Filled, loop: str, count: int) -> None:
    q, c = filled(count, max_attempts=1)
    seen = []
    for _ in range(3):
        with pytest.raises(mpqueue.UnsettledItem, match="with item:"):
            for item in getattr(c, loop)():
                seen.append(item.body)
    assert (seen, q.qsize(), len(q.dead)) == ([b"0"] * 3, count, 0)


def test_passing_only_values_to_a_pool_raises(filled: Filled) -> None:
    q, c = filled(10)
    with ThreadPool(2) as pool, pytest.raises(mpqueue.UnsettledItem):
        list(pool.imap_unordered(len, (item.value for item in c)))
    assert q.qsize() == 10


@both_loops
def test_an_item_that_is_dropped_later_is_reported(filled: Filled, loop: str) -> None:
    q, c = filled(3)
    items = getattr(c, loop)()
    first = next(items)
    next(items).ack()
    del first
    with pytest.raises(mpqueue.UnsettledItem, match="item 1 "):
        next(items)
    assert q.qsize() == 2


@both_loops
@pytest.mark.parametrize(
    "collect",
    [
        list,
        lambda items: [item for item in items if item.body],
        lambda items: [x[0] for x in zip(items)],
    ],
)
def test_items_can_be_acked_later_by_other_threads(filled: Filled, loop: str, collect: Any) -> None:
    q, c = filled(5)
    q.seal()
    items = collect(getattr(c, loop)())
    assert len(items) == len(q) == 5
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(c.ack, items))
    assert len(q) == 0


def test_an_item_kept_in_another_variable_is_not_dropped(filled: Filled) -> None:
    q, c = filled(1)
    for item in c.drain():
        kept = item
        del item
    kept.ack()
    assert len(q) == 0


def test_backoff_applies_to_dropped_items_and_cancelled_blocks(filled: Filled) -> None:
    q, c = filled(3, backoff=(3600,), lease_timeout=60)
    with pytest.raises(asyncio.CancelledError), c.reserve():
        raise asyncio.CancelledError
    with pytest.warns(RuntimeWarning, match="without ack or nack"):
        assert next(iter(c)).body == b"1"
    with pytest.warns(RuntimeWarning, match="without ack or nack"):
        assert c.reserve().body == b"2"
    assert (c.reserve(0), len(q)) == (None, 3)


@pytest.mark.parametrize("seed", range(5))
def test_drain_delivers_each_item_once(filled: Filled, seed: int) -> None:
    q, c = filled(30)
    choose = random.Random(seed).choice
    present = {b"%d" % number for number in range(30)}
    new = (b"%d" % number for number in itertools.count(30))
    retry = [
        lambda item: item.nack(0),
        c.requeue,
        lambda item: item.release(),
        lambda item: item.nack(1e-9),
    ]
    for _ in range(3):
        items, expected, seen = c.drain(), sorted(present), []
        q.put(body := next(new))
        present.add(body)
        for item in itertools.islice(items, len(expected) + 1):
            seen.append(item.body)
            settle = choose([c.ack, *retry])
            settle(item)
            if settle == c.ack:
                present.remove(item.body)
        assert sorted(seen) == expected
    assert len(q) == len(present)


def test_drain_delivers_each_item_once_however_many_fail(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"delayed", delay=3600)
    q.put_many([b"x"] * 33_000, atomic=False)
    seqs = []
    with q.consumer() as c:
        for item in c.drain():
            seqs.append(item.seq)
            item.nack()
    assert seqs == list(range(2, 33_002))


@pytest.mark.parametrize("call", ["__enter__", "nack", "dead_letter", "release"])
def test_an_acked_item_cannot_be_used(filled: Filled, call: str) -> None:
    q, c = filled(3)
    items = [c.take(), next(c.drain(ack="on_read")), c.reserve()]
    c.ack_many(items)
    for item in items:
        with pytest.raises(mpqueue.StaleItem):
            getattr(item, call)()
    assert len(q) == len(q.dead) == 0


@pytest.mark.parametrize("call", ["__enter__", "nack"])
def test_an_acked_batch_cannot_be_used(open_queue: OpenQueue, call: str) -> None:
    q = open_queue()
    q.put(b"x")
    with q.consumer() as c:
        batch = c.reserve_buffer(1)
        batch.ack()
        with pytest.raises(mpqueue.StaleItem):
            getattr(batch, call)()


def test_rewind_skips_an_item_not_yet_returned_to_an_async_task(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue()) as q, q.consumer() as c:
            waiting = asyncio.create_task(c.reserve())
            await asyncio.sleep(0)
            q.queue.put(b"x")
            while q.queue.qsize():
                await asyncio.sleep(0)
            assert (waiting.done(), c.consumer.rewind()[0]) == (False, 0)
            await waiting
            assert c.consumer.rewind()[0] == 1

    asyncio.run(main())


def test_the_get_command_skips_only_the_undecodable_item(open_queue: OpenQueue) -> None:
    q = open_queue(codec="json")
    open_queue(raw=True).put_many([b"1", b"not JSON"])
    with q.consumer() as c:
        earlier, undecodable = c.reserve_many(2)
        earlier.release()
        _ItemWriter(c, "lines", "skip", single=False, counted=False).write([undecodable])
        assert [item.value for item in c.drain(ack="on_read")] == [1]


@contextmanager
def job(item: Any) -> Iterator[None]:
    with item:
        yield


@asynccontextmanager
async def async_job(item: Any) -> AsyncIterator[None]:
    with job(item):
        await asyncio.sleep(0)
        yield


def yields_inside(c: Any) -> Iterator[bytes]:
    for item in c.drain():
        with item:
            yield item.value


def yields_in_a_nested_handler(c: Any) -> Iterator[bytes]:
    for item in c.drain():
        with item, ExitStack():
            try:
                raise KeyError
            except KeyError:
                yield from [item.value]


def yields_inside_a_wrapper(c: Any) -> Iterator[bytes]:
    for item in c.drain():
        with job(item):
            yield item.value


async def yields_inside_an_async_wrapper(c: Any) -> AsyncIterator[bytes]:
    for item in c.drain():
        async with async_job(item):
            yield item.value


class Job:
    def __init__(self, item: Any) -> None:
        self.item = item

    def __enter__(self) -> None:
        self.item.__enter__()

    def __exit__(self, *error: object) -> None:
        self.item.__exit__(*error)


def yields_inside_a_wrapper_class(c: Any) -> Iterator[bytes]:
    for item in c.drain():
        with Job(item):
            yield item.value


def yields_inside_an_exit_stack(c: Any) -> Iterator[bytes]:
    def enter(stack: ExitStack) -> bytes:
        return stack.enter_context(c.reserve(0)).value

    with ExitStack() as stack:
        yield from [enter(stack) for _ in range(3)]


def yields_after_an_exit_stack(c: Any) -> Iterator[bytes]:
    with ExitStack():
        for item in c.drain():
            with ExitStack() as stack:
                stack.enter_context(Job(item))
            yield item.value


def yields_afterward(c: Any) -> Iterator[bytes]:
    with ExitStack():
        for item in c.drain():
            with job(item):
                value = item.value
            yield value


async def awaits_inside(c: Any) -> AsyncIterator[bytes]:
    for item in c.drain():
        async with async_job(item):
            await asyncio.sleep(0)
        yield item.value


def read_ahead(values: Any) -> list[bytes]:
    async def collect() -> list[bytes]:
        return [value async for value in values]

    return asyncio.run(collect()) if isinstance(values, AsyncIterator) else list(values)


@pytest.mark.parametrize(
    "generator",
    [
        yields_inside,
        yields_in_a_nested_handler,
        yields_inside_a_wrapper,
        yields_inside_a_wrapper_class,
        yields_inside_an_exit_stack,
        yields_inside_an_async_wrapper,
    ],
)
def test_a_generator_cannot_yield_inside_the_block(filled: Filled, generator: Any) -> None:
    q, c = filled(3)
    with pytest.raises(mpqueue.UnsettledItem, match=generator.__name__):
        read_ahead(generator(c))
    with c.reserve(0) as item:
        assert (item.value, item.attempts, len(q)) == (b"0", 2, 3)


@pytest.mark.parametrize("generator", [yields_afterward, yields_after_an_exit_stack, awaits_inside])
def test_a_generator_can_yield_outside_the_block(filled: Filled, generator: Any) -> None:
    q, c = filled(3)
    assert (read_ahead(generator(c)), len(q)) == ([b"0", b"1", b"2"], 0)


def test_a_generator_cannot_yield_inside_the_block_of_a_batch(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"0")
    with q.consumer() as c:
        batch = c.reserve_buffer(10)

        def bodies() -> Iterator[bytes]:
            with batch:
                yield from batch

        with pytest.raises(mpqueue.UnsettledItem):
            list(bodies())
        assert len(q) == 1
        batch.ack()


def test_drain_flushes_a_put_that_its_producer_does_not_flush(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(iteration, "_DRAIN_FLUSH_S", 0)
    q = open_queue(durability="group")
    with q.consumer() as c:
        q.put(b"flushed")
        q._claim(b"unflushed", None, 0)
        assert [item.body for item in c.drain(ack="on_read")] == [b"flushed", b"unflushed"]


@pytest.mark.parametrize("block", ["item", "inbox"])
def test_backoff_applies_to_a_block_that_yields(filled: Filled, block: str) -> None:
    q, c = filled(1, backoff=(3600,))
    with closing(sqlite3.connect(":memory:")) as connection:
        inbox = Inbox(connection, c, allow_weak=True)

        def values() -> Iterator[bytes]:
            item = c.reserve()
            with item if block == "item" else inbox.once(item):
                yield item.value

        with pytest.raises(mpqueue.UnsettledItem, match=r"yields inside.*`async def`"):
            list(values())
    assert (c.reserve(0), q.stats().reserved_items, len(q)) == (None, 0, 1)


@pytest.mark.parametrize("kept", [False, True])
def test_an_item_that_is_dropped_repeatedly_is_delayed(filled: Filled, kept: bool) -> None:
    q, c = filled(1, backoff=(0, 3600), max_attempts=1)
    for _ in range(20):
        with suppress(mpqueue.UnsettledItem):
            q.put(b"good")
            held = []
            for item in c.drain():
                if item.seq > 1:
                    item.ack()
                    held.clear()
                elif kept:
                    held.append(item)
    assert (c.reserve(0), len(q), len(q.dead)) == (None, 1, 0)


def test_occasional_drops_are_not_delayed(filled: Filled, monkeypatch: pytest.MonkeyPatch) -> None:
    _, c = filled(1)
    hours = itertools.count(0, 3600)
    monkeypatch.setattr(iteration, "time", SimpleNamespace(monotonic=lambda: next(hours)))
    for _ in range(20):
        with pytest.raises(mpqueue.UnsettledItem):
            for _item in c.drain():
                pass


def test_dropped_items_keep_strict_order(filled: Filled) -> None:
    _, c = filled(2, backoff=(0,))
    for _ in range(20):
        with pytest.raises(mpqueue.UnsettledItem, match="item 1 "):
            for _item in c:
                pass


def test_an_async_loop_delays_an_item_that_it_drops_repeatedly(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(backoff=(0, 3600))) as q:
            await q.put(b"x")
            for _ in range(10):
                async with q.consumer() as c:
                    with pytest.raises(mpqueue.UnsettledItem):
                        async for _item in c:
                            pass
            async with q.consumer() as c:
                assert (await c.reserve(0), len(q.queue)) == (None, 1)

    asyncio.run(main())
