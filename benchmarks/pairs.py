"""What sync adds to the disk's own time: a put beside the bare system calls, in pairs.

A disk's pace changes from one second to the next by more than what is measured here. So all ways
run in one process, in turns of a few milliseconds. A store into a mapping with its msync is the
least that any queue of this make can cost.
"""

from __future__ import annotations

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

TURN = 50  # calls
FILE_BYTES = 16 << 20  # as a segment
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


def _written(*files: int) -> Step:
    offsets = itertools.cycle(OFFSETS)

    def step() -> None:
        offset = next(offsets)
        for fd in files:
            os.pwrite(fd, FRAME, offset)
            os.fdatasync(fd)

    return step


def _mapped(stack: ExitStack, fd: int) -> Step:
    mapping, offsets = stack.enter_context(mmap.mmap(fd, FILE_BYTES)), itertools.cycle(OFFSETS)
    mapping.madvise(mmap.MADV_RANDOM)  # or the kernel keeps, and writes, many pages as one

    def step() -> None:
        offset = next(offsets)
        within = offset % mmap.PAGESIZE
        mapping[offset : offset + FRAME_BYTES] = FRAME
        mapping.flush(offset - within, within + FRAME_BYTES)

    return step


def _queued(stack: ExitStack, path: Path, *, acked: bool) -> Step:
    stack.callback(load("mpqueue").destroy, path)
    q = stack.enter_context(load("mpqueue").Queue(path, durability="sync"))
    if not acked:
        return lambda: q.put(BODY)
    consumer = stack.enter_context(q.consumer())
    return lambda: (q.put(BODY), consumer.reserve().ack())


def _round(options: harness.Options, order: random.Random) -> dict[str, float]:
    """Calls a second of each way."""
    with ExitStack() as stack:
        here = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.directory)))
        steps = {
            ONCE: _written(_file(stack, here / "once")),
            MAPPED: _mapped(stack, _file(stack, here / "mapped")),
            PUT: _queued(stack, here / "put", acked=False),
            GROWING: _written(_file(stack, here / "growing", preallocated=False)),
            TWICE: _written(_file(stack, here / "items"), _file(stack, here / "acks")),
            CYCLE: _queued(stack, here / "cycle", acked=True),
        }
        for step in steps.values():
            step()  # the first put makes its segment, as _file made the others
        spent, calls = dict.fromkeys(steps, 0.0), 0
        while sum(spent.values()) < options.seconds * len(steps):
            for name, step in order.sample([*steps.items()], len(steps)):
                begun = time.perf_counter()
                for _ in range(TURN):
                    step()
                spent[name] += time.perf_counter() - begun
            calls += TURN
    return {name: calls / seconds for name, seconds in spent.items()}


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Rates, and ratios of times: theirs / ours of the rates."""
    rounds = [_round(options, random.Random(seed)) for seed in range(options.rounds)]
    report = harness.Report(
        "One process, 100 bytes, durable when the call returns, in pairs",
        [harness.Row(name, [rates[name] for rates in rounds]) for name in rounds[0]],
    )
    report.ratio("bare/preallocated", f"time of a put against {ONCE}", ONCE, PUT)
    report.ratio("bare/growing file", f"time of a put against {GROWING}", GROWING, PUT)
    report.ratio("bare/mapped", f"time of a put against {MAPPED}", MAPPED, PUT)
    report.ratio("bare/cycle", f"time of put and ack against {TWICE}", TWICE, CYCLE)
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
