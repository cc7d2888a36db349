"""An ack method that is used as a callback does not mistake its argument for `durable`."""

from collections.abc import Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any

import pytest

from conftest import OpenQueue
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["files", "store"])
def q(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    with StoreQueue(MemoryStore()) if request.param == "store" else open_queue() as queue:
        yield queue


def test_a_failed_future_does_not_ack(q: Any, caplog: pytest.LogCaptureFixture) -> None:
    q.put(b"job")
    with q.consumer() as consumer:
        item, future = consumer.reserve(), Future[None]()
        future.add_done_callback(item.ack)
        future.add_done_callback(partial(consumer.ack, item))
        future.add_done_callback(partial(consumer.ack_many, [item]))
        future.set_exception(KeyError())
        assert len(q) == 1
        assert caplog.text.count("TypeError") == 3
