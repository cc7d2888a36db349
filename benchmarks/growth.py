"""Whether the queue gets slower as it grows: with its backlog, its members, its producers.

The cases of each kind are measured in turn inside a round; a figure is the slowest of them against
the first, so 1 is flat.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import harness
import systems
from systems import BODY, FRAME_BYTES, load

BACKLOGS = (1_000, 100_000, 10_000_000)
MEMBERS = (1, 16, 256)
PRODUCERS = (1, 8, 64)
TURN_S = 0.05  # short, so that a slow moment of the machine meets every case
CHUNK = 4_000
SEGMENT = 16 << 20  # the default


def fill(path: Path, items: int) -> Any:
    """An open queue with so many items, and a ring that holds twice as many."""
    segments = max(4, 2 * items * FRAME_BYTES // SEGMENT + 4)
    q = load("mpqueue").Queue(path, durability="none", max_segments=segments)
    bodies = [BODY] * CHUNK
    for _ in range(items // CHUNK):
        q.put_many(bodies)
    q.put_many(bodies[: items % CHUNK])
    return q


def _cycles(q: Any, consumer: Any, seconds: float) -> float:
    """Items a second that are put, reserved and acked; the backlog stays as it is."""
    put, reserve = q.put, consumer.reserve
    begun, count = time.perf_counter(), 0
    while (spent := time.perf_counter() - begun) < seconds:
        for _ in range(1000):
            put(BODY)
            reserve().ack()
        count += 1000
    return count / spent


def _in_turn(options: harness.Options, queues: dict[str, Any]) -> list[harness.Row]:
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


def _flatness(report: harness.Report, key: str, what: str) -> harness.Report:
    """Adds the worst of the cases against the first, round by round."""
    rounds = zip(*(row.rates for row in report.rows), strict=True)
    worst = [min(rates) / rates[0] for rates in rounds]
    report.figures.append(harness.Figure(f"growth/{key}", what, worst, "x"))
    return report


def _backlog(options: harness.Options) -> harness.Report:
    with ExitStack() as stack:
        queues = {}
        for items in BACKLOGS:
            path = options.directory / f"backlog-{items}"
            stack.callback(load("mpqueue").destroy, path)
            q = queues[f"backlog of {items:,}"] = stack.enter_context(fill(path, items))
            q.flush()  # or the system writes a gigabyte while the others are measured
        rows = _in_turn(options, queues)
    report = harness.Report("One process: put + reserve + ack, by backlog", rows)
    return _flatness(report, "backlog", "slowest against the smallest backlog")


def _attached(path: Path, members: int) -> Iterator[None]:
    """Another process with so many handles on the queue, which does nothing."""
    with ExitStack() as stack:
        for _ in range(members):
            stack.enter_context(load("mpqueue").Queue(path))
        yield


def _members(options: harness.Options) -> harness.Report:
    context = harness.CONTEXT
    with ExitStack() as stack:
        queues, ready, over = {}, context.Semaphore(0), context.Event()

        def hold(path: Path, members: int) -> None:
            for _ in _attached(path, members):
                ready.release()
                over.wait()

        for members in MEMBERS:
            path = options.directory / f"members-{members}"
            stack.callback(load("mpqueue").destroy, path)
            load("mpqueue").Queue(path, durability="none").close()
            if members > 1:
                other = context.Process(target=hold, args=(path, members - 1))
                other.start()
                stack.callback(other.join)
                stack.callback(over.set)
                ready.acquire()
            queues[f"{members} attached"] = stack.enter_context(load("mpqueue").Queue(path))
        rows = _in_turn(options, queues)
    report = harness.Report("One process: put + reserve + ack, by members attached", rows)
    return _flatness(report, "members", "slowest against 1 member")


def _producers(options: harness.Options) -> harness.Report:
    system = systems.Mpqueue("none", segment_size=1 << 22, max_segments=4, keep_segments=4)
    rows = [harness.Row(f"{producers} -> 1", []) for producers in PRODUCERS]
    items = int(options.seconds * 4_000_000)  # 64 of them have several time slices each
    for _ in range(options.rounds):
        for row, producers in zip(rows, PRODUCERS, strict=True):
            row.rates.append(harness.run_once(system, producers, 1, items, options.directory))
    report = harness.Report("Item by item to 1 consumer, by producers, policy none", rows)
    report.ratio("growth/producers", "64 producers against 8", rows[2].name, rows[1].name)
    report.ratio("growth/producers-8", "8 producers against 1", rows[1].name, rows[0].name)
    return report


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Rates as backlog, members and producers grow."""
    return [_backlog(options), _members(options), _producers(options)]


if __name__ == "__main__":
    harness.main(__doc__, measure)
