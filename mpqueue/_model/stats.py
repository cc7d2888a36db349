"""Immutable snapshots of a queue's statistics, and the results of backup() and repair()."""

import errno
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from mpqueue._model import layout
from mpqueue._model.options import DURABILITIES, Durability

SYNC_BOUNDS: tuple[float, ...] = tuple(16e-6 * 2**i for i in range(19))
"""The upper bounds, in seconds, of the buckets of `Stats.sync_duration_seconds`."""


@dataclass(frozen=True, kw_only=True)
class Histogram:
    """A distribution of durations.

    Attributes:
        bounds: The upper bound of each bucket in seconds. The last bucket has no upper bound, so
            `bounds` has one element fewer than `counts`.
        counts: The number of observations in each bucket. The counts are not cumulative.
        count: The total number of observations.
        sum: The total duration in seconds.
    """

    __module__ = "mpqueue"

    bounds: tuple[float, ...]
    counts: tuple[int, ...]
    count: int
    sum: float


def buckets(histogram: Histogram) -> list[tuple[float, int]]:
    """Return the upper bound and the count of each bucket. The last bound is infinity."""
    return list(zip((*histogram.bounds, float("inf")), histogram.counts, strict=True))


@dataclass(frozen=True, kw_only=True)
class Stats:
    """A snapshot of a queue's counters and gauges.

    Counters are totals over all processes. They cover the lifetime of the queue, except that the
    counters of locks, waits, flushes, files and duplicates restart after a reboot. Gauges are
    current values. The fields are read without a lock, so related fields of a busy queue can be
    slightly inconsistent.

    The most useful fields to monitor are `oldest_ready_age_seconds`, `depth`, `unsynced_items`,
    `blocked_on_claim`, `poisoned` and `lost_items`.

    Attributes:
        items_enqueued: Counter of items that received a sequence number, including abandoned puts.
        bytes_enqueued: Counter of the frame bytes of enqueued items. A frame takes 48 bytes plus
            the item's metadata and body, rounded up to a multiple of 32.
        items_delivered: Counter of deliveries, including redeliveries.
        items_redelivered: Counter of deliveries of items that had been delivered before.
        items_acked: Counter of acked items.
        items_nacked: Counter of items that were nacked or released.
        leases_expired: Counter of deliveries whose lease expired.
        dead_items: Counter of items moved to the dead-letter queue. They also count as acked. Use
            `len(q.dead)` for the current number of dead letters.
        items_moved: Counter of items copied to the end of the queue by requeue() or by compaction.
            Each also counts as acked and enqueued.
        items_skipped: Counter of items discarded by purge().
        items_dropped: Counter of puts with on_full="drop" that were discarded for lack of space,
            and of log records that a `QueueHandler` dropped.
        items_duplicate: Counter of puts that were ignored because of their deduplication key.
        items_resolved: Counter of acked, skipped and lost items and of gaps.
        bytes_resolved: Counter of the frame bytes of those items and gaps.
        claim_gaps: Counter of gaps, which a producer leaves if it dies or fails during a put.
        lost_items: Counter of items lost to corruption.
        lost_bytes: Counter of corrupt bytes that were skipped. It is a lower bound.
        lost_segments: Counter of segment files with unacked items that were missing or replaced.
        loss_events: Counter of losses reported to the consumer.
        torn_items: Counter of items that recovery discarded because a power cut left them
            incomplete. Items that were known to be flushed count as lost instead.
        lock_takeovers: Counter of takeovers of the header lock from a dead process.
        lock_waits: Counter of sleeps while waiting for the header lock.
        lock_wait_max_seconds: The longest wait for the header lock.
        waits: Counter of the times that a call slept while waiting, for example for an item or for
            free space. It excludes `lock_waits`. A long wait consists of several sleeps.
        full: Counter of puts that found the queue or the disk full, even if they then waited.
        depth: The number of unacked items, which equals `len(q)`.
        backlog_bytes: The frame bytes of unacked items.
        ready_items: The number of items that are ready for delivery.
        reserved_items: The number of items in flight.
        reserved_bytes: The frame bytes of items in flight.
        delayed_items: The number of delayed items that are not due yet.
        unsynced_items: The maximum number of items that a power cut could lose now, including
            puts in progress.
        unsynced_bytes: The frame bytes of unsynced items.
        oldest_ready_age_seconds: The age of the first ready or in-flight item in queue order, or
            0.0 if there is none. The age of a delayed item is measured from its due time.
        floor: The lowest unresolved sequence number, or `next_seq` if the queue is empty.
        next_seq: The sequence number of the next put.
        read_seq: The sequence number that the consumer reads next.
        floor_lag_items: The difference between `next_seq` and `floor`. Recovery after a reboot
            skips a million or more sequence numbers, which inflate this value until the items from
            before the reboot are resolved.
        epoch: A number that increases whenever `control` is rebuilt, for example after a reboot or
            when a copy of the queue is first opened. It is part of every item ID.
        segments: The number of segment files in use, including those that are preallocated or are
            waiting to be reclaimed. Segments in which the disk blocks of the resolved items were
            freed count only in proportion to the size of their remaining items.
        kept_segments: The number of freed segment files kept for reuse.
        disk_bytes: The total size of the segment files and of `control`, `cursor`, `keys` and
            `meta`. It excludes `corrupt/` and `dead/`.
        capacity_bytes: The frame bytes that the queue can hold, which is the lower of `max_bytes`
            and the space in `max_segments` - 1 segments. An item larger than a segment gets its own
            file and can exceed this value.
        free_bytes: The frame bytes that can still be put before `capacity`, `max_bytes` or
            `max_segments` is reached or the disk is full, assuming items of the backlog's average
            size. A segment is in use until all of its items are resolved.
        segments_made: Counter of segment files created.
        segments_reused: Counter of segment files reused.
        segments_removed: Counter of segment files deleted.
        unreclaimed: The number of segments that an error has kept from being reclaimed.
        keys_remembered: The number of remembered deduplication keys, at most `key_window`.
        keys_corrupt: The number of deduplication keys that the last recovery could not read. A put
            with such a key is accepted once more.
        sync_duration_seconds: The distribution of flush durations.
        cursor_writes: Counter of writes of the ack state to disk.
        corrupt_saved: Counter of corrupt byte ranges quarantined in `corrupt/`.
        corrupt_skipped: Counter of corrupt byte ranges that could not be quarantined.
        members: The number of entries in the member table, which lists the queue's handles. The
            number includes the entries of handles that no longer exist, which new handles reuse.
        members_alive: The number of open handles that have an entry in the member table.
        consumer_attached: Whether a process holds the consumer role.
        consumer_pid: The consumer's process ID in its own PID namespace, or 0 if there is no
            consumer or it has no entry in the member table.
        blocked_on_claim: The process ID of a live producer whose unfinished put blocks the
            consumer. It is 0 if there is no such producer, or if the member table does not list it.
        recoveries: Counter of rebuilds of `control` after a reboot, corruption or a failed flush.
        recovered_at_most: An upper bound on the number of unflushed items that were lost in the
            last system crash. The policy "none" has no such bound, so the value then counts only
            the incomplete items that recovery found.
        durability: The current flush policy.
        sealed: Whether the queue is sealed against further puts.
        poisoned: Whether puts are rejected because a flush failed.
        poison_errno: The errno of the failed flush, or 0.
        weak_liveness: Whether the filesystem cannot hold file locks through a memory mapping. Locks
            then depend on open file descriptors, and zero-copy views are replaced by copies.
        fault: Whether puts are rejected because of an internal error.
    """

    __module__ = "mpqueue"

    items_enqueued: int
    bytes_enqueued: int
    items_delivered: int
    items_redelivered: int
    items_acked: int
    items_nacked: int
    leases_expired: int
    dead_items: int
    items_moved: int
    items_skipped: int
    items_dropped: int
    items_duplicate: int
    items_resolved: int
    bytes_resolved: int
    claim_gaps: int
    lost_items: int
    lost_bytes: int
    lost_segments: int
    loss_events: int
    torn_items: int
    lock_takeovers: int
    lock_waits: int
    lock_wait_max_seconds: float
    waits: int
    full: int
    depth: int
    backlog_bytes: int
    ready_items: int
    reserved_items: int
    reserved_bytes: int
    delayed_items: int
    unsynced_items: int
    unsynced_bytes: int
    oldest_ready_age_seconds: float
    floor: int
    next_seq: int
    read_seq: int
    floor_lag_items: int
    epoch: int
    segments: int
    kept_segments: int
    disk_bytes: int
    capacity_bytes: int
    free_bytes: int
    segments_made: int
    segments_reused: int
    segments_removed: int
    unreclaimed: int
    keys_remembered: int
    keys_corrupt: int
    sync_duration_seconds: Histogram
    cursor_writes: int
    corrupt_saved: int
    corrupt_skipped: int
    members: int
    members_alive: int
    consumer_attached: bool
    consumer_pid: int
    blocked_on_claim: int
    recoveries: int
    recovered_at_most: int
    durability: Durability
    sealed: bool
    poisoned: bool
    poison_errno: int
    weak_liveness: bool
    fault: bool


@dataclass(frozen=True, kw_only=True)
class Member:
    """A snapshot of one entry in the member table, which describes a handle in some process.

    Attributes:
        incarnation: A number that identifies the handle and is never reused.
        pid: The process ID, in the process's own PID namespace.
        pid_namespace: The inode of the process's `/proc/self/ns/pid`, or 0 if it was unreadable.
        command: The command name of the process.
        consumer: Whether the member holds, or last held, the consumer role.
        alive: Whether the member still holds its file lock, which the kernel releases on exit.
        weak: Whether that lock is held through a file descriptor instead of a memory mapping.
        start_time: The start time of the process in clock ticks since boot.
        joined_at: The time at which the member opened the queue, in seconds since the Unix epoch.
        items_enqueued: The number of items that the member has put.
        bytes_enqueued: The frame bytes of those items.
        unsynced_bytes: An upper bound on the member's bytes that a power cut could lose now.
        full: The number of the member's puts that found the queue or the disk full.
        items_dropped: The number of the member's puts that on_full="drop" discarded.
        waits: The number of times that the member slept, excluding `lock_waits`.
        lock_waits: The number of times that the member slept while waiting for the header lock.
        lock_wait_max_seconds: The member's longest wait for the header lock.
        flushes: The number of flushes that the member performed. One flush can cover the puts of
            several members.
        flush_seconds: The total duration of those flushes.
    """

    __module__ = "mpqueue"

    incarnation: int
    pid: int
    pid_namespace: int
    command: str
    consumer: bool
    alive: bool
    weak: bool
    start_time: int
    joined_at: float
    items_enqueued: int
    bytes_enqueued: int
    unsynced_bytes: int
    full: int
    items_dropped: int
    waits: int
    lock_waits: int
    lock_wait_max_seconds: float
    flushes: int
    flush_seconds: float


@dataclass(frozen=True, kw_only=True)
class Backup:
    """The result of `backup()`.

    Attributes:
        path: The directory of the copy.
        items: The number of unacked items in the copy.
        dead_letters: The number of dead letters in the copy.
        disk_bytes: The total size of the copied files, excluding the holes in sparse files.
    """

    __module__ = "mpqueue"

    path: str
    items: int
    dead_letters: int
    disk_bytes: int


@dataclass(frozen=True, kw_only=True)
class Repair:
    """The result of `repair()`.

    Attributes:
        items: The number of intact items in the queue, including its dead letters.
        gaps: The number of unfinished puts of dead producers, which are now gaps.
        lost_items: The number of corrupt items.
        lost_bytes: The number of corrupt bytes.
        torn_items: The number of discarded incomplete items that had never been reported durable.
        quarantined: The number of corrupt byte ranges and files saved in `corrupt/`. In a dry run,
            this is an estimate.
        cleared_poison: Whether the queue was poisoned by a failed flush and now accepts puts again.
        rebuilt: Whether the `control` file was rebuilt.
        losses_unknown: Whether more items than `lost_items` may be lost, because no remaining file
            records whether the items before the oldest segment were acked.
    """

    __module__ = "mpqueue"

    items: int
    gaps: int
    lost_items: int
    lost_bytes: int
    torn_items: int
    quarantined: int
    cleared_poison: bool
    rebuilt: bool
    losses_unknown: bool = False


NATIVE_NAMES = {
    "items_enqueued": "enqueued_items",
    "bytes_enqueued": "enqueued_bytes",
    "items_delivered": "delivered_items",
    "items_redelivered": "redelivered_items",
    "items_acked": "acked_items",
    "items_nacked": "nacked_items",
    "leases_expired": "expired_leases",
    "items_moved": "moved_items",
    "items_skipped": "skipped_items",
    "items_dropped": "dropped_items",
    "items_duplicate": "duplicate_items",
    "items_resolved": "resolved_items",
    "bytes_resolved": "resolved_bytes",
    "claim_gaps": "gap_items",
    "lock_takeovers": "takeovers",
    "blocked_on_claim": "blocked_on_claim_pid",
    "poisoned": "poison_errno",
    "weak_liveness": "weak",
    "lock_wait_max_seconds": "lock_wait_max_ns",
    "oldest_ready_age_seconds": "oldest_age_ns",
    "flush_seconds": "flush_ns",
}
"""Maps a field of Stats or Member to its name in the C core, if the two names differ."""

_MEMBER_SECONDS = ("joined_at", "lock_wait_max_seconds", "flush_seconds")


def from_native(stored: Mapping[str, Any]) -> Stats:
    """Convert the dict of statistics that the C extension returns to Stats."""
    values: dict[str, Any] = {}
    for name, kind in Stats.__annotations__.items():
        if name == "durability":
            values[name] = DURABILITIES[stored[name]]
        elif name == "sync_duration_seconds":
            values[name] = Histogram(
                bounds=SYNC_BOUNDS,
                counts=stored["flush_histogram"],
                count=stored["flushes"],
                sum=stored["flush_ns"] / 1e9,
            )
        else:  # The float fields are durations, which are stored in nanoseconds.
            value = stored[NATIVE_NAMES.get(name, name)]
            values[name] = value / 1e9 if kind is float else kind(value)
    return Stats(**values)


def member(entry: Sequence[Any]) -> Member:
    """Convert a tuple from the C extension to a Member. The tuple has Member's field order."""
    values: dict[str, Any] = dict(zip(Member.__annotations__, entry, strict=True))
    values["consumer"] = bool(values["consumer"] & layout.ROLE_CONSUMER)
    for name in _MEMBER_SECONDS:
        values[name] /= 1e9
    return Member(**values)


def require_delays(stats: dict[str, Any], path: str) -> dict[str, Any]:
    """Return `stats`, or raise if an error kept the C extension from counting the delayed items."""
    if not (code := stats["delays_unknown"]):
        return stats
    message = f"{path}: cannot count the delayed items: {os.strerror(code)}"
    raise MemoryError(message) if code == errno.ENOMEM else OSError(code, message)


def with_delays(saved: dict[str, Any], now: dict[str, Any]) -> dict[str, Any]:
    """Return a closed handle's saved statistics, adding those that need a scan for delayed items.

    `saved` holds the statistics that `Queue.close()` read. The number of delayed items and the age
    of the oldest ready item come from `now`, the statistics of a newly opened handle.
    """
    waiting = max(0, saved["depth"] - saved["reserved_items"])
    delayed = min(waiting, now["delayed_items"])
    return saved | {
        "delayed_items": delayed,
        "ready_items": waiting - delayed,
        "oldest_age_ns": now["oldest_age_ns"],
        "delays_unknown": 0,
    }
