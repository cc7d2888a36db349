"""List segment files, validate their headers and read their contents in chunks."""

import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

from mpqueue._model import layout, mark
from mpqueue._util import descriptors
from mpqueue._util.queue_files import SEGMENT_NAME, open_file
from mpqueue.reader.files import (
    Finding,
    Meta,
    check_header_versions,
    check_version,
    read_meta,
    xxh64,
)


class Roll(NamedTuple):
    """The header record that is written to a segment when producers start using it.

    It stores the segment's first sequence number and where the previous segment ended.
    """

    base_seq: int
    epoch: int
    previous_end: int
    previous_seq: int
    durable_position: int
    detached: int
    trimmed_bytes: int


class Watermark(NamedTuple):
    """The flush progress that a segment's header records. All fields are 0 if it is unknown.

    `position` is the position up to which the queue's items were flushed, and `items` is the number
    of items that had been put up to that position.
    """

    position: int = 0
    items: int = 0
    epoch: int = 0


def allocated_bytes(file: os.stat_result) -> int:
    """Return the size of a segment file, excluding the ranges whose disk blocks were freed."""
    return min(file.st_size, file.st_blocks * 512)


def list_segments(directory: Path) -> dict[int, str]:
    """Return the segment file names by generation, in ascending order."""
    matches = filter(None, map(SEGMENT_NAME.fullmatch, sorted(os.listdir(directory))))
    return {int(match[1]): match[0] for match in matches}


class SegmentFile:
    """An open segment file with a read buffer of `CHUNK` bytes, or more for a larger item.

    The file stays open until the object is closed or garbage collected.
    """

    CHUNK = 1 << 20

    def __init__(self, directory: Path, generation: int, meta: Meta) -> None:
        """Open the file and read its headers. Raise FileNotFoundError if it was reclaimed."""
        self.generation = generation
        self._hash_seed = meta.hash_seed
        self.name = layout.segment_name(generation)
        self._file = descriptors.Descriptor(open_file(directory / self.name), directory / self.name)
        # Disable read-ahead, which would create large folios (groups of pages) in the page cache.
        # Every later flush of a small item would then have to write an entire folio.
        os.posix_fadvise(self._file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        self.size = os.fstat(self._file.fileno()).st_size
        self._start = 0
        self.buffer = b""
        head = self._pread(0, layout.SEGMENT_FIRST)
        self.findings: list[Finding] = []
        self.intact = False  # The file is at least as long as its header states.
        self.exact_size = False  # The file is exactly as long as its header states.
        self.valid = self._read_static(directory / self.name, head, meta)
        self.roll = self._read_roll(head, meta)
        self.watermark = self._read_watermark(head, meta)
        flag = layout.header_seed(meta.hash_seed, generation, 0).to_bytes(8, "little")
        self.has_successor = head.startswith(flag, layout.SEGMENT_SUCCESSOR)
        # A backup writes its UUID into its segments' headers. This is true if `meta.uuid` is there.
        self.has_backup_tag = any(
            head.startswith(bytes.fromhex(meta.uuid), header + layout.SEGMENT_BACKUP_TAG)
            for header in (layout.SEGMENT_HEADER_A, layout.SEGMENT_HEADER_B)
        )

    def close(self) -> None:
        """Close the file and free the buffer. The header fields stay available."""
        self.discard_buffer()
        self._file.close()

    def window(self, offset: int, length: int) -> tuple[bytes, int]:
        """Return a buffer that covers the given byte range, and the buffer's offset in the file.

        The buffer ends early if the range extends past the end of the file.
        """
        if offset < self._start or offset + length > self._start + len(self.buffer):
            self.buffer = self._pread(offset, max(length, self.CHUNK))
            self._start = offset
        return self.buffer, self._start

    def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes starting at `offset`, or fewer at the end of the file."""
        data, start = self.window(offset, length)
        return data[offset - start : offset - start + length]

    def state_code(self, offset: int) -> int:
        """Return the state code, such as `layout.CLAIMED`, of the frame at `offset`.

        The code is read from the file and not from the buffer, which may be out of date.
        """
        return layout.CODE_OF_BYTE[int.from_bytes(self._pread(offset, 1))]

    def headers(self, offset: int, limit: int) -> Iterator[tuple[dict[str, Any], int]]:
        """Yield the header and offset of consecutive frames, up to the first corrupt header.

        Padding frames and freed ranges are skipped. Use `SegmentScan` to continue after corruption.
        """
        while offset < limit:
            raw = self.read(offset, layout.FRAME_HEADER)
            if len(raw) < layout.FRAME_HEADER:
                return
            frame = layout.FRAME.unpack(raw)
            seed = layout.header_seed(self._hash_seed, self.generation, offset)
            if xxh64(raw[8:32], seed) != frame["header_hash"]:
                return
            hole = mark.hole_bytes(frame["state"])
            if not hole and not frame["flags"] & layout.FLAG_PAD:
                yield frame, offset
            offset += hole or layout.frame_extent(frame["ext_length"], frame["length"])

    def discard_buffer(self) -> None:
        """Discard the buffer, so that the next read returns the current file contents."""
        self.buffer = b""

    def _pread(self, offset: int, length: int) -> bytes:
        parts = []
        while length > 0 and (part := os.pread(self._file.fileno(), length, offset)):
            parts.append(part)
            offset += len(part)
            length -= len(part)
        return b"".join(parts)

    def _read_static(self, path: Path, head: bytes, meta: Meta) -> bool:
        check_header_versions(path, head, layout.SEGMENT_HEADER_B, layout.SEGMENT_MAGIC)
        identity = layout.SEGMENT_MAGIC, bytes.fromhex(meta.files_uuid), self.generation
        stated: int | None = None
        for letter, offset in (("A", layout.SEGMENT_HEADER_A), ("B", layout.SEGMENT_HEADER_B)):
            values = _read_record(layout.SEGMENT_HEADER, head, offset, meta.hash_seed)
            if values and (values["magic"], values["uuid"], values["generation"]) == identity:
                check_version(path, values["version"])
                stated = values["bytes"]
            else:
                self._warn(offset, f"copy {letter} of the file's header is corrupt")
        self.intact = stated is not None and stated <= self.size
        self.exact_size = stated == self.size
        if stated is not None and stated != self.size:
            text = f"is {self.size} bytes long, but its header says {stated}"
            if stated < self.size:
                text += "; the extra bytes are ignored"
            self._warn(-1, text)
            self.size = min(self.size, stated)
        return stated is not None

    def _read_watermark(self, head: bytes, meta: Meta) -> Watermark:
        best = Watermark()
        if len(head) < layout.SEGMENT_FIRST:
            return best
        for offset in (layout.SEGMENT_WATERMARK_A, layout.SEGMENT_WATERMARK_B):
            values = _read_record(layout.WATERMARK, head, offset, meta.hash_seed)
            position = values["position"] if values else 0
            if position > best.position and layout.position_parts(position)[0] == self.generation:
                best = Watermark(*(values[name] for name in Watermark._fields))
        return best

    def _read_roll(self, head: bytes, meta: Meta) -> Roll | None:
        best: Roll | None = None
        seed = (meta.hash_seed + self.generation * layout.SEED_GENERATION) & layout.MASK64
        for letter, offset in (("A", layout.SEGMENT_ROLL_A), ("B", layout.SEGMENT_ROLL_B)):
            if len(head) < offset + layout.ROLL.size:
                continue
            values = layout.ROLL.unpack(head, offset)
            if values["generation"] != self.generation or not values["magic"]:
                # This copy of the roll record is unwritten, or dates from an earlier use of the
                # file.
                continue
            valid = _read_record(layout.ROLL, head, offset, seed)
            if valid and values["magic"] == layout.ROLL_MAGIC:
                # After a power cut, the two copies of the record can differ. Like the C core, use
                # the first valid one.
                best = best or Roll(*(values[name] for name in Roll._fields))
            else:
                remedy = "its values are taken from the other copy or from the frames"
                self._warn(offset, f"roll record {letter} in the header is corrupt; {remedy}")
        return best

    def _warn(self, offset: int, text: str) -> None:
        self.findings.append(Finding("warning", self.name, offset, -1, text))


def _read_record(record: layout.Layout, head: bytes, offset: int, seed: int) -> dict[str, Any]:
    """Unpack the structure with the layout `record` at `offset` in `head`, a segment's header.

    Return its fields by name, or {} if it is truncated or fails its checksum.
    """
    raw = head[offset : offset + record.size]
    values = record.unpack(raw) if len(raw) == record.size else {}
    return values if values and values["hash"] == xxh64(raw[:-8], seed) else {}


def open_segment(directory: Path, generation: int, meta: Meta) -> SegmentFile | None:
    """Open a segment, or return None if it is missing.

    As in the C core, anything other than a regular file counts as missing.
    """
    try:
        if not stat.S_ISREG(os.lstat(directory / layout.segment_name(generation)).st_mode):
            return None
        return SegmentFile(directory, generation, meta)
    except FileNotFoundError:
        return None


def open_segments(directory: Path, generations: Iterable[int], meta: Meta) -> Iterator[SegmentFile]:
    """Yield the segments that are not missing. Each stays open until the next is requested."""
    for generation in generations:
        if segment := open_segment(directory, generation, meta):
            with closing(segment):
                yield segment


def read_roll(directory: Path, generation: int, meta: Meta) -> Roll | None:
    """Return a segment's `Roll` record, or None if the file is missing or has no valid one."""
    if (segment := open_segment(directory, generation, meta)) is None:
        return None
    segment.close()
    return segment.roll


def read_rolls(directory: Path) -> Iterator[Roll]:
    """Yield the `Roll` header record of each segment that has a valid one, oldest first."""
    meta, _ = read_meta(directory)
    segments = open_segments(directory, list_segments(directory), meta)
    yield from (segment.roll for segment in segments if segment.roll)
