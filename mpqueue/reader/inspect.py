"""Read the items, options, members and counters of a queue without modifying it."""

import errno
import heapq
import os
import struct
from array import array
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Self

from mpqueue._model import extension, layout, mark
from mpqueue._util import log
from mpqueue._util.deadlines import monotonic
from mpqueue.exceptions import QueueInUse
from mpqueue.reader.acks import Acks
from mpqueue.reader.control import Liveness, Member, members, read_control
from mpqueue.reader.files import check_cursor_is_from_backup, read_cursor, read_meta, xxh64
from mpqueue.reader.frame import (
    CLAIMED,
    CORRUPT,
    GAP,
    ITEM,
    LOST,
    LOST_HELD,
    SKIPPED,
    TORN,
    Frame,
    Source,
)
from mpqueue.reader.loss_bounds import read_loss_bounds
from mpqueue.reader.scan import Scan, start_after_detached

# After its scan, `items` scans again for the items that a consumer moved to the end of the queue in
# the meantime. The number of such passes is limited, because the consumer may keep moving items.
# The first _TAIL_PASSES passes read only the new frames. Later passes read the whole queue, which
# is slower but can prove that no item was missed, by finding as many items as the queue's depth.
_MOVE_PASSES = 12
_TAIL_PASSES = 4
_MOVE_BUFFER_BYTES = 32 << 20  # The limit on moved items that were read but not yet yielded.
_RECORD_BYTES = 1024  # The approximate size of a QueueRecord without its body.
_PUT_TIMEOUT_S = 1.0
_BODY_HASH = struct.Struct("<40xQ").unpack_from


class QueueRecord(NamedTuple):
    """An item as it is stored in a segment file.

    Attributes:
        seq: The sequence number.
        epoch: The epoch in which the frame was written.
        id: The item ID, in the form ``uuid:epoch:seq``. A moved item keeps its original ID.
        enqueued_at: The time of the put, as Unix time in seconds.
        due_at: The earliest delivery time, as Unix time in seconds, or None if neither the put nor
            the last nack had a delay.
        attempts: The number of deliveries that counted as attempts.
        headers: The headers passed to the put.
        body: The stored bytes, without decoding or decryption.
        state: "resolved" if the item is resolved. Otherwise "ready", even if delayed or in flight.
        generation: The number of the segment that contains the item.
        offset: The byte offset of the frame in that segment.
        extension: The frame's metadata entries by type.
    """

    seq: int
    epoch: int
    id: str
    enqueued_at: float
    due_at: float | None
    attempts: int
    headers: dict[str, str]
    body: bytes
    state: str
    generation: int
    offset: int
    extension: Mapping[int, bytes]

    @property
    def key(self) -> bytes | None:
        """The producer's deduplication key as it is stored, without decryption, or None.

        If the item had no key and `mpqueue import` generated one, the result is None.
        """
        key = self.extension.get(layout.EXT_KEY)
        if key is None:
            return None
        prefix, _, original = key.partition(b"\0")
        return (original or None) if prefix.partition(b"@")[0] == self.id.encode() else key


class Counts(NamedTuple):
    """Item counts computed by scanning the frames.

    Attributes:
        ready: Published items that are not resolved, including delayed items and items in flight.
        gaps: Unresolved frames that a producer claimed but never published.
        claimed: Frames that a live producer is still writing.
        corrupt: Unresolved items whose body was verified and fails its checksum.
        lost: Unresolved items whose frames cannot be found.
        torn: Unflushed items that a power cut left incomplete. The next open discards them.
        resolved: Resolved items in the ack window.
        depth: The sum of `ready`, `gaps`, `claimed`, `corrupt` and `lost`.
        backlog_bytes: The size of the frames counted in `depth`, including their headers.
    """

    ready: int
    gaps: int
    claimed: int
    corrupt: int
    lost: int
    torn: int
    resolved: int
    depth: int
    backlog_bytes: int


@dataclass
class UnfinishedPuts:
    """How long a scan waits for puts in progress, and the first such put that it gave up on."""

    timeout: float = 0.0  # How many seconds the scan waits for puts in progress to finish.
    first_seq: int = layout.SEQ_MAX  # The lowest skipped sequence number, or SEQ_MAX if none.


class Inspection:
    """Read-only access to a queue directory, returned by `inspect`.

    Use it as a context manager or call `close` to release its file descriptor.

    `meta`, `control`, `cursor`, `acks` and `options` are read once, when the object is created.
    Items are read on demand, so items that a running consumer has resolved since then may be
    omitted.
    """

    def __init__(self, path: str | bytes | os.PathLike[str] | os.PathLike[bytes]) -> None:
        """Read the queue's meta, cursor and control files. See `inspect` for the exceptions."""
        name = os.fsdecode(path)
        if not name:
            raise ValueError("path must not be empty; use '.' for the current directory")
        self.path = Path(name).absolute()
        self.meta, self.findings = read_meta(self.path)
        # Read the cursor before the control file, so that `cursor` is never newer than `control`.
        self.cursor, findings = read_cursor(self.path, self.meta)
        check_cursor_is_from_backup(self.path, self.meta, self.cursor)
        self.control = read_control(self.path, self.meta)
        self.findings += findings
        trusted = self.control if self.control is not None and self.control.current else None
        self.acks = Acks(trusted, self.cursor)
        self._unreadable = 0
        self._uncounted: list[Frame] = []  # Corrupt or missing items that are not counted yet.
        self.source = Source(
            directory=self.path,
            meta=self.meta,
            cursor=self.cursor,
            control=trusted,
            liveness=Liveness(self.path),
            acks=self.acks,
            loss_bounds=read_loss_bounds(self.path, self.control, self.meta),
        )
        if trusted is None and self.cursor is None and (start := start_after_detached(self.source)):
            self.acks.rely_on_marks(*start)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Release the file descriptor. Later checks of member liveness raise `Closed`."""
        self.source.liveness.close()

    @property
    def trusted(self) -> bool:
        """Whether the control file is valid and was built for this queue since the last boot."""
        return self.source.control is not None

    @property
    def options(self) -> Mapping[str, Any]:
        """The queue's stored options by name. Durations are in seconds. Unset options are None."""
        return self.meta.options

    @property
    def members(self) -> list[Member]:
        """The handles that are open or whose process died. The list is empty unless `trusted`."""
        return list(members(self.source.control, self.source.liveness))

    @property
    def counters(self) -> dict[str, int]:
        """The lifetime counters by name.

        If `trusted` is false, as after a reboot, only the counters that were last saved in the
        cursor file are returned. The result is empty if there is no valid cursor either.
        """
        control = self.source.control
        if control is not None:
            result = dict(control.totals)
            result.update({name: control.values[name] for name in layout.CONSUMER_COUNTERS})
            result["enqueued_items"] = control.tail["items"]
            result["enqueued_bytes"] = control.tail["bytes"]
            return result
        if self.cursor is None:
            return {}
        names = (*layout.CONSUMER_COUNTERS, "full_items", "dropped_items")
        return {**self.cursor.totals, **{name: getattr(self.cursor, name) for name in names}}

    @property
    def unreadable(self) -> int:
        """The number of corrupt or missing unresolved items that `items` has skipped so far."""
        self._count_skipped()
        return self._unreadable

    def scan(self, *, deep: bool = False, resolved: bool = False) -> Scan:
        """Return an iterable over the frames of the segments that may have unresolved items.

        Args:
            deep: Verify the checksum of every body.
            resolved: Also scan the segments whose items are all resolved.
        """
        return Scan(self.source, deep, resolved)

    def counts(self) -> Counts:
        """Count the unresolved items by scanning their frame headers.

        Bodies are normally not verified, so an item with a corrupt body counts as ready. Use
        `verify` to count such items as corrupt.

        Returns:
            The number of items in each state.

        Raises:
            OSError: A segment cannot be read.
        """
        tally = Tally(self.acks)
        for frame in self.scan():
            tally.add(frame)
        return tally.counts(self.acks.resolved_in_window())

    def items(
        self, from_seq: int | None = None, unacked_only: bool = True
    ) -> Iterator[QueueRecord]:
        """Yield the intact items in sequence order. By default, resolved items are omitted.

        Items that fail their checksum are skipped. The unresolved ones are counted in `unreadable`,
        and `verify` lists them.

        This method waits up to one second for puts that are in progress. If a put takes longer, its
        item is skipped, and a warning is logged if other items follow it. If `from_seq` is given,
        `QueueInUse` is raised instead of the warning, before any later item is yielded. You can
        therefore resume after the last item that you read without missing the unfinished one.

        Args:
            from_seq: Skip items with a lower sequence number.
            unacked_only: If false, include resolved items that are still on disk.

        Raises:
            OSError: A segment cannot be read.
            QueueInUse: The consumer keeps moving items to the end of the queue before they can be
                read, so some of them may not have been yielded. Also raised if `from_seq` is given
                and an unfinished put precedes other items, as described above.
        """
        puts, warned = UnfinishedPuts(_PUT_TIMEOUT_S), False
        for record in self._items(from_seq, unacked_only, puts):
            if record.seq > puts.first_seq and not warned:
                problem = (
                    f"{self.path}: item {puts.first_seq} cannot be read because its put is still "
                    "in progress; run `mpqueue doctor` to look for a stopped producer, then read "
                    "again from that sequence number"
                )
                if from_seq is not None:
                    raise QueueInUse(errno.EAGAIN, problem)
                log.warn("%s", problem)
                warned = True
            yield record

    def _items(
        self,
        from_seq: int | None = None,
        unacked_only: bool = True,
        puts: UnfinishedPuts | None = None,
    ) -> Iterator[QueueRecord]:
        """Implement `items`. If `puts` is None, skip the puts in progress without waiting."""
        puts = puts or UnfinishedPuts()
        seen = array("q")  # Hashes of the IDs take far less memory than the IDs.
        earlier: set[int] = set()
        scan = self.scan(resolved=not unacked_only)
        for record in self._records(scan, from_seq or 0, unacked_only, puts):
            if record.state == "ready":
                # If the queue awaits recovery, the scan does not know where the queue ends, so it
                # also reads frames that are added while it runs. A consumer that starts meanwhile
                # may move an already yielded item to the end of the queue. Skip that copy. It has a
                # later epoch, because the consumer has recovered the queue.
                if record.epoch > self.meta.epoch and not self.trusted:
                    earlier = earlier or set(seen)
                    if hash(record.id) in earlier:
                        continue
                seen.append(hash(record.id))
            yield record
        if not self._found_all(len(seen)):
            self._count_skipped()
            yield from self._later_items(from_seq or 0, seen, puts)

    def _found_all(self, found: int) -> bool:
        """Return whether a scan that found `found` unresolved items is known to be complete."""
        control = self.source.control
        return control is not None and found == control.depth and not self._uncounted

    def _later_items(
        self, from_seq: int, seen: array[int], puts: UnfinishedPuts
    ) -> Iterator[QueueRecord]:
        """Yield the items that a running consumer moved to the end of the queue during the scan.

        Items below `from_seq` are left out. So are the items that the scan has already yielded,
        whose ID hashes are in `seen`.

        Items that were put during the scan are yielded too if they precede a moved item. If they
        were left out, a caller that later resumes after the moved item would never see them.

        The moved items are collected in a buffer before any is yielded. Otherwise, a slow caller
        would pause the search after each item, and the consumer could move items faster than the
        search finds them.
        """
        known: set[int] = set()
        control = self.source.control
        start = max(from_seq, control.tail["next_seq"] if control else 0)
        for moved in _buffered(self._moved_items(from_seq, seen, known, puts)):
            new = self._new_items(start, moved[-1].seq, known, puts)
            yield from heapq.merge(moved, new, key=lambda record: record.seq)
            start = max(start, moved[-1].seq + 1)

    def _new_items(
        self, start: int, end: int, known: set[int], puts: UnfinishedPuts
    ) -> Iterator[QueueRecord]:
        """Yield the unresolved items whose sequence numbers are in `range(start, end)`.

        Skip an item if `known` has the hash of its ID, and otherwise add that hash to `known`.
        """
        with Inspection(self.path) as later:
            for record in later._records(later.scan(), start, True, puts):
                if record.seq >= end:
                    return
                if hash(record.id) not in known:
                    known.add(hash(record.id))
                    yield record

    def _moved_items(
        self, from_seq: int, seen: array[int], known: set[int], puts: UnfinishedPuts
    ) -> Iterator[QueueRecord]:
        """Yield the items that a running consumer moved to the end of the queue during the scan.

        `seen` has the hashes of the IDs that were already yielded, and those items are left out.
        `known` is an output and must be empty at first. Before it searches, this method copies
        `seen` into `known`, and it then adds the hash of each ID that it yields.

        Raise QueueInUse if items are still being moved after _MOVE_PASSES passes over the queue.
        """
        before, generation = self, 0
        for number in range(_MOVE_PASSES):
            with Inspection(self.path) as later:
                # A pass misses an item only if the consumer moves the item to the end of the queue
                # and then deletes its old segment before the pass reads it. Stop if no item was
                # moved, or if none of the segments of the previous pass can have been deleted. That
                # pass began at segment `generation`, and the consumer cannot delete that segment or
                # a later one until the ack window has moved beyond it.
                if (
                    later.counters.get("moved_items", 0) == before.counters.get("moved_items", 0)
                    or layout.position_parts(later.acks.window_position)[0] <= generation
                ):
                    return
                generation, first, found = 0, from_seq, 0
                if number < _TAIL_PASSES and (control := before.source.control) is not None:
                    generation = layout.position_parts(control.tail["position"])[0]
                    first = max(from_seq, control.tail["next_seq"])
                if not known:
                    known.update(seen)
                scan = later.scan()
                scan.skip_to(generation)
                for record in later._records(scan, first if generation else 0, True, puts):
                    found += 1
                    moved = record.seq >= first and layout.EXT_ORIGIN in record.extension
                    if moved and hash(record.id) not in known:
                        known.add(hash(record.id))
                        yield record
                if later._found_all(found):
                    return
                before = later
        raise QueueInUse(
            errno.EAGAIN,
            f"{self.path}: some items may not have been read, because the consumer keeps moving "
            "items to the end of the queue; stop the consumer, or use `mpqueue backup`",
        )

    def _records(
        self, scan: Scan, from_seq: int, unacked_only: bool, puts: UnfinishedPuts
    ) -> Iterator[QueueRecord]:
        """Yield the intact items that `scan` finds.

        Unresolved items that are corrupt or missing are saved in `_uncounted`, for `unreadable`.
        """
        # This loop runs for every item of an export, so it avoids calls in the common case.
        self._unreadable, self._uncounted = 0, []
        acks, new, mask = self.acks, tuple.__new__, layout.MASK64
        unread, counted = acks.unread_from, acks.unmarked_attempts()
        data, base, stop, seed, prefix, prefix_epoch = b"", 0, 0, 0, "", -1
        all_resolved = acks.window_start if unacked_only and acks.held_items == 0 else 0
        if puts.timeout and puts.first_seq == layout.SEQ_MAX:
            scan.put_deadline = monotonic() + puts.timeout
        scan.skip_below(max(from_seq, all_resolved))
        for frame in scan:
            kind, seq, span, generation, offset, _, length, ext, _, put_at, state, epoch, _ = frame
            if 0 <= seq < from_seq:
                if seq + span <= from_seq:
                    continue
                frame = frame._replace(seq=from_seq, span=seq + span - from_seq)
            if kind != ITEM:
                if kind in (CORRUPT, LOST, LOST_HELD) and frame.unresolved(acks):
                    self._uncounted.append(frame)
                elif kind == CLAIMED:
                    puts.first_seq = min(puts.first_seq, seq)
                continue
            resolved = seq < unread and acks.resolved(seq, state)
            if resolved and unacked_only:
                continue
            size = layout.FRAME_HEADER + ext + length
            # Use the scan's latest buffer. An older buffer may have been read while the producer
            # was still writing this item, so its copy of the body could be incomplete.
            if data is not scan.segment.buffer or offset + size > stop or offset < base:
                data, base = scan.segment.window(offset, size)
                stop = base + len(data)
                seed = layout.header_seed(self.meta.hash_seed, generation, 0)
            at = offset - base
            body = data[at + layout.FRAME_HEADER : at + size]
            body_seed = (seed + offset * layout.SEED_OFFSET + seq * layout.SEED_SEQ) & mask
            if offset + size > stop or xxh64(body, body_seed) != _BODY_HASH(data, at)[0]:
                if not resolved:
                    self._uncounted.append(frame)
                continue
            if epoch != prefix_epoch:
                prefix, prefix_epoch = f"{self.meta.uuid_in(epoch)}:{epoch}:", epoch
            record = new(QueueRecord, (
                seq, epoch, f"{prefix}{seq}", put_at / 1e9, None, counted.get(seq, 0), {}, body,
                "resolved" if resolved else "ready", generation, offset, {},
            ))  # fmt: skip
            plain = not ext and state & 0xFF == layout.READY
            yield record if plain else self._with_metadata(record, frame)

    def _with_metadata(self, plain: QueueRecord, frame: Frame) -> QueueRecord:
        """Return a copy of a record with the item's original ID, due time, attempts and headers.

        They come from the frame's state word and from its metadata bytes, which are at the start of
        `plain.body`. The copy's body excludes those bytes.
        """
        entries = extension.unpack(plain.body[: frame.ext_length])
        origin = entries.get(layout.EXT_ORIGIN, b"")
        found = mark.decode(frame.state)
        due = (found and found.due) or extension.integer(entries, layout.EXT_NOT_BEFORE)
        return plain._replace(
            id=extension.unpack_origin(origin) if len(origin) == 32 else plain.id,
            due_at=due / 1e9 if due else None,
            attempts=self._attempts(frame, entries),
            headers=extension.unpack_headers(entries.get(layout.EXT_HEADERS, b"")),
            body=plain.body[frame.ext_length :],
            extension=entries,
        )

    def _attempts(self, frame: Frame, entries: Mapping[int, bytes]) -> int:
        """Return the attempts of an item, including those made before it was moved or imported."""
        stored = self.acks.attempts(frame.seq, frame.state)
        # For a dead letter, ignore the attempt count in the metadata, because those attempts were
        # made in the item's original queue.
        if layout.EXT_REASON in entries:
            return stored
        inherited = extension.integer(entries, layout.EXT_ATTEMPTS)
        if not self.trusted and mark.decode(frame.state) is None:
            # `stored` comes from the cursor file, which has attempt counts only in format version
            # 1. Those counts omit the attempts that were made before the item was moved.
            return stored + inherited
        return stored or inherited

    def _count_skipped(self) -> None:
        """Add the items in `_uncounted` to `_unreadable`, unless they were resolved meanwhile."""
        if self._uncounted:
            with Inspection(self.path) as later:
                found = [each.still_unresolved(self.source, later.acks) for each in self._uncounted]
            self._unreadable += sum(found)
            self._uncounted = []


def _buffered(records: Iterator[QueueRecord]) -> Iterator[list[QueueRecord]]:
    """Group records into lists of about _MOVE_BUFFER_BYTES.

    If `records` raises OSError, yield the records collected so far before propagating the error.
    """
    group, size = [], 0
    try:
        for record in records:
            group.append(record)
            size += _RECORD_BYTES + len(record.body)
            if size >= _MOVE_BUFFER_BYTES:
                yield group
                group, size = [], 0
    except OSError:
        if group:
            yield group
        raise
    if group:
        yield group


def inspect(path: str | bytes | os.PathLike[str] | os.PathLike[bytes]) -> Inspection:
    """Open a queue directory read-only, without locking it or registering as a member.

    Args:
        path: The queue directory.

    Returns:
        An `Inspection` of the queue, for use as a context manager.

    Raises:
        NotAQueue: The directory does not contain a queue.
        FormatError: The meta file is corrupt or has an unsupported format version.
        OSError: A file cannot be read.

    Example::

        with inspect("spool") as view:
            for record in view.items():
                print(record.seq, record.body)
    """
    return Inspection(path)


class Tally:
    """Accumulates the number of unresolved items for each kind of frame."""

    def __init__(self, acks: Acks) -> None:
        """Start with all counts at zero."""
        self._acks = acks
        self._pending = Counter[str]()
        self.backlog_bytes = 0
        self.resolved = 0
        self.epoch = 0

    def add(self, frame: Frame) -> int:
        """Count a frame and return the number of unresolved items in it."""
        self.epoch = frame.epoch
        pending = frame.unresolved(self._acks)
        if pending:
            self._pending[frame.kind] += pending
            self.backlog_bytes += frame.extent if frame.kind != TORN else 0
        else:
            self.resolved += frame.span
        return pending

    def correct(self, frame: Frame, pending: int) -> None:
        """Correct the counts for a frame whose items were resolved after add() counted it.

        `pending` is the number of its items that are still unresolved.
        """
        before = frame.unresolved(self._acks)
        self._pending[frame.kind] -= before - pending
        if not pending:
            self.backlog_bytes -= frame.extent if frame.kind != TORN else 0
            self.resolved += frame.span

    def include(self, other: Tally) -> None:
        """Add the counts of another tally to this one."""
        self._pending.update(other._pending)
        self.backlog_bytes += other.backlog_bytes
        self.resolved += other.resolved

    @property
    def skipped(self) -> int:
        """The number of unresolved items that the scan skipped because of `Scan.skip_below`.

        The scan did not check these items for corruption. `counts` reports them as ready.
        """
        return self._pending[SKIPPED]

    def counts(self, resolved: int) -> Counts:
        """Return this tally as `Counts`, with the field `resolved` set to the given value."""
        pending = self._pending
        return Counts(
            ready=pending[ITEM] + pending[SKIPPED],
            gaps=pending[GAP],
            claimed=pending[CLAIMED],
            corrupt=pending[CORRUPT],
            lost=pending[LOST] + pending[LOST_HELD],
            torn=pending[TORN],
            resolved=resolved,
            depth=pending.total() - pending[TORN],
            backlog_bytes=self.backlog_bytes,
        )
