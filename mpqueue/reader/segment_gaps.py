"""Find the items missing between segments, as recovery does when it rebuilds the control file.

Each segment's header has a roll record, which states where the previous segment ended. If the
scan's last item comes before that end, the items in between are classified as torn (never flushed
before a power cut) or lost:

- If their segment file exists, the durable watermark (the position up to which data is known to be
  flushed) decides. They are torn if they start at or above it, and lost otherwise.
- If their file is missing, they are normally lost, because a power cut does not remove a segment.
- A file can also be missing because it never existed. If a rebuild of the control file finds no
  items, it starts the ack window in a generation N that has no file. Items that seem to be missing
  from N were really at the start of segment N + 1. They are torn if that segment starts at or above
  the durable watermark.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from mpqueue._model import layout
from mpqueue.reader.frame import LOST, TORN, Frame, Source
from mpqueue.reader.segment import Roll


class ScannedSegment(NamedTuple):
    """A scanned segment that may be missing items at its end.

    Its last frame ends at offset `tail`. `padded` is true if a valid padding frame starts at
    `tail`, which shows that no item was written there. `intact` is true if the file is not
    truncated.
    """

    generation: int
    roll: Roll | None
    tail: int
    size: int
    intact: bool
    padded: bool


def missing_before(
    source: Source,
    opened: Sequence[ScannedSegment],
    into: ScannedSegment,
    first_seq: int,
    first_gap: int,
    expected: int,
    end: int,
    found_frame: bool,
) -> tuple[list[Frame], int]:
    """Find the items that are missing between the last frame scanned and the segment `into`.

    Return a LOST or TORN frame for each range of missing items, and the new value of `expected`.

    Args:
        source: The queue's parsed meta, cursor and control files.
        opened: The preceding segments whose ends have not been checked yet.
        into: The segment that the scan is entering.
        first_seq: The sequence number of the first item in that segment.
        first_gap: The number of unreadable bytes before that item.
        expected: The sequence number after the last frame scanned.
        end: The position at which that frame ends.
        found_frame: Whether the scan has found any frame yet.
    """
    frames: list[Frame] = []
    window_position = source.acks.window_position
    window_generation, _ = layout.position_parts(window_position)
    for before, after in pairwise([*opened, into]):
        roll = before.roll if before.generation != window_generation else None
        if roll is not None and expected < roll.previous_seq <= first_seq:
            # The header of `before` shows that it was preceded by items that the scan has not
            # found. The segment files that held those items are missing.
            at = (*layout.position_parts(end), 0)
            frames.append(Frame(LOST, expected, roll.previous_seq - expected, *at))
            expected = roll.previous_seq
        if before.roll is not None and expected >= before.roll.previous_seq:
            # Recovery skips some sequence numbers when it starts a new epoch. No item had those
            # numbers, so do not count them as lost.
            expected = max(expected, min(before.roll.base_seq, first_seq))
        if after.generation != before.generation + 1:
            continue
        until = expected
        if after.roll is not None:
            until = min(after.roll.previous_seq, first_seq)
        elif after is into:
            until = first_seq
        if until <= expected:
            continue
        full = before.tail + layout.FRAME_HEADER > before.size
        if not (before.intact if full else before.padded):
            torn = source.torn(layout.position(before.generation, before.tail))
            extent = max(0, before.size - before.tail)
            at = (before.generation, before.tail, extent)
            first = _first_torn_seq(source, before, expected)
            frames.append(Frame(TORN if torn else LOST, first, until - first, *at))
        elif after is into and first_gap and source.cursor and _has_torn_roll(source, into):
            # The segment `before` is complete, so the missing items were at the start of `into`.
            first = _first_torn_seq(source, into, expected)
            at = (into.generation, layout.SEGMENT_FIRST, first_gap)
            frames.append(Frame(TORN, first, until - first, *at))
        expected = until
    ended = first_seq if into.roll is None else min(into.roll.previous_seq, first_seq)
    if into.generation == 1 and not first_gap:  # No item precedes the queue's first frame.
        ended = expected
    if into.generation != window_generation and ended > expected:
        new_file = not found_frame and window_position == layout.position(into.generation - 1, 0)
        start = layout.position(into.generation, layout.SEGMENT_FIRST)
        if new_file:
            expected = _first_torn_seq(source, into, expected)
            at = (into.generation, layout.SEGMENT_FIRST, 0)
        else:
            at = (*layout.position_parts(end), 0)
        kind = TORN if new_file and source.torn(start) else LOST
        frames.append(Frame(kind, expected, ended - expected, *at))
        expected = ended
    return [frame for frame in frames if frame.span > 0], expected


def _first_torn_seq(source: Source, segment: ScannedSegment, expected: int) -> int:
    """Return the sequence number at which the missing items of a segment start.

    The result is normally `expected`, the sequence number after the last frame scanned. However,
    recovery may have skipped some sequence numbers before this segment. Only the segment's roll
    record shows such a skip, and a power cut can destroy that record. If it has, the cursor file
    supplies the sequence number of the first unflushed item, and the result is the higher of that
    number and `expected`.
    """
    cursor = source.cursor
    if cursor is None or not _has_torn_roll(source, segment):
        return expected
    return max(expected, cursor.next_seq - max(0, cursor.claimed_items - cursor.durable_items))


def _has_torn_roll(source: Source, segment: ScannedSegment) -> bool:
    start = layout.position(segment.generation, layout.SEGMENT_FIRST)
    return segment.roll is None and source.torn(start)
