"""How long opening takes with ten million items of backlog: same boot, and after a lost boot.

The second case is simulated: MPQ_BOOT_ID gives the process another boot id than the one recorded
in the queue, so that control is not trusted and recovery walks the backlog. The page cache stays
warm; a real restart reads the headers from the disk first. Of items that the files know as flushed
(under sync and group all but the last segment's, here after one recovery) headers are checked; of
others, as under none, the bodies too.
"""

from __future__ import annotations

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
begun = time.monotonic()
q = Queue(sys.argv[1], create=False)
print(time.monotonic() - begun, len(q))
q.close()
"""


def _open_seconds(path: Path, boot_id: str | None) -> float:
    """Seconds of the Queue() call alone, in a fresh interpreter."""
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
    """Milliseconds of opening a queue of ten million 100-byte items."""
    path = options.directory / "backlog"
    same, unflushed, flushed = [], [], []
    for _ in range(min(options.rounds, 5)):
        fill(path, ITEMS).close()
        same.append(_open_seconds(path, None) * 1e3)
        unflushed.append(_open_seconds(path, str(uuid.uuid4())) * 1e3 / GIB)
        flushed.append(_open_seconds(path, str(uuid.uuid4())) * 1e3 / GIB)
        load("mpqueue").destroy(path)
    report = harness.Report(f"Opening a queue with {ITEMS:,} items of 100 bytes, {GIB:.1f} GiB")
    report.figures = [
        harness.Figure("open/same-boot", "same boot", same, "ms"),
        harness.Figure("open/lost-boot", "after a crash of the system, each GiB", flushed, "ms"),
        harness.Figure(
            "open/unflushed", "the same, of items not known as flushed", unflushed, "ms"
        ),
    ]
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
