"""Measure how throughput changes with the backlog, the open handles and the number of producers.

The cases alternate within each round. A ratio of 1 means that there is no slowdown.
"""

import statistics
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import harness
import systems
from mpqueue._util import plural
from systems import BODY, FRAME_BYTES, load

BACKLOGS = (1_000, 100_000, 10_000_000)
MEMBERS = (1, 16, 256)
PRODUCERS = (1, 8, 64)
TURN_S = 0.05  # Short turns spread a temporary slowdown of the machine over all cases.
CHUNK = 4_000
SEGMENT = 16 << 20  # the default segment_size


def fill(path: Path, items: int) -> Any:
    """Return an open queue that contains `items` items and has capacity for twice as many."""
    segments = max(4, 2 * items * FRAME_BYTES // SEGMENT + 4)
    q = load("mpqueue").Queue(path, durability="none", max_segments=segments)
    bodies = [BODY] * CHUNK
    for _ in range(items // CHUNK):
        q.put_many(bodies)
    q.put_many(bodies[: items % CHUNK])
    return q


def _cycles(q: Any, consumer: Any, seconds: float) -> float:
    """Return the put-reserve-ack cycles per second. The backlog stays constant."""
    put, reserve = q.put, consumer.reserve
    started, count = time.perf_counter(), 0
    while (spent := time.perf_counter() - started) < seconds:
        for _ in range(1000):
            put(BODY)
            reserve().ack()
        count += 1000
    return count / spent


def _alternate(options: harness.Options, queues: dict[str, Any]) -> list[harness.Row]:
    rows = {name: harness.Row(name, []) for name in queues}
    with ExitStack() as stack:
        consumers = {name: stack.enter_context(q.consumer()) for name, q in queues.items()}
        for name, q in queues.items():
            _cycles(q, consumers[name], options.seconds / 4)
        for _ in range(options.rounds):
            turns = [
                [_cycles(q, consumers[name], TURN_S) for name, q in queues.items()]
                for _ in range(max(1, int(options.seconds / 2 / TURN_S)))
            ]
            for row, rates in zip(rows.values(), zip(*turns, strict=True), strict=True):
                row.rates.append(statistics.mean(rates))
    return [*rows.values()]


def _add_slowdown(report: harness.Report, key: str, label: str) -> harness.Report:
    """Add the per-round ratio of the slowest case to the first case."""
    rounds = zip(*(row.rates for row in report.rows), strict=True)
    worst = [min(rates) / rates[0] for rates in rounds]
    report.metrics.append(harness.Metric(f"growth/{key}", label, worst, "x"))
    return report


def _backlog(options: harness.Options) -> harness.Report:
    with ExitStack() as stack:
        queues = {}
        for items in BACKLOGS:
            path = options.directory / f"backlog-{items}"
            stack.callback(load("mpqueue").destroy, path)
            q = queues[f"backlog of {items:,}"] = stack.enter_context(fill(path, items))
            q.flush()  # Otherwise, kernel writeback would disturb the measurements.
        rows = _alternate(options, queues)
    report = harness.Report("One process: put + reserve + ack, by backlog, policy none", rows)
    return _add_slowdown(report, "backlog", "slowest relative to the smallest backlog")


def _members(options: harness.Options) -> harness.Report:
    context = harness.CONTEXT
    with ExitStack() as stack:
        queues, ready, finished = {}, context.Semaphore(0), context.Event()

        def hold(path: Path, members: int) -> None:
            with ExitStack() as handles:
                for _ in range(members):
                    handles.enter_context(load("mpqueue").Queue(path))
                ready.release()
                finished.wait()

        for members in MEMBERS:
            path = options.directory / f"members-{members}"
            stack.callback(load("mpqueue").destroy, path)
            load("mpqueue").Queue(path, durability="none").close()
            if members > 1:
                other = context.Process(target=hold, args=(path, members - 1))
                other.start()
                stack.callback(other.join)
                stack.callback(finished.set)
                ready.acquire()
            queues[plural.count(members, "handle")] = stack.enter_context(
                load("mpqueue").Queue(path)
            )
        rows = _alternate(options, queues)
    report = harness.Report("One process: put + reserve + ack, by open handles, policy none", rows)
    return _add_slowdown(report, "members", "slowest relative to 1 handle")


def _producers(options: harness.Options) -> harness.Report:
    system = systems.Mpqueue("none", segment_size=1 << 22, max_segments=4, keep_segments=4)
    rows = [harness.Row(plural.count(producers, "producer"), []) for producers in PRODUCERS]
    items = int(options.seconds * 4_000_000)  # enough for several time slices per producer
    for _ in range(options.rounds):
        for row, producers in zip(rows, PRODUCERS, strict=True):
            row.rates.append(harness.run_once(system, producers, 1, items, options.directory))
    report = harness.Report("Separate consumer process, by producers, policy none", rows)
    report.ratio("growth/producers", "64 producers relative to 8", rows[2].name, rows[1].name)
    report.ratio("growth/producers-8", "8 producers relative to 1", rows[1].name, rows[0].name)
    return report


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report rates by backlog, open handles and producers."""
    return [_backlog(options), _members(options), _producers(options)]


if __name__ == "__main__":
    harness.main(__doc__, measure)
