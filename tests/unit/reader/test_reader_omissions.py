"""The reader and its commands report every item that they omit, and no loss that did not occur."""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue import _native
from mpqueue._model import layout
from mpqueue.cli import main
from mpqueue.reader import Inspection, QueueRecord, inspect, verify
from mpqueue.reader.segment import SegmentFile, list_segments
from reader_image import flip

SMALL: dict[str, Any] = {"segment_size": 1 << 16, "durability": "none", "keep_segments": 0}
Capture = pytest.CaptureFixture[str]


def fill(path: Path, number: int = 20) -> list[QueueRecord]:
    with mpqueue.Queue(path, **SMALL) as queue:
        for _ in range(number):
            queue.put(b"x" * 9000)
    return records(path)


def records(path: Path) -> list[QueueRecord]:
    with inspect(path) as view:
        return list(view.items())


def consume(path: Path, number: int, action: str = "ack") -> None:
    with mpqueue.Queue(path) as queue, queue.consumer() as consumer:
        for _ in range(number):
            item = consumer.reserve()
            if action == "requeue":
                consumer.requeue(item)
            elif action == "reject":
                item.dead_letter("bad")
            else:
                item.ack()


def corrupt(path: Path, record: QueueRecord) -> None:
    flip(path / layout.segment_name(record.generation), record.offset + 1000, 0)


def before_each_scan(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    scan = Inspection.scan
    monkeypatch.setattr(Inspection, "scan", lambda *args, **kw: (action(), scan(*args, **kw))[1])


@pytest.mark.parametrize(("unacked_only", "recovered"), [(False, True), (True, False)])
def test_moved_items_are_found(spool: Path, unacked_only: bool, recovered: bool) -> None:
    expected = [record.id for record in fill(spool)]
    if not recovered:
        (spool / "control").unlink()
    with inspect(spool) as view:
        items = view.items(None, unacked_only)
        first = next(items)
        consume(spool, 20, "requeue")
        assert 1 not in list_segments(spool)
        assert sorted(each.id for each in (first, *items)) == sorted(expected)
        assert view.unreadable == 0


@pytest.mark.parametrize("buffer", [1, 1 << 20])
def test_a_scan_can_be_resumed_after_a_moved_item(
    spool: Path, monkeypatch: pytest.MonkeyPatch, buffer: int
) -> None:
    monkeypatch.setattr(sys.modules[Inspection.items.__module__], "_MOVE_BUFFER_BYTES", buffer)
    fill(spool)
    with inspect(spool) as view:
        items = view.items()
        found = [next(items)]
        expected = [record.id for record in fill(spool, 1)]
        consume(spool, 20, "requeue")
        found += items
    with inspect(spool) as view:
        found += view.items(found[-1].seq + 1)
    assert {record.id for record in found} == set(expected)


def test_a_slow_caller_does_not_chase_the_end_of_a_busy_queue(spool: Path) -> None:
    fill(spool, 40)
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer, inspect(spool) as view:
        seqs = []
        for record in view.items():
            seqs.append(record.seq)
            for _ in range(9):
                queue.put(b"x" * 9000)
                consumer.reserve().ack()
            consumer.requeue(consumer.reserve())
    assert seqs == sorted(set(seqs))


@pytest.mark.extended
def test_items_that_move_faster_than_the_scan_are_reported(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(spool)
    before_each_scan(monkeypatch, lambda: consume(spool, 20, "requeue"))
    with pytest.raises(mpqueue.QueueInUse, match="mpqueue backup"):
        records(spool)


def test_a_consumer_that_starts_during_verify_is_not_corruption(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(spool)
    monkeypatch.setenv("MPQ_BOOT_ID", "another")
    before_each_scan(monkeypatch, lambda: consume(spool, 15))
    assert not verify(spool).corrupt


def test_acks_of_other_held_items_do_not_hide_corruption(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = fill(spool, 40)[0]
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        held = [consumer.reserve() for _ in range(3)]
        for _ in range(37):
            consumer.reserve().ack()
        corrupt(spool, first)
        before_each_scan(monkeypatch, lambda: held.pop().ack())
        with inspect(spool) as view:
            assert view.acks.held_items == 3
            assert (len(list(view.items())), view.unreadable) == (2, 1)
        assert verify(spool).counts.corrupt == 1


def test_a_loss_that_begins_before_the_first_requested_item(spool: Path) -> None:
    lost = [record.seq for record in fill(spool) if record.generation == 2]
    (spool / layout.segment_name(2)).unlink()
    for start in range(1, 21):
        with inspect(spool) as view:
            list(view.items(start))
            assert view.unreadable == sum(seq >= start for seq in lost)


def test_a_put_that_finishes_during_the_scan_is_not_corrupt(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    last = fill(spool, 4)[-1]
    monkeypatch.setattr(SegmentFile, "CHUNK", 20_000)
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        items = [consumer.reserve() for _ in range(2)]
        items[1].ack()
        corrupt(spool, last)  # The body is not completely written yet.
        with open(spool / layout.segment_name(1), "r+b") as file, inspect(spool) as view:
            claimed = queue.members()[0].incarnation << 8 | layout.CLAIMED
            os.pwrite(file.fileno(), claimed.to_bytes(8, "little"), last.offset)
            for record in view.items():
                if record.seq == 3:
                    corrupt(spool, last)
                    os.pwrite(file.fileno(), bytes([layout.READY]), last.offset)
            assert view.unreadable == 0


@pytest.mark.parametrize("command", [["peek"], ["dead", "list"]])
def test_a_limited_listing_reports_the_corrupt_items_that_it_skips(
    spool: Path, command: list[str], capfd: Capture, caplog: pytest.LogCaptureFixture
) -> None:
    fill(spool, 8)
    consume(spool, 4, "reject")
    for path in (spool, spool / "dead"):
        corrupt(path, records(path)[0])
    assert main([*command, str(spool), "-n", "2"]) == 5
    assert "is corrupt" in capfd.readouterr().err + caplog.text


@pytest.mark.parametrize(
    ("command", "code", "text"), [("export", 0, "not exported"), ("doctor", 5, "errors: files")]
)
def test_an_unreadable_dead_letter_queue_is_reported(
    spool: Path, command: str, code: int, text: str, capfd: Capture
) -> None:
    fill(spool, 1)
    consume(spool, 1, "reject")
    for slot in (0, layout.PAGE):
        flip(spool / "dead/meta", slot + 100, 0)
    assert main([command, str(spool)]) == code
    assert text in "".join(capfd.readouterr())


def test_doctor_tolerates_a_segment_that_is_reclaimed_after_the_listing(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(spool)
    stat = Path.stat

    def reclaimed(path: Path, **options: Any) -> os.stat_result:
        return stat(path.with_name("gone") if path.name.startswith("segment") else path, **options)

    monkeypatch.setattr(Path, "stat", reclaimed)
    assert main(["doctor", str(spool)]) == 0


def test_verify_escapes_file_names(spool: Path, capfd: Capture) -> None:
    fill(spool, 1)
    (spool / "\x1b[2J").touch()
    assert main(["verify", str(spool)]) == 0
    assert "\x1b" not in capfd.readouterr().out


@pytest.mark.parametrize("reboot", [False, True])
def test_destroy_notices_a_put_just_before_it_locks_the_queue(
    spool: Path, monkeypatch: pytest.MonkeyPatch, reboot: bool
) -> None:
    fill(spool, 0)
    destroy = _native.destroy

    def put_and_destroy(*args: Any) -> str:
        fill(spool, 1)
        if reboot:
            monkeypatch.setenv("MPQ_BOOT_ID", "another")
        return destroy(*args)

    monkeypatch.setattr(_native, "destroy", put_and_destroy)
    assert main(["destroy", str(spool)]) == 2
    assert len(records(spool)) == 1


def test_the_html_report_does_not_wait_for_a_pipe(spool: Path, tmp_path: Path) -> None:
    fill(spool, 0)
    os.mkfifo(tmp_path / "pipe")
    assert main(["stats", str(spool), "--html", str(tmp_path / "pipe")]) == 2
