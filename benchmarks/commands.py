"""Time the subcommands that read or write a large backlog.

`doctor` and `peek --from` are compared with `stats` on a queue of five million items, including the
startup of the interpreter. `export`, `import` and `get --jsonl` are compared with loops that only
convert the same records between dicts and JSON lines in a file. Their startup time is excluded by
subtracting the time of a run with few items. The queues have the default durability.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import harness
from growth import fill
from systems import load

BACKLOG = 5_000_000
ITEMS = 100_000
STARTUP_ITEMS = 1000  # An import without any items would not create its queue.
BODY = json.dumps({"order": 1234567, "customer": "c" * 40, "total": 99.5, "paid": False}).encode()


def _seconds(*words: object, source: Path | None = None, target: Path | None = None) -> float:
    """Run a subcommand with stdin and stdout redirected to files, and return its duration."""
    command = [sys.executable, "-P", "-m", "mpqueue", *map(str, words)]
    with open(source or os.devnull, "rb") as stdin, open(target or os.devnull, "wb") as stdout:
        started = time.monotonic()
        done = subprocess.run(
            command, stdin=stdin, stdout=stdout, stderr=subprocess.PIPE, check=False
        )
        seconds = time.monotonic() - started
    if done.returncode > 1:  # 1 means that the queue is empty.
        raise RuntimeError(f"{command} exited with {done.returncode}: {done.stderr.decode()}")
    return seconds


def _large_backlog(options: harness.Options) -> harness.Report:
    path = options.directory / "backlog"
    fill(path, BACKLOG).close()
    commands = {
        "stats": ["stats", path],
        "doctor": ["doctor", path],
        "peek --from": ["peek", path, "--from", BACKLOG - 10],
    }
    times: dict[str, list[float]] = {name: [] for name in commands}
    for _ in range(options.rounds):
        for name, words in commands.items():
            times[name].append(_seconds(*words) * 1e3)
    load("mpqueue").destroy(path)
    report = harness.Report(f"Subcommands on a queue with {BACKLOG:,} items")
    report.metrics = [harness.Metric(f"commands/{n}/ms", n, ms, "ms") for n, ms in times.items()]
    for name in ("doctor", "peek --from"):
        ratios = [ours / stats for ours, stats in zip(times[name], times["stats"], strict=True)]
        label = f"time of {name} relative to stats"
        report.metrics.append(harness.Metric(f"commands/{name}", label, ratios, "x"))
    return report


def _dumps(records: list[Any], target: Path) -> float:
    # As in _seconds(), the time to truncate the file is excluded.
    with open(target, "w") as file:
        started = time.monotonic()
        for record in records:
            file.write(json.dumps(record) + "\n")
        file.flush()
        os.fsync(file.fileno())  # `export` and `get` also make their output durable.
    return time.monotonic() - started


def _loads(source: Path) -> float:
    started = time.monotonic()
    with open(source) as file:
        for line in file:
            json.loads(line)
    return time.monotonic() - started


def _transfer(directory: Path, items: int) -> dict[str, float]:
    """Export, import and drain `items` items, and return the duration of each step."""
    mpqueue = load("mpqueue")
    first, second, lines, out = (directory / name for name in ("a", "b", "lines", "out"))
    with mpqueue.Queue(first) as q:
        for _ in range(items // 1000):
            q.put_many([BODY] * 1000)
    seconds = {"export": _seconds("export", first, target=lines)}
    seconds["json.dumps"] = _dumps([*map(json.loads, lines.read_text().splitlines())], out)
    seconds["get --jsonl"] = _seconds("get", first, "-n", "all", "--jsonl", target=out)
    seconds["import"] = _seconds("import", second, source=lines)
    seconds["json.loads"] = _loads(lines)
    with mpqueue.Queue(second, create=False) as q:
        if len(q) != items or out.read_bytes().count(b"\n") != items:
            raise RuntimeError(f"{items} items were put, but not all were imported and drained")
    mpqueue.destroy(first)
    mpqueue.destroy(second)
    return seconds


def _json_lines(options: harness.Options) -> harness.Report:
    rows: dict[str, harness.Row] = {}
    for _ in range(options.rounds):
        startup = _transfer(options.directory, STARTUP_ITEMS)
        for name, seconds in _transfer(options.directory, STARTUP_ITEMS + ITEMS).items():
            row = rows.setdefault(name, harness.Row(name, []))
            row.rates.append(ITEMS / (seconds - startup[name]))
    report = harness.Report(f"JSON Lines, items of {len(BODY)} bytes", [*rows.values()])
    for name in ("export", "get --jsonl", "import"):
        bare = "loads" if name == "import" else "dumps"
        report.ratio(f"commands/{name}", f"{name} relative to json.{bare}", name, f"json.{bare}")
    return report


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report milliseconds for the large backlog, and items per second for JSON Lines."""
    return [_large_backlog(options), _json_lines(options)]


if __name__ == "__main__":
    harness.main(__doc__, measure)
