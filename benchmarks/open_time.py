"""Time opening a queue of ten million items, normally and after a simulated system crash.

MPQ_BOOT_ID simulates a reboot, so recovery discards the control file and scans the backlog. The
page cache stays warm, whereas recovery after a real reboot must also read from the disk.

Recovery checks only the headers of items that are recorded as flushed, and also the bodies of all
other items. The first recovery here measures unflushed items. It flushes them, so the second
recovery measures flushed items.
"""

import os
import subprocess
import sys
import uuid
from collections.abc import Sequence
from pathlib import Path

import harness
from growth import fill
from systems import FRAME_BYTES, load

ITEMS = 10_000_000
GIB = ITEMS * FRAME_BYTES / 2**30

OPEN = """
import sys, time
from mpqueue import Queue
started = time.monotonic()
q = Queue(sys.argv[1], create=False)
print(time.monotonic() - started, len(q))
q.close()
"""


def _open_seconds(path: Path, boot_id: str | None) -> float:
    """Return the duration of the Queue() call in a new interpreter, in seconds."""
    environment = dict(os.environ)
    environment.pop("MPQ_BOOT_ID", None)
    if boot_id is not None:
        environment["MPQ_BOOT_ID"] = boot_id
    done = subprocess.run(
        [sys.executable, "-P", "-c", OPEN, str(path)],
        env=environment,
        capture_output=True,
        text=True,
        check=True,
    )
    seconds, depth = done.stdout.split()
    if int(depth) != ITEMS:
        raise RuntimeError(f"{depth} items after opening {path}, expected {ITEMS}")
    return float(seconds)


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report the time to open in milliseconds, and recovery times in milliseconds per GiB."""
    path = options.directory / "backlog"
    same, unflushed, flushed = [], [], []
    for _ in range(min(options.rounds, 3)):
        fill(path, ITEMS).close()
        same.append(_open_seconds(path, None) * 1e3)
        unflushed.append(_open_seconds(path, str(uuid.uuid4())) * 1e3 / GIB)
        flushed.append(_open_seconds(path, str(uuid.uuid4())) * 1e3 / GIB)
        load("mpqueue").destroy(path)
    report = harness.Report(f"Opening a queue with {ITEMS:,} items of 100 bytes, {GIB:.1f} GiB")
    report.metrics = [
        harness.Metric("open/same-boot", "normal open", same, "ms"),
        harness.Metric("open/lost-boot", "recovery per GiB of flushed items", flushed, "ms"),
        harness.Metric("open/unflushed", "recovery per GiB of unflushed items", unflushed, "ms"),
    ]
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
