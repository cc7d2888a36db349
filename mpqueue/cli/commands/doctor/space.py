"""Compute the disk space and the inodes that a queue needs in order to make progress."""

import math
import os
import stat
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from mpqueue._model import layout, sizing
from mpqueue._util import linux
from mpqueue._util.plural import count
from mpqueue.cli.support import output
from mpqueue.reader import Inspection
from mpqueue.reader.segment import SegmentFile, allocated_bytes, list_segments, open_segments

# Filesystems need some blocks for directories and for their own metadata.
_OVERHEAD = 32 << 10
# The size of the largest folio, a multi-page unit of the page cache. If a mapped file shares its
# blocks with a snapshot, writing one byte can need this much free disk space. native/shm/sigbus.c
# uses the same value.
LARGEST_FOLIO = 2 << 20


class Need(NamedTuple):
    """The numbers of bytes and inodes that must be free for an operation to succeed.

    A negative value means that the operation frees that amount.
    """

    size: int = 0
    inodes: int = 0

    def plus(self, other: Need) -> Need:
        """Return the sum of two needs."""
        return Need(self.size + other.size, self.inodes + other.inodes)


def amount(size: int) -> str:
    """Format a size that the user must free, adding filesystem overhead and rounding up."""
    size += _OVERHEAD
    step = (1 << max(10, min(30, (size.bit_length() - 1) // 10 * 10))) / 10
    return output.human_bytes(math.ceil(size / step) * step)


def shortage(path: Path, need: Need) -> str | None:
    """Return a message that says how much to free, or None if the disk has room for `need`."""
    disk = os.statvfs(path)
    free = disk.f_bavail * disk.f_frsize
    has, remedies = [], []
    if disk.f_blocks and free < need.size:
        has.append(f"{output.human_bytes(free)} free")
        remedies.append(f"free at least {amount(need.size - free)}")
    if disk.f_files and disk.f_favail < need.inodes:
        has.append(count(disk.f_favail, "free inode"))
        remedies.append(f"delete at least {count(need.inodes - disk.f_favail, 'file')}")
    return f"the disk has {' and '.join(has)}; {' and '.join(remedies)}" if has else None


def for_segment(segment_size: int, frame_bytes: int, empty: bool) -> Need:
    """Return the disk space for the smallest new segment that can hold `frame_bytes`.

    `empty` is true if the queue has no items, which allows a smaller segment. Two inodes are
    counted, because the file has two names while it is created, and tmpfs counts each name as an
    inode.
    """
    fitting = layout.page_aligned(layout.SEGMENT_FIRST + frame_bytes)
    return Need(max(fitting, sizing.smallest_segment(segment_size, empty)), 2)


def for_opening(view: Inspection) -> Need:
    """Return the free space that recovery needs to replace missing control and cursor files.

    The calculation follows the steps in `native/recovery/write_files.c`.
    """
    key_window = view.options["key_window"] or 0
    need = _for_files(view, view.path, key_window)
    # Recovery deletes unused segments, so subtract their size from the space needed. Finding them
    # requires a full scan, so do this only if the disk would otherwise be too full.
    if shortage(view.path, need) and not any(member.alive for member in view.members):
        for generation in _unused_segments(view):
            file = (view.path / layout.segment_name(generation)).stat()
            if file.st_nlink == 1:
                need = need.plus(Need(-file.st_blocks * 512, -1))
    # If only the control file is missing, recovery rewrites the file `keys` before it deletes any
    # segment. The space for that file must therefore be free from the start.
    if view.control is None and all((view.path / name).exists() for name in ("keys", "cursor")):
        keys = layout.page_aligned(layout.keys_bytes(key_window))
        return Need(max(need.size, keys), max(need.inodes, 1))
    return need


def for_lower_layer(view: Inspection) -> Need:
    """Return the space that overlayfs needs to copy the queue's files out of a read-only layer."""
    if linux.filesystem(view.path) != "overlay":
        return Need()
    files = _files(view)
    if not shortage(view.path, Need(sum(files.values()) + _OVERHEAD, len(files))):
        return Need()
    lower = [size for path, size in files.items() if linux.is_in_lower_layer(path)]
    return Need(sum(lower), len(lower))


def for_holes(view: Inspection) -> Need:
    """Return the space that recovery needs to allocate the missing blocks of sparse files.

    A queue's files can become sparse when they are copied, for example with `cp`.
    """
    if view.source.control is not None:
        return Need()
    if not (holes := sum(hole_bytes(view, generation) for generation in list_segments(view.path))):
        return Need()
    # If the segments were copied as sparse files, these three files are probably sparse too.
    for name in "control", "cursor", "keys":
        with suppress(FileNotFoundError):
            file = (view.path / name).stat()
            holes += file.st_size - allocated_bytes(file)
    return Need(holes)


def hole_bytes(view: Inspection, generation: int) -> int:
    """Return how many bytes of a segment file a put could write although they have no disk blocks.

    `generation` is the number in the file's name. Return 0 for a trimmed file, in which the
    consumer has freed the blocks of finished items on purpose. Such a file receives no more puts.
    """
    try:
        file = (view.path / layout.segment_name(generation)).stat()
        if not (missing := file.st_size - allocated_bytes(file)):
            return 0
        with closing(SegmentFile(view.path, generation, view.source.meta)) as segment:
            return missing if segment.roll is None or not segment.roll.trimmed_bytes else 0
    except FileNotFoundError:
        return 0


def shared_bytes(view: Inspection) -> int:
    """Return how many bytes the queue's files share with snapshots or reflink copies."""
    return sum(map(linux.shared_bytes, _files(view)))


def _files(view: Inspection) -> dict[Path, int]:
    """Return the paths and sizes of the files that a consumer writes to."""
    sizes = {}
    for name in "meta", "control", "cursor", "keys", *list_segments(view.path).values():
        with suppress(FileNotFoundError):  # The consumer may have reclaimed the segment.
            if stat.S_ISREG((file := (view.path / name).lstat()).st_mode):
                sizes[view.path / name] = file.st_size
    return sizes


def for_dead_letter(view: Inspection, frame_bytes: int, backlog_bytes: int) -> Need:
    """Return the free space needed to store one dead letter.

    This covers a new segment and any files of the dead-letter queue that do not exist yet. It also
    covers the space that must stay free so that `mpqueue dead retry` can redrive the dead letters.
    `backlog_bytes` is the size of the existing dead letters.
    """
    path = view.path / "dead"
    need = _for_files(view, path, 0).plus(Need(_OVERHEAD, not path.exists()))
    if not (path / "meta").exists():
        need = need.plus(Need((view.path / "meta").stat().st_size, 1))
    # Assume the smallest segment that fits the dead letter, as for a put into an empty queue.
    segment_size = view.options["segment_size"]
    segment = for_segment(segment_size, frame_bytes, empty=True)
    redrive = max(segment.size, min(layout.SEGMENT_FIRST + backlog_bytes, segment_size))
    return need.plus(segment).plus(Need(redrive))


def _for_files(view: Inspection, path: Path, key_window: int) -> Need:
    window = view.meta.window_items
    sizes = {
        "control": layout.control_bytes(view.options["max_members"], window, key_window),
        "cursor": 2 * layout.cursor_slot_bytes(window),
    }
    need = Need()
    for name, size in sizes.items():
        try:
            file = (path / name).stat()
        except FileNotFoundError:
            need = need.plus(Need(size, 1))
        else:
            need = need.plus(Need(max(0, size - file.st_size)))
    return need


def _unused_segments(view: Inspection) -> list[int]:
    """Return the generations of the segments that hold no unresolved item and can be deleted.

    Recovery deletes these segments before it recreates a missing control or cursor file.
    """
    acks = view.acks
    needed = {
        frame.generation for frame in view.scan() if not acks.resolved(frame.seq, frame.state)
    }
    first, _ = layout.position_parts(acks.window_position)

    unused = [generation for generation in list_segments(view.path) if generation not in needed]
    if not needed:
        return unused
    # A segment after the last unresolved item can be deleted only if no producer has used it.
    start = max(first, max(needed))
    later = open_segments(view.path, [number for number in unused if number >= start], view.meta)
    preallocated = [segment.generation for segment in later if segment.roll is None]
    return [number for number in unused if number < first] + preallocated
