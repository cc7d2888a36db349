"""Compare reserving a large batch as a NumPy array, as one buffer and as Item objects.

One process reserves 10,000 records of 64 bytes per call. The puts are not timed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

import harness
from systems import load

RECORDS = 10_000
SIZE = 64


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report the records reserved and acked per second."""
    mpqueue: Any = load("mpqueue")
    rows = load("numpy").zeros((RECORDS, SIZE), "u1")
    variants: dict[str, Callable[[Any], Any]] = {
        "reserve_array": lambda consumer: consumer.reserve_array(RECORDS, ("u1", SIZE)),
        "reserve_buffer": lambda consumer: consumer.reserve_buffer(RECORDS),
        "reserve_many": lambda consumer: consumer.reserve_many(RECORDS),
    }
    measured = {name: harness.Row(name, []) for name in variants}
    with mpqueue.Queue(options.directory / "records", durability="none") as q, q.consumer() as c:
        for _ in range(options.rounds):
            for name, take in variants.items():
                seconds, taken = 0.0, 0
                while seconds < options.seconds / 3:
                    q.put_array(rows, atomic=False)
                    while len(q):
                        started = time.perf_counter()
                        items = take(c)
                        if name == "reserve_many":
                            c.ack_many(items)
                        else:
                            items.ack()
                        seconds += time.perf_counter() - started
                        taken += len(items)
                        del items
                measured[name].rates.append(taken / seconds)
    mpqueue.destroy(options.directory / "records")
    report = harness.Report(f"Records of {SIZE} bytes, {RECORDS:,} at a time", [*measured.values()])
    report.metrics = [
        harness.Metric(
            f"records/{name}", f"{name}, millions per second", [r / 1e6 for r in row.rates], "M/s"
        )
        for name, row in measured.items()
    ]
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
