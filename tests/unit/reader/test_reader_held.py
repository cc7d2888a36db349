"""Check that mpqueue.reader and the C core agree about held items."""

import random
import shutil
import time
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue._model import layout
from mpqueue.reader import QueueRecord, inspect, verify
from mpqueue.reader.segment import SegmentFile, list_segments
from mpqueue.reader.stats import read_floor, read_segments, read_stats
from reader_image import Image, entry, flip, headers_entry

SMALL: dict[str, Any] = {"segment_size": 1 << 16, "durability": "none", "keep_segments": 1}
HOUR = 3600.0
# The consumer's background thread changes these values when it reclaims a segment.
BACKGROUND = {
    *("segments", "kept_segments", "segments_removed", "disk_bytes", "free_bytes"),
    *("cursor_writes", "unsynced_items", "unsynced_bytes", "sync_duration_seconds"),
}


def records(path: Path) -> dict[bytes, QueueRecord]:
    with inspect(path) as view:
        found = list(view.items())
        assert view.unreadable == 0
    return {record.body[:8]: record for record in found}


def is_delayed(record: QueueRecord) -> bool:
    return (record.due_at or 0) > time.time()


def assert_agreement(queue: mpqueue.Queue[bytes], ready: set[bytes], delayed: set[bytes]) -> None:
    path = Path(queue.path)
    found = records(path)
    assert {name for name, record in found.items() if not is_delayed(record)} == ready
    assert {name for name, record in found.items() if is_delayed(record)} == delayed
    core = queue.stats()
    with inspect(path) as view:
        read = read_stats(view)
        assert read is not None
        assert read_floor(view) == core.floor
        assert (
            core.consumer_attached or len(read_segments(view)) == core.segments + core.kept_segments
        )
    assert (core.depth, core.delayed_items, core.lost_items) == (len(found), len(delayed), 0)
    ignored = {"oldest_ready_age_seconds", *(BACKGROUND if core.consumer_attached else ())}
    assert {name: value for name, value in vars(read).items() if name not in ignored} == {
        name: value for name, value in vars(core).items() if name not in ignored
    }
    ages = (core, read, queue.stats())
    assert sorted(ages, key=lambda stats: stats.oldest_ready_age_seconds) == list(ages)
    report = verify(path)
    assert [finding for finding in report.findings if finding.severity != "note"] == []
    assert (report.counts.depth, report.counts.backlog_bytes) == (core.depth, core.backlog_bytes)


@pytest.mark.exhaustive
def test_reader_and_core_agree_after_random_holds_retries_and_rebuilds(
    spool: Path, seed: int
) -> None:
    rng = random.Random(seed)
    ready: set[bytes] = set()  # This includes the items in flight.
    delayed: set[bytes] = set()
    most_held = 0
    for _ in range(5):
        before = records(spool) if spool.exists() else {}
        with mpqueue.Queue(spool, **SMALL, max_segments=1000, max_attempts=None) as queue:
            assert records(spool) == before
            assert_agreement(queue, ready, delayed)
            with queue.consumer() as consumer:
                attempts = {name: record.attempts for name, record in before.items()}
                in_flight: list[mpqueue.Item[bytes]] = []
                for step in range(200):
                    choice = rng.random()
                    if choice < 0.35:
                        name, delay = rng.randbytes(8), rng.choice([HOUR] + 15 * [0.0])
                        body = name + bytes(rng.choice([0, 100, 9000, 30_000]))
                        queue.put(body, delay=delay, headers=rng.choice([{}, {"a": "b"}]))
                        (delayed if delay else ready).add(name)
                    elif choice < 0.6:
                        for item in consumer.reserve_many(rng.randint(1, 5), timeout=0):
                            name = bytes(item.body[:8])
                            attempts[name] = attempts.get(name, 0) + 1
                            assert item.attempts == attempts[name]
                            in_flight.append(item)
                    elif in_flight:  # Prefer recent items, so that old ones become held.
                        item = in_flight.pop(rng.choice([-1, -1, rng.randrange(len(in_flight))]))
                        name = bytes(item.body[:8])
                        if choice < 0.67:
                            item.nack(0)
                            continue
                        ready.remove(name)
                        if choice < 0.7:
                            item.nack(HOUR)
                            delayed.add(name)
                        else:
                            item.ack()
                    if step % 50 == 49:
                        assert_agreement(queue, ready, delayed)
                        for name, record in records(spool).items():
                            assert record.attempts == attempts.get(name, 0)
            assert_agreement(queue, ready, delayed)
        with inspect(spool) as view:
            most_held = max(most_held, view.acks.held_items or 0)
        if rng.random() < 0.6:
            (spool / "control").unlink()
            assert records(spool).keys() == ready | delayed
            assert not verify(spool).corrupt
    assert most_held


@pytest.fixture
def held(spool: Path) -> list[QueueRecord]:
    """Create a queue with two held items in each of two detached segments, and one ready item."""
    options = {**SMALL, "keep_segments": 0}  # Otherwise, timing decides which files remain.
    with mpqueue.Queue(spool, **options) as queue, queue.consumer() as consumer:
        in_flight = []
        for number in range(57):
            queue.put(b"%08d" % number + bytes(9000))
            in_flight.append(consumer.reserve(0))
            if number not in (1, 3, 26, 28):
                in_flight.pop().ack()
        queue.put(b"the last")
    found = list(records(spool).values())
    assert [record.generation for record in found[:4]] == [1, 1, 6, 6]
    assert not {2, 3, 4, 5} & list_segments(spool).keys()
    return found


def drain(path: Path) -> tuple[list[int], int]:
    """Return the sequence numbers that a consumer receives, and the number of lost items."""
    with mpqueue.Queue(path) as queue, queue.consumer(on_loss=lambda _: None) as consumer:
        seqs = [item.seq for item in consumer.drain(ack="on_read")]
        assert len(queue) == 0
        return seqs, queue.stats().lost_items


@pytest.mark.each_value
@pytest.mark.parametrize("then", ["open", "reboot", "repair"])
@pytest.mark.parametrize("target", ["file", "header", "mark", "body"])
def test_destroyed_held_items_are_lost(
    spool: Path, held: list[QueueRecord], target: str, then: str
) -> None:
    victim, survivors = held[1], held[2:] if target == "file" else [held[0], *held[2:]]
    segment = spool / layout.segment_name(victim.generation)
    if target == "file":
        segment.unlink()
    else:
        with segment.open("r+b") as file:
            file.seek(victim.offset + {"mark": 0, "header": 8, "body": 100}[target])
            file.write(b"\xff" * 8)
    if then == "reboot":
        (spool / "control").unlink()
    seqs, lost = [record.seq for record in survivors], len(held) - len(survivors)
    with inspect(spool) as view:
        assert ([record.seq for record in view.items()], view.unreadable) == (seqs, lost)
    report = verify(spool)
    assert (report.counts.lost + report.counts.corrupt, report.counts.depth) == (lost, len(held))
    (error,) = (finding for finding in report.findings if finding.severity == "error")
    assert f"{lost} lost" in error.message
    if then == "repair":
        for repair in (mpqueue.repair(spool, dry_run=True), mpqueue.repair(spool)):
            assert (repair.items, repair.lost_items) == (len(seqs), lost)
        assert not verify(spool).corrupt
    assert drain(spool) == (seqs, lost)
    assert not verify(spool).corrupt


@pytest.mark.parametrize("names", ["cursor control", "cursor inode", "meta", "meta cursor control"])
def test_held_items_survive_the_loss_of_other_files(
    spool: Path, held: list[QueueRecord], names: str
) -> None:
    for name in names.split():
        if name == "inode":  # Recovery takes only lower bounds from a copied control file.
            shutil.copytree(spool.rename(spool.with_name("old")), spool)
        else:
            (spool / name).unlink()
    if "meta" in names:
        assert mpqueue.repair(spool).lost_items == 0
    assert not verify(spool).corrupt
    seqs = [record.seq for record in records(spool).values()]
    assert seqs[:4] == [record.seq for record in held[:4]]
    assert held[4].seq in seqs
    assert drain(spool) == (seqs, 0)


def test_history_continues_after_reclaimed_segments(spool: Path, held: list[QueueRecord]) -> None:
    with inspect(spool) as view:
        history = list(view.items(unacked_only=False))
        assert view.unreadable == 0
        assert [each.generation for each in read_segments(view) if each.state == "held"] == [1, 6]
    assert [record for record in history if record.state == "ready"] == held
    assert [record.seq for record in history[:10]] == [1, 2, 3, 4, 5, 26, 27, 28, 29, 30]


def test_items_resolved_during_a_scan_are_not_lost(spool: Path, held: list[QueueRecord]) -> None:
    with inspect(spool) as view:
        drain(spool)
        assert 1 not in list_segments(spool)
        list(view.items())
        assert view.unreadable == 0


@pytest.mark.parametrize("read_first", [0, 3])
def test_items_moved_during_a_scan_are_read_once(
    spool: Path, held: list[QueueRecord], read_first: int
) -> None:
    with inspect(spool) as view:
        items = view.items()
        found = list(islice(items, read_first))
        with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
            for _ in range(4):
                consumer.requeue(consumer.reserve())
        assert not {1, 6} & list_segments(spool).keys()
        found += items
    assert sorted(record.id for record in found) == sorted(record.id for record in held)


def test_a_release_takes_effect_only_when_it_is_committed(
    spool: Path, held: list[QueueRecord]
) -> None:
    (spool / "control").unlink()
    cursor = (spool / "cursor").read_bytes()
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        consumer.reserve().ack()
    assert held[0].body[:8] not in records(spool)
    (spool / "control").unlink()
    (spool / "cursor").write_bytes(cursor)
    seqs = [record.seq for record in held]
    assert [record.seq for record in records(spool).values()] == seqs
    assert drain(spool) == (seqs, 0)


def test_one_flipped_bit_in_a_mark_keeps_the_item_held(
    spool: Path, held: list[QueueRecord]
) -> None:
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        consumer.reserve().nack(HOUR)
    intact = records(spool)[held[0].body[:8]]
    assert intact.attempts
    assert is_delayed(intact)
    segment = spool / layout.segment_name(1)
    for bit in range(64):
        flip(segment, held[0].offset + bit // 8, bit % 8)
        record = records(spool)[held[0].body[:8]]
        assert (record.attempts, record.due_at) == (
            (intact.attempts, intact.due_at) if bit < 8 else (0, None)
        )
        flip(segment, held[0].offset + bit // 8, bit % 8)


@pytest.mark.extended
@pytest.mark.parametrize("chunk", [1 << 17, 1 << 20])
def test_delayed_items_are_counted_across_chunks(
    tmp_path: Path, seed: int, chunk: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SegmentFile, "CHUNK", chunk)
    rng = random.Random(seed)
    image = Image(tmp_path / "queue")
    segment = image.segment(size=8 << 20)
    future, delayed = time.time_ns() + 10**12, 0
    while segment.offset < 7 << 20:
        due = rng.choice([future, 5])
        ext = headers_entry({"a": "b" * rng.choice([0, 9, 50_000])}) * rng.randrange(2)
        ext += entry(layout.EXT_NOT_BEFORE, due.to_bytes(8, "little"))
        body = bytes([layout.MARK_DELAYED]) * rng.choice([0, 1, 16, 99, 5000] * 5 + [200_000])
        segment.put(body, code=layout.MARK_DELAYED, flags=layout.FLAG_DELAYED, ext=ext)
        delayed += due == future
    image.live(delayed_end=segment.end, oldest_generation=1, segment_size=8 << 20, max_segments=8)
    with inspect(image.write()) as view:
        stats = read_stats(view)
    assert stats is not None
    assert stats.delayed_items == delayed
