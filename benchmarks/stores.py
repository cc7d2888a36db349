"""Threads of one process over each store, and over the ring: items per second.

Producers put 100-byte items for the given time; then one consumer reserves, decodes and acks them,
500 together, for that time at most, and flushes. Each round runs all cases in turn; a figure is the
median of the rounds, with the lowest and the highest. Memory under "none" is what StoreQueue itself
costs.

--publish writes results/stores.json and results/stores.md. Cases that were not run stay as they are
there, if they are of this machine and day: so the sweep can be made in pieces.
"""

from __future__ import annotations

import argparse
import itertools
import json
import shlex
import shutil
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import harness
import mpqueue
from mpqueue.stores import LmdbStore, MemoryStore, RocksdbStore, SqliteStore, StoreQueue

BACKENDS: dict[str, Callable[[Path], Any] | None] = {
    "ring": None,
    "memory": lambda path: MemoryStore(),
    "sqlite": SqliteStore,
    "lmdb": LmdbStore,
    "rocksdb": RocksdbStore,
}
VALUES: dict[str, Any] = {"bytes": b"x" * 100, "json": {"text": "x" * 80, "n": 1}}
GROUP = 500  # items that the consumer reserves, and acks, together
SWEEPS = {
    "durability": "none,group,sync",
    "codec": "bytes,json",
    "batch": "1,100",
    "producers": "1,4,16,64",
    "backend": ",".join(BACKENDS),
}
RESULTS = Path(__file__).resolve().parent / "results" / "stores.json"


def rates(case: dict[str, str], options: harness.Options) -> tuple[float, float]:
    """Items put, and items reserved and acked, per second."""
    producers, batch, codec = int(case["producers"]), int(case["batch"]), case["codec"]
    directory = Path(tempfile.mkdtemp(dir=options.directory))
    make = BACKENDS[case["backend"]]
    store = None if make is None else make(directory / "queue")
    given: dict[str, Any] = {
        "durability": case["durability"],
        "codec": None if codec == "bytes" else codec,
    }
    queue: Any = (
        mpqueue.Queue(directory / "queue", **given) if store is None else StoreQueue(store, **given)
    )
    value, ready = VALUES[codec], threading.Barrier(producers + 1)
    ends = 0.0

    def produce() -> None:
        ready.wait()
        while time.perf_counter() < ends:
            if batch == 1:
                queue.put(value)
            else:
                queue.put_many([value] * batch)

    threads = [threading.Thread(target=produce) for _ in range(producers)]
    for thread in threads:
        thread.start()
    begun = time.perf_counter()
    ends = begun + options.seconds
    ready.wait()
    for thread in threads:
        thread.join()
    put = time.perf_counter() - begun
    count = len(queue)
    with queue.consumer() as consumer:
        begun = time.perf_counter()
        done = 0
        while done < count and time.perf_counter() < begun + options.seconds:
            items = consumer.reserve_many(GROUP, timeout=0)
            done += len([item.value for item in items])
            consumer.ack_many(items)
        queue.flush()
        taken = time.perf_counter() - begun
    queue.close()
    if store is None:
        mpqueue.destroy(directory / "queue")
    else:
        store.close()
    shutil.rmtree(directory)
    return count / put, done / taken


def sweep(cases: list[dict[str, str]], options: harness.Options) -> dict[str, Any]:
    """The rate of each round, put and taken, by the words of its case."""
    found: dict[str, Any] = {}
    for _, case in itertools.product(range(options.rounds), cases):
        row = found.setdefault(" ".join(case.values()), {"put": [], "take": []})
        for column, rate in zip(row.values(), rates(case, options), strict=True):
            column.append(round(rate))
    return found


def page(results: dict[str, Any]) -> str:
    """As Markdown."""

    def cell(values: list[int]) -> str:
        return f"{statistics.median(values):,.0f} ({min(values):,} .. {max(values):,})"

    lines = ["# Stores and the ring: items per second", ""]
    lines += [f"- {key}: {value}" for key, value in results["machine"].items()]
    lines += ["", "```", *results["commands"], "```", ""]
    lines += ["Median of the rounds (lowest .. highest).", ""]
    lines += [f"| {' | '.join(SWEEPS)} | put | reserved and acked |", "|---" * 7 + "|"]
    for case, row in results["cases"].items():
        lines.append(f"| {' | '.join([*case.split(), *map(cell, row.values())])} |")
    return "\n".join(lines) + "\n"


def as_json(results: dict[str, Any]) -> str:
    """With a line for each case."""
    head = json.dumps({key: results[key] for key in ("machine", "commands")}, indent=1)
    rows = ",\n".join(f'  "{case}": {json.dumps(row)}' for case, row in results["cases"].items())
    return head.removesuffix("\n}") + f',\n "cases": {{\n{rows}\n }}\n}}\n'


def publish(results: dict[str, Any]) -> None:
    """See the module."""
    before = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    if before.get("machine") == results["machine"]:
        commands = list(dict.fromkeys(before["commands"] + results["commands"]))
        results = {**results, "commands": commands, "cases": before["cases"] | results["cases"]}
    RESULTS.write_text(as_json(results))
    RESULTS.with_suffix(".md").write_text(page(results))


def main() -> None:
    """The sweep that the options name."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    for name, default in SWEEPS.items():
        parser.add_argument(f"--{name}", default=default, help=f"default: {default}")
    parser.add_argument("--seconds", type=float, default=0.15, help="of each (default 0.15)")
    parser.add_argument("--rounds", type=int, default=3, help="default 3")
    parser.add_argument("--dir", type=Path, help="where queues are made (default: build/)")
    parser.add_argument("--publish", action="store_true", help="also write to results/")
    args = parser.parse_args()
    harness.refuse_debug_build()
    chosen = itertools.product(*(getattr(args, name).split(",") for name in SWEEPS))
    options = harness.scratch(args)
    try:
        results = {
            "machine": harness.machine(options.directory),
            "commands": [shlex.join(["python", "benchmarks/stores.py", *sys.argv[1:]])],
            "cases": sweep([dict(zip(SWEEPS, each, strict=True)) for each in chosen], options),
        }
    finally:
        harness.discard(options)
    print(page(results), end="")
    if args.publish:
        publish(results)


if __name__ == "__main__":
    main()
