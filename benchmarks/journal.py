"""Compare durable 4 KB puts into a new queue with SQLite, on filesystems that have a journal.

The first write to a preallocated block costs a journal commit, so a new queue is the worst case.
"write + fdatasync" is an upper bound: it overwrites a file that was zeroed before the measurement.
The filesystems are created on loop devices, which needs root, mkfs.ext4 and mkfs.xfs.
"""

import os
import shutil
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import harness
from systems import load

BODY = os.urandom(4096)
RECORD = bytes(64) + BODY  # an item with a header, like a frame of mpqueue
ITEMS = 2000
TURN = 100  # The contenders alternate after this many items.


def can_mount(kind: str) -> bool:
    """Return whether `mounted()` can work here, and print a notice if it cannot."""
    if os.geteuid() == 0 and shutil.which(f"mkfs.{kind}"):
        return True
    print(f"skipping {kind}: it needs root and mkfs.{kind}", file=sys.stderr)
    return False


@contextmanager
def mounted(kind: str, directory: Path) -> Iterator[Path]:
    """Mount a new filesystem of this kind on a loop device, and yield its path."""
    image, point = directory / f"{kind}.img", directory / kind
    point.mkdir()
    with image.open("wb") as file:
        file.truncate(1 << 30)
    subprocess.run([f"mkfs.{kind}", "-q", image], check=True)
    subprocess.run(["mount", "-o", "loop", image, point], check=True)
    try:
        yield point
    finally:
        subprocess.run(["umount", point], check=True)
        image.unlink()
        point.rmdir()


def _rates(*puts: Callable[[], object]) -> list[float]:
    seconds = [0.0] * len(puts)
    for _ in range(ITEMS // TURN):
        for index, put in enumerate(puts):
            started = time.perf_counter()
            for _ in range(TURN):
                put()
            seconds[index] += time.perf_counter() - started
    return [ITEMS / each for each in seconds]


def _round(directory: Path) -> list[float]:
    mpqueue: Any = load("mpqueue")
    directory.mkdir()
    with (
        mpqueue.Queue(directory / "queue") as q,
        closing(sqlite3.connect(directory / "db", isolation_level=None)) as db,
        open(directory / "file", "wb", buffering=0) as file,
    ):
        for _ in range(ITEMS + ITEMS // 10):  # Small writes keep the page cache's units small.
            file.write(bytes(4096))
        os.fsync(file.fileno())
        file.seek(0)
        db.execute("PRAGMA journal_mode=WAL")
        db.execute("PRAGMA synchronous=FULL")
        db.execute("CREATE TABLE items (id INTEGER PRIMARY KEY, body BLOB)")
        insert = "INSERT INTO items (body) VALUES (?)"

        def overwrite() -> None:
            file.write(RECORD)
            os.fdatasync(file.fileno())

        rates = _rates(lambda: q.put(BODY), lambda: db.execute(insert, (BODY,)), overwrite)
    mpqueue.destroy(directory / "queue")
    shutil.rmtree(directory)
    return rates


def measure(options: harness.Options) -> Iterator[harness.Report]:
    """Report each filesystem that can be created here."""
    for kind in "ext4", "xfs":
        if not can_mount(kind):
            continue
        with mounted(kind, options.directory) as point:
            rates = zip(*(_round(point / "run") for _ in range(options.rounds)), strict=True)
        names = "mpqueue", "SQLite WAL FULL", "write + fdatasync"
        rows = [harness.Row(name, list(each)) for name, each in zip(names, rates, strict=True)]
        report = harness.Report(
            f"Durable puts of 4 KB into a new queue, {kind} with a journal", rows
        )
        report.ratio(f"journal/{kind}", "relative to SQLite", names[0], names[1])
        report.ratio(f"journal/{kind}/limit", "upper bound relative to SQLite", names[2], names[1])
        yield report


if __name__ == "__main__":
    harness.main(__doc__, measure)
