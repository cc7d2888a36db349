"""Goal: a rejected item is redelivered after its backoff and is never acked implicitly.

Method: reject items inside `with` blocks, make the call fail, and check what the queue holds.
"""

from typing import Any

import pytest

from conftest import OpenQueue
from mpqueue import Full

FAILING_CALLS: list[Any] = [
    lambda _, item: item.dead_letter(),
    lambda _, item: item.dead_letter(ValueError()),
    lambda _, item: item.nack(-1),
    lambda _, item: item.nack(reason=ValueError()),
    lambda _, item: item.release(-1),
    lambda _, item: item.release(seconds=1),
    lambda consumer, item: consumer.nack(item, -1),
    lambda consumer, item: consumer.nack(item, seconds=1),
    lambda consumer, item: consumer.park(item),
]


@pytest.mark.parametrize("reject", FAILING_CALLS)
def test_a_failed_rejection_is_not_an_ack(open_queue: OpenQueue, reject: Any) -> None:
    queue: Any = open_queue()
    queue.put_many([b"dead", b"kept"])
    with queue.consumer() as consumer:
        consumer.reserve().dead_letter()
        queue.dead.queue.set_options(capacity=1)
        with consumer.reserve() as item, pytest.raises((Full, TypeError, ValueError)):
            reject(consumer, item)
        assert consumer.take(0).body == b"kept"


@pytest.mark.parametrize(
    "reject", [lambda b: b.nack([False, True]), lambda b: b.nack([1, 9]), lambda b: b.nack(delay=1)]
)
def test_a_failed_batch_nack_is_not_an_ack(open_queue: OpenQueue, reject: Any) -> None:
    queue = open_queue()
    queue.put_many([b"a", b"b"])
    with queue.consumer() as consumer:
        with consumer.reserve_buffer(2) as batch, pytest.raises((TypeError, IndexError)):
            reject(batch)
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"a", b"b"]


def test_consumer_nack_records_the_reason(open_queue: OpenQueue) -> None:
    queue = open_queue(max_attempts=1)
    queue.put(b"a")
    with queue.consumer() as consumer:
        consumer.nack(consumer.reserve(), reason="bad input")
        assert consumer.reserve(0) is None
    assert [letter.last_error for letter in queue.dead] == ["bad input"]
