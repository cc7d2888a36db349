"""In a StoreQueue, the cost of handling one item does not depend on the number of other items."""

from collections.abc import Callable, Iterator
from contextvars import Context
from typing import Any
from unittest import mock

import pytest

import mpqueue
from cost import steps
from mpqueue.stores import MemoryStore, StoreQueue

Calls = Iterator[Callable[[], object]]


def duplicate_put(queue: Any) -> Calls:
    with queue.consumer() as consumer:
        items = consumer.reserve_many(len(queue))
        assert all(item.body for item in items)
        yield lambda: queue.put(b"item", key="0")


def next_delay(queue: Any) -> Calls:
    with queue.consumer() as consumer:
        items = consumer.reserve_many(len(queue))
        yield consumer.next_delay
        consumer.ack_many(items)


def iterate_over_retries(queue: Any) -> Calls:
    with queue.consumer() as consumer:
        consumer.reserve().nack(3600)
        for item in consumer.reserve_many(len(queue)):
            item.nack(0)
        items, loop = [], iter(consumer)
        yield lambda: items.append(next(loop))


def stats_after_acks(queue: Any) -> Calls:
    with queue.consumer() as consumer:
        consumer.ack_many(consumer.reserve_many(len(queue) // 2))
        yield queue.stats


def unpark(queue: Any) -> Calls:
    with queue.consumer() as consumer:
        for item in consumer.drain():
            consumer.park(item)
        letters = iter(queue.dead)
        yield lambda: consumer.unpark([next(letters)])


@pytest.mark.extended
@pytest.mark.parametrize(
    "scenario",
    [
        duplicate_put,
        next_delay,
        iterate_over_retries,
        stats_after_acks,
        unpark,
    ],
)
def test_the_cost_does_not_grow_with_the_queue(scenario: Callable[[Any], Calls]) -> None:
    costs = []
    for size in 10, 400:
        with StoreQueue(MemoryStore(), key_window=size, lease_timeout=3600) as queue:
            queue.put_many([b"item"] * size, keys=map(str, range(size)))
            for call in scenario(queue):
                call()
                costs.append(min(steps(call), steps(call)))
    assert costs[1] < costs[0] + 100


def test_get_does_not_search_for_the_oldest_item() -> None:
    with StoreQueue(store := MemoryStore()) as queue:
        queue.put(b"item")
        queue.get()
        with (
            mock.patch.object(store, "seek", wraps=store.seek) as seek,
            pytest.raises(mpqueue.Empty),
        ):
            queue.get_nowait()
        queue.task_done()
        assert seek.call_count == 0


@pytest.mark.parametrize("deleted", [range(150), range(100, 250), range(250, 400)], ids=str)
@pytest.mark.parametrize("method", ["seek", "seek_back"])
def test_a_search_past_deleted_keys_keeps_the_other_keys(deleted: range, method: str) -> None:
    store = MemoryStore()
    store.commit([(n.to_bytes(2), b"") for n in range(400)], False)
    store.commit([(n.to_bytes(2), None) for n in deleted], False)
    getattr(store, method)(deleted[0 if method == "seek" else -1].to_bytes(2))
    missing = [n for n in range(400) if store.seek(n.to_bytes(2)) != (n.to_bytes(2), b"")]
    assert missing == list(deleted)


@pytest.mark.parametrize("requeued", [False, True])
@pytest.mark.parametrize("acks_other", [False, True])
def test_a_retry_is_refused_if_another_item_has_its_key(requeued: bool, acks_other: bool) -> None:
    with StoreQueue(MemoryStore(), key_window=10) as queue, queue.consumer() as consumer:
        queue.put(b"old", key="job")
        consumer.park(consumer.reserve())
        queue.put(b"new", key="job")
        if requeued:
            consumer.requeue(consumer.reserve())
        consumer.unpark()
        item, other = consumer.reserve_many(2)
        assert item.body == b"new"
        assert Context().run(lambda: other.body) == b"old"  # This simulates another thread.
        if acks_other:
            other.ack()
        with pytest.raises(ValueError, match="being processed"):
            queue.put(b"retry", key="job", delay=60)
        consumer.ack_many([item, other])
        assert not consumer._role._moved_to
        assert not consumer._role._moved_from
