"""A delay or interval that is zero or tiny does not cause a busy loop."""

import math
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from conftest import OpenQueue, RunPython
from mpqueue.forward import Forwarder, open_sink
from mpqueue.outbox import Outbox, Relay
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["files", "store"])
def q(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    with StoreQueue(MemoryStore()) if request.param == "store" else open_queue() as queue:
        yield queue


@pytest.mark.extended
@pytest.mark.parametrize("method", ["nack", "release", "extend_lease"])
def test_returning_an_item_repeatedly_is_throttled(q: Any, method: str) -> None:
    q.put(b"job")
    with q.consumer() as consumer:
        for _ in range(0 if method == "release" else 1000):
            consumer.reserve().nack(0)
        start = time.monotonic()
        for _ in range(52):
            item = consumer.reserve()
            getattr(item, method)(0 if method == "extend_lease" else 1e-9)
        assert time.monotonic() - start >= 0.05


RETRY = """
import sys, time, mpqueue

runs = []

def handle(body):
    runs.append(time.monotonic())
    if len(runs) <= 10:
        raise mpqueue.Retry(delay=0)
    if any(later - earlier < 0.009 for earlier, later in zip(runs, runs[1:])):
        raise mpqueue.Reject("the job was retried too soon")

with mpqueue.Queue(sys.argv[1]) as queue:
    queue.put(b"job")
    mpqueue.WorkerPool(queue, handle, processes=1, start_method="fork").run(until_empty=True)
    assert len(queue) == len(queue.dead) == 0
"""


@pytest.mark.extended
def test_a_retry_without_a_delay_is_throttled(run_python: RunPython, spool: Path) -> None:
    run_python(RETRY, str(spool))


def test_an_idle_relay_sleeps(open_queue: OpenQueue, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "db")) as connection:
        connection.execute("PRAGMA synchronous=EXTRA")
        Outbox(connection)
        with Relay(connection, open_queue(key_window=1024)) as relay:
            start, steps = time.monotonic(), iter(range(11))
            relay.run(interval=0, stop=lambda: next(steps) == 10)
            assert time.monotonic() - start >= 0.1
            for interval in -1, math.nan, math.inf:
                with pytest.raises(ValueError, match="interval must be"):
                    relay.run(interval=interval)


def test_an_idle_forwarder_sleeps(open_queue: OpenQueue, tmp_path: Path) -> None:
    beats = []

    def heartbeat() -> None:
        beats.append(time.monotonic())
        if len(beats) == 15:
            raise KeyboardInterrupt

    forwarder = Forwarder(open_queue(), open_sink(f"file://{tmp_path}/out"))
    with pytest.raises(KeyboardInterrupt):
        forwarder.run(heartbeat=heartbeat, interval=0)
    assert beats[14] - beats[4] >= 0.045
