"""The sequence numbers that a reboot skips do not count as lost items."""

import random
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


def overwrite_header(spool: Path, body: bytes) -> None:
    with min(spool.glob("segment-*")).open("r+b") as file:
        file.seek(file.read().index(body) - 32)
        file.write(b"x" * 32)


def drain(spool: Path, boots: str) -> tuple[list[int], int]:
    """Consume the remaining items. Return the size of each reported loss, and the stored total."""
    losses: list[mpqueue.Corrupt] = []
    with mpqueue.Queue(spool) as q, q.consumer(on_loss=losses.append) as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"."] * 2 * boots.count(
            "."
        )
        assert len(q) == 0
        return [loss.lost_items for loss in losses], q.stats().lost_items


@pytest.mark.extended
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
    assert drain(spool, ".x.x.") == ([3, 1], 4)


def test_a_reboot_without_a_later_put_does_not_lower_the_count(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lose(spool, monkeypatch, "xx.")
    monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
    mpqueue.Queue(spool).close()
    assert verify(spool).counts.lost == 4


def test_a_report_does_not_hide_a_later_loss_from_recovery(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool) as q:
        q.put_many([b"first item", b".", b".", b"last item"])
    overwrite_header(spool, b"first item")
    overwrite_header(spool, b"last item")
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        with pytest.raises(mpqueue.Corrupt):
            consumer.reserve(0)
        assert q.stats().lost_items == 1
    monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
    assert drain(spool, ".") == ([1], 2)


def test_a_flushed_item_is_not_torn_if_the_watermark_record_is_deleted(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16, durability="none") as q:
        for body in (b"first item", b".", b".", bytes(1 << 16)):
            q.put(body)
        q.flush()
    overwrite_header(spool, b"first item")
    for segment in sorted(spool.glob("segment-*"))[1:]:
        segment.unlink()
    monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
    assert verify(spool).counts.lost == 2
    assert drain(spool, ".") == ([1, 1], 2)


def test_a_missing_segment_before_one_without_readable_items_is_counted(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for bodies in ([b"x"] * 3, [b"only item"], [b"."] * 2, [b"newest item"] * 4):
        monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
        with mpqueue.Queue(spool) as q:
            q.put_many(bodies)
    segments = sorted(spool.glob("segment-*"))
    segments[0].unlink()
    segments[3].unlink()
    overwrite_header(spool, b"only item")
    for _ in range(2):
        monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
        assert verify(spool).counts.lost == 8
        mpqueue.Queue(spool).close()
    assert drain(spool, ".") == ([3, 1, 4], 8)


def test_the_consumer_does_not_repeat_a_loss_that_repair_has_counted(spool: Path) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16) as q:
        for body in (b"acked", bytes(49000), b"only item".ljust(49100), b".", b"."):
            q.put(body)
        with q.consumer() as consumer:
            consumer.reserve().ack()
    min(spool.glob("segment-*")).unlink()
    overwrite_header(spool, b"only item")
    assert mpqueue.repair(spool).lost_items == 2
    assert drain(spool, ".") == ([], 2)


@pytest.mark.parametrize("case", range(8))
def test_each_accepted_item_is_delivered_or_reported_once(
    spool: Path, monkeypatch: pytest.MonkeyPatch, seed: int, case: int
) -> None:
    rng = random.Random(f"{seed} {case}")
    body = b"item" * 2500
    accepted = delivered = 0
    for count in rng.choices([1, 3, 10], k=4):
        monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
        with mpqueue.Queue(spool, segment_size=1 << 16) as q:
            for _ in range(count):
                q.put(body)
        accepted += count
    for segment in sorted(spool.glob("segment-*")):
        data, damage = segment.read_bytes(), rng.choice(["none", "delete", "overwrite"])
        if damage == "delete":
            segment.unlink()
        elif damage == "overwrite" and body in data:
            with segment.open("r+b") as file:
                file.seek(rng.choice([data.find(body), data.rfind(body)]) - 32)
                file.write(b"x" * 32)
    losses: list[mpqueue.Corrupt] = []
    for reads in (2, 2, accepted + 1):
        if rng.random() < 0.5:
            monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
        with mpqueue.Queue(spool) as q, q.consumer(on_loss=losses.append) as consumer:
            for _ in range(reads):
                if (item := consumer.reserve(0)) is not None:
                    item.ack()
                    delivered += 1
            lost = sum(loss.lost_items for loss in losses)
            assert (q.stats().lost_items, len(q)) == (lost, accepted - delivered - lost)
    assert delivered + lost == accepted
