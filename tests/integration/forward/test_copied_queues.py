"""A copy of a queue cannot hide a loss by leaving its own offset in the sink."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from mpqueue._model.ledger import Kind, Ledger, Span, position_of
from mpqueue.forward import Forwarder, Record, SinkRefused, Source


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


@pytest.mark.parametrize(
    ("offset", "written_off", "expected"),
    [
        ((1, 5), False, False),  # The ledger starts later.
        ((3, 15), False, False),  # The epoch is in a summary.
        ((4, 25), False, False),
        ((5, 25), False, True),
        ((5, 25), True, False),
        ((5, 30), True, True),  # This queue used the sequence number in a later epoch.
    ],
)
def test_only_an_epoch_without_sent_items_is_foreign(
    offset: tuple[int, int], written_off: bool, expected: bool
) -> None:
    ledger = Ledger(last := position_of((6, 30)))
    summary = Span(position_of((2, 10)), position_of((4, 20)), 5, Kind.SUMMARY)
    ledger.spans = [summary, Span(last, last, 1)]
    assert ledger.is_foreign(position_of(offset), written_off=written_off) == expected
