"""A backup reports the same losses as the original queue."""

from pathlib import Path

import mpqueue
from mpqueue.reader import verify


def test_the_header_of_the_last_item_is_corrupt(spool: Path) -> None:
    with mpqueue.Queue(spool) as q:
        q.put(b"first")
        q.put(b"last")
    with min(spool.glob("segment-*")).open("r+b") as file:
        file.seek(file.read().index(b"last") - 32)
        file.write(b"\xee" * 32)
    mpqueue.backup(spool, copy := spool.with_name("backup"))
    assert verify(copy).counts.lost == 1
    losses: list[mpqueue.Corrupt] = []
    with mpqueue.Queue(copy) as q, q.consumer(on_loss=losses.append) as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"first"]
    assert [loss.lost_items for loss in losses] == [1]


def test_a_backup_has_lost_its_last_segment(spool: Path) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        q.put_many([b"item"] * 4)
        consumer.take()
    mpqueue.backup(spool, copy := spool.with_name("backup"))
    max(copy.glob("segment-*")).unlink()
    verified = verify(copy).counts.lost
    losses: list[mpqueue.Corrupt] = []
    with mpqueue.Queue(copy) as q, q.consumer(on_loss=losses.append) as consumer:
        assert not list(consumer.drain(ack="on_read"))
    assert (verified, [loss.lost_items for loss in losses]) == (3, [3])
