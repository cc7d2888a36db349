"""A backup is a consistent snapshot, even while other processes use the queue.

One test compares backups with the timestamped logs of real producers and a consumer. Others force
rare interleavings by modifying the queue between the steps of a backup.
"""

import errno
import os
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import forked
import mpqueue
from mpqueue._core import backup
from mpqueue._model import layout
from mpqueue.cli import main
from mpqueue.reader import verify

SMALL: dict[str, Any] = {"segment_size": 1 << 16, "durability": "none"}

WORKER_SCRIPT = """
    import sys, time
    import mpqueue

    role, path, log = sys.argv[1:]
    with mpqueue.Queue(path) as queue, open(log, "w") as done:
        number = 0
        while role == "put":
            print(queue.put(b"%d " % number * 40), time.monotonic_ns(), file=done, flush=True)
            number += 1
        with queue.consumer() as consumer:
            kept = []
            while item := consumer.reserve():
                if item.seq % 50 == 0:
                    kept.append(item)
                    continue
                print(item.seq, time.monotonic_ns(), file=done, flush=True)
                item.ack()
"""


def contents(path: Path) -> list[tuple[Any, ...]]:
    """Consume and ack all ready items, and return their fields."""
    with mpqueue.Queue(path, create=False, raw=True) as queue, queue.consumer() as consumer:
        return [
            (item.seq, item.id, item.body, item.headers, item.key, item.attempts)
            for item in consumer.drain(ack="on_read")
        ]


def bodies(path: Path) -> list[bytes]:
    return [row[2] for row in contents(path)]


def timestamps(log: Path) -> dict[int, int]:
    lines = [line for line in log.read_text().splitlines(True) if line.endswith("\n")]
    return {int(line.split()[0]): int(line.split()[1]) for line in lines}


@pytest.mark.exhaustive
@pytest.mark.crash
def test_backup_of_a_busy_queue_is_consistent(spool: Path, tmp_path: Path) -> None:
    # The queue grows during each backup, which syncs every segment. The limit bounds that work.
    mpqueue.Queue(spool, **SMALL, max_segments=100).close()
    code = textwrap.dedent(WORKER_SCRIPT)
    logs = {name: tmp_path / name for name in ("put", "put2", "ack")}
    workers = [
        forked.Popen([sys.executable, "-P", "-c", code, name[:3], spool, log])
        for name, log in logs.items()
    ]
    copies = []
    try:
        for number in range(6):
            while len(timestamps(logs["ack"]) if logs["ack"].exists() else ()) < 500 * (number + 1):
                time.sleep(0.01)
            began = time.monotonic_ns()
            result = mpqueue.backup(spool, tmp_path / f"copy{number}")
            copies.append((began, time.monotonic_ns(), result))
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
    accepted = timestamps(logs["put"]) | timestamps(logs["put2"])
    acked = timestamps(logs["ack"])  # Each timestamp precedes its ack.
    for began, ended, result in copies:
        found = {row[0] for row in contents(Path(result.path))}
        before = {seq for seq, when in accepted.items() if when < began}
        assert before - {seq for seq, when in acked.items() if when < ended} <= found
        assert verify(result.path).corrupt == 0
        with mpqueue.Queue(result.path) as queue:
            stats = queue.stats()
            assert (stats.lost_items, stats.torn_items) == (0, 0)


def test_backup_preserves_everything_except_the_queue_uuid(spool: Path, tmp_path: Path) -> None:
    options = {**SMALL, "max_attempts": 3, "key_window": 64, "capacity": 500, "mode": 0o660}
    with mpqueue.Queue(spool, **options) as queue:
        for number in range(100):
            queue.put(b"%d" % number * 2000, key=f"key {number}", headers={"n": str(number)})
        queue.put(b"later", delay=5000)
        with queue.consumer() as consumer:
            consumer.ack_many(consumer.reserve_many(60))
            consumer.reserve().dead_letter("broken")
            held = consumer.reserve_many(10)
            consumer.ack_many(held[1::2])
            held[0].nack()
            result = mpqueue.backup(spool, tmp_path / "copy")
            for item in held[2::2]:  # In the copy, these deliveries count as attempts.
                item.nack()
        assert (result.items, result.dead_letters) == (len(queue), 1)
        copy = tmp_path / "copy"
        assert result.disk_bytes == sum(f.stat().st_size for f in copy.rglob("*") if f.is_file())
        assert {f.stat().st_mode & 0o777 for f in copy.glob("*-*")} == {0o660}
        with mpqueue.Queue(copy) as other:
            assert other.options == queue.options
            assert other.uuid != queue.uuid
            assert other.stats().delayed_items == 1
            assert [letter.reason for letter in other.dead] == ["broken"]
            assert other.put(b"", key="key 50") == 51, "an acked key must still deduplicate"
            new = {other.put(b"there"), other.put(b"there")}
        queue.put(b"here")
        queue.put(b"here")
    there, here = contents(copy), contents(spool)
    assert [row for row in there if row[0] not in new] == here[:-2]
    assert len({row[1] for row in there[-2:] + here[-2:]}) == 4, "new items need distinct ids"


def test_each_restored_copy_is_an_independent_queue(
    spool: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Items keep their ids, even in a copy of a copy, and the first open is not a recovery."""
    places = [tmp_path / name for name in ("first", "second", "third")]
    with mpqueue.Queue(spool, **SMALL, key_window=8) as queue:
        queue.put(b"1", key="one")
        mpqueue.backup(spool, tmp_path / "copy")
        for place in places[:2]:
            shutil.copytree(tmp_path / "copy", place)
        with mpqueue.Queue(places[1], raw=True) as second:
            second.put(b"2")
            mpqueue.backup(places[1], places[2])
        opened = [mpqueue.Queue(place) for place in places]
        assert not [record for record in caplog.records if record.levelname == "WARNING"]
        assert {other.stats().recoveries for other in opened} == {0}
        uuids = [queue.uuid, *(other.uuid for other in opened)]
        assert len(set(uuids)) == 4
        for other in opened:
            assert other.put(b"", key="one") == 1, "the key must still deduplicate"
            other.put(b"new")
        for place, origins in zip(places, ([0, 1], [0, 2, 2], [0, 2, 3]), strict=True):
            with mpqueue.inspect(place) as view:
                names = [record.id for record in view.items()]
            assert [name[:32] for name in names] == [uuids[birth] for birth in origins]
        for other in opened:
            assert other.get_nowait() == b"1"
            other.task_done()
            other.close()
        for place, uuid in zip(places, uuids[1:], strict=True):
            mpqueue.destroy(place)
            assert not place.exists()
            assert not os.path.exists(f"/dev/shm/sem.mpq-{uuid}")
        assert os.path.exists(f"/dev/shm/sem.mpq-{queue.uuid}")


def test_opening_a_sparse_copy_allocates_its_segments(spool: Path, tmp_path: Path) -> None:
    """Writing to a hole left by cp would fail later if the disk were full."""
    with mpqueue.Queue(spool, **SMALL) as queue:
        queue.put(b"item")
    copy = tmp_path / "copy"
    subprocess.run(["cp", "-r", "--reflink=never", "--sparse=always", spool, copy], check=True)

    def holes() -> list[str]:
        found = {path.name: path.stat() for path in copy.glob("segment-*")}
        return [name for name, file in found.items() if file.st_blocks * 512 < file.st_size]

    assert holes()
    with mpqueue.Queue(copy) as queue:
        assert not holes()
        assert queue.get() == b"item"


STEPS = ("read_acks", "lock_segments", "write")


def before_step(monkeypatch: pytest.MonkeyPatch, which: int, act: Callable[[], object]) -> None:
    """Call `act` once, before backup step number `which`.

    Steps are numbered from 0 and include those for the dead-letter queue.
    """
    taken = 0

    def stepping(real: Callable[..., Any]) -> Callable[..., Any]:
        def stepped(*args: Any) -> Any:
            nonlocal taken
            taken += 1
            if taken == which + 1:
                act()
            return real(*args)

        return stepped

    for name in STEPS:
        monkeypatch.setattr(backup._Snapshot, name, stepping(getattr(backup._Snapshot, name)))


def test_later_puts_do_not_displace_the_deduplication_keys_of_a_backup(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool, **SMALL, key_window=100) as queue, queue.consumer() as consumer:

        def put_and_ack(numbers: range, size: int) -> None:
            for number in numbers:
                queue.put(bytes(size), key=str(number))
                consumer.reserve().ack()
                if number % 50 == 0:
                    consumer.checkpoint()

        put_and_ack(range(1, 101), 5000)
        before_step(monkeypatch, 2, lambda: put_and_ack(range(101, 5001), 500))
        mpqueue.backup(spool, tmp_path / "copy")
    with mpqueue.Queue(tmp_path / "copy") as copy:
        assert [copy.put(b"", key=str(number)) for number in range(1, 101)] == [*range(1, 101)]


def test_segments_reclaimed_during_a_backup_are_copied_intact(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool, **SMALL, keep_segments=4) as queue:
        expected = [b"%d" % number * 5000 for number in range(50)]
        queue.put_many(expected, atomic=False)

        def drain_and_fill() -> None:
            with queue.consumer() as consumer:
                for number in range(100):
                    consumer.take(0)
                    queue.put(b"%d" % (1000 + number) * 5000)
                consumer.checkpoint()

        before_step(monkeypatch, 2, drain_and_fill)
        result = mpqueue.backup(spool, tmp_path / "copy")
        assert min(int(path.name[-12:]) for path in spool.glob("segment-*")) > 5
    assert result.items == 50
    shutil.copytree(tmp_path / "copy", tmp_path / "bare", ignore=shutil.ignore_patterns("cursor"))
    assert mpqueue.repair(tmp_path / "bare").lost_items == 0
    assert bodies(tmp_path / "copy") == bodies(tmp_path / "bare") == expected


def test_backup_retries_if_segments_are_deleted_before_it_locks_them(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool, **SMALL, keep_segments=0) as queue:
        queue.put(b"0")

        def drain() -> None:
            queue.put_many([b"%d" % number * 5000 for number in range(1, 50)], atomic=False)
            with queue.consumer() as consumer:
                consumer.ack_many(consumer.reserve_many(40))
                consumer.checkpoint()

        before_step(monkeypatch, 1, drain)
        mpqueue.backup(spool, tmp_path / "copy")
    assert bodies(tmp_path / "copy") == [b"%d" % number * 5000 for number in range(40, 50)]


def test_backup_retries_if_a_newly_detached_segment_is_deleted(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool, **SMALL, keep_segments=0) as queue, queue.consumer() as consumer:
        queue.put(b"held")
        item = consumer.reserve()

        def hold_then_resolve(*args: Any) -> Any:
            monkeypatch.undo()
            for _ in range(5):
                queue.put(bytes(40_000))
                consumer.reserve().ack()
            for _ in range(2):  # Reclamation waits for both cursor slots.
                consumer.checkpoint()
            control = backup.read_control(*args)
            assert control is not None
            assert control.consumer["held_items"] == 1
            assert control.values["oldest_generation"] > 1
            item.ack()
            consumer.close()
            assert not (spool / layout.segment_name(1)).exists()
            return control

        monkeypatch.setattr(backup, "read_control", hold_then_resolve)
        result = mpqueue.backup(spool, tmp_path / "copy")
    assert (result.items, verify(result.path).corrupt) == (0, False)


@pytest.mark.each_value
@pytest.mark.parametrize("step", range(3))
@pytest.mark.parametrize("action", ["hold", "resolve", "compact"])
def test_backup_is_consistent_while_held_items_change(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, action: str, step: int
) -> None:
    with mpqueue.Queue(spool, **SMALL, max_segments=12) as queue, queue.consumer() as consumer:
        in_flight: list[mpqueue.Item[bytes]] = []
        snapshots: list[set[bytes]] = []
        unresolved: set[bytes] = set()

        def hold(number: int, delay: float) -> None:
            """Leave one item unresolved in each of `number` segments."""
            for _ in range(number):
                body = os.urandom(8)
                unresolved.add(body)
                queue.put(body, delay=delay)
                in_flight.extend(consumer.reserve_many(1, timeout=0))
                queue.put(bytes(48_900), timeout=30)
                consumer.reserve(0).ack()
                consumer.checkpoint()

        def act() -> None:
            if action == "resolve":
                unresolved.difference_update(bytes(item.body) for item in in_flight)
                consumer.ack_many(in_flight)
            hold(2 if action == "hold" else 12, 3600 if action != "hold" else 0)
            assert action == "hold" or queue.stats().items_moved
            snapshots.append(set(unresolved))

        hold(2, 3600)
        hold(3, 0)
        snapshots.append(set(unresolved))
        before_step(monkeypatch, step, act)
        result = mpqueue.backup(spool, tmp_path / "copy")
    assert not [found for found in verify(result.path).findings if found.severity != "note"]
    with mpqueue.Queue(result.path) as copy, copy.consumer() as consumer:
        with mpqueue.inspect(result.path) as view:
            records = list(view.items())
        found = {record.body for record in records}
        if step == 1:  # The copy has the puts, but not the acks, that followed read_acks().
            found.discard(bytes(48_900))
        assert found in snapshots
        stats = copy.stats()
        assert (stats.depth, result.items, stats.lost_items) == (len(records), len(records), 0)
        delivered = [item.seq for item in consumer.drain(ack="on_read")]
        assert delivered == [record.seq for record in records if not record.due_at]


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("way", ["dead-letter", "redrive"])
@pytest.mark.parametrize("step", range(6))
def test_backup_includes_an_item_being_dead_lettered_or_redriven(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str, step: int
) -> None:
    with mpqueue.Queue(spool, **SMALL) as queue:
        queue.put(b"first")
        queue.put(b"moves")
        with queue.consumer() as consumer:
            consumer.reserve().dead_letter()
            item = consumer.reserve()
            if way == "redrive":
                item.dead_letter()
                before_step(monkeypatch, step, queue.dead.redrive)
            else:
                before_step(monkeypatch, step, item.dead_letter)
            mpqueue.backup(spool, tmp_path / "copy")
    with mpqueue.Queue(tmp_path / "copy") as copy:
        dead = {letter.body for letter in copy.dead}
    assert dead | set(bodies(tmp_path / "copy")) == {b"first", b"moves"}


def killed_at(step: int, spool: Path, copy: Path) -> bool:
    """Fork a backup that is killed at write call number `step`. Return whether it was killed."""
    child = os.fork()
    if child == 0:
        left = step
        os.fsync = lambda descriptor: None  # Surviving SIGKILL does not require fsync.

        def counting(real: Callable[..., Any]) -> Callable[..., Any]:
            def counted(*args: Any, **kwargs: Any) -> Any:
                nonlocal left
                left -= 1
                if left < 0:
                    os.kill(os.getpid(), signal.SIGKILL)
                return real(*args, **kwargs)

            return counted

        for name in ("fsync", "rename", "posix_fallocate", "pwrite", "write"):
            setattr(os, name, counting(getattr(os, name)))
        try:
            mpqueue.backup(spool, copy)
        finally:
            os._exit(0)
    return os.waitpid(child, 0)[1] == signal.SIGKILL


@pytest.mark.exhaustive
@pytest.mark.crash
def test_killed_backup_leaves_no_partial_queue_and_can_be_repeated(
    spool: Path, tmp_path: Path
) -> None:
    with mpqueue.Queue(spool, **SMALL) as queue:
        queue.put_many([b"a" * 30000, b"b" * 30000, b"c" * 30000], atomic=False)
        with queue.consumer() as consumer:
            consumer.reserve().dead_letter()
    copy, partial = tmp_path / "copy", tmp_path / "copy.mpqueue-tmp"
    step = 0
    while killed_at(step, spool, copy):
        step += 1
        if copy.exists():  # The backup was complete except for the final sync.
            assert len(bodies(copy)) == 2
            shutil.rmtree(copy)
        elif (partial / "meta").exists():
            assert verify(partial).counts.ready == 2
    assert step > 20
    assert not partial.exists()
    assert len(bodies(copy)) == 2


def test_failed_backup_leaves_no_files(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool, **SMALL) as queue:
        queue.put(b"item")

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", full)
    with pytest.raises(OSError, match=r"No space.*another disk"):
        mpqueue.backup(spool, tmp_path / "copy")
    assert [path.name for path in tmp_path.iterdir()] == ["spool"]


def test_missing_segments_are_reported_as_lost_in_the_backup(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool, **SMALL) as queue:
        queue.put_many([b"%d" % number * 5000 for number in range(30)], atomic=False)
        last = max(int(path.name[-12:]) for path in spool.glob("segment-*"))
        used = [g for g in range(1, last + 1) if verify(spool).counts.ready]
    assert used
    for generation in (1, last - 1):
        (spool / layout.segment_name(generation)).unlink()
    assert main(["backup", str(spool), str(tmp_path / "copy")]) == 5
    losses: list[mpqueue.Corrupt] = []
    with (
        mpqueue.Queue(tmp_path / "copy") as copy,
        copy.consumer(on_loss=losses.append) as consumer,
    ):
        found = len(list(consumer.drain(ack="on_read")))
    assert found + sum(loss.lost_items for loss in losses) == 30


def test_destination_must_be_new_or_empty(
    spool: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with mpqueue.Queue(spool, **SMALL) as queue:
        queue.put(b"item")
        taken = tmp_path / "taken"
        taken.mkdir()
        assert main(["backup", str(spool), str(taken)]) == 0, "an empty directory is allowed"
        assert "1 item," in capsys.readouterr().out
        before = sorted(taken.iterdir())
        assert main(["backup", str(spool), str(taken)]) == 2
        assert "must be a new or empty directory" in capsys.readouterr().err
        assert sorted(taken.iterdir()) == before
        assert main(["backup", str(tmp_path / "none"), str(tmp_path / "copy")]) == 7


def test_a_missing_parent_of_the_destination_is_named(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool), pytest.raises(FileNotFoundError, match="create it") as caught:
        mpqueue.backup(spool, tmp_path / "backups" / "monday")
    assert caught.value.filename == str(tmp_path / "backups")


def test_existing_queue_is_not_mistaken_for_a_partial_backup(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool, **SMALL) as queue:
        queue.put(b"stays")
    older, used = tmp_path / "older", tmp_path / "a.mpqueue-tmp"
    mpqueue.backup(spool, older)
    shutil.copytree(spool, used)
    (tmp_path / "b.mpqueue-tmp").symlink_to(older)
    (tmp_path / "c.mpqueue-tmp").mkdir()
    (tmp_path / "c.mpqueue-tmp" / "dead").symlink_to(older)
    for place in (*(tmp_path / name for name in "abc"), spool / "dead"):
        with pytest.raises(FileExistsError):
            mpqueue.backup(spool, place)
    assert verify(older).counts.ready == verify(used).counts.ready == 1


def test_short_writes_are_resumed(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool, **SMALL) as queue:
        queue.put(b"item")
    write = os.write
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda descriptor, data: write(descriptor, data[:1000]))
        mpqueue.backup(spool, tmp_path / "copy")
    assert bodies(tmp_path / "copy") == [b"item"]


def test_rsync_cannot_mistake_a_file_of_the_queue_for_its_copy(spool: Path, tmp_path: Path) -> None:
    def seconds(directory: Path) -> set[int]:
        return {int(path.stat().st_mtime) for path in directory.iterdir()}

    with mpqueue.Queue(spool) as q:
        q.put(b"job")
        mpqueue.backup(spool, tmp_path / "copy")
        finished = time.time()
        copied = seconds(tmp_path / "copy")
        assert max(copied) < int(finished) - 1  # No later write can get the same time.
        assert int((spool / "cursor").stat().st_mtime) not in copied


def test_the_destination_can_be_a_link_but_not_a_mount_point(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"item")
    (tmp_path / "empty").mkdir()
    (tmp_path / "link").symlink_to("empty")
    assert mpqueue.backup(spool, tmp_path / "link").items == 1
    assert (tmp_path / "empty" / "meta").exists()
    with pytest.raises(FileExistsError, match="mount point"):
        mpqueue.backup(spool, "/proc")


def test_verify_rejects_a_backup_without_its_cursor_and_segments(tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "queue") as queue:
        queue.put(b"item")
    copy = Path(mpqueue.backup(tmp_path / "queue", tmp_path / "copy").path)
    assert not verify(copy).corrupt
    for file in (copy / "cursor", *copy.glob("segment-*")):
        file.unlink()
    assert verify(copy).corrupt


def test_io_error_does_not_omit_the_dead_letters(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put(b"item")
        consumer.reserve().dead_letter()
    stat = os.stat

    def failing_stat(path: Any, **options: Any) -> os.stat_result:
        if str(path) == str(spool / "dead"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return stat(path, **options)

    with monkeypatch.context() as patch, pytest.raises(OSError, match=os.strerror(errno.EIO)):
        patch.setattr(os, "stat", failing_stat)
        mpqueue.backup(spool, tmp_path / "copy")


def test_a_backup_warns_that_it_omits_a_nested_queue(
    spool: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        q.put(b"job")
        consumer.reserve().dead_letter()
    mpqueue.Queue(spool / "urgent").close()
    mpqueue.backup(spool, tmp_path / "copy")
    (message,) = caplog.messages
    assert message.endswith(f"omits the nested queue {spool / 'urgent'}")
