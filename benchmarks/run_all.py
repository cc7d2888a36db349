"""Runs every benchmark; writes to results/ all rates, a table of figures and targets, and charts.

    python benchmarks/run_all.py

<date>-<machine>.json has every rate of every round, <date>-<machine>.md the table, <benchmark>.svg
and peers.svg the charts, which name their machine. Each benchmark also runs by itself, and then
leaves results/ alone: python benchmarks/latency.py
"""

from __future__ import annotations

import json
import platform
import re
import sys
import time
import traceback
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import device
import durable
import forwarding
import growth
import harness
import idle_cpu
import instructions
import large
import latency
import memory
import one_process
import open_time
import outstanding
import pairs
import plot
import records
import sides
import throughput

RESULTS = Path(__file__).resolve().parent / "results"
MODULES = (
    one_process,
    throughput,
    sides,
    instructions,
    records,
    large,
    latency,
    growth,
    pairs,
    durable,
    device,
    open_time,
    memory,
    outstanding,
    idle_cpu,
    forwarding,
)


@dataclass(frozen=True)
class Target:
    """A figure and what it is to reach."""

    key: str  # of harness.Figure
    what: str
    bound: float
    at_least: bool = True

    def met(self, value: float) -> bool:
        return value >= self.bound if self.at_least else value <= self.bound


TARGETS = (
    Target("one-process/SimpleQueue", "put + reserve + ack / multiprocessing.SimpleQueue", 15),
    Target("1-to-1/multiprocessing.Queue", "1 -> 1, item by item / multiprocessing.Queue", 12),
    Target("1-to-1/pyzmq ipc", "1 -> 1, item by item / pyzmq ipc", 3),
    Target("4-to-1/multiprocessing.Queue", "4 -> 1, item by item / multiprocessing.Queue", 20),
    Target("4-to-1/pyzmq ipc", "4 -> 1, item by item / pyzmq ipc", 3),
    Target("batch/pyzmq ipc", "put_many(100), reserve_many(100), 1 -> 1 / pyzmq ipc", 10),
    Target("batch-4/pyzmq ipc", "put_many(100), reserve_many(100), 4 -> 1 / pyzmq ipc", 10),
    Target("large/bytes", "1 MiB items as bytes / memcpy + XXH64 on both sides", 0.9),
    Target("large/views", "1 MiB items as views / memcpy + XXH64 on both sides", 0.9),
    Target("records/reserve_array", "reserve_array, 64 bytes, 10,000 a call (M/s)", 12),
    Target("latency/p50", "one way to a sleeping consumer, p50 / pipe", 1.2, False),
    Target("latency/p99", "one way to a sleeping consumer, p99 / pipe", 1.2, False),
    Target("growth/backlog", "rate, backlog of 1e3 to 1e7: slowest / first", 0.8),
    Target("growth/members", "rate, 1 to 256 members attached: slowest / first", 0.8),
    Target("growth/producers-8", "rate, 8 producers / 1", 0.8),
    Target("growth/producers", "rate, 64 producers / 8", 0.6),
    Target("bare/preallocated", "time of sync / pwrite + fdatasync, preallocated", 1.15, False),
    Target("bare/growing file", "time of sync / pwrite + fdatasync, growing file", 1.15, False),
    Target("bare/cycle", "time of sync, put and ack / pwrite + fdatasync twice", 1.15, False),
    Target("group-8-to-sync-1", "group, 8 producers / sync, 1 producer", 3),
    Target("group-16-to-sync-1", "group, 16 producers / sync, 1 producer", 5),
    Target("flushes-to-msync", "flushes/s, group, 8 producers / bare msync", 0.8),
    Target("group-to-sync/1", "group / sync, 1 producer each", 0.9),
    Target("group-to-sync/2", "group / sync, 2 producers each", 0.9),
    Target("cycle/group", "group, put + reserve + ack / persist-queue", 4),
    Target("cycle/sync", "sync, put + reserve + ack / persist-queue", 2),
    Target("device/sync/1/1", "written to the disk an item, sync, 1 producer (KiB)", 8, False),
    Target("open/same-boot", "open, 1e7 items, same boot (ms)", 10, False),
    Target("open/lost-boot", "open after a system crash, each GiB of items (ms)", 300, False),
    Target("open/unflushed", "the same, of items not known as flushed (ms)", 300, False),
    Target("memory/outstanding", "consumer's memory, each item in hand (B)", 48, False),
    Target("memory/backlog", "consumer's memory, 1e7 items of backlog (KiB)", 64, False),
    Target("outstanding/reserve/lease/10000", "reserve past 10,000 leases (us)", 5, False),
    Target("outstanding/reserve/lease/32000", "reserve past 32,000 leases (us)", 5, False),
    Target("forward/redis", "forward to Redis / redis-py by hand", 0.9),
    Target("forward/postgres", "forward to PostgreSQL / psycopg by hand", 0.9),
    Target("forward/nats", "forward to NATS / nats-py by hand", 0.9),
    Target("idle/cpu", "blocked reserve (% of a core)", 0.5, False),
)

AGAINST_PEERS = (
    "one-process/SimpleQueue",
    "1-to-1/multiprocessing.Queue",
    "1-to-1/pyzmq ipc",
    "4-to-1/multiprocessing.Queue",
    "4-to-1/pyzmq ipc",
    "batch/pyzmq ipc",
    "batch-4/pyzmq ipc",
    "cycle/group",
    "cycle/sync",
)
"""What peers.svg shows."""


def markdown(reports: Sequence[harness.Report]) -> str:
    """The table of targets with what was measured: median, then the spread of the rounds."""
    found = {figure.key: figure for report in reports for figure in report.figures}
    lines = ["| figure | target | measured | |", "|---|---|---|---|"]
    for target in TARGETS:
        bound = f"{'>=' if target.at_least else '<='} {target.bound:g}"
        figure = found.get(target.key)
        if figure is None:
            lines.append(f"| {target.what} | {bound} | not measured | |")
            continue
        value, low, high = figure.median, min(figure.values), max(figure.values)
        verdict = "reached" if target.met(value) else "MISSED"
        lines.append(
            f"| {target.what} | {bound} | {value:.2f} ({low:.2f} .. {high:.2f}) | {verdict} |"
        )
    return "\n".join(lines) + "\n"


def _draw(found: dict[str, list[harness.Report]], facts: dict[str, Any]) -> None:
    """One page of charts a benchmark, and one of the ratios."""
    caption = ", ".join(f"{key} {value}" for key, value in facts.items())
    for name, reports in found.items():
        (RESULTS / f"{name}.svg").write_text(plot.reports(reports, caption))
    figures = {
        one.key: one for reports in found.values() for each in reports for one in each.figures
    }
    names = {target.key: target.what for target in TARGETS}
    shown = [(names[key], figures[key]) for key in AGAINST_PEERS if key in figures]
    if len(shown) == len(AGAINST_PEERS):
        title = "How many times as fast, items of 100 bytes"
        (RESULTS / "peers.svg").write_text(plot.ratios(title, shown, caption))


def main() -> None:
    """Runs everything, which takes some ten minutes on a quiet machine."""
    arguments = harness.parser(__doc__).parse_args()
    harness.refuse_debug_build()
    options = harness.scratch(arguments)
    found: dict[str, list[harness.Report]] = {}
    failed: list[str] = []
    try:
        facts = harness.machine(options.directory)
        print("  ".join(f"{key}: {value}" for key, value in facts.items()))
        for module in MODULES:
            begun = time.monotonic()
            try:
                found[module.__name__] = [*module.measure(options)]
            except Exception:  # a peer that is missing or broken costs its own figures only
                traceback.print_exc()
                failed.append(module.__name__)
                continue
            for report in found[module.__name__]:
                harness.show(report)
            print(f"  ({module.__name__}: {time.monotonic() - begun:.0f} s)", flush=True)
        reports = [report for each in found.values() for report in each]
        data = harness.as_json(reports, options)
    finally:
        harness.discard(options)
    table = markdown(reports)
    RESULTS.mkdir(exist_ok=True)
    name = re.sub(r"[^a-z0-9]+", "-", f"{facts['cpu']} {platform.machine()}".lower()).strip("-")
    stem = RESULTS / f"{facts['date']}-{name}"
    text = json.dumps(data, indent=1) + "\n"
    (arguments.json or stem.with_suffix(".json")).write_text(text)
    heading = ", ".join(f"{key} {value}" for key, value in facts.items())
    command = f"python benchmarks/run_all.py --rounds {options.rounds} --seconds {options.seconds}"
    charts = ", ".join(f"[{one}]({one}.svg)" for one in ("peers", *found))
    stem.with_suffix(".md").write_text(f"{heading}\n\n    {command}\n\n{table}\nCharts: {charts}\n")
    _draw(found, facts)
    print("\n" + table)
    if failed:
        sys.exit(f"not measured, see above: {', '.join(failed)}")


if __name__ == "__main__":
    main()
