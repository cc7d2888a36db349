"""How long an item is on its way to a consumer that sleeps, against a pipe.

One producer and one consumer process; by turns a time stamp goes through the queue and through a
pipe between the same two, after a pause in which the other side has gone to sleep. Then
again, with a process that only computes beside them on every core.
"""

from __future__ import annotations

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
WAYS = ("mpqueue", "pipe")


def _producer(writer: int, count: int) -> Iterator[None]:
    q = load("mpqueue").Queue("latency", durability="none")
    ways: tuple[Callable[[bytes], Any], ...] = (q.put, lambda stamp: os.write(writer, stamp))
    clock, pack, sleep = time.perf_counter_ns, STAMP.pack, time.sleep
    yield
    for number in range(2 * count):
        sleep(PAUSE_S)
        ways[number % 2](pack(clock()))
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
    """Nanoseconds of each message, by way."""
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
            neighbour = harness.CONTEXT.Process(target=_compute)
            neighbour.start()
            stack.callback(neighbour.join)
            stack.callback(neighbour.kill)
        yield


def _report(options: harness.Options, key: str, machine: str) -> harness.Report:
    count = max(100, int(options.seconds / PAUSE_S))
    rounds = [_round(options, count) for _ in range(options.rounds)]
    report = harness.Report(f"One way to a consumer that sleeps, 100 bytes, {machine}")
    for name, percent in (("p50", 50), ("p99", 99)):
        found = [
            [statistics.quantiles(way, n=100)[percent - 1] / 1e3 for way in one] for one in rounds
        ]
        for way, times in zip(WAYS, zip(*found, strict=True), strict=True):
            report.figures.append(
                harness.Figure(f"{key}/{way}/{name}", f"{way}, {name}", [*times], "us")
            )
        ratios = [ours / pipe for ours, pipe in found]
        report.figures.append(
            harness.Figure(f"{key}/{name}", f"{name} against the pipe", ratios, "x")
        )
    return report


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Median and 99th percentile of each round, and their ratios."""
    load("mpqueue").Queue(options.directory / "latency", durability="none").close()
    idle = _report(options, "latency", "idle machine")
    with _busy_cores():
        busy = _report(options, "latency-busy", "every core busy")
    load("mpqueue").destroy(options.directory / "latency")
    return [idle, busy]


if __name__ == "__main__":
    harness.main(__doc__, measure)
