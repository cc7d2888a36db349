"""Read-only snapshots of a queue, and the rates between two snapshots."""

import os
import time
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import mpqueue
from mpqueue import metrics, reader
from mpqueue._model.stats import buckets
from mpqueue._util.display import human_time
from mpqueue._util.plural import count
from mpqueue._util.queue_files import has_queue
from mpqueue.reader.stats import SegmentState, read_members, read_segments, read_stats

RATES = (
    "items_enqueued",
    "bytes_enqueued",
    "items_delivered",
    "items_acked",
    "items_nacked",
    "items_redelivered",
    "items_dropped",
    "full",
)
"""The counters of Stats that are reported as rates."""

SEGMENT_LABELS = {
    "resolved": "acked",
    "held": "with held items",
    "reserved": "in flight",
    "ready": "ready",
    "written": "being written",
    "prepared": "preallocated",
    "kept": "kept for reuse",
    "corrupt": "corrupt",
    "free": "free",
}
NOT_LIVE = "no live statistics until a process opens the queue and runs recovery"
_READ_ERRORS = (mpqueue.MpqueueError, OSError, ValueError)


class Snapshot(NamedTuple):
    """The statistics, options, members and segments of one queue, as read at one time."""

    queue: str
    at: float
    """The value of time.monotonic() when the snapshot was taken."""
    error: str
    """The reason the queue could not be read, or an empty string."""
    stats: mpqueue.Stats | None
    """The statistics, or None if the queue is unreadable or needs recovery, as after a reboot."""
    options: Mapping[str, Any]
    members: list[mpqueue.Member]
    segments: list[SegmentState]
    uuid: str = ""
    dead_letters: int | None = None


class Change(NamedTuple):
    """A queue's latest Snapshot, and the queue's activity since the previous Snapshot."""

    now: Snapshot
    rates: Mapping[str, float]
    """The increase per second of each counter in RATES. The key "flushes" gives the flush rate."""
    flushes: mpqueue.Histogram | None
    """The durations of the flushes since the previous Snapshot.

    If there were none, the histogram covers all flushes instead. It is None if `now.stats` is None.
    """
    recent: bool
    """Whether `flushes` covers only the flushes since the previous Snapshot."""
    puts: Mapping[int, float]
    """Items put per second by each attached handle, keyed by its `Member.incarnation`."""
    depths: Sequence[int] = ()
    """The depth history for the interactive display, oldest first."""


def snapshot(path: str) -> Snapshot:
    """Read a queue without attaching to it. Raises NotAQueue, FormatError or OSError."""
    with reader.inspect(path) as view:
        return Snapshot(
            metrics.label(path),
            time.monotonic(),
            "",
            read_stats(view),
            view.options,
            read_members(view),
            read_segments(view),
            view.meta.uuid,
            count_dead_letters(path),
        )


def try_snapshot(path: str) -> Snapshot:
    """Like `snapshot`, but report a failure in `Snapshot.error` instead of raising."""
    try:
        return snapshot(path)
    except _READ_ERRORS as error:
        text = str(error) or type(error).__name__
        return Snapshot(metrics.label(path), time.monotonic(), text, None, {}, [], [])


def count_dead_letters(path: str) -> int | None:
    """Return the current depth of the dead-letter queue, or None if it cannot be read."""
    directory = Path(path, "dead")
    try:
        if not has_queue(directory):
            return 0
        with reader.inspect(directory) as view:
            control = view.source.control
            return view.counts().ready if control is None else control.depth
    except _READ_ERRORS:
        return None


def change(before: Snapshot, now: Snapshot) -> Change:
    """Compute the rates between two snapshots.

    A counter that has decreased has a rate of 0. `Change.rates` is empty if `now` has no
    statistics, and has only zeros if `before` has none.
    """
    if now.stats is None:
        return Change(now, {}, None, False, {})
    seconds = max(now.at - before.at, 1e-9)
    flushes, recent = now.stats.sync_duration_seconds, False
    rates = dict.fromkeys((*RATES, "flushes"), 0.0)
    if before.stats is not None:
        for name in RATES:
            rates[name] = max(0, getattr(now.stats, name) - getattr(before.stats, name)) / seconds
        new = _subtract(before.stats.sync_duration_seconds, flushes)
        rates["flushes"] = new.count / seconds
        if new.count:
            flushes, recent = new, True
    previous = {member.incarnation: member.items_enqueued for member in before.members}
    puts = {
        member.incarnation: max(0, member.items_enqueued - previous.get(member.incarnation, 0))
        / seconds
        for member in now.members
    }
    return Change(now, rates, flushes, recent, puts)


def _subtract(old: mpqueue.Histogram, new: mpqueue.Histogram) -> mpqueue.Histogram:
    counts = tuple(max(0, b - a) for a, b in zip(old.counts, new.counts, strict=True))
    return mpqueue.Histogram(
        bounds=new.bounds, counts=counts, count=sum(counts), sum=max(0.0, new.sum - old.sum)
    )


def quantile(histogram: mpqueue.Histogram, fraction: float) -> float:
    """Return the upper bound of the bucket containing the quantile, or 0 if there is no data."""
    totals = list(accumulate(histogram.counts))
    if not any(totals):
        return 0.0
    bound, _ = buckets(histogram)[bisect_left(totals, fraction * totals[-1])]
    return bound


def histogram_json(histogram: mpqueue.Histogram) -> dict[str, Any]:
    """Convert a histogram for JSON output. Buckets are keyed by their upper bound in seconds."""
    counts = {str(bound): number for bound, number in buckets(histogram)}
    return {"count": histogram.count, "sum": histogram.sum, "buckets": counts}


def stats_json(stats: mpqueue.Stats) -> dict[str, Any]:
    """Convert statistics for JSON output."""
    return {**vars(stats), "sync_duration_seconds": histogram_json(stats.sync_duration_seconds)}


def format_bound(seconds: float) -> str:
    """Format the upper bound of a flush histogram bucket."""
    if seconds == float("inf"):
        return "> 4 s"
    return f"< {human_time(seconds)}" if seconds else "-"


def format_count(number: int | None) -> str:
    """Format a count that may be unavailable."""
    return "unknown" if number is None else f"{number:,}"


def alerts(stats: mpqueue.Stats) -> Iterator[str]:
    """Yield a message for each condition that an operator should know about."""
    if stats.poisoned:
        yield f"puts are rejected because a flush failed ({os.strerror(stats.poison_errno)})"
    if stats.fault:
        yield "puts are rejected because an internal check failed"
    if stats.sealed:
        yield "the queue is sealed"
    if stats.lost_items:
        yield f"{count(stats.lost_items, 'item', 'were')} lost to corruption"
    if not stats.consumer_attached:
        yield "no consumer is attached"
    if stats.blocked_on_claim:
        yield f"the consumer is waiting for process {stats.blocked_on_claim} to finish a put"
