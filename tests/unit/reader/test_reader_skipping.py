"""A scan that skips frames agrees with a complete scan, and reads a bounded amount of data."""

import importlib
import random
from pathlib import Path
from unittest import mock

import pytest

import mpqueue
from mpqueue._model import layout
from mpqueue.cli.commands import doctor
from mpqueue.reader import inspect, verify
from mpqueue.reader.frame import ITEM, Frame
from mpqueue.reader.segment import SegmentFile, list_segments
from mpqueue.reader.verify import verify_sample

pytestmark = pytest.mark.parametrize("rebooted", [False, True])


@pytest.fixture(autouse=True)
def small_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.import_module("mpqueue.reader.verify"), "_SAMPLE_BYTES", 40_000)
    monkeypatch.setattr(SegmentFile, "CHUNK", 2048)


@pytest.mark.exhaustive
def test_skipping_changes_no_result(tmp_path: Path, seed: int, rebooted: bool) -> None:
    rng, path = random.Random(seed), tmp_path / "queue"
    for held_share in (0, 0, 0.02, 0.2):
        with mpqueue.Queue(path, segment_size=1 << 16) as queue, queue.consumer() as consumer:
            for _ in range(20):
                sizes = rng.choices([0, 40, 700, 3000], [5, 20, 5, 1], k=rng.randrange(1, 40))
                queue.put_many([bytes(size) for size in sizes])
            for item in consumer.reserve_many(rng.randrange(1, 300), timeout=0):
                if rng.random() < held_share:
                    item.nack(3600)
                else:
                    item.ack()
        if rebooted:
            (path / "control").unlink()
        with inspect(path) as view:
            assert view.trusted != rebooted
            items = [f for f in view.scan() if f.kind == ITEM and f.unresolved(view.acks)]
            seqs = [frame.seq for frame in items]
            for start in (0, seqs[-1], seqs[-1] + 1, *rng.sample(seqs, 5)):
                found = [record.seq for record in view.items(start)]
                assert (found, view.unreadable) == ([s for s in seqs if s >= start], 0)
        report, unchecked = verify_sample(path)
        assert (report.counts.depth, report.findings) == (len(seqs), verify(path).findings)
        assert 0 < unchecked < len(seqs)


@pytest.mark.extended
def test_doctor_and_peek_skip_most_of_a_backlog(
    tmp_path: Path, rebooted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "queue"
    with mpqueue.Queue(path, segment_size=1 << 16) as queue:
        last = [queue.put_many([bytes(100)] * 100) for _ in range(80)][-1][-1]
    if rebooted:
        (path / "control").unlink()
    # Count the reads of frames, of which the two complete scans would need more than 1,200.
    reads: list[int] = []
    pread = SegmentFile._pread
    monkeypatch.setattr(
        SegmentFile, "_pread", lambda self, at, size: reads.append(at) or pread(self, at, size)
    )
    with inspect(path) as view:
        assert [record.seq for record in view.items(last)] == [last]
    (files,) = (entry for entry in doctor.examine(str(path)) if entry.topic == "files")
    assert "items were not checked" in files.text
    assert sum(offset >= layout.SEGMENT_FIRST for offset in reads) < 200

    (path / list_segments(path)[10]).unlink()
    (lost,) = (entry for entry in doctor.examine(str(path)) if entry.level == "corrupt")
    assert "the file is missing" in lost.text


@pytest.mark.extended
def test_peek_skips_held_items_and_still_counts_lost_ones(
    tmp_path: Path, rebooted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "queue"
    with mpqueue.Queue(path, segment_size=1 << 16) as queue, queue.consumer() as consumer:
        for _ in range(80):
            queue.put_many([bytes(100)] * 100, delay=3600)
        assert consumer.reserve(timeout=0) is None
    if rebooted:
        (path / "control").unlink()
    reads: list[int] = []
    pread = SegmentFile._pread
    monkeypatch.setattr(
        SegmentFile, "_pread", lambda self, at, size: reads.append(at) or pread(self, at, size)
    )
    with inspect(path) as view:
        assert view.acks.window_start > 7000
        first = next(view.items(6000))
    assert first.seq == 6000
    assert sum(offset >= layout.SEGMENT_FIRST for offset in reads) < 100

    (path / list_segments(path)[first.generation + 1]).unlink()
    with inspect(path) as view:
        found = len(list(view.items(6000)))
        assert view.unreadable == 2001 - found > 0


def test_skipped_items_are_counted_once_after_a_read_error(tmp_path: Path, rebooted: bool) -> None:
    with mpqueue.Queue(path := tmp_path / "queue", segment_size=1 << 16) as queue:
        queue.put_many([b"corrupt", b"corrupt", b"intact"], atomic=False)
    for name in list_segments(path).values():
        (path / name).write_bytes((path / name).read_bytes().replace(b"corrupt", b"CORRUPT"))
    if rebooted:
        (path / "control").unlink()
    with inspect(path) as view:
        with (
            mock.patch.object(Frame, "still_unresolved", side_effect=[1, OSError("unreadable")]),
            pytest.raises(OSError, match="unreadable"),
        ):
            list(view.items())
        assert view.unreadable == 2
