"""Calls that change the dead letters take turns."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue._core import dead_letters
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["files", "store"])
def q(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    with StoreQueue(MemoryStore()) if request.param == "store" else open_queue() as queue:
        yield queue


def reject(q: Any, body: bytes) -> None:
    q.put(body)
    with q.consumer() as consumer:
        consumer.reserve().dead_letter()


def test_threads_can_unpark_at_the_same_time(q: Any) -> None:
    q.put_many([b"job"] * 8)
    with q.consumer() as consumer, ThreadPoolExecutor(4) as threads:
        for item in (items := consumer.reserve_many(8)):
            consumer.park(item)
        assert list(threads.map(consumer.unpark, [[item.id] for item in items])) == [1] * 8
    assert (len(q), len(q.dead)) == (8, 0)


def test_the_wait_is_limited(q: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dead_letters, "_ROLE_TIMEOUT_S", 0.01)
    reject(q, b"job")
    with q.dead.queue.consumer(), pytest.raises(mpqueue.ConsumerBusy):
        q.dead.purge()
    assert len(q.dead) == 1


def test_purge_keeps_a_dead_letter_that_arrives_during_the_wait(
    q: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def open_late(*args: Any) -> Any:
        reject(q, b"new")
        return open_consumer(*args)

    reject(q, b"old")
    open_consumer = type(q.dead)._open_consumer
    monkeypatch.setattr(type(q.dead), "_open_consumer", open_late)
    assert q.dead.purge() == 1
    assert [letter.body for letter in q.dead] == [b"new"]


@pytest.mark.parametrize("timeout", [0, 0.01])
def test_the_timeout_limits_the_wait(
    q: Any, monkeypatch: pytest.MonkeyPatch, timeout: float
) -> None:
    monkeypatch.setattr(dead_letters, "_ROLE_TIMEOUT_S", 1e6)
    reject(q, b"job")
    with q.dead.queue.consumer(), q.consumer() as consumer:
        for call in q.dead.redrive, consumer.unpark:
            with pytest.raises(mpqueue.ConsumerBusy):
                call(timeout=timeout)


def test_a_nested_call_does_not_wait(q: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dead_letters, "_ROLE_TIMEOUT_S", 1e6)
    reject(q, b"job")
    with pytest.raises(mpqueue.ConsumerBusy):
        q.dead.redrive(lambda letter: q.dead.drop([letter]))
    assert q.dead.redrive() == 1
