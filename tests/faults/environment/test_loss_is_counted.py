"""Items lost from a closed queue are counted exactly and reported once.

The tests delete or truncate segments and then open or repair the queue. The control file is intact,
from an earlier boot, or missing. Every unacked item must be either delivered or counted as lost.
"""

import os
import signal
from pathlib import Path

import pytest

import mpqueue
from instruments import exhaustive
from mpqueue._model import layout
from mpqueue.reader import verify

COUNT = 400
BODY = 900


def _fill(path: Path, acked: int) -> None:
    """Put COUNT durable items, which span several segments, and ack `acked` of them."""
    with mpqueue.Queue(path, segment_size=1 << 16, durability="none") as q, q.consumer() as c:
        for n in range(COUNT):
            q.put(b"%06d" % n * (BODY // 6))
        q.flush()
        if acked:
            items = c.reserve_many(acked + 5)
            c.ack_many(items[5:])  # Leave five unacked items at the window start.
            c.checkpoint()


MISSING = ["all removed", "all empty", "first", "middle", "two in the middle", "last"]
FAULTS = [*MISSING, "cut", "cut end"]


def _remove_data(path: Path, how: str) -> None:
    files = sorted(path.glob("segment-*"))
    assert len(files) > 5
    nonempty = [file for file in files if file.read_bytes()[16384:].strip(b"\0")]
    if how == "all removed":
        for file in files:
            file.unlink()
    elif how == "all empty":
        for file in files:
            os.truncate(file, 0)
    elif how == "first":
        nonempty[0].unlink()
    elif how == "middle":
        nonempty[3].unlink()
    elif how == "two in the middle":
        nonempty[3].unlink()
        os.truncate(nonempty[4], 0)
    elif how == "last":
        nonempty[-1].unlink()
    elif how == "cut":
        os.truncate(nonempty[2], 30_000)
    else:
        os.truncate(nonempty[-1], 20_000)


def _invalidate_control(path: Path, control: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if control == "another boot":
        monkeypatch.setenv("MPQ_BOOT_ID", "another boot")
    elif control == "missing":
        (path / "control").unlink()


def _take_all(path: Path) -> tuple[set[int], int, mpqueue.Stats]:
    """Drain the queue. Return the delivered items, the reported loss count and the stats."""
    reported: list[mpqueue.Corrupt] = []
    with mpqueue.Queue(path, on_loss=reported.append) as q, q.consumer() as c:
        got = {int(item.body[:6]) for item in c.drain(ack="on_read")}
        now = q.stats()
        assert len(q) == 0
    return got, sum(loss.lost_items for loss in reported), now


@pytest.mark.each_value
@pytest.mark.parametrize("control", ["kept", "another boot", "missing"])
@pytest.mark.parametrize("acked", [100, *exhaustive(0)])
@pytest.mark.parametrize("how", FAULTS)
def test_lost_items_are_counted_exactly_and_reported_once(
    tmp_path: Path, how: str, acked: int, control: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "spool"
    _fill(path, acked)
    _remove_data(path, how)
    _invalidate_control(path, control, monkeypatch)
    verified = verify(path)
    got, reported, now = _take_all(path)
    assert verified.corrupt and verified.counts.lost == now.lost_items
    assert got <= set(range(COUNT)) - set(range(5, 5 + acked))
    assert now.lost_items == reported == COUNT - acked - len(got) > 0
    with mpqueue.Queue(path) as q:
        q.put(b"next")
    again, reported, later = _take_more(path)
    assert again == [b"next"] and reported == 0 and later.lost_items == now.lost_items


def _take_more(path: Path) -> tuple[list[bytes], int, mpqueue.Stats]:
    reported: list[mpqueue.Corrupt] = []
    with mpqueue.Queue(path, on_loss=reported.append) as q, q.consumer() as c:
        got = [item.body for item in c.drain(ack="on_read")]
        return got, sum(loss.lost_items for loss in reported), q.stats()


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("control", ["kept", "another boot", "missing"])
@pytest.mark.parametrize("how", FAULTS)
def test_losses_counted_by_repair_are_not_reported_again(
    tmp_path: Path, how: str, control: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "spool"
    _fill(path, 100)
    _remove_data(path, how)
    _invalidate_control(path, control, monkeypatch)
    dry = mpqueue.repair(path, dry_run=True)
    report = mpqueue.repair(path)
    got, reported, now = _take_all(path)
    lost = COUNT - 100 - len(got)
    assert report.lost_items == dry.lost_items == now.lost_items == lost
    assert reported == 0
    with mpqueue.Queue(path) as q:
        q.put(b"next")
    again, reported, later = _take_more(path)
    assert again == [b"next"] and reported == 0 and later.lost_items == lost
    assert mpqueue.repair(path).lost_items == 0


def test_loss_across_epochs_is_counted_exactly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sequence numbers skipped at each reboot must not be counted as lost items."""
    path = tmp_path / "spool"
    for boot in range(4):
        monkeypatch.setenv("MPQ_BOOT_ID", f"boot {boot}")
        with mpqueue.Queue(path, segment_size=1 << 16) as q:
            for n in range(50):
                q.put(b"%06d" % (boot * 50 + n))
            with q.consumer() as c:
                for item in c.reserve_many(10):
                    item.ack()
    for file in sorted(path.glob("segment-*"))[2:]:
        file.unlink()
    monkeypatch.setenv("MPQ_BOOT_ID", "the last boot")
    got, reported, now = _take_all(path)
    assert len(got) + reported == 160 and reported == now.lost_items == 100
    assert now.items_enqueued == 200
    assert now.recoveries == 4


def test_loss_of_unknown_size_is_counted_as_one_item(tmp_path: Path) -> None:
    """Without segments, a control file or any acks, the number of items is unknown."""
    path = tmp_path / "spool"
    with mpqueue.Queue(path, segment_size=1 << 16) as q:
        q.put_many(b"%06d" % n for n in range(COUNT))
    for file in [*path.glob("segment-*"), path / "control"]:
        file.unlink()
    got, reported, now = _take_all(path)
    assert (got, reported, now.lost_items) == (set(), 1, 1)
    assert _take_all(path)[1] == 0


@pytest.mark.extended
@pytest.mark.parametrize("control", ["kept", "another boot", "missing"])
@pytest.mark.parametrize("durability", ["none", "interval", "group", "sync"])
def test_deleting_fully_acked_segments_is_not_a_loss(
    tmp_path: Path, durability: str, control: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "spool"
    with mpqueue.Queue(path, segment_size=1 << 16, durability=durability) as q, q.consumer() as c:
        q.put_many(b"%06d" % n for n in range(COUNT))
        assert len(list(c.drain(ack="on_read"))) == COUNT
        c.checkpoint()
    for file in path.glob("segment-*"):
        file.unlink()
    _invalidate_control(path, control, monkeypatch)
    got, reported, now = _take_all(path)
    assert (got, reported, now.lost_items) == (set(), 0, 0)


def _put_and_kill(path: Path, durability: str) -> list[Path]:
    """Put items from a process that is killed before it closes. Return the segment paths."""
    child = os.fork()
    if child == 0:
        try:
            q = mpqueue.Queue(path, segment_size=1 << 16, durability=durability, interval=3600.0)
            for n in range(30):
                q.put(b"%06d" % n * 1500)
        finally:
            os.kill(os.getpid(), signal.SIGKILL)
    os.waitpid(child, 0)
    return sorted(path.glob("segment-*"))


def _corrupt(files: list[Path], how: str) -> None:
    first, middle, last = files[0], files[1], files[-2]
    if how == "cut":
        os.truncate(last, 100)
    elif how == "cut inside":
        os.truncate(last, 30_000)
    elif how == "overwritten":
        with last.open("r+b") as file:
            file.seek(20_000)
            file.write(bytes(5000))
    elif how == "swapped":
        a, b = first.read_bytes(), last.read_bytes()
        first.write_bytes(b)
        last.write_bytes(a)
    else:
        middle.write_bytes(first.read_bytes())


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("durability", ["none", *exhaustive("interval", "group")])
@pytest.mark.parametrize("how", ["cut", "cut inside", "overwritten", "swapped", "doubled"])
@pytest.mark.parametrize("repaired", [False, True])
def test_corruption_without_a_reboot_counts_items_as_lost_not_torn(
    tmp_path: Path, repaired: bool, how: str, durability: str
) -> None:
    """Only a power cut can tear unflushed items, and the boot ID has not changed."""
    path = tmp_path / "spool"
    _corrupt(_put_and_kill(path, durability), how)
    report = mpqueue.repair(path, dry_run=True)
    if repaired:
        assert mpqueue.repair(path).lost_items == report.lost_items
    got, reported, now = _take_all(path)
    lost = 30 - len(got)
    assert lost > 0
    assert (now.lost_items, now.torn_items) == (lost, 0)
    assert (report.lost_items, report.torn_items) == (lost, 0)
    assert reported == (0 if repaired else lost)


@pytest.mark.extended
@pytest.mark.parametrize("durability", ["none", "interval", "group"])
def test_repair_dry_run_includes_the_acks_of_a_killed_consumer(
    tmp_path: Path, durability: str
) -> None:
    path = tmp_path / "spool"
    child = os.fork()
    if child == 0:
        try:
            q = mpqueue.Queue(path, segment_size=1 << 16, durability=durability, ack_linger=3600.0)
            c = q.consumer()
            q.put_many([b"x"] * 100)
            c.ack_many(c.reserve_many(100)[5:95])
        finally:
            os.kill(os.getpid(), signal.SIGKILL)
    os.waitpid(child, 0)
    before = sorted((file.name, file.read_bytes()) for file in path.iterdir())
    dry = mpqueue.repair(path, dry_run=True)
    assert sorted((file.name, file.read_bytes()) for file in path.iterdir()) == before
    assert (dry.items, dry.lost_items, dry.torn_items) == (10, 0, 0)
    assert mpqueue.repair(path).items == 10


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("repaired", [False, True])
@pytest.mark.parametrize("reboots", [1, 2])
@pytest.mark.parametrize("how", ["last", "cut end", "nothing"])
def test_redelivered_items_do_not_hide_a_loss_if_the_cursor_is_missing(
    spool: Path, how: str, reboots: int, repaired: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    _fill(spool, 100)
    if reboots == 2:
        monkeypatch.setenv("MPQ_BOOT_ID", "an intermediate boot")
        mpqueue.Queue(spool).close()
    if how != "nothing":
        _remove_data(spool, how)
    (spool / "cursor").unlink()
    _invalidate_control(spool, "another boot", monkeypatch)
    verified = verify(spool).counts.lost
    counted = mpqueue.repair(spool).lost_items if repaired else 0
    got, reported, now = _take_all(spool)
    assert verified == counted + reported == now.lost_items == COUNT - 1 - max(got)


@pytest.mark.parametrize("backup", [False, True])
def test_the_previous_segment_reveals_the_loss_of_the_newest(spool: Path, backup: bool) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16) as q:
        for n in range(7):
            q.put(b"%06d" % n * 5000)
    if backup:
        mpqueue.backup(spool, spool := spool.with_name("backup"))
    _remove_data(spool, "last")
    for expected in (1, 0):
        (spool / "control").unlink(missing_ok=True)
        assert verify(spool).counts.lost == expected
        assert _take_all(spool)[1] == expected


@pytest.mark.parametrize("history", ["exact fit", "recovery", "preallocated"])
def test_the_newest_segment_is_lost_with_the_control_file(spool: Path, history: str) -> None:
    room = (1 << 16) - layout.SEGMENT_FIRST - layout.FRAME_HEADER
    with mpqueue.Queue(spool, segment_size=1 << 16) as q:
        if history != "preallocated":
            q.put(b"1" * (room if history == "exact fit" else 1))
    if history == "recovery":
        (spool / "control").unlink()
    with mpqueue.Queue(spool) as q:
        q.put(b"newest" * (5000 if history == "preallocated" else 1))
    (newest,) = (file for file in spool.glob("segment-*") if b"newest" in file.read_bytes())
    newest.unlink()
    for expected in (1, 0):
        (spool / "control").unlink()
        assert (verify(spool).counts.lost, _take_all(spool)[1]) == (expected, expected)


def test_missing_held_items_are_reported_after_a_consumer_dies_before_reading(spool: Path) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16) as q, q.consumer() as c:
        q.put(b"held", delay=3600)
        for _ in range(2):
            q.put(bytes(30_000))
            c.take()
    min(spool.glob("segment-*")).unlink()
    if (pid := os.fork()) == 0:
        try:
            with mpqueue.Queue(spool) as q, q.consumer() as c:
                c.checkpoint()
                os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0
    for expected in (1, 0):
        _, reported, now = _take_all(spool)
        assert (reported, now.lost_items, now.loss_events, now.lost_segments) == (expected, 1, 1, 1)


@pytest.mark.parametrize("deleted", [False, True])
@pytest.mark.parametrize("acked", [False, True])
def test_a_loss_of_the_only_record_of_a_put_is_logged(
    spool: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    acked: bool,
    deleted: bool,
) -> None:
    with mpqueue.Queue(spool) as q:
        if acked:
            q.put(b"acked")
            q.get()
            q.task_done()
    control = (spool / "control").read_bytes()
    with mpqueue.Queue(spool) as q:
        q.put(b"durable")
    (spool / "control").write_bytes(control)  # The power fails before this file is written back.
    monkeypatch.setenv("MPQ_BOOT_ID", "after the power cut")
    if deleted:
        min(spool.glob("segment-*")).unlink()
    with mpqueue.Queue(spool) as q:
        warned = "the newest segment file is missing" in caplog.text
        assert (warned, len(q)) == ((True, 0) if acked and deleted else (False, 1))


def test_peek_finds_no_loss_after_an_empty_queue_was_rebooted(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool) as q:
        q.put(b"acked")
        q.get()
        q.task_done()
    monkeypatch.setenv("MPQ_BOOT_ID", "another boot")
    with mpqueue.Queue(spool) as q:
        oldest = q._stats()["oldest_generation"]
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        assert q._stats()["oldest_generation"] == oldest
        seq = q.put(b"intact")
        assert c.peek().seq == seq


@pytest.mark.parametrize("how", ["middle", "cut"])
def test_peek_does_not_report_a_repaired_loss(spool: Path, how: str) -> None:
    _fill(spool, 0)
    _remove_data(spool, how)
    lost = mpqueue.repair(spool).lost_items
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        for _ in range(COUNT - lost):
            seq = c.peek().seq
            with c.reserve(0) as item:
                assert item.seq == seq
