"""Measure the CPU usage of a consumer that is blocked in reserve() for ten seconds."""

import time
from collections.abc import Sequence

import harness
from systems import load

SECONDS = 10.0


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report the percentage of one core. One run is enough because it is long."""
    q = load("mpqueue").Queue(options.directory / "idle")
    consumer = q.consumer()
    cpu, started = time.process_time(), time.monotonic()
    if consumer.reserve(timeout=SECONDS) is not None:
        raise RuntimeError("an empty queue delivered an item")
    share = (time.process_time() - cpu) / (time.monotonic() - started)
    q.close()
    report = harness.Report(f"Blocked reserve over {SECONDS:.0f} s")
    report.metrics = [harness.Metric("idle/cpu", "share of one core", [share * 100], "%")]
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
