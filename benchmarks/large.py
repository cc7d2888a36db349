"""Measure large items, and a backlog that has left the page cache.

Every queue is new and has default options apart from its durability policy.
"""

import itertools
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import harness
import systems
from systems import load

FRAME = 6_000_000  # the size of an uncompressed 1080p video frame
BACKLOG_BYTES = 120_000_000


class _Mpqueue(systems.Mpqueue):
    def consume(self, count: int) -> Iterator[None]:
        with self._open() as q, q.consumer() as consumer:
            yield
            for _ in range(count):
                with consumer.reserve() as item:
                    _ = item.body
            yield


class _PicklingFifo(systems.FasterFifo):
    """faster-fifo with its default serializer, which adds a copy in each process."""

    def __init__(self, value: bytes) -> None:
        super().__init__(value=value)
        self.name = "faster-fifo with pickle"

    def prepare(self, directory: Path) -> None:
        self.queue = load("faster_fifo").Queue(max_size_bytes=64 << 20)


class _HashAndWrite(systems.System):
    name = "XXH64 + write + fdatasync"
    note = "baseline without a queue"

    def __init__(self, body: bytes) -> None:
        self.body = body

    def produce(self, count: int) -> Iterator[None]:
        xxh64: Any = load("xxhash").xxh64_intdigest
        with open("file", "wb", buffering=0) as file:
            yield
            for _ in range(count):
                xxh64(self.body)
                file.write(self.body)
                os.fdatasync(file.fileno())
            yield


class _HashAndCopy(systems.System):
    """The copies and checksums of a transfer, without a queue. The processes share nothing."""

    name = "copy + XXH64"
    note = "baseline without a queue"

    def __init__(self, body: bytes) -> None:
        self.body = body

    def produce(self, count: int) -> Iterator[None]:
        xxh64: Any = load("xxhash").xxh64_intdigest
        slots = [memoryview(bytearray(self.body)) for _ in range(10)]  # as large as faster-fifo's
        yield
        for slot in itertools.islice(itertools.cycle(slots), count):
            slot[:] = self.body
            xxh64(slot)
        yield

    def consume(self, count: int) -> Iterator[None]:
        xxh64: Any = load("xxhash").xxh64_intdigest
        slots = [bytearray(self.body) for _ in range(10)]
        yield
        for slot in itertools.islice(itertools.cycle(slots), count):
            xxh64(slot)
            bytes(slot)
        yield


def _compare(
    options: harness.Options, title: str, items: int, other: systems.System, *ours: systems.System
) -> harness.Report:
    """Run a fixed number of items through each system. A consumer runs if `other` has one."""
    consumers = int(isinstance(other, systems.FasterFifo))
    contenders = harness.available(*ours, other)
    report = harness.Report(title, [harness.Row(each.name, [], each.note) for each in contenders])
    turns = list(zip(report.rows, contenders, strict=True))
    for _ in range(2 * options.rounds):  # The speed of large writes varies more than other rates.
        turns.reverse()
        for row, system in turns:
            row.rates.append(harness.run_once(system, 1, consumers, items, options.directory))
    for each in ours:
        label = f"{each.name} relative to {other.name}"
        report.ratio(f"large/{title}/{each.name}", label, each.name, other.name)
    return report


def _evict(files: Sequence[Path]) -> None:
    for path in files:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _cold_ratio(path: Path, size: int) -> float:
    """Return the speed of draining an uncached backlog, relative to reading the same files."""
    mpqueue: Any = load("mpqueue")
    batch = [os.urandom(size)] * max(1, FRAME // size)
    with mpqueue.Queue(path) as q:
        for _ in range(BACKLOG_BYTES // FRAME):
            q.put_many(batch, atomic=False)
    files = sorted(path.glob("segment-*"))
    _evict(files)
    buffer, started = bytearray(1 << 20), time.perf_counter()
    for name in files:
        with name.open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass
    reading = time.perf_counter() - started
    _evict(files)
    started = time.perf_counter()
    with mpqueue.Queue(path) as q, q.consumer() as consumer:
        while (item := consumer.reserve(0)) is not None:
            item.ack()
        draining = time.perf_counter() - started
    mpqueue.destroy(path)
    return reading / draining


def _cold(options: harness.Options) -> harness.Report:
    report = harness.Report("Draining a backlog that is not cached, relative to read()")
    for label, size in ("1 KB", 1000), ("100 KB", 100_000), ("6 MB", FRAME):
        ratios = [_cold_ratio(options.directory / "cold", size) for _ in range(options.rounds)]
        report.metrics.append(harness.Metric(f"cold/{label}", f"items of {label}", ratios, "x"))
    return report


def measure(options: harness.Options) -> Iterator[harness.Report]:
    """Report the transfer of large items, durable puts of them, and a drain from the disk."""
    frame, photo = os.urandom(FRAME), os.urandom(100_000)
    title = "Items of 6 MB, 1 producer -> 1 consumer"
    ours, pickling = _Mpqueue("none", value=frame), _PicklingFifo(frame)
    fifo = systems.FasterFifo(value=frame)
    report = _compare(options, title, 600, fifo, ours, _HashAndCopy(frame), pickling)
    label = f"{ours.name} relative to {pickling.name}"
    report.ratio("large/pickling", label, ours.name, pickling.name)
    yield report
    for label, body, items in ("100 KB", photo, 1000), ("6 MB", frame, 30):
        title = f"Durable puts of {label}"
        yield _compare(options, title, items, _HashAndWrite(body), _Mpqueue("group", value=body))
    yield _cold(options)


if __name__ == "__main__":
    harness.main(__doc__, measure)
