"""Scan the segments of a queue and classify every frame.

A roll record is written when producers start using a segment. It stores the segment's first
sequence number and the end of the previous segment. The durable watermark is the position up to
which data is known to be flushed. The window start is the first item in the consumer's bitmap of
acks, and a held item is an unresolved item before it. Padding is a filler frame without an item.

Invariants:

W1  A frame is an item if it is not a gap and its checksums are valid for this queue, generation and
    offset. Unless the scan is deep, the body of a READY frame is verified only where a power cut
    may have torn it.
W2  A frame whose sequence number does not exceed the previous one is stale and is ignored.
W3  After an invalid header, the scan searches in 32-byte steps for an item, a valid gap or a frame
    that a live producer is writing, so one corrupt frame does not hide later ones. If padding
    directly precedes that frame, the scan resumes at the padding. The items that the padding
    replaced are already resolved, and must not be reported as lost.
W4  Missing sequence numbers count as lost only if there are unreadable bytes where their frames
    would be. If numbers are missing between two adjacent frames, a repair has already resolved
    those items and replaced them with padding.
W5  If the control file is current (valid and built since the last boot), the scan ends at its tail
    position.
W6  If the control file is not current, a frame above the durable watermark that is not an item may
    be an abandoned claim with a wrong length. If a valid item starts within that length, the scan
    ignores the outer frame and continues at the item.
W7  A segment is reclaimed only after the window start has passed it. So if the segment that
    contains the window start is missing or has no roll record, the items from the window start to
    the first readable frame are lost.
W8  The search after an invalid header never skips the position of the window start, because a
    frame or padding written by recovery starts there.
W9  If the control file is not current, the scan applies the same rules as recovery (scan_frames.c),
    in the same order, so that both count the same items as torn. A segment then counts as used only
    if it contains a valid item or a gap, or starts with a published frame. Other segments are
    discarded.
W10 Below the window start, only held items are unresolved and a missing segment is not a loss. If
    the scan finds fewer held items than the consumer counted, the others are reported as lost.
W11 The scan skips frames only at the caller's request, and reports them with a placeholder. A skip
    stops at the window start. If the control file is not current, it also stops at the durable
    watermark.
W12 A range of missing sequence numbers that is longer than the ack window may include numbers that
    a rebuild skipped, which were never items. The scan shortens the range until its count of
    unresolved items matches the queue's own count, but reports at least one lost item.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import chain

from mpqueue._model import layout
from mpqueue._util import progress
from mpqueue.reader.control import is_kept
from mpqueue.reader.files import read_meta
from mpqueue.reader.frame import LOST, LOST_HELD, SKIPPED, TORN, Frame, Source
from mpqueue.reader.segment import (
    SegmentFile,
    list_segments,
    open_segment,
    open_segments,
    read_roll,
)
from mpqueue.reader.segment_gaps import ScannedSegment, missing_before
from mpqueue.reader.segment_scan import SegmentScan


class Scan:
    """An iterable over the frames of a queue, including placeholders for missing items.

    Resolved frames in the scanned segments are included.
    """

    segment: SegmentFile  # The open file that contains the item that was just yielded.

    def __init__(self, source: Source, deep: bool, resolved: bool) -> None:
        """List the segments. See `Inspection.scan` for the arguments."""
        names = _own_segments(source)
        if source.control is None:
            source = _with_watermarks(source, names)
        self._source = source
        self._deep = deep
        self._skip_below = 0
        self.put_deadline = 0.0  # The monotonic time until which to wait for puts in progress.
        # A rebuild of the control file skips sequence numbers, and a range of lost items can
        # wrongly include them. This is how many such numbers _shorten() has yet to remove from the
        # ranges, or None before they have been counted.
        self._unissued: int | None = None
        self._current: SegmentScan | None = None
        self.segments: list[SegmentFile] = []  # The segments scanned so far, already closed.
        self.next_seq = 0
        # The sequence number after the last frame scanned, that frame's end position, and its
        # epoch.
        self._expected, self._end, self._epoch = 0, 0, source.meta.epoch
        tail = source.control.tail["position"] if source.control is not None else 0
        tail_generation, self._tail_offset = layout.position_parts(tail)
        self.tail_generation = tail_generation if source.control is not None else None
        self._nothing_left, self._window_position = False, source.acks.window_position
        self.window_generation = layout.position_parts(source.acks.window_position)[0]
        first_generation = 0 if resolved else self.window_generation
        self._detached = [
            generation
            for generation in names
            if generation < first_generation
            and source.acks.held_items != 0
            and not is_kept(source.control, generation)
        ]
        # Find the segment that holds the last byte of data. The end position itself may be offset 0
        # of a segment that has not been created yet.
        end = max(tail, source.durable_position(), 1) - 1
        self.last_generation = layout.position_parts(end)[0]
        self.generations = [
            generation
            for generation in names
            if generation >= first_generation
            and (source.control is None or generation <= tail_generation)
        ]

    def skip_to(self, generation: int) -> None:
        """Leave out the segments before `generation`. Their items then appear to be lost."""
        self._unissued = 0
        self._detached = [number for number in self._detached if number >= generation]
        self.generations = [number for number in self.generations if number >= generation]

    def skip_below(self, seq: int) -> None:
        """Allow the scan to replace the frames below `seq` with SKIPPED placeholders.

        You can call this method during the scan. Missing segments are still reported.
        """
        self._skip_below = seq
        if self._current is not None:
            self._current.skip_below = seq

    def _scan(self, segment: SegmentFile, last_seq: int, window_at: int, limit: int) -> SegmentScan:
        """Prepare the scan of one segment. See `SegmentScan` for the arguments."""
        self.segment = segment
        self._current = SegmentScan(self._source, segment, last_seq, window_at, limit, self._deep)
        self._current.skip_below = self._skip_below
        self._current.put_deadline = self.put_deadline
        done, total = len(self.segments), len(self._detached) + len(self.generations)
        self._current.on_read = lambda part: progress.report("Reading items", done + part, total)
        return self._current

    def __iter__(self) -> Iterator[Frame]:
        """Yield the frames in order, followed by a placeholder if any held items are missing."""
        acks = self._source.acks
        pending = held = 0
        unreadable: Frame | None = None
        rebuilt = self._source.control is None
        rest = self._frames_without_control() if rebuilt else self._frames()
        unread, held_skipped = acks.unread_from, False
        for frame in chain(self._detached_frames(), rest):
            if frame.kind == LOST:
                frame = self._shorten(frame)
            if frame.seq >= unread:
                pending += frame.span
            elif frame.kind == SKIPPED:
                pending += acks.unresolved(frame.seq, frame.span)
                held_skipped |= frame.seq < acks.window_start
            elif frame.seq >= acks.window_start or frame.kind in (LOST, TORN):
                pending += acks.unresolved(frame.seq, frame.span)
                if frame.seq < acks.window_start and frame.extent:
                    unreadable = unreadable or frame
            elif not acks.resolved(frame.seq, frame.state):
                held += 1
            yield frame
        missing = max(0, (acks.held_items or 0) - held)
        yield from map(self._shorten, self._lost_at_end(pending + held + missing))
        if missing and held_skipped and self._skip_below < acks.window_start:
            # The scan found fewer held items than the consumer counted, but it skipped some frames
            # below the ack window. Scan again without skipping to find out whether any are lost.
            # This is done last, so that a caller that stops early does not pay for it.
            complete = Scan(self._source, self._deep, resolved=False)
            yield from (frame for frame in complete if frame.kind == LOST_HELD)
        elif missing and held_skipped:
            yield Frame(SKIPPED, -1, missing, 0, -1, 0, epoch=self._epoch)
        elif missing:
            place = (unreadable.generation, unreadable.offset) if unreadable else (0, -1)
            yield Frame(LOST_HELD, -1, missing, *place, 0, epoch=self._epoch)

    def _shorten(self, frame: Frame) -> Frame:
        """Return a LOST frame with its `span` reduced so that it counts only real items.

        A range of missing sequence numbers can include numbers that a rebuild skipped, which no
        item ever had. See W12 in the module docstring.
        """
        acks = self._source.acks
        if (lost := frame.unresolved(acks)) <= self._source.meta.window_items:
            return frame
        if self._unissued is None:
            self._unissued = self._count_unissued()
        if not (removed := min(self._unissued, lost - 1)):
            return frame
        self._unissued -= removed
        end = self._range_end(frame.seq, lost - removed)
        return frame._replace(span=end - frame.seq, unnumbered=True)

    def _count_unissued(self) -> int:
        """Return how many sequence numbers a scan counts as unresolved although no item had them.

        A rebuild of the control file skips sequence numbers, and a scan can mistake those for lost
        items. The result is the number of unresolved items that a second scan finds, minus the
        number that the control or cursor file records. It is 0 if neither file records one.
        """
        source = self._source
        scan = Scan(source, deep=False, resolved=False)
        scan.skip_to(self.window_generation)
        scan.skip_below(layout.SEQ_MAX)
        found = sum(source.acks.unresolved(each.seq, each.span) for each in scan if each.seq >= 0)
        found += source.acks.held_items or 0
        if source.control is not None:
            return max(0, found - source.control.depth)
        if (cursor := source.cursor) is None:
            return 0
        claimed = cursor.claimed_items + scan.next_seq - cursor.next_seq
        # A backup made by an older mpqueue does not store claimed_items, so `claimed` is 0.
        return max(0, found + cursor.totals["resolved_items"] - claimed) if claimed else 0

    def _range_end(self, seq: int, items: int) -> int:
        """Return `end` such that `range(seq, end)` has the numbers of `items` unresolved items.

        Sequence numbers below the ack window do not count.
        """
        seq = max(seq, self._source.acks.window_start)
        while items > 0:
            seq, items = seq + items, items - self._source.acks.unresolved(seq, items)
        return seq

    def _epoch_of(self, segment: SegmentFile) -> int:
        """Return the epoch of a segment's items, as mpq_segment_infer_epoch() does.

        If the segment's header does not record the epoch, use that of the next segment whose header
        does, or else the queue's current epoch.
        """
        if segment.roll is not None:
            return segment.roll.epoch
        source = self._source
        later = [each for each in (*self._detached, *self.generations) if each > segment.generation]
        segments = open_segments(source.directory, later, source.meta)
        return next((each.roll.epoch for each in segments if each.roll), source.meta.epoch)

    def _detached_frames(self) -> Iterator[Frame]:
        """Yield the frames of the old segments that are kept because they have unresolved items.

        These segments precede the one in which the ack window starts.
        """
        source = self._source
        for segment in open_segments(source.directory, self._detached, source.meta):
            scan = self._scan(segment, -1, 0, segment.size)
            scan.epoch = self._epoch_of(segment)
            yield from scan
            self.segments.append(segment)

    def _frames(self) -> Iterator[Frame]:
        """Yield the frames, and placeholders for missing items, using a current control file.

        The caller reports the items that are missing after the last frame.
        """
        expected = -1
        last_seq = -1
        end = 0
        source, epoch = self._source, self._source.meta.epoch
        window_generation, window_offset = layout.position_parts(source.acks.window_position)
        for segment in open_segments(source.directory, self.generations, source.meta):
            generation, roll = segment.generation, segment.roll
            limit = self._tail_offset if generation == self.tail_generation else segment.size
            inside = generation == window_generation and window_offset > layout.SEGMENT_FIRST
            window_at = window_offset if inside else 0
            scan = self._scan(segment, last_seq, window_at, limit)
            scan.epoch = self._epoch_of(segment)
            frames = iter(scan)
            first = next(frames, None)
            own = generation == window_generation and roll is not None
            if expected < 0 and generation >= window_generation and not own:
                expected, end = self._window_start()
            # Producers have used this segment, so its header reliably states where the previous
            # segment ended.
            if roll is not None:
                epoch = roll.epoch
                if 0 <= expected < roll.previous_seq and end < roll.previous_end:
                    until, stop = roll.previous_seq, roll.previous_end
                    yield from self._lost(expected, until, end, stop, epoch)
                # Recovery skips some sequence numbers when it starts a new epoch. No item had those
                # numbers, so do not count them as lost.
                expected = max(expected, roll.base_seq)
                # A repair can replace all of a segment's items with filler frames (padding). Move
                # `end` past any such frames, so that those items are not reported as lost (W4).
                end = layout.position(generation, scan.end)
            if first is not None:
                headless = roll is None and not inside
                if 0 <= expected < first.seq and (scan.first_gap or headless):
                    start = first.offset - scan.first_gap
                    yield scan.lost(expected, first.seq, start, first.offset)
                yield first
                yield from frames
                expected = scan.expected
                end = layout.position(generation, scan.end)
            last_seq = max(last_seq, scan.last_seq)
            self.segments.append(segment)
        if expected < 0:
            expected, end = self._window_start()
        self._expected, self._end, self._epoch = max(expected, 0), end, epoch

    def _frames_without_control(self) -> Iterator[Frame]:
        """Yield the frames if the control file is unusable, by the rules of scan_frames.c."""
        source, epoch = self._source, self._source.meta.epoch
        expected, end = self._window_start_without_control()
        self._window_position = end
        window_generation, window_offset = layout.position_parts(end)
        opened: list[ScannedSegment] = []
        any_file = False
        found_frame = False
        for segment in open_segments(source.directory, self.generations, source.meta):
            generation, roll = segment.generation, segment.roll
            self.segments.append(segment)
            if segment.size < layout.SEGMENT_FIRST:
                continue
            inside = generation == window_generation and window_offset > layout.SEGMENT_FIRST
            resolved = inside or generation < window_generation
            window_at = window_offset if inside else 0
            last_seq = -1 if resolved else expected - 1
            scan = self._scan(segment, last_seq, window_at, segment.size)
            scan.epoch = self._epoch_of(segment)
            # Without a roll record, the segment's header does not state its epoch. If the segment
            # starts beyond the flushed data, a power cut presumably lost that record. The segment
            # was then started just before the power cut, so it belongs to the latest epoch.
            if roll is None and source.torn(layout.position(generation, layout.SEGMENT_FIRST)):
                scan.epoch = epoch = source.meta.epoch
            frames = iter(scan)
            if generation < window_generation:
                yield from frames
                continue
            any_file |= segment.intact
            first: list[Frame] = []
            while scan.first_valid_seq < 0 and (frame := next(frames, None)) is not None:
                first.append(frame)
            if scan.first_valid_seq >= 0:
                into = ScannedSegment(generation, roll, 0, segment.size, segment.intact, False)
                closed, expected = missing_before(
                    source,
                    opened,
                    into,
                    scan.first_valid_seq,
                    scan.first_gap,
                    expected,
                    end,
                    found_frame,
                )
                yield from (frame._replace(epoch=epoch) for frame in closed)
                opened = []
                if roll is not None:
                    epoch = roll.epoch
                    # Recovery skips some sequence numbers when it starts a new epoch. No item had
                    # those numbers, so do not count them as lost.
                    expected = max(expected, min(roll.base_seq, scan.first_valid_seq))
            entered = scan.first_valid_seq >= 0 or inside
            if entered:
                kept = first if inside else [f for f in first if f.seq >= expected]
                ahead = scan.first_gap or len(kept) < len(first)
                if kept and not inside and ahead and expected < kept[0].seq:
                    start = layout.SEGMENT_FIRST
                    yield scan.lost(expected, kept[0].seq, start, kept[0].offset)
                yield from kept
                yield from frames
                expected = max(expected, scan.expected)
            start = window_at or layout.SEGMENT_FIRST
            if entered and scan.tail > start:
                found_frame = True
                end = layout.position(generation, scan.tail)
            tail = scan.tail if entered else start
            padded = scan.padded and scan.tail == tail
            opened.append(
                ScannedSegment(generation, roll, tail, segment.size, segment.intact, padded)
            )
        self._expected, self._end, self._epoch = expected, end, epoch
        self._nothing_left = not found_frame and not any_file

    def _window_start(self) -> tuple[int, int]:
        """Return the sequence number and position at which the ack window starts.

        Items that are missing from there on count as lost.
        """
        return self._source.acks.window_start, self._source.acks.window_position

    def _window_start_without_control(self) -> tuple[int, int]:
        """Return the sequence number and position at which the ack window starts.

        If no file records them, return those of the start of the oldest segment.
        """
        source = self._source
        if source.acks.window_position or source.cursor is not None or not self.generations:
            return self._window_start()
        oldest = self.generations[0]
        roll = read_roll(source.directory, oldest, source.meta)
        return roll.base_seq if roll else 1, layout.position(oldest, 0)

    def _lost(self, first: int, until: int, start: int, stop: int, epoch: int) -> Iterator[Frame]:
        """Yield placeholders for the lost items with sequence numbers in `range(first, until)`.

        The items were stored between the positions `start` and `stop`. If the control file is
        current, the sequence numbers that its rebuild skipped are left out, as no item had them.
        """
        generation, offset = layout.position_parts(start)
        stop_generation, stop_offset = layout.position_parts(stop)
        extent = max(0, stop_offset - offset) if stop_generation == generation else 0
        spans = [(first, until)]
        if self._source.control is not None:
            values = self._source.control.values
            left, right = values["epoch_previous_seq"], values["epoch_first_seq"]
            if left <= right:
                spans = [(first, min(until, left)), (max(first, right), until)]
        for begin, end in spans:
            if begin < end:
                yield Frame(LOST, begin, end - begin, generation, offset, extent, epoch=epoch)
                extent = 0

    def _lost_at_end(self, pending: int) -> Iterator[Frame]:
        """Yield LOST frames for the items that are missing after the last frame.

        A current control file gives the exact range. Otherwise the number of missing items is the
        stored count of unresolved items minus `pending`, the number that the scan found. It cannot
        be computed as a difference of sequence numbers, because a new epoch skips some numbers.
        """
        source = self._source
        expected = self._expected
        self.next_seq = expected
        if source.control is not None:
            end_seq, until = source.control.tail["next_seq"], source.control.tail["position"]
            self.next_seq = max(expected, end_seq)
            if until <= self._end:
                return
        else:
            cursor, until = source.cursor, source.durable_position()
            accepted, resolved = source.loss_bounds.accepted, source.loss_bounds.resolved
            if cursor is not None:
                self.next_seq = max(expected, cursor.next_seq)
                accepted = max(cursor.durable_items, accepted)
                # Unflushed items are normally not required, because a power cut may have destroyed
                # them. However, a backup is flushed completely. So if the last segment of a backup
                # (generation `last`) is missing or invalid, require every item that was put.
                last = source.meta.generation_high_water - 1
                if source.meta.is_unopened_backup and not self._is_intact(last):
                    accepted = max(cursor.claimed_items, accepted)
                resolved = cursor.totals["resolved_items"]
            missing = accepted - resolved - pending if resolved >= 0 else 0
            if cursor is None and resolved >= 0:
                # Without the cursor file, the scan cannot tell which items were acked. An acked
                # item may then be counted in both `pending` and `resolved`, which makes `missing`
                # too low. Compute a second estimate from the sequence numbers.
                window = source.meta.window_items
                missing = max(missing, source.loss_bounds.items_from(expected, window))
            if missing <= 0 and (self._all_segments_missing() or self._newest_segment_missing()):
                missing = 1
            expected = max(expected, source.acks.window_start)
            end_seq = self._range_end(expected, missing)
        if end_seq > expected:
            yield from self._lost(expected, end_seq, self._end, until, self._epoch)

    def _newest_segment_missing(self) -> bool:
        """Return whether the last scanned frame is followed by a missing or invalid segment.

        Always return False if `loss_bounds` has the number of resolved items, because the caller
        can then count the lost items. This method mirrors newest_segment_missing() in count_end.c.
        """
        source = self._source
        newest, offset = layout.position_parts(self._end)
        last = newest
        if offset == 0 and not self._is_intact(newest):
            newest += 1
            if newest + layout.GENERATION_BLOCK != source.meta.generation_high_water:
                return False
        for segment in self.segments:
            if segment.generation == newest and segment.has_successor:
                newest += 1
        return (
            source.loss_bounds.resolved < 0
            and last < newest < source.meta.generation_high_water
            and not self._is_intact(newest)
            # If the epoch has changed, another process rebuilt the queue during the scan and may
            # have removed the segment.
            and read_meta(source.directory)[0].epoch == source.meta.epoch
        )

    def _is_intact(self, generation: int) -> bool:
        return any(each.generation == generation and each.intact for each in self.segments)

    def _all_segments_missing(self) -> bool:
        """Return whether no usable segment is left, although one may have had unacked items.

        That is assumed if `meta` shows that a segment was created after the cursor file was last
        written. The number of items in that segment is unknown, so the caller reports one lost
        item.
        """
        used = self._source.meta.generation_high_water - layout.GENERATION_BLOCK
        position = max(self._source.durable_position(), self._window_position)
        return self._nothing_left and used > max(0, layout.position_parts(position)[0])


def _own_segments(source: Source) -> dict[int, str]:
    """Return the file names of this queue's segments by generation.

    If a backup was restored over an existing queue, segments of the replaced queue can remain in
    the directory. They are left out. Recovery quarantines them, in mpq_quarantine_abandoned().
    """
    names, meta = list_segments(source.directory), source.meta
    backup = meta.is_unopened_backup
    end = layout.position(meta.generation_high_water, 0) if backup else source.loss_bounds.tail
    if source.control is not None or end < 0:
        return names
    for generation in [number for number in names if layout.position(number, 0) >= end]:
        roll = read_roll(source.directory, generation, meta)
        if roll is not None and (backup or roll.epoch != meta.epoch):
            del names[generation]
    segments = list(open_segments(source.directory, names, meta)) if backup else []
    # A backup tags its segments, so the untagged ones belong to the replaced queue. If no segment
    # has a tag, an older mpqueue made the backup, and all segments are kept.
    if any(each.has_backup_tag for each in segments):
        for each in segments:
            if each.valid and each.roll and not each.has_backup_tag:
                del names[each.generation]
    return names


def start_after_detached(source: Source) -> tuple[int, int] | None:
    """Infer the sequence number and position of the start of the ack window from the segments.

    This is for a queue whose cursor file is lost. A segment is flagged as detached if the window
    moved past it while it had unresolved items, so the window starts after the last detached
    segment. Return None if there is none.
    """
    following, seq = 0, 0
    for generation in reversed(_own_segments(source)):
        segment = open_segment(source.directory, generation, source.meta)
        if segment is not None:
            with closing(segment):
                if segment.roll is not None and segment.roll.detached:
                    if not seq:
                        scan = SegmentScan(source, segment, -1, 0, segment.size, False)
                        seq = max((frame.seq + frame.span for frame in scan), default=1)
                    return seq, layout.position(following or generation + 1, 0)
        following, seq = generation, segment.roll.base_seq if segment and segment.roll else 0
    return None


def _with_watermarks(source: Source, generations: Iterable[int]) -> Source:
    """Return a copy of `source` with the durable watermark that the segment headers record.

    This sets `recorded`, the highest position known to be flushed. It may also raise
    `loss_bounds.accepted`, the number of items that the queue is known to have accepted.
    """
    best, accepted = 0, source.loss_bounds.accepted
    for segment in open_segments(source.directory, generations, source.meta):
        best = max(best, segment.roll.durable_position if segment.roll is not None else 0)
        best = max(best, segment.watermark.position)
        if source.cursor is not None and segment.watermark.epoch == source.cursor.epoch:
            accepted = max(accepted, segment.watermark.items)
    return source._replace(
        recorded=best, loss_bounds=source.loss_bounds._replace(accepted=accepted)
    )
