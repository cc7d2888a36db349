"""`mpqueue bench`: measure throughput and put latency on this machine."""

import argparse
import contextlib
import json
import os
import platform
import tempfile
import textwrap
import time
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import mpqueue
from mpqueue._util.linux import filesystem
from mpqueue.cli.commands.bench import report
from mpqueue.cli.support import arguments, exit_codes, output, queues, render, subprocesses

EXAMPLES = """\
mpqueue bench /var/spool
mpqueue bench --producers 8 --batch 100 --size 1K
mpqueue bench --durability none --seconds 10 --json
"""

PRODUCERS_MAX = 256
BATCH_MAX = 1_000_000
START_TIMEOUT = 60.0


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments."""
    parser.add_argument(
        "path",
        metavar="PATH",
        nargs="?",
        help="directory on the disk to measure (default: a temporary directory)",
    )
    arguments.add_count(
        parser,
        "--producers",
        f"number of producer processes, up to {PRODUCERS_MAX}",
        type=arguments.int_range(1, PRODUCERS_MAX),
        default=2,
    )
    arguments.add_size(parser, "--size", "item size in bytes", default=256)
    arguments.add_count(
        parser,
        "--batch",
        f"items per put call, up to {BATCH_MAX:,}",
        type=arguments.int_range(1, BATCH_MAX),
        default=1,
    )
    arguments.add_durability(parser)
    arguments.add_time(
        parser,
        "--seconds",
        "duration of the benchmark",
        type=arguments.positive_duration,
        default="3s",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")


def run(args: argparse.Namespace) -> int:
    """Benchmark a new queue, delete it and print the results."""
    load = round(os.getloadavg()[0], 1)
    with subprocesses.work_directory("mpqueue-bench-", args.path) as (work, path):
        # Use a subdirectory, so that deleting the queue afterward does not delete the user's files.
        if os.path.isdir(path):
            path = tempfile.mkdtemp(prefix="mpqueue-bench-", dir=path)
        with queues.create(path, {"durability": args.durability}) as queue:
            max_item = queue.options.max_item
        try:
            if args.size > max_item:
                raise exit_codes.UsageError(
                    f"--size {args.size} exceeds the max_item limit of {max_item} bytes; use a "
                    "smaller size"
                )
            result = _measure(path, work, args)
            result["load_before"] = load
            result["filesystem"] = filesystem(Path(path))
            result["flush_us"] = round(report.flush_us(path), 1)
            verdict = [*report.sentences(result)]
        finally:
            subprocesses.kill_all()
            mpqueue.destroy(path)
    if args.json:
        output.print_json({**result, "verdict": verdict})
        return exit_codes.OK
    render.print_table([(key.replace("_", " "), _readable(value)) for key, value in result.items()])
    print("", *(textwrap.fill(sentence, 80) for sentence in verdict), sep="\n")
    return exit_codes.OK


def _readable(value: Any) -> str:
    return f"{value:,}" if isinstance(value, int | float) else str(value)


def _measure(path: str, work: Path, args: argparse.Namespace) -> dict[str, Any]:
    consumer = subprocesses.start(_consume, path)
    with contextlib.closing(subprocesses.StartBarrier()) as barrier:
        load = (barrier, args.size, args.batch, args.seconds)
        producers = [
            subprocesses.start(_produce, path, work / f"producer-{index}", *load)
            for index in range(args.producers)
        ]
        barrier.release(producers, START_TIMEOUT)
    started = time.monotonic()
    _wait_for(producers, [consumer])
    put_seconds = time.monotonic() - started
    with mpqueue.Queue(path, create=False) as queue:
        queue.seal()
    _wait_for([consumer], [])
    seconds = time.monotonic() - started
    with mpqueue.Queue(path, create=False) as queue:
        stats = queue.stats()
    puts = [json.loads((work / f"producer-{n}").read_bytes()) for n in range(args.producers)]
    items = sum(put["items"] for put in puts)
    times = sorted(value for put in puts for value in put["times"])

    def percentile_us(share: float) -> float:
        nanoseconds = float(times[min(len(times) - 1, int(share * len(times)))])
        return round(nanoseconds / 1e3, 1)

    return {
        "producers": args.producers,
        "size": args.size,
        "batch": args.batch,
        "durability": args.durability[0],
        "seconds": round(put_seconds, 3),
        "put_items_per_second": round(items / put_seconds),
        "put_megabytes_per_second": round(items * args.size / put_seconds / 1e6, 1),
        "through_items_per_second": round(stats.items_acked / seconds),
        "put_p50_us": percentile_us(0.5),
        "put_p99_us": percentile_us(0.99),
        "put_max_us": percentile_us(1.0),
        "flushes": stats.sync_duration_seconds.count,
        "takeovers": stats.lock_takeovers,
        "cpus": os.cpu_count(),
        "kernel": platform.release(),
        "python": platform.python_version(),
    }


def _wait_for(processes: list[BaseProcess], others: list[BaseProcess]) -> None:
    """Wait for `processes` to exit. Raise WorkerFailed if a process in either list fails."""
    while pending := [process for process in processes if process.exitcode is None]:
        wait([process.sentinel for process in (*pending, *others)])
        subprocesses.check([*processes, *others], "process")
    subprocesses.check([*processes, *others], "process")


def _produce(
    path: str, out: Path, barrier: subprocesses.StartBarrier, size: int, batch: int, seconds: float
) -> None:
    """Put items for `seconds`, then write the item count and a sample of latencies to `out`."""
    body = os.urandom(size)
    bodies = [body] * batch
    times = []
    items = 0
    clock = time.perf_counter_ns
    parent = os.getppid()
    with mpqueue.Queue(path, create=False) as queue:
        barrier.wait()
        end = clock() + int(seconds * 1e9)
        while (now := clock()) < end and os.getppid() == parent:
            if batch == 1:
                queue.put(body)
            else:
                queue.put_many(bodies, atomic=False)
            times.append(clock() - now)
            items += batch
    step = len(times) // 20000 + 1
    sample = [*times[::step], max(times, default=0)]
    out.write_text(json.dumps({"items": items, "times": sample}), "ascii")


def _consume(path: str) -> None:
    """Ack items until the queue is sealed and empty, or the parent process exits."""
    parent = os.getppid()
    with mpqueue.Queue(path, create=False) as queue, queue.consumer(wait=30) as consumer:
        while os.getppid() == parent:
            try:
                consumer.ack_many(consumer.reserve_many(1000, timeout=1.0))
            except mpqueue.Sealed:
                break
