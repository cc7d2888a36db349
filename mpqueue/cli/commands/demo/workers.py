"""The demo's producer and consumer processes.

The workers record their progress in files, which survive SIGKILL. A producer updates its progress
file before and after each put. A line counts as accepted once its put has returned. A restarted
producer resumes after the last accepted line, so the interrupted batch may be put twice. The
consumer logs each item before acking it, so every acked item is in the log.
"""

import os
import struct
import time
from array import array
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import mpqueue

TAG = struct.Struct("<HI")  # Prefix of each body: producer index, line number.
# An entry in the consumer's delivery log: the sequence number, line number, producer index, and 1
# if the delivered line matches the input or else 0.
LOG_ENTRY = struct.Struct("<QIHH")
_COUNTS = struct.Struct("<QQ")


class Job(NamedTuple):
    """The settings shared by all workers. `files` and `totals` are indexed by producer."""

    queue: str
    work: Path
    files: list[list[Path]]
    totals: list[int]
    batch: int

    @property
    def log(self) -> Path:
        """The consumer's delivery log."""
        return self.work / "delivered"


def lines_of(files: Iterable[Path]) -> Iterator[bytes]:
    """Yield the lines of the files in order, including line endings."""
    for file in files:
        with file.open("rb") as stream:
            yield from stream


def digests_of(files: Iterable[Path]) -> tuple[array[int], int]:
    """Return an array with the digest of each line in `files`, and their total size in bytes."""
    digests = array("Q")
    size = 0
    for line in lines_of(files):
        size += len(line)
        digests.append(digest(line))
    return digests, size


def digest(line: bytes) -> int:
    """Return a 64-bit hash of a line."""
    return int.from_bytes(blake2b(line, digest_size=8).digest(), "little")


class ProgressFile:
    """A file that records how many lines a producer has passed to put and how many succeeded."""

    def __init__(self, work: Path, producer: int) -> None:
        """Open the file, creating it if necessary."""
        self._descriptor = os.open(work / f"progress-{producer}", os.O_RDWR | os.O_CREAT, 0o600)

    def read(self) -> tuple[int, int]:
        """Return the numbers of attempted and accepted lines."""
        data = os.pread(self._descriptor, _COUNTS.size, 0)
        return _COUNTS.unpack(data) if data else (0, 0)

    def write(self, attempted: int, accepted: int) -> None:
        """Update both counts in one small write, which SIGKILL cannot leave half done."""
        os.pwrite(self._descriptor, _COUNTS.pack(attempted, accepted), 0)


def produce(job: Job, producer: int, stop_at: int) -> None:
    """Put this producer's lines, starting after the last accepted one.

    Unless `stop_at` is negative, pause and wait to be killed after the batch that brings the number
    of accepted lines to at least `stop_at`.
    """
    progress_file = ProgressFile(job.work, producer)
    attempted, accepted = progress_file.read()
    lines = islice(enumerate(lines_of(job.files[producer])), accepted, job.totals[producer])
    bodies = (TAG.pack(producer, number) + line for number, line in lines)
    with mpqueue.Queue(job.queue, create=False) as queue:
        while batch := list(islice(bodies, job.batch)):
            attempted += len(batch)
            progress_file.write(attempted, accepted)
            queue.put_many(batch, atomic=False)
            accepted += len(batch)
            progress_file.write(attempted, accepted)
            if 0 <= stop_at <= accepted:
                _wait_to_be_killed()


def consume(job: Job, digests: list[array[int]], stop_at: int) -> None:
    """Verify, log and ack items until the queue is sealed and empty, or the parent exits.

    `digests[p][n]` is the expected digest of producer p's line n. Unless `stop_at` is negative,
    pause and wait to be killed after the batch that brings the delivery log to at least `stop_at`
    entries.
    """
    parent = os.getppid()
    log = os.open(job.log, os.O_WRONLY | os.O_APPEND)
    written = os.fstat(log).st_size // LOG_ENTRY.size
    with mpqueue.Queue(job.queue, create=False) as queue, queue.consumer(wait=30) as consumer:
        while os.getppid() == parent:
            try:
                items = consumer.reserve_many(1000, timeout=1.0)
            except mpqueue.Sealed:
                return
            entries = []
            for item in items:
                body = item.body
                producer, number = TAG.unpack_from(body)
                table = digests[producer] if producer < len(digests) else array("Q")
                intact = number < len(table) and table[number] == digest(body[TAG.size :])
                entries.append(LOG_ENTRY.pack(item.seq, number, producer, intact))
            os.write(log, b"".join(entries))
            consumer.ack_many(items)
            written += len(items)
            if 0 <= stop_at <= written:
                _wait_to_be_killed()


def _wait_to_be_killed() -> None:
    """Pause with the queue open, so that a fast worker cannot finish before it is killed."""
    parent = os.getppid()
    while os.getppid() == parent:
        time.sleep(0.1)
