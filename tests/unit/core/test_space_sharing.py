"""Puts of different sizes all make progress in a bounded queue."""

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.stores import MemoryStore, StoreQueue

BODY = bytes(1000)


@pytest.fixture(params=["capacity", "max_bytes", "store"])
def q(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    """Yield a queue that has room for ten copies of BODY."""
    limit = {"max_bytes": 11_000} if request.param == "max_bytes" else {"capacity": 10}
    if request.param == "store":
        with StoreQueue(MemoryStore(), key_window=100, **limit) as queue:
            yield queue
    else:
        yield open_queue(key_window=100, **limit)


@pytest.fixture
def threads(q: Any) -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor() as executor:
        yield executor
        q.seal()  # This ends the puts that are still waiting.


@pytest.mark.parametrize("keyed", [False, True])
@pytest.mark.extended
def test_a_delayed_item_does_not_block_split_batches(
    q: Any, threads: ThreadPoolExecutor, keyed: bool
) -> None:
    q.put(BODY, delay=3600)
    batches = [[b"%1000d" % number for number in range(first, 90, 3)] for first in range(3)]
    for batch in batches:
        keys = [body.strip() for body in batch] if keyed else None
        threads.submit(q.put_many, batch, atomic=False, keys=keys)
    received = []
    for _ in range(90):
        received.append(q.get(timeout=30))
        q.task_done()
    assert [[body for body in received if body in batch] for batch in batches] == batches


def test_a_split_batch_uses_all_free_space_before_it_fails(q: Any) -> None:
    q.put(BODY)
    with pytest.raises(mpqueue.Full) as raised:
        q.put_many([BODY] * 20, atomic=False, block=False)
    assert (raised.value.accepted, len(q), q.stats().full) == (9, 10, 1)


def put_forever(q: Any) -> None:
    while True:
        q.put(BODY)


@pytest.mark.extended
def test_small_puts_do_not_starve_a_batch(q: Any, threads: ThreadPoolExecutor) -> None:
    q.put_many([BODY] * 10)
    threads.submit(put_forever, q)
    batch = threads.submit(q.put_many, [BODY] * 8)
    with q.consumer() as consumer:
        for _ in range(500):
            with consumer.reserve(30), contextlib.suppress(TimeoutError):
                assert len(batch.result(0.03)) == 8  # The wait also makes this a slow consumer.
                return
    pytest.fail("the batch was overtaken 500 times")
