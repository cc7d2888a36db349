"""What the figures of `mpqueue bench` mean for this machine and its disk, in sentences."""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Iterator
from typing import Any

_RECORD = 256  # most fall into a page that is in use: a new one costs the filesystem more
_PROBES = 200
_PROBE_SECONDS = 0.5
_INSTANT_US = 30.0  # no medium that keeps its bytes without power is known to answer faster
_DAY = 86_400
_PROMISE = {
    "sync": "each one on the disk when put returned",
    "group": "each one on the disk when put returned",
    "interval": "on the disk within the interval",
    "none": "safe from the death of processes, not from a power cut",
}


def flush_us(directory: str) -> float:
    """Median time that the disk takes to confirm one small write, microseconds."""
    path = os.path.join(directory, f".mpqueue-bench-{os.getpid()}")
    times: list[float] = []
    fd = os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600)
    try:
        os.posix_fallocate(fd, 0, _RECORD * _PROBES)
        os.fsync(fd)
        end = time.perf_counter() + _PROBE_SECONDS
        while len(times) < _PROBES and (begun := time.perf_counter()) < end:
            os.pwrite(fd, b"\1" * _RECORD, _RECORD * len(times))
            os.fdatasync(fd)
            times.append(time.perf_counter() - begun)
    finally:
        os.close(fd)
        os.unlink(path)
    return statistics.median(times) * 1e6


def sentences(found: dict[str, Any]) -> Iterator[str]:
    """The verdict on a result of bench: what it is enough for, what limits it, what would help."""
    rate = min(found["put_items_per_second"], found["through_items_per_second"])
    in_memory = found["filesystem"] in ("tmpfs", "ramfs")
    yield (
        f"Of items of {found['size']} bytes this machine takes {_short(rate)} a second, "
        f"{'in memory only' if in_memory else _PROMISE[found['durability']]}: "
        f"{_short(rate * _DAY)} a day, {_size(rate * _DAY * found['size'])}."
    )
    if found["load_before"] > found["cpus"] / 2:
        yield (
            f"Other programs were at work before it began: a load of {found['load_before']} on "
            f"{found['cpus']} cpus. When they rest the machine takes more: measure again then."
        )
    if in_memory:
        yield (
            f"{found['filesystem']} is no disk, and nothing on it outlives the power: name a PATH "
            "on the disk that the queue is to use."
        )
        return
    yield _disk(found["flush_us"])
    yield _limit(found)


def _disk(flush: float) -> str:
    if flush < _INSTANT_US:
        return (
            f"The disk confirms a write in {flush:.0f} us, faster than a medium can: find out "
            "whether it keeps what it confirms when the power goes."
        )
    return f"The disk confirms a write in {_time(flush)}, and a durable put has to wait for that."


def _limit(found: dict[str, Any]) -> str:
    waits = found["durability"] in ("sync", "group")
    # The probe may have met a slow moment of the disk; far more than copying takes is waiting, too.
    copying_us = _INSTANT_US + found["batch"] * (1 + found["size"] / 500)
    if waits and found["put_p50_us"] > min(found["flush_us"] / 2, 2 * copying_us):
        if found["durability"] == "sync":
            return "The disk is the limit: under group, the default, producers share its flushes."
        more, larger = 4 * found["producers"], max(100, 10 * found["batch"])
        return (
            "The disk is the limit. Producers that wait at the same time share a flush, and "
            f"put_many pays one for all its items: try --producers {more}, or --batch {larger}."
        )
    if found["through_items_per_second"] < 0.8 * found["put_items_per_second"]:
        return (
            "The consumer is the limit, and here it does nothing with the items: what you do with "
            "each will cost more."
        )
    if found["producers"] >= found["cpus"]:
        return (
            f"The processors are the limit: {found['producers']} producers and a consumer share "
            f"{found['cpus']} cpus."
        )
    return "The producers are the limit: put_many, or more of them, put more."


def _short(number: float) -> str:
    for unit, word in ((1e9, " billion"), (1e6, " million")):
        if number >= unit:
            return f"{number / unit:.3g}{word}"
    return f"{float(f'{number:.2g}'):,.0f}"


def _size(number: float) -> str:
    for unit, word in ((1e12, "TB"), (1e9, "GB")):
        if number >= unit:
            return f"{number / unit:.3g} {word}"
    return f"{number / 1e6:.3g} MB"


def _time(us: float) -> str:
    return f"{us:.0f} us" if us < 1000 else f"{us / 1000:.1f} ms"
