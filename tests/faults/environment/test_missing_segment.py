"""The error for a missing segment names a file that existed."""

from pathlib import Path

import pytest

import mpqueue
from mpqueue._model.layout import segment_name


def fill(spool: Path, segments: int) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16) as queue:
        for _ in range(segments):
            queue.put(bytes(40_000))


def force_rebuild(spool: Path) -> None:
    """Give `meta` a new inode, as in a copy of the queue."""
    (spool / "copy").write_bytes((spool / "meta").read_bytes())
    (spool / "copy").rename(spool / "meta")


def only_loss(spool: Path) -> mpqueue.Corrupt:
    losses: list[mpqueue.Corrupt] = []
    with mpqueue.Queue(spool) as queue, queue.consumer(on_loss=losses.append) as consumer:
        while (item := consumer.reserve(0)) is not None:
            item.ack()
    (loss,) = losses
    assert loss.lost_items == 1
    assert "corrupt/" not in str(loss)
    return loss


@pytest.mark.parametrize("rebuilt", [False, True])
@pytest.mark.parametrize(("segments", "missing"), [(1, 1), (3, 2), (3, 3)])
def test_the_error_names_the_missing_file(
    spool: Path, segments: int, missing: int, rebuilt: bool
) -> None:
    fill(spool, segments)
    (spool / segment_name(missing)).unlink()
    if rebuilt:
        force_rebuild(spool)
    loss = only_loss(spool)
    assert f"{segment_name(missing)} is missing" in str(loss)
    assert loss.segment == missing


def test_the_error_names_no_file_if_a_second_rebuild_has_lost_the_name(spool: Path) -> None:
    fill(spool, 1)
    (spool / segment_name(1)).unlink()
    for _ in range(2):
        force_rebuild(spool)
        fill(spool, 1)
    assert only_loss(spool).segment == 0
