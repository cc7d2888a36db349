"""A reboot skips sequence numbers, ends the current segment and deletes the resolved segments."""

from __future__ import annotations

from pathlib import Path

import pytest

import mpqueue
from forked_cli import run_cli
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


def test_forwarder_reports_the_acked_items_that_the_sink_lacks(drained: Path) -> None:
    sink = drained.with_name("sink")
    command = "forward", drained, sink.as_uri(), "--once", "--create"
    assert b"acked items that the sink lacks" in run_cli(*command).stderr
    assert b"at most 3 lost" in run_cli(*command, "--acked", "resend").stderr
    with mpqueue.Queue(drained) as queue:
        queue.put(b"new")
    assert run_cli(*command).returncode == 0
    assert len(sink.read_bytes().splitlines()) == 1


def test_a_dead_letter_per_boot_does_not_take_a_whole_segment(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for boot in range(3):
        monkeypatch.setenv("MPQ_BOOT_ID", f"boot {boot}")
        with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
            assert len(queue.dead) == boot
            queue.put(b"bad")
            consumer.reserve().dead_letter()
    assert sum(file.stat().st_size for file in spool.glob("dead/segment-*")) < 2 << 20
