"""A handle holds neither memory for the backlog nor the disk space of reclaimed segments."""

import os
from pathlib import Path

import pytest

import mpqueue
from rig import run, tmpfs

MIB = 1 << 20


@pytest.mark.exhaustive
def test_resident_size_does_not_grow_with_the_backlog(spool: Path) -> None:
    (growth,) = run(
        """
        def peak():
            with open("/proc/self/status") as file:
                return int(file.read().split("VmHWM:")[1].split()[0]) << 10
        with mpqueue.Queue(args[0], durability="none") as q:
            before = peak()
            for _ in range(1300):
                q.put(bytes(100_000))
        send(peak() - before)  # The flush in close() also visits every page.
        mpqueue.destroy(args[0])
        """,
        spool,
    )
    assert int(growth) < 72 * MIB


def test_an_idle_producer_does_not_hold_reclaimed_space(tmp_path: Path) -> None:
    with (
        tmpfs(tmp_path / "disk", 32 * MIB) as disk,
        mpqueue.Queue(disk / "q", segment_size=MIB) as idle,
        mpqueue.Queue(disk / "q") as other,
    ):
        idle.put_many([bytes(100_000)] * 200, atomic=False)
        assert other.purge() == 200
        usage = os.statvfs(disk)
        assert (usage.f_blocks - usage.f_bfree) * usage.f_frsize < other.stats().disk_bytes + MIB
        idle.put(b"still works")
        assert other.get() == b"still works"
        other.task_done()


def test_views_and_hard_links_keep_the_contents_of_a_deleted_segment(
    spool: Path, tmp_path: Path
) -> None:
    body = b"x" * 40_000
    with (
        mpqueue.Queue(spool, segment_size=1 << 16, keep_segments=0) as q,
        q.consumer(views=True) as c,
    ):
        for _ in range(4):
            q.put(body)
        os.link(spool / "segment-000000000002", tmp_path / "link")
        with c.reserve() as item:
            view = item.body
        q.purge()
        assert not list(spool.glob("segment-00000000000[12]"))
        assert view == body
        assert body in (tmp_path / "link").read_bytes()
