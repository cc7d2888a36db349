"""Measure QueueHandler under the default policy, and QueueListener, each by itself.

Every log call of the first comparison waits for the disk. Its "file only" rows use no queue: the
handler encodes the record, and a fixed number of threads share one write and one flush. They show
how far the GIL and the disk let any handler scale. The comparison is repeated on a loop device,
whose flushes are slower.

In the second comparison, each listener writes a backlog to a FileHandler. The standard listener's
records are already pickled and wait in a multiprocessing.Queue, which another process keeps full.
"""

import logging
import logging.handlers
import os
import pickle
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import harness
import journal
from systems import load

BACKLOG = 10_000
RECORDS = [  # from 100 log statements
    logging.LogRecord("app", logging.INFO, "app.py", number % 100, "order %d", (number,), None)
    for number in range(BACKLOG)
]


def _call_rate(handler: logging.Handler, threads: int, seconds: float) -> float:
    logger = logging.Logger("app")
    counts: list[int] = []
    logger.addHandler(handler)

    def work() -> None:
        count = 0
        while time.perf_counter() - started < seconds:
            logger.info("order %d of %s", 17, "somebody")
            count += 1
        counts.append(count)

    workers = [threading.Thread(target=work) for _ in range(threads)]
    started = time.perf_counter()
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    return sum(counts) / (time.perf_counter() - started)


def _log(path: Path, threads: int, seconds: float) -> float:
    handler = load("mpqueue.logging").QueueHandler(path)
    rate = _call_rate(handler, threads, seconds)
    assert handler.dropped == 0
    handler.close()
    load("mpqueue").destroy(path)
    return rate


class _FileOnly(logging.Handler):
    """The least that a durable handler must do. Every `group` records share a write and a flush."""

    def __init__(self, descriptor: int, group: int) -> None:
        super().__init__()
        self._descriptor, self._group = descriptor, group
        self._encode = load("mpqueue.logging").encode
        self._bodies: list[bytes] = []
        self._waiters: list[Any] = []

    def handle(self, record: logging.LogRecord) -> bool:
        body = self._encode(record)
        self._bodies.append(body)
        if len(self._bodies) < self._group:
            (flushed := threading.Lock()).acquire()
            self._waiters.append(flushed)
            flushed.acquire(timeout=0.005)  # The last group of a run stays incomplete.
            return True
        bodies, waiters, self._bodies, self._waiters = self._bodies, self._waiters, [], []
        os.write(self._descriptor, b"".join(bodies))
        os.fdatasync(self._descriptor)
        for flushed in waiters:
            flushed.release()
        return True


def _log_to_file(path: Path, threads: int, seconds: float) -> float:
    with path.open("wb", buffering=0) as file:
        for _ in range(int(seconds * 4096)):  # Overwriting allocated blocks is the fastest.
            file.write(bytes(4096))
        os.fsync(file.fileno())
        file.seek(0)
        # Half of the threads run while the others wait, which was faster than groups of 2, 4 or 16.
        rate = _call_rate(_FileOnly(file.fileno(), max(1, threads // 2)), threads, seconds)
    path.unlink()
    return rate


def _time_listener(kind: Any, queue: Any, file: Path) -> float:
    handler = logging.FileHandler(file, "w")
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    listener = kind(queue, handler)
    started = time.perf_counter()
    listener.start()
    if kind is logging.handlers.QueueListener:
        listener._thread.join()  # The sentinel follows the backlog.
    else:
        listener.stop()
    seconds = time.perf_counter() - started
    handler.close()
    if (lines := file.read_bytes().count(b"\n")) != BACKLOG:
        raise RuntimeError(f"the listener wrote {lines} of {BACKLOG} records")
    return BACKLOG / seconds


def _ours(directory: Path) -> float:
    mpqueue, module = load("mpqueue"), load("mpqueue.logging")
    with mpqueue.Queue(directory / "records") as q:
        q.put_many(list(map(module.encode, RECORDS)), atomic=False)
        rate = _time_listener(module.QueueListener, q, directory / "log")
    mpqueue.destroy(directory / "records")
    return rate


def _feed(queue: Any) -> None:
    prepare = logging.handlers.QueueHandler(queue).prepare
    for body in [pickle.dumps(each) for each in (*map(prepare, RECORDS), None)]:
        queue._sem.acquire()
        queue._writer.send_bytes(body)


def _standard(directory: Path) -> float:
    queue = harness.CONTEXT.Queue()
    feeder = harness.CONTEXT.Process(target=_feed, args=(queue,))
    feeder.start()
    while queue.empty():
        time.sleep(0.01)
    rate = _time_listener(logging.handlers.QueueListener, queue, directory / "log")
    feeder.join()
    queue.close()
    return rate


def _calls(options: harness.Options, directory: Path, key: str, title: str) -> harness.Report:
    cases = {
        "1 thread": (_log, 1),
        "16 threads": (_log, 16),
        "file only, 1 thread": (_log_to_file, 1),
        "file only, 16 threads": (_log_to_file, 16),
    }
    report = harness.Report(title, [harness.Row(name, []) for name in cases])
    for row in report.rows * 2 * options.rounds:
        log, threads = cases[row.name]
        row.rates.append(log(directory / "calls", threads, options.seconds))
    one, many, file_one, file_many = cases
    report.ratio(key, "16 threads relative to 1", many, one)
    report.ratio(f"{key}/file", "the same for file only", file_many, file_one)
    report.ratio(f"{key}/limit", "file only, 16 threads relative to our 1", file_many, one)
    return report


def measure(options: harness.Options) -> Iterator[harness.Report]:
    """Report records per second."""
    yield _calls(options, options.directory, "log_handlers/threads", "Durable log calls")
    if journal.can_mount("ext4"):
        with journal.mounted("ext4", options.directory) as point:
            title = "Durable log calls, ext4 with a journal on a loop device"
            report = _calls(options, point, "log_handlers/journal", title)
        yield report
    ours, theirs = harness.Row("mpqueue.logging", []), harness.Row("logging.handlers", [])
    for _ in range(3 * options.rounds):  # These rounds are short, so they vary more.
        ours.rates.append(_ours(options.directory))
        theirs.rates.append(_standard(options.directory))
    listeners = harness.Report("QueueListener with a FileHandler", [ours, theirs])
    listeners.ratio("log_handlers/listener", f"relative to {theirs.name}", ours.name, theirs.name)
    yield listeners


if __name__ == "__main__":
    harness.main(__doc__, measure)
