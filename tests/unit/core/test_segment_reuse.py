"""Consumed segments are freed or reused without blocking puts or changing other files."""

import os
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue

SEGMENT = 1 << 16
HALF = bytes(SEGMENT // 2)  # A segment has room for only one such item.


def test_a_hard_link_to_a_segment_is_not_overwritten(open_queue: OpenQueue, tmp_path: Path) -> None:
    q = open_queue(segment_size=SEGMENT)
    q.put(b"linked item")
    os.link(min(Path(q.path).glob("segment-*")), tmp_path / "link")
    with q.consumer() as consumer:
        for _ in range(8):
            q.put_many([bytes(4000)] * 8)
            consumer.ack_many(consumer.reserve_many(9))
            consumer.checkpoint()
    assert b"linked item" in (tmp_path / "link").read_bytes()


def test_a_view_that_was_dropped_does_not_keep_disk_blocks(open_queue: OpenQueue) -> None:
    q = open_queue(segment_size=SEGMENT)
    q.put(bytes(16 * SEGMENT))
    largest = max(Path(q.path).glob("segment-*"), key=os.path.getsize)
    with open(largest, "rb") as file, q.consumer(views=True) as consumer:
        item = consumer.reserve()
        end = q.put(HALF, delay=1000) + 1
        item.release()
        del item
        consumer._discard_until(end)
        consumer.checkpoint()
        assert os.fstat(file.fileno()).st_blocks * 512 < SEGMENT


def test_a_polling_consumer_passes_the_padding_of_a_failed_put(open_queue: OpenQueue) -> None:
    q = open_queue(segment_size=SEGMENT, max_segments=4)
    q.put(HALF)
    q.put(HALF)
    with pytest.raises(mpqueue.Full):
        q.put_nowait(bytes(2 * SEGMENT))
    q.seal()
    with q.consumer() as consumer:
        consumer.ack_many(consumer.reserve_many(2))
        with pytest.raises(mpqueue.Sealed):
            consumer.reserve(0)
