"""Restore a missing or corrupt `meta` file from the copy (snapshot) in every segment's header.

Segments are the files that hold the items. A snapshot holds the queue's identity, hash seed, codec
and options as they were when the segment was created, or at a later rotation of the encryption key.
After `meta` is restored, an ordinary repair rebuilds the rest from the segments.
"""

import contextlib
import errno
import os
import secrets
import stat
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mpqueue._model import layout
from mpqueue._native import xxh64
from mpqueue._util import descriptors, linux, log
from mpqueue._util.queue_files import has_queue, open_file, read_file
from mpqueue.exceptions import FormatError, NoSpace, NotAQueue, QueueInUse
from mpqueue.reader.control import has_weak_member, read_control
from mpqueue.reader.files import (
    Meta,
    UnsupportedVersion,
    check_version,
    parse_meta,
    read_cursor,
    read_meta,
)
from mpqueue.reader.segment import list_segments, read_roll

# A restored `meta` skips this many sequence numbers, because more may have been issued after the
# segment's copy of `meta` was made. The margin is far more than one segment can hold, so no
# sequence number is issued twice.
_SEQ_MARGIN = 1 << 32
_META_BYTES = 2 * layout.PAGE


def restore_meta(directory: Path, *, dry_run: bool) -> None:
    """Restore `meta` durably if it is missing or corrupt and a segment's header has a copy.

    The restored queue is unsealed, and a warning is logged. On a full disk, the file `control` is
    truncated to free space, so a repair must follow. A queue that is being destroyed is left
    unchanged.

    Raises:
        FormatError: `meta` has to be restored but `dry_run` is true, or a file has a newer
            format version.
        NoSpace: The disk has no space for the file.
        NotAQueue: `meta` and all segments are missing, but other files of a queue remain.
        QueueInUse: A process still has the queue open.
    """
    if not directory.is_dir() or _meta_is_intact(directory):
        return
    directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    with contextlib.closing(descriptors.Descriptor(directory_fd, directory)) as lock:
        # Serialize concurrent repairs. The queue's usual locks are on `meta`, which may not exist.
        lock.lock(wait=True)
        # Check `meta` again, because another repair may have restored it. A queue that is being
        # destroyed also lacks `meta`, but must not be restored.
        if _meta_is_intact(directory) or (directory / "destroyed").exists():
            return
        segments = [directory / name for name in list_segments(directory).values()]
        snapshots = ((path, values) for path in reversed(segments) for values in _snapshots(path))
        found = next(snapshots, None)
        if not segments and (directory / "control").exists() and not has_queue(directory):
            raise NotAQueue(
                f"{directory}: the file `meta` is missing, and there is no segment from which to "
                "restore it; restore a backup, or move the directory away to start with no items"
            )
        if found is None:
            return
        source, values = found
        check_version(source, values["version"])
        _refuse_newer_files(directory, parse_meta(values))
        if dry_run:
            raise FormatError(
                f"{directory}: the file `meta` is missing or corrupt, so a dry run cannot count "
                f"the items; run `mpqueue repair` to restore it from {source.name}"
            )
        if has_weak_member(directory) or any(map(_has_writer, (directory / "control", *segments))):
            raise QueueInUse(
                errno.EAGAIN,
                f"{directory}: cannot restore `meta` while a process has the queue open; "
                "stop all producers and the consumer first",
            )
        try:
            _write_meta(directory, values, source.stat())
        except NoSpace:
            _shorten_control(directory)
            _write_meta(directory, values, source.stat())
        os.fsync(directory_fd)
    log.warn(
        "%s: restored the file `meta` from %s. Any seal was removed, and options that "
        "were changed after that segment was created may have their earlier values; check them "
        "with `mpqueue stats --all`",
        directory,
        source.name,
    )


def warn_of_unknown_losses(directory: Path) -> bool:
    """Log a warning and return True if a repair cannot tell whether old segments were lost.

    A segment file can be missing because it was reclaimed after its items were acked, or because it
    was lost. Only the files `cursor` and `control` distinguish the two cases. Call this function
    before the repair rebuilds those files.
    """
    try:
        meta, _ = read_meta(directory)
        if read_cursor(directory, meta)[0] or 1 in list_segments(directory):
            return False
        if (control := read_control(directory, meta)) and control.current:
            return False
    except FormatError, NotAQueue, OSError:
        return False  # mpqueue.repair() reports these errors in its next step.
    log.warn(
        "%s: cannot determine whether the items before the oldest remaining segment were acked or "
        "lost, because neither `cursor` nor `control` is usable; if segment files may have been "
        "deleted, restore a backup or put those items again",
        directory,
    )
    return True


def _refuse_newer_files(directory: Path, meta: Meta) -> None:
    """Raise FormatError if a segment, `cursor` or `control` has a newer format version.

    `meta` is the queue's metadata, as read from the copy in a segment's header.
    """
    try:
        for generation in list_segments(directory):
            read_roll(directory, generation, meta)
        read_cursor(directory, meta)
        read_control(directory, meta)
    except UnsupportedVersion:
        raise
    except FormatError, OSError:
        pass  # The repair that follows corrects or reports every other problem.


def _checksum(data: bytes) -> bytes:
    return xxh64(data, 0).to_bytes(8, "little")


def pack_meta_slot(values: dict[str, Any]) -> bytes:
    """Encode the queue's metadata with a checksum. The file `meta` holds two such records."""
    slot = layout.META_SLOT.pack(values)[:-8]
    return slot + _checksum(slot)


def intact_meta_slots(directory: Path) -> list[dict[str, Any]]:
    """Read both metadata records in the file `meta`, and return those with a valid checksum."""
    data = read_file(directory / "meta", _META_BYTES)
    slots = (data[: layout.PAGE], data[layout.PAGE :])
    return [layout.META_SLOT.unpack(slot) for slot in slots if slot[-8:] == _checksum(slot[:-8])]


def _meta_is_intact(directory: Path) -> bool:
    try:
        return bool(intact_meta_slots(directory))
    except FileNotFoundError:
        return False


def _snapshots(segment: Path) -> Iterator[dict[str, Any]]:
    """Yield the fields of each intact copy of `meta` that is stored in a segment file's header."""
    data = read_file(segment, layout.SEGMENT_FIRST)
    for header in (layout.SEGMENT_HEADER_A, layout.SEGMENT_HEADER_B):
        start = header + layout.META_SNAPSHOT_OFFSET
        end = start + layout.META_SNAPSHOT_BYTES
        if data[end : end + 8] == _checksum(data[start:end]):
            yield layout.META_SLOT.unpack(data[start:end].ljust(layout.PAGE, b"\0"))


def _has_writer(path: Path) -> bool:
    """Return whether any process has `path` open for writing or mapped for writing.

    The kernel grants a read lease only on a file without writers; see fcntl(2). On overlayfs, this
    test overlooks mappings. Raise PermissionError if the test is impossible because the file
    belongs to another user.
    """
    try:
        descriptor = open_file(path)
    except FileNotFoundError:
        return False
    try:
        linux.take_read_lease(descriptor)
    except BlockingIOError:
        return True
    except PermissionError as error:
        message = (
            "cannot check that the file is unused, because it belongs to another user; run the "
            "repair as root, or as a user who owns all of the queue's files"
        )
        raise PermissionError(error.errno, message, str(path)) from None
    finally:
        os.close(descriptor)
    return False


def _shorten_control(directory: Path) -> None:
    """Shorten the control file, if possible, by the disk space that a new `meta` file needs.

    This lets `meta` be restored on a full disk. It is safe because the repair that follows reads
    only the header of the control file, and then rebuilds the whole file. To make room for the new
    control file, the repair deletes unused segments. This function cannot free space in that way,
    because it is not yet known which segments are unused.
    """
    with contextlib.suppress(FileNotFoundError):
        control = (directory / "control").lstat()
        size = control.st_size - max(_META_BYTES, control.st_blksize)
        if stat.S_ISREG(control.st_mode) and control.st_nlink == 1 and size >= layout.CONTROL.size:
            os.truncate(directory / "control", size)


def _write_meta(directory: Path, values: dict[str, Any], segment: os.stat_result) -> None:
    """Write a new `meta` file from `values`, the fields of the copy in a segment's header.

    The file gets the owner and mode of `segment`, which is that segment's stat() result.

    The stored upper bound on the sequence numbers in use is increased by _SEQ_MARGIN, so that none
    is issued twice. The queue is unsealed, because a seal recorded in `values` may have been undone
    since. An existing `meta` is kept under another name. Raise NoSpace if the disk is full.
    """
    high_water = values["seq_high_water"] + _SEQ_MARGIN
    slot = pack_meta_slot({**values, "seq_high_water": high_water, "sealed": 0})
    temporary = directory / f"making-{secrets.token_hex(8)}"
    try:
        with open(temporary, "xb") as file:
            os.fchmod(file.fileno(), segment.st_mode & 0o777)
            descriptors.inherit_owner(file.fileno(), segment)
            file.write(2 * slot)
            file.flush()
            os.fsync(file.fileno())
        # Keep the corrupt `meta` under another name, because a repair never discards data.
        with contextlib.suppress(FileNotFoundError):
            (directory / "meta").rename(directory / f".meta-corrupt-{time.time_ns()}")
        temporary.rename(directory / "meta")
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        raise NoSpace(
            error.errno,
            f"{directory}: cannot restore the file `meta` without {_META_BYTES} more bytes of free "
            f"space: {error.strerror}; no item was lost, so free space on the disk and try again",
        ) from None
    finally:
        temporary.unlink(missing_ok=True)
