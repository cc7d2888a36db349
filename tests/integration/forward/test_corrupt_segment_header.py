"""Offsets keep increasing if a segment has lost the header that stores its epoch."""

from __future__ import annotations

from pathlib import Path

import pytest

import mpqueue
from mpqueue._model import layout
from mpqueue.forward import Forwarder
from mpqueue.reader import inspect
from test_copied_queues import Offsets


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
