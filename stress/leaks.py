"""Detect resource leaks in long-lived queue processes.

The monitor samples a process's file descriptors, mappings and resident memory, or the number of
files in the queue directory. It compares the medians of the two halves of a run, so that short
peaks are ignored. SLACK allows for one or two additional segments.
"""

import os
from collections.abc import Set
from pathlib import Path
from statistics import median_low

SLACK = {"descriptors": 4, "mappings": 12, "resident KiB": 12_288, "files": 8}
_SAMPLES_AT_LEAST = 8


def sample(pid: int, queue: Path) -> dict[str, int]:
    """Return the resource usage of a process that uses `queue`, or {} if it has exited."""
    process = Path(f"/proc/{pid}")
    with os.scandir(queue) as entries:
        segments = {entry.inode() for entry in entries if entry.name.startswith("segment-")}
    try:
        status = (process / "status").read_text()
        return {
            "descriptors": len(os.listdir(process / "fd")),
            "mappings": count_mappings((process / "maps").read_text(), segments),
            "resident KiB": int(status.partition("VmRSS:")[2].split()[0]),
        }
    except OSError, IndexError:
        return {}


def count_mappings(maps: str, segments: Set[int]) -> int:
    """Count the lines of /proc/PID/maps, except for one mapping of each inode in `segments`.

    The number of segments follows the backlog, which depends on the load of the machine. A second
    mapping of a segment does count, and so does a mapping of a deleted one.
    """
    inodes = [int(line.split()[4]) for line in maps.splitlines()]
    return len(inodes) - len(segments & set(inodes))


def sample_queue(queue: Path) -> dict[str, int]:
    """Count the entries in the queue directory."""
    return {"files": len(os.listdir(queue))}


class LeakMonitor:
    """Collects resource usage samples of one process or queue."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.samples: list[dict[str, int]] = []

    def add(self, values: dict[str, int]) -> None:
        """Record a sample, unless it is empty."""
        if values:
            self.samples.append(values)

    def medians(self) -> dict[str, tuple[int, int]]:
        """Return the medians of both halves of the run, skipping the first eighth as warm-up."""
        warm = self.samples[len(self.samples) // 8 :]
        first, second = warm[: len(warm) // 2], warm[len(warm) // 2 :]
        return {
            name: (median_low(s[name] for s in first), median_low(s[name] for s in second))
            for name in warm[0]
        }

    def errors(self) -> list[str]:
        """Return a message for each resource that grew by more than its slack."""
        if len(self.samples) < _SAMPLES_AT_LEAST:
            return [f"{self.name}: only {len(self.samples)} samples"]
        return [
            f"{self.name}: {name} grew from {before} to {after}"
            for name, (before, after) in self.medians().items()
            if after > before + SLACK[name]
        ]

    def __str__(self) -> str:
        if len(self.samples) < _SAMPLES_AT_LEAST:
            return f"{self.name}: too few samples"
        values = (f"{name} {a} then {b}" for name, (a, b) in self.medians().items())
        return f"{self.name}: {', '.join(values)}"
