"""Count the delayed items and find the oldest ready item, following `queue/delay_index.c`.

A live consumer stores in the control file how many of the items that it has read are delayed. The
other delayed items are counted by reading their frames. That scan stops at `delayed_end`, the
position after which no frame has a due time.
"""

from collections.abc import Iterator
from typing import NamedTuple

from mpqueue._model import extension, layout, mark
from mpqueue.reader.control import Control, is_kept
from mpqueue.reader.frame import Source
from mpqueue.reader.segment import SegmentFile, list_segments, open_segments


class Delays(NamedTuple):
    """The number of delayed items, and how long the other unresolved items have been waiting.

    `ready_since` is the time at which the first item that is ready or in flight became ready, as
    Unix time in nanoseconds. It is 0 if there is no such item.
    """

    delayed: int
    ready_since: int


def read_delays(source: Source, control: Control, consumer_attached: bool, now: int) -> Delays:
    """Return how many items are delayed at `now`, and when the first ready item became ready.

    `now` is Unix time in nanoseconds. `consumer_attached` is whether a live process holds the
    consumer role.
    """
    values, acks, tail = control.values, source.acks, control.tail["position"]
    start = 0 if acks.held_items else acks.window_position
    delayed = since = 0
    if consumer_attached:
        start = max(acks.window_position, values["read_position"])
        delayed = values["delayed_items"]
        first = values["active_held_position"] or acks.window_position
        # Keep `since` from exceeding `now`. A retry's due time is rounded up when it is stored, so
        # it can be in the future although the item is ready.
        if first < start:
            since = min(now, _first_ready(source, control, first, start))
    end = min(tail, max(values["delayed_end"], acks.window_position))
    if start < end:
        # Imported here because NumPy is slow to import, and most queues have no delayed items.
        from mpqueue.reader.due_times import due_times

        for segment, offset, limit in _ranges(source, control, start, end):
            for due, enqueued_at in due_times(source, segment, offset, limit):
                ready = due <= now
                delayed += len(due) - int(ready.sum())
                if not since and ready.any():
                    index = ready.argmax()
                    since = int(due[index] or enqueued_at[index])
    return Delays(delayed, since or min(now, _first_ready(source, control, max(start, end), tail)))


def _ranges(
    source: Source, control: Control, start: int, end: int
) -> Iterator[tuple[SegmentFile, int, int]]:
    """Yield each segment between two positions, with the start and end offset to read in it."""
    first, offset = layout.position_parts(start)
    last, limit = layout.position_parts(end)
    in_range = (number for number in list_segments(source.directory) if first <= number <= last)
    in_use = (number for number in in_range if not is_kept(control, number))
    for segment in open_segments(source.directory, in_use, source.meta):
        begin = max(offset if segment.generation == first else 0, layout.SEGMENT_FIRST)
        stop = min(limit, segment.size) if segment.generation == last else segment.size
        yield segment, begin, stop


def _first_ready(source: Source, control: Control, start: int, end: int) -> int:
    """Return when the first unresolved item between two positions is ready, or 0 if there is none.

    The result is the item's due time if it has one, and otherwise the time of its put, as Unix time
    in nanoseconds. It is in the future if the item is still delayed.
    """
    for segment, offset, limit in _ranges(source, control, start, end):
        for frame, at in segment.headers(offset, limit):
            gap = layout.CODE_OF_BYTE[frame["state"] & 0xFF] == layout.GAP
            if gap or source.acks.resolved(frame["seq"], frame["state"]):
                continue
            due = (mark.decode(frame["state"]) or mark.Mark()).due
            if not due and frame["flags"] & layout.FLAG_DELAYED:
                data = segment.read(at + layout.FRAME_HEADER, frame["ext_length"])
                due = extension.integer(extension.unpack(data), layout.EXT_NOT_BEFORE)
            return due or int(frame["enqueued_at"])
    return 0
