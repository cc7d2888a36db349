"""Offsets keep increasing if a segment has lost the header that stores its epoch."""

from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

import mpqueue
from brokers import Broker
from forward_rig import ForwardOnce, bodies, broker, forward_once
from mpqueue._model import layout
from mpqueue._native import xxh64
from mpqueue.forward import Forwarder, SinkUnavailable
from mpqueue.reader import inspect
from test_copied_queues import Offsets

__all__ = ["broker", "forward_once"]  # fixtures

ITEMS = [b"a", b"b", b"c", b"d"]


@pytest.mark.extended
@pytest.mark.parametrize("corrupt", [0, 1, 2])
def test_offsets_increase_after_a_segment_header_is_zeroed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, corrupt: int
) -> None:
    path = tmp_path / "queue"
    for boot in "abc":  # Each reboot starts a new segment.
        monkeypatch.setenv("MPQ_BOOT_ID", boot)
        with mpqueue.Queue(path) as queue:
            queue.put(b"item")
    with inspect(path) as view:
        records = list(view.items())

    monkeypatch.setenv("MPQ_BOOT_ID", "d")
    mpqueue.Queue(path).close()
    with (path / layout.segment_name(records[corrupt].generation)).open("r+b") as file:
        file.write(bytes(layout.SEGMENT_FIRST))
    sink = Offsets()
    with mpqueue.Queue(path) as queue:
        Forwarder(queue, sink).run(once=True)
    assert [seq for _, seq in sink] == [record.seq for record in records]
    assert sink == sorted(sink)


@pytest.fixture
def four_epochs(spool: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[mpqueue.Queue]:
    """Provide a queue that has each of ITEMS in its own epoch and segment."""
    for item in ITEMS:
        monkeypatch.setenv("MPQ_BOOT_ID", item.decode())
        with mpqueue.Queue(spool, retain=600) as queue:
            queue.put(item)
    with mpqueue.Queue(spool) as queue:
        yield queue


def raise_first_epoch(queue: mpqueue.Queue) -> None:
    """Give the first segment the epoch of the third, as recovery in earlier versions could."""
    with inspect(queue.path) as view:
        seed = (view.meta.hash_seed + layout.SEED_GENERATION) & layout.MASK64
        epoch = list(view._items(unacked_only=False))[2].epoch
    with Path(queue.path, layout.segment_name(1)).open("r+b") as file:
        file.seek(layout.SEGMENT_ROLL_A)
        roll = bytearray(file.read(layout.ROLL.size - 8))
        roll[24:32] = epoch.to_bytes(8, "little")
        file.seek(layout.SEGMENT_ROLL_A)
        file.write(roll + xxh64(bytes(roll), seed).to_bytes(8, "little"))


@pytest.mark.extended
@pytest.mark.parametrize("batch", [1, 512])
def test_the_broker_stores_every_item_if_epochs_decrease(
    broker: Broker, four_epochs: mpqueue.Queue, forward_once: ForwardOnce, batch: int
) -> None:
    raise_first_epoch(four_epochs)
    forward_once(broker.url, *broker.extra, "--batch", batch)
    assert sorted(bodies(broker, four_epochs)) == ITEMS


def test_offsets_increase_if_an_epoch_changes_after_a_failed_write(
    four_epochs: mpqueue.Queue,
) -> None:
    sink = Offsets()
    with (
        mock.patch.object(sink, "write", side_effect=SinkUnavailable("down")),
        mpqueue.Queue(four_epochs.path) as queue,
        pytest.raises(SinkUnavailable),
    ):
        Forwarder(queue, sink, retry_timeout=0).run(once=True)
    raise_first_epoch(four_epochs)
    Forwarder(four_epochs, sink).run(once=True)
    assert sink == sorted(sink)
    assert len(sink) == len(ITEMS)


def test_offsets_increase_in_a_resend_if_epochs_decrease(four_epochs: mpqueue.Queue) -> None:
    with four_epochs.consumer() as consumer:
        consumer.ack_many([consumer.reserve() for _ in ITEMS])
    raise_first_epoch(four_epochs)
    forwarder = Forwarder(four_epochs, sink := Offsets(), acked="resend")
    forwarder.run(once=True)
    assert sink == sorted(sink)
    assert len(sink) + forwarder.lost >= len(ITEMS)


def test_a_sequence_number_is_not_sent_again_in_another_epoch(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sink = Offsets()
    with mpqueue.Queue(spool) as queue:
        queue.put_many(ITEMS)
        with (
            mock.patch.object(mpqueue.Consumer, "ack_many", side_effect=KeyboardInterrupt),
            pytest.raises(KeyboardInterrupt),
        ):
            Forwarder(queue, sink).run(once=True)
    monkeypatch.setenv("MPQ_BOOT_ID", "next")
    mpqueue.Queue(spool).close()
    with (spool / layout.segment_name(1)).open("r+b") as file:
        file.write(bytes(layout.SEGMENT_FIRST))
    with mpqueue.Queue(spool) as queue:
        Forwarder(queue, sink).run(once=True)
        assert len(queue) == 0
    seqs = [seq for _, seq in sink]
    assert seqs == sorted(set(seqs))
