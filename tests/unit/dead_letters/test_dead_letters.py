"""Dead letters can be listed, redriven, dropped and swept.

Operations on the whole queue directory (destroy, verify, repair, copying) include the dead letters.
"""

import logging
import os
import shutil
import sys
import threading
import time
from collections import UserList
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

import numpy
import pytest

import forked
import mpqueue
from conftest import OpenQueue
from mpqueue._core import dead_letters
from mpqueue._core.dead_letters import DeadLetter, _Pass
from mpqueue._model import extension, layout
from mpqueue.reader import verify
from mpqueue.reader.segment_scan import SegmentScan
from mpqueue.stores import MemoryStore, StoreQueue

if TYPE_CHECKING:
    from mpqueue._core.dead_letters import Select


def add_dead_letters(q: mpqueue.Queue, *bodies: bytes, reason: str = "test") -> list[str]:
    """Put `bodies`, dead-letter every ready item, and return the item ids."""
    ids = []
    q.put_many(list(bodies))
    with q.consumer() as c:
        for item in c.drain():
            ids.append(item.id)
            item.dead_letter(reason)
    return ids


def bodies(q: mpqueue.Queue) -> list[bytes]:
    return [letter.body for letter in q.dead]


def drain(q: mpqueue.Queue) -> list[tuple[bytes, str, int]]:
    with q.consumer() as c:
        return [(item.body, item.id, item.attempts) for item in c.drain(ack="on_read")]


def test_without_dead_letters_there_is_no_directory(open_queue: OpenQueue) -> None:
    q = open_queue(max_attempts=5)
    assert (len(q.dead), bool(q.dead), q.dead.peek(), q.dead.queue) == (0, True, None, None)
    assert (q.dead.redrive(), q.dead.purge(), q.dead.sweep()) == (0, 0, 0)
    assert not os.path.exists(q.dead.path)


def test_redrive_preserves_bodies_and_ids(open_queue: OpenQueue) -> None:
    q = open_queue()
    ids = add_dead_letters(q, b"a", b"b", b"c")
    assert [letter.id for letter in q.dead] == ids
    assert q.dead.redrive() == 3
    assert (len(q.dead), len(q)) == (0, 3)
    assert drain(q) == [(body, name, 1) for body, name in zip((b"a", b"b", b"c"), ids, strict=True)]


def test_item_keeps_its_id_through_repeated_dead_lettering(open_queue: OpenQueue) -> None:
    q = open_queue(max_attempts=1)
    (name,) = add_dead_letters(q, b"x")
    for _ in range(3):
        assert q.dead.redrive() == 1
        with q.consumer() as c:
            item = c.reserve(0)
            assert (item.id, item.attempts) == (name, 1)
            item.nack(reason="again")
            assert c.reserve(0) is None
        (letter,) = q.dead
        assert (letter.id, letter.attempts, letter.reason) == (name, 1, "attempts")


def test_redrive_selects_by_letter_id_predicate_and_limit(open_queue: OpenQueue) -> None:
    q = open_queue()
    ids = add_dead_letters(q, *(b"%d" % number for number in range(8)))
    assert q.dead.redrive(list(q.dead)[1:2]) == 1
    assert q.dead.redrive([ids[4]]) == 1
    assert q.dead.redrive(lambda letter: letter.body in (b"0", b"6")) == 2
    assert q.dead.redrive(lambda letter: letter.reason != "test") == 0
    assert q.dead.redrive(limit=1) == 1
    assert bodies(q) == [b"3", b"5", b"7"]
    assert [body for body, _, _ in drain(q)] == [b"1", b"4", b"0", b"6", b"2"]
    assert {letter.seq for letter in q.dead} == {4, 6, 8}
    with mpqueue.inspect(q.dead.path) as view:
        assert {record.attempts for record in view.items()} == {0}, (
            "filtering must count no attempt"
        )


def test_selector_accepts_any_iterable_and_rejects_invalid_types(open_queue: OpenQueue) -> None:
    """An invalid selector, such as a list of sequence numbers, must raise TypeError."""
    q = open_queue()
    ids = add_dead_letters(q, *(b"%d" % number for number in range(6)))
    letter = q.dead.peek()
    for wrong in (5, ids[0], letter, [1], ["1"], ["d1"], range(10**15), [None], (b"x",)):
        with pytest.raises(TypeError, match=r"must be a predicate|numbered separately"):
            q.dead.drop(wrong)  # type: ignore[arg-type]
    assert len(q.dead) == 6
    assert q.dead.drop(letter for letter in q.dead if letter.body in (b"1", b"4")) == 2
    assert q.dead.drop([replace(letter, id="from another queue")]) == 0
    assert q.dead.drop({ids[0]: "a mapping"}) == 1


def test_drop_and_purge_remove_dead_letters(open_queue: OpenQueue) -> None:
    q = open_queue()
    add_dead_letters(q, b"a", b"b", b"c", b"d")
    assert q.dead.drop(list(q.dead)[::2]) == 2
    assert q.dead.drop([q.dead.peek()]) == 1
    assert bodies(q) == [b"d"]
    assert (q.dead.purge(), len(q.dead), len(q)) == (1, 0, 0)


def test_redrive_into_a_full_or_sealed_queue_keeps_the_dead_letter(open_queue: OpenQueue) -> None:
    q = open_queue(capacity=2)
    add_dead_letters(q, b"a", b"b")
    add_dead_letters(q, b"c")
    with pytest.raises(mpqueue.Full):
        q.dead.redrive()
    assert (len(q), bodies(q)) == (2, [b"c"])
    q.seal()
    with pytest.raises(mpqueue.Sealed):
        q.dead.redrive()
    assert bodies(q) == [b"c"]


def test_redrive_drops_duplicate_dead_letters_of_one_item(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    """Simulate a crash after the dead letter was written but before the original was acked."""
    q = open_queue()
    q.put(b"x")
    q.flush()
    before = tmp_path / "before"
    shutil.copytree(q.path, before)  # The item is still unacked in this copy.
    add_dead_letters(q)
    with q.consumer() as c:
        for item in c.drain():
            item.dead_letter()
    q.close()
    shutil.copytree(Path(q.path, "dead"), before / "dead")
    with mpqueue.Queue(before) as copy:
        with copy.consumer() as c, c.reserve(0) as item:
            item.dead_letter()
        assert [letter.body for letter in copy.dead] == [b"x", b"x"]
        one, two = (letter.id.rpartition(":")[2] for letter in copy.dead)
        assert one == two
        same = {letter.id for letter in copy.dead}
        assert copy.dead.redrive() == len(same)
        assert len(copy.dead) == 0
    mpqueue.destroy(before)


@pytest.mark.parametrize("bad", [-1, -0.5, float("nan")])
def test_invalid_limits_raise_and_drop_nothing(open_queue: OpenQueue, bad: float) -> None:
    q = open_queue()
    add_dead_letters(q, b"one", b"two")
    for name, act in (
        ("older", q.dead.sweep),
        ("keep", q.dead.sweep),
        ("limit", q.dead.redrive),
        ("timeout", q.dead.redrive),
    ):
        with pytest.raises(ValueError, match=f"{name} is {bad}"):
            act(**{name: bad})
    with pytest.raises(TypeError, match=r"keep is 0\.5"):
        q.dead.sweep(keep=0.5)
    assert (bodies(q), len(q)) == ([b"one", b"two"], 0)


def test_sweep_drops_by_age_and_by_count(
    open_queue: OpenQueue, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    q = open_queue()
    add_dead_letters(q, *(b"%d" % number for number in range(6)))
    assert q.dead.sweep() == 0, "nothing may expire without dead_retain"
    assert q.dead.sweep(older=3600) == 0
    assert q.dead.sweep(keep=4) == 2
    assert bodies(q) == [b"2", b"3", b"4", b"5"]
    q.set_options(dead_retain=3600)
    assert q.dead.sweep() == 0
    with mock.patch.object(
        dead_letters, "to_dead_letter", wraps=dead_letters.to_dead_letter
    ) as read:
        q.checkpoint()
    assert (len(q.dead), read.call_count) == (4, 1), "a checkpoint stops at the first recent one"
    real = time.time
    monkeypatch.setattr(time, "time", lambda: real() + 7200)
    with q.dead.queue.consumer(), caplog.at_level(logging.WARNING, "mpqueue"):
        q.checkpoint()  # The dead-letter queue is busy, so the sweep only logs a warning.
    assert "could not be dropped" in caplog.text
    assert len(q.dead) == 4
    q.checkpoint()
    assert (len(q.dead), q.stats().dead_items) == (0, 6)


def test_another_process_can_redrive_while_a_consumer_is_open(open_queue: OpenQueue) -> None:
    q = open_queue()
    ids = add_dead_letters(q, b"a")
    script = "import mpqueue, sys; print(mpqueue.Queue(sys.argv[1]).dead.redrive())"
    with q.consumer() as c:
        q.put(b"other")
        c.reserve(0).dead_letter()  # The consumer keeps the dead-letter queue open from here on.
        done = forked.run(
            [sys.executable, "-P", "-c", script, q.path], capture_output=True, text=True, check=True
        )
        assert done.stdout == "2\n"
        with c.reserve(0) as item:
            assert item.id == ids[0]
        c.reserve(0).dead_letter()
    assert bodies(q) == [b"other"]


def test_destroy_removes_the_dead_letter_queue(spool: Path) -> None:
    q = mpqueue.Queue(spool)
    add_dead_letters(q, b"a")
    letters = q.dead.queue
    uuids = (q.uuid, letters.uuid)
    with pytest.raises(mpqueue.QueueInUse):
        mpqueue.destroy(spool)
    q.close()
    assert letters.closed
    with mpqueue.Queue(spool / "dead") as dead_queue:
        with pytest.raises(mpqueue.QueueInUse, match="dead"):
            mpqueue.destroy(spool)
        assert len(dead_queue) == 1
    with mpqueue.Queue(spool, create=False) as q:
        assert len(q.dead) == 1, "a failed destroy must remove nothing"
    mpqueue.destroy(spool)
    assert not spool.exists()
    assert [uuid for uuid in uuids if os.path.exists(f"/dev/shm/sem.mpq-{uuid}")] == []


@pytest.mark.parametrize("left", ["nothing", "making-0123456789abcdef", "meta"])
def test_destroy_removes_a_partly_created_or_destroyed_dead_letter_queue(
    spool: Path, left: str
) -> None:
    mpqueue.Queue(spool).close()
    (spool / "dead").mkdir()
    if left == "meta":
        mpqueue.Queue(spool / "dead").close()
        (spool / "dead/meta").rename(spool / "dead/destroyed")
    elif left != "nothing":
        (spool / "dead" / left).write_bytes(b"x")
    mpqueue.destroy(spool)
    assert not spool.exists()


def test_destroy_keeps_unrelated_files_in_the_dead_directory(spool: Path) -> None:
    mpqueue.Queue(spool).close()
    (spool / "dead").mkdir()
    (spool / "dead/letter.txt").write_text("mine")
    mpqueue.destroy(spool)
    assert (spool / "dead/letter.txt").read_text() == "mine"


def test_verify_and_repair_cover_the_dead_letters(spool: Path) -> None:
    with mpqueue.Queue(spool, segment_size=65536) as q:
        add_dead_letters(q, b"whole", b"harmed", b"whole too")
    assert not verify(spool).findings
    segment = next((spool / "dead").glob("segment-*"))
    data = bytearray(segment.read_bytes())
    data[data.index(b"harmed")] ^= 1
    segment.write_bytes(data)
    report = verify(spool)
    assert report.corrupt
    assert {finding.file for finding in report.findings} == {f"dead/{segment.name}"}
    repaired = mpqueue.repair(spool)
    assert (repaired.lost_items, repaired.items) == (1, 2)
    assert not verify(spool).corrupt
    with mpqueue.Queue(spool) as q:
        assert bodies(q) == [b"whole", b"whole too"]
        with mpqueue.Queue(spool / "dead"), pytest.raises(mpqueue.QueueInUse):
            mpqueue.repair(spool)


def test_redrive_keeps_the_duplicate_of_a_dead_letter_that_becomes_corrupt(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def corrupt_and_settle(work: _Pass) -> None:
        with min((before / "dead").glob("segment-*")).open("r+b") as file:
            file.seek(file.read(1 << 16).index(b"harmed"))
            file.write(b"H")
        settle(work)

    q, settle = open_queue(), _Pass._settle
    q.put(b"harmed")
    before = shutil.copytree(q.path, tmp_path / "before")
    with q.consumer() as c:
        c.reserve(0).dead_letter()
    shutil.copytree(Path(q.path, "dead"), before / "dead")
    monkeypatch.setattr(_Pass, "_settle", corrupt_and_settle)
    with mpqueue.Queue(before) as copy:
        with copy.consumer() as c:
            c.reserve(0).dead_letter()
        assert (copy.dead.redrive(), bodies(copy)) == (0, [b"harmed"])
    mpqueue.destroy(before)


def test_corrupt_dead_letter_does_not_block_the_others(
    spool: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with mpqueue.Queue(spool, segment_size=65536) as q:
        add_dead_letters(q, b"whole", b"harmed", b"whole too", b"stays")
        segment = next((spool / "dead").glob("segment-*"))
        data = segment.read_bytes()
        with segment.open("r+b") as file:
            file.seek(data.index(b"harmed"))
            file.write(b"H")
        with caplog.at_level(logging.WARNING, "mpqueue"):
            assert q.dead.redrive(limit=2) == 2
        assert "skipped missing or corrupt data: 1 item" in caplog.text
        assert ([body for body, _, _ in drain(q)], bodies(q)) == (
            [b"whole", b"whole too"],
            [b"stays"],
        )


@pytest.mark.extended
@pytest.mark.parametrize("command", ["dead list spool", "dead retry spool --all", "backup spool b"])
def test_commands_report_a_corrupt_dead_letter(tmp_path: Path, command: str) -> None:
    with mpqueue.Queue(tmp_path / "spool", segment_size=65536) as q:
        add_dead_letters(q, b"intact", b"flipped")
    segment = min((tmp_path / "spool/dead").glob("segment-*"))
    with segment.open("r+b") as file:
        file.seek(file.read().index(b"flipped"))
        file.write(b"F")
    # A new process has no logging configuration.
    words = [sys.executable, "-m", "mpqueue", *command.split()]
    done = forked.run(words, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, "mpqueue verify" in done.stderr) == (5, True), done.stderr


def test_a_boolean_mask_is_not_a_selection(open_queue: OpenQueue) -> None:
    q = open_queue()
    add_dead_letters(q, b"keep", b"drop")
    with pytest.raises(TypeError, match="select contains False"):
        q.dead.drop([False, True])
    assert len(q.dead) == 2


def test_an_async_predicate_selects_nothing(open_queue: OpenQueue) -> None:
    async def never(letter: mpqueue.DeadLetter) -> bool:
        return False

    q = open_queue()
    add_dead_letters(q, b"keep")
    for operation in (q.dead.drop, q.dead.redrive):
        with pytest.raises(TypeError, match="cannot be awaited"):
            operation(never)  # type: ignore[arg-type]
    assert (len(q), len(q.dead)) == (0, 1)


def test_copied_queue_has_independent_dead_letters(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool) as q:
        ids = add_dead_letters(q, b"a", b"b")
        q.put(b"live")
    copy = tmp_path / "copy"
    shutil.copytree(spool, copy)
    with mpqueue.Queue(copy) as q:
        assert [letter.id for letter in q.dead] == ids
        assert q.dead.redrive() == 2
        assert sorted(body for body, _, _ in drain(q)) == [b"a", b"b", b"live"]
    with mpqueue.Queue(spool) as q:
        assert len(q.dead) == 2
    mpqueue.destroy(copy)


def test_forked_child_can_redrive_encoded_dead_letters(spool: Path) -> None:
    with mpqueue.Queue(spool, codec="json") as q:
        q.put({"user": 5})
        with q.consumer() as c:
            c.reserve().dead_letter()
        child = os.fork()
        if child == 0:
            os._exit(len(q.dead) + 10 * q.dead.redrive())
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 11
        with q.consumer() as c, c.reserve(0) as item:
            assert item.value == {"user": 5}


def test_closing_a_queue_closes_its_dead_letter_queue(open_queue: OpenQueue) -> None:
    q = open_queue()
    add_dead_letters(q, b"a")
    opened = q.dead.queue
    q.close()
    assert opened is not None and opened.closed
    for use in (q.dead.redrive, q.dead.purge):
        with pytest.raises(mpqueue.Closed):
            use()
    assert bodies(q) == [b"a"], "listing must still work after close"


def redrive_while_failing(q: mpqueue.Queue, redrive: Callable[[], int], park: bool) -> None:
    """Call `redrive` while a consumer thread dead-letters or parks each item again.

    The capacity is one item, so the redrive has to wait for the consumer after each item.
    """
    q.set_options(capacity=1)
    with q.consumer() as c:

        def fail(count: int) -> None:
            for _ in range(count):
                item = c.reserve()
                c.park(item) if park else item.dead_letter("again")

        thread = threading.Thread(target=fail, args=(4,))
        thread.start()
        assert redrive() == 4
        thread.join()
        assert (bodies(q), len(q)) == ([b"0", b"1", b"2", b"3"], 0)


@pytest.mark.parametrize("select", [None, lambda letter: True])
def test_item_dead_lettered_again_during_a_redrive_is_kept(
    open_queue: OpenQueue, select: Select | None
) -> None:
    """The new dead letter has the same id as the old one but is not a duplicate."""
    q = open_queue()
    ids = add_dead_letters(q, b"0", b"1", b"2", b"3")
    redrive_while_failing(q, lambda: q.dead.redrive(select, timeout=None), park=False)
    assert [letter.id for letter in q.dead] == ids


def test_item_parked_again_during_a_redrive_stays_parked(open_queue: OpenQueue) -> None:
    q = open_queue()
    add_dead_letters(q, b"0", b"1", b"2", b"3", reason="parked")
    with mpqueue.Queue(q.path) as other:
        redrive_while_failing(q, lambda: other.dead._unpark(None, timeout=None), park=True)


def test_dead_letter_added_during_a_drop_is_kept(open_queue: OpenQueue) -> None:
    q = open_queue()
    add_dead_letters(q, b"a", b"b")
    q.put(b"new")
    with q.consumer() as c:

        def select(letter: DeadLetter) -> bool:
            for item in c.drain():
                item.dead_letter()
            return True

        assert q.dead.drop(select) == 2
        assert bodies(q) == [b"new"]


@pytest.mark.extended
def test_unselected_dead_letters_stay_in_place_however_many(open_queue: OpenQueue) -> None:
    q = open_queue()
    add_dead_letters(q, b"first")
    assert q.dead.queue is not None
    q.dead.queue.put_many([b"kept"] * 33_000, atomic=False)
    far, _ = add_dead_letters(q, b"far", b"last")
    assert q.dead.redrive([far]) == 1
    assert [body for body, _, _ in drain(q)] == [b"far"]
    with q.dead.queue.consumer() as c:
        rest = [(item.seq, item.attempts) for item in c.drain(ack="on_read")]
    assert rest == [(seq, 1) for seq in range(1, 33_004) if seq != 33_002]


def test_an_oversized_dead_letter_does_not_block_the_others(open_queue: OpenQueue) -> None:
    q = open_queue(durability="none")
    ids = add_dead_letters(q, b"a", bytes(1000), b"b", bytes(2000), b"c")
    q.set_options(max_item=100)
    with pytest.raises(mpqueue.TooLarge, match=f"3 dead letters were moved, and 2 .*{ids[1]}"):
        q.dead.redrive()
    assert [letter.id for letter in q.dead] == [ids[1], ids[3]]
    with q.consumer() as c:
        assert [item.body for item in c.drain(ack="on_read")] == [b"a", b"b", b"c"]


def test_the_largest_item_can_be_redriven(spool: Path) -> None:
    with mpqueue.Queue(spool, max_bytes=4096) as q, q.consumer() as c:
        q.put(bytes(4096 - 48))
        c.reserve().dead_letter("bad")
        q.put(b"new")
        with pytest.raises(mpqueue.Full):
            q.dead.redrive()
        c.take()
        assert q.dead.redrive() == 1
        c.reserve().dead_letter("bad")
        q.set_options(max_bytes=4000)
        with pytest.raises(mpqueue.TooLarge):
            q.dead.redrive()


def test_a_redrive_into_a_full_queue_reports_its_progress(spool: Path) -> None:
    with mpqueue.Queue(spool, capacity=3) as q, q.consumer() as c:
        q.put_many([b"x"] * 3)
        for item in c.reserve_many(3):
            item.dead_letter("bad")
        q.put(b"new")
        with pytest.raises(mpqueue.Full, match="2 dead letters were moved; redrive again"):
            q.dead.redrive()
        c.take()
        assert (q.dead.redrive(), len(q), len(q.dead)) == (1, 3, 0)


def test_a_deleted_dead_letter_queue_is_reported_and_replaced(spool: Path) -> None:
    with mpqueue.Queue(spool) as q:
        q.put_many([b"deleted", b"kept"])
        with q.consumer() as consumer:
            consumer.reserve().dead_letter()
        assert len(q.dead) == 1
        shutil.rmtree(spool / "dead")
        assert len(q.dead) == 0
        assert [finding.file for finding in verify(spool).findings] == ["dead"]
        with q.consumer() as consumer:
            consumer.reserve().dead_letter()
        assert q.dead.redrive() == 1


def test_a_collection_selects_by_its_elements(open_queue: OpenQueue) -> None:
    class Column(UserList[str]):
        def __contains__(self, index: object) -> bool:  # A pandas Series searches its index.
            return index in range(len(self))

    ids = add_dead_letters(q := open_queue(), b"a", b"b", b"c")
    with pytest.raises(TypeError, match="numbered separately"):
        q.dead.drop(numpy.array([False, False, True]))
    assert q.dead.drop(Column(ids[1:])) == 2
    assert bodies(q) == [b"a"]
    assert q.dead.drop(numpy.array(ids[:1])) == 1


def test_a_closed_handle_does_not_report_zero_dead_letters(open_queue: OpenQueue) -> None:
    add_dead_letters(q := open_queue(), b"a")
    q.close()
    assert len(q.dead) == 1
    with pytest.raises(mpqueue.Closed):
        q.dead.redrive()


def test_a_subclass_with_its_own_arguments_can_redrive(spool: Path) -> None:
    class Jobs(mpqueue.Queue):
        def __init__(self) -> None:
            super().__init__(spool)

    with Jobs() as q:
        add_dead_letters(q, b"a")
        assert q.dead.redrive() == 1


@pytest.mark.parametrize("change", ["moved", "replaced", "deleted"])
def test_an_open_consumer_uses_the_current_dead_letter_directory(spool: Path, change: str) -> None:
    archive = spool.with_name("archive")
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        q.put_many([b"old", b"new"])
        consumer.reserve().dead_letter()
        assert len(q.dead) == 1
        (spool / "dead").rename(archive)
        if change == "replaced":
            mpqueue.Queue(spool / "dead").close()
        elif change == "deleted":
            shutil.rmtree(archive)
        assert len(q.dead) == 0
        consumer.reserve().dead_letter()
        assert bodies(q) == [b"new"]
        assert q.dead.purge() == 1
    if change != "deleted":
        with mpqueue.Queue(archive) as archived:
            assert (len(archived), archived.get()) == (1, b"old")


def test_selecting_a_letter_does_not_read_all_dead_letters(open_queue: OpenQueue) -> None:
    q = open_queue()
    add_dead_letters(q, *[b"x"] * 20)
    letters = list(q.dead)
    convert = dead_letters.to_dead_letter
    with mock.patch.object(dead_letters, "to_dead_letter", wraps=convert) as read:
        for letter in letters:
            assert q.dead.redrive([letter]) == 1
    assert read.call_count <= 2 * len(letters)


def test_a_dead_letter_cannot_be_dead_lettered_again(open_queue: OpenQueue, tmp_path: Path) -> None:
    add_dead_letters(q := open_queue(), b"a")
    (tmp_path / "link").symlink_to(q.dead.path)
    with mpqueue.Queue(tmp_path / "link") as dead, dead.consumer() as consumer:
        item = consumer.reserve()
        with pytest.raises(OSError, match="already a dead letter"):
            item.dead_letter()
        item.release()
    assert bodies(q) == [b"a"]
    assert q.dead.redrive() == 1


def test_redrive_ignores_the_max_attempts_of_the_dead_letter_queue(open_queue: OpenQueue) -> None:
    add_dead_letters(q := open_queue(), b"a", b"b", b"c")
    q.dead.queue.set_options(max_attempts=1)
    with q.dead.queue.consumer() as consumer:
        for item in consumer.reserve_many(3):
            item.nack()
    assert (q.dead.redrive(list(q.dead)[2:]), q.dead.redrive()) == (1, 2)


def test_an_exhausted_dead_letter_is_explained_and_blocks_no_others(
    open_queue: OpenQueue, caplog: pytest.LogCaptureFixture
) -> None:
    add_dead_letters(q := open_queue(), b"a", b"b")
    q.dead.queue.set_options(max_attempts=1)
    with q.dead.queue.consumer() as consumer:
        consumer.reserve().nack()
        with consumer.reserve() as item:
            assert item.body == b"b"
        assert consumer.reserve(0) is None
    assert "mpqueue dead retry" in caplog.text and "dead/dead" not in caplog.text


def test_closing_explains_why_a_failed_dead_letter_is_unacked(open_queue: OpenQueue) -> None:
    add_dead_letters(q := open_queue(), b"a")
    dead = q.dead.queue

    def work() -> None:
        value = dead.get()
        try:
            raise KeyError(value)
        finally:
            dead.task_done()

    with pytest.raises(KeyError):
        work()
    with pytest.warns(RuntimeWarning, match="already a dead letter"):
        dead.close()


def test_a_loop_that_redrives_by_id_takes_linear_time(open_queue: OpenQueue) -> None:
    add_dead_letters(q := open_queue(), *[b"x"] * 20)
    letters = list(q.dead)
    with mock.patch.object(
        dead_letters, "to_dead_letter", wraps=dead_letters.to_dead_letter
    ) as read:
        assert [q.dead.redrive([letter.id]) for letter in letters] == [1] * 20
    assert read.call_count <= 3 * 20


@pytest.mark.extended
@pytest.mark.parametrize("store", [False, True])
@pytest.mark.parametrize("by_id", [True, False])
def test_a_redrive_decodes_only_the_selected_and_new_dead_letters(
    open_queue: OpenQueue, store: bool, by_id: bool
) -> None:
    q: Any = StoreQueue(MemoryStore()) if store else open_queue()
    with q:
        ids = add_dead_letters(q, *[b"x"] * 12)
        letters = list(q.dead)
        with mock.patch.object(extension, "unpack_history", wraps=extension.unpack_history) as read:
            for letter in reversed(letters):
                assert q.dead.redrive([letter.id if by_id else letter]) == 1
                add_dead_letters(q)  # The item fails again.
        assert read.call_count <= 4 * 12
        assert [letter.id for letter in q.dead] == ids[::-1]
        assert q.dead.drop(ids[1:]) == 11
        assert q.dead.drop(ids) == 1


@pytest.mark.extended
@pytest.mark.parametrize("by_id", [True, False])
def test_a_search_stops_at_the_limit(open_queue: OpenQueue, by_id: bool) -> None:
    add_dead_letters(q := open_queue(), *[b"x"] * 12)
    selected = [letter.id if by_id else letter for letter in q.dead]
    with mock.patch.object(extension, "unpack_history", wraps=extension.unpack_history) as read:
        for _ in selected:
            assert q.dead.redrive(selected, limit=1) == 1
    assert read.call_count <= 3 * 12


@pytest.mark.extended
def test_an_id_is_found_although_an_earlier_scan_missed_it(open_queue: OpenQueue) -> None:
    ids = add_dead_letters(q := open_queue(), b"unfinished", b"b", b"c")
    with mpqueue.inspect(q.dead.path) as view:
        offset = next(view.items()).offset
    claimed = (q.dead.queue._incarnation << 8 | layout.CLAIMED).to_bytes(8, "little")
    with open(Path(q.dead.path, layout.segment_name(1)), "r+b") as file:
        published = os.pread(file.fileno(), 8, offset)
        os.pwrite(file.fileno(), claimed, offset)
        assert q.dead.drop([ids[0]]) == 0
        os.pwrite(file.fileno(), published, offset)
    assert q.dead.drop([ids[1]]) == 1
    assert q.dead.drop([ids[0], "unknown"]) == 1
    assert bodies(q) == [b"c"]


def test_selecting_one_dead_letter_does_not_load_the_others(open_queue: OpenQueue) -> None:
    add_dead_letters(q := open_queue(), b"first")
    q.dead.queue.put_many([b"x"] * 600)
    ids = add_dead_letters(q, b"a", b"b", b"c")
    last = list(q.dead)[-1]
    assert q.dead.drop([ids[0]]) == 1
    skip = mock.Mock(wraps=mpqueue.Consumer._redrive_skip)
    with (
        mock.patch.object(mpqueue.Consumer, "_redrive_skip", lambda *args: skip(*args)),
        mock.patch.object(dead_letters, "records_of", side_effect=AssertionError),
    ):
        assert q.dead.drop([replace(last, id="another"), "unknown"]) == 0
        assert q.dead.redrive([last]) == 1
        assert q.dead.redrive(ids, limit=1) == 1
    assert skip.call_count < 10
    assert drain(q) == [(b"c", ids[2], 1), (b"b", ids[1], 1)]
    assert [attempts for *_, attempts in drain(q.dead.queue)] == [1] * 601


def test_peek_does_not_read_the_removed_dead_letters(open_queue: OpenQueue) -> None:
    add_dead_letters(q := open_queue(), b"a", b"b", b"c")
    q.dead.redrive(limit=2)
    with mock.patch.object(SegmentScan, "_follow_lengths", side_effect=AssertionError):
        assert q.dead.peek().body == b"c"


def test_an_id_selects_every_dead_letter_that_shares_it(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = dead_letters.to_dead_letter
    monkeypatch.setattr(
        dead_letters,
        "to_dead_letter",
        lambda *args: replace(read(*args), id=str(args[0].body, "ascii")),
    )
    add_dead_letters(q := open_queue(), b"a", b"b", b"c", b"d", b"b")
    assert [q.dead.drop([name]) for name in "ab"] == [1, 2]
    add_dead_letters(q, b"c")
    assert q.dead.drop(["c"]) == 2


def test_sweep_refuses_a_flag_or_a_timestamp(open_queue: OpenQueue) -> None:
    q = open_queue()
    add_dead_letters(q, b"a")
    for name in ("older", "keep"):
        with pytest.raises(TypeError, match=f"{name} is False"):
            q.dead.sweep(**{name: False})
    with pytest.raises(ValueError, match="timestamp"):
        q.dead.sweep(older=q.dead.peek().dead_at)
    assert (q.dead.sweep(older=float("inf")), len(q.dead)) == (0, 1)


def test_a_set_of_dead_letters_is_a_selection(open_queue: OpenQueue) -> None:
    q = open_queue()
    add_dead_letters(q, b"a", b"b")
    assert q.dead.drop(set(q.dead) - {q.dead.peek()}) == 1
    assert bodies(q) == [b"a"]


@pytest.mark.extended
def test_an_empty_sealed_dead_letter_queue_has_nothing_to_select(open_queue: OpenQueue) -> None:
    add_dead_letters(q := open_queue(), b"a")
    letters = list(q.dead)
    q.dead.queue.seal()
    assert q.dead.drop(letters) == 1
    assert (q.dead.drop(letters), q.dead.redrive(), q.dead.purge()) == (0, 0, 0)
