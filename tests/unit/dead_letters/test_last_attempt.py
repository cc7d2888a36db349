"""An item on its last attempt becomes a dead letter only through its own failure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from conftest import OpenQueue
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["file", "store"])
def q(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    is_file = request.param == "file"
    with open_queue(max_attempts=1) if is_file else StoreQueue(MemoryStore(), max_attempts=1) as q:
        q.put(b"job")
        yield q


def test_a_nack_ignores_its_delay(q: Any) -> None:
    with q.consumer() as c:
        c.reserve().nack(3600)
        assert (len(q), len(q.dead)) == (0, 1)


def test_a_requeue_allows_another_attempt(q: Any) -> None:
    with q.consumer() as c:
        c.requeue(c.reserve())
        with c.reserve(0) as item:
            assert (item.attempts, len(q.dead)) == (1, 0)
