"""Read the shared control file without locking, and check which members are alive.

The control file describes the state of the queue only if it is "current", which means that:

- It was built since the last boot and mount, for this meta file and epoch.
- It has the newest format version and is not corrupt.
- The queue has not been restored from a backup since the file was built.
- No other file shows a later item. This reveals a filesystem failure even if the mount is unknown.
"""

import os
import struct
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from mpqueue import _native
from mpqueue._model import layout
from mpqueue._util import descriptors, linux
from mpqueue._util.linux import boot_id
from mpqueue._util.queue_files import open_file, read_file
from mpqueue.exceptions import Closed
from mpqueue.reader.files import Meta, check_version, read_cursor, xxh64
from mpqueue.reader.segment import list_segments, open_segments

# A read of the control file can overlap a write, so a record in it counts as corrupt only after
# this many failed reads.
STABLE_READS = 16


class Member(NamedTuple):
    """An entry of the member table, which describes a handle in some process.

    Attributes:
        incarnation: A number that identifies the handle and is never reused.
        pid: The process ID, in the process's own PID namespace.
        start_time: The start time of the process in clock ticks since boot.
        command: The command name of the process.
        role: "consumer" if the member holds or died with the consumer role, or else "producer".
        weak: Whether the member's file lock is held through a descriptor, not a memory mapping.
        alive: Whether the member still holds that lock, which the kernel releases on exit.
        joined_at: The time at which the member opened the queue, as Unix time in nanoseconds.
        enqueued_items: The number of items that the member has put.
        enqueued_bytes: The frame bytes of those items.
        flushes: The number of flushes that the member performed.
        full: The number of the member's puts that found the queue or the disk full.
    """

    incarnation: int
    pid: int
    start_time: int
    command: str
    role: str
    weak: bool
    alive: bool
    joined_at: int
    enqueued_items: int
    enqueued_bytes: int
    flushes: int
    full: int


class Control(NamedTuple):
    """The contents of the control file at the time that it was read.

    Attributes:
        current: Whether the file is valid and was built for this queue since the last boot.
        reason: Why the file is not current, or an empty string.
        values: The header fields by name.
        tail: The tail record, which describes the end of the queue.
        consumer: The consumer record, which describes the consumer's progress.
        totals: The lifetime counters of resolved items.
        raw: The contents of the file.
    """

    current: bool
    reason: str
    values: Mapping[str, Any]
    tail: Mapping[str, int]
    consumer: Mapping[str, int]
    totals: Mapping[str, int]
    raw: bytes

    @property
    def depth(self) -> int:
        """The number of unresolved items. Use it only if `self.current` is true."""
        return max(0, self.tail["items"] - self.totals["resolved_items"])


def read_control(directory: Path, meta: Meta) -> Control | None:
    """Read and parse the control file. Return None if it is missing or too short.

    A file that is corrupt or out of date is returned too, with `current` set to false.
    """
    path = directory / "control"
    try:
        descriptor = open_file(path)
    except FileNotFoundError:
        return None
    with descriptors.closing(descriptor):
        size = os.fstat(descriptor).st_size
        raw = os.pread(descriptor, size, 0)
        if len(raw) < layout.CONTROL.size:
            return None
        values = layout.CONTROL.unpack(raw)
        if reason := _control_reason(raw, values, meta, directory / "meta"):
            return Control(False, reason, values, {}, {}, {}, raw)
        if meta.is_unopened_backup or _files_changed(directory, descriptor, values["files_stamp"]):
            reason = "the queue's files were restored or changed by another program"
            return Control(False, reason, values, {}, {}, {}, raw)
        try:
            consumer = _consumer(descriptor)
            # Retry if an ack happened during the read, so that the ack window in `raw` matches the
            # consumer record.
            for _ in range(STABLE_READS):
                raw = os.pread(descriptor, size, 0)
                before = consumer
                consumer = _consumer(descriptor)
                if consumer == before:
                    break
            # Read the end of the queue last, so that the consumer never appears to be beyond it.
            tail = _active(descriptor, "tail_select", "tail", layout.TAIL)
        except ValueError as error:
            text = f"its {error} record fails its checksum"
            return Control(False, text, values, {}, {}, {}, raw)
        if _is_behind(directory, meta, descriptor, tail):
            return Control(False, "it lacks the newest items", values, {}, {}, {}, raw)
    reason = _beyond_tail(values, tail)
    totals = dict(zip(layout.TOTALS_FIELDS, consumer.pop("totals"), strict=True))
    return Control(not reason, reason, values, tail, consumer, totals, raw)


def read_tail(directory: Path) -> tuple[int, int, int]:
    """Return where the queue ends, how many items were ever put, and the oldest segment in use.

    The first value is a position (see `layout.position()`), and the third is a generation.

    Raises:
        ValueError: The tail record is corrupt.
    """
    with descriptors.closing(open_file(directory / "control")) as descriptor:
        tail = _active(descriptor, "tail_select", "tail", layout.TAIL)
        oldest = os.pread(descriptor, 8, layout.CONTROL.offset("oldest_generation"))
    return tail["position"], tail["items"], int.from_bytes(oldest, "little")


def ring_entry(control: Control, generation: int, code: int) -> dict[str, Any] | None:
    """Return a segment's entry in the control file, or None unless its state is `code`.

    `code` is one of the `layout.RING_*` constants, such as RING_KEPT.
    """
    place = control.values["ring_offset"] + generation % layout.RING * layout.RING_ENTRY.size
    entry = layout.RING_ENTRY.unpack(control.raw, place)
    return entry if entry["state"] & 0xFF == code and entry["generation"] == generation else None


def is_kept(control: Control | None, generation: int) -> bool:
    """Return whether the control file lists a segment as reclaimed and kept for reuse."""
    return control is not None and ring_entry(control, generation, layout.RING_KEPT) is not None


def _consumer(descriptor: int) -> dict[str, Any]:
    return _active(descriptor, "consumer_select", "consumer_record", layout.CONSUMER_RECORD)


def _active(descriptor: int, select: str, name: str, table: layout.Layout) -> dict[str, Any]:
    """Return the active one of the control file's two copies of the tail or consumer record.

    `name` is the header field that contains both copies, and `select` is the field that says which
    one is active. `table` is the layout of one copy. If the active copy is corrupt, raise
    ValueError with the record's name.
    """
    select_at = layout.CONTROL.offset(select)
    base = layout.CONTROL.offset(name)
    for _ in range(STABLE_READS):
        selector = os.pread(descriptor, 8, select_at)
        half = os.pread(descriptor, table.size, base + (selector[0] & 1) * table.size)
        if record_is_valid(half):
            # A writer may have switched to the other copy by now. This copy passes its checksum, so
            # it is still a consistent recent state.
            return table.unpack(half)
    raise ValueError(name.removesuffix("_record"))


def record_is_valid(data: bytes) -> bool:
    """Return whether `data`, one copy of the tail or consumer record, passes its checksum."""
    *words, check = struct.unpack(f"<{len(data) // 8}Q", data)
    return bool(check == layout.record_check(words))


def _control_reason(raw: bytes, values: Mapping[str, Any], meta: Meta, path: Path) -> str:
    """Return why the control file's header is corrupt or out of date, or "" if it is valid.

    The tail record and the consumer record are not checked here.
    """
    identity = layout.CONTROL.offset("identity_hash")
    if values["magic"] != layout.CONTROL_MAGIC:
        return "its magic number is wrong"
    if values["identity_hash"] != xxh64(raw[:identity], 0):
        return "its header fails its checksum"
    check_version(path.with_name("control"), values["version"])
    if min(values["version"], meta.version) < layout.FORMAT_VERSION:
        return "the queue has an older format version"
    if values["uuid"] != bytes.fromhex(meta.files_uuid):
        return "it belongs to another queue"
    stat = path.stat()
    here = (stat.st_ino, stat.st_dev)
    if (values["meta_inode"], values["meta_device"]) != here or (meta.inode, meta.device) != here:
        return "it was copied or restored"
    if values["epoch"] != meta.epoch:
        return "its epoch differs from the one in the file `meta`"
    if not is_same_boot(values, path):
        return "it was built before the last boot or mount"
    if len(raw) < values["total_bytes"]:
        return "it is truncated"
    return ""


def is_same_boot(values: Mapping[str, Any], meta: Path) -> bool:
    """Return whether the control file with the header `values` was built since the last boot.

    Mounting the filesystem again counts as a reboot. See mpq_control_is_same_boot().
    """
    if values["boot_id"].rstrip(b"\0").decode("ascii", "replace") != boot_id():
        return False
    with descriptors.closing(open_file(meta)) as file:
        is_copy, now = os.fstat(file).st_ino != values["meta_inode"], _native.mount_id(file)
    # A process that cannot see /sys may be using the file of an earlier mount.
    return is_copy or not now or values["mount_id"] in (0, now) or _is_open(meta.parent)


def _files_changed(directory: Path, descriptor: int, recorded: int) -> bool:
    """Return whether another program has restored the meta file or the control file.

    `recorded` is the saved hash of the meta file's ctime and the control file's inode number (see
    mpq_files_stamp()). If it no longer matches, the next open rebuilds the control file. As in the
    C core, a mismatch is ignored while any process has the queue open.
    """
    changed = (directory / "meta").stat().st_ctime_ns
    stamp = xxh64(struct.pack("<q", changed), os.fstat(descriptor).st_ino)
    if not recorded or not changed or recorded == stamp:
        return False
    if _is_open(directory):
        return False
    # Read the saved hash again. If it has changed since `recorded` was read, mpqueue itself caused
    # the mismatch: a process updated both `meta` and the hash, and then closed the queue.
    latest = os.pread(descriptor, 8, layout.CONTROL.offset("files_stamp"))
    return int.from_bytes(latest, "little") == recorded


def _is_open(directory: Path) -> bool:
    """Return whether any process has the queue open."""
    with descriptors.closing(open_file(directory / "meta")) as meta:
        # Each open handle locks one byte above the offset BYTE_MEMBERS. A recovery locks that whole
        # range, including the byte at BYTE_MEMBERS itself. So the lock belongs to a handle only if
        # that byte is free.
        first = layout.BYTE_MEMBERS
        return linux.is_locked(meta, first, 0) and not linux.is_locked(meta, first)


def _is_behind(directory: Path, meta: Meta, descriptor: int, tail: Mapping[str, int]) -> bool:
    """Return whether the cursor file or a segment shows an item beyond the control file's `tail`.

    The first process to open the queue makes this check too. See control_is_current().
    """
    if _is_open(directory):
        return False
    with suppress(PermissionError, ValueError):
        cursor, _ = read_cursor(directory, meta)
        if (cursor and cursor.next_seq > tail["next_seq"]) or _has_item_at(directory, meta, tail):
            # If the tail has moved, a producer has opened the queue since the tail was read.
            return tail == _active(descriptor, "tail_select", "tail", layout.TAIL)
    return False


def _has_item_at(directory: Path, meta: Meta, tail: Mapping[str, int]) -> bool:
    """Return whether a published or flushed item follows `tail` in the segments."""
    active, offset = layout.position_parts(tail["position"])
    later = [each for each in list_segments(directory) if each >= active]
    for segment in open_segments(directory, later, meta):
        if segment.watermark.epoch == meta.epoch and segment.watermark.items > tail["items"]:
            return True
        start = max(offset if segment.generation == active else 0, layout.SEGMENT_FIRST)
        segment.CHUNK = layout.FRAME_HEADER  # Do not fill the page cache with unused space.
        for frame, _ in segment.headers(start, segment.size):
            # A producer that was killed can leave a claimed frame beyond the tail.
            code = layout.CODE_OF_BYTE[frame["state"] & 0xFF]
            if frame["seq"] >= tail["next_seq"] and code not in (layout.CLAIMED, layout.GAP):
                return True
    return False


def _beyond_tail(values: Mapping[str, Any], tail: Mapping[str, int]) -> str:
    """Return a message if the flushed position or oldest segment is past the tail, or else "".

    These header fields have no checksum, so this is how their corruption is detected. `values`, the
    header, must have been read before `tail`, or a queue that grew in between would seem corrupt.
    """
    if values["durable_position"] > tail["position"]:
        return "its flushed position is beyond the end of the queue"
    if values["oldest_generation"] > layout.position_parts(tail["position"])[0] + 1:
        return "its oldest segment is beyond the end of the queue"
    return ""


class Liveness:
    """Checks whether members are alive by querying their file locks, without taking any.

    The object keeps one file descriptor open until it is closed or garbage collected.
    """

    def __init__(self, directory: Path) -> None:
        """Open the meta file of the queue in `directory`."""
        self._path = directory
        self._file = descriptors.Descriptor(open_file(directory / "meta"), directory / "meta")

    def close(self) -> None:
        """Close the file descriptor. This method is idempotent."""
        self._file.close()

    def held(self, byte: int) -> bool:
        """Return whether the meta file is locked at offset `byte`, or True if the query fails."""
        if self._file.closed or self._file.lost:
            raise Closed(f"{self._path}: this inspection was closed; call inspect() again")
        try:
            return linux.is_locked(self._file.fileno(), byte)
        except OSError:
            return True

    def alive(self, incarnation: int) -> bool:
        """Return whether a member is alive. A failed query counts as alive."""
        if incarnation > layout.INCARNATION_MAX:
            return False  # The incarnation is corrupt, and may be too large for a lock offset.
        return self.held(layout.BYTE_MEMBERS + incarnation)


def member_entries(control: Control | None) -> Iterator[dict[str, Any]]:
    """Yield the occupied slots of the member table, including those of dead members."""
    if control is None:
        return
    base = control.values["members_offset"]
    end = min(base + control.values["max_members"] * layout.MEMBER.size, len(control.raw))
    for offset in range(base, end - layout.MEMBER.size + 1, layout.MEMBER.size):
        if any(control.raw[offset : offset + 8]):
            yield layout.MEMBER.unpack(control.raw, offset)


def has_weak_member(directory: Path) -> bool:
    """Return whether a running process has the queue open with a weak lock, as on overlayfs.

    A weak lock is a file lock that is held through a descriptor instead of a memory mapping. This
    function reads only the control file, so it also works if `meta` and its locks are gone.
    """
    try:
        raw = read_file(directory / "control")
    except FileNotFoundError:
        return False
    if len(raw) < layout.CONTROL.size:
        return False
    values = layout.CONTROL.unpack(raw)
    return values["boot_id"].rstrip(b"\0") == boot_id().encode() and any(
        (process := linux.process(entry["pid"]))
        and (process.start_time == entry["start_time"] and process.state != "Z")
        for entry in member_entries(Control(False, "", values, {}, {}, {}, raw))
        if entry["weak"]
    )


def members(control: Control | None, liveness: Liveness) -> Iterator[Member]:
    """Yield a Member for each occupied slot of the member table."""
    for entry in member_entries(control):
        entry.update(
            command=entry["command"].rstrip(b"\0").decode("utf-8", "replace"),
            role="consumer" if entry["role"] & layout.ROLE_CONSUMER else "producer",
            weak=bool(entry["weak"]),
            alive=liveness.alive(entry["incarnation"]),
        )
        yield Member._make(entry[name] for name in Member._fields)
