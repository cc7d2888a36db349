"""Measure QueueHandler under the default policy, and QueueListener, each by itself.

Every log call of the first comparison waits for the disk. Its "sleep only" row uses no queue: the
handler encodes the record and sleeps for the time of one log call, as if the disk could serve every
thread at once. It shows how far the GIL lets a handler scale. The comparison is repeated on a loop
device, whose flushes are slower.

In the second comparison, each listener writes a backlog to a FileHandler. The standard listener's
records are already pickled and wait in a multiprocessing.Queue, which another process keeps full.
"""

from __future__ import annotations

import logging
import logging.handlers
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


class _SleepingHandler(logging.Handler):
    def __init__(self, seconds: float) -> None:
        super().__init__()
        self._seconds, self._encode = seconds, load("mpqueue.logging").encode

    def handle(self, record: logging.LogRecord) -> bool:
        self._encode(record)
        time.sleep(self._seconds)
        return True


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
    one, many = harness.Row("1 thread", []), harness.Row("16 threads", [])
    bound = harness.Row("16 threads, sleep only", [], "upper bound")
    path = directory / "calls"
    for _ in range(options.rounds):
        one.rates.append(_log(path, 1, options.seconds))
        many.rates.append(_log(path, 16, options.seconds))
        bound.rates.append(_call_rate(_SleepingHandler(1 / one.rates[-1]), 16, options.seconds))
    report = harness.Report(title, [one, many, bound])
    report.ratio(key, "16 threads relative to 1", many.name, one.name)
    report.ratio(f"{key}/limit", "upper bound of that", bound.name, one.name)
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
