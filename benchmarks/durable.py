"""Compare the sync and group policies with plain file writes and with other disk-based queues."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import harness
import systems

FIRST_RATE = 3_000  # assumed items per second, used to size the first round


def _producers(options: harness.Options, producers: int) -> harness.Report:
    peers: list[systems.System] = [systems.SqliteAckQueue(), systems.LiteQueue()]
    if producers == 1:
        peers += [
            systems.BareFile(preallocated=True),
            systems.BareFile(preallocated=False),
            systems.DiskcacheDeque(),
            systems.Queuelib(),
        ]
    contenders = harness.available(systems.Mpqueue("sync"), systems.Mpqueue("group"), *peers)
    report = harness.Report(
        f"{producers} producer(s), put of 100 bytes, durable when the call returns",
        harness.interleave(contenders, options, producers=producers, consumers=0),
    )
    report.ratio(
        f"group-to-sync/{producers}",
        f"group relative to sync, {producers} producer(s) each",
        "mpqueue group",
        "mpqueue sync",
    )
    return report


class _FlushStats(systems.Mpqueue):
    """mpqueue that records the number and mean duration of the flushes in each run."""

    flushes = 0
    flush_s = 0.0

    def finish(self, directory: Path) -> None:
        with systems.load("mpqueue").Queue(directory / "queue") as q:
            times = q.stats().sync_duration_seconds
        self.flushes, self.flush_s = times.count, times.sum / times.count
        super().finish(directory)


def _group_scaling(options: harness.Options) -> harness.Report:
    """Compare group commit by many producers with the sync policy and one producer.

    This cannot use `harness.interleave()`, which gives every system the same number of producers.
    """
    report = harness.Report("group with many producers relative to sync with 1, total rate")
    group = _FlushStats("group")
    contenders: list[tuple[str, systems.System, int]] = [
        ("group, 8 producers", group, 8),
        ("group, 16 producers", group, 16),
        ("sync, 1 producer", systems.Mpqueue("sync"), 1),
        ("msync of a page, in a loop", systems.BareMsync(), 1),
    ]
    rows = {name: harness.Row(name, []) for name, _, _ in contenders}
    flushes = harness.Row("group, 8 producers, flushes", [], "flushes, not items")
    duration = harness.Metric("flush-time", "flush duration, group, 8 producers", [], "us")
    for _ in range(options.rounds):
        for name, system, producers in contenders:
            expected = rows[name].rates[-1] if rows[name].rates else FIRST_RATE
            items = int(options.seconds * expected) + producers
            rate = harness.run_once(system, producers, 0, items, options.directory)
            rows[name].rates.append(rate)
            if producers == 8:
                flushes.rates.append(rate * group.flushes / (items // producers * producers))
                duration.values.append(group.flush_s * 1e6)
    report.rows = [*rows.values(), flushes]
    one, bare = "sync, 1 producer", "msync of a page, in a loop"
    for many in (8, 16):
        ours = f"group, {many} producers"
        report.ratio(f"group-{many}-to-sync-1", f"{ours} relative to sync, 1 producer", ours, one)
    report.ratio("flushes-to-msync", "flushes/s relative to bare msync", flushes.name, bare)
    report.ratio("puts-a-flush", "puts per flush", "group, 8 producers", flushes.name)
    report.metrics.append(duration)
    return report


def _cycle(options: harness.Options) -> harness.Report:
    contenders = harness.available(
        systems.Mpqueue("sync"),
        systems.Mpqueue("group"),
        systems.SqliteAckQueue(),
        systems.LiteQueue(),
        systems.DiskcacheDeque(),
        systems.Queuelib(),
        systems.BareFile(preallocated=True),
    )
    report = harness.Report(
        "One process, durable put + reserve + ack of 100 bytes",
        harness.interleave(contenders, options, producers=0, consumers=0),
    )
    for policy in ("group", "sync"):
        report.ratio(
            f"cycle/{policy}",
            f"{policy} relative to persist-queue put + get + ack",
            f"mpqueue {policy}",
            "persist-queue SQLiteAckQueue",
        )
    return report


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Measure durable puts, the scaling of group commit, and the put-reserve-ack cycle."""
    reports = [_producers(options, producers) for producers in (1, 2, 8)]
    return [*reports, _group_scaling(options), _cycle(options)]


if __name__ == "__main__":
    harness.main(__doc__, measure)
