"""Compare sending 1 MiB items between processes with only copying and hashing them.

The baseline uses two semaphores and a shared ring of 1 MiB slots, as large as the queue's segments
combined. Its producer copies each item in and hashes it. Its consumer hashes the item and, in the
"bytes" case, copies it out.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import harness
import systems
from systems import load

SIZE = 1 << 20
SLOTS = 64
WARMUP_ITEMS = 2 * SLOTS  # untimed items that create the files and fault in the pages
LARGE = os.urandom(SIZE)


class _Large(systems.Mpqueue):
    def __init__(self, views: bool) -> None:
        super().__init__("none", segment_size=1 << 24, max_segments=4, keep_segments=4)
        self.views = views
        self.name = "mpqueue, " + ("views" if views else "bytes")

    def produce(self, count: int) -> Iterator[None]:
        q = self._open()
        put = q.put
        for items in (WARMUP_ITEMS, count):
            for _ in range(items):
                put(LARGE)
            yield
        q.close()

    def consume(self, count: int) -> Iterator[None]:
        q = self._open()
        reserve = q.consumer(views=self.views).reserve
        for items in (WARMUP_ITEMS, count):
            for _ in range(items):
                reserve().ack()
            yield
        q.close()


class _Mapping(systems.System):
    note = "baseline without a queue"

    def __init__(self, views: bool) -> None:
        self.views = views
        self.name = "memcpy + XXH64, " + ("views" if views else "bytes")

    def prepare(self, directory: Path) -> None:
        context = harness.CONTEXT
        self.free_slots, self.ready = context.Semaphore(SLOTS), context.Semaphore(0)
        with (directory / "ring").open("w+b") as file:
            os.posix_fallocate(file.fileno(), 0, SLOTS * SIZE)
            self.ring = mmap.mmap(file.fileno(), SLOTS * SIZE)

    def _slots(self, count: int) -> Iterator[memoryview]:
        ring = memoryview(self.ring)
        slots = [ring[index * SIZE : (index + 1) * SIZE] for index in range(SLOTS)]
        return (slots[index % SLOTS] for index in range(count))

    def produce(self, count: int) -> Iterator[None]:
        xxh64: Any = load("xxhash").xxh64_intdigest
        for slots in (self._slots(WARMUP_ITEMS), self._slots(count)):
            for slot in slots:
                self.free_slots.acquire()
                slot[:] = LARGE
                xxh64(slot)
                self.ready.release()
            yield

    def consume(self, count: int) -> Iterator[None]:
        xxh64: Any = load("xxhash").xxh64_intdigest
        for slots in (self._slots(WARMUP_ITEMS), self._slots(count)):
            for slot in slots:
                self.ready.acquire()
                xxh64(slot)
                if not self.views:
                    bytes(slot)
                self.free_slots.release()
            yield


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report the rates for reading bodies as bytes and as zero-copy views."""
    contenders = [kind(views) for views in (False, True) for kind in (_Large, _Mapping)]
    report = harness.Report(
        "Items of 1 MiB, 1 producer -> 1 consumer, policy none",
        harness.interleave(contenders, options, producers=1, consumers=1),
    )
    for variant in ("bytes", "views"):
        report.ratio(
            f"large/{variant}",
            f"{variant} relative to memcpy + XXH64",
            f"mpqueue, {variant}",
            f"memcpy + XXH64, {variant}",
        )
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
