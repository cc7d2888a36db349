"""Compare durable 4 KB puts into a new queue with SQLite, on filesystems that have a journal.

The first write to a preallocated block costs a journal commit, so a new queue is the worst case.
The filesystems are created on loop devices, which needs root, mkfs.ext4 and mkfs.xfs.
"""

from __future__ import annotations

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
ITEMS = 2000
TURN = 100  # The two contenders alternate after this many items.


@contextmanager
def _mounted(kind: str, directory: Path) -> Iterator[Path]:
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
    ):
        db.execute("PRAGMA journal_mode=WAL")
        db.execute("PRAGMA synchronous=FULL")
        db.execute("CREATE TABLE items (id INTEGER PRIMARY KEY, body BLOB)")
        insert = "INSERT INTO items (body) VALUES (?)"
        rates = _rates(lambda: q.put(BODY), lambda: db.execute(insert, (BODY,)))
    mpqueue.destroy(directory / "queue")
    shutil.rmtree(directory)
    return rates


def measure(options: harness.Options) -> Iterator[harness.Report]:
    """Report each filesystem that can be created here."""
    for kind in "ext4", "xfs":
        if os.geteuid() != 0 or not shutil.which(f"mkfs.{kind}"):
            print(f"skipping {kind}: it needs root and mkfs.{kind}", file=sys.stderr)
            continue
        with _mounted(kind, options.directory) as point:
            ours, sqlite = zip(*(_round(point / "run") for _ in range(options.rounds)), strict=True)
        rows = [harness.Row("mpqueue", list(ours)), harness.Row("SQLite WAL FULL", list(sqlite))]
        report = harness.Report(
            f"Durable puts of 4 KB into a new queue, {kind} with a journal", rows
        )
        report.ratio(f"journal/{kind}", "relative to SQLite", *(row.name for row in rows))
        yield report


if __name__ == "__main__":
    harness.main(__doc__, measure)
