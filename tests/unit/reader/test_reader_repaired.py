"""The reader does not report a loss that a repair has already resolved."""

from pathlib import Path

import pytest

import mpqueue


@pytest.mark.parametrize("delay", [None, 3600])
def test_a_segment_with_only_padding_has_no_lost_items(spool: Path, delay: int | None) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"corrupt", delay=delay)
    with min(spool.glob("segment-*")).open("r+b") as file:
        file.seek(file.read(1 << 16).index(b"corrupt"))
        file.write(b"C")
    assert mpqueue.repair(spool).lost_items == 1
    with mpqueue.Queue(spool) as queue:
        for depth in range(2):
            with mpqueue.inspect(spool) as view:
                assert (len(list(view.items())), view.unreadable) == (depth, 0)
            queue.put(b"intact")
        with queue.consumer() as consumer:
            assert len(list(consumer.drain(ack="on_read"))) == 2
        assert queue.stats().lost_items == 1
