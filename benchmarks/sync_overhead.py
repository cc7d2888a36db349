"""Measure the overhead of the sync policy relative to plain system calls.

Disk latency varies from second to second by more than this overhead, so all cases run in one
process and alternate every few milliseconds. "store + msync" is the lower bound for a memory-mapped
queue.
"""

import itertools
import mmap
import os
import random
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

import harness
from systems import BODY, FRAME_BYTES, load

TURN = 50  # calls before switching to the next case
FILE_BYTES = 16 << 20  # the default segment_size
FRAME = BODY.ljust(FRAME_BYTES, b"\0")
OFFSETS = range(0, FILE_BYTES - FRAME_BYTES, FRAME_BYTES)
PUT, CYCLE = "mpqueue sync, put", "mpqueue sync, put + reserve + ack"
ONCE, TWICE = "pwrite + fdatasync", "pwrite + fdatasync twice"
GROWING, MAPPED = "pwrite + fdatasync, growing file", "store + msync"

Step = Callable[[], object]


def _file(stack: ExitStack, path: Path, *, preallocated: bool = True) -> int:
    fd = stack.enter_context(path.open("w+b")).fileno()
    if preallocated:
        os.posix_fallocate(fd, 0, FILE_BYTES)
        os.fsync(fd)
    return fd


def _pwrite_step(*files: int) -> Step:
    offsets = itertools.cycle(OFFSETS)

    def step() -> None:
        offset = next(offsets)
        for fd in files:
            os.pwrite(fd, FRAME, offset)
            os.fdatasync(fd)

    return step


def _msync_step(stack: ExitStack, fd: int) -> Step:
    mapping, offsets = stack.enter_context(mmap.mmap(fd, FILE_BYTES)), itertools.cycle(OFFSETS)
    mapping.madvise(mmap.MADV_RANDOM)  # Avoid large folios, which are written back as a unit.

    def step() -> None:
        offset = next(offsets)
        within = offset % mmap.PAGESIZE
        mapping[offset : offset + FRAME_BYTES] = FRAME
        mapping.flush(offset - within, within + FRAME_BYTES)

    return step


def _queue_step(stack: ExitStack, path: Path, *, acked: bool) -> Step:
    stack.callback(load("mpqueue").destroy, path)
    q = stack.enter_context(load("mpqueue").Queue(path, durability="sync"))
    if not acked:
        return lambda: q.put(BODY)
    consumer = stack.enter_context(q.consumer())
    return lambda: (q.put(BODY), consumer.reserve().ack())


def _round(options: harness.Options, order: random.Random) -> dict[str, float]:
    """Return the calls per second for each case."""
    with ExitStack() as stack:
        here = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.directory)))
        steps = {
            ONCE: _pwrite_step(_file(stack, here / "once")),
            MAPPED: _msync_step(stack, _file(stack, here / "mapped")),
            PUT: _queue_step(stack, here / "put", acked=False),
            GROWING: _pwrite_step(_file(stack, here / "growing", preallocated=False)),
            TWICE: _pwrite_step(_file(stack, here / "items"), _file(stack, here / "acks")),
            CYCLE: _queue_step(stack, here / "cycle", acked=True),
        }
        for step in steps.values():
            step()  # The first put creates a segment, which must not be timed.
        spent, calls = dict.fromkeys(steps, 0.0), 0
        while sum(spent.values()) < options.seconds * len(steps):
            for name, step in order.sample([*steps.items()], len(steps)):
                started = time.perf_counter()
                for _ in range(TURN):
                    step()
                spent[name] += time.perf_counter() - started
            calls += TURN
    return {name: calls / seconds for name, seconds in spent.items()}


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report the rates, and mpqueue's time as a multiple of each baseline's time."""
    rounds = [_round(options, random.Random(seed)) for seed in range(options.rounds)]
    report = harness.Report(
        "Overhead of the sync policy, one process, 100 bytes",
        [harness.Row(name, [rates[name] for rates in rounds]) for name in rounds[0]],
    )
    report.ratio("bare/preallocated", f"time of a put relative to {ONCE}", ONCE, PUT)
    report.ratio("bare/growing file", f"time of a put relative to {GROWING}", GROWING, PUT)
    report.ratio("bare/mapped", f"time of a put relative to {MAPPED}", MAPPED, PUT)
    report.ratio("bare/cycle", f"time of put and ack relative to {TWICE}", TWICE, CYCLE)
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
