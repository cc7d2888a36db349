"""Derive the segment options from `max_bytes`, and reject limits that contradict each other.

The functions take options in their stored form, in which 0 means no limit. Values that are out of
range are left for the C extension to report.
"""

import contextlib
import os
from collections.abc import Mapping
from typing import Any

from mpqueue._model.layout import FRAME_ALIGN, FRAME_HEADER, PAGE, RING, SEGMENT_FIRST, frame_extent
from mpqueue._model.stats import Stats

SMALLEST_FRAME = frame_extent(0, 0)
_DEFAULT_MAX_ITEM = 64 << 20
_DEFAULT_SIZE = 16 << 20
# The lower limit on a segment size that is derived from max_bytes. Smaller segments would limit the
# size of a batch and save little disk space.
_SMALLEST_DERIVED_SIZE = 512 << 10
_SIZES = range(64 << 10, (1 << 30) + 1, 4096)
_COUNTS = range(4, RING // 2 + 1)

# The segments are sized to hold this multiple of max_bytes. A frame never spans segments, so
# unfavorable item sizes leave more than half of the space unused. Files are created on demand, so a
# generous max_segments takes no disk space by itself.
_SLACK = 3
# The number of segments to add to the computed count. The oldest and the newest segment are only
# partly used, and producers must leave one segment free for the items that the consumer moves.
_EXTRA_SEGMENTS = 3


def segment_capacity(segment_size: int, max_segments: int) -> int:
    """Return the number of frame bytes that producers can store in the segments."""
    return (max_segments - 1) * (segment_size - SEGMENT_FIRST)


def _segments_for(max_bytes: int, segment_size: int) -> int:
    return -(-_SLACK * max_bytes // (segment_size - SEGMENT_FIRST)) + _EXTRA_SEGMENTS


def _size_for(max_bytes: int, max_segments: int) -> int:
    """Return a segment size for `max_bytes`.

    The size starts as a power of two near half of `max_bytes`, within fixed bounds, and is doubled
    until `max_segments` segments are enough or the size reaches 1 GiB.
    """
    size = min(max(1 << max_bytes.bit_length() >> 2, _SMALLEST_DERIVED_SIZE), _DEFAULT_SIZE)
    while size < _SIZES[-1] and _segments_for(max_bytes, size) > max_segments:
        size *= 2
    return size


def for_creation(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a new queue.

    If `max_bytes` is set, a missing `segment_size` or `max_segments` is derived from it. Otherwise
    the options are returned unchanged.
    """
    options = dict(given)
    if max_bytes := options.get("max_bytes"):
        count = options.get("max_segments", _COUNTS[-1])
        size = options.setdefault("segment_size", _size_for(max_bytes, count))
        if size in _SIZES:
            options.setdefault("max_segments", min(_segments_for(max_bytes, size), count))
    return options


def for_change(changes: Mapping[str, Any], current: Mapping[str, Any]) -> dict[str, Any]:
    """Return requested option changes, adding a higher `max_segments` if `max_bytes` needs it.

    Raises:
        ValueError: The changes would make the limits contradict each other.
    """
    options = dict(changes)
    if options.get("max_bytes") and "max_segments" not in options:
        needed = min(_segments_for(options["max_bytes"], current["segment_size"]), _COUNTS[-1])
        if needed > current["max_segments"]:
            options["max_segments"] = needed
    # Check only the limits that change, so that an existing conflict does not block other changes.
    for other, check_pair in _CHECKS.items():
        if "max_bytes" in options or other in options:
            check_pair({**current, **options})
    return options


def check(options: Mapping[str, Any]) -> None:
    """Raise ValueError if `max_bytes` is too small for `max_item` or too large for the segments."""
    for check_pair in _CHECKS.values():
        check_pair(options)


def _check_max_item(options: Mapping[str, Any]) -> None:
    """Raise ValueError if an item of `max_item` bytes would exceed `max_bytes`.

    The default `max_item` is exempt, so that `max_bytes` alone can size a queue.
    """
    max_bytes, max_item = options.get("max_bytes", 0), options.get("max_item", _DEFAULT_MAX_ITEM)
    needed = frame_extent(0, max_item)
    if max_item != _DEFAULT_MAX_ITEM and SMALLEST_FRAME <= max_bytes < needed:
        largest = max_bytes // FRAME_ALIGN * FRAME_ALIGN - FRAME_HEADER
        raise ValueError(
            f"max_item is {max_item}, but max_bytes={max_bytes} cannot hold such an item; "
            f"set max_item to at most {largest}, or max_bytes to at least {needed}"
        )


def _check_segments(options: Mapping[str, Any]) -> None:
    """Raise ValueError if the segments cannot hold `max_bytes`.

    Nothing is checked if `segment_size` or `max_segments` is missing or out of range.
    """
    max_bytes = options.get("max_bytes", 0)
    size, count = options.get("segment_size", 0), options.get("max_segments", 0)
    if size not in _SIZES or count not in _COUNTS or max_bytes <= segment_capacity(size, count):
        return
    remedy = "lower max_bytes"
    if max_bytes <= segment_capacity(size, _COUNTS[-1]):
        remedy += f", or set max_segments to {min(_segments_for(max_bytes, size), _COUNTS[-1])}"
    elif size < _SIZES[-1]:
        remedy += ", or create a queue with a larger segment_size"
    raise ValueError(
        f"max_bytes is {max_bytes}, but max_segments={count} and segment_size={size} hold only "
        f"{segment_capacity(size, count)} bytes; {remedy}"
    )


_CHECKS = {
    "max_segments": _check_segments,
    "max_item": _check_max_item,
}


def smallest_segment(segment_size: int, empty: bool) -> int:
    """Return the size of the smallest segment that a put creates on a nearly full disk.

    `empty` says whether the queue has no items. The rule is the same as in `put.c`.
    """
    return 32 << 10 if empty else min(512 << 10, segment_size // 2 // PAGE * PAGE)


def free_on_disk(
    path: str | os.PathLike[str], segment_size: int, allocated: int, kept: int, empty: bool
) -> int:
    """Return the frame bytes that a queue can store until no further segment fits on the disk.

    Args:
        path: The queue directory. If it cannot be examined, the disk is assumed to be unlimited.
        segment_size: The size of a segment file in bytes.
        allocated: The unused bytes in the segment being written and in the preallocated next one.
        kept: The number of empty segments that are kept for reuse.
        empty: Whether the queue has no items.
    """
    with contextlib.suppress(OSError):
        disk = os.statvfs(path)
        if disk.f_blocks:
            segments, rest = divmod(disk.f_bavail * disk.f_frsize, segment_size)
            if rest >= smallest_segment(segment_size, empty):
                allocated += rest - SEGMENT_FIRST
            return allocated + (kept + segments) * (segment_size - SEGMENT_FIRST)
    return 1 << 62


def is_full(free_bytes: int, backlog_bytes: int, depth: int) -> bool:
    """Return whether `free_bytes` is less than the average frame size of the unacked items."""
    return free_bytes < average_frame(backlog_bytes, depth)


def fraction_used(stats: Stats) -> float:
    """Return how full the queue is, from 0 to 1, relative to the limit that it will reach first."""
    return stats.backlog_bytes / max(1, stats.backlog_bytes + stats.free_bytes)


def expected_frame(backlog_bytes: int, depth: int, total_bytes: int, total_items: int) -> int:
    """Return the average frame size of the backlog or, if there is none, of all items ever put."""
    return average_frame(*((backlog_bytes, depth) if depth else (total_bytes, total_items)))


def average_frame(total_bytes: int, frames: int) -> int:
    """Return `total_bytes` per frame, but at least 64. `frames` is a count, and may be 0."""
    return max(64, total_bytes // frames if frames else 0)
