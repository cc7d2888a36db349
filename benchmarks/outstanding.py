"""Time reserve and ack with many items in flight, with and without leases.

Each round reserves `outstanding` items and then times further reserve() and ack() calls. "expiry"
is the duration of the first reserve() after all leases expire, divided by the number of leases.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import harness
from systems import load

OUTSTANDING = (0, 10_000, 32_000, 100_000)
TIMED = 500
LEASES = {"no lease": None, "lease": 3600.0}
BODY = b"x" * 100


def _round(path: Path, lease: float | None, outstanding: int) -> dict[str, float]:
    """Return the microseconds per operation."""
    mpqueue: Any = load("mpqueue")
    measured: dict[str, float] = {}
    with mpqueue.Queue(path, durability="none", lease_timeout=lease) as q:
        for _ in range(0, outstanding + TIMED, 500):
            q.put_many([BODY] * 500)
        with q.consumer() as c:
            held = c.reserve_many(outstanding) if outstanding else []
            started = time.perf_counter()
            timed = [c.reserve(0) for _ in range(TIMED)]
            measured["reserve"] = (time.perf_counter() - started) / TIMED * 1e6
            started = time.perf_counter()
            for item in timed:
                item.ack()
            measured["ack"] = (time.perf_counter() - started) / TIMED * 1e6
            if lease is not None and outstanding:
                for item in held:
                    item.extend_lease(0)
                time.sleep(0.001)  # Let the leases expire.
                started = time.perf_counter()
                first = c.reserve(0)
                measured["expiry"] = (time.perf_counter() - started) / outstanding * 1e6
                if first is None or q.stats().leases_expired != outstanding:
                    raise RuntimeError(f"expected {outstanding} expired leases and a redelivery")
            c.rewind()
    mpqueue.destroy(path)
    return measured


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report the cost of each operation by the number of items in flight."""
    path = options.directory / "outstanding"
    report = harness.Report("Time per operation with items in flight")
    for name, lease in LEASES.items():
        for outstanding in OUTSTANDING:
            rounds = [_round(path, lease, outstanding) for _ in range(options.rounds)]
            for label in rounds[0]:
                report.metrics.append(
                    harness.Metric(
                        f"outstanding/{label}/{name}/{outstanding}",
                        f"{label}, {outstanding:,} in flight, {name}",
                        [one[label] for one in rounds],
                        "us",
                    )
                )
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
