"""Compare the one-way latency of mpqueue and a pipe when the consumer is asleep.

A producer sends timestamps alternately through the queue and through a pipe. It pauses before each
one so that the consumer blocks. The test is then repeated with one CPU-bound process per core.
"""

import contextlib
import os
import statistics
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import harness
from systems import load

PAUSE_S = 0.0005
STAMP = struct.Struct("q92x")  # 100 bytes
TRANSPORTS = ("mpqueue", "pipe")


def _producer(writer: int, count: int) -> Iterator[None]:
    q = load("mpqueue").Queue("latency", durability="none")
    variants: tuple[Callable[[bytes], Any], ...] = (q.put, lambda stamp: os.write(writer, stamp))
    clock, pack, sleep = time.perf_counter_ns, STAMP.pack, time.sleep
    yield
    for number in range(2 * count):
        sleep(PAUSE_S)
        variants[number % 2](pack(clock()))
    yield
    q.close()


def _consumer(reader: int, count: int, out: Path) -> Iterator[None]:
    q = load("mpqueue").Queue("latency", durability="none")
    consumer = q.consumer()
    times: tuple[list[int], list[int]] = ([], [])
    clock, unpack = time.perf_counter_ns, STAMP.unpack
    yield
    for _ in range(count):
        item = consumer.reserve()
        times[0].append(clock() - unpack(item.body)[0])
        item.ack()
        stamp = os.read(reader, STAMP.size)
        times[1].append(clock() - unpack(stamp)[0])
    yield
    q.close()
    out.write_text("\n".join(" ".join(map(str, one)) for one in times))


def _round(options: harness.Options, count: int) -> list[list[int]]:
    """Return the latencies in nanoseconds, as one list per transport."""
    reader, writer = os.pipe()
    out = options.directory / "times"
    harness.timed(
        [lambda: _producer(writer, count), lambda: _consumer(reader, count, out)],
        options.directory,
    )
    os.close(reader)
    os.close(writer)
    return [[int(word) for word in line.split()] for line in out.read_text().splitlines()]


def _compute() -> None:
    while True:
        pass


@contextlib.contextmanager
def _busy_cores() -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            spinner = harness.CONTEXT.Process(target=_compute)
            spinner.start()
            stack.callback(spinner.join)
            stack.callback(spinner.kill)
        yield


def _report(options: harness.Options, key: str, machine: str) -> harness.Report:
    count = max(100, int(options.seconds / PAUSE_S))
    rounds = [_round(options, count) for _ in range(options.rounds)]
    report = harness.Report(f"One-way latency to a sleeping consumer, 100 bytes, {machine}")
    for name, percent in (("p50", 50), ("p99", 99)):
        measured = [
            [statistics.quantiles(variant, n=100)[percent - 1] / 1e3 for variant in one]
            for one in rounds
        ]
        for variant, times in zip(TRANSPORTS, zip(*measured, strict=True), strict=True):
            report.metrics.append(
                harness.Metric(f"{key}/{variant}/{name}", f"{variant}, {name}", [*times], "us")
            )
        ratios = [ours / pipe for ours, pipe in measured]
        report.metrics.append(
            harness.Metric(f"{key}/{name}", f"{name} relative to the pipe", ratios, "x")
        )
    return report


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report the median and 99th percentile of each round, and their ratios to the pipe's."""
    load("mpqueue").Queue(options.directory / "latency", durability="none").close()
    idle = _report(options, "latency", "idle machine")
    with _busy_cores():
        busy = _report(options, "latency-busy", "every core busy")
    load("mpqueue").destroy(options.directory / "latency")
    return [idle, busy]


if __name__ == "__main__":
    harness.main(__doc__, measure)
