"""A repair reports the files that it saves, and its dry run predicts the report."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

import mpqueue

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("name", "size", "reboot"),
    [
        ("cursor", 4000, True),
        ("segment-000000000002", 100, False),
        ("segment-000000000002", 100, True),
        ("segment-000000000003", 30_000, False),
    ],
)
def test_after_a_truncation(spool: Path, name: str, size: int, reboot: bool) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16) as queue, queue.consumer() as consumer:
        for _ in range(12):
            queue.put(b"x" * 11_000)
        for _ in range(2):
            consumer.take()
            consumer.checkpoint()
    os.truncate(spool / name, size)
    if reboot:
        (spool / "control").unlink()
    predicted = mpqueue.repair(spool, dry_run=True)
    assert not (spool / "corrupt").exists()
    assert mpqueue.repair(spool) == replace(predicted, rebuilt=True)
    assert predicted.quarantined == len(list(spool.glob("corrupt/*")))


def test_an_unused_segment_is_not_quarantined(spool: Path) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16) as queue, queue.consumer() as consumer:
        for _ in range(8):
            queue.put(b"x" * 11_000)
        consumer.take()
        consumer.checkpoint()
    assert (spool / "segment-000000000003").exists()
    (spool / "segment-000000000002").unlink()
    (spool / "control").unlink()
    predicted = mpqueue.repair(spool, dry_run=True)
    assert (predicted.lost_items, predicted.quarantined) == (4, 0)
    assert mpqueue.repair(spool) == replace(predicted, rebuilt=True)


def test_after_the_start_of_the_only_segment_was_overwritten(spool: Path) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16) as queue:
        queue.put(b"x" * 11_000)
    with (spool / "segment-000000000001").open("r+b") as file:
        file.seek(2000)
        file.write(bytes(20_000))
    predicted = mpqueue.repair(spool, dry_run=True)
    assert (predicted.lost_items, predicted.quarantined) == (1, 1)
    assert mpqueue.repair(spool) == replace(predicted, rebuilt=True)
