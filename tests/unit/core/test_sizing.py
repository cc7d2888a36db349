"""`max_bytes` alone sizes a queue, and the queue reports the limit that it reaches first."""

import os
from pathlib import Path

import pytest

import mpqueue
from instruments import exhaustive
from mpqueue import _native
from mpqueue._model import sizing
from mpqueue.reader.stats import read_stats

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30


def _fill(q: mpqueue.Queue, *sizes: int) -> mpqueue.Full:
    with pytest.raises(mpqueue.Full) as full:
        while True:
            for size in sizes:
                q.put_nowait(bytes(size))
    return full.value


@pytest.mark.extended
@pytest.mark.parametrize("sizes", [(1000,), (17_000, 50_000), *exhaustive((25_000,), (50_000,))])
def test_max_bytes_is_reached_before_max_segments(spool: Path, sizes: tuple[int, ...]) -> None:
    with mpqueue.Queue(spool, max_bytes=MIB, segment_size=64 * KIB, durability="none") as q:
        assert _fill(q, *sizes).reason == "bytes"
        q.set_options(max_bytes=4 * MIB)
        assert _fill(q, *sizes).reason == "bytes"


def test_a_small_queue_takes_little_disk_space(spool: Path) -> None:
    with mpqueue.Queue(spool, max_bytes=MIB, durability="none") as q, q.consumer() as c:
        q.put(b"slow")
        with c.reserve():
            for _ in range(200):
                q.put(bytes(100_000), timeout=10)
                c.take()
            q.put_many([bytes(100_000)] * 10, atomic=False)
            assert sum(file.stat().st_blocks * 512 for file in spool.iterdir()) <= 8 * MIB


@pytest.mark.parametrize(
    ("max_bytes", "size", "count"),
    [
        (MIB, 512 * KIB, 10),
        (16 * MIB, 8 * MIB, 10),
        (GIB, 16 * MIB, 196),
        (100 * GIB, 64 * MIB, 4805),
    ],
)
def test_documented_sizes(spool: Path, max_bytes: int, size: int, count: int) -> None:
    with mpqueue.Queue(spool, max_bytes=max_bytes) as q:
        assert (q.options.segment_size, q.options.max_segments) == (size, count)
        assert q.stats().capacity_bytes == q._stats()["free_bytes"] == max_bytes


def test_derived_options_hold_max_bytes() -> None:
    for bits in range(6, 43):
        for given in ({}, {"max_segments": 8192}, {"segment_size": GIB}):
            sizing.check(sizing.for_creation({"max_bytes": (1 << bits) + 1, **given}))
    assert sizing.for_creation({"max_bytes": GIB, "max_segments": 16})["segment_size"] == 256 * MIB


def test_contradictory_limits_are_rejected(spool: Path) -> None:
    with pytest.raises(ValueError, match=r"hold only 147456 bytes; .* set max_segments to 67"):
        mpqueue.Queue(spool, max_bytes=MIB, segment_size=64 * KIB, max_segments=4)
    assert not spool.exists()
    with mpqueue.Queue(spool, max_bytes=MIB, segment_size=64 * KIB) as q:
        before = q.options
        for changes in ({"max_segments": 4}, {"max_bytes": GIB}):
            with pytest.raises(ValueError, match="hold only"):
                q.set_options(retain=1, **changes)
        assert q.options == before


@pytest.mark.parametrize(("name", "value", "most"), [("max_item", 2 * MIB, MIB - 48)])
def test_a_limit_that_max_bytes_cannot_hold_is_rejected(
    spool: Path, name: str, value: int, most: int
) -> None:
    message = f"set {name} to at most {most},"
    with pytest.raises(ValueError, match=message):
        mpqueue.Queue(spool, max_bytes=MIB, **{name: value})
    with mpqueue.Queue(spool, max_bytes=MIB) as q:
        with pytest.raises(ValueError, match=message):
            q.set_options(**{name: most + 1})
        q.set_options(**{name: most})
        with pytest.raises(ValueError, match=f"{name} is {most}, but"):
            q.set_options(max_bytes=MIB - 1)
        q.put_nowait(bytes(MIB - 48))


def test_an_existing_queue_with_contradictory_limits_still_works(spool: Path) -> None:
    options = {"max_bytes": MIB, "segment_size": 64 * KIB, "max_segments": 4}
    _native.Queue(os.fsencode(spool), options=options).close()
    with mpqueue.Queue(spool, **options) as q:
        q.set_options(durability="none")
        assert q.stats().capacity_bytes == 3 * 48 * KIB
        q.set_options(max_bytes=MIB)
        assert _fill(q, 1000).reason == "bytes"


@pytest.mark.each_value
@pytest.mark.parametrize("size", [0, 1000, 30_000])
@pytest.mark.parametrize("limit", [{"capacity": 5}, {"max_bytes": 100_000}, {"max_segments": 4}])
def test_full_is_exact_for_items_of_one_size(spool: Path, limit: dict[str, int], size: int) -> None:
    with mpqueue.Queue(spool, segment_size=64 * KIB, durability="none", **limit) as q:
        while not q.full():
            q.put_nowait(bytes(size))
            if len(q) % 500 in (1, 2, 3):
                with mpqueue.inspect(spool) as view:
                    assert read_stats(view).free_bytes == q.stats().free_bytes
        with pytest.raises(mpqueue.Full):
            q.put_nowait(bytes(size))
        q.purge()
        assert not q.full()
