"""Measure a consumer's memory per in-flight item and for a large backlog.

Only anonymous memory is counted, because mapped segments are part of the page cache. Items are
reserved with reserve_array(), which neither creates an object per item nor copies the bodies.
"""

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import harness
from growth import fill
from systems import load

HELD = 32_000
BACKLOGS = (2 * HELD, 10_000_000)

HOLD = """
import sys, mpqueue._core.arrays

def anonymous():
    lines = open("/proc/self/smaps_rollup").read().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("Anonymous:")) * 1024

held, length = int(sys.argv[2]), int(sys.argv[3])
with mpqueue.Queue(sys.argv[1]) as q, q.consumer() as consumer:
    consumer._discard_until(10_000)  # Leave the first segment, which is small.
    consumer.reserve().release()
    before = anonymous()
    items = consumer.reserve_array(held, f"V{length}")
    if len(items) != held:
        sys.exit(f"reserved {len(items)} items, expected {held} from one segment")
    print(anonymous() - before, before)
    with items:
        sys.exit()  # An orderly exit returns the items without counting an attempt.
"""


def _hold(path: Path, held: int, length: int) -> tuple[int, int]:
    """Return the bytes allocated by reserving `held` items, and the bytes in use beforehand."""
    done = subprocess.run(
        [sys.executable, "-P", "-c", HOLD, str(path), str(held), str(length)],
        capture_output=True,
        text=True,
        check=True,
    )
    allocated, before = done.stdout.split()
    return int(allocated), int(before)


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report bytes per in-flight item, and the additional KiB for ten million waiting items."""
    per_item: list[float] = []
    baselines: list[list[float]] = []
    for items in BACKLOGS:
        path = options.directory / "memory"
        fill(path, items).close()
        measured = [_hold(path, HELD, 100) for _ in range(min(options.rounds, 5))]
        per_item += [allocated / HELD for allocated, _ in measured]
        baselines.append([before / 1024 for _, before in measured])
        load("mpqueue").destroy(path)
    increase = [large - small for small, large in zip(*baselines, strict=True)]
    report = harness.Report("Memory of a consumer")
    report.metrics = [
        harness.Metric("memory/outstanding", "per in-flight item", per_item, "B"),
        harness.Metric("memory/backlog", "backlog of ten million items", increase, "KiB"),
    ]
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
