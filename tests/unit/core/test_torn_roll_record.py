"""A power cut can keep the first items of a segment and lose its roll record."""

from pathlib import Path

import pytest

import mpqueue
from mpqueue._model import layout
from mpqueue._native import xxh64
from mpqueue.reader import verify
from mpqueue.reader.frame import TORN


def cut_power_during_put(path: Path, *bodies: bytes) -> str:
    """Put items and return the last ID. Undo the flushes, except for the pages with items."""
    with mpqueue.Queue(path) as queue:
        saved = {file: file.read_bytes() for file in (path / "cursor", path / "control")}
        before = set(path.glob("segment-*"))
        for body in bodies:
            queue.put(body)
        with mpqueue.inspect(path) as view:
            *_, item = view.items()
    for file, data in saved.items():
        file.write_bytes(data)
    with min(set(path.glob("segment-*")) - before).open("r+b") as segment:
        for offset, record in [
            (layout.SEGMENT_ROLL_A, layout.ROLL),
            (layout.SEGMENT_ROLL_B, layout.ROLL),
            (layout.SEGMENT_WATERMARK_A, layout.WATERMARK),
            (layout.SEGMENT_WATERMARK_B, layout.WATERMARK),
        ]:
            segment.seek(offset)
            segment.write(bytes(record.size))
    return item.id


@pytest.fixture(params=["new", "drained", "backlog"])
def _history(request: pytest.FixtureRequest, spool: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param != "new":
        with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
            queue.put(b"old")
            if request.param == "drained":
                consumer.take()
        monkeypatch.setenv("MPQ_BOOT_ID", "first")


@pytest.mark.usefixtures("_history")
def test_the_item_keeps_its_id_and_nothing_counts_as_torn(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = cut_power_during_put(spool, b"new")
    for boot in "second", "third":
        monkeypatch.setenv("MPQ_BOOT_ID", boot)
        with mpqueue.inspect(spool) as view:
            assert list(view.items())[-1].id == expected
            assert TORN not in {frame.kind for frame in view.scan()}
        with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
            assert consumer.peek_many(2)[-1].id == expected
            assert queue.stats().torn_items == 0


def erase(file: Path, offset: int, size: int) -> None:
    with file.open("r+b") as stream:
        stream.seek(offset)
        stream.write(bytes(size))


def check_that_a_torn_header_is_reported(path: Path, index: int) -> None:
    with mpqueue.inspect(path) as view:
        victim = list(view.scan())[index]
    erase(path / layout.segment_name(victim.generation), victim.offset, layout.FRAME_HEADER)
    with mpqueue.inspect(path) as view:
        assert sum(frame.span for frame in view.scan() if frame.kind == TORN) == 1
    with mpqueue.Queue(path) as queue:
        assert queue.stats().torn_items == 1
    assert any(b"victim" in file.read_bytes() for file in path.glob("corrupt/*"))


@pytest.mark.usefixtures("_history")
def test_a_torn_first_item_is_counted_and_quarantined(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cut_power_during_put(spool, b"victim", b"intact")
    monkeypatch.setenv("MPQ_BOOT_ID", "second")
    check_that_a_torn_header_is_reported(spool, -2)


def test_a_backup_without_totals_does_not_hide_a_torn_item(spool: Path, tmp_path: Path) -> None:
    """The cursor in a backup from an earlier release has 0 for `claimed_items`."""
    copy = tmp_path / "copy"
    with mpqueue.Queue(spool) as queue:
        for body in b"first", b"victim", b"last":
            queue.put(body)
        mpqueue.backup(spool, copy)
    with mpqueue.inspect(copy) as view:
        seed = view.meta.hash_seed
    # Make the items look as if they had not been flushed when the backup copied them.
    for offset in layout.SEGMENT_WATERMARK_A, layout.SEGMENT_WATERMARK_B:
        erase(min(copy.glob("segment-*")), offset, layout.WATERMARK.size)
    data = (copy / "cursor").read_bytes()
    head = layout.CURSOR_SLOT.unpack(data) | {"claimed_items": 0, "durable_position": 0, "hash": 0}
    rest = data[layout.CURSOR_SLOT.size : head["slot_bytes"]]
    head["hash"] = xxh64(layout.CURSOR_SLOT.pack(head) + rest, seed)
    slot = layout.CURSOR_SLOT.pack(head) + rest
    (copy / "cursor").write_bytes(slot.ljust(len(data) // 2, b"\0") * 2)
    check_that_a_torn_header_is_reported(copy, 1)


def corrupt_start_of_flushed_segment(path: Path) -> str:
    """Erase the roll record and the first item, and return the ID of the intact second item."""
    with mpqueue.Queue(path) as queue, queue.consumer():
        control = (path / "control").read_bytes()
        queue.put(b"victim")
        queue.put(b"intact")
        with mpqueue.inspect(path) as view:
            *_, item = view.items()
            *_, frame = view.scan()
    (path / "control").write_bytes(control)  # This file is not flushed before a power cut.
    for offset in layout.SEGMENT_ROLL_A, layout.SEGMENT_ROLL_B, layout.SEGMENT_FIRST:
        erase(path / layout.segment_name(frame.generation), offset, layout.FRAME_HEADER)
    return item.id


@pytest.mark.parametrize("_history", ["drained"], indirect=True)
@pytest.mark.usefixtures("_history")
def test_corruption_at_the_start_of_a_segment_does_not_lose_later_items(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    corrupt_start_of_flushed_segment(spool)
    monkeypatch.setenv("MPQ_BOOT_ID", "second")
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        with pytest.raises(mpqueue.Corrupt):
            consumer.reserve(timeout=0)
        assert queue.stats().lost_items == 1
        assert consumer.take(timeout=0).body == b"intact"


@pytest.mark.parametrize("_history", ["backlog"], indirect=True)
@pytest.mark.usefixtures("_history")
def test_an_interrupted_rebuild_keeps_a_flushed_segment_without_a_roll_record(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = corrupt_start_of_flushed_segment(spool)
    monkeypatch.setenv("MPQ_BOOT_ID", "second")
    saved = {name: (spool / name).read_bytes() for name in ("meta", "cursor", "control")}
    mpqueue.Queue(spool).close()
    for name, data in saved.items():
        (spool / name).write_bytes(data)
    mpqueue.repair(spool)
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        assert [item.id for item in consumer.peek_many(2) if item.body == b"intact"] == [expected]


def test_skipped_numbers_before_the_first_segment_are_not_items(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mpqueue.Queue(spool).close()
    monkeypatch.setenv("MPQ_BOOT_ID", "first")
    with mpqueue.Queue(spool) as queue:
        queue.put(b"item")
    erase(spool / layout.segment_name(1), 0, layout.SEGMENT_FIRST)
    monkeypatch.setenv("MPQ_BOOT_ID", "second")
    assert verify(spool).counts.depth == 1
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        assert consumer.take(timeout=0).body == b"item"
        assert (len(queue), queue.stats().lost_items) == (0, 0)


@pytest.mark.parametrize("updated", [layout.SEGMENT_ROLL_A, layout.SEGMENT_ROLL_B])
def test_the_reader_and_the_consumer_choose_the_same_copy(spool: Path, updated: int) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"item")
    with mpqueue.inspect(spool) as view, min(spool.glob("segment-*")).open("r+b") as file:
        roll = layout.ROLL.unpack(file.read(layout.SEGMENT_FIRST), updated)
        raw = layout.ROLL.pack(roll | {"epoch": 7})[:-8]
        seed = layout.header_seed(view.meta.hash_seed, 1, 0)
        file.seek(updated)
        file.write(raw + xxh64(raw, seed).to_bytes(8, "little"))
    with mpqueue.inspect(spool) as view:
        (record,) = view.items()
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        assert consumer.take(timeout=0).id == record.id


@pytest.mark.parametrize("repair", [False, True])
def test_a_corrupt_roll_record_takes_the_epoch_of_the_next_segment(
    spool: Path, monkeypatch: pytest.MonkeyPatch, repair: bool
) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16) as queue:
        queue.put_many([bytes(30_000)] * 3, atomic=False)
    monkeypatch.setenv("MPQ_BOOT_ID", "second")
    mpqueue.Queue(spool).close()
    with mpqueue.inspect(spool) as view:
        _, *expected = (record.id for record in view.items())
    (spool / layout.segment_name(1)).unlink()
    erase(spool / layout.segment_name(2), 0, layout.SEGMENT_FIRST)
    if repair:
        mpqueue.repair(spool)
    with mpqueue.inspect(spool) as view:
        assert [record.id for record in view.items()] == expected
