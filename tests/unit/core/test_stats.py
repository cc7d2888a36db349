"""Every field of Stats is exact in every process, including after a crash.

The effect of each operation is compared with hand-computed values. After SIGKILL, the counts are
compared with the independent recount by `verify`. The last tests check logged warnings.
"""

import dataclasses
import json
import logging
import os
import random
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import forked
import mpqueue
from conftest import OpenQueue, RunPython
from forked_cli import run_cli
from mpqueue._core import semaphore
from mpqueue._model import layout
from mpqueue.reader import verify
from mpqueue.reader.stats import read_members

SEGMENT = 1 << 16
FRAME_100 = 160  # 48 bytes of header and 100 of payload, rounded up to 32

# These counters must never decrease, even across a reopen or a reboot.
LIFETIME_COUNTERS = [
    "items_enqueued",
    "bytes_enqueued",
    "items_delivered",
    "items_redelivered",
    "items_acked",
    "items_nacked",
    "leases_expired",
    "dead_items",
    "items_skipped",
    "items_resolved",
    "bytes_resolved",
    "claim_gaps",
    "lost_items",
    "lost_bytes",
    "loss_events",
    "lost_segments",
    "torn_items",
    "full",
    "items_dropped",
]
# These counters must survive a reopen, but a reboot may reset them.
PER_BOOT_COUNTERS = [
    "lock_takeovers",
    "lock_waits",
    "lock_wait_max_seconds",
    "waits",
    "segments_made",
    "segments_reused",
    "segments_removed",
    "cursor_writes",
    "corrupt_saved",
    "corrupt_skipped",
    "recoveries",
]


class StatsTracker:
    """Checks that an operation changes the expected Stats fields and no others."""

    # These fields depend on timing or background work, so they are ignored.
    VOLATILE = {
        "free_bytes",  # See test_sizing.py.
        "oldest_ready_age_seconds",
        "waits",
        "lock_waits",
        "lock_wait_max_seconds",
        "cursor_writes",
        "sync_duration_seconds",
    }

    def __init__(self, q: mpqueue.Queue) -> None:
        self.q = q
        self.last = q.stats()

    def assert_changed(self, **expected: object) -> None:
        """Assert that exactly the given fields changed since the previous check.

        Integer fields are given as differences, and other fields as their new values.
        """
        now = self.q.stats()
        found = {}
        for name in mpqueue.Stats.__annotations__:
            before, after = getattr(self.last, name), getattr(now, name)
            if name not in self.VOLATILE and before != after:
                counts = isinstance(after, int) and not isinstance(after, bool)
                found[name] = after - before if counts else after
        assert found == expected
        self.last = now


def test_each_operation_changes_only_the_expected_fields(
    open_queue: OpenQueue, on_overlayfs: bool
) -> None:
    q = open_queue(durability="none", capacity=3)
    tracker = StatsTracker(q)
    body = b"x" * 100

    q.put(body)
    one = {"items_enqueued": 1, "bytes_enqueued": FRAME_100, "depth": 1, "backlog_bytes": FRAME_100}
    pending = {
        "next_seq": 1,
        "floor_lag_items": 1,
        "unsynced_items": 1,
        "unsynced_bytes": FRAME_100,
    }
    tracker.last = mpqueue._model.stats.Stats(
        **{name: getattr(tracker.last, name) for name in mpqueue.Stats.__annotations__}
        | {name: getattr(q.stats(), name) for name in ("segments", "disk_bytes", "segments_made")}
    )  # The first put creates the first segment.
    tracker.assert_changed(**one, **pending, ready_items=1)
    q.put_many([body, body])
    tracker.assert_changed(**{name: 2 * by for name, by in (one | pending).items()}, ready_items=2)

    with pytest.raises(mpqueue.Full):
        q.put(body, block=False)
    tracker.assert_changed(full=1)
    assert q.put(body, block=False, on_full="drop") is None
    tracker.assert_changed(full=1, items_dropped=1)
    for refused in (lambda: q.put(b"x" * (1 << 27)), lambda: q.put_many([body] * 4)):
        with pytest.raises(mpqueue.TooLarge):
            refused()
        tracker.assert_changed()

    q.flush()
    tracker.assert_changed(unsynced_items=-3, unsynced_bytes=-3 * FRAME_100)

    c = q.consumer()
    tracker.assert_changed(consumer_attached=True, consumer_pid=os.getpid())
    assert c.peek() is not None
    tracker.assert_changed()
    taken = {"reserved_items": 1, "reserved_bytes": FRAME_100, "ready_items": -1}
    first = c.reserve()
    tracker.assert_changed(items_delivered=1, **taken, read_seq=1)
    first.nack()
    tracker.assert_changed(items_nacked=1, **{name: -by for name, by in taken.items()})
    first = c.reserve()
    tracker.assert_changed(items_delivered=1, items_redelivered=1, **taken)
    second = c.reserve()
    tracker.assert_changed(items_delivered=1, **taken, read_seq=1)

    resolved = {
        "depth": -1,
        "backlog_bytes": -FRAME_100,
        "items_resolved": 1,
        "bytes_resolved": FRAME_100,
    }
    acked = {"items_acked": 1, "reserved_items": -1, "reserved_bytes": -FRAME_100}
    second.ack()
    tracker.assert_changed(**resolved, **acked)
    second.ack()
    tracker.assert_changed()
    first.ack()
    tracker.assert_changed(**resolved, **acked, floor=2, floor_lag_items=-2)
    assert c._discard_until(4) == 1
    after = {"floor": 1, "floor_lag_items": -1, "read_seq": 1}
    tracker.assert_changed(**resolved, items_skipped=1, ready_items=-1, **after)
    assert q.stats().oldest_ready_age_seconds == 0.0

    q.seal()
    tracker.assert_changed(sealed=True)
    q.unseal()
    tracker.assert_changed(sealed=False)
    c.close()
    tracker.assert_changed(consumer_attached=False, consumer_pid=-os.getpid())

    other = open_queue()
    tracker.assert_changed(members=1, members_alive=1)
    other.put(body)
    tracker.assert_changed(**one, **pending, ready_items=1)
    assert other.stats().items_enqueued == 4
    other.set_options(durability="interval", max_bytes=12345)
    tracker.assert_changed(
        durability="interval",
        unsynced_items=-1,
        unsynced_bytes=-160,
        capacity_bytes=12345 - tracker.last.capacity_bytes,
    )
    other.close()
    now = q.stats()
    assert (now.members_alive, now.unsynced_items) == (1, 0)  # set_options flushed
    assert now.poisoned is now.fault is False
    assert now.weak_liveness is on_overlayfs
    assert (now.delayed_items, now.recoveries, now.unreclaimed) == (0, 0, 0)
    assert now.epoch == tracker.last.epoch


def test_statistics_can_be_encoded_as_standard_json(open_queue: OpenQueue) -> None:
    """Web frameworks refuse to encode infinity, as does the JSON codec."""
    encoded = json.dumps(dataclasses.asdict(open_queue().stats()), allow_nan=False)
    assert json.loads(encoded)["items_acked"] == 0


def test_flushes_are_counted_and_timed(open_queue: OpenQueue) -> None:
    q = open_queue(durability="sync")
    for number in range(1, 6):
        q.put(b"x")
        took = q.stats().sync_duration_seconds
        assert took.count == sum(took.counts) == number
        assert len(took.bounds) + 1 == len(took.counts)
        assert took.sum > 0
        assert q.stats().unsynced_items == 0
    with q.consumer() as c:
        writes = q.stats().cursor_writes
        for number in range(1, 4):
            c.take()
            assert q.stats().cursor_writes == writes + number


def test_age_of_the_oldest_item_grows_until_it_is_acked(open_queue: OpenQueue) -> None:
    q = open_queue(durability="none")
    assert q.stats().oldest_ready_age_seconds == 0.0
    q.put(b"first")
    began = time.time()
    q.put(b"second")
    while time.time() < began + 0.05:
        pass
    first = q.stats().oldest_ready_age_seconds
    assert 0.05 <= first < q.stats().oldest_ready_age_seconds
    with q.consumer() as c:
        held = c.reserve()
        assert q.stats().oldest_ready_age_seconds > first  # An item in flight still ages.
        held.ack()
        later = c.reserve()
        assert 0 < q.stats().oldest_ready_age_seconds <= time.time() - began + 1
        later.ack()
    assert q.stats().oldest_ready_age_seconds == 0.0


def test_segments_and_their_bytes_agree_with_the_directory(
    open_queue: OpenQueue, spool: Path
) -> None:
    q = open_queue(segment_size=SEGMENT, durability="none", max_segments=6, keep_segments=2)
    body = b"x" * 4000
    with q.consumer() as c:
        for _ in range(200):
            q.put(body)
            c.take()
        for _ in range(30):
            q.put(body)
        c.checkpoint()
        stats = q.stats()
        files = [entry for entry in spool.iterdir() if entry.name.startswith("segment-")]
        assert stats.segments + stats.kept_segments == len(files)
        assert stats.disk_bytes == sum(entry.stat().st_size for entry in spool.iterdir())
        assert stats.segments_made + stats.segments_reused - stats.segments_removed >= len(files)
        assert stats.segments_made - stats.segments_removed == len(files) <= 6
        assert stats.segments_reused > 0
        assert stats.unreclaimed == 0
        assert stats.capacity_bytes == 5 * (SEGMENT - layout.SEGMENT_FIRST)
        for item in c.drain(ack="on_read"):
            assert item.body == body


# ---- persistence and access from other processes


def _counters(stats: mpqueue.Stats, *names: str) -> dict[str, object]:
    return {name: getattr(stats, name) for name in (*LIFETIME_COUNTERS, *names)}


def _exercise(q: mpqueue.Queue) -> None:
    """Put, drop, nack, ack and skip items to advance the lifetime counters."""
    q.put_many([b"x" * 3000] * 10)
    q.set_options(capacity=len(q))
    assert q.put(b"x", block=False, on_full="drop") is None
    q.set_options(capacity=None)
    with q.consumer() as c:
        c.reserve().nack(0)
        for item in c.reserve_many(5):
            item.ack()
        c._discard_until(c.peek().seq + 1)
        c.rewind()
        held = c.reserve_many(2)
        assert held
        c.checkpoint()
        held[0].nack(0)
        del held


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_counters_survive_reclamation_reopen_and_reboot(
    open_queue: OpenQueue, spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MPQ_BOOT_ID", "boot-0")
    q = open_queue(segment_size=SEGMENT, durability="none")
    epoch, last, freed = q.stats().epoch, _counters(q.stats()), 0
    for number in range(12):
        _exercise(q)
        before = q.stats()
        assert all(last[name] <= value for name, value in _counters(before).items())
        q.close()
        assert _counters(q.stats(), "depth", *PER_BOOT_COUNTERS) == _counters(
            before, "depth", *PER_BOOT_COUNTERS
        )
        freed += before.segments_removed + before.segments_reused
        reboot = number % 3 == 2
        if reboot:
            monkeypatch.setenv("MPQ_BOOT_ID", f"boot-{number}")
        q = open_queue()
        after = q.stats()
        names = ("depth",) if reboot else ("depth", "floor", "next_seq", *PER_BOOT_COUNTERS)
        assert _counters(after, *names) == _counters(before, *names)
        assert (after.epoch > epoch) is reboot
        assert after.next_seq >= before.next_seq
        epoch, last = after.epoch, _counters(after)
        with mpqueue.inspect(spool) as view:
            assert view.counts().depth == after.depth
            for name, value in view.counters.items():
                kind, _, what = name.rpartition("_")
                renamed = f"{what}_{kind}" if f"{what}_{kind}" in LIFETIME_COUNTERS else name
                if renamed in LIFETIME_COUNTERS:
                    assert value == getattr(after, renamed), name
    assert freed


def test_attempt_counts_survive_new_consumers_and_a_reboot(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A consumer that never reserves an item must still preserve the item's attempt count."""
    monkeypatch.setenv("MPQ_BOOT_ID", "boot-0")
    q = open_queue(durability="none", backoff=(0,))
    q.put_many([b"poison", b"x"])
    with q.consumer() as c:
        for _ in range(3):
            c.reserve().nack(0)
    for _ in range(2):  # Overwrite both cursor slots.
        with q.consumer() as c:
            c.checkpoint()
    q.close()
    monkeypatch.setenv("MPQ_BOOT_ID", "boot-1")
    q = open_queue()
    with q.consumer() as c:
        items = c.reserve_many(2)
        assert [item.attempts for item in items] == [4, 1]
        c.ack_many(items)


def test_another_process_sees_the_same_stats(
    open_queue: OpenQueue, run_python: RunPython, spool: Path
) -> None:
    q = open_queue(durability="none")
    q.put_many([b"x"] * 5)
    with q.consumer() as c:
        item = c.reserve()
        script = """
            import json, sys, mpqueue
            with mpqueue.Queue(sys.argv[1], create=False) as q:
                stats = q.stats()
            assert q.stats().items_enqueued == stats.items_enqueued  # after close too
            names = mpqueue.Stats.__annotations__
            print(json.dumps({name: getattr(stats, name) for name in names}, default=vars))
        """
        theirs = json.loads(run_python(script, spool))
        ours = q.stats()
        assert (theirs.pop("members_alive"), ours.members_alive) == (2, 1)
        for name in ("oldest_ready_age_seconds", "sync_duration_seconds", "members"):
            theirs.pop(name)
        assert theirs == {name: getattr(ours, name) for name in theirs}
        assert theirs["consumer_pid"] == os.getpid()
        item.ack()


# ---- killed processes

_PRODUCER = """
import sys, mpqueue
q = mpqueue.Queue(sys.argv[1], create=False)
print("ready", flush=True)
while True:
    q.put(b"x" * 200)
    q.put_many([b"y" * 50] * 5)
"""
_CONSUMER = """
import sys, mpqueue
q = mpqueue.Queue(sys.argv[1], create=False)
c = q.consumer(wait=3600)
print("ready", flush=True)
n = 0
while True:
    for item in c.reserve_many(7):
        n += 1
        item.ack() if n % 5 else item.nack(0)
"""


def _start(code: str, path: str) -> subprocess.Popen[str]:
    process = forked.Popen(
        [sys.executable, "-P", "-c", code, path], stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    return process


@pytest.mark.exhaustive
@pytest.mark.crash
@pytest.mark.parametrize("durability", ["none", "group"])
def test_counts_are_exact_under_kills(
    open_queue: OpenQueue, spool: Path, durability: str, seed: int
) -> None:
    rng = random.Random(seed)
    q = open_queue(durability=durability, segment_size=SEGMENT, capacity=500)
    for _ in range(10):
        before = q.stats()
        workers = [_start(_CONSUMER, q.path)] + [_start(_PRODUCER, q.path) for _ in range(2)]
        target = before.items_acked + rng.randrange(10, 500)
        while q.stats().items_acked < target:
            assert all(worker.poll() is None for worker in workers)
            time.sleep(0.001)
        rng.shuffle(workers)
        for worker in workers:
            worker.kill()
            worker.wait()
            assert worker.stdout is not None
            worker.stdout.close()
        stats = q.stats()
        report = verify(spool)
        assert not report.corrupt
        assert stats.depth == report.counts.depth == report.stated["depth"]
        assert stats.backlog_bytes == report.counts.backlog_bytes
        assert stats.items_enqueued == stats.items_resolved + stats.depth
        assert stats.items_resolved == stats.items_acked + stats.claim_gaps
        assert stats.items_delivered >= stats.items_acked + stats.items_nacked
        assert stats.items_redelivered <= stats.items_delivered
        assert (stats.lost_items, stats.torn_items, stats.fault) == (0, 0, False)
        assert (stats.members_alive, stats.consumer_attached, stats.consumer_pid) == (1, False, 0)
        for name in (*LIFETIME_COUNTERS, *PER_BOOT_COUNTERS):
            assert getattr(before, name) <= getattr(stats, name), name
    dead = verify(spool).counts
    with q.consumer() as c:
        assert q.stats().reserved_items == 0
        taken = 0
        while len(q):
            if (item := c.reserve(timeout=0.01)) is not None:
                item.ack()
                taken += 1
    stats = q.stats()
    assert taken == dead.ready
    assert stats.items_enqueued == stats.items_acked + stats.claim_gaps
    assert (stats.depth, stats.backlog_bytes, stats.ready_items) == (0, 0, 0)
    assert stats.bytes_enqueued == stats.bytes_resolved


@pytest.mark.crash
def test_members_report_their_own_counters(open_queue: OpenQueue, spool: Path) -> None:
    """The members' counters add up to stats(), and the read-only reader agrees."""
    q, other = open_queue(capacity=2), open_queue()
    q.put(b"1")
    q.put(b"2")
    for _ in range(3):
        assert other.put(b"no", timeout=0, on_full="drop") is None
    with pytest.raises(mpqueue.Full):
        other.put(b"no", timeout=0.05)
    (mine, theirs), now = q.members(), q.stats()
    assert (mine.flushes, mine.full, mine.items_dropped, mine.items_enqueued) == (2, 0, 0, 2)
    assert (theirs.flushes, theirs.full, theirs.items_dropped) == (0, 4, 3)
    assert mine.flush_seconds == pytest.approx(now.sync_duration_seconds.sum) != 0
    assert theirs.waits >= 1
    for field in ("full", "items_dropped", "waits", "lock_waits"):
        assert getattr(mine, field) + getattr(theirs, field) == getattr(now, field)
    longest = max(mine.lock_wait_max_seconds, theirs.lock_wait_max_seconds)
    assert longest == now.lock_wait_max_seconds
    assert mine.pid_namespace == theirs.pid_namespace == os.stat("/proc/self/ns/pid").st_ino
    with mpqueue.inspect(spool) as view:
        assert read_members(view) == [mine, theirs]


def test_unsynced_bytes_are_reported_per_member(open_queue: OpenQueue, spool: Path) -> None:
    """A flush by any member covers the earlier puts of all members."""
    q, other = open_queue(durability="none"), open_queue()

    def unsynced_bytes() -> tuple[int, ...]:
        with mpqueue.inspect(spool) as view:
            assert read_members(view) == q.members()
        found = tuple(member.unsynced_bytes for member in q.members())
        assert sum(found) == q.stats().unsynced_bytes
        return found

    q.put(b"x" * 100)
    other.put_many([b"x" * 100] * 3)
    assert unsynced_bytes() == (FRAME_100, 3 * FRAME_100)
    other.flush()
    assert unsynced_bytes() == (0, 0)
    q.put(b"x" * 100, headers={"k": "v"})
    assert unsynced_bytes()[0] > FRAME_100
    q.set_options(durability="sync")
    other.put(b"y")
    assert unsynced_bytes() == (0, 0)


@pytest.mark.exhaustive
def test_dead_members_are_folded_into_the_totals(open_queue: OpenQueue) -> None:
    """No count is lost when more processes die than the member table can hold."""
    q = open_queue(capacity=1, max_members=16, durability="none")
    q.put(b"full")
    for number in range(1, 41):
        pid = os.fork()
        if pid == 0:
            q.put(b"x", block=False, on_full="drop")
            os.kill(os.getpid(), signal.SIGKILL)
        os.waitpid(pid, 0)
        stats = q.stats()
        assert (stats.items_dropped, stats.full, stats.members_alive) == (number, number, 1)
        assert stats.members <= 16
        assert all(member.full == (member.pid != os.getpid()) for member in q.members())
    assert sum(member.alive for member in q.members()) == 1


# ---- warnings


def _pop_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    assert all(record.levelno == logging.WARNING for record in caplog.records)
    messages = [record.getMessage() for record in caplog.records]
    caplog.clear()
    return messages


@pytest.mark.parametrize("read", ["reserve", "on_loss"])
def test_loss_is_logged_once(
    open_queue: OpenQueue, spool: Path, caplog: pytest.LogCaptureFixture, read: str
) -> None:
    q = open_queue(durability="none")
    q.put_many([b"good", b"corrupt", b"fine"])
    (segment,) = (path for path in spool.iterdir() if b"corrupt" in path.read_bytes())
    with open(segment, "r+b") as file:
        file.seek(segment.read_bytes().index(b"corrupt"))
        file.write(b"CORRUPT")
    with q.consumer(on_loss=None if read == "reserve" else lambda _: None) as c:
        c.take()
        assert _pop_warnings(caplog) == []
        if read == "reserve":
            with pytest.raises(mpqueue.Corrupt):
                c.reserve()
        c.take()
        c.reserve(timeout=0)
        q.flush()
    (message,) = _pop_warnings(caplog)
    assert "1 item," in message
    stats = q.stats()
    assert (stats.lost_items, stats.loss_events, stats.corrupt_saved) == (1, 1, 1)
    assert stats.lost_bytes == 64
    assert (stats.items_acked, stats.items_resolved, stats.depth) == (2, 3, 0)
    q.close()
    q = open_queue()
    with q.consumer() as c:
        assert c.reserve(timeout=0) is None
    assert _pop_warnings(caplog) == []
    assert _counters(q.stats()) == _counters(stats)


@pytest.mark.crash
@pytest.mark.parametrize("found_by", ["consumer", "recovery", "repair"])
def test_lost_segments_are_counted(
    open_queue: OpenQueue, spool: Path, monkeypatch: pytest.MonkeyPatch, found_by: str
) -> None:
    """Two adjacent missing files are each counted once, and the count survives a reboot."""
    monkeypatch.setenv("MPQ_BOOT_ID", "boot-0")
    q = open_queue(segment_size=SEGMENT, keep_segments=0)
    for _ in range(70):
        q.put(b"x" * 4000)
    with q.consumer() as c:
        c.take()
        c.checkpoint()
    q.close()
    files = sorted(spool.glob("segment-*"))
    for path in files[1:3]:
        path.unlink()
    if found_by == "repair":
        mpqueue.repair(spool)
    if found_by == "recovery":
        monkeypatch.setenv("MPQ_BOOT_ID", "boot-1")
    q = open_queue()
    with q.consumer(on_loss=lambda _: None) as c:
        got = sum(1 for item in c.drain() if not item.ack())
    stats = q.stats()
    assert (stats.lost_segments, got + stats.lost_items) == (2, 69)
    assert stats.lost_items == 2 * ((SEGMENT - layout.SEGMENT_FIRST) // 4064)
    q.close()
    monkeypatch.setenv("MPQ_BOOT_ID", "boot-2")
    with mpqueue.inspect(spool) as view:
        assert view.counters["lost_segments"] == 2
    assert open_queue().stats().lost_segments == 2


@pytest.mark.crash
def test_recovery_with_torn_items_is_logged_once(
    open_queue: OpenQueue,
    spool: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Simulate a power cut that tears an unflushed item under durability="none"."""
    monkeypatch.setenv("MPQ_BOOT_ID", "boot-0")
    code = """
        import os, signal, sys, mpqueue
        q = mpqueue.Queue(sys.argv[1], segment_size=1 << 20, durability="none")
        q.put(b"valid")
        q.flush()
        q.put(b"torn away")
        q.put(b"behind")
        os.kill(os.getpid(), signal.SIGKILL)
    """
    command = [sys.executable, "-P", "-c", textwrap.dedent(code), spool]
    assert forked.run(command).returncode == -signal.SIGKILL
    (segment,) = (path for path in spool.iterdir() if b"torn away" in path.read_bytes())
    with open(segment, "r+b") as file:
        file.seek(segment.read_bytes().index(b"torn away"))
        file.write(bytes(9))
    monkeypatch.setenv("MPQ_BOOT_ID", "boot-1")
    q = open_queue()
    with q.consumer() as c:
        assert [item.body for item in c.drain(ack="on_read")] == [b"valid", b"behind"]
    q.flush()
    stats = q.stats()
    assert (stats.recoveries, stats.torn_items, stats.recovered_at_most) == (1, 1, 1)
    assert (stats.lost_items, stats.items_acked, stats.depth) == (0, 2, 0)
    (message,) = _pop_warnings(caplog)
    assert "a crash: 1 item was incomplete, and other unflushed items may be missing" in message
    assert "an unknown number" in " ".join(run_cli("doctor", spool, text=True).stdout.split())
    q.close()
    q = open_queue()
    assert _pop_warnings(caplog) == []
    assert q.stats().torn_items == 1


def test_missing_semaphore_is_logged_once(
    open_queue: OpenQueue, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError("no /dev/shm here")

    monkeypatch.setattr(semaphore, "_warned", False)
    monkeypatch.setattr(semaphore, "_create", fail)
    for _ in range(3):
        q = open_queue(durability="none")
        q.put(b"x")
        q.flush()
    (message,) = _pop_warnings(caplog)
    assert "no semaphore" in message
    assert "no /dev/shm here" in message


def test_semaphore_removed_during_open_is_logged_once(
    open_queue: OpenQueue, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The semaphore is created but disappears before the C extension opens it."""
    ensure = semaphore.ensure

    def ensure_and_lose(name: str, directory: str) -> bool:
        return ensure(name, directory) and semaphore.unlink(name)

    monkeypatch.setattr(semaphore, "ensure", ensure_and_lose)
    q = open_queue(durability="none")
    for _ in range(3):
        q.put(b"x")
        q.flush()
    q.close()
    (message,) = _pop_warnings(caplog)
    assert "the semaphore is missing" in message


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "call",
    [lambda c: c.reserve(timeout=3), lambda c: c.reserve_many(5, timeout=3), lambda c: c.wait(3)],
    ids=["reserve", "reserve_many", "wait"],
)
def test_idle_consumer_uses_under_one_percent_of_a_core(
    open_queue: OpenQueue, call: Callable[[mpqueue.Consumer], object]
) -> None:
    q = open_queue()
    q.put(b"x")
    with q.consumer() as c:
        c.take()  # This also starts the cursor writer thread.
        cpu, wall = time.process_time(), time.monotonic()
        assert not call(c)
        share = (time.process_time() - cpu) / (time.monotonic() - wall)
    print(f"{share:.3%} of a core")
    assert share < 0.01
