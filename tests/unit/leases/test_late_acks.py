"""Finished work is acked after its lease has expired, but work that was given up is not."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["file", "store"])
def q(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    options = {"lease_timeout": 3600, "backoff": (3600,)}
    is_file = request.param == "file"
    with open_queue(**options) if is_file else StoreQueue(MemoryStore(), **options) as queue:
        queue.put(b"job")
        yield queue


@pytest.mark.parametrize("noticed", [False, True])
def test_a_slow_block_acks(q: Any, noticed: bool) -> None:
    with q.consumer() as c:
        with c.reserve() as item:
            item.extend_lease(1e-9)
            assert not noticed or c.wait()
        assert (len(q), c.reserve(0), q.stats().reserved_items) == (0, None, 0)


def test_items_that_expired_together_are_acked(q: Any) -> None:
    q.put(b"other")
    with q.consumer() as c:
        for _ in range(3):  # The third shared expiry delays the items.
            items = c.reserve_many(2)
            for item in items:
                item.extend_lease(1e-9)
        q.stats()
        c.ack_many(items)
        assert (len(q), q.stats().delayed_items, c.next_delay()) == (0, 0, None)


def test_a_slow_batch_or_task_acks(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=1e-6, max_attempts=1)
    q.put_many([b"a", b"b", b"c"])
    with q.consumer() as c:
        batch = c.reserve_buffer(2)
        time.sleep(0.002)
        batch.ack()
    q.get()
    time.sleep(0.002)
    q.task_done()
    assert (len(q), len(q.dead)) == (0, 0)


@pytest.mark.parametrize(
    "give_up",
    [
        lambda c, item: item.settled,
        lambda c, item: item.nack(),
        lambda c, item: item.dead_letter(),
        lambda c, item: item.extend_lease(60),
        lambda c, item: c.rewind(),
        lambda c, item: c.reserve().release(),
    ],
)
def test_a_delivery_that_was_given_up_cannot_ack(q: Any, give_up: Any) -> None:
    with q.consumer() as c:
        (item := c.reserve()).extend_lease(1e-9)
        assert c.wait()
        with suppress(mpqueue.StaleItem):
            give_up(c, item)
        with pytest.raises(mpqueue.StaleItem):
            item.ack()
        assert len(q) == 1


def test_a_loop_warns_if_one_item_keeps_expiring(q: Any, caplog: pytest.LogCaptureFixture) -> None:
    q.put(b"other")
    with q.consumer() as c:
        kept = next(loop := iter(c))
        for item in islice(loop, 5):
            item.extend_lease(0)
        kept.ack()
    assert caplog.text.count("leases keep expiring") == 1
