"""A StoreQueue can be opened and drained on a full disk, and accepts puts again afterwards."""

import contextlib
import os
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import forked
import mpqueue
from mpqueue.stores import LmdbStore, RocksdbStore, SqliteStore, StoreQueue
from rig import small_ext4, tmpfs

MIB = 1 << 20
SIZES = {SqliteStore: 18 * MIB, LmdbStore: 10 * MIB, RocksdbStore: 80 * MIB}
BODY = random.Random(0).randbytes(50_000)

pytestmark = [pytest.mark.parametrize("kind", SIZES), pytest.mark.extended]


@pytest.fixture(params=["tmpfs", pytest.param("ext4", marks=pytest.mark.exhaustive)])
def disk(request: pytest.FixtureRequest, tmp_path: Path, kind: Any) -> Iterator[Path]:
    """Mount a small filesystem for this test."""
    if request.param == "ext4":
        mounted = small_ext4(tmp_path, 2 * SIZES[kind])
    else:
        mounted = tmpfs(tmp_path / "small", SIZES[kind])
    with mounted as path:
        yield path


@contextlib.contextmanager
def opened(kind: Any, disk: Path) -> Iterator[StoreQueue]:
    with contextlib.closing(kind(disk / "store")) as store, StoreQueue(store, max_attempts=2) as q:
        yield q


def fill(disk: Path) -> None:
    with open(disk / "filler", "ab", buffering=0) as file:
        for piece in (MIB, 4096):
            with contextlib.suppress(OSError):
                while True:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, piece)


def put_until_refused(q: StoreQueue) -> None:
    for body in (BODY, BODY[:4000]):
        with pytest.raises(mpqueue.NoSpace, match="the disk is full"):
            while True:
                q.put(body)


def drain(q: StoreQueue) -> None:
    """Ack every item except the first, which fails until it becomes a dead letter."""
    depth, acked = len(q), 0
    with q.consumer() as c:
        while item := c.reserve(0):
            if item.seq == 1:
                item.nack()
            else:
                assert BODY.startswith(item.body)
                item.ack()
                acked += 1
    assert (acked, len(q), len(q.dead)) == (depth - 1, 0, 1)


@pytest.mark.each_value
@pytest.mark.parametrize("empty", [drain, StoreQueue.purge])
def test_a_disk_that_the_queue_filled(kind: Any, disk: Path, empty: Any) -> None:
    with opened(kind, disk) as q:
        assert not q.full()
        put_until_refused(q)
        empty(q)
        assert not q.full()
        q.put_many([BODY] * 10)


@pytest.mark.each_value
@pytest.mark.parametrize("crash", [False, True])
def test_a_disk_that_another_program_filled(kind: Any, disk: Path, crash: bool) -> None:
    if kind is RocksdbStore:
        pytest.importorskip("rocksdict")
    script = f"""
import os, random, sys
from mpqueue import stores
store = stores.{kind.__name__}(sys.argv[1])
q = stores.StoreQueue(store)
q.put_many([random.Random(0).randbytes({len(BODY)})] * 60)
if {crash}:
    os._exit(0)
q.close()
store.close()
"""
    forked.run([sys.executable, "-P", "-c", script, disk / "store"], check=True, timeout=60)
    fill(disk)
    with opened(kind, disk) as q:
        assert len(q) == 60
        put_until_refused(q)
        assert q.full()
        fill(disk)
        drain(q)
        (disk / "filler").unlink()
        assert not q.full()
        q.put(BODY)


def test_a_delayed_item_does_not_prevent_the_reuse_of_space(kind: Any, disk: Path) -> None:
    with opened(kind, disk) as q, q.consumer() as c:
        q.put(BODY, delay=3600)
        put_until_refused(q)
        while c.take(0):
            pass
        q.put_many([BODY] * 10)


def test_a_redrive_leaves_space_for_acks(kind: Any, tmp_path: Path) -> None:
    size = SIZES[kind] * (2 if kind is RocksdbStore else 1)
    with tmpfs(tmp_path / "small", size) as disk, opened(kind, disk) as q, q.consumer() as c:
        total = 0
        with pytest.raises(mpqueue.NoSpace):
            while True:
                q.put(BODY)
                total += 1
                c.reserve().dead_letter()
        with contextlib.suppress(mpqueue.NoSpace):
            q.dead.redrive()
        redriven = sum(1 for _ in c.drain(ack="on_read"))
        with q.dead.queue.consumer() as letters:
            assert 0 < redriven == total - sum(1 for _ in letters.drain(ack="on_read"))
        q.put(BODY)


@pytest.mark.parametrize("pages", [0, 1, 2, 3, 6])
def test_creating_a_store_on_a_full_disk(kind: Any, disk: Path, pages: int) -> None:
    if kind is RocksdbStore:
        pytest.importorskip("rocksdict")
    # Use a child process, because a write to an unallocated page of a mapping raises SIGBUS.
    script = f"""
import sys
from mpqueue import NoSpace, stores
try:
    stores.StoreQueue(stores.{kind.__name__}(sys.argv[1])).put(b"job")
except NoSpace:
    sys.exit(74)
"""
    fill(disk)
    os.truncate(filler := disk / "filler", filler.stat().st_size - pages * 4096)
    child = forked.run([sys.executable, "-P", "-c", script, disk / "store"], timeout=60)
    assert child.returncode == 74
    filler.unlink()
    with opened(kind, disk) as q:
        q.put(BODY)
        assert len(q) == 1


def test_a_sparse_copy_can_be_drained(kind: Any, disk: Path) -> None:
    with opened(kind, disk) as q:
        q.put_many([BODY] * 20)
    (headroom,) = disk.rglob("*mpqueue-headroom")
    for size in (0, headroom.stat().st_size):  # This has the same effect as `rsync --sparse`.
        os.truncate(headroom, size)
    kind(disk / "store").close()
    fill(disk)
    with opened(kind, disk) as q:
        drain(q)
