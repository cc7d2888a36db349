"""The sequence numbers that a reboot skips do not count as lost items."""

from __future__ import annotations

import uuid
from pathlib import Path

import pytest

import mpqueue
from mpqueue.reader import verify


def lose(spool: Path, monkeypatch: pytest.MonkeyPatch, boots: str) -> None:
    """Put two items in each boot, and delete the segments of the boots that are marked "x"."""
    for boot in boots:
        monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
        with mpqueue.Queue(spool) as q:
            q.put_many([boot.encode()] * 2)
    for boot, segment in zip(boots, sorted(spool.glob("segment-*")), strict=False):
        if boot == "x":
            segment.unlink()


def drain(spool: Path, boots: str) -> tuple[list[int], int]:
    """Consume the remaining items. Return the size of each reported loss, and the stored total."""
    losses: list[mpqueue.Corrupt] = []
    with mpqueue.Queue(spool) as q, q.consumer(on_loss=losses.append) as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"."] * 2 * boots.count(
            "."
        )
        assert len(q) == 0
        return [loss.lost_items for loss in losses], q.stats().lost_items


@pytest.mark.each_value
@pytest.mark.parametrize("then", ["consume", "reboot", "repair", "restore"])
@pytest.mark.parametrize("boots", ["xx.", ".x.", ".xxx", "x.xx."])
def test_the_count_is_exact(
    spool: Path, monkeypatch: pytest.MonkeyPatch, boots: str, then: str
) -> None:
    lose(spool, monkeypatch, boots)
    lost = 2 * boots.count("x")
    if then == "reboot":
        monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
    elif then == "restore":
        mpqueue.backup(spool, spool := spool.with_name("backup"))
    assert verify(spool).counts.lost == lost
    assert mpqueue.repair(spool, dry_run=then != "repair").lost_items == lost
    reports, total = drain(spool, boots)
    assert (sum(reports), total) == (0 if then == "repair" else lost, lost)


def test_each_of_several_ranges_is_reported(spool: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The totals do not show how the four lost items were divided between the ranges."""
    lose(spool, monkeypatch, ".x.x.")
    assert verify(spool).counts.lost == 4
    assert drain(spool, ".x.x.") == ([4, 1], 5)


def test_a_reboot_without_a_later_put_does_not_lower_the_count(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lose(spool, monkeypatch, "xx.")
    monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
    mpqueue.Queue(spool).close()
    assert verify(spool).counts.lost == 4
