"""The constants and structures of the file format, mirroring `native/include/layout.h`.

This module does no I/O. A test compiles `layout.h` and compares every offset and size.

A Layout is declared as a string of `name:format` words. The formats are those of the `struct`
module: `Q` is a u64, `I` a u32, `H` a u16, `16s` raw bytes and `8Q` an array. Fields are naturally
aligned, except that a leading `~` aligns a field to a 128-byte cache line.
"""

import struct
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

FORMAT_VERSION: Final = 2
OLDEST_FORMAT_VERSION: Final = 1
PAGE: Final = 4096
LINE: Final = 128

META_MAGIC: Final = 0x3154454D2D51504D
CONTROL_MAGIC: Final = 0x314C54432D51504D
CURSOR_MAGIC: Final = 0x315255432D51504D
SEGMENT_MAGIC: Final = 0x314745532D51504D
ROLL_MAGIC: Final = 0x314C4F522D51504D

BYTE_OPEN: Final = 1 << 61
BYTE_MEMBERS: Final = 1 << 62
INCARNATION_MAX: Final = (1 << 56) - 1
BYTE_VIEWS: Final = 1 << 61

FREE: Final = 0x00
CLAIMED: Final = 0x0F
READY: Final = 0x33
GAP: Final = 0x55
PAD: Final = 0x66
CODES: Final = (FREE, CLAIMED, READY, GAP, PAD)
MARK_DELAYED: Final = 0x3C
MARK_HELD: Final = 0x5A
MARK_RESOLVED: Final = 0x69
MARKS: Final = (MARK_DELAYED, MARK_HELD, MARK_RESOLVED)
MARK_DUE_SHIFT: Final = 26
HOLE: Final = 0x96

FRAME_ALIGN: Final = 32
FRAME_HEADER: Final = 48

FLAG_PAD: Final = 0x0001
FLAG_BATCH: Final = 0x0002
FLAG_BATCH_FIRST: Final = 0x0004
FLAG_BATCH_LAST: Final = 0x0008
FLAG_DELAYED: Final = 0x0010

SEED_GENERATION: Final = 0x9E3779B185EBCA87
SEED_OFFSET: Final = 0xC2B2AE3D27D4EB4F
SEQ_MAX: Final = (1 << 64) // 4 - 1  # A larger sequence number indicates corruption.
SEED_SEQ: Final = 0x165667B19E3779F9
MASK64: Final = (1 << 64) - 1

EXT_NOT_BEFORE: Final = 1
EXT_ATTEMPTS: Final = 2
EXT_ORIGIN: Final = 3
EXT_KEY: Final = 4
EXT_HEADERS: Final = 5
EXT_CONTENT_TYPE: Final = 6
EXT_CODEC: Final = 7
EXT_REASON: Final = 8
EXT_HISTORY: Final = 9
EXT_ENQUEUED: Final = 10
EXT_IMPORT_KEY: Final = 11
EXT_REDRIVEN: Final = 12

SEGMENT_HEADER_A: Final = 0
SEGMENT_HEADER_B: Final = 4096
SEGMENT_BACKUP_TAG: Final = 3584
SEGMENT_ROLL_A: Final = 8192
SEGMENT_ROLL_B: Final = 12288
SEGMENT_WATERMARK_A: Final = 8704
SEGMENT_WATERMARK_B: Final = 12800
SEGMENT_SUCCESSOR: Final = 13312
SEGMENT_FIRST: Final = 16384
META_SNAPSHOT_OFFSET: Final = 512
META_SNAPSHOT_BYTES: Final = 2600
POSITION_BITS: Final = 27
GENERATION_BLOCK: Final = 1024

STAGE_NAMES: Final = ("", "segment", "cursor", "meta", "directory", "keys")
MAX_PREVIOUS_UUIDS: Final = 32

BATCH_MAX: Final = 4096
"""The maximum number of items in an atomic batch."""

CURSOR_HEADER: Final = 512
BACKUP_CURSOR_NUMBER: Final = 1  # Opening a queue always gives a cursor slot a higher number.
CURSOR_ATTEMPTS: Final = 224

RING: Final = 16384
RING_EMPTY: Final = 0x00
RING_PREPARING: Final = 0x0F
RING_PREPARED: Final = 0x33
RING_KEPT: Final = 0x55

ROLE_PRODUCER: Final = 1
ROLE_CONSUMER: Final = 2

_MEANINGS: Final = {**{code: code for code in CODES}, **dict.fromkeys(MARKS, READY)}
CODE_OF_BYTE: Final = tuple(
    next((meaning for code, meaning in _MEANINGS.items() if (byte ^ code).bit_count() <= 1), -1)
    for byte in range(256)
)
"""Maps the lowest byte of a frame's state word to one of CODES, or to -1 if the byte is invalid.

A byte that differs from a code in only one bit maps to that code.

The codes in MARKS are written only to frames that are already published, so they map to READY.
"""


class Field(NamedTuple):
    """A field of a structure. `offset` and `size` are in bytes, and `repeat` is 0 for a scalar."""

    name: str
    format: str
    offset: int
    size: int
    repeat: int


class Layout:
    """Packs and unpacks one little-endian C structure."""

    def __init__(self, name: str, size: int, text: str) -> None:
        """Parse the field declarations in `text`. `size` is the size of the C structure."""
        self.name = name
        self.size = size
        self.fields: dict[str, Field] = {}
        offset = 0
        codes = "<"
        for word in text.split():
            field, _, form = word.partition(":")
            gap = -offset % (LINE if field.startswith("~") else struct.calcsize("<" + form[-1]))
            length = struct.calcsize("<" + form)
            key = field.lstrip("~")
            repeat = 0 if form.endswith("s") else int(form[:-1] or 0)
            self.fields[key] = Field(key, form, offset + gap, length, repeat)
            codes += f"{gap}x{form}"
            offset += gap + length
        self._struct = struct.Struct(f"{codes}{size - offset}x")

    def offset(self, field: str) -> int:
        """Return the byte offset of a field from the start of the structure."""
        return self.fields[field].offset

    def pack(self, values: Mapping[str, Any]) -> bytes:
        """Encode the structure. Fields that are missing from `values` are zero."""
        given: list[Any] = []
        for field in self.fields.values():
            blank = (0,) * field.repeat if field.repeat else b"" if field.format[-1] == "s" else 0
            value = values.get(field.name, blank)
            given += value if field.repeat else [value]
        return self._struct.pack(*given)

    def unpack(self, data: bytes | memoryview, offset: int = 0) -> dict[str, Any]:
        """Decode the structure at `offset`. Raise `struct.error` if `data` is too short."""
        values = iter(self._struct.unpack_from(data, offset))
        return {
            name: tuple(islice(values, field.repeat)) if field.repeat else next(values)
            for name, field in self.fields.items()
        }

    def unpack_array(self, data: bytes, count: int) -> list[dict[str, Any]]:
        """Decode `count` consecutive structures, or as many as `data` contains."""
        count = min(count, len(data) // self.size)
        return [self.unpack(data, index * self.size) for index in range(count)]


FRAME = Layout(
    "mpq_frame",
    48,
    "state:Q seq:Q length:I ext_length:H flags:H enqueued_at:Q header_hash:Q body_hash:Q",
)

SEGMENT_HEADER = Layout(
    "mpq_segment_header",
    128,
    "magic:Q version:I first_offset:I uuid:16s generation:Q bytes:Q reserved:9Q hash:Q",
)

ROLL = Layout(
    "mpq_roll",
    128,
    "magic:Q generation:Q base_seq:Q epoch:Q previous_end:Q previous_seq:Q durable_position:Q "
    "entered_at:Q detached:Q trimmed_bytes:Q reserved:5Q hash:Q",
)

WATERMARK = Layout("mpq_watermark", 32, "position:Q items:Q epoch:Q hash:Q")

OPTIONS = Layout(
    "mpq_options",
    400,
    "segment_size:Q capacity:Q max_bytes:Q max_item:Q interval_ns:Q ack_linger_ns:Q retain_ns:Q "
    "lease_timeout_ns:Q dead_retain_ns:Q max_segments:I keep_segments:I interval_items:I "
    "window_items:I max_members:I durability:I max_attempts:I backoff_count:I backoff_ns:16Q "
    "file_mode:I key_window:I codec:32s backoff_jitter:I reserved0:I reserved:15Q",
)

ENCRYPTION_KEY = Layout("mpq_encryption_key", 32, "id:I reserved:I since:Q check:16s")

PREVIOUS_UUID = Layout("mpq_previous_uuid", 24, "uuid:16s epoch:Q")

META_SLOT = Layout(
    "mpq_meta_slot",
    4096,
    "magic:Q version:I slot_bytes:I number:Q uuid:16s hash_seed:Q created_at:Q epoch:Q "
    "seq_high_water:Q generation_high_water:Q inode:Q device:Q poison_errno:i poison_stage:I "
    "sealed:I directory_inode:I "
    "options:400s own_uuid:16s previous_uuid_count:I reserved3:I previous_uuids:768s intent:48s "
    "reserved:696s encryption_key_count:I reserved1:I encryption_keys:512s dedup_mask:32s "
    "reserved2:1488s hash:Q",
)

CURSOR_ATTEMPT = Layout("mpq_cursor_attempt", 16, "seq:Q attempts:I reserved:I")

TOTALS_FIELDS: Final = (
    "resolved_items",
    "resolved_bytes",
    "acked_items",
    "gap_items",
    "lost_items",
    "lost_bytes",
    "skipped_items",
    "torn_items",
)
TOTALS = Layout("mpq_totals", 64, " ".join(f"{name}:Q" for name in TOTALS_FIELDS))

CURSOR_SLOT = Layout(
    "mpq_cursor_slot",
    512,
    "magic:Q version:I slot_bytes:I number:Q uuid:16s window_start:Q window_position:Q "
    "next_seq:Q "
    "durable_position:Q epoch:Q written_at:Q totals:64s delivered_items:Q redelivered_items:Q "
    "nacked_items:Q loss_events:Q attempts_count:I window:I claimed_items:Q "
    "claimed_bytes:Q durable_items:Q recoveries:Q lost_segments:Q full_items:Q "
    "dropped_items:Q expired_leases:Q dead_items:Q moved_items:Q held_items:Q "
    "committed_mark_number:Q "
    "reserved:27Q hash:Q",
)

DEDUP_RECORD = Layout("mpq_dedup_record", 32, "hash:2Q seq:Q check:Q")
DEDUP_SLOT = Layout("mpq_dedup_slot", 40, "hash:2Q seq:Q position:Q previous:Q")
DEDUP_RING = Layout(
    "mpq_dedup_ring", 128, "count:Q saved:Q corrupt:Q lost:Q lost_saved:Q reserved:11Q"
)

RING_ENTRY = Layout("mpq_ring_entry", 32, "state:Q generation:Q bytes:Q freed_at:Q")
TAIL = Layout("mpq_tail", 40, "position:Q next_seq:Q items:Q bytes:Q check:Q")
CONSUMER_RECORD = Layout(
    "mpq_consumer_record",
    128,
    "window_start:Q window_position:Q word_index:Q word_value:Q held_items:Q first_held:Q "
    "committed_mark_number:Q totals:8Q check:Q",
)
WINDOW_WORD = Layout("mpq_window_word", 16, "value:Q complement:Q")

MEMBER = Layout(
    "mpq_member",
    384,
    "incarnation:Q pid:Q start_time:Q pid_namespace:Q command:16s role:I weak:I joined_at:Q "
    "enqueued_items:Q enqueued_bytes:Q full:Q waits:Q lock_waits:Q lock_wait_max_ns:Q flushes:Q "
    "flush_ns:Q flush_histogram:20Q dropped_items:Q flushed_bytes:Q duplicate_items:Q reserved:9Q",
)

CONTROL = Layout(
    "mpq_control",
    2816,
    "magic:Q version:I ring_entries:I uuid:16s meta_inode:Q meta_device:Q boot_id:40s hash_seed:Q "
    "segment_size:Q window_items:I max_members:I members_offset:Q ring_offset:Q window_offset:Q "
    "attempts_offset:Q total_bytes:Q epoch:Q built_at:Q identity_hash:Q files_stamp:Q "
    "mount_id:Q pad0:64s "
    "~owner:Q tail_select:Q tail:80s "
    "~poison_errno:i poison_stage:I sealed:I fault:I seq_high_water:Q config_number:Q "
    "oldest_generation:Q epoch_first_seq:Q epoch_previous_seq:Q futex_fallback:I "
    "settings_pending:I generation_high_water:Q "
    "semaphore_device:Q semaphore_inode:Q spare_generation:Q held_segments:Q extra_segments:Q "
    "missing_generation:Q "
    "~capacity:Q max_bytes:Q max_item:Q interval_ns:Q ack_linger_ns:Q retain_ns:Q "
    "lease_timeout_ns:Q dead_retain_ns:Q max_segments:I keep_segments:I interval_items:I "
    "durability:I max_attempts:I backoff_count:I backoff_ns:16Q backoff_jitter:I "
    "~consumer_select:Q consumer:Q consumer_opens:Q expired_leases:Q dead_items:Q moved_items:Q "
    "held_attempts:Q unfinished_items:Q retry_turn_seq:Q exempt_items:Q ~consumer_record:256s "
    "~delivered_items:Q redelivered_items:Q nacked_items:Q loss_events:Q reserved_items:Q "
    "read_position:Q read_seq:Q active_held_position:Q blocked_on_claim:Q "
    "cursor_writes:Q unreclaimed:Q corrupt_saved:Q corrupt_skipped:Q "
    "reserved_bytes:Q lost_segments:Q delayed_items:Q "
    "~flush_owner:Q flush_last_waiters:2Q flush_contention:Q flush_started:Q flush_done:Q "
    "durable_position:Q "
    "durable_items:Q "
    "durable_bytes:Q flush_recent_ns:Q flushed_at_ns:Q torn_items:Q recovered_at_most:Q "
    "recoveries:Q "
    "~items_event:I items_waiting:I ~space_event:I space_waiting:I refused_bytes:Q "
    "refused_dead_seq:Q isolated_until_ns:Q priority_items:Q priority_bytes:Q priority_since_ns:Q "
    "priority_renewed_ns:Q priority_enforced:Q progress_items:Q progress_ns:Q wanted_bytes:Q "
    "~flush_event:2I flush_waiting:2I ~segment_event:I segment_waiting:I "
    "large_body_generation:Q "
    "~next_incarnation:Q takeovers:Q segments_made:Q segments_reused:Q segments_removed:Q "
    "members_dead:Q delayed_end:Q retired:384s shared:384s",
)

CONSUMER_COUNTERS: Final = (
    "delivered_items",
    "redelivered_items",
    "nacked_items",
    "expired_leases",
    "dead_items",
    "moved_items",
    "loss_events",
    "lost_segments",
)
"""The consumer's counters that have the same name in the control file and in a cursor slot."""


def frame_extent(ext_length: int, length: int) -> int:
    """Return the size of a frame in bytes, including its header, extension, body and padding."""
    return (FRAME_HEADER + ext_length + length + FRAME_ALIGN - 1) & ~(FRAME_ALIGN - 1)


def header_seed(hash_seed: int, generation: int, offset: int) -> int:
    """Return the seed of a frame's header hash. The body's seed is this plus `seq * SEED_SEQ`."""
    return (hash_seed + generation * SEED_GENERATION + offset * SEED_OFFSET) & MASK64


def record_check(words: Sequence[int]) -> int:
    """Return the checksum of a tail record or a consumer record in the control file.

    `words` has the record's 64-bit words, except for the checksum itself.
    """
    total = SEED_OFFSET
    for index, word in enumerate(words):
        total += word * (SEED_GENERATION + 2 * index)
    return total & MASK64


def position(generation: int, offset: int) -> int:
    """Combine a segment generation and a byte offset (a multiple of 32) into a log position."""
    return (generation << POSITION_BITS) | (offset >> 5)


def position_parts(value: int) -> tuple[int, int]:
    """Split a log position into the segment generation and the byte offset."""
    return value >> POSITION_BITS, (value & ((1 << POSITION_BITS) - 1)) << 5


def page_aligned(size: int) -> int:
    """Round a size up to a whole number of pages."""
    return (size + PAGE - 1) & ~(PAGE - 1)


def control_bytes(max_members: int, window: int, key_window: int) -> int:
    """Return the size of the control file for an ack window of `window` items."""
    tables = [CONTROL.size, max_members * MEMBER.size, RING * RING_ENTRY.size]
    tables += [window // 2, 8 * window]  # The ack window and the attempts table.
    if key_window:
        buckets = 8 << key_window.bit_length()
        tables.append(DEDUP_RING.size + buckets + (key_window + BATCH_MAX) * DEDUP_SLOT.size)
    return sum(map(page_aligned, tables))


def cursor_slot_bytes(window: int) -> int:
    """Return the size of one slot of the cursor file, for an ack window of `window` items."""
    return page_aligned(CURSOR_HEADER + window // 8 + CURSOR_ATTEMPTS * CURSOR_ATTEMPT.size)


def keys_offset(attempts_offset: int, window: int) -> int:
    """Return the offset of the deduplication table in `control`, after the attempts table.

    `window` is the size of the ack window in items, not the `key_window` option. The attempts table
    has 8 bytes for each of those items.
    """
    return page_aligned(attempts_offset + 8 * window)


def keys_bytes(key_window: int) -> int:
    """Return the size of the `keys` file in bytes, or 0 if deduplication is disabled."""
    return (key_window + BATCH_MAX) * DEDUP_RECORD.size if key_window else 0


def segment_name(generation: int) -> str:
    """Return the file name of a segment."""
    return f"segment-{generation:012d}"
