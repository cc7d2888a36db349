"""Copy a consistent snapshot of a queue while its producers and consumer keep running.

A snapshot locks the existing segments, which are the files that hold the items. It then reads the
acks, followed by the position of the last item, from the shared state file `control`. Finally, it
locks the segments that were added meanwhile. A lock keeps the consumer from reusing the segment's
file. The consumer can still delete a locked file, but the backup has the file open and can go on
reading.

The consumer records the ack of a slow, delayed or failing item inside its segment, and may do so
while the segment is being copied. Each such ack has a serial number. The snapshot records the
latest of these numbers, and the copy ignores acks with a higher one. An item that is acked after
the snapshot therefore stays unacked in the copy.

`control` is not copied, so the first open of the copy rebuilds it. The copy gets its own UUID,
which is part of every new item ID, so new items never share an ID with items of the original.

Invariants:
    I1. The copy gets its final name only after all of it is on disk.
    I2. `meta` is written last, so a partial copy cannot be opened as a queue.
    I3. The backup does not put, ack or deliver any item of the original queue.
"""

import contextlib
import errno
import fcntl
import os
import re
import resource
import stat
import struct
import time
from collections.abc import Iterable, Iterator
from operator import itemgetter
from pathlib import Path
from uuid import uuid4

from mpqueue._core import forward_state
from mpqueue._core.dead_letters import DIRECTORY
from mpqueue._core.queue import Path as AnyPath
from mpqueue._core.queue import Queue
from mpqueue._core.salvage import intact_meta_slots, pack_meta_slot
from mpqueue._model import layout, mark
from mpqueue._model.forwarding import forward_file
from mpqueue._model.stats import Backup
from mpqueue._native import xxh64
from mpqueue._util import descriptors, linux, log, progress
from mpqueue._util.paths import absolute, lexists
from mpqueue._util.queue_files import SEGMENT_NAME, is_dead_letter_queue, open_file, read_file
from mpqueue.codecs.encrypted import is_encrypted
from mpqueue.exceptions import FormatError, InternalError, MpqueueError
from mpqueue.reader.acks import Acks
from mpqueue.reader.control import Control, is_kept, read_control, read_tail
from mpqueue.reader.files import read_meta
from mpqueue.reader.frame import LOST
from mpqueue.reader.inspect import inspect
from mpqueue.reader.segment import SegmentFile, allocated_bytes, list_segments

CHUNK = 1 << 20
TRIES = 1000
STAGING_SUFFIX = ".mpqueue-tmp"
TEMPORARY_META = "making-meta"
FILES = ("meta", TEMPORARY_META, "cursor", "keys", *forward_file.NAMES)
INBOX_NAME = re.compile(r"inbox-[0-9a-f]{16}")


def create_backup(path: AnyPath, destination: AnyPath) -> Backup:
    """Implement `mpqueue.backup()`."""
    # Resolve a symbolic link to a directory. The finished copy is renamed to `target`, and rename()
    # does not follow a link.
    target = Path(absolute(destination))
    target = target.resolve() if target.is_symlink() and target.is_dir() else target
    if os.path.ismount(target):
        text = "the destination is a mount point; name a new directory inside it"
        raise FileExistsError(errno.EEXIST, text, str(target))
    if target.exists() and not (target.is_dir() and not any(target.iterdir())):
        raise FileExistsError(
            errno.EEXIST, "the destination must be a new or empty directory", str(target)
        )
    with Queue(path, create=False, raw=True) as queue, contextlib.ExitStack() as stack:
        if target.resolve().is_relative_to(Path(queue.path).resolve()):
            text = "the destination is inside the queue; choose a path outside it"
            raise FileExistsError(errno.EEXIST, text, str(target))
        source = os.path.realpath(queue.path)
        if is_dead_letter_queue(source) and is_encrypted(queue.options.codec):
            log.warn(
                "%s: this backup cannot be decrypted until it is restored to %s. It contains only "
                "dead letters, and decrypting them requires their main queue. For a "
                "self-contained copy, back up %s instead",
                target,
                source,
                os.path.dirname(source),
            )
        for nested in Path(source).iterdir():
            if nested.name != DIRECTORY and os.path.isfile(nested / "meta"):
                log.warn("%s: this backup omits the nested queue %s", target, nested)
        stack.enter_context(_explaining_file_limit())
        # Read the count of dead letters before taking the snapshot. If the count were read
        # afterward, it could include a first dead letter that arrived after the snapshot. The
        # warning below would then wrongly report that the directory `dead/` is missing.
        had_dead_letters = queue._counter_stats().dead_items > 0
        snapshot, letters = _take_snapshots(queue, stack)
        if had_dead_letters and letters is None:
            log.warn(
                "%s: the directory is missing or empty although items were dead-lettered, so this "
                "backup has no dead letters; keep your earlier backups if you need them",
                queue.dead.path,
            )
        with _naming(target), _staging_directory(target) as directory:
            if letters is not None:
                (directory / DIRECTORY).mkdir()
                letters.write(directory / DIRECTORY, False)
            snapshot.write(directory, True)
            files = filter(Path.is_file, directory.rglob("*"))
            size = sum(allocated_bytes(file.stat()) for file in files)
            _publish(directory, target, snapshot.owner)
            _sync(target.parent)
    return Backup(
        path=str(target),
        items=snapshot.items,
        dead_letters=0 if letters is None else letters.items,
        disk_bytes=size,
    )


def _advance_watermark(queue: Queue) -> None:
    """Flush any unflushed items, so that the copy records that they have reached the disk.

    Recovery reports a corrupt item as lost only if the item is known to have been flushed. Without
    this flush, recovery of the copy would mistake a corrupt item for a write that a power cut
    interrupted.
    """
    # Ignore errors, because a queue on a failing disk must still be copied.
    with contextlib.suppress(MpqueueError, OSError):
        if queue._counter_stats().unsynced_items:
            queue.flush()


def _take_snapshots(
    queue: Queue, stack: contextlib.ExitStack
) -> tuple[_Snapshot, _Snapshot | None]:
    """Take snapshots of the queue and of its dead-letter queue, if it has one.

    An item that is dead-lettered or redriven during the backup must not be missing from both
    copies. Such an item is put in its new queue before it is acked in its old one. This function
    therefore reads the acks of both queues first, and only then reads where each queue ends. If the
    old queue's snapshot shows the item as acked, the new queue's snapshot contains the item.
    """
    snapshot = stack.enter_context(contextlib.closing(_Snapshot(Path(queue.path))))
    _advance_watermark(queue)
    letters: _Snapshot | None = None
    for _ in range(TRIES):
        snapshot.read_acks()
        if letters is None and queue.dead.queue is not None:
            letters = stack.enter_context(contextlib.closing(_Snapshot(Path(queue.dead.path))))
            _advance_watermark(queue.dead.queue)
        if letters is not None:
            letters.read_acks()
        if snapshot.lock_segments() and (letters is None or letters.lock_segments()):
            return snapshot, letters
    raise InternalError(
        f"{queue.path}: the backup failed because the consumer kept removing segment files before "
        "they could be copied; try again, or stop the consumer first"
    )


class _Snapshot:
    """One queue's acks and locked segment files, as captured for a backup.

    Call read_acks(), then lock_segments(), and then write() to create the copy.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._meta, _ = read_meta(directory)
        # Maps the generation of each locked segment to its open file descriptor.
        self._files: dict[int, int] = {}
        self._control: Control
        self._end = self._claimed = self._listed = 0
        self._segments_missing = False
        self._contents: dict[str, bytes] = {}  # The data of the files `keys` and `inbox-*`.
        self._uuid = uuid4().bytes  # The copy's own UUID.

    def close(self) -> None:
        """Unlock the segments."""
        for descriptor in self._files.values():
            os.close(descriptor)

    @property
    def items(self) -> int:
        """The number of items that were in the queue when the snapshot was taken."""
        return self._claimed - self._control.totals["resolved_items"]

    def read_acks(self) -> None:
        """Lock the segments before the tail's segment against reuse, and then read the acks.

        Items that are acked later remain unacked in the copy.
        """
        # Lock the segments first. If the acks were read first, the consumer could then ack more
        # items and delete their segment, which the copy would still need. If a segment disappears
        # before it is locked, all of its items are acked, so the copy does not need it.
        self._listed, _ = layout.position_parts(read_tail(self._directory)[0])
        self._lock(number for number in list_segments(self._directory) if number < self._listed)
        control = read_control(self._directory, self._meta)
        # This process has the queue open, so the shared state file `control` should exist and be up
        # to date.
        if control is None or not control.current:
            reason = "it is missing or too short" if control is None else control.reason
            raise InternalError(
                f"{self._directory}: the control file cannot be read: {reason}; "
                "run `mpqueue doctor`"
            )
        self._control = control
        # Each `inbox-*` file counts the database transactions that an Inbox has committed. Read
        # these files after the acks. An inbox updates its file before it acks an item. With this
        # order, the copied count includes the transaction of every item that is acked in the copy.
        for name in filter(INBOX_NAME.fullmatch, os.listdir(self._directory)):
            with contextlib.suppress(FileNotFoundError, FormatError):  # Copy only regular files.
                self._contents[name] = read_file(self._directory / name)

    def lock_segments(self) -> bool:
        """Record where the last item ends, and lock the segment files that are not locked yet.

        Items that are put after this call are not copied. This method also reads the deduplication
        keys, and unlocks the segments that the copy does not need.

        Return False if a segment could not be locked in time, because the consumer had already
        deleted the file, reused it or freed some of its disk blocks. In that case, no segment is
        unlocked, and the caller must start again with read_acks().
        """
        self._end, self._claimed, _ = read_tail(self._directory)
        last, offset = layout.position_parts(self._end)
        window, _ = layout.position_parts(self._control.consumer["window_position"])
        end = last + (offset >= layout.SEGMENT_FIRST)
        added = [number for number in range(self._listed, end) if number not in self._files]
        self._lock(added)
        if any(self._is_trimmed(number) for number in added if number in self._files):
            return False
        first = max(window, self._control.values["oldest_generation"])
        if self._control.consumer["held_items"] and self._listed < window:
            first = self._listed
        missing = [generation for generation in range(first, end) if generation not in self._files]
        _, _, oldest = read_tail(self._directory)
        if missing and missing[0] < oldest:
            return False
        self._segments_missing = bool(missing)
        for generation in [number for number in self._files if not self._is_needed(number, window)]:
            os.close(self._files.pop(generation))
        # Read the file `keys` now, and not when the copy is written. Once an item's segment is
        # reclaimed, only this file has the item's deduplication key. The running queue could
        # overwrite that key with a newer one while the segments are being copied.
        if self._meta.options["key_window"]:
            self._contents["keys"] = read_file(self._directory / "keys")
        return True

    def _lock(self, generations: Iterable[int]) -> None:
        for generation in generations:
            if generation not in self._files:
                descriptor = _open_locked(self._directory / layout.segment_name(generation))
                if descriptor is not None:
                    self._files[generation] = descriptor
                    _raise_file_limit(descriptor)

    def _is_trimmed(self, generation: int) -> bool:
        at = layout.SEGMENT_ROLL_A + layout.ROLL.offset("trimmed_bytes")
        return any(os.pread(self._files[generation], 8, at))

    def _is_needed(self, generation: int, window_generation: int) -> bool:
        control = self._control
        if generation >= window_generation:
            return True
        if control.consumer["held_items"]:
            return not is_kept(control, generation)
        # This segment is before the ack window and no item is held, so all of its items are acked.
        # The copy needs the segment only for the deduplication keys of those items, which may not
        # have been saved in the file `keys` yet.
        in_ring = generation >= control.values["oldest_generation"]
        return bool(in_ring and self._meta.options["key_window"])

    # ---- writing

    @property
    def owner(self) -> os.stat_result:
        """The stat() result of the original `meta` file, whose owner and mode the copy gets."""
        return (self._directory / "meta").stat()

    def write(self, target: Path, with_forward_state: bool) -> None:
        """Write and sync all files of the copy, with `meta` last.

        `target` is an existing directory, which gets the mode of the queue's directory. The files
        `forward` and `logd`, which record the items that the forwarder and `mpqueue logd` have
        sent, are written only if `with_forward_state` is true.
        """
        os.chmod(target, self._directory.stat().st_mode & 0o7777)
        last, offset = layout.position_parts(self._end)
        acks = Acks(self._control, None)
        window, _ = layout.position_parts(acks.window_position)
        counted = acks.unmarked_attempts().items()
        attempts = {seq: number for seq, number in counted if number and not acks.passed(seq)}
        for index, (generation, descriptor) in enumerate(sorted(self._files.items())):
            progress.report("Copying segments", index, len(self._files))
            size = os.fstat(descriptor).st_size
            with self._file(target / layout.segment_name(generation)) as out:
                if generation < window and self._is_trimmed(generation):
                    _copy_sparse(descriptor, out, size)
                elif size:  # Skip the copying if corruption has left the segment file empty.
                    # Allocate the whole file, or later puts into it could fail on a full disk.
                    os.posix_fallocate(out, 0, size)
                    _copy(descriptor, out, 0, min(size, offset) if generation == last else size)
                # A segment's header stores, in two places, how far the queue has been flushed.
                # Erase both values, because they may cover items that are not in the copy.
                for at in (layout.SEGMENT_WATERMARK_A, layout.SEGMENT_WATERMARK_B):
                    if at + layout.WATERMARK.size <= size:
                        os.pwrite(out, bytes(layout.WATERMARK.size), at)
                # Tag the segment with the backup's UUID. If the backup is later copied over an
                # existing queue, recovery uses the tag to tell the backup's segments from the
                # segments that were already there.
                for at in (layout.SEGMENT_HEADER_A, layout.SEGMENT_HEADER_B):
                    if size >= layout.SEGMENT_FIRST:
                        os.pwrite(out, self._uuid, at + layout.SEGMENT_BACKUP_TAG)
                if generation >= window:
                    self._clear_detached(generation, out)
                    if attempts:
                        self._mark_attempts(target, generation, out, attempts)
        for name, data in self._contents.items():
            self._write_file(target / name, data)
        if with_forward_state:
            self._write_file(target / forward_file.NAME, self._forwarded())
            if lexists(logd := self._directory / forward_file.LOGD_NAME) and not logd.is_dir():
                self._write_file(target / logd.name, read_file(logd))
        self._write_file(target / "cursor", 2 * self._cursor(acks))
        self._write_file(target / TEMPORARY_META, 2 * self._newest_meta())
        self._backdate(target)
        _sync(target)
        (target / TEMPORARY_META).rename(target / "meta")
        _sync(target)

    def _backdate(self, target: Path) -> None:
        """Give the copied files an earlier modification time that differs from the originals'.

        rsync skips a file if the source and the destination have the same size and were modified in
        the same second. If an original file changed in the second in which it was copied, a later
        restore with rsync would therefore leave the changed file in place.
        """
        second = int(time.time()) - 2  # The clock for file times can lag behind time.time().
        copies = [path for path in target.iterdir() if path.is_file()]
        taken = set()
        for name in {"meta", *(path.name for path in copies)}:
            with contextlib.suppress(FileNotFoundError):
                taken.add(int((self._directory / name).stat().st_mtime))
        while second in taken:
            second -= 1
        for path in copies:
            with contextlib.suppress(PermissionError):  # Some filesystems do not allow this.
                os.utime(path, (second, second))

    def _clear_detached(self, generation: int, out: int) -> None:
        """Clear the `detached` flag in a segment's copy, in case it was set after the snapshot.

        The flag means that the consumer has moved past the segment, and that only the items marked
        as held are still unacked. That was not yet true at the time of the snapshot. If the copy
        kept the flag and later lost the file `cursor`, which stores the acks, the segment's other
        items would wrongly count as acked.
        """
        seed = layout.header_seed(self._meta.hash_seed, generation, 0)
        for at in (layout.SEGMENT_ROLL_A, layout.SEGMENT_ROLL_B):
            raw = os.pread(self._files[generation], layout.ROLL.size, at)
            if int.from_bytes(raw[-8:], "little") == xxh64(raw[:-8], seed):
                raw = layout.ROLL.pack({**layout.ROLL.unpack(raw), "detached": 0})[:-8]
                os.pwrite(out, raw + xxh64(raw, seed).to_bytes(8, "little"), at)

    def _mark_attempts(
        self, target: Path, generation: int, out: int, attempts: dict[int, int]
    ) -> None:
        """Write each item's number of delivery attempts into its header in the copied segment.

        `attempts` maps sequence numbers to attempt counts. These counts come from the shared state
        file `control`, which the backup omits. This segment's entries are removed from `attempts`.
        """
        window, offset = layout.position_parts(self._control.consumer["window_position"])
        start = max(offset if generation == window else 0, layout.SEGMENT_FIRST)
        last = max(attempts)
        with contextlib.closing(SegmentFile(target, generation, self._meta)) as segment:
            for frame, at in segment.headers(start, segment.size):
                if frame["seq"] > last:
                    attempts.clear()
                    break
                number = attempts.pop(frame["seq"], 0)
                if number and frame["state"] & 0xFF == layout.READY:
                    os.pwrite(out, mark.held(number).to_bytes(8, "little"), at)

    def _forwarded(self) -> bytes:
        """Return the contents for the copy's `forward` file, which records what was forwarded.

        With this file, `mpqueue forward` resumes at the same point on the copy as on the original.
        If the original has no such file, the result records only the default name under which a
        sink would store the original's items, so that the copy uses the same name.
        """
        lineage = {self._meta.uuid, *dict(self._meta.previous_uuids)}
        try:
            return forward_file.current_contents(self._directory, lineage)
        except FileNotFoundError:
            return forward_state.initial_contents(self._directory, self._meta.files_uuid)

    @contextlib.contextmanager
    def _file(self, path: Path) -> Iterator[int]:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        with descriptors.closing(os.open(path, flags, 0o600)) as descriptor:
            descriptors.inherit_access(descriptor, self.owner)
            yield descriptor
            os.fsync(descriptor)

    def _write_file(self, path: Path, data: bytes) -> None:
        with self._file(path) as descriptor:
            while data:  # On a nearly full disk, a write can be partial without failing.
                data = data[os.write(descriptor, data) :]

    def _newest_meta(self) -> bytes:
        """Return the latest record in the metadata file `meta`, with a new UUID for the backup.

        Item IDs start with the queue's UUID. The original and the copy both continue from the same
        sequence number, so with one UUID they could give different items the same ID. The copy
        therefore gets a new UUID. The original queue's UUID and epoch are added to the record's
        `previous_uuids`, so that the items that were copied keep their IDs.

        One backup can be restored several times, and each restored queue needs a different UUID
        too. Recovery therefore generates another one when such a queue is first opened.

        `meta` is read again here because it stores an upper bound on the sequence numbers in use,
        which must cover everything that was copied.

        `meta` also stores an upper bound on the segment numbers, which is lowered to match the last
        copied segment. If the backup is later copied over an existing queue, any segment beyond
        that bound is known to be left over from that queue.
        """
        values = max(intact_meta_slots(self._directory), key=itemgetter("number"))
        previous = [*self._meta.previous_uuids, (self._meta.uuid, values["epoch"])]
        previous = previous[-layout.MAX_PREVIOUS_UUIDS :]
        last, offset = layout.position_parts(self._end)
        values["generation_high_water"] = max(1, last + (offset >= layout.SEGMENT_FIRST))
        # If the queue was sealed after the snapshot, leave the copy unsealed. The copy may lack the
        # last items, and a seal would make it appear complete.
        values["sealed"] &= self._meta.sealed
        values["own_uuid"] = self._uuid
        # Clear the intent record, because an unfinished recovery concerns only the original queue.
        values["intent"] = b""
        values["previous_uuid_count"] = len(previous)
        values["previous_uuids"] = b"".join(
            layout.PREVIOUS_UUID.pack({"uuid": bytes.fromhex(uuid), "epoch": epoch})
            for uuid, epoch in previous
        )
        return pack_meta_slot(values)

    def _required_items(self) -> int:
        """Return how many items the copy must account for, counting from the queue's first put.

        When the copy is first opened, recovery compares this number with the items that are stored
        or resolved, and reports any shortfall as lost items. The number normally omits unflushed
        items, because their puts may have been unfinished when they were copied. However, if the
        original has lost a segment file or the items at its end, the number includes the unflushed
        items, so that the copy reports that loss too.
        """
        flushed: int = self._control.values["durable_items"]
        if flushed >= self._claimed or self._segments_missing or self._end_is_lost():
            return self._claimed
        return flushed

    def _end_is_lost(self) -> bool:
        """Return whether the last segment has lost items to corruption.

        Recovery normally detects lost items by a jump in the sequence numbers of the intact items.
        At the end of the queue, no intact item follows, so there is no jump to detect.
        """
        last, _ = layout.position_parts(max(self._end, 1) - 1)
        with inspect(self._directory) as view:
            scan = view.scan()
            scan.skip_to(last)
            return any(frame.kind == LOST and frame.generation == last for frame in scan)

    def _cursor(self, acks: Acks) -> bytes:
        """Encode `acks` and the queue's counters as one cursor slot for the copy's `cursor`."""
        control = self._control
        bitmap, values = acks.bitmap(), control.values
        head = {
            "magic": layout.CURSOR_MAGIC,
            "version": layout.FORMAT_VERSION,
            "slot_bytes": layout.CURSOR_HEADER + len(bitmap),
            "number": layout.BACKUP_CURSOR_NUMBER,
            "uuid": bytes.fromhex(self._meta.files_uuid),
            "window_start": acks.window_start,
            "window_position": acks.window_position,
            "next_seq": control.tail["next_seq"],
            "claimed_items": control.tail["items"],
            "durable_position": values["durable_position"],
            "epoch": self._meta.epoch,
            "written_at": time.time_ns(),
            "totals": layout.TOTALS.pack(control.totals),
            "held_items": acks.held_items,
            "committed_mark_number": acks.committed_mark_number,
            "window": 8 * len(bitmap),
            "durable_items": self._required_items(),
        }
        head.update({name: values[name] for name in ("recoveries", *layout.CONSUMER_COUNTERS)})
        slot = bytearray(layout.CURSOR_SLOT.pack(head) + bitmap)
        at = layout.CURSOR_SLOT.offset("hash")
        struct.pack_into("<Q", slot, at, xxh64(bytes(slot), self._meta.hash_seed))
        return bytes(slot).ljust(layout.cursor_slot_bytes(self._meta.window_items), b"\0")


# ---- files


def _raise_file_limit(descriptor: int) -> None:
    """Double the soft limit on open files if the number `descriptor` exceeds half of that limit.

    A backup keeps every segment open, so it can need many descriptors. The old limit is not
    restored afterward, because other threads may have come to depend on it.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < min(2 * descriptor, hard):
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(2 * soft, hard), hard))


def _open_locked(path: Path) -> int | None:
    """Open a segment and lock it against reuse. Return None if it is gone or being reused."""
    try:
        descriptor = open_file(path)
    except FileNotFoundError:
        return None
    try:
        linux.set_lock(descriptor, fcntl.F_RDLCK, layout.BYTE_VIEWS, 1)
        # Check that the file still has its name, now that it is locked. The consumer unlinks or
        # renames a file before it reuses or empties it, so a file that is still at `path` is
        # intact.
        os.lstat(path)
    except BlockingIOError, FileNotFoundError:
        os.close(descriptor)
        return None
    except BaseException:
        os.close(descriptor)
        raise
    # Disable read-ahead, which would cache the file in large groups of pages (folios). The kernel
    # writes a modified folio as a whole, so each later flush of the original queue would write more
    # data.
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
    return descriptor


def _copy(source: int, target: int, at: int, end: int) -> None:
    while at < end and (part := os.pread(source, min(CHUNK, end - at), at)):
        at += os.pwrite(target, part, at)


def _copy_sparse(source: int, target: int, size: int) -> None:
    """Copy a file without allocating disk space for its holes."""
    os.ftruncate(target, size)
    end = 0
    while end < size:
        try:
            start = os.lseek(source, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:  # The rest of the file is a hole.
                return
            raise
        end = os.lseek(source, start, os.SEEK_HOLE)
        _copy(source, target, start, end)


@contextlib.contextmanager
def _explaining_file_limit() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno == errno.EMFILE:
            error.strerror = (
                "too many open files; a backup keeps every segment open, so raise the hard limit "
                "(`ulimit -Hn`) above the number of segments"
            )
        raise


@contextlib.contextmanager
def _naming(target: Path) -> Iterator[None]:
    """Add `target` to an OSError that has no file name, and add a remedy if the disk is full."""
    try:
        yield
    except OSError as error:
        if error.filename is None and error.errno and error.strerror == os.strerror(error.errno):
            error.filename = str(target)
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            error.strerror = f"{error.strerror} (free some space, or back up to another disk)"
        raise


@contextlib.contextmanager
def _staging_directory(target: Path) -> Iterator[Path]:
    """Create and lock an empty directory next to `target`, and remove it if the block raises.

    A directory that an interrupted backup left behind is emptied and reused. Raise FileExistsError
    if something else is at its path, or if another backup has locked it.
    """
    path = target.with_name(target.name + STAGING_SUFFIX)
    try:
        path.mkdir(0o700)
    except FileNotFoundError:
        text = "the parent directory of the backup does not exist; create it first"
        raise FileNotFoundError(errno.ENOENT, text, str(path.parent)) from None
    except FileExistsError:
        if not _is_leftover(path):
            text = (
                "the backup needs this path for its temporary directory, but the path exists and "
                "is not a partial backup that this user owns; move it away"
            )
            raise FileExistsError(errno.EEXIST, text, str(path)) from None
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    with contextlib.closing(descriptors.Descriptor(fd, path)) as lock:
        if not lock.lock():
            raise FileExistsError(
                errno.EEXIST,
                "another backup to this destination is in progress; wait for it to finish, or "
                "choose another destination",
                str(path),
            )
        _clear(path)
        try:
            yield path
        except BaseException as error:
            if path.exists() and os.path.samestat(path.stat(), os.fstat(fd)):
                _clear(path)
                path.rmdir()
            else:  # The `with` block failed after it had renamed the directory to `target`.
                error.add_note(f"{target} may not survive a power cut; delete it and try again")
            raise


def _publish(directory: Path, target: Path, owner: os.stat_result) -> None:
    """Rename the finished backup `directory` to `target`, and give it to the queue's owner.

    The owner changes last. A backup that runs as root would otherwise write into a directory that
    another user controls, and that user could redirect the writes with symbolic links.
    """
    with contextlib.ExitStack() as stack:
        paths = filter(Path.exists, (directory / DIRECTORY, directory))
        opened = [stack.enter_context(descriptors.directory(path, os.O_NOFOLLOW)) for path in paths]
        directory.rename(target)
        for descriptor in opened:
            descriptors.inherit_owner(descriptor, owner)


def _is_leftover(path: Path) -> bool:
    """Return whether `path` is a directory of this user that contains only a partial backup."""
    found = path.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid():
        return False
    return all(
        name in FILES
        or SEGMENT_NAME.fullmatch(name)
        or INBOX_NAME.fullmatch(name)
        or (name == DIRECTORY and _is_leftover(path / name))
        for name in os.listdir(path)
    )


def _clear(path: Path) -> None:
    """Delete a partial backup's files from `path`, starting with `meta`. Keep any other file."""
    for name in FILES:
        (path / name).unlink(missing_ok=True)
    for file in list(path.iterdir()):
        if SEGMENT_NAME.fullmatch(file.name) or INBOX_NAME.fullmatch(file.name):
            file.unlink()
    if (path / DIRECTORY).is_dir():
        _clear(path / DIRECTORY)
        (path / DIRECTORY).rmdir()


def _sync(directory: Path) -> None:
    with descriptors.directory(directory) as descriptor:
        os.fsync(descriptor)
