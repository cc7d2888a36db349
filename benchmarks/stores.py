"""Compare StoreQueue on each store with Queue ("ring"), using threads in one process.

Producers put 100-byte items for --seconds. One consumer then reserves, decodes and acks them in
batches of 500 for at most the same time, and flushes. Every round runs every case. The memory store
with durability "none" shows the overhead of StoreQueue itself.

--publish writes results/stores.json and results/stores.md. It keeps other stored cases from the
same machine, date and commit, so the cases can be measured in several runs.
"""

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
GROUP = 500  # the consumer's batch size
SWEEPS = {
    "durability": "none,group,sync",
    "codec": "bytes,json",
    "batch": "1,100",
    "producers": "1,4,16,64",
    "backend": ",".join(BACKENDS),
}
RESULTS = harness.RESULTS / "stores.json"


def rates(case: dict[str, str], options: harness.Options) -> tuple[float, float]:
    """Return the put rate and the reserve-and-ack rate, in items per second."""
    producers, batch, codec = int(case["producers"]), int(case["batch"]), case["codec"]
    directory = Path(tempfile.mkdtemp(dir=options.directory))
    make = BACKENDS[case["backend"]]
    store = None if make is None else make(directory / "queue")
    settings: dict[str, Any] = {
        "durability": case["durability"],
        "codec": None if codec == "bytes" else codec,
    }
    queue: Any = (
        mpqueue.Queue(directory / "queue", **settings)
        if store is None
        else StoreQueue(store, **settings)
    )
    value, ready = VALUES[codec], threading.Barrier(producers + 1)
    deadline = 0.0

    def produce() -> None:
        ready.wait()
        while time.perf_counter() < deadline:
            if batch == 1:
                queue.put(value)
            else:
                queue.put_many([value] * batch)

    threads = [threading.Thread(target=produce) for _ in range(producers)]
    for thread in threads:
        thread.start()
    started = time.perf_counter()
    deadline = started + options.seconds
    ready.wait()
    for thread in threads:
        thread.join()
    put = time.perf_counter() - started
    count = len(queue)
    with queue.consumer() as consumer:
        started = time.perf_counter()
        done = 0
        while done < count and time.perf_counter() < started + options.seconds:
            items = consumer.reserve_many(GROUP, timeout=0)
            done += len([item.value for item in items])
            consumer.ack_many(items)
        queue.flush()
        taken = time.perf_counter() - started
    queue.close()
    if store is None:
        mpqueue.destroy(directory / "queue")
    else:
        store.close()
    shutil.rmtree(directory)
    return count / put, done / taken


def sweep(cases: list[dict[str, str]], options: harness.Options) -> dict[str, Any]:
    """Return both rates for every round, keyed by each case's space-separated settings."""
    measured: dict[str, Any] = {}
    for _, case in itertools.product(range(options.rounds), cases):
        row = measured.setdefault(" ".join(case.values()), {"put": [], "take": []})
        for column, rate in zip(row.values(), rates(case, options), strict=True):
            column.append(round(rate))
    return measured


def page(results: dict[str, Any]) -> str:
    """Format the results as Markdown."""

    def cell(values: list[int]) -> str:
        return f"{statistics.median(values):,.0f} ({min(values):,} .. {max(values):,})"

    lines = ["# Throughput of StoreQueue and Queue", "", harness.describe(results["machine"])]
    if "note" in results:
        lines += ["", results["note"]]
    lines += ["", "```", *results["commands"], "```", ""]
    lines += ["Rates are items per second: the median of the rounds (minimum .. maximum)."]
    lines += ["The `ring` backend is `mpqueue.Queue`.", ""]
    lines += [f"| {' | '.join(SWEEPS)} | put | reserved and acked |", "|---" * 7 + "|"]
    for case, row in results["cases"].items():
        lines.append(f"| {' | '.join([*case.split(), *map(cell, row.values())])} |")
    return "\n".join(lines) + "\n"


def as_json(results: dict[str, Any]) -> str:
    """Format the results as JSON with one line per case."""
    head = json.dumps({key: results[key] for key in results if key != "cases"}, indent=1)
    rows = ",\n".join(f'  "{case}": {json.dumps(row)}' for case, row in results["cases"].items())
    return head.removesuffix("\n}") + f',\n "cases": {{\n{rows}\n }}\n}}\n'


def publish(results: dict[str, Any]) -> None:
    """Write the result files, keeping other cases from the same machine, date and commit."""
    before = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    if before.get("machine") == results["machine"]:
        commands = list(dict.fromkeys(before["commands"] + results["commands"]))
        results = {**results, "commands": commands, "cases": before["cases"] | results["cases"]}
    RESULTS.write_text(as_json(results))
    RESULTS.with_suffix(".md").write_text(page(results))


def main() -> None:
    """Measure every combination of the settings given on the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    for name, default in SWEEPS.items():
        parser.add_argument(
            f"--{name}", default=default, help=f"values to test (default: {default})"
        )
    parser.add_argument(
        "--seconds", type=float, default=0.15, help="duration of each phase (default: 0.15)"
    )
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds (default: 3)")
    parser.add_argument("--dir", type=Path, help="directory for temporary queues (default: build/)")
    parser.add_argument("--publish", action="store_true", help="also write to results/")
    args = parser.parse_args()
    harness.refuse_debug_build()
    chosen = itertools.product(*(getattr(args, name).split(",") for name in SWEEPS))
    with harness.scratch(args) as options:
        results = {
            "machine": harness.machine(options.directory),
            "commands": [shlex.join(["python", "benchmarks/stores.py", *sys.argv[1:]])],
            "cases": sweep([dict(zip(SWEEPS, each, strict=True)) for each in chosen], options),
        }
    print(page(results), end="")
    if args.publish:
        publish(results)


if __name__ == "__main__":
    main()
