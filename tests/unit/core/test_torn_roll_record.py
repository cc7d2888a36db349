"""A power cut can keep the first items of a segment and lose its roll record."""

from pathlib import Path

import pytest

import mpqueue
from mpqueue._model import layout
from mpqueue.reader.frame import TORN


def cut_power_during_put(path: Path, body: bytes) -> str:
    """Put an item and return its ID. Undo the flush, except for the page that has the item."""
    with mpqueue.Queue(path) as queue:
        saved = {file: file.read_bytes() for file in (path / "cursor", path / "control")}
        before = set(path.glob("segment-*"))
        queue.put(body)
        with mpqueue.inspect(path) as view:
            *_, item = view.items()
    for file, data in saved.items():
        file.write_bytes(data)
    with min(set(path.glob("segment-*")) - before).open("r+b") as segment:
        for offset, record in [
            (layout.SEGMENT_ROLL_A, layout.ROLL),
            (layout.SEGMENT_ROLL_B, layout.ROLL),
            (layout.SEGMENT_WATERMARK_A, layout.WATERMARK),
            (layout.SEGMENT_WATERMARK_B, layout.WATERMARK),
        ]:
            segment.seek(offset)
            segment.write(bytes(record.size))
    return item.id


@pytest.mark.parametrize("history", ["new", "drained", "backlog"])
def test_the_item_keeps_its_id_and_nothing_counts_as_torn(
    spool: Path, monkeypatch: pytest.MonkeyPatch, history: str
) -> None:
    if history != "new":
        with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
            queue.put(b"old")
            if history == "drained":
                consumer.take()
        monkeypatch.setenv("MPQ_BOOT_ID", "first")
    expected = cut_power_during_put(spool, b"new")
    for boot in "second", "third":
        monkeypatch.setenv("MPQ_BOOT_ID", boot)
        with mpqueue.inspect(spool) as view:
            assert list(view.items())[-1].id == expected
            assert TORN not in {frame.kind for frame in view.scan()}
        with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
            assert consumer.peek_many(2)[-1].id == expected
            assert queue.stats().torn_items == 0
