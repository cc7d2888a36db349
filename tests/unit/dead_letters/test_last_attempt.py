"""An item leaves the queue when its last attempt fails, without waiting for another reserve."""

from __future__ import annotations

from contextlib import suppress

import pytest

from conftest import OpenQueue
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.mark.parametrize("kind", ["item", "batch", "store"])
@pytest.mark.parametrize("nacks", [False, True])
def test_a_loop_until_empty_ends(open_queue: OpenQueue, kind: str, nacks: bool) -> None:
    q = StoreQueue(MemoryStore(), max_attempts=2) if kind == "store" else open_queue(max_attempts=2)
    q.put(b"fails")
    with q, q.consumer() as c:
        for _ in range(2):
            assert not q.empty()
            with suppress(ValueError), c.reserve_buffer(9) if kind == "batch" else c.reserve() as x:
                x.nack() if nacks else int("fails")
        assert q.empty() and q.join(0)
        assert [(letter.reason, letter.attempts) for letter in q.dead] == [("attempts", 2)]
