"""Find the conditions under which puts are refused or items cannot be delivered.

Each check is a generator that yields messages, and yields nothing if it finds no problem. A message
ends with the remedy.
"""

import contextlib
import errno
import math
import os
import resource
import shlex
import time
from collections.abc import Iterator, Mapping
from itertools import takewhile
from pathlib import Path
from typing import Any

from mpqueue._model import layout, sizing
from mpqueue._model.stats import Stats
from mpqueue._util import descriptors, linux
from mpqueue._util.plural import count
from mpqueue.cli.commands.doctor import space
from mpqueue.cli.support import output
from mpqueue.reader import Counts, Inspection, inspect
from mpqueue.reader.control import Member
from mpqueue.reader.segment import list_segments, open_segments
from mpqueue.reader.stats import (
    allocated_free_bytes,
    free_bytes_by_limit,
    free_capacity,
    read_detached,
    read_stats,
)

_STALL_S = 2.0  # A process is reported as stalled if it blocks others for this many seconds.
# Delivery pauses while an item is retried alone, and the control file says when that pause ends. If
# the end is at least this many seconds away, `doctor` treats the pause as unlimited and does not
# advise waiting. `mpqueue forward` causes such unlimited pauses.
_FOREVER_S = 1e9
_SEGMENTS_MAX = layout.RING // 2

# The ways in which one process can block the others. Each key is the field of the control file that
# identifies the blocking process. Each value is a pair: a field that changes when the process makes
# progress, and the message to show if that field stays the same.
_HOLDERS = {
    "owner": ("tail_select", "holds the header lock, which blocks all puts"),
    "flush_owner": ("flush_done", "has not finished a flush, which blocks durable puts"),
    "blocked_on_claim": ("read_seq", "has not finished a put, which blocks delivery"),
}


def command(view: Inspection, subcommand: str, *words: str) -> str:
    """Format a command that the user can paste into a shell."""
    return f"`{shlex.join(['mpqueue', subcommand, str(view.path), *words])}`"


def find(view: Inspection, counts: Counts, now: Stats | None) -> Iterator[str]:
    """Yield the messages of every check.

    `now` holds the live statistics, or None if the queue awaits recovery. In that case, the checks
    for paused delivery and for stopped or stalled processes are skipped.
    """
    yield from limits(view, counts, now)
    yield from _disk(view, counts, now)
    yield from _file_size_limits(view)
    yield from permissions(view)
    if now is not None:
        yield from _consumer(view, now)
        yield from _isolation(view, now)
        yield from _strict_order(view, now)
        yield from _stalled_processes(view)


def limits(view: Inspection, counts: Counts, now: Stats | None) -> Iterator[str]:
    """Yield a message with a remedy if `capacity`, `max_bytes` or `max_segments` blocks puts."""
    options, control = view.options, view.source.control
    refused = False
    if now is not None and control is not None:
        depth, backlog = now.depth, now.backlog_bytes
        free = free_bytes_by_limit(control, backlog, depth)
        # The field space_waiting is set when a put finds no space, and cleared when space is freed.
        refused = bool(control.values["space_waiting"] and depth)
    else:
        depth, backlog = counts.depth, counts.backlog_bytes
        free = _free_after_recovery(view, depth, backlog)
    reached = [name for name, left in free.items() if sizing.is_full(left, backlog, depth)]
    if reached:
        text = f"puts are refused because the queue has reached {' and '.join(reached)}"
    elif refused and control is not None:
        # The size of the refused put is unknown, so it may exceed more than one limit. Suggest
        # raising the limit that leaves the least space. If that space is 1 MiB, for example, also
        # suggest raising any other limit that leaves at most 4 MiB.
        reached = [name for name, left in free.items() if left <= 4 * min(free.values())]
        left = output.human_bytes(min(free.values()))
        if free.get("capacity") == min(free.values()):
            left = f"capacity of {count(free_capacity(control, depth), 'item')}"
            # `capacity` is the tightest limit, but the refused put may have been one large item.
            # Take whichever of `max_bytes` and `max_segments` leaves fewer bytes, and suggest
            # raising that limit too if an item of `max_item` bytes might not fit under it.
            in_bytes = min(free.keys() - {"capacity"}, key=free.__getitem__)
            if in_bytes not in reached and free[in_bytes] <= options["max_item"]:
                reached.append(in_bytes)
        text = f"a put was refused because it did not fit in the remaining {left}"
    else:
        return
    segments = _segments_used(view)
    used = {"capacity": depth, "max_bytes": backlog, "max_segments": segments}
    changes = {name: 2 * max(options[name], used[name]) for name in reached}
    if "capacity" in changes and options["max_bytes"]:
        needed = changes["capacity"] * sizing.SMALLEST_FRAME
        if needed > changes.get("max_bytes", options["max_bytes"]):
            changes["max_bytes"] = max(needed, 2 * options["max_bytes"])
    if "max_segments" in reached and (detached := describe_detached(view)):
        text += f"; {detached}"
    text += f"; {_ways_to_free_space(now)}"
    if assignments := valid_assignments(changes, options):
        text += f", or run {command(view, 'set', *assignments)}"
    yield text


def _ways_to_free_space(now: Stats | None) -> str:
    if now is None:
        return "start a consumer"
    ways = []
    if now.reserved_items:
        ways.append(f"settle the {count(now.reserved_items, 'item')} in flight")
    if now.ready_items:
        ways.append("consume the ready items")
    return " and ".join(ways) or "consume the delayed items when they are due"


def describe_detached(view: Inspection) -> str:
    """Return a message about the segment files that are kept for slow, delayed or retried items.

    The message is empty if there is no such file, or if the queue awaits recovery.
    """
    control, sizes = view.source.control, [size for _, size in read_detached(view)]
    if control is None or not sizes:
        return ""
    detached = len(sizes)
    tail, _ = layout.position_parts(control.tail["position"])
    in_use = count(tail + 1 - control.values["oldest_generation"] + detached, "segment")
    verb = "is" if detached == 1 else "are"
    return (
        f"{detached} of the {in_use} in use {verb} kept only for slow, delayed or retried items "
        f"({output.human_bytes(sum(sizes))} on disk)"
    )


def _segments_used(view: Inspection) -> int:
    """Estimate how many of the `max_segments` segments are in use.

    A file that is trimmed or smaller than `segment_size` counts as a fraction of a segment.
    Preallocated and fully resolved segments do not count, because a put reuses or deletes them.
    """
    whole: int = view.options["segment_size"]
    first, _ = layout.position_parts(view.acks.window_position)
    earlier = takewhile(lambda frame: frame.generation < first, view.scan())
    held = {frame.generation for frame in earlier if frame.unresolved(view.acks)}
    needed = (number for number in list_segments(view.path) if number >= first or number in held)
    segments = open_segments(view.path, needed, view.meta)
    total = sum(min(whole, each.roll.trimmed_bytes or each.size) for each in segments if each.roll)
    return math.ceil(total / whole)


def _free_after_recovery(view: Inspection, depth: int, backlog: int) -> dict[str, int]:
    """Estimate how many more bytes each of the queue's limits will allow after recovery.

    The keys are "max_segments" and, if those options are set, "capacity" and "max_bytes". Free
    space in the last segment is not counted, because recovery closes that segment.
    """
    options = view.options
    unused = options["max_segments"] - 1 - (_segments_used(view) if depth else 0)
    average = sizing.average_frame(backlog, depth)
    free = {"max_segments": unused * max(options["segment_size"], average)}
    if options["capacity"]:
        free["capacity"] = (options["capacity"] - depth) * average
    if options["max_bytes"]:
        free["max_bytes"] = options["max_bytes"] - backlog
    return free


def valid_assignments(changes: dict[str, int], options: Mapping[str, Any]) -> list[str]:
    """Format `changes` as NAME=VALUE arguments that `mpqueue set` would accept.

    `options` are the queue's current options. `max_segments` is capped at _SEGMENTS_MAX. If
    `mpqueue set` would reject the changes, they are tried again with `max_segments` set to
    _SEGMENTS_MAX.

    Return an empty list if no valid combination is found, or if `changes` includes `max_segments`
    and the current value is already _SEGMENTS_MAX.
    """
    if "max_segments" in changes:
        if options["max_segments"] == _SEGMENTS_MAX:
            return []
        changes["max_segments"] = min(changes["max_segments"], _SEGMENTS_MAX)
    current = {name: value or 0 for name, value in options.items()}
    for candidate in (changes, {**changes, "max_segments": _SEGMENTS_MAX}):
        with contextlib.suppress(ValueError):
            sizing.for_change(candidate, current)
            return [f"{name}={value}" for name, value in candidate.items()]
    return []


def _disk(view: Inspection, counts: Counts, now: Stats | None) -> Iterator[str]:
    if os.statvfs(view.path).f_flag & os.ST_RDONLY:
        yield "the filesystem is read-only, so puts and acks fail; mount it read-write"
        return
    if text := _files_need_space(view):
        yield text
        return
    segment_size, control = view.options["segment_size"], view.source.control
    # `now` and `control` are None if the queue needs recovery. The first put after recovery starts
    # a new segment, so free space in the current segment does not count.
    if now is None or control is None:
        frame = sizing.average_frame(counts.backlog_bytes, counts.depth)
        empty, refused, has_room = not counts.depth, 0, False
    else:
        totals = now.bytes_enqueued, now.items_enqueued
        frame = sizing.expected_frame(now.backlog_bytes, now.depth, *totals)
        empty, refused = not now.depth, control.values["refused_bytes"]
        has_room = (not refused and frame <= allocated_free_bytes(control)) or (
            now.kept_segments > 0 and max(refused, frame) <= segment_size
        )
    opening = space.for_opening(view)
    segment = space.for_segment(segment_size, max(frame, refused - layout.SEGMENT_FIRST), empty)
    if lack := space.shortage(view.path, opening):
        yield f"the queue cannot be used until its control or cursor file is replaced, but {lack}"
    elif lack := space.shortage(view.path, opening.plus(segment)):
        if has_room:
            return
        text = f"puts fail because they need a new segment of {output.human_bytes(segment.size)}"
        if detached := describe_detached(view):
            yield f"{text}; {detached}; {lack}, or {_ways_to_free_space(now)}"
        else:
            yield f"{text}, but {lack}"
    else:
        # The disk seems to have room, but a quota or another limit may apply, so try a real
        # allocation. Normally, test only the smallest segment size, because a put uses that size if
        # a full-size segment does not fit on the disk. If `ulimit -f` is below segment_size, a put
        # fails without trying a smaller size, so test the full size instead.
        limited = 0 <= resource.getrlimit(resource.RLIMIT_FSIZE)[0] < segment_size
        size = max(segment_size, segment.size) if limited else segment.size
        if opening.size >= 0 and (failure := try_allocation(view.path, size + opening.size)):
            yield f"puts fail when they need a new segment: {failure}"


def _files_need_space(view: Inspection) -> str | None:
    """Return a message if the disk is too full to write to the queue's existing files."""
    lower = space.for_lower_layer(view)
    if lower.inodes and (lack := space.shortage(view.path, lower)):
        return (
            f"the queue cannot be opened until {output.human_bytes(lower.size)} of its files are "
            f"copied from a read-only layer, such as a container image, but {lack}"
        )
    holes = space.for_holes(view)
    if not space.shortage(view.path, space.Need(max(holes.size, space.LARGEST_FOLIO))):
        return None
    shared = space.shared_bytes(view)
    if shared and space.shortage(view.path, space.Need(min(shared, space.LARGEST_FOLIO))):
        return describe_shared(view, shared)
    if space.shortage(view.path, holes):
        lack = space.shortage(view.path, holes.plus(space.Need(shared)))
        return f"the queue cannot be opened until its sparse segments are allocated, but {lack}"
    return None


def describe_shared(view: Inspection, shared: int) -> str:
    """Return a message that the disk may be too full to overwrite the queue's files.

    `shared` is the number of bytes that those files share with a snapshot or a reflink copy.
    """
    lack = space.shortage(view.path, space.for_holes(view).plus(space.Need(shared)))
    return (
        f"opening the queue, deliveries and acks can fail, because {output.human_bytes(shared)} of "
        "its files are shared with a snapshot or a reflink copy and need new space when they are "
        f"overwritten; {lack or 'keep that much space free'}"
    )


def try_allocation(path: Path, size: int) -> str | None:
    """Allocate and discard an unnamed file of `size` bytes in the directory `path`.

    This finds the limits that statvfs() does not show, such as quotas. Return the error and its
    remedy if a full disk, a quota, a file size limit or an immutable directory prevents the
    allocation. Return None on success and after any other error.
    """
    amount, user = space.amount(size), os.geteuid()
    try:
        with descriptors.directory(path) as directory, _as_owner(os.fstat(directory)):
            user = os.geteuid()
            with descriptors.closing(linux.unnamed_file(directory)) as file:
                os.posix_fallocate(file, 0, size)
    except OSError as error:
        remedies = {
            errno.ENOSPC: f"free at least {amount}",
            errno.EDQUOT: f"raise the disk quota of user {user}, or free at least {amount} of it",
            errno.EFBIG: "remove the file size limit with `ulimit -f unlimited`",
            errno.EPERM: "remove the directory's immutable attribute with `chattr -i`",
        }
        if remedy := remedies.get(error.errno or 0):
            return f"{error.strerror}; {remedy}"
    return None


@contextlib.contextmanager
def _as_owner(directory: os.stat_result) -> Iterator[None]:
    """If this process is root, act as the directory's owner, because root is exempt from quotas."""
    with contextlib.ExitStack() as restore:
        if os.geteuid() == 0 and directory.st_uid != 0:
            with contextlib.suppress(OSError):  # A container may forbid changing the user or group.
                group = os.getegid()
                os.setegid(directory.st_gid)
                restore.callback(os.setegid, group)
                os.seteuid(directory.st_uid)
                restore.callback(os.seteuid, 0)
        yield


def permissions(view: Inspection) -> Iterator[str]:
    """Yield a message with a remedy if the owner may not read or write the directory or a file.

    Only the first such path is reported. Paths that root owns are not checked.
    """
    names = ["meta", "control", "cursor", "keys", *list_segments(view.path).values()]
    for path, needed in [(view.path, 0o700), *((view.path / name, 0o600) for name in names)]:
        try:
            file = path.stat()
        except FileNotFoundError:
            continue
        # Skip the paths that root owns, because file permissions do not restrict root.
        if file.st_uid != 0 and file.st_mode & needed != needed:
            remedy = shlex.join(["chmod", "-R", "u+rwX", str(view.path)])
            mode = file.st_mode & 0o777
            yield f"{path} has mode {mode:o}, so its owner cannot use it; run `{remedy}`"
            return


def _file_size_limits(view: Inspection) -> Iterator[str]:
    """Report each attached process, except this one, whose RLIMIT_FSIZE is below segment_size."""
    needed = view.options["segment_size"]
    for pid, start_time in sorted({(m.pid, m.start_time) for m in view.members if m.alive}):
        if pid == os.getpid() or _state(pid, start_time) == "unknown":
            continue
        try:
            limit, _ = resource.prlimit(pid, resource.RLIMIT_FSIZE)
        except OSError:
            continue
        if 0 <= limit < needed:
            yield (
                f"process {pid} has a file size limit of {output.human_bytes(limit)}, so its puts "
                f"fail when they need a new segment; run `prlimit --pid {pid} --fsize=unlimited`"
            )


def _consumer(view: Inspection, now: Stats) -> Iterator[str]:
    for member in view.members:
        stopped = member.alive and _state(member.pid, member.start_time) in ("T", "t")
        if stopped and member.role == "consumer" and member.pid == now.consumer_pid:
            pid = member.pid
            yield f"the consumer, process {pid}, is stopped; resume it with `kill -CONT {pid}`"


def _isolation(view: Inspection, now: Stats) -> Iterator[str]:
    """Report a consumer that has paused delivery in order to retry one item alone."""
    control = view.source.control
    # Count delayed items too, because the item that must be retried alone may be one of them.
    waiting = now.ready_items + now.delayed_items
    if control is None or not (now.consumer_pid and waiting and now.reserved_items):
        return
    if (left := control.values["isolated_until_ns"] / 1e9 - time.monotonic()) > 0:
        remedy = f"settle the {count(now.reserved_items, 'item')} in flight"
        yield (
            "delivery is paused because several items failed together, and one that reached "
            f"max_attempts must be retried alone; {remedy}"
            + (f", or wait {math.ceil(left)} s" if left < _FOREVER_S else "")
        )


def _strict_order(view: Inspection, now: Stats) -> Iterator[str]:
    """Report a failing item that blocks later items because all retry delays are 0."""
    if any(view.options["backoff"]) or not (now.consumer_pid and now.items_redelivered):
        return
    latest, deadline = now, time.monotonic() + _STALL_S
    while time.monotonic() < deadline:
        time.sleep(0.02)
        with inspect(view.path) as later:
            latest = read_stats(later) or now
        if latest.items_resolved != now.items_resolved or not latest.ready_items:
            return
    if latest.items_redelivered > now.items_redelivered and latest.depth > 1:
        yield (
            "a failing item is retried before all others, because the backoff is 0; run "
            f"{command(view, 'set', 'backoff=0,1,10')} to let the others go first"
        )


def _stalled_processes(view: Inspection) -> Iterator[str]:
    suspects = _holders(view)
    deadline = time.monotonic() + _STALL_S
    while suspects and time.monotonic() < deadline:
        time.sleep(0.02)
        with inspect(view.path) as later:
            suspects &= _holders(later)
    for field, incarnation, _ in sorted(suspects):
        who = "a process that is not in the member table"
        for member in view.members:
            if member.incarnation == incarnation:
                who = describe_process(member)
        yield f"{who} {_HOLDERS[field][1]}; resume or kill that process, or check the disk"


def describe_process(member: Member) -> str:
    """Describe a live member's process, noting if its PID may belong to another PID namespace."""
    if (state := _state(member.pid, member.start_time)) == "unknown":
        return f"process {member.pid} ({member.command}, possibly in another PID namespace)"
    return f"process {member.pid} ({member.command}, state {state})"


def _holders(view: Inspection) -> set[tuple[str, int, int]]:
    """Return (field, incarnation, progress) for each live member that may be blocking others.

    `field` is a key of `_HOLDERS`: a control file field that identifies a member, such as the
    holder of the header lock. `progress` is the value of a counter that changes when that member's
    work advances. A tuple that stays the same over time indicates a stalled process.
    """
    if (control := view.source.control) is None:
        return set()
    values = {**control.values, "owner": control.values["owner"] >> 1}
    if not view.source.liveness.alive(values["consumer"]):
        values["blocked_on_claim"] = 0  # A consumer that dies while it waits leaves this field set.
    return {
        (field, values[field], values[progress])
        for field, (progress, _) in _HOLDERS.items()
        if values[field] and view.source.liveness.alive(values[field])
    }


def _state(pid: int, start_time: int) -> str:
    """Return a process's state from /proc, such as "T" for stopped, or "unknown".

    `pid` may come from another PID namespace, and then names an unrelated process here. The result
    is therefore also "unknown" if the process that is found did not start at `start_time`.
    """
    found = linux.process(pid)
    return found.state if found and found.start_time == start_time else "unknown"
