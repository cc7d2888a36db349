"""Contract tests for retries and dead letters, which run against Queue and every store."""

import pytest

from mpqueue._core import iteration
from test_contract import Open, crash_with, put
from test_contract import open_one as open_one


def test_drain_includes_items_that_need_no_backoff_after_repeated_crashes(open_one: Open) -> None:
    put(open_one(backoff=(0, 0, 0, 60)), 2)
    for _ in range(3):
        assert len(crash_with(open_one(backoff=(0, 0, 0, 60)), 2)) == 2
    q = open_one(backoff=(0, 0, 0, 60))
    q.put(b"new")
    with q.consumer() as consumer:
        batch = list(consumer.drain())
        assert [item.body for item in batch] == [b"new", b"0", b"1"]


def test_a_requeued_dead_letter_keeps_its_metadata(open_one: Open) -> None:
    q = open_one()
    put(q, 1)
    with q.consumer() as consumer:
        consumer.reserve().nack(0)
        original = consumer.reserve()
        consumer.park(original)
        with q.dead.queue.consumer() as triage:
            triage.requeue(triage.reserve())
        assert [(each.reason, each.attempts) for each in q.dead] == [("parked", 2)]
        assert consumer.unpark() == 1
        with consumer.reserve() as item:
            assert (item.attempts, item.enqueued_at) == (3, original.enqueued_at)


@pytest.mark.each_value
@pytest.mark.parametrize("max_attempts", [None, 4])
def test_skip_discards_the_peeked_item_after_repeated_crashes(
    open_one: Open, max_attempts: int | None
) -> None:
    q = open_one(max_attempts=max_attempts)
    put(q, 2)
    for _ in range(2):
        crash_with(q, 2)
    if max_attempts:
        crash_with(q, 2)
    with pytest.raises(ZeroDivisionError), q.consumer() as consumer:
        first, second = consumer.reserve_many(2)
        assert second.body == b"1"
        first.release()
        raise ZeroDivisionError
    with q.consumer() as consumer, consumer.reserve():
        assert (consumer.peek().seq, consumer.skip()) == (2, 2)
    assert (len(q), q.stats().items_skipped) == (0, 1)


def test_max_bytes_applies_to_the_item_after_a_separated_one(open_one: Open) -> None:
    q = open_one(backoff=(3600,))
    put(q, 2)
    for _ in range(3):
        crash_with(q, 2)
    q.put_many([b"large", b"a"])
    with q.consumer() as consumer:
        for _ in range(2):
            consumer.reserve().nack(0)
        batch = consumer.reserve_many(9, max_bytes=3)
        assert [item.body for item in batch] == [b"a"]
        consumer.ack_many(batch)


def test_drain_warns_if_it_stops_at_an_unfinished_put(
    open_one: Open, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(iteration, "_DRAIN_TIMEOUT_S", 0)
    with open_one().consumer() as consumer:
        assert not list(consumer.drain()) and "drain() ended early" not in caplog.text
        monkeypatch.setattr(type(consumer), "_reserve_range", lambda *_: (None, 0, True, False))
        assert not list(consumer.drain()) and "drain() ended early" in caplog.text
