"""Contract tests for retries and dead letters, which run against Queue and every store."""

import itertools
import time
from typing import Any

import pytest

from mpqueue._core import iteration
from mpqueue.stores import MemoryStore, StoreQueue
from test_contract import Open, crash_with, put
from test_contract import open_one as open_one


@pytest.mark.extended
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
def test_a_peeked_item_can_be_discarded_after_repeated_crashes(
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
        assert (consumer.peek().seq, consumer._discard_until(3)) == (2, 1)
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


def test_drain_waits_for_an_unfinished_put_and_warns_once(
    open_one: Open, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(iteration, "_DRAIN_FLUSH_S", 0)
    with open_one().consumer() as consumer:
        assert not list(consumer.drain()) and "drain() is waiting" not in caplog.text
        seqs = put(consumer.queue, 2)
        blocked, real = [(None, 0, True, False)] * 3, type(consumer)._reserve_range
        monkeypatch.setattr(
            type(consumer), "_reserve_range", lambda *a: blocked.pop() if blocked else real(*a)
        )
        assert [item.seq for item in consumer.drain(ack="on_read")] == seqs
        assert caplog.text.count("drain() is waiting") == 1


@pytest.mark.extended
def test_the_delay_of_a_released_suspect_survives_a_close(open_one: Open) -> None:
    put(open_one(max_attempts=1), 2)
    crash_with(open_one(max_attempts=1), 2)
    with open_one(max_attempts=1).consumer() as consumer:
        consumer.reserve().release(3600)
    with open_one(max_attempts=1).consumer() as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"1"]
        assert (len(consumer.queue), len(consumer.queue.dead)) == (1, 0)


@pytest.mark.each_value
@pytest.mark.parametrize("reopen", [False, True])
def test_a_redriven_item_does_not_release_the_key_of_a_new_item(
    open_one: Open, reopen: bool
) -> None:
    q = open_one(key_window=8)
    q.put(b"old", key="k")
    with q.consumer() as consumer:
        consumer.reserve().dead_letter()
    if reopen:
        q = open_one(key_window=8)
    seq = q.put(b"new", key="k")
    with q.consumer() as consumer:
        new = consumer.reserve()
        for _ in range(2):
            assert q.dead.redrive() == 1
            consumer.requeue(consumer.reserve())
            consumer.reserve().dead_letter()
            assert (q.put(b"duplicate", key="k"), len(q)) == (seq, 1)
        new.dead_letter()
        assert q.put(b"corrected", key="k") > seq


@pytest.mark.extended
@pytest.mark.each_value
def test_an_item_that_peek_many_omits_is_not_discarded(open_one: Open) -> None:
    put(open_one(max_attempts=1), 2)
    crash_with(open_one(max_attempts=1), 1)
    with open_one(max_attempts=1).consumer() as consumer:
        (peeked,) = consumer.peek_many(1)
        assert consumer._discard_until(peeked.seq + 1) == 1
        assert [each.body for each in consumer.queue.dead] == [b"0"]


def test_purge_releases_only_the_keys_of_the_discarded_items(open_one: Open) -> None:
    kept, purged = ["acked", "in flight"], ["retried", "requeued", "ready", "delayed"]
    q = open_one(key_window=100)
    for key in kept + purged:
        q.put(b"old", key=key, delay=3600 if key == "delayed" else None)
    with q.consumer() as consumer:
        consumer.reserve().ack()
        in_flight, retried, requeued = consumer.reserve_many(3)
        retried.nack(3600)
        consumer.requeue(requeued)
        assert q.purge() == len(purged)
        in_flight.ack()
    q = open_one(key_window=100)
    q.put_many([key.encode() for key in kept + purged], keys=kept + purged)
    with q.consumer() as consumer:
        assert [item.body.decode() for item in consumer.peek_many(10)] == purged


def wait_until_due(q: Any) -> None:
    while q.stats().delayed_items:
        time.sleep(0.001)


def test_items_that_are_always_postponed_do_not_starve_newer_items(open_one: Open) -> None:
    q, order = open_one(), []
    put(q, 3)
    with q.consumer() as consumer:
        for _ in range(7):
            wait_until_due(q)
            order.append((item := consumer.reserve()).seq)
            item.ack() if item.seq == 3 else item.release(1e-6)
    assert order == [1, 1, 2, 2, 3, 1, 2]


@pytest.mark.extended
def test_a_postponed_item_does_not_starve_short_lived_consumers(open_one: Open) -> None:
    put(open_one(), 2)
    with open_one().consumer() as consumer:
        consumer.reserve().release(1e-6)
    q = open_one()
    wait_until_due(q)
    with q.consumer() as consumer:
        assert [item.seq for item in consumer.peek_many(2)] == [2, 1]


@pytest.mark.parametrize(
    ("how", "expected"), [("postponed", [2, 1, 3]), ("failed twice", [2, 3, 1])]
)
@pytest.mark.extended
def test_only_a_postponed_item_goes_before_items_that_were_put_after_its_due_time(
    open_one: Open, how: str, expected: list[int]
) -> None:
    put(q := open_one(), 2)
    with q.consumer() as consumer:
        if how == "failed twice":
            consumer.reserve().nack()
        item = consumer.reserve()
        item.release(1e-6) if how == "postponed" else item.nack(1e-6)
    wait_until_due(q := open_one())
    put(q, 1)
    order = []
    for _ in range(3):
        with open_one().consumer() as consumer, next(iter(consumer.drain())) as item:
            order.append(item.seq)
    assert order == expected


def test_a_delayed_put_keeps_its_place_after_a_release_and_a_restart(open_one: Open) -> None:
    q = open_one()
    q.put(b"first", delay=1e-6)
    wait_until_due(q)
    put(q, 1)
    with q.consumer() as consumer:
        consumer.reserve().release()
    with open_one().consumer() as consumer:
        assert [item.seq for item in consumer.peek_many(2)] == [1, 2]


@pytest.mark.extended
def test_short_lived_consumers_retry_a_repeated_failure_once_per_1000_items(open_one: Open) -> None:
    put(open_one(), 3000)
    acked, acked_before_attempt = 0, []
    for _ in range(8):
        with open_one().consumer() as consumer:
            if (first := consumer.reserve()).body == b"0":
                acked_before_attempt.append(acked)
            else:
                consumer.ack_many([first, *consumer.reserve_many(499)])
                acked += 500
    assert acked_before_attempt == [0, 0, 1000, 2000]


def fail_twice(q: Any) -> None:
    q.put(b"retry")
    with q.consumer() as consumer:
        for _ in range(2):
            consumer.reserve().nack(0)


@pytest.mark.each_value
@pytest.mark.parametrize("restart", [True, False])
@pytest.mark.extended
def test_passes_that_end_early_reach_a_repeated_failure(open_one: Open, restart: bool) -> None:
    fail_twice(q := open_one())
    put(q, 2000)
    consumer, bodies = q.consumer(), []
    while b"retry" not in bodies:
        if restart:
            consumer.close()
            consumer = open_one().consumer()
        items = list(itertools.islice(consumer.drain(), 300))
        bodies += [item.body for item in items]
        consumer.ack_many(items)
    consumer.close()
    assert 1000 <= bodies.index(b"retry") <= 1500
    bodies.remove(b"retry")
    assert bodies == [b"%d" % n for n in range(len(bodies))]


@pytest.mark.each_value
@pytest.mark.parametrize("how", ["release", "nack"])
@pytest.mark.extended
def test_a_pass_delivers_an_overdue_retry_first_and_only_once(open_one: Open, how: str) -> None:
    fail_twice(q := open_one())
    put(q, 1003)
    with q.consumer() as consumer:
        consumer.ack_many(list(itertools.islice(consumer.drain(), 1001)))
    bodies = []
    with open_one().consumer() as consumer:
        for item in consumer.drain():
            bodies.append(item.body)
            getattr(item, how)(0)
    assert bodies == [b"retry", b"1001", b"1002"]


@pytest.mark.each_value
@pytest.mark.parametrize("restart", [True, False])
@pytest.mark.parametrize("how", ["nack", "release"])
@pytest.mark.extended
def test_complete_passes_deliver_a_repeated_failure_last(
    open_one: Open, restart: bool, how: str
) -> None:
    """Otherwise, a program that ends at its first error would never finish a large backlog."""
    fail_twice(q := open_one())
    consumer = q.consumer()
    put(q, 1)
    next(consumer.drain()).ack()  # A pass that ends early starts the count of overtaking items.
    for count in 1100, 1, 1100, 1:
        put(consumer.queue, count)
        if restart:
            consumer.close()
            consumer = open_one().consumer()
        *others, last = consumer.drain()
        assert (len(others), last.body) == (count, b"retry")
        consumer.ack_many(others)
        if how == "nack":
            last.nack(0)
        else:  # The pass does not end with a failure, which would also restart the count.
            last.release(1e-6)
            wait_until_due(consumer.queue)
    consumer.close()


@pytest.mark.each_value
@pytest.mark.parametrize("how", ["nack", "nack and close", "close"])
@pytest.mark.extended
def test_a_pass_that_ends_with_a_failure_makes_no_retry_overdue(open_one: Open, how: str) -> None:
    fail_twice(q := open_one())
    put(q, 1003)
    consumer = q.consumer()
    *others, last = itertools.islice(consumer.drain(), 1002)
    consumer.ack_many(others)
    assert last.body == b"1001"
    if "nack" in how:
        last.nack(0)
    if "close" in how:
        consumer.close()
        consumer = open_one().consumer()
    with consumer:
        items = list(consumer.drain())
        assert [item.body for item in items] == [b"1001", b"1002", b"retry"]


@pytest.mark.extended
def test_a_discarded_retry_does_not_make_later_ones_overdue(open_one: Open) -> None:
    fail_twice(open_one())
    with open_one().consumer() as consumer:
        consumer._discard_until(consumer.peek().seq + 1)
    put(q := open_one(), 1100)
    with q.consumer() as consumer:
        consumer.ack_many(list(consumer.drain()))
        q.put_many([b"postponed", b"new"])
        consumer.reserve().release(1e-6)
    wait_until_due(q := open_one())
    with q.consumer() as consumer, next(consumer.drain()) as item:
        assert item.body == b"new"


def test_a_store_redrives_a_dead_letter_that_was_nacked_with_a_delay() -> None:
    with StoreQueue(MemoryStore()) as q, q.consumer() as consumer:
        q.put(b"job")
        consumer.reserve().dead_letter()
        with q.dead.queue.consumer() as dead:
            dead.reserve().nack(600)
        assert q.dead.redrive() == 1
        assert consumer.take(0).body == b"job"


def test_peeking_does_not_let_new_items_overtake_a_retry(open_one: Open) -> None:
    q = open_one()
    put(q, 1)
    with q.consumer() as consumer:
        for _ in range(2):
            consumer.reserve().nack(0)
        q.put(b"delayed", delay=3600)
        put(q, 2)
        for count in (2, 9):
            assert [item.seq for item in consumer.peek_many(count)] == [1, 3, 4][:count]
        assert [consumer.take().seq for _ in range(3)] == [1, 3, 4]


@pytest.mark.extended
def test_a_put_after_a_reopen_does_not_overtake_a_retry(open_one: Open) -> None:
    with open_one().consumer() as consumer:
        seqs = put(consumer.queue, 1)
        for _ in range(2):
            consumer.reserve().nack(0)
    with open_one().consumer() as consumer:
        seqs += put(consumer.queue, 1)
        assert [consumer.take().seq for _ in seqs] == seqs


@pytest.mark.extended
def test_a_postponed_retry_follows_the_inherited_ones(open_one: Open) -> None:
    with open_one(max_attempts=9).consumer() as consumer:
        put(consumer.queue, 2)
        for _ in range(4):
            consumer.reserve().nack(0)
    with open_one(max_attempts=9).consumer() as consumer:
        consumer.reserve().release(1e-6)
        assert [consumer.take().seq for _ in range(2)] == [2, 1]


def test_a_peek_that_passes_delayed_items_agrees_with_the_next_reserve(open_one: Open) -> None:
    q = open_one()
    q.put(b"retry")
    q.put(b"delayed", delay=3600)
    with q.consumer() as consumer:
        for _ in range(2):
            consumer.reserve().nack(0)
        q.put(b"new")
        for _ in range(2):
            assert consumer.peek().body == consumer.peek().body == consumer.take(0).body
