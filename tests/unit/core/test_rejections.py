"""A rejected item is redelivered after its backoff and is never acked implicitly.

The tests make a rejection fail inside a `with` block, then check that the item is still queued.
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
    "reject",
    [
        lambda b: b.nack(positions=[False, True]),
        lambda b: b.nack(positions=[1, 9]),
        lambda b: b.nack(delay=1),
        lambda b: b.nack(1),  # For an Item, this argument is a delay.
    ],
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
    assert [letter.last_failure for letter in queue.dead] == ["bad input"]


@pytest.mark.filterwarnings("ignore:.*dropped without ack:RuntimeWarning")
@pytest.mark.parametrize("how", ["all", "positions", "exception", "drop"])
@pytest.mark.parametrize("array", [False, True])
def test_a_batch_follows_the_backoff(open_queue: OpenQueue, array: bool, how: str) -> None:
    queue = open_queue(backoff=(0.001, 0.001, 3600), max_attempts=4)
    queue.put(b"a")
    with queue.consumer() as consumer:
        consumer.requeue(consumer.reserve())  # The first attempt is now stored in the frame.
        for _ in range(2):
            batch = consumer.reserve_array(1, "u1") if array else consumer.reserve_buffer(1)
            if how == "exception":
                with pytest.raises(KeyError), batch:
                    raise KeyError
            elif how != "drop":
                batch.nack(positions=None if how == "all" else [0])
            del batch
        assert consumer.next_delay() == pytest.approx(3600, rel=0.5)
