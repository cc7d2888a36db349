"""A slow, delayed or failing item never blocks the others, and due items count as ready."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import forked
import mpqueue

MIB = 1 << 20
WINDOW = 32_768
HOUR = 3600


def pass_items(q: mpqueue.Queue, c: mpqueue.Consumer, number: int, size: int = 0) -> None:
    """Put and consume ordinary items, each of which must be accepted and delivered."""
    step = max(1, min(number, 32_768 // (size + 64)))
    for _ in range(0, number, step):
        seqs = q.put_many([bytes(size)] * step, timeout=10)
        items = c.reserve_many(step, timeout=0)
        assert [item.seq for item in items] == list(seqs)
        c.ack_many(items)


def segment_files(spool: Path) -> list[str]:
    return sorted(file.name for file in spool.glob("segment-*"))


def wait_until(condition: Callable[[], object]) -> None:
    while not condition():
        time.sleep(0.005)


@pytest.fixture
def small(spool: Path) -> Iterator[mpqueue.Queue]:
    """Yield a queue that is sized only by max_bytes, so that its segments are reused soon."""
    with mpqueue.Queue(spool, max_bytes=MIB) as q:
        yield q


def ring_bytes(q: mpqueue.Queue) -> int:
    return q.options.max_segments * q.options.segment_size


def test_ack_window_is_not_an_option(spool: Path) -> None:
    with pytest.raises(TypeError, match="ack_window"):
        mpqueue.Queue(spool, ack_window=64)  # type: ignore[call-overload]


@pytest.mark.parametrize("restart", [False, True])
def test_slow_item_lets_several_windows_and_rings_pass(small: mpqueue.Queue, restart: bool) -> None:
    small.put(b"slow")
    with small.consumer() as c:
        slow = c.reserve()
        assert slow.body == b"slow"
        pass_items(small, c, max(3 * WINDOW, 2 * ring_bytes(small) // 128), size=80)
        stats = small.stats()
        assert (stats.depth, stats.reserved_items, stats.floor, stats.items_moved) == (1, 1, 1, 0)
        if not restart:
            slow.ack()
    with small.consumer() as c:
        rest = [(item.id, item.attempts) for item in c.drain(ack="on_read")]
    assert rest == ([(slow.id, 2)] if restart else [])
    assert small.stats().floor_lag_items == 0


def test_retries_after_an_outage_do_not_delay_healthy_items(spool: Path) -> None:
    failing = WINDOW + 1000
    with mpqueue.Queue(spool) as q:
        q.put_many([b"fails"] * failing, atomic=False)
        q.put_many([b"later"] * failing, atomic=False, delay=HOUR)
        with q.consumer() as c:
            for item in c.drain():
                item.nack(HOUR)
            pass_items(q, c, WINDOW)
        assert (q.qsize(), q.stats().delayed_items) == (0, 2 * failing)
        with q.consumer() as c:
            pass_items(q, c, 10)
            assert HOUR - 100 < (c.next_delay() or 0) < HOUR + 1
        assert (len(q), q.stats().items_moved) == (2 * failing, 0)


def test_delays_and_attempts_survive_restarts(spool: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        q.put_many([b"soon", b"hour", b"acked"])
        soon, hour, acked = c.reserve_many(3)
        due = time.time() + 0.2
        soon.nack(0.2)
        hour.nack(HOUR)
        acked.ack()
    monkeypatch.setenv("MPQ_BOOT_ID", "after a reboot")
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        item = c.take()
        assert (item.seq, item.attempts) == (soon.seq, 2)
        assert time.time() >= due
        assert (c.reserve(0), len(q)) == (None, 1)


OTHER_CONSUMER = """
import mpqueue, sys
with mpqueue.Queue(sys.argv[1]).consumer() as c, c.reserve() as item:
    print(flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize("consumer", ["none", "closed", "idle", "busy", "elsewhere", "killed"])
def test_due_items_count_as_ready(spool: Path, consumer: str) -> None:
    """No consumer asks for an item while the delays end."""
    with ExitStack() as stack:
        q = stack.enter_context(mpqueue.Queue(spool))
        other = stack.enter_context(mpqueue.Queue(spool))
        process = None
        if consumer in ("elsewhere", "killed"):
            command = [sys.executable, "-P", "-c", OTHER_CONSUMER, str(spool)]
            process = forked.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            stack.enter_context(process)
            wait_until(lambda: q.stats().consumer_attached)
        q.put_many([b"hour"] * 2, delay=HOUR)
        assert (q.qsize(), other.qsize(), q.empty()) == (0, 0, True)
        due = time.time() + 0.2
        q.put_many([b"soon"] * 3, delay=0.2)
        ready = 3
        if process is not None:
            q.put(b"job")
            assert process.stdout is not None and process.stdout.readline()
            if consumer == "killed":
                process.kill()
                process.wait()
                ready += 1
        elif consumer != "none":
            c = q.consumer()
            if consumer != "idle":
                q.put(b"job")
                job = c.reserve()
            if consumer == "closed":
                job.nack(0.1)
                c.close()
                ready += 1
        for handle in (other, q):
            wait_until(lambda: handle.stats().delayed_items == 2)  # noqa: B023
            assert time.time() >= due
            assert (handle.qsize(), handle.stats().ready_items) == (ready, ready)
            assert not handle.empty()


@pytest.mark.extended
def test_scattered_delayed_items_never_fill_a_nearly_empty_queue(small: mpqueue.Queue) -> None:
    expected = {}
    with small.consumer() as c:
        for number in range(3 * small.options.max_segments):
            small.put(b"%d" % number, headers={"h": "v"}, timeout=10)
            item = c.reserve()
            item.nack(HOUR)
            expected[item.id] = item.body, {"h": "v"}
            pass_items(small, c, small.options.segment_size // 60_000 + 1, size=60_000)
        assert not small.full()
    stats = small.stats()
    assert stats.items_moved > 0
    assert (stats.depth, stats.delayed_items) == (len(expected), len(expected))
    with mpqueue.inspect(small.path) as view:
        records = list(view.items())
    assert {record.id: (record.body, record.headers) for record in records} == expected
    assert all(HOUR - 100 < record.due_at - time.time() < HOUR + 1 for record in records)


def test_compaction_does_not_cut_a_batch_short(spool: Path) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16, max_segments=16) as q, q.consumer() as c:
        for _ in range(15):
            q.put_nowait(bytes(40_000))
            q.put_nowait(b"later", delay=HOUR)
        fillers = c.reserve_many(99, timeout=0)
        c.ack_many(fillers)
        c.checkpoint()
        seqs = list(q.put_many([b"ready"] * 300, timeout=10))
        items = c.reserve_many(len(seqs), timeout=0)
        c.ack_many(items)
        assert [item.seq for item in items] == seqs
        assert q.stats().items_moved >= 2  # One segment is compacted before each 256 items.


def test_waiting_producer_gets_space_from_an_idle_consumer(small: mpqueue.Queue) -> None:
    """The consumer blocks in reserve() and never receives an item until the end."""
    script = """
import mpqueue, sys
with mpqueue.Queue(sys.argv[1]).consumer() as c:
    while c.take().body != b"stop":
        pass
"""
    with forked.Popen([sys.executable, "-P", "-c", script, small.path]) as process:
        try:
            for _ in range(2 * ring_bytes(small) // 200_000):
                small.put(b"later", delay=HOUR, timeout=10)
                small.put(bytes(200_000), timeout=10)
            small.put(b"stop", timeout=10)
        except BaseException:
            process.kill()
            raise
    assert len(small) == small.stats().delayed_items == 2 * ring_bytes(small) // 200_000


@pytest.mark.parametrize("retain", [0, HOUR])
def test_resolved_segments_after_a_held_item_are_reclaimed(spool: Path, retain: int) -> None:
    options = {"segment_size": 1 << 16, "keep_segments": 0, "retain": retain}
    with mpqueue.Queue(spool, **options) as q, q.consumer() as c:
        q.put(b"slow")
        first = segment_files(spool)[0]
        with c.reserve():
            pass_items(q, c, 30, size=25_000)
            c.checkpoint()
            assert first in segment_files(spool)
            if retain:
                assert len(segment_files(spool)) >= 15
                q.set_options(retain=0)
                c.checkpoint()
            assert len(segment_files(spool)) <= 3
            q.set_options(retain=retain)
        c.checkpoint()
        assert (first in segment_files(spool)) == bool(retain)
        q.set_options(retain=0)
        c.checkpoint()
        assert first not in segment_files(spool)


@pytest.mark.parametrize("limit", [{"capacity": 2}, {"max_bytes": 60_000}])
def test_put_that_exceeds_a_depth_limit_does_not_end_retention(
    spool: Path, limit: dict[str, int]
) -> None:
    """Deleting acked items would not let the put succeed."""
    options = {"segment_size": 1 << 16, "max_segments": 64, "keep_segments": 0, "retain": HOUR}
    with mpqueue.Queue(spool, **options, **limit) as q, q.consumer() as c:
        pass_items(q, c, 10, size=25_000)
        c.checkpoint()
        first = segment_files(spool)[0]
        q.put_many([bytes(25_000)] * 2, atomic=False)
        with pytest.raises(mpqueue.Full):
            q.put_nowait(bytes(25_000))
        c.checkpoint()
        assert first in segment_files(spool)


def test_deduplication_keys_survive_reclamation_around_a_held_item(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16, key_window=100) as q, q.consumer() as c:
        seqs = {"held": q.put(b"held", key="held", delay=HOUR)}
        for key in map(str, range(30)):
            seqs[key] = q.put(bytes(25_000), key=key)
            c.take(0)
        c.checkpoint()
        assert q.stats().segments <= 3
    monkeypatch.setenv("MPQ_BOOT_ID", "after a reboot")
    with mpqueue.Queue(spool) as q:
        assert {key: q.put(b"again", key=key) for key in seqs} == seqs
        assert len(q) == 1


def test_reboots_leave_no_segment_in_use_without_a_file(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16, max_segments=4) as q, q.consumer() as c:
        q.put(b"held", delay=HOUR)
        for _ in range(2):
            q.put(bytes(40_000))
            c.take(0)
        c.checkpoint()
    for boot in ("first", "second"):  # After each reboot, puts continue in a new segment.
        monkeypatch.setenv("MPQ_BOOT_ID", boot)
        with mpqueue.Queue(spool) as q:
            assert not q.full()
            q.put_nowait(boot.encode())
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        assert [item.body for item in c.drain(ack="on_read")] == [b"first", b"second"]


def test_item_that_crashes_the_consumer_takes_no_other_item_with_it(spool: Path) -> None:
    def consume() -> None:
        with mpqueue.Queue(spool) as q, q.consumer() as c:
            while items := c.reserve_many(10, timeout=0):
                if b"poison" in [item.body for item in items]:
                    signal.raise_signal(signal.SIGKILL)
                c.ack_many(items)

    with mpqueue.Queue(spool, max_attempts=2) as q:
        q.put_many([b"a", b"b", b"poison", b"c", b"d"])
        statuses = []
        while len(q) and len(statuses) < 9:
            if (pid := os.fork()) == 0:
                try:
                    consume()
                finally:
                    os._exit(0)
            statuses.append(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        assert statuses == [-signal.SIGKILL] * 3 + [0]
        assert [(letter.body, letter.attempts) for letter in q.dead] == [(b"poison", 3)]
        assert q.stats().items_acked == 5
