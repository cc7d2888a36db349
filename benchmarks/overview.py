"""Measure the README's chart: every durability policy, multiprocessing.Queue and persist-queue.

One producer process sends single items to one consumer process. The first workload sends dicts with
put(), get() and task_done(). mpqueue encodes them as JSON, and the other queues use pickle. The
second workload sends 100 bytes, which mpqueue receives with reserve() and ack(). All other mpqueue
options have their default values.

The results are written to results/overview.json, or to the --json file, with an SVG chart next to
it. A run takes less than a minute on an idle machine.
"""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import harness
import plot
import systems
from systems import BODY, load

JOB = {"id": 12345, "task": "resize", "path": "uploads/2048/photo.jpg", "sizes": [128, 512]}
POLICIES = {
    "sync": "put and ack wait for disk",
    "group": "put waits for disk",
    "interval": "flushed periodically",
    "none": "survives process crashes only",
}
POLL_S = 0.001


class PersistQueue(systems.System):
    """persist-queue configured for durable, at-least-once delivery with the fewest commits.

    With auto_commit=False, SQLiteQueue commits in put() and task_done() but not in get().
    SQLiteAckQueue would need a third commit per item. Bytes are stored without pickling.
    """

    name = "persist-queue"
    note = POLICIES["sync"]

    def __init__(self, value: object) -> None:
        self.value = value

    def _open(self) -> Any:
        options: dict[str, object] = {"auto_commit": False, "timeout": 600.0}
        if isinstance(self.value, bytes):
            options["serializer"] = SimpleNamespace(dumps=bytes, loads=bytes)
        return load("persistqueue").SQLiteQueue(str(self.directory / "queue"), **options)

    def prepare(self, directory: Path) -> None:
        super().prepare(directory)
        self._open().close()

    def produce(self, count: int) -> Iterator[None]:
        with contextlib.closing(self._open()) as q:
            yield
            for _ in range(count):
                q.put(self.value)
            yield

    def consume(self, count: int) -> Iterator[None]:
        empty = load("persistqueue").Empty
        with contextlib.closing(self._open()) as q:
            yield
            while count:
                try:
                    # A blocking get() checks for puts by other processes only every 10 seconds.
                    q.get(block=False)
                except empty:
                    time.sleep(POLL_S)
                else:
                    q.task_done()
                    count -= 1
            yield


def measure(options: harness.Options) -> Iterator[harness.Report]:
    """Report the end-to-end rate of each queue for both workloads."""
    for title, system_class, value, codec in (
        ("Dicts: put, get, task_done", systems.MpqueueGet, JOB, "json"),
        ("100 bytes: put, reserve, ack", systems.Mpqueue, BODY, None),
    ):
        contenders: list[systems.System] = [PersistQueue(value)]
        for policy, note in POLICIES.items():
            system = system_class(policy, value=value, codec=codec)
            system.name = f'mpqueue "{policy}"' + (" (default)" if policy == "group" else "")
            system.note = note
            contenders.append(system)
        in_memory = systems.MultiprocessingQueue(value)
        in_memory.note = "in memory, no acks"
        rows = harness.interleave([*contenders, in_memory], options, producers=1, consumers=1)
        yield harness.Report(title, rows)


def main() -> None:
    """Run the benchmark and write the results and the chart."""
    parser = harness.argument_parser(__doc__)
    parser.set_defaults(rounds=5, seconds=0.35, json=harness.RESULTS / "overview.json")
    arguments = parser.parse_args()
    data = harness.run(arguments, measure)
    workload = "One producer process, one consumer process, one item per call."
    plot.chart(
        arguments.json.with_suffix(".svg"),
        harness.from_json(data),
        f"{workload}\n{harness.describe(data['machine'])}",
        peers=(PersistQueue.name, systems.MultiprocessingQueue.name),
        log=True,
    )


if __name__ == "__main__":
    main()
