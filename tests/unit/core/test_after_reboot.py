"""A reboot skips sequence numbers, ends the current segment and deletes the resolved segments."""

import contextlib
from pathlib import Path

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue.reader import verify
from mpqueue.reader.stats import read_floor, read_stats


@pytest.fixture
def drained(spool: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path of a queue whose three items were acked before a reboot."""
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put_many([b"old"] * 3)
        consumer.ack_many(consumer.reserve_many(3))
    monkeypatch.setenv("MPQ_BOOT_ID", "next boot")
    return spool


def test_floor_passes_the_skipped_sequence_numbers(drained: Path) -> None:
    with mpqueue.Queue(drained) as queue:
        first = queue.stats().next_seq
        for depth in range(2):
            with mpqueue.inspect(drained) as view:
                for stats in queue.stats(), read_stats(view):
                    assert stats and (stats.floor, stats.floor_lag_items) == (first, depth)
                assert read_floor(view) == first
            queue.put(b"new")


@pytest.mark.extended
def test_forwarder_reports_the_acked_items_that_the_sink_lacks(drained: Path) -> None:
    sink = drained.with_name("sink")
    command = "forward", drained, sink.as_uri(), "--once", "--create"
    assert b"acked items that the sink lacks" in run_cli(*command).stderr
    assert b"at most 3 lost" in run_cli(*command, "--acked", "resend").stderr
    with mpqueue.Queue(drained) as queue:
        queue.put(b"new")
    assert run_cli(*command).returncode == 0
    assert len(sink.read_bytes().splitlines()) == 1


def disk_bytes(path: Path) -> int:
    return sum(file.stat().st_size for file in path.glob("segment-*"))


def put_in_each_boot(path: Path, monkeypatch: pytest.MonkeyPatch, count: int) -> list[bytes]:
    bodies = [b"%d" % boot for boot in range(count)]
    for boot, body in enumerate(bodies):
        with mpqueue.Queue(path) as queue:
            queue.put_nowait(body)
        monkeypatch.setenv("MPQ_BOOT_ID", f"boot {boot}")
    return bodies


@pytest.mark.extended
@pytest.mark.parametrize("outcome", ["ack", "delay", "keep"])
def test_a_backlog_can_span_more_boots_than_max_segments(
    spool: Path, monkeypatch: pytest.MonkeyPatch, outcome: str
) -> None:
    bodies = put_in_each_boot(spool, monkeypatch, 70)
    assert b"blocked" not in run_cli("doctor", spool).stdout.splitlines()[-1]
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        assert disk_bytes(spool) < 2 << 20
        assert not [each for each in verify(spool).findings if each.severity != "note"]
        items = consumer.reserve_many(len(bodies))
        assert [item.body for item in items] == bodies
        for item in items:
            if outcome == "ack":
                item.ack()
            elif outcome == "delay":
                item.nack(3600)
        consumer.checkpoint()
        queue.put_nowait(b"next")


def test_shortened_segments_count_by_their_size(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    size, limit = 1 << 20, 5
    mpqueue.Queue(spool, segment_size=size, max_segments=limit).close()
    put_in_each_boot(spool, monkeypatch, 2 * limit)
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        for _ in range(2):  # The second round starts after the short files have been deleted.
            with mpqueue.inspect(spool) as view:
                assert read_stats(view).free_bytes == queue.stats().free_bytes > size
            with contextlib.suppress(mpqueue.Full):
                while True:
                    queue.put_nowait(bytes(size // 2))
            assert (limit - 2) * size < disk_bytes(spool) <= limit * size
            consumer.ack_many(consumer.reserve_many(len(queue)))
            consumer.checkpoint()


def test_a_dead_letter_per_boot_does_not_take_a_whole_segment(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for boot in range(4):
        monkeypatch.setenv("MPQ_BOOT_ID", f"boot {boot}")
        with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
            assert len(queue.dead) == boot
            queue.put(b"bad")
            consumer.reserve().dead_letter()
            assert disk_bytes(spool / "dead") < queue.options.segment_size + (1 << 20)


@pytest.mark.extended
def test_retained_short_segments_count_by_their_size(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mpqueue.Queue(spool, max_segments=6, retain=3600).close()
    bodies = put_in_each_boot(spool, monkeypatch, 8)
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        consumer.ack_many(consumer.reserve_many(len(bodies)))
    monkeypatch.setenv("MPQ_BOOT_ID", "last boot")
    with mpqueue.Queue(spool) as queue:
        queue.put_nowait(b"new")
        with queue.consumer() as consumer:
            consumer.checkpoint()
    assert len(run_cli("export", spool, "--resolved").stdout.splitlines()) == len(bodies) + 1
