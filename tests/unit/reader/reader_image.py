"""Build queue directories byte by byte from the format specification.

This module shares no code with the C core and only the layout tables with the reader, so it checks
the reader independently. Each image is an ordinary directory that tests can corrupt.
"""

import os
import struct
import uuid
from pathlib import Path
from typing import Any

import xxhash

from mpqueue._model import layout

MASK = (1 << 64) - 1
SEED = 0x1234_5678_9ABC_DEF0
UUID = uuid.UUID(int=0x00112233445566778899AABBCCDDEEFF)
SEGMENT = 64 * 1024
WINDOW = 64
EPOCH = 1_700_000_000_000_000


def xxh64(data: bytes, seed: int = 0) -> int:
    return xxhash.xxh64(data, seed=seed & MASK).intdigest()


def pack(table: layout.Layout, **values: Any) -> bytearray:
    """Pack a structure, leaving unspecified fields zero."""
    data = bytearray(table.size)
    for name, value in values.items():
        field = table.fields[name]
        parts = value if isinstance(value, tuple) else (value,)
        struct.pack_into("<" + field.format, data, field.offset, *parts)
    return data


def checked(table: layout.Layout, **values: Any) -> bytearray:
    """Pack one of the control file's double-buffered records, including its check word."""
    data = pack(table, **values)
    total = 0xC2B2AE3D27D4EB4F
    for index, (word,) in enumerate(struct.iter_unpack("<Q", data[:-8])):
        total = (total + word * (0x9E3779B185EBCA87 + 2 * index)) & MASK
    struct.pack_into("<Q", data, table.size - 8, total)
    return data


def with_checksum(data: bytearray, seed: int, at: int | None = None) -> bytes:
    """Fill in a structure's checksum and return its bytes.

    By default, the checksum is the last field and covers the preceding bytes. If `at` gives its
    offset, it covers the entire structure with the checksum field set to zero.
    """
    end = len(data) - 8 if at is None else at
    covered = bytes(data[:end]) if at is None else bytes(data)
    struct.pack_into("<Q", data, end, xxh64(covered, seed))
    return bytes(data)


def entry(kind: int, value: bytes) -> bytes:
    raw = struct.pack("<HH", kind, len(value)) + value
    return raw + bytes(-len(raw) % 8)


def headers_entry(headers: dict[str, str]) -> bytes:
    value = b""
    for key, text in headers.items():
        value += struct.pack("<HH", len(key), len(text)) + key.encode() + text.encode()
    return entry(layout.EXT_HEADERS, value)


class Segment:
    """One segment under construction; `put` returns the offset of the frame."""

    def __init__(self, generation: int, base_seq: int, size: int = SEGMENT) -> None:
        self.generation = generation
        self.data = bytearray(size)
        self.offset = layout.SEGMENT_FIRST
        self.base_seq = base_seq
        self.next_seq = base_seq
        self.roll: dict[str, int] = {
            "base_seq": base_seq,
            "epoch": EPOCH,
            "previous_seq": base_seq,
        }

    def put(
        self,
        body: bytes,
        *,
        code: int = layout.READY,
        incarnation: int = 7,
        flags: int = 0,
        ext: bytes = b"",
        seq: int | None = None,
        good_body: bool = True,
        enqueued_at: int = 1_700_000_000_000_000_000,
    ) -> int:
        if seq is None:
            seq = self.next_seq
        offset = self.offset
        seed = (
            SEED + self.generation * layout.SEED_GENERATION + offset * layout.SEED_OFFSET
        ) & MASK
        covered = struct.pack("<QIHHQ", seq, len(body), len(ext), flags, enqueued_at)
        whole = ext + body
        body_hash = xxh64(whole, seed + seq * layout.SEED_SEQ)
        frame = struct.pack("<Q", incarnation << 8 | code) + covered
        frame += struct.pack("<QQ", xxh64(covered, seed), body_hash if good_body else body_hash ^ 6)
        frame += whole
        self.data[offset : offset + len(frame)] = frame
        self.offset += layout.frame_extent(len(ext), len(body))
        if not flags & layout.FLAG_PAD:
            self.next_seq = seq + 1
        return offset

    def pad(self) -> int:
        """Fill the rest of the segment with a PAD frame, as recovery does."""
        remaining = len(self.data) - self.offset
        if remaining < layout.FRAME_HEADER:
            return self.offset
        return self.put(
            bytes(remaining - 48), code=layout.PAD, flags=layout.FLAG_PAD, incarnation=0
        )

    @property
    def end(self) -> int:
        return layout.position(self.generation, self.offset)

    def bytes(self, corrupt_rolls: str = "") -> bytes:
        static = with_checksum(
            pack(
                layout.SEGMENT_HEADER,
                magic=layout.SEGMENT_MAGIC,
                version=2,
                first_offset=layout.SEGMENT_FIRST,
                uuid=UUID.bytes,
                generation=self.generation,
                bytes=len(self.data),
            ),
            SEED,
        )
        roll = with_checksum(
            pack(
                layout.ROLL,
                magic=layout.ROLL_MAGIC,
                generation=self.generation,
                **self.roll,
            ),
            SEED + self.generation * layout.SEED_GENERATION,
        )
        for at, part in (
            (layout.SEGMENT_HEADER_A, static),
            (layout.SEGMENT_HEADER_B, static),
            (layout.SEGMENT_ROLL_A, roll),
            (layout.SEGMENT_ROLL_B, roll),
        ):
            self.data[at : at + len(part)] = part
        return bytes(self.data)


class Image:
    """Builds a queue directory. Add segments and acks, then call write()."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.segments: list[Segment] = []
        self.acked: set[int] = set()
        self.window_start = 1
        self.window_position = layout.position(1, layout.SEGMENT_FIRST)
        self.durable_position = 0
        self.cursor_next_seq = 0
        self.durable_items = 0
        self.meta: dict[str, int] = {}
        self.totals: dict[str, int] = {}
        self.control: dict[str, int] | None = None

    def segment(self, size: int = SEGMENT, skip: int = 0) -> Segment:
        """Start the next segment, skipping `skip` sequence numbers as a new epoch does."""
        if not self.segments:
            segment = Segment(1, 1, size)
        else:
            last = self.segments[-1]
            segment = Segment(last.generation + 1, last.next_seq + skip, size)
            segment.roll["previous_seq"] = last.next_seq
            segment.roll["previous_end"] = last.end
        self.segments.append(segment)
        return segment

    def live(self, **values: int) -> None:
        """Add a control file for the current boot, with the tail after the newest frame."""
        self.control = values

    def write(self) -> Path:
        self.path.mkdir(exist_ok=True)
        for segment in self.segments:
            name = f"segment-{segment.generation:012d}"
            (self.path / name).write_bytes(segment.bytes())
        (self.path / "meta").write_bytes(bytes(2 * layout.PAGE))
        stat = (self.path / "meta").stat()
        slots = [self._meta(number, stat) for number in (2, 1)]
        with (self.path / "meta").open("r+b") as file:
            file.write(b"".join(slots))
        (self.path / "cursor").write_bytes(self._cursor(4) + self._cursor(3))
        if self.control is not None:
            (self.path / "control").write_bytes(self._control(stat))
        return self.path

    def _meta(self, number: int, stat: os.stat_result) -> bytes:
        options = pack(
            layout.OPTIONS,
            segment_size=SEGMENT,
            max_segments=8,
            keep_segments=2,
            max_item=1 << 20,
            window_items=WINDOW,
            max_members=4,
            durability=2,
            interval_items=1000,
            interval_ns=100_000_000,
        )
        values: dict[str, Any] = {
            "magic": layout.META_MAGIC,
            "version": 2,
            "slot_bytes": layout.PAGE,
            "number": number,
            "uuid": UUID.bytes,
            "hash_seed": SEED,
            "epoch": EPOCH,
            "seq_high_water": 1 << 20,
            "generation_high_water": 1 << 10,
            "inode": stat.st_ino,
            "device": stat.st_dev,
            "options": bytes(options),
        }
        return with_checksum(pack(layout.META_SLOT, **{**values, **self.meta}), 0)

    def _cursor(self, number: int) -> bytes:
        size = layout.cursor_slot_bytes(WINDOW)
        slot = bytearray(512 + WINDOW // 8)
        slot[:512] = pack(
            layout.CURSOR_SLOT,
            magic=layout.CURSOR_MAGIC,
            version=2,
            slot_bytes=len(slot),
            number=number,
            uuid=UUID.bytes,
            window_start=self.window_start,
            window_position=self.window_position,
            next_seq=self.cursor_next_seq,
            durable_position=self.durable_position,
            epoch=EPOCH,
            totals=bytes(pack(layout.TOTALS, **self.totals)),
            claimed_items=self.durable_items,
            durable_items=self.durable_items,
            window=WINDOW,
        )
        for seq in self.acked:
            bit = seq - (self.window_start & ~31)
            slot[512 + bit // 8] |= 1 << (bit % 8)
        return with_checksum(slot, SEED, layout.CURSOR_SLOT.offset("hash")).ljust(size, b"\0")

    def _control(self, stat: os.stat_result) -> bytes:
        assert self.control is not None
        members_at = 4096
        ring_at = members_at + 4 * layout.MEMBER.size
        window_at = ring_at + layout.RING * layout.RING_ENTRY.size
        attempts_at = window_at + WINDOW // 32 * layout.WINDOW_WORD.size
        total = attempts_at + 8 * WINDOW
        last = self.segments[-1]
        data = bytearray(total)
        tail = checked(
            layout.TAIL,
            position=last.end,
            next_seq=last.next_seq,
            items=last.next_seq - 1,
        )
        resolved = (
            self.window_start - 1 + len([seq for seq in self.acked if seq >= self.window_start])
        )
        resolved += self.totals.get("lost_items", 0)
        record = checked(
            layout.CONSUMER_RECORD,
            window_start=self.window_start,
            window_position=self.window_position,
            totals=(resolved, 0, resolved, 0, 0, 0, 0, 0),
        )
        boot = Path("/proc/sys/kernel/random/boot_id").read_bytes().strip()
        values: dict[str, Any] = {
            "magic": layout.CONTROL_MAGIC,
            "version": 2,
            "ring_entries": layout.RING,
            "uuid": UUID.bytes,
            "meta_inode": stat.st_ino,
            "meta_device": stat.st_dev,
            "boot_id": boot,
            "epoch": EPOCH,
            "hash_seed": SEED,
            "segment_size": SEGMENT,
            "window_items": WINDOW,
            "max_members": 4,
            "members_offset": members_at,
            "ring_offset": ring_at,
            "window_offset": window_at,
            "attempts_offset": attempts_at,
            "total_bytes": total,
            "tail_select": 1,
            "tail": bytes(layout.TAIL.size) + bytes(tail),
            "consumer_select": 0,
            "consumer_record": bytes(record) + bytes(layout.CONSUMER_RECORD.size),
            "durable_position": self.durable_position,
        }
        head = pack(layout.CONTROL, **{**values, **self.control})
        at = layout.CONTROL.offset("identity_hash")
        struct.pack_into("<Q", head, at, xxh64(bytes(head[:at])))
        data[: len(head)] = head
        words: dict[int, int] = {}
        for seq in self.acked:
            words[seq >> 5] = words.get(seq >> 5, 0) | 1 << (seq & 31)
        for index, bits in words.items():
            value = index << 32 | bits
            place = window_at + index % (WINDOW // 32) * 16
            data[place : place + 16] = struct.pack("<QQ", value, value ^ MASK)
        return bytes(data)


def flip(path: Path, offset: int, bit: int = 0) -> None:
    """Flip one bit in a file."""
    with path.open("r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 1 << bit]))
