"""Segments with held items: recovery, reclamation around them, and compaction."""

from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue

SEGMENT = 1 << 16
FILLER = bytes(49_000)  # fills a segment


def _generations(spool: Path) -> list[int]:
    return sorted(int(path.name.removeprefix("segment-")) for path in spool.glob("segment-*"))


def _pass_segments(q: mpqueue.Queue, c: mpqueue.Consumer, count: int) -> None:
    for _ in range(count):
        q.put(FILLER, timeout=10)
        c.reserve().ack()


@pytest.mark.exhaustive
def test_a_held_item_in_the_last_reserved_generation_survives_a_reboot(
    open_queue: OpenQueue, spool: Path
) -> None:
    """With nothing left to read, recovery continues at the highest generation that meta allows."""
    with open_queue(segment_size=SEGMENT, durability="none") as q, q.consumer() as c:
        _pass_segments(q, c, 1023)
        q.put(bytes(1000), delay=3600)
        assert c.reserve(timeout=0) is None
    assert _generations(spool)[-1] == 1024
    (spool / "control").unlink()
    with open_queue() as q, q.consumer() as c:
        assert c.reserve(timeout=0) is None
        assert (q.stats().delayed_items, q.stats().lost_items) == (1, 0)


def test_segments_freed_after_one_that_recovery_detached_are_not_a_loss(
    open_queue: OpenQueue, spool: Path
) -> None:
    with open_queue(segment_size=SEGMENT, durability="none") as q, q.consumer() as c:
        q.put(b"held", delay=3600)
        assert c.reserve(timeout=0) is None
    (spool / "control").unlink()
    with open_queue() as q, q.consumer() as c:
        _pass_segments(q, c, 2)
    (spool / "control").unlink()
    (spool / "cursor").unlink()
    with open_queue() as q, q.consumer() as c:
        c.ack_many(c.reserve_many(10, timeout=0))
        assert (q.stats().depth, q.stats().lost_items) == (1, 0)


def test_a_kept_file_that_is_never_reused_is_deleted(open_queue: OpenQueue, spool: Path) -> None:
    q = open_queue(segment_size=SEGMENT, durability="none", keep_segments=2)
    with q.consumer() as c:
        for _ in range(3):
            q.put(FILLER)
        c.ack_many(c.reserve_many(3))
        for _ in range(70):
            c.checkpoint()
            _pass_segments(q, c, 1)
    assert _generations(spool)[0] > 3


def test_compaction_lets_a_ready_item_through_after_one_batch(open_queue: OpenQueue) -> None:
    q = open_queue(segment_size=SEGMENT, max_segments=8, durability="none")
    with q.consumer() as c:
        for _ in range(8):
            moved = q.stats().items_moved
            q.put_many([b"delayed"] * 100, delay=3600, timeout=10)
            q.put(bytes(39_000), timeout=10)
            c.reserve(timeout=0).ack()
            assert q.stats().items_moved - moved < 100
            c.checkpoint()
            if q.stats().items_moved != 0:
                return
    pytest.fail("no segment was compacted")


def test_the_first_item_of_a_segment_has_an_age_while_in_flight(open_queue: OpenQueue) -> None:
    q = open_queue(segment_size=SEGMENT, durability="none")
    with q.consumer() as c:
        q.put(bytes(30_000))
        c.reserve().ack()
        q.put(bytes(30_000))
        with c.reserve():
            assert q.stats().oldest_ready_age_seconds > 0


@pytest.mark.parametrize("durability", ["none", "group"])
def test_the_file_of_a_large_item_is_reclaimed_without_another_put(
    open_queue: OpenQueue, durability: str
) -> None:
    q = open_queue(segment_size=SEGMENT, durability=durability)
    with q.consumer() as c:
        empty = q.stats().disk_bytes
        for _ in range(2):
            q.put(bytes(10 * SEGMENT))
            c.take()
            assert c.reserve(timeout=0) is None
            c.checkpoint()
            assert q.stats().disk_bytes <= empty + 3 * SEGMENT
