"""Restoring over a closed queue never reuses an id and never loses a later put.

The main test performs random puts, acks, copies and restores. Its parameter is the seed.
"""

import random
import shutil
from pathlib import Path

import pytest

import mpqueue
from instruments import exhaustive
from mpqueue._model import layout
from mpqueue.cli import main
from mpqueue.reader import verify


def replace_if_changed(source: str, target: str) -> None:
    """Copy one file as rsync does."""
    path = Path(target)
    if not path.exists() or path.read_bytes() != Path(source).read_bytes():
        Path(shutil.copy2(source, target + ".part")).replace(path)


@pytest.mark.parametrize("seed", [0, 1, 2, *exhaustive(*range(3, 10))])
def test_restore_over_a_queue(spool: Path, tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    copy = replace_if_changed if seed % 2 else shutil.copy2
    mpqueue.Queue(spool, segment_size=65536).close()
    bodies: dict[str, bytes] = {}
    pending: set[bytes] = set()
    copies = []
    for turn in range(8):
        copies.append((shutil.copytree(spool, tmp_path / str(turn)), set(pending)))
        if rng.random() < 0.6:
            source, saved = rng.choice(copies)
            shutil.copytree(source, spool, dirs_exist_ok=True, copy_function=copy)
            pending = set(saved)
        with mpqueue.Queue(spool) as queue:
            for _ in range(rng.choice([1, 1, 2, 20])):
                queue.put(body := rng.randbytes(9000), block=False)
                pending.add(body)
            if rng.random() < 0.3:
                continue
            with queue.consumer(on_loss=lambda loss: None) as consumer:
                while (item := consumer.reserve(0)) is not None:
                    assert bodies.setdefault(item.id, item.body) == item.body
                    pending.discard(item.body)
                    item.ack()
            assert (len(pending), len(queue)) == (0, 0)


@pytest.mark.each_value
@pytest.mark.parametrize("saved", [0, 2, 10])
@pytest.mark.parametrize("later", [0, 1, 30])
def test_a_backup_copied_over_a_queue_has_exactly_its_items(
    spool: Path, tmp_path: Path, saved: int, later: int
) -> None:
    bodies = [bytes([number]) * 9000 for number in range(saved)]
    with mpqueue.Queue(spool, segment_size=65536) as queue, queue.consumer() as consumer:
        queue.put(b"letter")
        consumer.reserve().dead_letter("test")
        for body in bodies:
            queue.put(body)
        mpqueue.backup(spool, tmp_path / "old")
        for _ in range(later):
            queue.put(bytes(9000))
        queue.dead.purge()
        for _ in range(saved + later):
            consumer.take()
    shutil.copytree(tmp_path / "old", spool, dirs_exist_ok=True)
    with mpqueue.inspect(spool) as view:
        assert ([item.body for item in view.items()], view.unreadable) == (bodies, 0)
    assert [each for each in verify(spool).findings if each.severity != "note"] == []
    assert mpqueue.repair(spool, dry_run=True).lost_items == 0
    assert main(["destroy", str(spool)]) == 2
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        assert [letter.body for letter in queue.dead] == [b"letter"]
        queue.put(b"new", block=False)
        assert [consumer.take().body for _ in range(saved + 1)] == [*bodies, b"new"]
        assert (len(queue), queue.stats().lost_items, queue.stats().torn_items) == (0, 0, 0)


@pytest.mark.parametrize("acked", [0, 20])
def test_a_backup_that_replaces_only_missing_files_is_refused(
    spool: Path, tmp_path: Path, acked: int
) -> None:
    bodies = [bytes([number]) * 9000 for number in range(40)]
    with mpqueue.Queue(spool, segment_size=65536) as queue, queue.consumer() as consumer:
        queue.put(bodies[0])
        mpqueue.backup(spool, tmp_path / "old")
        queue.put_many(bodies[1:], atomic=False)
        for _ in range(acked):
            consumer.take()
    (spool / "meta").unlink()
    for path in (tmp_path / "old").iterdir():
        if not (spool / path.name).exists():
            shutil.copy2(path, spool)
    for call in mpqueue.Queue, mpqueue.repair, mpqueue.inspect:
        with pytest.raises(mpqueue.FormatError, match="delete `meta` and run `mpqueue repair`"):
            call(spool)
    (spool / "meta").unlink()
    assert mpqueue.repair(spool).lost_items == 0
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == bodies[acked:]


@pytest.mark.parametrize("remedy", ["copy", "repair"])
def test_an_interrupted_copy_of_a_backup_is_refused(
    spool: Path, tmp_path: Path, remedy: str
) -> None:
    with mpqueue.Queue(tmp_path / "original") as queue:
        queue.put(b"saved")
    mpqueue.backup(tmp_path / "original", old := tmp_path / "old")
    shutil.copytree(old, spool, ignore=shutil.ignore_patterns("cursor"))
    for _ in range(2):
        with pytest.raises(mpqueue.FormatError, match="copy of a backup is incomplete"):
            mpqueue.Queue(spool)
    if remedy == "copy":
        shutil.copy2(old / "cursor", spool)
    else:
        mpqueue.repair(spool)
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"saved"]


@pytest.mark.parametrize("later", [1, 30])
def test_leftover_segments_are_reported(
    spool: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, later: int
) -> None:
    with mpqueue.Queue(spool, segment_size=65536) as queue:
        queue.put(b"saved")
        mpqueue.backup(spool, tmp_path / "old")
        queue.put_many([bytes(9000)] * later, atomic=False)
    shutil.copytree(tmp_path / "old", spool, dirs_exist_ok=True)
    for _ in range(2):
        mpqueue.Queue(spool).close()
    assert caplog.text.count("were moved to corrupt/") == (later > 1)


@pytest.mark.parametrize("new_epoch", [False, True])
def test_inspect_agrees_with_recovery_about_a_restored_plain_copy(
    spool: Path, tmp_path: Path, new_epoch: bool
) -> None:
    with mpqueue.Queue(spool, segment_size=65536) as queue:
        queue.put(b"saved")
    shutil.copytree(spool, tmp_path / "old")
    if new_epoch:
        mpqueue.repair(spool)
    with mpqueue.Queue(spool) as queue:
        for _ in range(20):
            queue.put(bytes(9000))
    shutil.copytree(tmp_path / "old", spool, dirs_exist_ok=True)
    with mpqueue.inspect(spool) as view:
        seen, unreadable = [item.id for item in view.items()], view.unreadable
    with mpqueue.Queue(spool) as queue, queue.consumer(on_loss=lambda loss: None) as consumer:
        received = []
        while (item := consumer.reserve(0)) is not None:
            received.append(item.id)
            item.ack()
        assert (received, queue.stats().lost_items) == (seen, unreadable)


def test_changing_the_mode_of_an_open_queue_is_not_a_restore(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"item")
        (spool / "meta").chmod(0o640)
        with mpqueue.inspect(spool) as view:
            assert view.trusted
        assert mpqueue.backup(spool, spool.with_name("copy")).items == 1


def test_writing_meta_is_not_a_restore(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"item")
        queue.seal()
    with mpqueue.Queue(spool) as queue:
        assert queue.stats().recoveries == 0


@pytest.mark.parametrize("newer", [False, True])
def test_dead_letters_that_outlive_a_restore_are_reported(
    spool: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, newer: bool
) -> None:
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put(b"job")
        mpqueue.backup(spool, tmp_path / "before")
        consumer.reserve().dead_letter()
        mpqueue.backup(spool, tmp_path / "after")
    shutil.copytree(tmp_path / ("before" if newer else "after"), spool, dirs_exist_ok=True)
    for _ in range(2):
        with mpqueue.Queue(spool) as queue:
            assert (len(queue), len(queue.dead)) == (newer, 1)
    assert caplog.text.count("the existing ones were kept") == newer


def test_a_backup_copied_over_older_segments_does_not_adopt_their_items_or_keys(
    spool: Path, tmp_path: Path
) -> None:
    standby = tmp_path / "standby"
    with mpqueue.Queue(spool, segment_size=65536, key_window=100) as q, q.consumer() as consumer:

        def process(count: int) -> None:
            for _ in range(count):
                q.put(bytes(9000))
                consumer.take()
            consumer.checkpoint()

        q.put(b"acked on Tuesday")
        slow = consumer.reserve()
        process(20)
        mpqueue.backup(spool, standby)
        slow.ack()
        process(40)
        q.put(b"still queued", delay=3600)
        process(20)
        mpqueue.backup(spool, tmp_path / "tuesday")
    with mpqueue.Queue(standby) as q:
        q.put(b"overwritten", key="order")
    shutil.copytree(tmp_path / "tuesday", standby, dirs_exist_ok=True)

    def bodies() -> list[bytes]:
        with mpqueue.inspect(standby) as view:
            return [item.body for item in view.items()]

    assert bodies() == [b"still queued"]
    with mpqueue.Queue(standby) as q:
        q.put(b"repeated", key="order")
        assert (len(q), q.stats().lost_items) == (2, 0)
    assert bodies() == [b"still queued", b"repeated"]


@pytest.mark.parametrize("erased", [1, 2], ids=["one copy is corrupt", "older backup"])
def test_missing_backup_tags_cost_no_items(spool: Path, tmp_path: Path, erased: int) -> None:
    with mpqueue.Queue(spool, segment_size=65536) as queue:
        queue.put_many([bytes(9000)] * 20, atomic=False)
    mpqueue.backup(spool, copy := tmp_path / "copy")
    segments = sorted(copy.glob("segment-*"))
    for path in segments if erased == 2 else segments[:1]:
        with path.open("r+b") as file:
            for header in (layout.SEGMENT_HEADER_A, layout.SEGMENT_HEADER_B)[:erased]:
                file.seek(header + layout.SEGMENT_BACKUP_TAG)
                file.write(bytes(16))
    with mpqueue.inspect(copy) as view:
        assert len(list(view.items())) == 20
    with mpqueue.Queue(copy) as queue:
        assert (len(queue), queue.stats().lost_items) == (20, 0)
