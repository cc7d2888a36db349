"""Items that the application keeps returning neither starve other items nor cause a busy loop."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import Any

import pytest

from conftest import OpenQueue
from mpqueue.stores import MemoryStore, StoreQueue

RETURNS = {
    "release": lambda item: item.release(),
    "nack": lambda item: item.nack(0),
    "short delay": lambda item: item.release(1e-9),
}


@pytest.fixture(params=["file", "store"])
def consume(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    def start(count: int, **options: Any) -> Any:
        is_file = request.param == "file"
        q = open_queue(**options) if is_file else StoreQueue(MemoryStore(), **options)
        stack.enter_context(q).put_many([b"job"] * count)
        return stack.enter_context(q.consumer())

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize("how", RETURNS)
@pytest.mark.parametrize("batch", [1, 3])
def test_other_items_are_delivered(consume: Any, how: str, batch: int) -> None:
    consumer, done = consume(8), []
    for _ in range(20):
        for item in consumer.reserve_many(batch) if len(done) < 4 else ():
            if item.seq in (1, 2, 3, 6):
                RETURNS[how](item)
            else:
                item.ack()
                done.append(item.seq)
    assert (done, len(consumer.queue)) == ([4, 5, 7, 8], 4)


@pytest.mark.parametrize("how", ["release", "nack"])
def test_a_loop_does_not_spin(consume: Any, how: str) -> None:
    consumer = consume(1)
    for _ in range(15):
        RETURNS[how](consumer.reserve(0))
    began = time.monotonic()
    for _ in range(4):
        RETURNS[how](consumer.reserve())
    with consumer.reserve() as item:
        assert time.monotonic() - began >= 4 * 0.016
        assert item.attempts == (1 if how == "release" else 20)


def test_releasing_the_rest_of_each_batch_preserves_order(consume: Any) -> None:
    consumer = consume(40)
    for seq in range(1, 41):
        first, *rest = consumer.reserve_many(20, timeout=0)
        assert first.seq == seq
        for item in reversed(rest):
            item.release()
        first.ack()


@pytest.mark.parametrize("how", ["no backoff", "shutdown"])
def test_strict_order_is_preserved(consume: Any, how: str) -> None:
    consumer = consume(2) if how == "shutdown" else consume(2, backoff=(0,))
    for _ in range(20):
        with suppress(KeyboardInterrupt), consumer.reserve(0) as item:
            assert item.seq == 1
            if how == "shutdown":
                raise KeyboardInterrupt
            item.release()
