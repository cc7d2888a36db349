"""Compare put, reserve and ack in a single process with the standard library's queues."""

from __future__ import annotations

from collections.abc import Sequence

import harness
import systems


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report the rate for single 100-byte items with durability="none"."""
    contenders = harness.available(
        systems.Mpqueue("none"), systems.MultiprocessingSimpleQueue(), systems.ThreadQueue()
    )
    report = harness.Report(
        "One process: put + reserve + ack of 100 bytes, policy none",
        harness.interleave(contenders, options, producers=0, consumers=0),
    )
    report.ratio(
        "one-process/SimpleQueue",
        "rate relative to multiprocessing.SimpleQueue put + get",
        "mpqueue none",
        "multiprocessing.SimpleQueue",
    )
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
