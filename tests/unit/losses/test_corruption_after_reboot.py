"""Corruption in flushed data loses only the affected item.

Items discarded from an unflushed batch are counted and quarantined. Deleting `control` forces the
same rebuild as a reboot. No consumer runs before the rebuild, so the cursor records no flushes.
"""

import os
import shutil
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue._model import layout
from mpqueue._model.options import DURABILITIES
from mpqueue.reader import verify

BODIES = [b"item-%02d-payload" % number for number in range(10)]
SIZE = 1 << 16


def overwrite(path: Path, body: bytes, offset: int, data: bytes) -> None:
    """Write `data` at `offset` bytes from the start of an item's body."""
    (segment,) = (file for file in path.glob("segment-*") if body in file.read_bytes())
    with segment.open("r+b") as file:
        file.seek(file.read().index(body) + offset)
        file.write(data)


def check_rebuild(path: Path, missing: list[bytes], survivors: list[bytes], torn: bool) -> None:
    (path / "control").unlink(missing_ok=True)
    expected = (0, len(missing)) if torn else (len(missing), 0)
    report = verify(path)
    assert (report.counts.corrupt + report.counts.lost, report.counts.torn) == expected
    assert (report.counts.ready, report.corrupt) == (len(survivors), not torn)
    repair = mpqueue.repair(path, dry_run=True)
    assert (repair.lost_items, repair.torn_items) == expected
    losses: list[mpqueue.Corrupt] = []
    with mpqueue.Queue(path, on_loss=losses.append) as queue, queue.consumer() as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == survivors
        stats = queue.stats()
    assert (stats.lost_items, stats.torn_items) == expected
    assert len(losses) == stats.lost_items
    saved = b"".join(file.read_bytes() for file in (path / "corrupt").iterdir())
    assert all(body[1:] in saved for body in missing)


def check_one_loss(path: Path, index: int, part: str = "body") -> None:
    if part == "body":
        overwrite(path, BODIES[index], 0, b"h")
    else:
        overwrite(path, BODIES[index], -layout.FRAME_HEADER, bytes(layout.FRAME_HEADER))
    check_rebuild(path, [BODIES[index]], BODIES[:index] + BODIES[index + 1 :], torn=False)


@pytest.mark.each_value
@pytest.mark.parametrize("part", ["body", "header"])
@pytest.mark.parametrize("index", [0, 5, 9])
@pytest.mark.parametrize("durability", DURABILITIES)
def test_after_a_clean_close(spool: Path, durability: Any, index: int, part: str) -> None:
    with mpqueue.Queue(spool, durability=durability, segment_size=SIZE) as queue:
        queue.put_many(BODIES)
    check_one_loss(spool, index, part)


def test_after_a_flush_without_a_close(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "live", segment_size=SIZE) as queue:
        queue.put_many(BODIES)
        shutil.copytree(queue.path, spool)
    check_one_loss(spool, 5)


def test_in_a_backup_of_unsynced_items(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "live", durability="none", segment_size=SIZE) as queue:
        queue.put_many(BODIES)
        mpqueue.backup(queue.path, spool)
    mpqueue.destroy(tmp_path / "live")
    check_one_loss(spool, 5)


def test_in_the_last_dead_letter(spool: Path) -> None:
    with mpqueue.Queue(spool, segment_size=SIZE) as queue, queue.consumer() as consumer:
        queue.put_many(BODIES)
        for item in consumer.reserve_many(len(BODIES)):
            item.dead_letter("rejected")
    check_one_loss(spool / "dead", 9)


def test_after_the_claim_of_a_dead_producer(spool: Path) -> None:
    with mpqueue.Queue(spool, durability="none", segment_size=SIZE) as queue:
        queue.put(b"unfinished")
        overwrite(spool, b"unfinished", -layout.FRAME_HEADER, layout.CLAIMED.to_bytes(8, "little"))
        queue.put_many(BODIES)
    check_one_loss(spool, 5)


@pytest.mark.parametrize(("count", "index"), [(1, 0), (10, 0), (10, 5), (10, 9)])
def test_an_unflushed_batch_is_counted_and_quarantined(
    spool: Path, tmp_path: Path, count: int, index: int
) -> None:
    with mpqueue.Queue(tmp_path / "live", durability="none", segment_size=SIZE) as queue:
        queue.put_many(BODIES[:count])
        shutil.copytree(queue.path, spool)
    overwrite(spool, BODIES[index], 0, b"h")
    check_rebuild(spool, BODIES[:count], [], torn=True)


@pytest.mark.parametrize("offset", [0, -layout.FRAME_HEADER], ids=["body", "header"])
@pytest.mark.parametrize("index", [0, 5, 9])
def test_without_a_reboot_an_unflushed_batch_loses_only_its_corrupt_item(
    spool: Path, tmp_path: Path, index: int, offset: int
) -> None:
    with mpqueue.Queue(spool, durability="none", segment_size=SIZE) as queue:
        queue.put_many(BODIES)
        copy = shutil.copytree(spool, tmp_path / "copy")  # Opening a copy rebuilds `control`.
    overwrite(copy, BODIES[index], offset, bytes(-offset or 1))
    counts, repair = verify(copy).counts, mpqueue.repair(copy, dry_run=True)
    assert (counts.ready, counts.torn) == (repair.items, repair.torn_items) == (9, 0)
    assert mpqueue.repair(copy).lost_items == 1
    with mpqueue.Queue(copy) as queue, queue.consumer() as consumer:
        bodies = [item.body for item in consumer.drain(ack="on_read")]
    assert bodies == BODIES[:index] + BODIES[index + 1 :]


def test_corruption_before_a_torn_batch_does_not_deliver_part_of_it(
    spool: Path, tmp_path: Path
) -> None:
    with mpqueue.Queue(spool, durability="none", segment_size=SIZE) as queue:
        queue.put_many(BODIES[:2])
        queue.flush()
        queue.put_many(BODIES[2:])
        copy = shutil.copytree(spool, tmp_path / "copy", ignore=shutil.ignore_patterns("control"))
    for body in BODIES[1:3]:
        overwrite(copy, body, -layout.FRAME_HEADER, bytes(layout.FRAME_HEADER))
    with mpqueue.Queue(copy, on_loss=id) as queue, queue.consumer() as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == BODIES[:1]


@pytest.mark.parametrize("later", [[], [bytes(SIZE // 2)] * 2], ids=["last", "middle"])
def test_a_repair_counts_a_corrupt_item_before_a_truncation_once(
    spool: Path, later: list[bytes]
) -> None:
    with mpqueue.Queue(spool, segment_size=SIZE) as queue:
        for body in *BODIES[:2], bytes(8000), *later:
            queue.put(body)
    overwrite(spool, BODIES[1], 0, b"h")
    os.truncate(spool / layout.segment_name(1), layout.SEGMENT_FIRST + layout.PAGE)
    lost = mpqueue.repair(spool).lost_items
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put(b"new")
        delivered = sum(1 for _ in consumer.drain(ack="on_read"))
        assert queue.stats().lost_items == lost == 4 + len(later) - delivered


def test_an_unfinished_put_alone_in_its_segment_is_not_a_loss(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool, durability="none", segment_size=SIZE) as queue:
        queue.put(b"unfinished")
        copy = shutil.copytree(spool, tmp_path / "copy")  # Opening a copy rebuilds `control`.
    overwrite(copy, b"unfinished", -layout.FRAME_HEADER, layout.CLAIMED.to_bytes(8, "little"))
    overwrite(copy, b"unfinished", 0, bytes(10))
    report = verify(copy)
    with mpqueue.Queue(copy) as queue, queue.consumer() as consumer:
        queue.put(b"next")
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"next"]
        assert (queue.stats().lost_items, queue.stats().claim_gaps) == (0, 1)
    assert (report.corrupt, report.counts.lost, report.counts.gaps) == (False, 0, 1)
