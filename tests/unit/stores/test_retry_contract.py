"""Contract tests for retries and dead letters, which run against Queue and every store."""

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
