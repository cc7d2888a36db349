"""Prometheus metrics for queues.

Counters are stored in the queue, so one process can export the totals of every process that uses
it. Reading the metrics requires only read permission. It does not attach to the queue, take a lock
or create files.

Example:
    >>> from mpqueue import metrics
    >>> print(metrics.render(["spool"]))  # doctest: +SKIP
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import mpqueue
from mpqueue import reader
from mpqueue._model.forwarding import forward_file
from mpqueue._model.stats import NATIVE_NAMES, Histogram, buckets
from mpqueue._util.extras import library
from mpqueue._util.paths import absolute
from mpqueue.reader.stats import read_stats

if TYPE_CHECKING:
    from prometheus_client.core import Metric
else:
    Metric = Any  # prometheus_client is optional, but annotations must resolve without it.

__all__ = [
    "FAMILIES",
    "OPENMETRICS",
    "TEXT",
    "Collector",
    "Family",
    "Reading",
    "Sample",
    "label",
    "read",
    "read_all",
    "render",
    "samples",
]

TEXT = "text/plain; version=0.0.4; charset=utf-8"
"""The HTTP content type of the default output of `render`."""
OPENMETRICS = "application/openmetrics-text; version=1.0.0; charset=utf-8"
"""The HTTP content type of the output of `render(openmetrics=True)`."""

StrPath = str | bytes | os.PathLike[str] | os.PathLike[bytes]
Report = Callable[[str, Exception], object]


class Family(NamedTuple):
    """The definition of one metric family."""

    field: str
    """The name without the ``mpqueue_`` prefix. For most families, this is a field of `Stats`."""
    kind: str
    """The metric type: "counter", "gauge", "info" or "histogram"."""
    help: str
    """The description for the HELP line."""
    labels: tuple[tuple[str, str], ...] = ()
    """Constant (name, value) labels that every sample has in addition to ``queue``."""

    @property
    def name(self) -> str:
        """The family name, without sample suffixes such as ``_total``."""
        return f"mpqueue_{self.field}"

    @property
    def unit(self) -> str:
        """The base unit at the end of the name: "seconds", "bytes", or "" if there is none."""
        last = self.field.rpartition("_")[2]
        return last if last in ("seconds", "bytes") else ""


class Sample(NamedTuple):
    """One value of a metric family, which is one line in the text format."""

    suffix: str
    """The text appended to the family name, such as "_total" or "_bucket"."""
    labels: tuple[tuple[str, str], ...]
    """The labels, as (name, value) pairs."""
    value: float
    """The measured value."""


class Reading(NamedTuple):
    """The metric values of one queue at one point in time."""

    queue: str
    """The queue's absolute path, as returned by `label`."""
    values: Mapping[str, object]
    """The values, keyed by `Family.field`. Unavailable values are omitted."""
    error: Exception | None
    """The exception that prevented reading the queue, or None on success."""


BUILD = Family("build", "info", "Version of mpqueue in the exporting process.")

FAMILIES: tuple[Family, ...] = (
    Family("up", "gauge", "1 if the queue could be read, otherwise 0."),
    Family(
        "live",
        "gauge",
        "1 if the values are current. 0 if the queue awaits recovery, as after a reboot, and only "
        "the counters saved on disk are available.",
    ),
    BUILD,
    Family("queue", "info", "Durability policy of the queue."),
    Family("items_enqueued", "counter", "Items assigned a sequence number, including gaps."),
    Family("bytes_enqueued", "counter", "Size of enqueued items, including frame overhead."),
    Family("items_delivered", "counter", "Deliveries to the consumer, including redeliveries."),
    Family("items_redelivered", "counter", "Deliveries of items that had been delivered before."),
    Family("items_acked", "counter", "Items acked by the consumer."),
    Family("items_nacked", "counter", "Items nacked or released by the consumer."),
    Family(
        "leases_expired", "counter", "Deliveries that were not settled before their lease expired."
    ),
    Family(
        "dead_items", "counter", "Items moved to the dead-letter queue. They also count as acked."
    ),
    Family(
        "items_moved",
        "counter",
        "Items moved to the tail of the queue. Each also counts as acked and enqueued again.",
    ),
    Family("items_skipped", "counter", "Items discarded by purge()."),
    Family(
        "items_dropped",
        "counter",
        "Items discarded by on_full=drop or a log handler because they did not fit.",
        (("reason", "full"),),
    ),
    Family("items_duplicate", "counter", "Puts ignored because of a repeated deduplication key."),
    Family("items_resolved", "counter", "Items that were acked, skipped or lost, plus gaps."),
    Family("bytes_resolved", "counter", "Size of resolved items, including frame overhead."),
    Family("claim_gaps", "counter", "Gaps left by producers that died or failed during a put."),
    Family("lost_items", "counter", "Items lost to corruption."),
    Family("lost_bytes", "counter", "Lower bound on the bytes lost to corruption."),
    Family("lost_segments", "counter", "Missing or unreadable segments that had unacked items."),
    Family("loss_events", "counter", "Times a loss was reported to the consumer."),
    Family("torn_items", "counter", "Incomplete, unflushed items discarded during recovery."),
    Family("lock_takeovers", "counter", "Times the header lock was taken from a dead process."),
    Family("lock_waits", "counter", "Times a process slept while waiting for the header lock."),
    Family("lock_wait_max_seconds", "gauge", "Longest wait for the header lock."),
    Family("waits", "counter", "Times a process slept, except while waiting for the header lock."),
    Family("full", "counter", "Puts that found the queue full, including those that then waited."),
    Family("depth", "gauge", "Unacked items, whether ready, in flight or delayed."),
    Family("backlog_bytes", "gauge", "Size of unacked items, including frame overhead."),
    Family("ready_items", "gauge", "Items available for delivery."),
    Family("reserved_items", "gauge", "Items in flight: delivered but not yet settled."),
    Family("reserved_bytes", "gauge", "Size of items in flight, including frame overhead."),
    Family("delayed_items", "gauge", "Delayed items."),
    Family("unsynced_items", "gauge", "Upper bound on the items a power cut could lose now."),
    Family("unsynced_bytes", "gauge", "Size of unflushed items, including frame overhead."),
    Family(
        "oldest_ready_age_seconds",
        "gauge",
        "Time that the first ready or in-flight item has waited, or 0 if there is none.",
    ),
    Family("floor", "gauge", "Lowest unresolved sequence number."),
    Family("next_seq", "gauge", "Sequence number that the next put will receive."),
    Family("read_seq", "gauge", "Sequence number that the consumer will read next."),
    Family("floor_lag_items", "gauge", "Next sequence number minus the lowest unresolved one."),
    Family("epoch", "gauge", "Number that increases after a reboot or when a copy is opened."),
    Family("segments", "gauge", "Segment files in use, including the preallocated one."),
    Family("kept_segments", "gauge", "Segment files kept for reuse."),
    Family("disk_bytes", "gauge", "Size of the queue's files, excluding corrupt/ and dead/."),
    Family("capacity_bytes", "gauge", "Largest backlog that max_bytes and max_segments allow."),
    Family("free_bytes", "gauge", "Space left until the first of the queue's limits is reached."),
    Family("segments_made", "counter", "Segment files created."),
    Family("segments_reused", "counter", "Segment files reused."),
    Family("segments_removed", "counter", "Segment files deleted."),
    Family("unreclaimed", "gauge", "Segments that an error has kept from being reclaimed."),
    Family("keys_remembered", "gauge", "Deduplication keys currently stored."),
    Family("keys_corrupt", "gauge", "Deduplication keys that the last recovery could not read."),
    Family("sync_duration_seconds", "histogram", "Duration of flushes to disk."),
    Family("cursor_writes", "counter", "Times acks were written to the cursor file."),
    Family("corrupt_saved", "counter", "Corrupt byte ranges quarantined in corrupt/."),
    Family("corrupt_skipped", "counter", "Corrupt byte ranges that could not be quarantined."),
    Family("members", "gauge", "Member table entries in use, including those of dead processes."),
    Family("members_alive", "gauge", "Open handles in the member table, at most max_members."),
    Family("consumer_attached", "gauge", "1 if a process has the consumer role."),
    Family("consumer_pid", "gauge", "PID of the consumer, or 0 if there is none or it is unknown."),
    Family(
        "blocked_on_claim",
        "gauge",
        "PID of the producer whose unfinished put blocks the consumer, or 0.",
    ),
    Family("recoveries", "counter", "Times the shared state was rebuilt on opening the queue."),
    Family(
        "recovered_at_most",
        "gauge",
        "Upper bound on the items lost in the last system crash. Not valid with durability=none.",
    ),
    Family("sealed", "gauge", "1 if the queue is sealed and rejects puts."),
    Family("poisoned", "gauge", "1 if the queue rejects puts because a flush failed."),
    Family("poison_errno", "gauge", "Error number of the failed flush, or 0."),
    Family(
        "weak_liveness",
        "gauge",
        "1 if a memory mapping cannot hold a file lock, as on overlayfs.",
    ),
    Family("fault", "gauge", "1 if the queue rejects puts because an internal check failed."),
    Family(
        "forward_lag_items",
        "gauge",
        "Items that are queued or must be resent to the sink.",
    ),
    Family("forward_sent_items", "counter", "Items that the sink has confirmed."),
    Family(
        "forward_sink_lost",
        "counter",
        "Confirmed items that the sink lost and that could not be resent.",
    ),
)
"""All metric families, in output order. The ``forward_*`` families have samples only for queues
that `mpqueue forward` has consumed."""

# Maps Stats fields to the names of their counters in the cursor file. read() uses those counters
# while the queue awaits recovery.
_SAVED_NAMES = {**NATIVE_NAMES, "full": "full_items"}


# ---- reading ------------------------------------------------------------------------------------


def label(path: StrPath) -> str:
    """Return the value of the ``queue`` label for a queue.

    Args:
        path: The queue directory.

    Returns:
        The absolute path, with backslash escapes for bytes that are not valid UTF-8.
    """
    return os.fsencode(absolute(path)).decode("utf-8", "backslashreplace")


def read(path: StrPath) -> Reading:
    """Read the metrics of one queue.

    Args:
        path: The queue directory.

    Returns:
        The current values. A missing or unreadable queue does not raise an exception. Instead,
        `Reading.error` is set and the value ``up`` is 0. If the queue awaits recovery, ``live`` is
        0 and only the values that are saved on disk are present.
    """
    name = os.fsdecode(path)
    queue = label(path)
    values: dict[str, object]
    try:
        with reader.inspect(name) as view:
            stats = read_stats(view)
            if stats is None:
                saved = view.counters
                keys = {each.field: _SAVED_NAMES.get(each.field, each.field) for each in FAMILIES}
                values = {field: saved[key] for field, key in keys.items() if key in saved}
                values["queue"] = view.options["durability"]
            else:
                values = dict(vars(stats))
                values["queue"] = values.pop("durability")
            state = forward_file.read(name, view.meta.files_uuid)
    except (mpqueue.MpqueueError, OSError, ValueError) as error:
        return Reading(queue, {"up": 0}, error)
    if state is not None and state.sink:
        values.update(forward_sent_items=state.sent, forward_sink_lost=state.lost)
        if stats is not None:
            values["forward_lag_items"] = stats.depth + state.missing
    return Reading(queue, {**values, "up": 1, "live": stats is not None}, None)


def read_all(paths: Iterable[StrPath], report: Report | None = None) -> list[Reading]:
    """Read the metrics of several queues.

    Args:
        paths: The queue directories.
        report: A function to call as ``report(label, exception)`` for each unreadable queue.

    Returns:
        One reading for each distinct absolute path, in the order given.

    Raises:
        TypeError: `paths` is a single string instead of a list of directories.
    """
    if isinstance(paths, str):
        raise TypeError(f"paths must be a list of directories, not a string; pass [{paths!r}]")
    readings = {reading.queue: reading for reading in map(read, paths)}
    for reading in readings.values():
        if reading.error is not None and report is not None:
            report(reading.queue, reading.error)
    return list(readings.values())


def samples(
    paths: Iterable[StrPath], report: Report | None = None
) -> Iterator[tuple[Family, list[Sample]]]:
    """Read several queues and group their samples by metric family.

    Args:
        paths: The queue directories.
        report: A function to call as ``report(label, exception)`` for each unreadable queue.

    Yields:
        A (family, samples) pair for each family that has at least one sample.

    Raises:
        TypeError: `paths` is a single string instead of a list of directories.
    """
    readings = read_all(paths, report)
    for family in FAMILIES:
        found: list[Sample] = []
        if family is BUILD:
            found.append(Sample("_info", (("version", str(mpqueue.__version__)),), 1))
        for reading in readings:
            if family.field in reading.values:
                found += _samples(family, reading.queue, reading.values[family.field])
        if found:
            yield family, found


def _samples(family: Family, queue: str, value: object) -> Iterator[Sample]:
    labels: tuple[tuple[str, str], ...] = (("queue", queue), *family.labels)
    if isinstance(value, Histogram):
        total = 0
        for bound, count in buckets(value):
            total += count
            yield Sample("_bucket", (*labels, ("le", _number(bound))), total)
        # Report the sum of the buckets as the count, because value.count can disagree with the
        # buckets while another process records a flush.
        yield Sample("_count", labels, total)
        yield Sample("_sum", labels, value.sum)
    elif family.kind == "info":
        yield Sample("_info", (*labels, ("durability", str(value))), 1)
    else:
        assert isinstance(value, int | float)
        yield Sample("_total" if family.kind == "counter" else "", labels, value)


# ---- text ---------------------------------------------------------------------------------------


def render(
    paths: Iterable[StrPath], *, openmetrics: bool = False, report: Report | None = None
) -> str:
    """Read several queues and format their metrics as text.

    Args:
        paths: The queue directories.
        openmetrics: Use OpenMetrics 1.0 instead of the Prometheus 0.0.4 text format.
        report: A function to call as ``report(label, exception)`` for each unreadable queue.

    Returns:
        The text to send to a scraper. An unreadable queue appears as ``mpqueue_up 0``.

    Raises:
        TypeError: `paths` is a single string instead of a list of directories.
    """
    lines = []
    for family, found in samples(paths, report):
        name, kind = family.name, family.kind
        if not openmetrics:  # Format 0.0.4 has suffixes in family names and has no info type.
            name += {"counter": "_total", "info": "_info"}.get(kind, "")
            kind = "gauge" if kind == "info" else kind
        lines.append(f"# HELP {name} {family.help}")
        lines.append(f"# TYPE {name} {kind}")
        if openmetrics and family.unit:
            lines.append(f"# UNIT {name} {family.unit}")
        for suffix, labels, value in found:
            inside = ",".join(f'{key}="{_escaped(text)}"' for key, text in labels)
            lines.append(f"{family.name}{suffix}{{{inside}}} {_number(value)}")
    if openmetrics:
        lines.append("# EOF")
    return "\n".join(lines) + "\n"


def _escaped(text: str) -> str:
    return text.replace("\\", "\\\\").replace("\n", "\\n").replace('"', '\\"')


def _number(value: float) -> str:
    if value == float("inf"):
        return "+Inf"
    return repr(float(value)) if isinstance(value, float) else str(int(value))


# ---- prometheus_client --------------------------------------------------------------------------


class Collector:
    """A prometheus_client collector for one or more queues.

    The collector keeps no files open between scrapes, so it is safe to use across a fork. Register
    it in only one of the processes that share a queue.

    Args:
        *paths: The queue directories. A queue that does not exist yet or cannot be read appears
            as ``mpqueue_up 0``.
        report: A function to call as ``report(label, exception)`` for each unreadable queue on
            every scrape.

    Raises:
        ImportError: The ``mpqueue[prometheus]`` extra is not installed.
        ValueError: No path was given.

    Example:
        >>> prometheus_client.REGISTRY.register(Collector("spool"))  # doctest: +SKIP
    """

    def __init__(self, *paths: StrPath, report: Report | None = None) -> None:
        client = library("prometheus_client", "prometheus", "mpqueue.metrics.Collector")
        if not paths:
            raise ValueError("Collector() requires at least one queue path")
        self._family: type[Metric] = client.Metric
        # Resolve the paths now, because the working directory may change before a scrape.
        self._paths = [absolute(path) for path in paths]
        self._report = report

    def describe(self) -> list[Metric]:
        """Describe the metrics, so that registering the collector does not read the queues.

        Returns:
            Every metric family, without samples.
        """
        return [self._metric(family) for family in FAMILIES]

    def collect(self) -> Iterator[Metric]:
        """Read the metrics of every queue. The registry calls this method on each scrape.

        An unreadable queue appears as ``mpqueue_up 0`` and does not raise an exception.

        Yields:
            Each metric family that has at least one sample.
        """
        for family, found in samples(self._paths, self._report):
            metric = self._metric(family)
            for suffix, labels, value in found:
                metric.add_sample(family.name + suffix, dict(labels), value)
            yield metric

    def _metric(self, family: Family) -> Metric:
        return self._family(family.name, family.help, family.kind, family.unit)
