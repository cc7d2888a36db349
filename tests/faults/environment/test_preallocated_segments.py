"""Corruption of an empty, preallocated segment neither blocks puts nor loses items.

The tests truncate, overwrite or replace the segment before its first use, with the queue either
closed or open. `verify` must report only a warning.
"""

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue.reader import verify

pytestmark = pytest.mark.extended

SEGMENT = 1 << 16
BODY = b"x" * 1000


def _cut(length: int) -> Callable[[Path], None]:
    return lambda path: os.truncate(path, length)


def _overwrite(start: int, length: int) -> Callable[[Path], None]:
    def fault(path: Path) -> None:
        with open(path, "r+b") as file:
            file.seek(start)
            file.write(b"\xa5" * length)

    return fault


def _lengthen(path: Path) -> None:
    with open(path, "ab") as file:
        file.write(bytes(4096))


def _directory(path: Path) -> None:
    path.unlink()
    path.mkdir()
    (path / "somebody's").write_bytes(b"file")


def _dangling(path: Path) -> None:
    path.unlink()
    path.symlink_to("nowhere/at all")


def _pipe(path: Path) -> None:
    path.unlink()
    os.mkfifo(path)


def _copy_first_segment(path: Path) -> None:
    shutil.copy(path.with_name("segment-000000000001"), path)


FAULTS: dict[str, Callable[[Path], None]] = {
    "empty": _cut(0),
    "short": _cut(8192),
    "half": _cut(SEGMENT // 2),
    "headers": _overwrite(0, 8192),
    "all": _overwrite(0, SEGMENT),
    "longer": _lengthen,
    "directory": _directory,
    "symlink": _dangling,
    "pipe": _pipe,
    "another": _copy_first_segment,
}
FLUSHED = [("short", "group"), ("directory", "group")]


def _fill_half(path: Path, durability: Any) -> tuple[mpqueue.Queue, Path, int]:
    """Put items until segment 2 is preallocated. Return the queue, that path and the item count."""
    q = mpqueue.Queue(path, segment_size=SEGMENT, max_segments=8, durability=durability)
    preallocated, count = path / "segment-000000000002", 0
    while not preallocated.exists():
        q.put(BODY)
        count += 1
    return q, preallocated, count


def _drain(q: mpqueue.Queue, lost: int = 0) -> int:
    """Drain the queue, assert that `lost` items were lost, and return the number delivered."""
    count = 0
    with q.consumer() as consumer:
        while (item := consumer.reserve(0)) is not None:
            assert item.body == BODY
            item.ack()
            count += 1
        consumer.checkpoint()
        stats = q.stats()
        assert (stats.lost_items, stats.lost_segments, stats.depth) == (lost, int(lost > 0), 0)
    return count


def _assert_warning(path: Path, name: str) -> None:
    """Assert that `verify` reports only warnings for the named file."""
    findings = [finding for finding in verify(path).findings if finding.file == name]
    assert {finding.severity for finding in findings} == {"warning"}
    assert "contains no items" in findings[0].message
    shown = run_cli("verify", path, text=True)
    assert shown.returncode == 0, shown.stderr
    assert f"warning: {name}: " in shown.stdout
    assert "intact, with warnings" in shown.stdout


@pytest.mark.parametrize(
    ("fault", "durability"), [*((fault, "none") for fault in FAULTS), *FLUSHED]
)
def test_open_recreates_a_corrupt_preallocated_segment(
    tmp_path: Path, fault: str, durability: str
) -> None:
    path = tmp_path / "spool"
    q, preallocated, count = _fill_half(path, durability)
    q.close()
    FAULTS[fault](preallocated)
    _assert_warning(path, preallocated.name)
    with mpqueue.Queue(path) as q:
        for _ in range(100):
            q.put(BODY, timeout=5)
        assert not verify(path).corrupt
        assert _drain(q) == count + 100
        q.put(BODY, timeout=5)
    kept = sorted((path / "corrupt").iterdir()) if (path / "corrupt").exists() else []
    assert len(kept) == (0 if fault == "empty" else 1)
    if fault == "directory":
        assert (kept[0] / "somebody's").read_bytes() == b"file"
    mpqueue.destroy(path)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("fault", "durability"), [*((fault, "none") for fault in FAULTS), *FLUSHED]
)
def test_running_producers_skip_a_corrupt_preallocated_segment(
    tmp_path: Path, fault: str, durability: str
) -> None:
    path = tmp_path / "spool"
    q, preallocated, count = _fill_half(path, durability)
    FAULTS[fault](preallocated)
    _assert_warning(path, preallocated.name)
    with mpqueue.Queue(path) as second:
        for _ in range(60):
            second.put(BODY, timeout=5)
            q.put(BODY, timeout=5)
        assert not verify(path).corrupt
        assert _drain(second) == count + 120
        for _ in range(10):  # The skipped segment must be reclaimed and never reused.
            for _ in range(60):
                q.put(BODY, timeout=5)
            assert _drain(second) == 60
        assert not os.path.lexists(preallocated)
    q.close()
    mpqueue.destroy(path)


@pytest.mark.parametrize("fault", ["empty", "short", "directory"])
def test_rebuild_after_a_skipped_segment_finds_every_item(tmp_path: Path, fault: str) -> None:
    path = tmp_path / "spool"
    q, preallocated, count = _fill_half(path, "group")
    FAULTS[fault](preallocated)
    for _ in range(100):
        q.put(BODY, timeout=5)
    q.close()
    (path / "control").unlink()
    assert not verify(path).corrupt
    with mpqueue.Queue(path) as q:
        assert _drain(q) == count + 100
    mpqueue.destroy(path)


def test_large_item_skips_a_small_segment_and_an_invalid_one(tmp_path: Path) -> None:
    """A single claim skips segment 2, which is too small, and finds a directory at segment 3."""
    path = tmp_path / "spool"
    q, _, count = _fill_half(path, "none")
    third = path / "segment-000000000003"
    third.mkdir()
    q.put(b"L" * 100_000, timeout=5)
    q.put(BODY, timeout=5)
    bodies = []
    with q.consumer() as consumer:
        while (item := consumer.reserve(0)) is not None:
            bodies.append(item.body)
            item.ack()
    assert bodies == [BODY] * count + [b"L" * 100_000, BODY]
    assert q.stats().lost_items == 0
    q.close()
    mpqueue.destroy(path)


def test_replacing_the_active_segment_with_a_directory_loses_only_its_items(tmp_path: Path) -> None:
    """Neither opening nor verifying the queue may raise IsADirectoryError."""
    path = tmp_path / "spool"
    q, preallocated, count = _fill_half(path, "group")
    for _ in range(60):
        q.put(BODY, timeout=5)
    q.close()
    _directory(preallocated)
    report = verify(path)
    assert report.corrupt
    assert report.counts.lost + report.counts.ready == count + 60
    losses: list[int] = []
    with mpqueue.Queue(path) as q:
        with q.consumer(on_loss=lambda loss: losses.append(loss.lost_items)) as consumer:
            got = 0
            while (item := consumer.reserve(0)) is not None:
                item.ack()
                got += 1
            consumer.checkpoint()
        assert got == report.counts.ready
        assert losses == [report.counts.lost]
        for _ in range(100):
            q.put(BODY, timeout=5)
        assert _drain(q, lost=report.counts.lost) == 100
        assert not os.path.lexists(preallocated)
    mpqueue.destroy(path)
