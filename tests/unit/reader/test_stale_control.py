"""The reader notices a control file that has lost changes although the machine has not rebooted.

That happens if a filesystem fails and is mounted again, because the control file is never synced.
"""

from pathlib import Path

import pytest

import mpqueue
from mpqueue._model import layout
from mpqueue.cli import main
from mpqueue.reader import control, inspect


def lose_control_changes(spool: Path, bodies: list[bytes], acks: int = 0) -> None:
    """Put `bodies` and ack the first `acks` of them, and then undo that in the control file."""
    with mpqueue.Queue(spool, segment_size=1 << 16) as q, q.consumer() as consumer:
        q.put(b"acked")
        consumer.reserve().ack()
    with mpqueue.Queue(spool) as q:
        old = (spool / "control").read_bytes()
        for body in bodies:
            q.put(body)
        with q.consumer() as consumer:
            for _ in range(acks):
                consumer.reserve().ack()
    (spool / "control").write_bytes(old)


@pytest.mark.each_value
@pytest.mark.parametrize("size", [1, 65_000], ids=["same-segment", "next-segment"])
@pytest.mark.parametrize("acks", [0, 2])
def test_the_items_beyond_a_stale_tail_are_found(spool: Path, size: int, acks: int) -> None:
    lose_control_changes(spool, bodies := [letter * size for letter in (b"a", b"b", b"c")], acks)
    with inspect(spool) as view:
        assert [each.body for each in view.items()] == bodies[acks:]
    assert main(["destroy", str(spool)]) == 2
    with mpqueue.Queue(spool) as q:
        assert len(q) == len(bodies) - acks


@pytest.mark.each_value
@pytest.mark.parametrize("sign", ["cursor", "watermark", "frame", "none"])
def test_each_sign_of_a_later_item_is_enough(spool: Path, sign: str) -> None:
    lose_control_changes(spool, [b"a", b"b"], acks=1)
    [segment] = spool.glob("segment-*1")
    data = bytearray(segment.read_bytes())
    if sign != "cursor":
        (spool / "cursor").unlink()
    if sign != "watermark":
        for offset in layout.SEGMENT_WATERMARK_A, layout.SEGMENT_WATERMARK_B:
            data[offset] ^= 1
    if sign != "frame":
        data[layout.SEGMENT_FIRST + layout.frame_extent(0, len(b"acked")) + 8] ^= 1
    segment.write_bytes(data)
    with inspect(spool) as view:
        assert view.trusted == (sign == "none")


def test_a_put_during_the_check_does_not_make_the_control_file_stale(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def put_and_list(directory: Path) -> dict[int, str]:
        with mpqueue.Queue(spool) as q:
            q.put(b"late")
        return list_segments(directory)

    with mpqueue.Queue(spool) as q:
        q.put(b"early")
    list_segments = control.list_segments
    monkeypatch.setattr(control, "list_segments", put_and_list)
    with inspect(spool) as view:
        assert view.trusted
