"""Each acked segment is kept for one `retain` period, which starts when its last item is acked.

The tests end the periods that have started by reducing `retain` to a nanosecond.
"""

import time
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue

ITEM = bytes(40_000)  # Each segment has room for one.


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    queue = open_queue(segment_size=1 << 16, keep_segments=0, retain=3600)
    for _ in range(20):
        queue.put(ITEM)
    return queue


def old_segments(q: mpqueue.Queue) -> list[int]:
    """Return the numbers of the remaining segments before the one with the last item."""
    numbers = (int(file.name.partition("-")[2]) for file in Path(q.path).glob("segment-*"))
    return sorted(number for number in numbers if number < 20)


def test_the_periods_of_segments_run_concurrently(q: mpqueue.Queue) -> None:
    with q.consumer() as consumer:
        consumer.ack_many(consumer.reserve_many(20))
        consumer.checkpoint()
        assert old_segments(q) == list(range(1, 20))
        q.set_options(retain=1e-9)
        consumer.checkpoint()
        assert old_segments(q) == []


def test_the_period_of_a_slow_item_starts_at_its_ack(q: mpqueue.Queue) -> None:
    with q.consumer() as consumer:
        items = consumer.reserve_many(20)
        slow = items.pop(4)
        consumer.ack_many(items)
        consumer.checkpoint()
        q._limit_retention(time.time_ns())
        slow.ack()
        q.set_options(retain=1e-9)
        consumer.checkpoint()
        assert old_segments(q)[0] == 5


@pytest.mark.parametrize("cause", ["slow item", "reboot"])
def test_the_period_of_a_detached_segment_outlives_the_consumer(
    q: mpqueue.Queue, open_queue: OpenQueue, cause: str
) -> None:
    with q.consumer() as consumer:
        items = consumer.reserve_many(20)
        consumer.ack_many(items[1:])
        consumer.checkpoint()
        items[0].ack()
    q.checkpoint()
    q.close()
    if cause == "reboot":
        Path(q.path, "control").unlink()
    q = open_queue()
    q.checkpoint()
    assert old_segments(q) == list(range(1, 20))
    q._limit_retention(time.time_ns())  # Only periods that have already started can end.
    q.set_options(retain=1e-9)
    q.checkpoint()
    assert old_segments(q) == []
