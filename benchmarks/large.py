"""Items of 1 MiB from process to process, against copying and hashing them and no more.

The peer is two processes with a ring of 1 MiB slots in a shared mapping and two semaphores: one
copies each item in and hashes it, the other hashes it and, for bytes, copies it out. The queue
has files of as many bytes.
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
WARM = 2 * SLOTS  # items before the clock starts: files are made, each process has its pages mapped
LARGE = os.urandom(SIZE)


class _Large(systems.Mpqueue):
    def __init__(self, views: bool) -> None:
        super().__init__("none", segment_size=1 << 24, max_segments=4, keep_segments=4)
        self.views = views
        self.name = "mpqueue, " + ("views" if views else "bytes")

    def push(self, count: int) -> Iterator[None]:
        q = self._open()
        put = q.put
        for items in (WARM, count):
            for _ in range(items):
                put(LARGE)
            yield
        q.close()

    def pull(self, count: int) -> Iterator[None]:
        q = self._open()
        reserve = q.consumer(views=self.views).reserve
        for items in (WARM, count):
            for _ in range(items):
                reserve().ack()
            yield
        q.close()


class _Mapping(systems.System):
    note = "no queue at all: copy, XXH64, two semaphores"

    def __init__(self, views: bool) -> None:
        self.views = views
        self.name = "memcpy + XXH64, " + ("views" if views else "bytes")

    def prepare(self, directory: Path) -> None:
        context = harness.CONTEXT
        self.room, self.ready = context.Semaphore(SLOTS), context.Semaphore(0)
        with (directory / "ring").open("w+b") as file:
            os.posix_fallocate(file.fileno(), 0, SLOTS * SIZE)
            self.ring = mmap.mmap(file.fileno(), SLOTS * SIZE)

    def _slots(self, count: int) -> Iterator[memoryview]:
        ring = memoryview(self.ring)
        slots = [ring[index * SIZE : (index + 1) * SIZE] for index in range(SLOTS)]
        return (slots[index % SLOTS] for index in range(count))

    def push(self, count: int) -> Iterator[None]:
        hashed: Any = load("xxhash").xxh64_intdigest
        for slots in (self._slots(WARM), self._slots(count)):
            for slot in slots:
                self.room.acquire()
                slot[:] = LARGE
                hashed(slot)
                self.ready.release()
            yield

    def pull(self, count: int) -> Iterator[None]:
        hashed: Any = load("xxhash").xxh64_intdigest
        for slots in (self._slots(WARM), self._slots(count)):
            for slot in slots:
                self.ready.acquire()
                hashed(slot)
                if not self.views:
                    bytes(slot)
                self.room.release()
            yield


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Rates of both ways to read an item."""
    contenders = [kind(views) for views in (False, True) for kind in (_Large, _Mapping)]
    report = harness.Report(
        "Items of 1 MiB, 1 producer -> 1 consumer, policy none",
        harness.interleave(contenders, options, producers=1, consumers=1),
    )
    for way in ("bytes", "views"):
        report.ratio(
            f"large/{way}",
            f"{way} against memcpy + XXH64",
            f"mpqueue, {way}",
            f"memcpy + XXH64, {way}",
        )
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
