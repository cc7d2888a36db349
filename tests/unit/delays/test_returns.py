"""A released item keeps its position, and one that is nacked repeatedly lets others go first."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import Any

import pytest

from conftest import OpenQueue
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["file", "store"])
def consume(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    def start(count: int, **options: Any) -> Any:
        is_file = request.param == "file"
        q = open_queue(**options) if is_file else StoreQueue(MemoryStore(), **options)
        stack.enter_context(q).put_many([b"job"] * count)
        return stack.enter_context(q.consumer())

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize("how", ["nack", "release"])
@pytest.mark.parametrize("batch", [1, 3])
def test_other_items_are_delivered(consume: Any, how: str, batch: int) -> None:
    consumer, done = consume(8), []
    for _ in range(20):
        for item in consumer.reserve_many(batch) if len(done) < 4 else ():
            if item.seq in (1, 2, 3, 6):
                item.nack(0) if how == "nack" else item.release(delay=3600)
            else:
                item.ack()
                done.append(item.seq)
    assert (done, len(consumer.queue)) == ([4, 5, 7, 8], 4)


def test_short_batches_can_be_released_until_one_is_full(consume: Any) -> None:
    consumer = consume(0)
    for size in range(1, 11):
        consumer.queue.put(b"job")
        for _ in range(20):
            batch = consumer.reserve_many(10, timeout=0)
            assert [item.seq for item in batch] == list(range(1, size + 1))
            for item in batch:
                item.release()


def test_releases_during_an_outage_preserve_order(consume: Any) -> None:
    consumer = consume(10)
    for _ in range(8):
        consumer.reserve(0).release()
    for seq in range(1, 11):
        with consumer.reserve(0) as item:
            assert (item.seq, item.attempts) == (seq, 1)


def test_releasing_the_rest_of_each_batch_preserves_order(consume: Any) -> None:
    consumer = consume(40)
    for seq in range(1, 41):
        first, *rest = consumer.reserve_many(20, timeout=0)
        assert first.seq == seq
        for item in reversed(rest):
            item.release()
        first.ack()


@pytest.mark.parametrize("how", ["no backoff", "shutdown"])
def test_strict_order_is_preserved(consume: Any, how: str) -> None:
    consumer = consume(2) if how == "shutdown" else consume(2, backoff=(0,))
    for _ in range(20):
        with suppress(KeyboardInterrupt), consumer.reserve(0) as item:
            assert item.seq == 1
            if how == "shutdown":
                raise KeyboardInterrupt
            item.nack(0)


def test_nacking_an_item_forever_without_a_delay_does_not_spin(consume: Any) -> None:
    consumer = consume(1)
    for _ in range(1000):
        consumer.reserve(0).nack(0)
    started = time.monotonic()
    for _ in range(50):
        consumer.reserve(0).nack(0)
    assert time.monotonic() - started >= 0.05


@pytest.mark.extended
def test_postponed_items_share_one_turn_per_1000_other_items(consume: Any) -> None:
    consumer, deliveries = consume(3020), Counter[int]()
    while len(consumer.queue) > 10:
        item = consumer.reserve()
        if item.seq <= 10:
            deliveries[item.seq] += 1
            item.release(1e-9)
        else:
            item.ack()
    assert min(deliveries[seq] for seq in range(1, 11)) >= 3


def test_an_earlier_outage_does_not_lengthen_a_round_of_postponements(consume: Any) -> None:
    consumer = consume(200)
    for item in consumer.reserve_many(200):
        item.release(1e-9)
    consumer.reserve().release(1e-9)  # This begins a round of 199 retries, which all succeed.
    consumer.ack_many(consumer.reserve_many(200))
    stuck, _ = consumer.queue.put_many([b"stuck", b"healthy"])
    polls = 0
    while (item := consumer.reserve()).seq == stuck:
        item.release(1e-9)
        polls += 1
    item.ack()
    assert polls <= 3


def test_a_loop_that_rewinds_after_every_error_reaches_the_other_items(consume: Any) -> None:
    consumer = consume(2)
    for _ in range(1002):
        item = consumer.reserve()
        assert item.seq == 1
        consumer.rewind()
    with consumer.reserve() as item:
        assert item.seq == 2
    assert consumer.next_delay() < 2  # The backoff starts at its shortest delay.


def test_a_rewind_loop_in_strict_order_does_not_spin(consume: Any) -> None:
    consumer = consume(2, backoff=(0,))
    for count in (1000, 100):
        start = time.monotonic()
        for _ in range(count):
            item = consumer.reserve()
            consumer.rewind()
    assert item.seq == 1
    assert time.monotonic() - start >= 0.1


@pytest.mark.extended
@pytest.mark.parametrize("size", [1, 5, 100])
@pytest.mark.parametrize("arrivals", [0, 1])
@pytest.mark.parametrize("on_error", ["close", "nack and close", "nack"])
def test_a_periodic_consumer_finishes_all_but_the_bad_items(
    consume: Any, size: int, arrivals: int, on_error: str
) -> None:
    """Each run stops at its first failure, and all retries are due when the next run starts."""
    consumer, bad = consume(12), {1, 7}
    q, unfinished = consumer.queue, set(range(1, 13))
    for _ in range(200):
        q.put_many([b"new"] * arrivals)
        while (batch := consumer.reserve_many(size)) and bad.isdisjoint(each.seq for each in batch):
            consumer.ack_many(batch)
            unfinished -= {item.seq for item in batch}
        for item in batch:
            assert item.body  # An item that was never read uses up no attempt.
            if "nack" in on_error:
                item.nack(0)
        if "close" in on_error:
            consumer.close()
            consumer = q.consumer()
        if unfinished == bad:
            break
    consumer.close()
    assert unfinished == bad


@pytest.mark.extended
def test_a_backlog_of_retries_still_fills_most_batches(consume: Any) -> None:
    consumer, batches = consume(1000), 0
    for _ in range(3):
        for item in consumer.reserve_many(1000):
            item.nack(0)
    while batch := consumer.reserve_many(20, timeout=0):
        consumer.ack_many(batch)
        batches += 1
    assert 50 <= batches <= 65


@pytest.mark.parametrize(("bad_delay", "healthy_delay"), [(0, 1e-9), (1e-9, 0)])
def test_retries_with_and_without_a_delay_do_not_starve_each_other(
    consume: Any, bad_delay: float, healthy_delay: float
) -> None:
    consumer = consume(2)
    q = consumer.queue
    for _ in range(2):
        for item in consumer.reserve_many(2):
            item.nack(bad_delay if item.seq == 1 else healthy_delay)
    consumer.close()
    for _ in range(50):
        while q.stats().delayed_items:
            time.sleep(0.001)
        with q.consumer() as consumer, consumer.reserve() as item:
            if item.seq == 2:
                break
            item.nack(bad_delay)
    assert item.seq == 2


@pytest.mark.extended
def test_reserve_array_separates_a_bad_item(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put_many([bytes([number]) for number in range(10)])
    for _ in range(200):
        with q.consumer() as consumer:
            while 5 not in (batch := consumer.reserve_array(10, "u1")).array:
                batch.ack()
    assert len(q) == 1
