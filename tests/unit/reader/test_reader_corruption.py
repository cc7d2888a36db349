"""Check that mpqueue.reader and the C core agree on which items survive corruption.

Hypothesis flips, zeroes or copies bytes in a closed queue, and truncates, swaps or deletes its
segments. The core then opens either the original, whose control file is trusted, or a copy, whose
control file is rebuilt. The reader's results before and after opening must match the items that the
core delivers and reports as lost.
"""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

import mpqueue
from instruments import size
from mpqueue._core import semaphore
from mpqueue._model import layout
from mpqueue.reader import inspect, verify

SMALL = {"segment_size": 64 * 1024, "max_members": 2}
SEGMENTS = 3


class Fault(NamedTuple):
    """One change to a segment. `place` and `other` are offsets in 1/65536ths of its length."""

    kind: str
    segment: int
    place: int
    other: int
    length: int


FAULTS = st.builds(
    Fault,
    kind=st.sampled_from(("flip", "flip", "flip", "zero", "copy", "truncate", "swap", "remove")),
    segment=st.integers(0, SEGMENTS - 1),
    place=st.integers(0, 65_535),
    other=st.integers(0, 65_535),
    length=st.integers(1, 6_000),
)


def create_queue(path: Path) -> None:
    """Create a queue with three segments, a batch and out-of-order acks."""
    with mpqueue.Queue(path, **SMALL) as queue:
        for number in range(30):
            queue.put(bytes([number]) * (number * 251 % 4000))
        queue.put_many([b"batch %d" % number for number in range(6)])
        for number in range(24):
            queue.put(bytes([number]) * (number * 397 % 5000))
        with queue.consumer() as consumer:
            items = consumer.reserve_many(12, timeout=0)
            consumer.ack_many([items[index] for index in (0, 1, 2, 5, 9)])
            for index in (3, 4, 6, 7, 8, 10, 11):
                items[index].nack()


def corrupt(path: Path, fault: Fault) -> None:
    """Corrupt a segment in place, preserving its inode."""
    segments = sorted(file for file in path.iterdir() if file.name.startswith("segment-"))
    victim = segments[fault.segment % len(segments)]
    data = bytearray(victim.read_bytes())
    if not data:  # An earlier fault truncated the file to zero bytes.
        return
    place = fault.place * len(data) // 65_536
    other = fault.other * len(data) // 65_536
    if fault.kind == "flip":
        data[place] ^= 1 << fault.other % 8
    elif fault.kind == "zero":
        data[place : place + fault.length] = bytes(len(data[place : place + fault.length]))
    elif fault.kind == "copy":
        piece = data[other : other + min(fault.length, len(data) - place)]
        data[place : place + len(piece)] = piece
    elif fault.kind == "truncate":
        del data[place:]
    elif fault.kind == "swap":
        partner = segments[fault.other % len(segments)]
        theirs = partner.read_bytes()
        partner.write_bytes(data)
        data = bytearray(theirs)
    elif len(segments) > 1:
        victim.unlink()
        return
    victim.write_bytes(data)


@pytest.fixture(scope="module")
def source() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "source"
        create_queue(path)
        yield path
        with inspect(path) as view:
            semaphore.unlink(f"/mpq-{view.meta.uuid}")


def drain(path: Path) -> tuple[list[tuple[int, bytes]], int]:
    """Return the items that the core delivers and the number that it counts as lost."""
    found = []
    losses: list[mpqueue.Corrupt] = []
    with (
        mpqueue.Queue(path, create=False) as queue,
        queue.consumer(on_loss=losses.append) as consumer,
    ):
        while (item := consumer.reserve(0)) is not None:
            found.append((item.seq, bytes(item.body)))
            item.ack()
        assert len(queue) == 0
        stats = queue.stats()
        # Losses found while opening are counted and logged, but not passed to on_loss.
        assert stats.lost_items >= sum(loss.lost_items for loss in losses)
    return found, stats.lost_items


@pytest.mark.exhaustive
@settings(
    max_examples=size(50, full=100),
    print_blob=True,
    deadline=None,
    phases=(Phase.explicit, Phase.reuse, Phase.generate, Phase.shrink),
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(faults=st.lists(FAULTS, min_size=1, max_size=4), copied=st.booleans())
@example(faults=[Fault("remove", 1, 0, 0, 1)], copied=False)
@example(faults=[Fault("swap", 0, 0, 1, 1)], copied=True)
def test_reader_and_core_agree(source: Path, faults: list[Fault], copied: bool) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "queue"
        if copied:
            shutil.copytree(source, path)
        else:
            create_queue(path)
        try:
            for fault in faults:
                corrupt(path, fault)
            report = verify(path)
            with inspect(path) as view:
                expected = [(record.seq, record.body) for record in view.items()]
            with mpqueue.Queue(path, create=False) as queue:
                lost_at_open = queue.stats().lost_items
            opened = verify(path).counts
            found, lost = drain(path)
            assert found == expected
            assert opened.corrupt + opened.lost == lost - lost_at_open
            assert lost == report.counts.corrupt + report.counts.lost
            assert verify(path).counts.depth == 0
        finally:
            if not copied:
                with inspect(path) as view:
                    semaphore.unlink(f"/mpq-{view.meta.uuid}")


def test_the_queue_is_large_enough(source: Path) -> None:
    assert len(list(source.glob("segment-*"))) >= SEGMENTS
    assert layout.SEGMENT_FIRST < 64 * 1024
    assert verify(source).counts.ready == 55


@pytest.mark.parametrize("place", [10, 60], ids=["header", "body"])
@pytest.mark.parametrize("durability", ["none", "group"])
def test_corruption_at_the_start_of_an_epoch_loses_one_item(
    spool: Path, durability: str, place: int
) -> None:
    """Sequence numbers skipped by a new epoch must not count as lost or block the consumer."""
    with mpqueue.Queue(spool, durability=durability, **SMALL) as queue:
        queue.put(b"before")
    (spool / "control").unlink()
    with mpqueue.Queue(spool, create=False) as queue:
        for number in range(3):
            queue.put(b"%d" % number * 100)
    last = max(spool.glob("segment-*"))
    data = bytearray(last.read_bytes())
    at = layout.SEGMENT_FIRST + place
    data[at : at + 20] = b"\xff" * 20
    last.write_bytes(data)
    assert verify(spool).counts.lost + verify(spool).counts.corrupt == 1
    with (
        mpqueue.Queue(spool, create=False) as queue,
        queue.consumer(on_loss=lambda _: None) as consumer,
    ):
        bodies = []
        while (item := consumer.reserve(0)) is not None:
            bodies.append(bytes(item.body)[:6])
            item.ack()
        assert bodies == [b"before", b"1" * 6, b"2" * 6]
        stats = queue.stats()
        assert (stats.depth, stats.lost_items, stats.items_resolved) == (0, 1, 4)


@pytest.mark.parametrize("rebuilt", [False, True])
def test_corruption_before_padding_loses_one_item(spool: Path, rebuilt: bool) -> None:
    """An item that recovery replaced with padding must not also be counted as lost.

    A crash tears the third of five items. After recovery, the second item's header is corrupted.
    """

    def wipe(number: int) -> None:
        (segment,) = spool.glob("segment-*")
        data = bytearray(segment.read_bytes())
        at = layout.SEGMENT_FIRST + number * layout.frame_extent(0, 100)
        data[at : at + 48] = b"\xff" * 48
        segment.write_bytes(data)

    with mpqueue.Queue(spool, durability="none", **SMALL) as queue:
        for number in range(5):
            queue.put(b"%d" % number * 100)
        (segment,) = spool.glob("segment-*")
        unflushed = segment.read_bytes()
    segment.write_bytes(unflushed)  # The crash happened before the close.
    (spool / "control").unlink()
    wipe(2)
    with mpqueue.Queue(spool, create=False) as queue:
        assert (queue.stats().torn_items, len(queue)) == (1, 4)
    wipe(1)
    if rebuilt:
        (spool / "control").unlink()
    counts = verify(spool).counts
    assert (counts.lost, counts.ready) == (1, 3)
    found, lost = drain(spool)
    assert ([body[:1] for _, body in found], lost) == ([b"0", b"3", b"4"], 1)
