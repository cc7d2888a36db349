"""Compute the results of `Queue.stats()` and `Queue.members()` without opening a handle.

Monitoring must not modify the queue. Opening a handle takes a member slot, and may create the
semaphore or a new control file. The semaphore or file would then belong to the user who runs the
monitoring. This module needs only read permission.

The values are not one atomic snapshot. The depth is the number of items put minus the number
resolved. The resolved items are counted first, so the depth may be too high but not too low.
"""

import contextlib
import os
import stat
import time
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

from mpqueue._model import layout, sizing, stats
from mpqueue._model.options import DURABILITIES
from mpqueue._util.queue_files import QUEUE_FILE_NAME
from mpqueue.reader.control import Control, is_kept, member_entries, ring_entry
from mpqueue.reader.delays import read_delays
from mpqueue.reader.inspect import Inspection
from mpqueue.reader.segment import allocated_bytes, list_segments

# A flag in the size field of a segment's entry in the control file. It denotes a corrupt segment,
# which is never reused.
_CORRUPT = 1
_KEPT_MAX = 64

_SUMMED = ("full", "waits", "lock_waits", "flushes", "flush_ns", "dropped_items", "duplicate_items")
# The fields of `stats.Member`, in order, under the names that they have in the control file.
_MEMBER_FIELDS = [stats.NATIVE_NAMES.get(name, name) for name in stats.Member.__annotations__]


class SegmentState(NamedTuple):
    """The generation, size in bytes and state of a segment file.

    `state` is one of:

    - "resolved": all its items are resolved, but it is retained (`retain`) or not reclaimed yet.
    - "held": the consumer has moved past it, but it remains because it still has unresolved items.
    - "reserved": the consumer has read items from it that may still be in flight.
    - "ready": its items are waiting for delivery.
    - "written": producers are appending to it.
    - "prepared": it is preallocated for future puts.
    - "kept": it was reclaimed, and its file is kept for reuse.
    - "corrupt": it contains corrupt data and will not be reused.
    """

    generation: int
    bytes: int
    state: str


def read_stats(view: Inspection) -> stats.Stats | None:
    """Return the queue's `Stats`, or None if the control file must be rebuilt first.

    The control file must be rebuilt if it is missing or corrupt, or if the queue has not been
    opened since a reboot or since it was copied.
    """
    control = view.source.control
    if control is None:
        return None
    values, tail, consumer = control.values, control.tail, control.consumer
    depth = control.depth
    backlog = max(0, tail["bytes"] - control.totals["resolved_bytes"])
    member_stats = _member_stats(view, control)
    # Values that the consumer maintains, such as reserved_items, are stale once it has died. Treat
    # them as zero in that case.
    attached = member_stats["consumer_attached"]
    gauges = values if attached else dict.fromkeys(values, 0)
    now = time.time_ns()
    delayed, ready_since = read_delays(view.source, control, attached, now) if depth else (0, 0)
    delayed = min(depth, delayed)
    floor = consumer["first_held"] or _skip_unused(control, consumer["window_start"])
    live, kept = _files(control)
    capacity = sizing.segment_capacity(values["segment_size"], values["max_segments"])
    free_on_disk = sizing.free_on_disk(
        view.path, values["segment_size"], allocated_free_bytes(control), len(kept), not depth
    )
    numbers: dict[str, Any] = {
        **control.totals,
        **values,  # The header's `torn_items` overrides the one in `control.totals`.
        # Take this option from the meta file, which has a checksum. The control file's copy has
        # none.
        "durability": DURABILITIES.index(view.options["durability"]),
        "enqueued_items": tail["items"],
        "enqueued_bytes": tail["bytes"],
        "depth": depth,
        "backlog_bytes": backlog,
        "delayed_items": delayed,
        "ready_items": max(0, depth - gauges["reserved_items"] - delayed),
        "unsynced_items": min(depth, max(0, tail["items"] - values["durable_items"])),
        "unsynced_bytes": min(backlog, max(0, tail["bytes"] - values["durable_bytes"])),
        "floor": floor,
        "next_seq": tail["next_seq"],
        "floor_lag_items": max(0, tail["next_seq"] - floor),
        "oldest_age_ns": now - ready_since if ready_since else 0,
        "segments": len(live) + values["held_segments"],
        "kept_segments": len(kept),
        "capacity_bytes": min(values["max_bytes"] or capacity, capacity),
        "free_bytes": min(free_on_disk, *free_bytes_by_limit(control, backlog, depth).values()),
        "disk_bytes": _disk_bytes(view.path),
        "read_seq": max(consumer["window_start"], gauges["read_seq"]),
        "reserved_items": gauges["reserved_items"],
        "reserved_bytes": gauges["reserved_bytes"],
        **member_stats,
        **_keys(control, view.options["key_window"]),
    }
    return stats.from_native(numbers)


def read_floor(view: Inspection) -> int:
    """Return `Stats.floor`, the lowest unresolved sequence number.

    This scans the frames below the ack window, and returns the start of the window if all of them
    are resolved.
    """
    start = view.acks.window_start
    below = takewhile(lambda frame: 0 <= frame.seq < start, view.scan())
    held = (frame.seq for frame in below if not view.acks.resolved(frame.seq, frame.state))
    return next(held, _skip_unused(view.source.control, start))


def _skip_unused(control: Control | None, seq: int) -> int:
    """Return `seq` or, if the control file's last rebuild skipped it, the next number in use."""
    if control is None or seq < control.values["epoch_previous_seq"]:
        return seq
    return max(seq, int(control.values["epoch_first_seq"]))


def free_capacity(control: Control, depth: int) -> int:
    """Return how many more items fit under `capacity`, which must be set."""
    values = control.values
    exempt = min(depth, values["exempt_items"]) if values["consumer"] else 0
    return max(0, int(values["capacity"] + exempt - depth))


def free_bytes_by_limit(control: Control, backlog: int, depth: int) -> dict[str, int]:
    """Return how many more bytes each limit allows, by option name, regardless of disk space.

    `backlog` and `depth` are the size in bytes and the number of the unresolved items.

    The result always has `max_segments`, and has `capacity` and `max_bytes` if they are set. The
    number of items that `capacity` allows is converted to bytes with an estimated frame size.
    """
    values = control.values
    # Estimate the frame size from the backlog. For an empty queue, use the lifetime average, so
    # that the free space does not change abruptly when the queue drains.
    average = sizing.expected_frame(backlog, depth, control.tail["bytes"], control.tail["items"])
    free = {}
    if values["capacity"]:
        free["capacity"] = free_capacity(control, depth) * average
    if values["max_bytes"]:
        free["max_bytes"] = max(0, values["max_bytes"] - backlog)
    return {**free, "max_segments": _free_in_segments(control, average)}


def allocated_free_bytes(control: Control) -> int:
    """Return the unused bytes in the segment being written and in the preallocated next one."""
    tail, offset = layout.position_parts(control.tail["position"])
    used = {tail: offset, tail + 1: layout.SEGMENT_FIRST}
    return sum(
        max(0, (size & ~_CORRUPT) - used[generation])
        for generation, size in _ring(control, range(tail, tail + 2), layout.RING_PREPARED)
        if used[generation] >= layout.SEGMENT_FIRST
    )


def _free_in_segments(control: Control, average: int) -> int:
    values = control.values
    tail, offset = layout.position_parts(control.tail["position"])
    oldest = values["oldest_generation"]
    limit = min(values["max_segments"] + values["extra_segments"], layout.RING // 2)
    unused: int = limit - 1 - (tail + 1 - oldest) - values["held_segments"]
    if unused < 0 and values["spare_generation"] >= tail:
        # The queue ends in an extra segment beyond the producers' limit. Only the consumer may fill
        # that segment, with the items that it moves to the end of the queue.
        return 0
    free = 0
    if offset >= layout.SEGMENT_FIRST:
        for _, size in _ring(control, range(tail, tail + 1), layout.RING_PREPARED):
            free = max(0, (size & ~_CORRUPT) - offset)
    if unused <= 0:
        return free
    # Count the segments whose items are all resolved as free. The consumer deletes or reuses them
    # before producers need the space.
    unused += max(0, layout.position_parts(control.consumer["window_position"])[0] - oldest)
    unused = min(unused, values["max_segments"] - 1)
    per_segment: int = max(values["segment_size"] - layout.SEGMENT_FIRST, average)
    return free + unused * per_segment


def read_members(view: Inspection) -> list[stats.Member]:
    """Return the handles that are open or whose process died, like `Queue.members()`.

    The list is empty if the queue awaits recovery, for example after a reboot.
    """
    members = []
    for entry in member_entries(view.source.control):
        if entry["role"]:
            entry.update(
                command=entry["command"].partition(b"\0")[0].decode("utf-8", "replace"),
                consumer=entry["role"],
                alive=view.source.liveness.alive(entry["incarnation"]),
                weak=bool(entry["weak"]),
                unsynced_bytes=max(0, entry["enqueued_bytes"] - entry["flushed_bytes"]),
            )
            members.append(stats.member([entry[name] for name in _MEMBER_FIELDS]))
    return members


def read_segments(view: Inspection) -> list[SegmentState]:
    """Return the segments in use, oldest first, followed by those that are kept for reuse.

    The list is empty if the queue awaits recovery, for example after a reboot.
    """
    control = view.source.control
    if control is None:
        return []
    tail = layout.position_parts(control.tail["position"])[0]
    window = layout.position_parts(control.consumer["window_position"])[0]
    read = layout.position_parts(control.values["read_position"])[0]
    in_flight = control.values["read_seq"] > control.consumer["window_start"]

    def state(generation: int, size: int) -> str:
        if size & _CORRUPT:
            return "corrupt"
        if generation >= tail:
            return "written" if generation == tail else "prepared"
        if generation < window:
            return "resolved"
        return "reserved" if in_flight and generation <= read else "ready"

    live, kept = _files(control)
    return [
        *(SegmentState(number, size, "held") for number, size in read_detached(view)),
        *(SegmentState(number, size & ~_CORRUPT, state(number, size)) for number, size in live),
        *(SegmentState(number, size & ~_CORRUPT, "kept") for number, size in kept),
    ]


def _member_stats(view: Inspection, control: Control) -> dict[str, Any]:
    """Return the statistics that describe the handles of the queue.

    These are counters summed over current and past handles, the number of handles, whether a
    consumer is attached, and the PIDs of the consumer and of a producer that blocks it.
    """
    entries = list(member_entries(control))
    before = [
        layout.MEMBER.unpack(control.raw, layout.CONTROL.offset(name))
        for name in ("retired", "shared")
    ]
    counted = [*before, *entries]
    alive = view.source.liveness.alive
    present = [entry for entry in entries if entry["role"] and alive(entry["incarnation"])]
    pids = {entry["incarnation"]: entry["pid"] for entry in entries}
    holder = control.values["consumer"]
    attached = bool(holder) and alive(holder)
    histograms = (entry["flush_histogram"] for entry in counted)
    return {
        **{name: sum(entry[name] for entry in counted) for name in _SUMMED},
        "lock_wait_max_ns": max(entry["lock_wait_max_ns"] for entry in counted),
        "flush_histogram": tuple(map(sum, zip(*histograms, strict=True))),
        "members": len(entries),
        "members_alive": len(present),
        "weak": any(entry["weak"] for entry in present),
        "consumer_attached": attached,
        "consumer_pid": pids.get(holder, 0) if attached else 0,
        "blocked_on_claim_pid": pids.get(control.values["blocked_on_claim"], 0) if attached else 0,
    }


def _keys(control: Control, window: int | None) -> dict[str, int]:
    """Return the numbers of stored and corrupt deduplication keys. `window` is `key_window`."""
    if not window:
        return {"keys_remembered": 0, "keys_corrupt": 0}
    values = control.values
    offset = layout.keys_offset(values["attempts_offset"], values["window_items"])
    keys = layout.DEDUP_RING.unpack(control.raw, offset)
    return {"keys_remembered": min(keys["count"], window), "keys_corrupt": keys["corrupt"]}


def _disk_bytes(path: Path) -> int:
    """Return the total size of the queue's files, including partly preallocated segments.

    The `forward`, `progress`, `logd`, `listener`, `inbox-*` and `relay-*` files, the `dead` and
    `corrupt` directories and the freed ranges of segments are not counted.
    """
    total = 0
    with os.scandir(path) as entries:
        for entry in entries:
            preparing = entry.name.startswith("preparing-")
            is_state = entry.name.startswith(
                ("forward", "progress", "logd", "listener", "inbox-", "relay-")
            )
            if is_state or not QUEUE_FILE_NAME.fullmatch(entry.name):
                continue
            with contextlib.suppress(FileNotFoundError):
                found = entry.stat(follow_symlinks=False)
                if stat.S_ISREG(found.st_mode) and not (preparing and found.st_nlink > 1):
                    segment = entry.name.startswith("segment-")
                    total += allocated_bytes(found) if segment else found.st_size
    return total


# Pairs of generation and file size. The lowest bit of the size is the _CORRUPT flag.
Files = list[tuple[int, int]]


def _files(control: Control) -> tuple[Files, Files]:
    """Return the segments in use, and the reclaimed ones that are kept for reuse.

    The first list includes the preallocated next segment. It omits old segments that remain only
    because of slow, delayed or failing items.
    """
    oldest = int(control.values["oldest_generation"])
    live = range(oldest, layout.position_parts(control.tail["position"])[0] + 2)[: layout.RING]
    freed = range(max(0, oldest - _KEPT_MAX), oldest)
    return _ring(control, live, layout.RING_PREPARED), _ring(control, freed, layout.RING_KEPT)


def _ring(control: Control, generations: range, code: int) -> Files:
    """Return the generation and size of each segment in `generations` whose state is `code`.

    `code` is a `layout.RING_*` constant. The size of a corrupt segment has the bit _CORRUPT set.
    """
    entries = (ring_entry(control, generation, code) for generation in generations)
    return [(entry["generation"], entry["bytes"]) for entry in entries if entry]


def read_detached(view: Inspection) -> Iterator[tuple[int, int]]:
    """Yield the generation and size of each old segment that remains for its unresolved items."""
    control = view.source.control
    if control is None or not control.values["held_segments"]:
        return
    for generation, name in list_segments(view.path).items():
        if generation < control.values["oldest_generation"] and not is_kept(control, generation):
            with contextlib.suppress(FileNotFoundError):
                yield generation, allocated_bytes((view.path / name).stat())
