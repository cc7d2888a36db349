"""A producer flushes its items before it waits for space, because only a flush wakes the consumer.

The consumer would otherwise find the items only when it next polls the queue.
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

import mpqueue
from conftest import OpenQueue
from forked_cli import run_cli

BODIES = [b"a", b"b", b"c"]
LINES = b'{"body": "a"}\n{"body": "b"}\n{"body": "c"}\n'
PRODUCERS: dict[str, Callable[[mpqueue.Queue], object]] = {
    "put_many": lambda q: q.put_many(BODIES, atomic=False),
    "put_many with keys": lambda q: q.put_many(BODIES, atomic=False, keys=BODIES),
    "import": lambda q: run_cli("import", q.path, "--jsonl", stdin=LINES),
}


@pytest.mark.parametrize("producer", PRODUCERS)
def test_a_waiting_producer_has_no_unflushed_items(open_queue: OpenQueue, producer: str) -> None:
    q = open_queue(capacity=2, key_window=8)
    with ThreadPoolExecutor() as threads:
        put = threads.submit(PRODUCERS[producer], q)
        while not (q.stats().waits or put.done()):
            time.sleep(0.005)
        unflushed = q.stats().unsynced_items
        with q.consumer() as consumer:
            assert [consumer.take(30).body for _ in BODIES] == BODIES
    assert unflushed == 0
