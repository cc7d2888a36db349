"""Measure how slow, delayed and failing items affect the other items.

Each scenario leaves some items waiting in a queue. Ordinary items then pass through that queue and
through an empty one in alternating rounds, and the rates and bytes written are compared. The queues
have default options, and items are put in batches of 1,000.
"""

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import harness
from systems import load

BATCH = [b"x" * 100] * 1000
MILLION = 1_000_000
HOUR = 3600.0
PACED_ITEMS, PACED_RATE = 100, 50  # items, and items per second

LOAD = """
import sys, mpqueue

def anonymous():
    lines = open("/proc/self/smaps_rollup").read().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("Anonymous:")) * 1024

with mpqueue.Queue(sys.argv[1]) as q:
    before = anonymous()
    with q.consumer() as consumer:
        consumer.reserve(0)
        print(anonymous() - before)
"""


def _in_flight(q: Any, consumer: Any) -> object:
    q.put(b"slow")
    return consumer.reserve()


def _delayed(q: Any, consumer: Any) -> None:
    for _ in range(MILLION // len(BATCH)):
        q.put_many(BATCH, delay=HOUR)


def _retries(q: Any, consumer: Any) -> None:
    for _ in range(MILLION // len(BATCH)):
        q.put_many(BATCH)
        for _ in BATCH:
            consumer.reserve().nack(HOUR)


def _large(q: Any, consumer: Any) -> None:
    for _ in range(160):
        q.put_many([b"x" * 10_000] * 100, delay=HOUR)


# The setup function and the number of ordinary items in all rounds together.
SCENARIOS: dict[str, tuple[Callable[[Any, Any], object], int]] = {
    "one item in flight": (_in_flight, 20 * MILLION),
    "a million delayed items": (_delayed, 2 * MILLION),
    "a million waiting retries": (_retries, 2 * MILLION),
    "16,000 delayed items of 10 KB": (_large, 2 * MILLION),
}


@contextmanager
def _queue(path: Path) -> Iterator[tuple[Any, Any]]:
    mpqueue: Any = load("mpqueue")
    with mpqueue.Queue(path) as q, q.consumer() as consumer:
        yield q, consumer
    mpqueue.destroy(path)


def _written() -> int:
    """Return the bytes of page cache that this process has made dirty."""
    fields = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(fields["write_bytes"])


def _pass_items(q: Any, consumer: Any, items: int) -> tuple[float, int]:
    """Put, reserve and ack ordinary items. Return the rate and the bytes written."""
    reserve, before, started = consumer.reserve, _written(), time.perf_counter()
    for _ in range(items // len(BATCH)):
        q.put_many(BATCH)
        for _ in BATCH:
            reserve(0).ack()
    rate = items / (time.perf_counter() - started)
    consumer.checkpoint()
    return rate, _written() - before


def _slowest_reserve(q: Any, consumer: Any) -> float:
    """Return the duration of the slowest of 200,000 reserves, in milliseconds."""
    slowest = 0.0
    for _ in range(200):
        q.put_many(BATCH)
        for _ in BATCH:
            started = time.perf_counter()
            item = consumer.reserve(0)
            slowest = max(slowest, time.perf_counter() - started)
            item.ack()
    return slowest * 1e3


def _paced_bytes(q: Any, consumer: Any) -> float:
    """Return the KiB written per item when single items arrive slowly."""
    before = _written()
    for _ in range(PACED_ITEMS):
        q.put(BATCH[0])
        consumer.reserve(0).ack()
        time.sleep(1 / PACED_RATE)
    return (_written() - before) / PACED_ITEMS / 1024


def _duration(call: Callable[[], object]) -> float:
    durations = []
    for _ in range(200):
        started = time.perf_counter()
        call()
        durations.append(time.perf_counter() - started)
    return statistics.median(durations)


def _scenario(options: harness.Options, name: str) -> harness.Report:
    setup, items = SCENARIOS[name]
    values: dict[tuple[str, str], list[float]] = {}

    def add(label: str, unit: str, value: float) -> None:
        values.setdefault((label, unit), []).append(value)

    with (
        _queue(options.directory / "waiting") as (q, consumer),
        _queue(options.directory / "empty") as (empty, other),
    ):
        kept = setup(q, consumer)
        for pair in (q, consumer), (empty, other):  # Reach the steady state.
            _pass_items(*pair, 400_000)
        for _ in range(options.rounds):
            rate, written = _pass_items(q, consumer, items // options.rounds)
            plain_rate, plain_written = _pass_items(empty, other, items // options.rounds)
            add("rate of ordinary items", "x", rate / plain_rate)
            if plain_written:  # Nothing is counted on tmpfs.
                add("bytes written", "x", written / plain_written)
            for call in "qsize", "empty", "full", "stats":
                ratio = _duration(getattr(q, call)) / _duration(getattr(empty, call))
                add(f"duration of {call}()", "x", ratio)
        add("slowest reserve", "ms", _slowest_reserve(q, consumer))
        add("written per item at 50 items/s", "KiB", _paced_bytes(q, consumer))
        waiting = len(q)
        if kept is None and waiting == MILLION:
            consumer.close()
            command = [sys.executable, "-P", "-c", LOAD, os.fspath(q.path)]
            add("consumer memory per item", "B", int(subprocess.check_output(command)) / waiting)
            started = time.perf_counter()
            with q.consumer():
                add("opening a consumer", "ms", (time.perf_counter() - started) * 1e3)
    report = harness.Report(f"With {name} (ratios are relative to an empty queue)")
    report.metrics = [
        harness.Metric(f"flow/{name}/{label}", label, measured, unit)
        for (label, unit), measured in values.items()
    ]
    return report


def _footprint(options: harness.Options) -> harness.Report:
    mpqueue: Any = load("mpqueue")
    path = options.directory / "footprint"
    report = harness.Report("Disk space")
    for label, limit, items in ("one item", None, 1), ("peak with max_bytes=1 MiB", 1 << 20, 500):
        peak = 0
        with mpqueue.Queue(path, max_bytes=limit) as q, q.consumer() as consumer:
            for _ in range(items):
                q.put_many(BATCH[:items])
                peak = max(peak, q.stats().disk_bytes)
                consumer.ack_many(consumer.reserve_many(items))
        mpqueue.destroy(path)
        report.metrics.append(harness.Metric(f"flow/disk/{label}", label, [peak / 2**20], "MiB"))
    return report


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report each scenario, and the disk space of small queues."""
    return [*(_scenario(options, name) for name in SCENARIOS), _footprint(options)]


if __name__ == "__main__":
    harness.main(__doc__, measure)
