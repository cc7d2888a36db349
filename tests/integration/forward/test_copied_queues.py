"""A copy of a queue cannot hide a loss by leaving its own offset in the sink."""

import itertools
import shutil
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from mpqueue._core.forward_state import StateFile
from mpqueue._model.forwarding.ledger import Change, Kind, Ledger, Span, position_of
from mpqueue.forward import Forwarder, Record, SinkRefused, Source
from test_forward_model import simulation


class Offsets(list[tuple[int, int]]):
    name = "offsets"

    def open(self, source: Source) -> None:
        pass

    def close(self) -> None:
        pass

    def last_offset(self) -> tuple[int, int] | None:
        return self[-1] if self else None

    def write(self, batch: Sequence[Record]) -> int:
        self.extend(record.offset for record in batch)
        return len(batch)


@pytest.mark.extended
def test_an_offset_from_the_epoch_of_a_copy_requires_a_choice(tmp_path: Path) -> None:
    sink = Offsets()

    def forward(name: str, boot: str, items: int = 0, **options: Any) -> None:
        with mock.patch.dict("os.environ", MPQ_BOOT_ID=boot), mpqueue.Queue(tmp_path / name) as q:
            q.put_many([b"item"] * items)
            Forwarder(q, sink, **options).run(once=True)

    forward("original", "first", 1)
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    forward("original", "first", 2)
    with mock.patch.dict("os.environ", MPQ_BOOT_ID="first"), mpqueue.Queue(tmp_path / "copy") as q:
        q.put_many([b"other"] * 3)
        epoch = q.stats().epoch
    for boot in map(str, itertools.count()):  # Each reboot increases the epoch by a random amount.
        with (
            mock.patch.dict("os.environ", MPQ_BOOT_ID=boot),
            mpqueue.Queue(tmp_path / "original") as q,
        ):
            if q.stats().epoch > epoch:
                break
    forward("original", "second", 1)
    del sink[1:]
    forward("copy", "first")
    for _ in range(2):
        with pytest.raises(SinkRefused, match="a copy of this queue"):
            forward("original", "second")
    forward("original", "second", acked="skip")
    forward("original", "second", 1)


@pytest.mark.extended
@pytest.mark.parametrize("case", ["same epoch", "summary", "earlier loss"])
def test_an_offset_that_the_ledger_does_not_list_requires_a_choice(case: str) -> None:
    with simulation({"retain": 3600}) as world:
        for _ in range(3):
            world.reboot()
            world.put(["now"] * 2, 10)
            world.settle()
        with closing(StateFile(world.queue)) as file:
            if case == "summary":
                file.ledger.summarize(0)
                file.apply(Change(0, file.ledger.end, file.ledger.spans))
            file.save(file.state._replace(lost=int(case == "earlier loss")))
        epoch, seq = world.broker.stream[1].offset
        world.roll_back(5)
        offset = epoch + (case != "same epoch"), seq + 5
        world.broker.stream.append(Record(offset, b"copy", {}, 0))
        warnings: list[str] = []
        for acked in None, "resend":
            forwarder = Forwarder(
                world.queue, world.broker, acked=acked, on_warning=warnings.append
            )
            with pytest.raises(SinkRefused, match="a copy of this queue"):
                forwarder.run(once=True)
        assert not warnings
        Forwarder(world.queue, world.broker, name="other", acked="resend").run(once=True)
        assert [record.body for record in world.broker.stream] == world.accepted


def test_an_offset_that_was_counted_as_lost_is_not_taken_for_that_of_a_copy() -> None:
    with simulation({}) as world:
        for kinds in ["far", "now"], ["now"]:
            world.put(kinds, 10)
            world.settle()
        before = list(world.broker.stream)
        world.roll_back(1)
        world.put(["now"], 10)
        with mock.patch("mpqueue.forward.history.missing_records", return_value=()):
            world.settle()
        world.broker.stream[:] = before
        Forwarder(world.queue, world.broker).run(once=True)
        assert [record.body for record in world.broker.stream] == world.accepted[1:]


@pytest.mark.parametrize(
    ("offset", "expected"),
    [
        ((1, 5), False),  # Every record in the ledger is resent.
        ((2, 15), False),
        ((3, 15), True),
        ((4, 15), False),
        ((4, 25), True),
        ((5, 25), True),
        ((6, 29), True),
        ((6, 30), False),
    ],
)
def test_which_offsets_may_be_foreign(offset: tuple[int, int], expected: bool) -> None:
    ledger = Ledger(last := position_of((6, 30)))
    summary = Span(position_of((2, 10)), position_of((4, 20)), 5, Kind.SUMMARY)
    ledger.spans = [summary, Span(last, last, 1, Kind.PRESUMED)]
    assert ledger.may_be_foreign(position_of(offset)) == expected


@pytest.mark.extended
@pytest.mark.parametrize("later", [0, 1], ids=["same epoch", "later epoch"])
def test_a_reboot_does_not_clear_the_refusal_of_a_record_from_a_copy(later: int) -> None:
    with simulation({"retain": 3600}) as world:
        world.put(["now"] * 8, 10)
        world.settle()
        epoch, seq = world.broker.stream[-1].offset
        world.roll_back(3)
        world.queue.put(b"consumed")
        world.consume(["ack"])
        world.broker.stream.append(Record((epoch + later, seq + 1), b"copy", {}, 0))
        for _ in range(3):
            for acked in (None, "resend"):
                with pytest.raises(SinkRefused, match="a copy of this queue"):
                    Forwarder(world.queue, world.broker, acked=acked).run(once=True)
            world.reboot()
        Forwarder(world.queue, world.broker, name="other", acked="resend").run(once=True)
        assert [record.body for record in world.broker.stream] == world.accepted
