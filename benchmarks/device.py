"""Measure the bytes written to the block device per durable 100-byte item.

The counts come from /proc/diskstats. They include the filesystem journal, segment creation, and any
writes that other processes make to the same device.
"""

import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

import harness
import systems
from mpqueue._util import plural

SECTOR = 512
CASES = (("group", 1, 1), ("group", 8, 1), ("group", 1, 100))


def _written(device: int) -> int:
    """Return the bytes written to `device` since boot."""
    wanted = [str(os.major(device)), str(os.minor(device))]
    for line in Path("/proc/diskstats").read_text().splitlines():
        words = line.split()
        if words[:2] == wanted:
            return int(words[9]) * SECTOR
    raise LookupError(f"device {':'.join(wanted)} is not in /proc/diskstats; choose another --dir")


class _Counted(systems.Mpqueue):
    """mpqueue with producers that record the device's write counter before and after a run."""

    def produce(self, count: int) -> Iterator[None]:
        device = Path().stat().st_dev
        run = super().produce(count)
        next(run)
        yield
        before = _written(device)
        next(run)
        Path(f"written-{os.getpid()}").write_text(f"{before} {_written(device)}")
        yield
        yield from run


def _bytes_per_item(options: harness.Options, policy: str, producers: int, batch: int) -> float:
    directory = options.directory / f"{policy}-{producers}-{batch}"
    directory.mkdir()
    system = _Counted(policy, batch)
    system.prepare(directory)
    items = max(1, int(options.seconds * 1000 / producers)) * batch
    harness.timed([lambda: system.produce(items)] * producers, directory)
    samples = [path.read_text().split() for path in directory.glob("written-*")]
    written = max(int(end) for _, end in samples) - min(int(started) for started, _ in samples)
    system.finish(directory)
    shutil.rmtree(directory)
    return written / items / producers


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report KiB per item by durability policy, number of producers and batch size."""
    report = harness.Report("KiB written to disk per 100-byte item")
    try:
        _written(options.directory.stat().st_dev)
    except LookupError as error:
        report.title += f": not measured, {error}"
        return [report]
    for policy, producers, batch in CASES:
        measured = [
            _bytes_per_item(options, policy, producers, batch) / 1024 for _ in range(options.rounds)
        ]
        label = f"{policy}, {plural.count(producers, 'producer')}, put_many of {batch}"
        key = f"device/{policy}/{producers}/{batch}"
        report.metrics.append(harness.Metric(key, label, measured, "KiB"))
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
