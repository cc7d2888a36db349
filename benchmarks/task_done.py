"""Measure get() and task_done(), the interface of the standard library's queues.

The first comparison drains a backlog of 100-byte items in one process, under the default policy.
The second sends pickled dicts from one process to another.
"""

import pickle
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import harness
import systems
from systems import BODY, load

BACKLOG = 50_000
EVENT = {
    "id": 1234567,
    "type": "order.created",
    "user": "somebody@example.com",
    "amount": 17.5,
    "tags": ["new", "mobile"],
    "address": {"city": "Lisbon", "postcode": "1100-148"},
}


def _reserve_ack(q: Any) -> float:
    consumer = q.consumer()
    started = time.perf_counter()
    for _ in range(BACKLOG):
        consumer.reserve().ack()
    return time.perf_counter() - started


def _get_task_done(q: Any) -> float:
    q.get()  # This takes the consumer role.
    q.task_done()
    started = time.perf_counter()
    systems.get_and_finish(q, BACKLOG)
    return time.perf_counter() - started


def _two_in_progress(q: Any) -> float:
    previous = q.get()
    started = time.perf_counter()
    for _ in range(BACKLOG):
        value = q.get()
        q.task_done(previous)
        previous = value
    seconds = time.perf_counter() - started
    q.task_done(previous)
    return seconds


def _backlog(options: harness.Options) -> harness.Report:
    mpqueue, path = load("mpqueue"), options.directory / "backlog"
    variants: dict[str, Callable[[Any], float]] = {
        "reserve, ack": _reserve_ack,
        "get, task_done": _get_task_done,
        "get, task_done, two in progress": _two_in_progress,
    }
    rows = [harness.Row(name, []) for name in variants]
    for row in rows * options.rounds:
        with mpqueue.Queue(path) as q:
            q.put_many([BODY] * (BACKLOG + 1), atomic=False)
            row.rates.append(BACKLOG / variants[row.name](q))
        mpqueue.destroy(path)
    report = harness.Report("Draining a backlog, default policy", rows)
    report.ratio(
        "task_done/backlog", "get, task_done relative to reserve", rows[1].name, rows[0].name
    )
    return report


class PickleOnly(systems.System):
    """An upper bound for any queue: the two processes pickle and unpickle, but share nothing."""

    name = "pickle alone"
    note = "upper bound"

    def produce(self, count: int) -> Iterator[None]:
        yield
        for _ in range(count):
            pickle.dumps(EVENT, 5)
        yield

    def consume(self, count: int) -> Iterator[None]:
        body = pickle.dumps(EVENT, 5)
        yield
        for _ in range(count):
            pickle.loads(body)
        yield


class Bounded(systems.MultiprocessingQueue):
    """The standard queue with backpressure. Without a limit, its producer buffers every item."""

    name = "multiprocessing.Queue(1000)"
    maxsize = 1000


def _dicts(options: harness.Options) -> harness.Report:
    ours = systems.MpqueueGet("none", value=EVENT, codec="unsafe-pickle")
    standard = systems.MultiprocessingQueue(EVENT)
    ours.note, standard.note = "put, get, task_done", "put, get"
    contenders = [ours, standard, Bounded(EVENT), PickleOnly()]
    rows = harness.interleave(contenders, options, producers=1, consumers=1)
    report = harness.Report("Pickled dicts, 1 producer, 1 consumer", rows)
    report.ratio("task_done/dicts", f"relative to {standard.name}", ours.name, standard.name)
    report.ratio("task_done/dicts/limit", "upper bound of that", PickleOnly.name, standard.name)
    report.ratio("task_done/dicts/bounded", f"relative to {Bounded.name}", ours.name, Bounded.name)
    return report


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report items per second."""
    return [_backlog(options), _dicts(options)]


if __name__ == "__main__":
    harness.main(__doc__, measure)
