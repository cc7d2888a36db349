"""`disk_bytes` equals the size of the queue's files, even after a producer is killed.

A producer that dies while preparing a segment can leave the file under its temporary name, its
final name or both. The tests create such files in an open queue and compare Queue.stats() and the
read-only reader with the directory.
"""

import os
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.reader import inspect
from mpqueue.reader.stats import read_stats

SEGMENT = 1 << 20


def _on_disk(spool: Path) -> int:
    """Return the total size of the files, counting hard links once."""
    files = {entry.stat().st_ino: entry.stat().st_size for entry in os.scandir(spool)}
    return sum(files.values())


def _assert_disk_bytes_match(q: mpqueue.Queue, spool: Path) -> None:
    with inspect(spool) as view:
        reader_stats = read_stats(view)
    assert reader_stats is not None
    assert q.stats().disk_bytes == reader_stats.disk_bytes == _on_disk(spool)


@pytest.mark.parametrize("names", [["preparing"], ["segment"], ["preparing", "segment"]])
def test_segment_left_by_a_killed_producer_is_counted(
    open_queue: OpenQueue, spool: Path, names: list[str]
) -> None:
    q = open_queue(segment_size=SEGMENT, durability="none")
    q.put(b"x")
    _assert_disk_bytes_match(q, spool)
    before = q.stats().disk_bytes
    left = {"preparing": spool / "preparing-17-0", "segment": spool / "segment-000000000009"}
    left[names[0]].write_bytes(bytes(SEGMENT))
    for name in names[1:]:
        left[name].hardlink_to(left[names[0]])
    assert q.stats().disk_bytes == before + SEGMENT
    _assert_disk_bytes_match(q, spool)


def test_quarantined_and_unrelated_files_are_not_counted(
    open_queue: OpenQueue, spool: Path
) -> None:
    q = open_queue(durability="none")
    before = q.stats().disk_bytes
    (spool / "notes.txt").write_bytes(b"mine")
    (spool / "corrupt").mkdir()
    (spool / "corrupt" / "saved").write_bytes(b"bytes")
    (spool / "segment-000000000009").mkdir()
    with inspect(spool) as view:
        reader_stats = read_stats(view)
    assert reader_stats is not None
    assert q.stats().disk_bytes == reader_stats.disk_bytes == before


def test_leftover_file_is_removed_when_the_next_segment_is_prepared(
    open_queue: OpenQueue, spool: Path
) -> None:
    """The cleanup must not require reopening the queue."""
    q = open_queue(segment_size=SEGMENT, durability="none")
    left = spool / "preparing-17-0"
    left.write_bytes(bytes(SEGMENT))
    for _ in range(SEGMENT // 1000):
        q.put(bytes(1000))
    assert not left.exists()
    _assert_disk_bytes_match(q, spool)
