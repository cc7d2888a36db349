"""Data that has left the page cache is read in bulk, not with one disk read for each page."""

import contextlib
import os
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue

SEGMENT = 4 << 20
PAGE = 4096


@contextlib.contextmanager
def reads_in_bulk(path: Path, size: int) -> Iterator[None]:
    """Evict a closed queue from the page cache, and check how the block accesses `size` bytes."""
    for name in filter(Path.is_file, path.iterdir()):
        with name.open("rb") as file:
            os.fsync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_majflt
    yield
    faults = resource.getrusage(resource.RUSAGE_THREAD).ru_majflt - before
    assert faults < size // PAGE // 3


def fill(path: Path, size: int, batch: list[bytes], **options: object) -> None:
    with mpqueue.Queue(path, segment_size=SEGMENT, **options) as q:
        for _ in range(size // sum(map(len, batch))):
            q.put_many(batch)


def drain(path: Path) -> None:
    with mpqueue.Queue(path) as q, q.consumer() as consumer:
        for item in consumer.drain():
            item.ack()


@pytest.mark.extended
@pytest.mark.parametrize("durability", ["group", "none"])
@pytest.mark.parametrize("count", [1, 25])
def test_a_producer_prefetches_a_reused_segment(
    tmp_path: Path, durability: str, count: int
) -> None:
    path, body = tmp_path / "queue", bytes(60_000)
    fill(path, 3 * SEGMENT, [body] * 23, durability=durability)
    drain(path)
    with reads_in_bulk(path, 3_000_000):
        fill(path, 3_000_000, [body] * count)


@pytest.mark.extended
@pytest.mark.parametrize("operation", [drain, mpqueue.repair])
@pytest.mark.parametrize("body_size", [1000, 1_000_000])
def test_readers_prefetch_items(tmp_path: Path, operation, body_size: int) -> None:
    path = tmp_path / "queue"
    fill(path, SEGMENT, [bytes(body_size)] * (1_000_000 // body_size))
    with reads_in_bulk(path, SEGMENT):
        operation(path)


def test_prefetching_does_not_make_a_new_segment_look_used(tmp_path: Path) -> None:
    """Other producers recognize a new file, whose flushes they extend, by the hole at its end."""
    with mpqueue.Queue(tmp_path / "queue") as q:
        q.put(b"x")
        (segment,) = Path(q.path).glob("segment-*")
        size = segment.stat().st_size
        # Compare with an untouched file, because some filesystems report no holes.
        with segment.open("rb", 0) as used, (tmp_path / "new").open("wb", 0) as new:
            os.posix_fallocate(new.fileno(), 0, size)
            assert used.seek(size - PAGE, os.SEEK_HOLE) == new.seek(size - PAGE, os.SEEK_HOLE)
