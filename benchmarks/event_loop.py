"""Measure how long `async for` tasks delay the other work of their event loop.

The tasks ack 100-byte items and never await anything else. Beside them, one task sleeps for 1 ms at
a time. The tasks are idle when the items arrive, or they start on an existing backlog.
"""

import asyncio
import time
from collections.abc import Sequence
from typing import Any

import harness
from systems import BODY, load

ITEMS = 30_000
TIMER_S = 0.001
CASES = ((1, False), (1000, False), (1000, True))  # tasks, and whether they start idle


async def _work(consumer: Any) -> None:
    async for item in consumer:
        item.ack()


async def _drain(q: Any, count: int, idle: bool) -> tuple[float, float]:
    """Return the items per second and the longest delay of the timer in seconds."""

    def fill() -> None:
        q.put_many([BODY] * ITEMS, atomic=False)
        q.seal()

    async with load("mpqueue.aio").AsyncQueue(q) as wrapper, wrapper.consumer() as consumer:
        if not idle:
            fill()
        tasks = asyncio.gather(*[_work(consumer) for _ in range(count)])
        if idle:
            await asyncio.sleep(0.05)
            fill()
        started, longest = time.perf_counter(), 0.0
        while not tasks.done():
            due = time.perf_counter() + TIMER_S
            await asyncio.sleep(TIMER_S)
            longest = max(longest, time.perf_counter() - due)
        await tasks
        return ITEMS / (time.perf_counter() - started), longest


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report the items per second and the longest delay of the timer in each round."""
    mpqueue, path = load("mpqueue"), options.directory / "event_loop"
    report = harness.Report("A 1 ms timer beside `async for` tasks, default policy")
    for count, idle in CASES:
        name = f"{count:,} {'idle ' * idle}{'task' if count == 1 else 'tasks'}"
        report.rows.append(harness.Row(name, []))
        key = f"event_loop/{count}{'/idle' * idle}"
        report.metrics.append(harness.Metric(key, f"longest delay, {name}", [], "ms"))
    for _ in range(options.rounds):
        for (count, idle), row, metric in zip(CASES, report.rows, report.metrics, strict=True):
            with mpqueue.Queue(path) as q:
                rate, delay = asyncio.run(_drain(q, count, idle))
            mpqueue.destroy(path)
            row.rates.append(rate)
            metric.values.append(delay * 1e3)
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
