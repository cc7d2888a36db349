"""Recovery and repair leave consistent files, and the reader agrees with their result."""

import os
from pathlib import Path

import pytest

import mpqueue
from mpqueue._model import layout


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


def test_the_reader_uses_a_truncated_cursor_file_as_recovery_does(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put_many([b"acked", b"unacked"])
        queue.get()
        queue.task_done()
    mpqueue.repair(spool)  # This writes both slots.
    (spool / "control").unlink()
    os.truncate(spool / "cursor", 1024)
    with mpqueue.inspect(spool) as view:
        assert [item.body for item in view.items()] == [b"unacked"]
    with mpqueue.Queue(spool) as queue:
        assert len(queue) == 1


@pytest.mark.parametrize("torn", [layout.SEGMENT_ROLL_A, layout.SEGMENT_ROLL_B])
def test_recovery_restores_both_copies_of_a_roll_record(spool: Path, torn: int) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"item")
    (spool / "control").unlink()
    with min(spool.glob("segment-*")).open("r+b") as file:
        record = os.pread(file.fileno(), layout.ROLL.size, torn)
        os.pwrite(file.fileno(), bytes(len(record)), torn)
        mpqueue.Queue(spool).close()
        assert os.pread(file.fileno(), len(record), torn) == record
