"""Measure the cost of many threads that wait for items, or producers that wait for space."""

import multiprocessing
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import harness
from systems import load

BODY = b"x" * 100
WAITERS = 64
CAPACITY = 100
PAUSE = 0.001  # the seconds between two puts, and the duration of a job


def _cpu_per_item(path: Path, threads: int, items: int, delay: float | None = None) -> float:
    """Return the consumer's CPU time per item in microseconds, when items arrive slowly."""
    mpqueue: Any = load("mpqueue")
    start = harness.CONTEXT.Event()

    def produce() -> None:
        start.wait()
        for _ in range(items):
            q.put(BODY, delay=delay)
            time.sleep(PAUSE)
        q.seal()

    def consume() -> None:
        with suppress(mpqueue.Sealed):
            while True:
                consumer.reserve().ack()

    with mpqueue.Queue(path) as q:
        producer = harness.CONTEXT.Process(target=produce)
        producer.start()
        consumer = q.consumer()
        pool = [threading.Thread(target=consume) for _ in range(threads)]
        for thread in pool:
            thread.start()
        time.sleep(0.05)  # Let the threads fall asleep.
        before = time.process_time()
        start.set()
        producer.join()
        used = time.process_time() - before
        for thread in pool:
            thread.join()
    mpqueue.destroy(path)
    return used / items * 1e6


def _rate_when_full(put: Callable[[bytes], object], get: Callable[[], object], items: int) -> float:
    """Return the rate of a slow consumer whose producers keep the queue full."""

    def produce() -> None:
        while True:
            put(BODY)

    producers = [harness.CONTEXT.Process(target=produce) for _ in range(WAITERS)]
    for producer in producers:
        producer.start()
    get()
    time.sleep(0.2)  # Let the queue fill.
    started = time.perf_counter()
    for _ in range(items):
        get()
        time.sleep(PAUSE)
    rate = items / (time.perf_counter() - started)
    for producer in producers:
        producer.kill()
        producer.join()
    return rate


def _full_mpqueue(path: Path, durability: str, items: int) -> float:
    mpqueue: Any = load("mpqueue")
    with mpqueue.Queue(path, capacity=CAPACITY, durability=durability) as q, q.consumer() as c:
        rate = _rate_when_full(q.put, lambda: c.reserve().ack(), items)
    mpqueue.destroy(path)
    return rate


def _full_standard(items: int) -> float:
    q: multiprocessing.Queue[bytes] = harness.CONTEXT.Queue(CAPACITY)
    return _rate_when_full(q.put, q.get, items)


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report both kinds of waiting."""
    path, items = options.directory / "waiters", int(options.seconds / PAUSE)
    one, many, delayed = [], [], []
    rows = {name: harness.Row(name, []) for name in ("group", "none", "multiprocessing.Queue")}
    for _ in range(options.rounds):
        one.append(_cpu_per_item(path, 1, items))
        many.append(_cpu_per_item(path, WAITERS, items))
        alone, together = (_cpu_per_item(path, n, items, delay=0.02) for n in (1, WAITERS))
        delayed.append(together / alone)
        for durability in "group", "none":
            rows[durability].rates.append(_full_mpqueue(path, durability, items))
        rows["multiprocessing.Queue"].rates.append(_full_standard(items))
    threads = harness.Report("Consumer CPU time per item, with about one item per millisecond")
    ratios = [b / a for a, b in zip(one, many, strict=True)]
    threads.metrics = [
        harness.Metric("waiters/threads/1", "1 waiting thread", one, "us"),
        harness.Metric("waiters/threads/64", f"{WAITERS} waiting threads", many, "us"),
        harness.Metric("waiters/threads", f"{WAITERS} threads relative to 1", ratios, "x"),
        harness.Metric("waiters/threads/delayed", "the same for delayed items", delayed, "x"),
    ]
    full = harness.Report(f"{WAITERS} producers blocked on a full queue, jobs of 1 ms")
    full.rows = list(rows.values())
    for durability in "group", "none":
        label = f"{durability} relative to multiprocessing.Queue"
        full.ratio(f"waiters/full/{durability}", label, durability, "multiprocessing.Queue")
    return [threads, full]


if __name__ == "__main__":
    harness.main(__doc__, measure)
