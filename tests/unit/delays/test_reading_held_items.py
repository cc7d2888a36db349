"""Every way of reading an item works wherever a held item is stored."""

from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue

BODIES = [b"item-%03d" % number for number in range(3)]


def check_reads(c: mpqueue.Consumer) -> None:
    """Read BODIES, which must be ready, in every way, and then remove them."""
    assert c.wait(0)
    assert c.peek().body == BODIES[0]
    assert [item.body for item in c.peek_many(3)] == BODIES
    items = [c.reserve(0), *c.reserve_many(2, timeout=0)]
    assert [item.body for item in items] == BODIES
    for item in items:
        item.release()
    batch = c.reserve_buffer(3, timeout=0)
    assert bytes(batch.data) == b"".join(BODIES)
    batch.nack()
    rows = c.reserve_array(3, dtype="u8", timeout=0)
    assert rows.array.tobytes() == b"".join(BODIES)
    rows.nack()
    assert c._discard_until(items[1].seq) == 1
    assert c.take(0).body == BODIES[1]
    assert [item.body for item in c.drain(ack="on_read")] == BODIES[2:]
    assert len(c.queue) == 0


@pytest.mark.each_value
@pytest.mark.parametrize("views", [False, True])
@pytest.mark.parametrize("state", ["held", "detached", "trimmed"])
def test_every_read_returns_the_held_items(
    open_queue: OpenQueue, spool: Path, state: str, views: bool
) -> None:
    pytest.importorskip("numpy")
    q = open_queue(segment_size=1 << (22 if state == "held" else 16), max_segments=4, backoff=(0,))
    with q.consumer(views=views) as c:
        q.put_many(BODIES)
        first = min(spool.glob("segment-*"))
        if state == "detached":
            spool.with_name("link").hardlink_to(first)  # A hard link prevents trimming.
        slow = c.reserve_buffer(3)
        for _ in range(34):
            q.put_many([b""] * 1000 if state == "held" else [bytes(8000)])
            c.reserve_buffer(1000).ack()
        c.checkpoint()
        assert (first.stat().st_blocks * 512 < first.stat().st_size) == (state == "trimmed")
        slow.nack()
        check_reads(c)
