"""Scan the frames of one segment.

A segment is a file that holds items, and a frame is the stored form of one item. A placeholder is a
`Frame` object that stands for items that are missing or were skipped. The header of scan.py defines
the other terms and lists the invariants W1 to W12.
"""

import struct
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from mpqueue._model import layout, mark
from mpqueue._util.deadlines import monotonic
from mpqueue.reader.files import xxh64
from mpqueue.reader.frame import (
    CLAIMED,
    CORRUPT,
    GAP,
    ITEM,
    LOST,
    PAD,
    SKIPPED,
    TORN,
    Frame,
    Source,
)
from mpqueue.reader.segment import SegmentFile, read_roll

_PUT_POLL_S = 0.005
_HEADER = struct.Struct("<QQIHHQQQ")
# The fields of a frame header that are needed to find the next frame.
_LINK = struct.Struct("<B7xQIHH")
_SCAN_BYTES = 4 << 20


class _Header(NamedTuple):
    """The fields of a frame header, in the order of `_HEADER`."""

    state: int
    seq: int
    length: int
    ext_length: int
    flags: int
    enqueued_at: int
    header_hash: int
    body_hash: int


class SegmentScan:
    """An iterable over the frames of one segment, including placeholders for missing items."""

    def __init__(
        self,
        source: Source,
        segment: SegmentFile,
        last_seq: int,
        window_at: int,
        limit: int,
        deep: bool,
    ) -> None:
        """Prepare the scan. The caller reports any items missing before the first frame.

        Args:
            source: The queue's parsed meta, cursor and control files.
            segment: The file to scan.
            last_seq: Ignore frames with this or a lower sequence number.
            window_at: The offset of the window start, or 0 if it is not inside this segment.
            limit: The offset at which the scan ends.
            deep: Verify the checksum of every body.
        """
        self._source = source
        self._segment = segment
        self._seed = source.meta.hash_seed + segment.generation * layout.SEED_GENERATION
        self._recovering = source.control is None
        self._window_at = window_at
        self._limit = min(limit, segment.size)
        self._deep_from = layout.SEGMENT_FIRST if deep else self._unflushed_from()
        self._start = window_at or layout.SEGMENT_FIRST
        self._batch: list[Frame] = []
        self.skip_below = 0  # Frames with lower sequence numbers may be skipped without a check.
        self.put_deadline = 0.0  # The monotonic time until which to wait for puts in progress.
        # A progress callback, which receives the fraction of the segment that has been scanned.
        self.on_read: Callable[[float], None] | None = None
        self.last_seq = last_seq
        self.expected = -1  # The next sequence number, or -1 before the first frame.
        self.epoch = 0
        self.end = layout.SEGMENT_FIRST
        self.first_gap = 0  # The number of unreadable bytes before the first frame.
        # The sequence number of the first frame that proves that producers have written to this
        # segment, such as an intact item or a gap. It is -1 until the scan finds such a frame.
        self.first_valid_seq = -1
        self.tail = self._start  # The end offset of the last frame at or after the window start.
        self.padded = False  # Whether a valid padding frame (FLAG_PAD) starts at `tail`.

    def _unflushed_from(self) -> int:
        """Return the offset from which bodies may be unflushed and must always be verified.

        If a power cut cannot have damaged any body in this segment, return the offset at which the
        scan ends, so that no body has to be verified.
        """
        generation, offset = layout.position_parts(self._source.durable_position())
        if not self._recovering or self._segment.generation < generation:
            return self._limit
        return offset if self._segment.generation == generation else layout.SEGMENT_FIRST

    def __iter__(self) -> Iterator[Frame]:
        """Yield the frames. Afterwards, `end` is the end offset of the last one."""
        batch = self._batch
        member, first, last = layout.FLAG_BATCH, layout.FLAG_BATCH_FIRST, layout.FLAG_BATCH_LAST
        following = 0
        for frame in self._frames():
            flags, seq = frame.flags, frame.seq
            if batch and (flags & first or not flags & member or seq != following):
                yield from self._finish_batch(batch)
                batch.clear()
            if not flags & member:
                yield frame
                continue
            batch.append(frame)
            following = seq + 1
            if flags & last:
                yield from self._finish_batch(batch)
                batch.clear()
        yield from self._finish_batch(batch)

    def _frames(self) -> Iterator[Frame]:
        """Yield each frame, without checking that its batch is complete.

        The code for an intact item is inlined for speed.
        """
        segment, limit = self._segment, self._limit
        generation, size = segment.generation, segment.size
        unpack, hashed, base_seed = _HEADER.unpack_from, xxh64, self._seed
        deep_from = self._deep_from
        codes, mask, per_offset = layout.CODE_OF_BYTE, layout.MASK64, layout.SEED_OFFSET
        new = tuple.__new__  # This is twice as fast as calling Frame().
        data, base, stop = b"", 0, 0
        offset = hole = layout.SEGMENT_FIRST
        window_at = self._window_at or limit
        while offset + 48 <= limit:
            if offset >= window_at:
                # A frame is known to begin at `window_at`, where the ack window starts (W8). If the
                # scan has jumped past that offset, go back to it.
                if offset > window_at:
                    yield from self._missing(self._source.acks.window_start, hole, window_at)
                    offset = hole = window_at
                window_at = limit
            if offset + 48 > stop or offset < base:
                if self.skip_below and hole == offset and (skipped := self._skip(offset)):
                    yield skipped
                    offset = hole = self.end
                    continue
                if self.on_read is not None:
                    self.on_read(offset / limit)
                data, base = segment.window(offset, 48)
                stop = base + len(data)
                if offset + 48 > stop:
                    return
            at = offset - base
            values = unpack(data, at)
            state, seq, length, ext, flags, enqueued_at, header_hash, body_hash = values
            seed = (base_seed + offset * per_offset) & mask
            good = hashed(data[at + 8 : at + 32], seed) == header_hash
            if not good:
                corrected = self._correct_bit_flip(data[at + 8 : at + 32], _Header(*values), seed)
                if corrected is not None:
                    state, seq, length, ext, flags, enqueued_at, header_hash, body_hash = corrected
                    values, good = corrected, True
            extent = (48 + ext + length + 31) & ~31
            likely = self.last_seq < seq <= layout.SEQ_MAX and offset + extent <= size
            if not good or not likely:
                found = self._resync(offset, limit)
                pads, until = self._pads_before(offset + layout.FRAME_ALIGN, found)
                if pads:  # Resume at the padding frames that precede the next valid frame.
                    yield from self._missing(until, hole, pads)
                    hole = pads
                offset = pads or found or window_at
                continue
            if state & 0xFF == layout.HOLE and extent <= mark.hole_bytes(state) <= size - offset:
                offset += mark.hole_bytes(state)
                self.end = hole = offset
                continue
            code = codes[state & 0xFF]
            if flags & layout.FLAG_PAD:
                kind = PAD
            elif code == layout.READY and offset < deep_from:
                kind = ITEM
            elif code == layout.READY and offset + extent <= stop:
                body = data[at + 48 : at + 48 + ext + length]
                intact = hashed(body, (seed + seq * layout.SEED_SEQ) & mask) == body_hash
                kind = ITEM if intact else CORRUPT
            else:
                kind = self._kind(offset, _Header(*values))
                stop = 0
            if kind != ITEM and self._recovering and code != layout.GAP:
                inner = self._find_inner_frame(offset, extent)
                if inner:
                    offset = inner
                    continue
            if kind == PAD:
                self.padded |= offset == self.tail
                offset += extent
                self.end = hole = offset
                continue
            if hole != offset and self.expected < 0:
                self.first_gap = offset - hole
            if 0 <= self.expected < seq and hole != offset:
                yield self.lost(self.expected, seq, hole, offset)
            self.expected = seq + 1
            self.last_seq = seq
            if self._recovering and offset >= self._start:
                kind = self._classify_after_reboot(kind, code, seq, offset)
                self.tail, self.padded = offset + extent, False
            yield new(Frame, (
                kind, seq, 1, generation, offset, extent, length, ext, flags, enqueued_at, state,
                self.epoch, False,
            ))  # fmt: skip
            offset += extent
            self.end = hole = offset

    def _skip(self, offset: int) -> Frame | None:
        """Skip the frames from `offset` whose sequence numbers are below `skip_below`.

        Advance the state of the scan and return one SKIPPED placeholder for them. Return None if no
        frame can be skipped safely.
        """
        segment = self._segment
        if segment.roll is None or (self._batch and self._batch[0].kind != ITEM):
            return None
        if self.expected < 0 and offset != layout.SEGMENT_FIRST:
            return None
        first = self.expected if self.expected >= 0 else segment.roll.base_seq
        if not self.last_seq < first < self.skip_below:
            return None
        limit = self._window_at if offset < self._window_at else self._limit
        limit = min(limit, self._limit, self._unflushed_from())
        end, until = self._recorded_end()
        if offset < self._window_at < end and not self._recovering:
            end, until = self._window_at, self._source.acks.window_start
        if not (offset < end <= limit and first < until <= self.skip_below):
            end, until = self._follow_lengths(offset, first, limit)
        if until == first:
            return None
        self.expected, self.last_seq, self.end = until, until - 1, end
        if self._recovering and offset >= self._start:
            self.tail, self.padded = end, False
            if self.first_valid_seq < 0:
                self.first_valid_seq = first
        span, extent = until - first, end - offset
        return Frame(SKIPPED, first, span, segment.generation, offset, extent, epoch=self.epoch)

    def _recorded_end(self) -> tuple[int, int]:
        """Return the offset and sequence number after this segment's last frame, without a scan.

        They come from the control file or the next segment's header. Either is 0 if it is unknown.
        """
        source, generation = self._source, self._segment.generation
        if source.control is not None:
            end, until = source.control.tail["position"], source.control.tail["next_seq"]
            if until == source.control.values["epoch_first_seq"]:  # This epoch has no items yet.
                until = source.control.values["epoch_previous_seq"]
        else:
            end, until = source.durable_position(), 0
        # The next segment's header states where this one ends, but only once producers have used
        # that segment.
        if end > layout.position(generation + 1, layout.SEGMENT_FIRST):
            roll = read_roll(source.directory, generation + 1, source.meta)
            if roll is not None:
                end, until = roll.previous_end, roll.previous_seq
        end_generation, offset = layout.position_parts(end)
        return (offset, until) if end_generation == generation else (0, 0)

    def _follow_lengths(self, offset: int, seq: int, limit: int) -> tuple[int, int]:
        """Skip frames quickly by following their lengths, without verifying any checksum.

        Return the offset and sequence number of the last frame reached, at which the normal scan
        resumes. Skipping stops at `limit`, at the sequence number `skip_below`, or at a frame that
        needs a full check. A frame's length is trusted only if the header that it leads to has the
        next sequence number.
        """
        reached = offset, seq
        unpack, ready, pad = _LINK.unpack_from, layout.READY, layout.FLAG_PAD
        wanted, passed = self.skip_below, self._source.acks.window_start
        data, base, stop = b"", 0, 0
        while offset <= limit:
            if offset + 48 > stop:
                data, base = self._segment.window(offset, 48)
                stop = base + len(data)
                if offset + 48 > stop:
                    break
            code, found, length, ext, flags = unpack(data, offset - base)
            if found != seq:
                break
            reached = offset, seq
            if seq >= wanted or flags & pad:
                break
            if code != ready and (seq >= passed or code == layout.HOLE):
                break
            offset += (48 + ext + length + 31) & ~31
            seq += 1
        return reached

    def _classify_after_reboot(self, kind: str, code: int, seq: int, offset: int) -> str:
        """Return `kind`, but change CORRUPT to TORN or GAP if a power cut explains the corruption.

        `code` is the state in the frame's header. A published frame becomes TORN, and any other
        becomes GAP. Also set `first_valid_seq` if this is the first frame that proves that
        producers have written to the segment.
        """
        torn = self._source.torn(layout.position(self._segment.generation, offset))
        shows_use = kind == ITEM or code == layout.GAP
        shows_use |= (code == layout.READY or not torn) and offset == self._start
        if shows_use and self.first_valid_seq < 0:
            self.first_valid_seq = seq
        if kind == CORRUPT and torn and not self._source.acks.passed(seq):
            return TORN if code == layout.READY else GAP
        return kind

    def _missing(self, until: int, hole: int, end: int) -> Iterator[Frame]:
        """Advance the scan to the sequence number `until`, yielding a placeholder for any it skips.

        The skipped items were stored in the unreadable bytes between the offsets `hole` and `end`.
        """
        expected, roll = self.expected, self._segment.roll
        if expected < 0:
            expected = roll.base_seq if roll is not None else until
        if expected < until:
            yield self.lost(expected, until, hole, end)
        self.expected = until
        self.last_seq = max(self.last_seq, until - 1)

    def lost(self, first: int, until: int, start: int, end: int) -> Frame:
        """Return a placeholder for `range(first, until)`, stored from offset `start` to `end`.

        Its kind is TORN if a power cut can explain the loss, and LOST otherwise.
        """
        generation = self._segment.generation
        kind = TORN if self._source.torn(layout.position(generation, start)) else LOST
        return Frame(kind, first, until - first, generation, start, end - start, epoch=self.epoch)

    @staticmethod
    def _correct_bit_flip(covered: bytes, header: _Header, seed: int) -> _Header | None:
        """Return `header` with one flipped bit corrected, or None if one bit does not explain it.

        `header` has failed its checksum. `covered` holds the bytes that the checksum covers.
        """
        if not any(covered):
            return None
        if (xxh64(covered, seed) ^ header.header_hash).bit_count() == 1:
            return header
        number = int.from_bytes(covered, "little")
        for bit in range(8 * len(covered)):
            candidate = (number ^ (1 << bit)).to_bytes(len(covered), "little")
            if xxh64(candidate, seed) == header.header_hash:
                fields = struct.unpack("<QIHHQ", candidate)
                return _Header._make((header.state, *fields, header.header_hash, header.body_hash))
        return None

    def _kind(self, offset: int, header: _Header) -> str:
        """Classify a frame with a valid header by checking its state, producer and body."""
        code = layout.CODE_OF_BYTE[header.state & 0xFF]
        if code == layout.GAP:
            return GAP
        if code == layout.CLAIMED and self._source.control is not None:
            if not self._await_put(offset, header):
                return CLAIMED
            # The producer may have published the frame since the buffer was read.
            self._segment.discard_buffer()
            if self._segment.state_code(offset) in (layout.CLAIMED, layout.GAP):
                return GAP
            body_hash = int.from_bytes(self._segment.read(offset + 40, 8), "little")
            header = header._replace(body_hash=body_hash)
        if self._body_is_valid(offset, header):
            return ITEM
        return GAP if code == layout.CLAIMED else CORRUPT

    def _await_put(self, offset: int, header: _Header) -> bool:
        """Wait for the put of the frame at `offset` to end or for its producer to die.

        Return True if either happens before `put_deadline`. A frame below `skip_below` is checked
        once, without waiting.
        """
        while self._source.liveness.alive(header.state >> 8):
            if self._segment.state_code(offset) != layout.CLAIMED:
                break
            if header.seq < self.skip_below or monotonic() >= self.put_deadline:
                return False
            time.sleep(_PUT_POLL_S)
        return True

    def _body_is_valid(self, offset: int, header: _Header) -> bool:
        body = self._segment.read(offset + layout.FRAME_HEADER, header.ext_length + header.length)
        seed = self._seed + offset * layout.SEED_OFFSET + header.seq * layout.SEED_SEQ
        return xxh64(body, seed & layout.MASK64) == header.body_hash

    def _finish_batch(self, batch: list[Frame]) -> list[Frame]:
        """Return the frames of one atomic put. If the put is incomplete, none has the kind ITEM.

        The first frame is published last, so it normally determines the state of the batch. After a
        reboot, however, any frame of an unflushed batch may be missing, so every frame is checked.
        Corruption in a flushed batch affects only the corrupt frames.
        """
        if not batch:
            return batch
        if self._recovering and batch[0].position >= self._source.durable_position():
            return self._all_or_nothing(batch)
        if batch[0].kind == GAP and batch[0].flags & layout.FLAG_BATCH_FIRST:
            return [frame._replace(kind=GAP) for frame in batch]
        if CLAIMED in [frame.kind for frame in batch]:
            return [frame._replace(kind=CLAIMED) for frame in batch]
        return batch

    def _all_or_nothing(self, batch: list[Frame]) -> list[Frame]:
        """Return `batch`, with its items changed to TORN or GAP if a power cut left it incomplete.

        The consumer reads a batch only once it is complete. If the consumer has acked or moved past
        one of the items, the batch must therefore have been complete, and its intact items are
        kept.
        """
        if not self._source.torn(batch[-1].position) and all(map(_is_published, batch)):
            # A power cut cannot have damaged this batch, so a missing item is due to corruption and
            # does not affect the others.
            return batch
        result = list(batch)
        passed = self._source.acks.passed
        pending: list[int] = []
        intact, following = False, -1

        def drop() -> None:
            for index in pending:
                published = _is_published(batch[index])
                result[index] = batch[index]._replace(kind=TORN if published else GAP)
            pending.clear()

        for index, frame in enumerate(batch):
            seq, item = frame.seq, frame.kind in (ITEM, CORRUPT)
            first = bool(frame.flags & layout.FLAG_BATCH_FIRST)
            follows = not first and seq == following
            known = not first and ((follows and intact) or passed(seq - 1))
            continues = follows and (item or known)
            if not continues:
                drop()
                intact = known
            following = -1
            if not (item or known):
                continue
            if passed(seq):
                intact = True
                pending.clear()
            if not intact and item:
                pending.append(index)
            if not continues and not first and not intact:  # The start of the batch is missing.
                drop()
                continue
            following = seq + 1
            if frame.flags & layout.FLAG_BATCH_LAST:
                pending.clear()
                following = -1
        drop()
        return result

    def _find_inner_frame(self, offset: int, extent: int) -> int:
        """Return the offset of a valid frame after `offset` and before `offset + extent`, or 0.

        In data that may not have been flushed, the frame at `offset` may belong to an unfinished
        put and have a wrong length, which hides later frames. Flushed data is not searched.
        """
        if layout.position(self._segment.generation, offset) < self._source.durable_position():
            return 0
        return self._resync(offset, offset + extent)

    def _resync(self, offset: int, limit: int) -> int:
        """Return the offset of the next valid frame after `offset` and before `limit`, or 0.

        The frame must be an intact item, an abandoned put (a gap) or a put that a live producer is
        still writing.
        """
        offset += layout.FRAME_ALIGN
        while offset + layout.FRAME_HEADER <= limit:
            stop = min(offset + _SCAN_BYTES, limit)
            # Read past `stop`, because a header that starts before `stop` can extend beyond it.
            data = self._segment.read(offset, stop - offset + layout.FRAME_HEADER)
            for at in self._candidates(data, stop - offset):
                if self._ends_search(offset + at):
                    return offset + at
            offset = stop
        return 0

    def _pads_before(self, start: int, end: int) -> tuple[int, int]:
        """Find consecutive padding frames that begin at or after `start` and end exactly at `end`.

        A padding frame has FLAG_PAD and contains no item. Return the offset and sequence number of
        the first one, or (0, 0) if there is no such series.
        """
        if start >= end:
            return 0, 0
        for place in self._candidates(self._segment.read(start, end - start), end - start):
            first = start + place
            extent, seq = self._pad_at(first, self.last_seq + 1)
            at, more = first + extent, extent
            while more and at < end:
                more, _ = self._pad_at(at, seq)
                at += more
            if extent and at == end:
                return first, seq
        return 0, 0

    def _pad_at(self, offset: int, min_seq: int) -> tuple[int, int]:
        """Return the size and sequence number of the padding frame (FLAG_PAD) at `offset`.

        Return (0, 0) if there is no valid one, or if its sequence number is below `min_seq`.
        """
        header = self._header_at(offset)
        if header is None or not header.flags & layout.FLAG_PAD or header.seq < min_seq:
            return 0, 0
        return layout.frame_extent(header.ext_length, header.length), header.seq

    def _header_at(self, offset: int) -> _Header | None:
        """Return the fields of the frame header at `offset`, or None if it is not valid."""
        data = self._segment.read(offset, layout.FRAME_HEADER)
        if len(data) < layout.FRAME_HEADER:
            return None
        header = _Header(*_HEADER.unpack(data))
        seed = (self._seed + offset * layout.SEED_OFFSET) & layout.MASK64
        return header if xxh64(data[8:32], seed) == header.header_hash else None

    def _candidates(self, data: bytes, length: int) -> Iterator[int]:
        """Yield each offset in `data`, below `length`, at which a frame header may start.

        Only the sequence number and the frame size are checked for plausibility.
        """
        if data.count(0) == len(data):
            return
        import numpy

        words = numpy.frombuffer(data, "<u8", len(data) // 8)
        count = min((length + 31) // 32, (len(words) - 6) // 4 + 1)
        if count <= 0:
            return
        seqs = words[1::4][:count]
        sizes = words[2::4][:count]
        max_seq = max(self._source.meta.seq_high_water, self.last_seq + 1)
        total = (sizes & 0xFFFFFFFF) + ((sizes >> 32) & 0xFFFF)
        fits = seqs >= numpy.uint64(self.last_seq + 1)
        fits &= (seqs <= numpy.uint64(max_seq)) & (total < numpy.uint64(self._segment.size))
        yield from (numpy.flatnonzero(fits) * 32).tolist()

    def _ends_search(self, offset: int) -> bool:
        header = self._header_at(offset)
        if header is None or header.flags & layout.FLAG_PAD or header.seq <= self.last_seq:
            return False
        code = layout.CODE_OF_BYTE[header.state & 0xFF]
        if code == layout.GAP:
            return True
        if code == layout.CLAIMED and self._source.control is not None:
            return self._source.liveness.alive(header.state >> 8)
        return self._body_is_valid(offset, header)


def _is_published(frame: Frame) -> bool:
    return layout.CODE_OF_BYTE[frame.state & 0xFF] == layout.READY
