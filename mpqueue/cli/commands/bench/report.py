"""Interpret the results of `mpqueue bench` and identify the bottleneck."""

import os
import statistics
import tempfile
import time
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

from mpqueue._util.display import human_time

# The size of each write in flush_us(), in bytes. It is small so that most writes go to an existing
# page, as they do in a queue.
_PROBE_BYTES = 256
_PROBES = 200
_PROBE_SECONDS = 0.5
# A flush that takes fewer microseconds than this has probably not reached persistent storage.
_INSTANT_US = 30.0
_DAY = 86_400
_GUARANTEES = {
    "sync": "flushed to disk before put returns",
    "group": "flushed to disk before put returns",
    "interval": "flushed to disk periodically",
    "none": "safe from process crashes but not from power cuts",
}


def flush_us(directory: str) -> float:
    """Return the median time of a small write followed by fdatasync, in microseconds."""
    times: list[float] = []
    with tempfile.NamedTemporaryFile(prefix=".mpqueue-bench-", dir=directory) as file:
        fd = file.fileno()
        os.posix_fallocate(fd, 0, _PROBE_BYTES * _PROBES)
        os.fsync(fd)
        end = time.perf_counter() + _PROBE_SECONDS
        while len(times) < _PROBES and (start := time.perf_counter()) < end:
            os.pwrite(fd, b"\1" * _PROBE_BYTES, _PROBE_BYTES * len(times))
            os.fdatasync(fd)
            times.append(time.perf_counter() - start)
    return statistics.median(times) * 1e6


def sentences(result: dict[str, Any]) -> Iterator[str]:
    """Yield paragraphs that describe the throughput, the bottleneck and possible improvements."""
    rate = min(result["put_items_per_second"], result["through_items_per_second"])
    in_memory = result["filesystem"] in ("tmpfs", "ramfs")
    yield (
        f"With {result['size']}-byte items, this machine handles {_short(rate)} per second, "
        f"{'in memory only' if in_memory else _GUARANTEES[result['durability']]}. "
        f"That is {_short(rate * _DAY)} per day, or {_size(rate * _DAY * result['size'])}."
    )
    if result["load_before"] > result["cpus"] / 2:
        yield (
            f"The machine was already busy, with a load of {result['load_before']} on "
            f"{result['cpus']} CPUs. Run the benchmark again when it is idle."
        )
    if in_memory:
        yield (
            f"{result['filesystem']} is stored in memory and is erased on reboot. Pass a PATH "
            "on the disk that your queue will use."
        )
        return
    yield _disk(result["flush_us"])
    yield _bottleneck(result)


def _disk(flush: float) -> str:
    if flush < _INSTANT_US:
        return (
            f"A flush takes {flush:.0f} us, which is suspiciously fast. Check that the disk "
            "preserves flushed data during a power cut."
        )
    return f"A flush takes {human_time(flush / 1e6)}, and every durable put must wait for one."


def _bottleneck(result: dict[str, Any]) -> str:
    waits = result["durability"] in ("sync", "group")
    # The disk is the bottleneck if the median put takes more than half as long as a flush. That
    # test can miss a slow disk if the measured flush time is too high. The disk therefore also
    # counts as the bottleneck if the median put takes more than twice `copying_us`, the estimated
    # time for a put that only copies its items in memory.
    copying_us = _INSTANT_US + result["batch"] * (1 + result["size"] / 500)
    if waits and result["put_p50_us"] > min(result["flush_us"] / 2, 2 * copying_us):
        if result["durability"] == "sync":
            return "The disk is the bottleneck. Use --durability group so producers share flushes."
        more, larger = 4 * result["producers"], max(100, 10 * result["batch"])
        return (
            "The disk is the bottleneck. Concurrent producers share a flush, as do the items in a "
            f"batch, so try --producers {more} or --batch {larger}."
        )
    if result["through_items_per_second"] < 0.8 * result["put_items_per_second"]:
        return "The consumer is the bottleneck. It only acks items, so a real one will be slower."
    if result["producers"] >= result["cpus"]:
        return (
            f"CPU time is the bottleneck: {result['producers']} producers and a consumer share "
            f"{result['cpus']} CPUs."
        )
    return "The producers are the bottleneck. Increase --producers or --batch."


def _rounded(number: float, digits: int) -> str:
    """Format a number with `digits` significant digits, without using scientific notation."""
    return format(Decimal(f"{number:.{digits}g}"), ",f")


def _short(number: float) -> str:
    for unit, word in ((1e9, " billion"), (1e6, " million")):
        if number >= unit:
            return f"{_rounded(number / unit, 3)}{word}"
    return _rounded(number, 2)


def _size(number: float) -> str:
    for unit, word in ((1e12, "TB"), (1e9, "GB")):
        if number >= unit:
            return f"{_rounded(number / unit, 3)} {word}"
    return f"{_rounded(number / 1e6, 3)} MB"
