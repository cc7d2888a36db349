"""A consumer that was dropped stays open only until its items are settled."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["files", "store"])
def q(request: pytest.FixtureRequest, spool: Path) -> Iterator[Any]:
    with mpqueue.Queue(spool) if request.param == "files" else StoreQueue(MemoryStore()) as queue:
        queue.put_many([b"a", b"b"])
        yield queue


def test_a_loop_can_run_twice(q: Any) -> None:
    for _ in range(2):
        q.put(b"c")
        for item in q.consumer().drain():
            with item:
                pass
        item.ack(durable=True)  # A repeated ack is still harmless.
        assert (len(q), item.value) == (0, b"c")


@pytest.mark.extended
@pytest.mark.parametrize("how", ["ack", "nack", "release", "dead_letter", "block"])
def test_the_last_item_releases_the_role(q: Any, how: str) -> None:
    items = q.consumer().reserve_many(2)
    for item in items:
        with pytest.raises(mpqueue.ConsumerBusy):
            q.consumer()
        if how == "block":
            with suppress(KeyError), item:
                raise KeyError
        else:
            getattr(item, how)()
    with q.consumer() as consumer:
        attempts = [each.attempts for each in consumer.drain("on_read")]
    assert attempts == {"nack": [2, 2], "block": [2, 2], "release": [1, 1]}.get(how, [])
    if how != "ack":
        with pytest.raises(mpqueue.StaleItem):
            item.ack()


@pytest.mark.extended
def test_an_item_that_is_dropped_last_releases_the_role(q: Any) -> None:
    first, second = q.consumer().reserve_many(2)
    first.ack()
    with pytest.warns(RuntimeWarning, match="dropped without ack"):
        del second
    with q.consumer() as consumer, consumer.reserve() as item:
        assert item.value == b"b"


@pytest.mark.extended
def test_a_rewound_item_does_not_keep_the_role(q: Any) -> None:
    consumer = q.consumer()
    item = consumer.reserve()
    consumer.rewind()
    del consumer
    with q.consumer() as successor:
        assert successor.take(0).seq == item.seq


def test_items_that_the_consumer_acked_do_not_keep_the_role(q: Any) -> None:
    consumer = q.consumer()
    item = consumer.reserve()
    consumer.ack_many([item])
    del consumer
    q.consumer().close()
    assert item.settled


@pytest.mark.extended
def test_the_last_ack_does_not_interrupt_other_threads(q: Any) -> None:
    with ThreadPoolExecutor(4) as pool:
        for _ in range(10):
            q.put_many([b"c"] * 4)
            items = list(q.consumer().drain())
            list(pool.map(lambda item: item.ack(durable=True), items * 2))
    assert len(q) == 0


@pytest.mark.extended
@pytest.mark.parametrize("whole", [False, True])
def test_a_settled_batch_releases_the_role(open_queue: OpenQueue, whole: bool) -> None:
    q, other = open_queue(), open_queue()
    q.put_many([b"a", b"b"])
    with q.consumer().reserve_buffer(2) as batch:
        batch.ack(positions=0)
        with pytest.raises(mpqueue.ConsumerBusy):
            other.consumer()
        batch.ack(positions=... if whole else 1)
    other.consumer().close()
    batch.ack()
    batch.ack(positions=0)
    assert len(q) == 0


@pytest.mark.extended
@pytest.mark.parametrize("whole", [False, True])
def test_calls_without_an_effect_on_a_batch_do_not_raise(
    open_queue: OpenQueue, whole: bool
) -> None:
    q = open_queue()
    q.put_many([b"a", b"b"])
    batch = q.consumer().reserve_buffer(2)
    batch.ack(positions=... if whole else [0, 1])
    batch.nack(positions=[] if whole else None)  # No item has failed.
    batch.ack(positions=0, durable=True)
    with pytest.raises(mpqueue.StaleItem, match="already settled"):
        batch.nack(positions=0)


@pytest.mark.extended
def test_an_ack_can_be_repeated_while_the_next_consumer_is_open(q: Any) -> None:
    consumer = q.consumer()
    item = consumer.reserve()
    consumer.ack_many([item])
    del consumer
    with q.consumer():
        item.ack(durable=True)
    assert len(q) == 1


@pytest.mark.extended
def test_ending_the_last_lease_releases_the_role(q: Any) -> None:
    item = q.consumer().reserve()
    item.extend_lease(0)
    q.consumer().close()


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["item", "batch", "store"])
def test_a_lost_lease_does_not_keep_the_role(
    spool: Path, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    create: Any = StoreQueue if kind == "store" else mpqueue.Queue
    with create(MemoryStore() if kind == "store" else spool, lease_timeout=0.01) as q:
        q.put(b"a")
        consumer = q.consumer()
        lost = consumer.reserve_buffer(1) if kind == "batch" else consumer.reserve_many(1)[0]
        consumer.reserve().release()  # This waits for the lease to expire.
        del consumer
        assert lost.settled
        with q.consumer(), lost:
            pass
        assert "ended without an ack or nack" in caplog.text
        assert len(q) == 1


@pytest.mark.extended
def test_a_refused_block_does_not_keep_the_role(q: Any) -> None:
    consumer = q.consumer()
    item = consumer.reserve()
    consumer.rewind()
    with pytest.raises(mpqueue.StaleItem), item:
        pass
    del consumer
    q.consumer().close()
