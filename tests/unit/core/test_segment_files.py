"""In steady state, segment files and mappings are reused, and deleted files are unmapped.

The tests use a small segment ring and read the process's mappings from /proc/self/maps.
"""

import os
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue

SEGMENT = 1 << 16
BODY = bytes(1000)


def _mapped(path: str | bytes) -> dict[str, bool]:
    """Map the address range of each mapped segment to whether its file has been deleted."""
    found = {}
    for line in Path("/proc/self/maps").read_text().splitlines():
        if f"{os.fsdecode(path)}/segment-" in line or f"{os.fsdecode(path)}/preparing-" in line:
            found[line.split()[0]] = line.endswith("(deleted)")
    return found


def _put_and_consume(q: mpqueue.Queue, c: mpqueue.Consumer, segments: int) -> None:
    """Put enough items to fill `segments` segments, consuming them in batches of 40."""
    for number in range(segments * SEGMENT // 1056):
        q.put(BODY)
        if number % 40 == 39:
            c.ack_many(c.reserve_many(40))
            c.checkpoint()


@pytest.mark.extended
def test_a_ring_in_steady_use_keeps_its_files_and_mappings(open_queue: OpenQueue) -> None:
    q = open_queue(segment_size=SEGMENT, max_segments=4, keep_segments=4)
    with q.consumer() as c:
        _put_and_consume(q, c, 12)
        made, mapped = q.stats().segments_made, _mapped(q.path)
        _put_and_consume(q, c, 20)
        stats = q.stats()
        assert stats.segments_made == made <= 4
        assert stats.segments_reused >= 20
        assert stats.segments_removed == 0
        # New segment generations reuse the existing mappings.
        assert set(_mapped(q.path)) <= set(mapped)
        assert 1 < len(mapped) <= 4


def test_full_ring_reuses_a_freed_file_for_the_next_put(open_queue: OpenQueue) -> None:
    """A freed file counts once toward max_segments, so it need not be deleted and recreated."""
    q = open_queue(segment_size=SEGMENT, max_segments=4, keep_segments=2)
    with q.consumer() as c:
        for _ in range(12):
            with pytest.raises(mpqueue.Full) as full:
                while True:
                    q.put_nowait(BODY)
            assert full.value.reason == "ring"
            c.ack_many(c.reserve_many(63))  # Slightly more than one segment.
            c.checkpoint()
        stats = q.stats()
        assert stats.segments_made <= 4
        assert stats.segments_reused >= 8
        assert len(list(Path(os.fsdecode(q.path)).glob("segment-*"))) <= 4


@pytest.mark.extended
def test_deleted_files_are_unmapped(open_queue: OpenQueue) -> None:
    q = open_queue(segment_size=SEGMENT, max_segments=64, keep_segments=0)
    with q.consumer() as c:
        for _ in range(10 * SEGMENT // 1056):
            q.put(BODY)
        assert len(_mapped(q.path)) >= 5
        c.ack_many(c.reserve_many(10_000))
        c.checkpoint()
        assert q.stats().segments_removed >= 8
        assert not [place for place, deleted in _mapped(q.path).items() if deleted]
        _put_and_consume(q, c, 20)
        assert len(_mapped(q.path)) <= 4
        assert not [place for place, deleted in _mapped(q.path).items() if deleted]


@pytest.mark.extended
def test_a_freed_segment_costs_one_write_of_each_cursor_slot(open_queue: OpenQueue) -> None:
    q = open_queue(segment_size=1 << 20, durability="none")
    with q.consumer() as c:
        for _ in range(10 * (1 << 20) // 160):
            q.put(bytes(100))
            c.take()
        stats = q.stats()
    assert stats.cursor_writes <= 2 * (stats.segments_made + stats.segments_reused)


def test_open_does_not_read_preallocated_space(open_queue: OpenQueue, spool: Path) -> None:
    def stored() -> int:
        with next(spool.glob("segment-*")).open("rb") as file:
            return file.seek(0, os.SEEK_HOLE)  # A page that has been read is no longer a hole.

    with open_queue(segment_size=16 << 20) as q:
        q.put(BODY)
    before = stored()
    open_queue()
    assert stored() <= before


def test_item_after_a_hole_reveals_a_stale_control_file(open_queue: OpenQueue, spool: Path) -> None:
    with open_queue() as q:
        q.put(b"first")
    old = (spool / "control").read_bytes()
    with open_queue() as q:
        q.put(b"x" * 200_000)
        q.put(b"last")
    (spool / "control").write_bytes(old)
    with next(spool.glob("segment-*")).open("r+b") as file:
        data = file.read()
        file.truncate(32 << 10)
        file.seek(192 << 10)
        file.write(data[192 << 10 :])
    with open_queue().consumer(on_loss=lambda loss: None) as c:
        assert [c.take(0).body, c.take(0).body] == [b"first", b"last"]
