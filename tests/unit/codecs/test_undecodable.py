"""With every read method, an undecodable item is reported by id, kept, and can be skipped.

See test_typed_queue.py for more tests of how a synchronous consumer settles such an item.
"""

import asyncio
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.aio import AsyncQueue


@pytest.fixture
def mixed_queue(open_queue: OpenQueue) -> mpqueue.Queue[Any]:
    """Return a JSON queue that has an undecodable item between the values 1 and 3."""
    q: mpqueue.Queue[Any] = open_queue(codec="json")
    q.put(1)
    with open_queue(raw=True) as raw:
        raw.put(b"not JSON")
    q.put(3)
    return q


def _remaining(q: mpqueue.Queue[Any]) -> list[bytes]:
    with mpqueue.inspect(Path(q.path)) as view:
        return [record.body for record in view.items()]


def _loop(consumer: mpqueue.Consumer[Any]) -> None:
    for item in consumer.drain():
        with item:
            _ = item.value


def _on_read(consumer: mpqueue.Consumer[Any]) -> None:
    for _ in consumer.drain(ack="on_read"):
        pass


def _take(consumer: mpqueue.Consumer[Any]) -> None:
    while consumer.take(0):
        pass


def _block(consumer: mpqueue.Consumer[Any]) -> None:
    while item := consumer.reserve(0):
        with item:
            _ = item.value


@pytest.mark.parametrize(
    ("consume", "in_flight"), [(_loop, False), (_on_read, True), (_take, True), (_block, False)]
)
def test_undecodable_item_is_reported_kept_and_can_be_skipped(
    mixed_queue: mpqueue.Queue[Any],
    consume: Callable[[mpqueue.Consumer[Any]], None],
    in_flight: bool,
) -> None:
    with mixed_queue.consumer() as consumer:
        with pytest.raises(mpqueue.CodecError, match=r"ack\(\) to discard it") as info:
            consume(consumer)
        item = info.value.item
        assert item is not None
        assert info.value.id == item.id
        assert item.id in str(info.value)
        assert item.body == b"not JSON"
        assert _remaining(mixed_queue) == [b"not JSON", b"3"]
        assert mixed_queue.stats().reserved_items == in_flight
        if in_flight:
            item.nack()
        assert consumer._discard_until(item.seq + 1) == 1
        consume(consumer)
    stats = mixed_queue.stats()
    assert (stats.items_acked, stats.items_skipped) == (2, 1)
    assert (stats.lost_items, stats.loss_events, stats.depth) == (0, 0, 0)


def test_get_continues_after_the_undecodable_item_is_acked(mixed_queue: mpqueue.Queue[Any]) -> None:
    assert mixed_queue.get() == 1
    with pytest.raises(mpqueue.CodecError) as info:
        mixed_queue.get()
    assert info.value.item is not None
    info.value.item.ack()
    assert mixed_queue.get() == 3
    mixed_queue.task_done()
    mixed_queue.task_done()
    with pytest.raises(ValueError, match="too many"):
        mixed_queue.task_done()
    assert len(mixed_queue) == 0


def test_error_for_a_peeked_item_says_it_is_not_in_flight(mixed_queue: mpqueue.Queue[Any]) -> None:
    with mixed_queue.consumer() as consumer:
        taken = consumer.take(0)
        assert taken is not None
        peeked = consumer.peek()
        assert peeked is not None
        with pytest.raises(mpqueue.CodecError, match=r"not in flight; .* ack it"):
            _ = peeked.value
        consumer.reserve().ack()
        assert [item.value for item in consumer.drain(ack="on_read")] == [3]


def test_async_loop_nacks_the_undecodable_item_and_ack_removes_it(
    mixed_queue: mpqueue.Queue[Any],
) -> None:
    async def main() -> list[Any]:
        values = []
        async with AsyncQueue(mixed_queue) as q, q.consumer() as consumer:
            with pytest.raises(mpqueue.CodecError):
                async for item in consumer:
                    with item:
                        _ = item.value
            assert _remaining(mixed_queue) == [b"not JSON", b"3"]
            again = await consumer.reserve(0)
            assert again is not None
            assert (again.body, again.attempts) == (b"not JSON", 2)
            await consumer.ack(again)
            mixed_queue.seal()
            async for item in consumer:
                with item:
                    values.append(item.value)
        return values

    assert asyncio.run(main()) == [3]


def test_undecodable_item_does_not_affect_the_rest_of_an_async_batch(
    mixed_queue: mpqueue.Queue[Any],
) -> None:

    async def main() -> None:
        async with AsyncQueue(mixed_queue) as q, q.consumer() as consumer:
            first, broken, last = await consumer.reserve_many(3)
            with pytest.raises(mpqueue.CodecError) as info:
                _ = broken.value
            assert info.value.item is broken
            assert (first.value, last.value) == (1, 3)
            await consumer.ack_many([first, last])
            broken.nack()
            assert consumer.consumer._discard_until(broken.seq + 1) == 1
            assert len(mixed_queue) == 0

    asyncio.run(main())


@pytest.mark.parametrize("earlier", [0, 5])  # After a few items, get() takes its fast path.
def test_an_exception_from_a_signal_handler_is_not_blamed_on_the_item(
    open_queue: OpenQueue, earlier: int
) -> None:
    class Interrupting:
        def __reduce__(self) -> Any:
            return signal.raise_signal, (signal.SIGUSR1,)

    def stop(*_: object) -> None:
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        raise TimeoutError

    q: mpqueue.Queue[Any] = open_queue(codec="unsafe-pickle")
    q.put_many([*range(earlier), Interrupting()])
    previous = signal.signal(signal.SIGUSR1, stop)
    try:
        with pytest.raises(TimeoutError):
            while True:
                q.get()
                q.task_done()
        assert q.get(block=False) is None
    finally:
        signal.signal(signal.SIGUSR1, previous)
    q.task_done()
    assert (len(q), len(q.dead)) == (0, 0)
