"""Timeouts expire even if the application's tests stop the clock, as freezegun does."""

import queue
import time
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue.stores import MemoryStore, StoreQueue

TIMEOUT = 0.001


@pytest.mark.parametrize("store", [False, True])
def test_timeouts_expire(spool: Path, monkeypatch: pytest.MonkeyPatch, store: bool) -> None:
    q: Any = StoreQueue(MemoryStore(), capacity=1) if store else mpqueue.Queue(spool, capacity=1)
    with monkeypatch.context() as patch, q:
        patch.setattr(time, "monotonic", lambda: 1e9)
        with q.consumer() as consumer:
            assert consumer.reserve(TIMEOUT) is None
            with pytest.raises(mpqueue.ConsumerBusy):
                q.consumer(wait=TIMEOUT)
            q.put(b"a")
            with pytest.raises(queue.Full):
                q.put(b"b", timeout=TIMEOUT)
            assert not q.join(TIMEOUT)
            [item] = consumer.reserve_many(2, linger=TIMEOUT)
            item.ack()
        with pytest.raises(queue.Empty):
            q.get(timeout=TIMEOUT)
