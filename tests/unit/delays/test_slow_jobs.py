"""Slow and failing jobs do not block puts, waste disk space or distort the counts."""

import contextlib
import shutil
import time
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue._core import backup
from mpqueue.reader import verify

JOBS = 64
MIB = 1 << 20
SEGMENT = 1 << 18


def _disk_bytes(spool: Path) -> int:
    return sum(file.stat().st_blocks * 512 for file in spool.iterdir())


def _start_jobs(
    q: mpqueue.Queue, c: mpqueue.Consumer, count: int = JOBS
) -> list[mpqueue.Item[bytes]]:
    """Leave one item in flight in each of `count` segments."""
    jobs = []
    for number in range(count):
        q.put(b"job %d" % number, timeout=10)
        jobs.append(c.reserve(timeout=0))
        for _ in range(5):
            q.put(bytes(q.options.segment_size // 5), timeout=10)
            c.reserve(timeout=0).ack()
    return jobs


@pytest.mark.exhaustive
@pytest.mark.parametrize("reboot", [False, True])
def test_long_jobs_do_not_fill_a_small_queue(
    open_queue: OpenQueue, spool: Path, reboot: bool
) -> None:
    bodies = [b"job %d" % number for number in range(JOBS)]
    q = open_queue(max_bytes=MIB, durability="none")
    c = q.consumer()
    jobs = _start_jobs(q, c)
    seqs = [job.seq for job in jobs]
    c.checkpoint()
    assert q.stats().disk_bytes <= _disk_bytes(spool) <= 8 * MIB
    assert not q.full()
    assert not verify(spool).corrupt
    if reboot:
        q.close()
        (spool / "control").unlink()
        q = open_queue()
        assert _disk_bytes(spool) <= 8 * MIB
        q.put(bytes(MIB // 4), timeout=0)
        c = q.consumer()
        jobs = list(c.reserve_many(JOBS, timeout=0))
    assert [(job.seq, job.body) for job in jobs] == list(zip(seqs, bodies, strict=True))
    c.ack_many(jobs)
    c.checkpoint()
    c.ack_many(_start_jobs(q, c, 1))
    assert q.stats().lost_items == 0
    assert len(list(spool.glob("segment-*"))) <= q.options.max_segments


def test_trimming_preserves_the_views_of_acked_items(open_queue: OpenQueue) -> None:
    q = open_queue(segment_size=1 << 16, max_segments=4, durability="none")
    with q.consumer(views=True) as c:
        q.put(b"x" * 20_000)
        with c.reserve() as item:
            view = item.body
        jobs = _start_jobs(q, c, 1)
        c.checkpoint()
        assert view == b"x" * 20_000
        c.ack_many(jobs)


@pytest.mark.parametrize("backlog", [0, 8])
def test_long_jobs_with_views_do_not_block_puts(
    open_queue: OpenQueue, backlog: int, on_overlayfs: bool
) -> None:
    q = open_queue(max_bytes=MIB, durability="none")
    with q.consumer(views=True) as c:
        jobs = []
        for n in range(100):
            q.put_many([b"job", bytes(100_000)], atomic=False, timeout=0)
            if n >= backlog:
                jobs.append(c.reserve())
                c.take()
                c.checkpoint()
        assert all(isinstance(job.body, memoryview) and job.body == b"job" for job in jobs)
        c.ack_many(jobs)
        c.checkpoint()
        q.put(b"view")
        kinds = {type(item.body.obj).__name__ for item in c.drain(ack="on_read")}
        assert kinds == {"bytes" if on_overlayfs else "View"}


def test_max_segments_bounds_the_segments_that_cannot_be_trimmed(
    open_queue: OpenQueue, spool: Path, tmp_path: Path
) -> None:
    q = open_queue(segment_size=SEGMENT, max_segments=8, durability="none")
    jobs, links = [], tmp_path / "links"
    links.mkdir()
    with q.consumer(views=True) as c:
        with contextlib.suppress(mpqueue.Full):
            for _ in range(20):
                q.put_many([b"job", bytes(SEGMENT * 2 // 3)], atomic=False, timeout=0)
                for file in spool.glob("segment-*"):
                    with contextlib.suppress(FileExistsError):
                        (links / file.name).hardlink_to(file)
                jobs.append(c.reserve())
                c.take()
                c.checkpoint()
        assert q.full()
        assert len(list(spool.glob("segment-*"))) <= 8
    untrimmed = _disk_bytes(spool)
    jobs.clear()
    shutil.rmtree(links)
    with q.consumer() as c:
        c.checkpoint()
        assert not q.full()
        assert _disk_bytes(spool) < untrimmed - 2 * SEGMENT


def test_a_segment_is_trimmed_when_its_hard_link_is_gone(
    open_queue: OpenQueue, spool: Path, tmp_path: Path
) -> None:
    q = open_queue(segment_size=SEGMENT, max_segments=5, durability="none")
    with q.consumer() as c:
        jobs = _start_jobs(q, c, 1)
        first = min(spool.glob("segment-*"))
        (tmp_path / "link").hardlink_to(first)
        jobs += _start_jobs(q, c, 2)
        c.checkpoint()
        assert first.stat().st_blocks * 512 >= SEGMENT
        (tmp_path / "link").unlink()
        c.checkpoint()
        assert first.stat().st_blocks * 512 < SEGMENT / 2
        c.ack_many(jobs)


def test_copies_of_trimmed_segments_keep_or_regain_their_holes(
    open_queue: OpenQueue, spool: Path, tmp_path: Path
) -> None:
    q = open_queue(segment_size=SEGMENT, max_segments=4, durability="none")
    with q.consumer() as c:
        jobs = _start_jobs(q, c, 8)
        c.checkpoint()
        result = mpqueue.backup(spool, tmp_path / "backup")
        assert result.disk_bytes <= _disk_bytes(tmp_path / "backup") <= _disk_bytes(spool)
        c.ack_many(jobs)
    filled = shutil.copytree(tmp_path / "backup", tmp_path / "filled")
    for path in (tmp_path / "backup", filled):
        assert not verify(path).corrupt
        with mpqueue.Queue(path) as copy, copy.consumer() as c:
            c.checkpoint()
            assert min(path.glob("segment-*")).stat().st_blocks * 512 < SEGMENT / 2
            bodies = [item.body for item in c.drain(ack="on_read")]
            assert bodies == [b"job %d" % number for number in range(8)]
        mpqueue.destroy(path)


def test_a_backup_starts_again_if_a_segment_is_trimmed_before_it_is_locked(
    open_queue: OpenQueue, spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    q = open_queue(segment_size=1 << 16, max_segments=4, durability="none")
    lock_segments = backup._Snapshot.lock_segments
    jobs: list[mpqueue.Item[bytes]] = []

    def consume_first(snapshot: backup._Snapshot) -> bool:
        if not jobs:
            c.ack_many(c.reserve_many(2))
            jobs.extend(_start_jobs(q, c, 2))
            c.checkpoint()
        return lock_segments(snapshot)

    with q.consumer() as c:
        q.put_many([b"acked during the backup"] * 2)
        monkeypatch.setattr(backup._Snapshot, "lock_segments", consume_first)
        mpqueue.backup(spool, tmp_path / "copy")
        c.ack_many(jobs)
    with mpqueue.Queue(tmp_path / "copy") as copy, copy.consumer() as c:
        items = c.reserve_many(100, timeout=0)
        assert [item.body for item in items if item.body.startswith(b"job")] == [b"job 0", b"job 1"]
        c.ack_many(items)
        assert (copy.stats().depth, copy.stats().lost_items) == (0, 0)


def test_other_handles_count_an_expired_lease_as_ready(open_queue: OpenQueue) -> None:
    q, other = open_queue(lease_timeout=0.02, durability="none"), open_queue()
    q.put(b"job")
    with q.consumer() as c:
        job = c.reserve()
        while other.empty():
            time.sleep(0.005)
        assert (other.stats().ready_items, other.stats().reserved_items) == (1, 0)
        job.ack()
        assert other.empty()


def test_an_item_without_a_dead_letter_is_not_ready_and_can_be_purged(
    open_queue: OpenQueue, spool: Path
) -> None:
    q, other = open_queue(max_attempts=1), open_queue()
    (spool / "dead").write_bytes(b"in the way")
    q.put(b"failing")
    with q.consumer() as c:
        c.reserve().nack()
        assert c.reserve(timeout=0) is None
        assert (q.qsize(), other.qsize(), other.stats().delayed_items) == (0, 0, 1)
        assert q.purge() == 1
        assert (other.stats().depth, other.stats().delayed_items) == (0, 0)
