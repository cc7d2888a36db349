"""Taking small items by the thousand: as a numpy array, as one buffer, as objects.

Records of 64 bytes, 10,000 a call, one process; putting them is not measured.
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
    """Records a second, handed out and acked."""
    mpqueue: Any = load("mpqueue")
    rows = load("numpy").zeros((RECORDS, SIZE), "u1")
    ways: dict[str, Callable[[Any], Any]] = {
        "reserve_array": lambda consumer: consumer.reserve_array(RECORDS, ("u1", SIZE)),
        "reserve_batch": lambda consumer: consumer.reserve_batch(RECORDS),
        "reserve_many": lambda consumer: consumer.reserve_many(RECORDS),
    }
    found = {name: harness.Row(name, []) for name in ways}
    with mpqueue.Queue(options.directory / "records", durability="none") as q, q.consumer() as c:
        for _ in range(options.rounds):
            for name, take in ways.items():
                seconds, taken = 0.0, 0
                while seconds < options.seconds / 3:
                    q.put_array(rows, atomic=False)
                    while len(q):
                        begun = time.perf_counter()
                        items = take(c)
                        if name == "reserve_many":
                            c.ack_many(items)
                        else:
                            items.ack()
                        seconds += time.perf_counter() - begun
                        taken += len(items)
                        del items
                found[name].rates.append(taken / seconds)
    mpqueue.destroy(options.directory / "records")
    report = harness.Report(f"Records of {SIZE} bytes, {RECORDS:,} at a time", [*found.values()])
    report.figures = [
        harness.Figure(
            f"records/{name}", f"{name}, millions a second", [r / 1e6 for r in row.rates], "M/s"
        )
        for name, row in found.items()
    ]
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
