"""Contract tests for edge cases, which run against Queue and every store."""

import contextlib
import math
import time

import pytest

import mpqueue
from test_contract import Open, put
from test_contract import open_one as open_one


@pytest.mark.each_value
@pytest.mark.parametrize("ending", ["seal", "shutdown", "max_bytes"])
def test_a_batch_that_cannot_grow_does_not_linger(open_one: Open, ending: str) -> None:
    q = open_one()
    put(q, 2)
    if ending != "max_bytes":
        getattr(q, ending)()
    with q.consumer() as consumer:
        limit = 2 if ending == "max_bytes" else None
        items = consumer.reserve_many(3, max_bytes=limit, linger=math.inf)
        assert len(items) == 2


def test_duplicates_do_not_count_toward_the_capacity(open_one: Open) -> None:
    q = open_one(capacity=2, key_window=10)
    with pytest.raises(mpqueue.TooLarge):
        q.put_many([b""] * 3, keys=["a", "b", "c"])
    assert q.put_many([b""] * 3, keys=["a", "b", "a"]) == [1, 2, 1]
    if isinstance(q, mpqueue.Queue):
        q.set_options(capacity=1)
    else:
        q = open_one(capacity=1, key_window=10)
    assert q.put_nowait(b"", key="b") == 2


def test_a_block_nacks_after_an_exception_that_cannot_be_formatted(open_one: Open) -> None:
    class BrokenError(Exception):
        def __str__(self) -> str:
            raise AttributeError("message")

    q = open_one()
    put(q, 1)
    with q.consumer() as consumer:
        with pytest.raises(BrokenError), consumer.reserve() as item:
            raise BrokenError
        assert item.settled


def test_stats_include_expired_leases(open_one: Open) -> None:
    q = open_one(lease_timeout=0.01)
    put(q, 1)
    with q.consumer() as consumer, consumer.reserve():
        while (stats := q.stats()).reserved_items:
            time.sleep(0.005)
        assert (stats.ready_items, stats.leases_expired) == (1, 1)


@pytest.mark.each_value
@pytest.mark.parametrize("timeout", [0, 0.01])
def test_the_timeout_of_a_batch_covers_the_linger(open_one: Open, timeout: float) -> None:
    q = open_one()
    put(q, 2)
    with q.consumer() as consumer:
        q.put(b"late", delay=5)
        items = consumer.reserve_many(3, linger=math.inf, timeout=timeout)
        assert len(items) == 2


@pytest.mark.each_value
@pytest.mark.parametrize("ending", ["unread", "interrupted", "read"])
def test_closing_refunds_an_attempt_whose_lease_has_expired(open_one: Open, ending: str) -> None:
    q = open_one(lease_timeout=0.01)
    put(q, 1)
    with contextlib.suppress(KeyboardInterrupt), q.consumer() as consumer:
        item = consumer.reserve()
        if ending != "unread":
            assert item.body == b"0"
        assert consumer.wait()  # The item is ready again when its lease expires.
        if ending == "interrupted":
            raise KeyboardInterrupt
    with open_one(lease_timeout=0.01).consumer() as consumer, consumer.reserve() as item:
        assert item.attempts == (2 if ending == "read" else 1)


@pytest.mark.each_value
@pytest.mark.filterwarnings("ignore:.*dropped without ack")
@pytest.mark.parametrize("ending", ["rewind", "extend_lease", "drop", "drop_unread", "close"])
def test_every_returned_item_counts_as_nacked(open_one: Open, ending: str) -> None:
    q = open_one()
    put(q, 1)
    with q.consumer() as consumer:
        item = consumer.reserve()
        if ending == "rewind":
            consumer.rewind()
        elif ending == "extend_lease":
            item.extend_lease(0)
        elif ending != "close":
            assert ending == "drop_unread" or item.body == b"0"
            del item
        assert consumer.wait(0) == (ending != "close")
    assert (q.stats().items_nacked, q.stats().leases_expired) == (1, 0)


@pytest.mark.each_value
@pytest.mark.parametrize("call", ["reserve", "reserve_many", "wait"])
def test_dead_lettering_stops_when_the_timeout_expires(
    open_one: Open, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    monkeypatch.setattr("mpqueue.stores.role._OVERTIME_S", 0, raising=False)
    q = open_one(max_attempts=2)
    put(q, 20)
    with q.consumer() as consumer:
        for item in consumer.reserve_many(20):
            item.nack()
    if isinstance(q, mpqueue.Queue):
        q.set_options(max_attempts=1)
    else:
        q = open_one(max_attempts=1)
    with q.consumer() as consumer:
        arguments = [5] if call == "reserve_many" else []
        assert not getattr(consumer, call)(*arguments, timeout=1e-6)
        assert len(q.dead) < 20
        assert consumer.reserve(0) is None
        assert len(q.dead) == 20


def test_a_linger_of_none_is_refused(open_one: Open) -> None:
    with open_one().consumer() as consumer, pytest.raises(TypeError, match="linger"):
        consumer.reserve_many(2, linger=None, timeout=0)
