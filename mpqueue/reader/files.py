"""Parse and validate the meta, cursor and deduplication key files.

The files are read rather than mapped, because truncation of a mapped file would raise SIGBUS.
Recoverable corruption is returned as a `Finding`. An unusable meta file raises an exception.
"""

import struct
from collections.abc import Callable, Iterator, Mapping
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

import xxhash

from mpqueue._model import layout
from mpqueue._model.options import DURABILITIES, from_native
from mpqueue._util.queue_files import has_queue, has_segments, read_file
from mpqueue.exceptions import FormatError, NotAQueue


class Finding(NamedTuple):
    """A problem or observation reported by `verify`.

    Attributes:
        severity: "error", "warning" or "note". An error means that unresolved items are lost or
            corrupt, or that the queue is poisoned or inconsistent. A warning is a lesser problem,
            such as corrupt metadata. A note describes an expected condition, such as a torn write.
        file: The file name, relative to the queue directory.
        offset: The byte offset in the file, or -1 if not applicable.
        seq: The sequence number of the item, or -1 if not applicable.
        message: A description for the user.
    """

    severity: str
    file: str
    offset: int
    seq: int
    message: str


class Meta(NamedTuple):
    """The contents of the meta file, which holds the queue's identity and options.

    The file has two copies of this data, called slots. The values are from the newest valid slot.

    Attributes:
        number: The slot's serial number, which increases with every write.
        uuid: The UUID in the IDs of new items. A backup gets a new one.
        hash_seed: The seed of the checksums in the queue's other files.
        created_at: The time at which the queue was created, as Unix time in nanoseconds.
        epoch: A number that increases whenever the control file is rebuilt.
        seq_high_water: An upper bound on the sequence numbers used so far.
        generation_high_water: An upper bound on the segment generations used so far.
        inode: The saved inode number of the meta file, which reveals that a queue was copied.
        device: The saved device number of the meta file.
        poison_errno: The errno of the failed flush that poisoned the queue, or 0.
        poison_stage: What could not be flushed, such as "segment" or "cursor", or "".
        sealed: Whether the queue is sealed.
        options: The stored options by name.
        encryption_keys: The ID and check value of each encryption key, oldest first.
        dedup_mask: The encrypted form of the secret with which an encrypted queue protects
            deduplication keys.
        files_uuid: The UUID in the file headers, which a queue shares with all its backups.
        previous_uuids: Each earlier `uuid` and the last epoch in which it was used, oldest first.
        version: The version of the file format.
        window_items: The number of sequence numbers that the ack window covers.
    """

    number: int
    uuid: str
    hash_seed: int
    created_at: int
    epoch: int
    seq_high_water: int
    generation_high_water: int
    inode: int
    device: int
    poison_errno: int
    poison_stage: str
    sealed: bool
    options: Mapping[str, Any]
    encryption_keys: tuple[tuple[int, bytes], ...]
    dedup_mask: bytes
    files_uuid: str
    previous_uuids: tuple[tuple[str, int], ...]
    version: int
    window_items: int

    @property
    def is_unopened_backup(self) -> bool:
        """Whether the queue is a backup that has never been opened, and so has no control file."""
        return bool(self.previous_uuids) and self.previous_uuids[-1][1] == self.epoch

    def uuid_in(self, epoch: int) -> str:
        """Return the UUID that appears in the IDs of items put during an epoch.

        Args:
            epoch: The epoch of the put. A restored backup has a new UUID for its later epochs.
        """
        return next((uuid for uuid, last in self.previous_uuids if epoch <= last), self.uuid)


class Cursor(NamedTuple):
    """A valid slot of the cursor file, which persists the consumer's progress.

    The file has two slots, which are copies of the data that are written alternately. A position is
    `generation << 27 | offset // 32`, where `offset` is a byte offset in the segment with that
    generation. All counts except `held_items` cover the queue's lifetime.

    Attributes:
        number: The slot's serial number, which increases with every write.
        window_start: The first sequence number in the ack window.
        window_position: The position of that item's frame, or of the end of the data.
        next_seq: The sequence number of the next put when the slot was written.
        durable_position: The position before which all frames are known to be on disk.
        epoch: The epoch in which the slot was written.
        written_at: The time at which the slot was written, as Unix time in nanoseconds.
        totals: The counters of resolved items by name, such as "acked_items" and "lost_items".
        bitmap: The ack window, in which a set bit stands for a resolved item. Bit 0 belongs to
            `window_start` rounded down to a multiple of 32.
        attempts: The attempt counts by sequence number. It is empty except in format 1.
        delivered_items: The number of deliveries.
        redelivered_items: The number of deliveries that were not an item's first.
        nacked_items: The number of nacks.
        loss_events: The number of times that data was found to be corrupt or missing.
        lost_segments: The number of segments that were missing or unusable.
        full_items: The number of puts that found the queue or the disk full.
        dropped_items: The number of items that on_full="drop" discarded.
        expired_leases: The number of leases that expired.
        dead_items: The number of items that were moved to the dead-letter queue.
        moved_items: The number of items that were requeued or moved by compaction.
        claimed_items: The number of frames that puts have allocated.
        durable_items: The number of those frames that a completed flush covered.
        held_items: The number of unresolved items below `window_start`.
        committed_mark_number: Items below `window_start` are resolved by writing a serial number
            into their frame header. This is the last such number that the consumer committed. An
            item with a higher number is still unresolved.
    """

    number: int
    window_start: int
    window_position: int
    next_seq: int
    durable_position: int
    epoch: int
    written_at: int
    totals: Mapping[str, int]
    bitmap: bytes
    attempts: Mapping[int, int]
    delivered_items: int
    redelivered_items: int
    nacked_items: int
    loss_events: int
    lost_segments: int
    full_items: int
    dropped_items: int
    expired_leases: int
    dead_items: int
    moved_items: int
    claimed_items: int
    durable_items: int
    held_items: int
    committed_mark_number: int


xxh64: Callable[[bytes | memoryview, int], int] = xxhash.xxh64_intdigest
"""Return the XXH64 hash of a buffer, given a 64-bit seed."""


class UnsupportedVersion(FormatError):
    """A file has a format version that this release cannot read. It is not known to be corrupt."""


def check_version(path: Path, version: int) -> None:
    """Raise FormatError if `version`, read from a header with a valid checksum, is unsupported."""
    if not layout.OLDEST_FORMAT_VERSION <= version <= layout.FORMAT_VERSION:
        raise UnsupportedVersion(
            f"{path}: the file has format version {version}, but this mpqueue reads only version "
            f"{layout.FORMAT_VERSION} and earlier; nothing was changed. Use a newer mpqueue"
        )


def check_header_versions(path: Path, data: bytes, second: int, magic: int) -> None:
    """Raise FormatError if both headers of a file state the same format version, and it is too new.

    The headers are at the offsets 0 and `second` in `data`, and are ignored unless they start with
    `magic`.

    The checksums are not verified, because a newer format may compute them differently. Requiring
    both headers to agree keeps one flipped bit from being mistaken for a newer version.
    """
    prefix = struct.Struct("<QI")
    if len(data) >= second + prefix.size and data.startswith(data[: prefix.size], second):
        found, version = prefix.unpack_from(data)
        if found == magic and version > layout.FORMAT_VERSION:
            check_version(path, version)


# ---- meta ---------------------------------------------------------------------------------------


def read_meta(directory: Path) -> tuple[Meta, list[Finding]]:
    """Return the newest valid meta slot, and a list with a `Finding` if the other is invalid.

    Raises:
        NotAQueue: The meta file is missing or was not written by mpqueue.
        FormatError: Both slots are invalid, or the format version is unsupported.
        OSError: The file cannot be read.
    """
    path = directory / "meta"
    try:
        data = read_file(path, 2 * layout.PAGE)
    except FileNotFoundError:
        if has_queue(directory):
            raise NotAQueue(
                f"{directory}: the file `meta` is missing; run `mpqueue repair` to restore it"
            ) from None
        why = "no file `meta`" if directory.is_dir() else "no such directory"
        raise NotAQueue(
            f"{directory}: no queue here ({why}); check the path, or create one with `mpqueue init`"
        ) from None
    except NotADirectoryError:
        raise NotAQueue(
            f"{directory}: not a directory; check the path, which must name a directory"
        ) from None
    good: list[dict[str, Any]] = []
    findings: list[Finding] = []
    has_magic = False
    for index in range(2):
        offset = index * layout.PAGE
        slot = data[offset : offset + layout.PAGE]
        problem = "is truncated"
        if len(slot) == layout.PAGE:
            values = layout.META_SLOT.unpack(slot)
            problem = "fails its checksum"
            has_magic |= values["magic"] == layout.META_MAGIC
            if values["magic"] != layout.META_MAGIC:
                problem = "has the wrong magic number"
            elif values["hash"] == xxh64(slot[:-8], 0):
                check_version(path, values["version"])
                if layout.OPTIONS.unpack(values["options"])["durability"] < len(DURABILITIES):
                    good.append(values)
                    continue
                problem = "has an unknown durability policy"
        text = f"slot {'AB'[index]}, one of two copies of the data, {problem}; the other is used"
        findings.append(Finding("warning", "meta", offset, -1, text))
    if not has_magic and has_segments(directory):
        raise NotAQueue(
            f"{directory}: the file `meta` was overwritten; run `mpqueue repair` to restore it"
        )
    if not has_magic:
        raise NotAQueue(f"{path}: not an mpqueue file; check the path")
    if not good:
        raise FormatError(
            f"{path}: the file stores its data in two slots and neither slot is valid, so the "
            "queue cannot be opened; nothing was changed. Run `mpqueue repair` to restore the file"
        )
    return parse_meta(max(good, key=itemgetter("number"))), findings


def parse_meta(fields: Mapping[str, Any]) -> Meta:
    """Return a `Meta` built from the unpacked fields of a valid slot of the meta file."""
    values = dict(fields)
    stages = layout.STAGE_NAMES
    stage = int(values["poison_stage"])
    copies = values["previous_uuid_count"]
    previous = layout.PREVIOUS_UUID.unpack_array(values["previous_uuids"], copies)
    keys = layout.ENCRYPTION_KEY.unpack_array(
        values["encryption_keys"], values["encryption_key_count"]
    )
    options = layout.OPTIONS.unpack(values["options"])
    values.update(
        uuid=values["own_uuid" if previous else "uuid"].hex(),
        poison_stage=stages[stage] if stage < len(stages) else str(stage),
        sealed=bool(values["sealed"]),
        options=_options(options),
        window_items=options["window_items"],
        encryption_keys=tuple((entry["id"], entry["check"]) for entry in keys),
        files_uuid=values["uuid"].hex(),
        previous_uuids=tuple((entry["uuid"].hex(), entry["epoch"]) for entry in previous),
    )
    return Meta._make(values[name] for name in Meta._fields)


def _options(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options by public name, with durations in seconds and None for unset values."""
    backoff = values["backoff_ns"][: values["backoff_count"]]
    codec = values["codec"].rstrip(b"\0").decode("utf-8", "replace")
    return dict(vars(from_native({**values, "backoff_ns": backoff, "codec": codec})))


# ---- keys ---------------------------------------------------------------------------------------


def check_keys(directory: Path, meta: Meta) -> list[Finding]:
    """Check the deduplication key file and return a warning for each problem."""
    size = layout.keys_bytes(int(meta.options["key_window"] or 0))
    text = "duplicates of the affected deduplication keys may be accepted"
    if not size:
        return []
    try:
        data = read_file(directory / "keys")
    except FileNotFoundError:
        return [Finding("warning", "keys", -1, -1, f"is missing: {text}")]
    if len(data) != size:
        return [Finding("warning", "keys", -1, -1, f"has {len(data)} bytes, not {size}: {text}")]
    return [
        Finding("warning", "keys", offset, -1, f"an entry is corrupt: {text}")
        for offset in _corrupt_keys(data, meta)
    ]


def _corrupt_keys(data: bytes, meta: Meta) -> Iterator[int]:
    """Yield the offset of each entry of the deduplication key file that fails its checksum.

    An entry that contains only zeros is unused and is not corrupt.
    """
    # The file can have millions of entries, so this loop avoids the slower Layout.unpack().
    entry = struct.Struct(f"<{layout.DEDUP_RECORD.offset('check')}sQ")
    unused = entry.unpack(bytes(entry.size))
    seed, step, mask = meta.hash_seed, layout.SEED_OFFSET, layout.MASK64
    for slot, fields in enumerate(entry.iter_unpack(data)):
        if fields != unused and xxh64(fields[0], (seed + slot * step) & mask) != fields[1]:
            yield slot * entry.size


# ---- cursor -------------------------------------------------------------------------------------


def read_cursor(directory: Path, meta: Meta) -> tuple[Cursor | None, list[Finding]]:
    """Return the newest valid cursor slot (None if there is none) and a list of warnings.

    There is a warning for a missing file and for each corrupt slot. A slot that contains only zeros
    was never written and is not corrupt.
    """
    try:
        data = read_file(directory / "cursor")
    except FileNotFoundError:
        text = "is missing: acked items may be delivered again"
        return None, [Finding("warning", "cursor", -1, -1, text)]
    size = layout.cursor_slot_bytes(meta.window_items)
    check_header_versions(directory / "cursor", data, size, layout.CURSOR_MAGIC)
    best: Cursor | None = None
    findings: list[Finding] = []
    for index in range(2):
        slot = data[index * size : (index + 1) * size]
        if len(slot) == size and not any(slot):
            continue
        # Pad a truncated slot with zeros, as recovery does. The checksum still matches if the
        # missing bytes were all zero.
        cursor = _cursor(directory / "cursor", slot.ljust(size, b"\0"), meta)
        if cursor is None:
            text = f"slot {'AB'[index]} is corrupt and is ignored; acked items may be redelivered"
            findings.append(Finding("warning", "cursor", index * size, -1, text))
        elif best is None or cursor.number > best.number:
            best = cursor
    return best, findings


def check_cursor_is_from_backup(directory: Path, meta: Meta, cursor: Cursor | None) -> None:
    """Raise FormatError if `meta` was restored from a backup but `cursor` was not."""
    is_later = cursor is not None and cursor.number > layout.BACKUP_CURSOR_NUMBER
    # Read `meta` again, because another process may just have opened the backup.
    if is_later and meta.is_unopened_backup and read_meta(directory)[0].is_unopened_backup:
        raise FormatError(
            f"{directory}: the file `meta` is from a backup, but `cursor` is not. To keep the "
            "queue's items, delete `meta` and run `mpqueue repair`. To replace them, copy all of "
            "the backup's files over the closed queue"
        )


def _cursor(path: Path, slot: bytes, meta: Meta) -> Cursor | None:
    values = layout.CURSOR_SLOT.unpack(slot)
    at = layout.CURSOR_SLOT.offset("hash")
    blank = slot[:at] + bytes(8) + slot[at + 8 :]
    if (
        values["magic"] != layout.CURSOR_MAGIC
        or values["uuid"] != bytes.fromhex(meta.files_uuid)
        or values["hash"] != xxh64(blank[: values["slot_bytes"]], meta.hash_seed)
    ):
        return None
    check_version(path, values["version"])
    start = layout.CURSOR_HEADER + values["window"] // 8
    size, attempts = (len(slot), layout.CURSOR_ATTEMPTS) if values["version"] == 1 else (start, 0)
    if (
        values["slot_bytes"] != size
        or values["attempts_count"] > attempts
        or values["window"] > meta.window_items
        or values["window"] % 32
        or max(values["window_start"], values["next_seq"], values["held_items"]) > layout.SEQ_MAX
    ):
        return None
    entries = layout.CURSOR_ATTEMPT.unpack_array(slot[start:], values["attempts_count"])
    values["totals"] = layout.TOTALS.unpack(values["totals"])
    values["bitmap"] = slot[layout.CURSOR_HEADER : start]
    values["attempts"] = {entry["seq"]: entry["attempts"] for entry in entries}
    return Cursor._make(values[name] for name in Cursor._fields)
