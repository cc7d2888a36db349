"""Tests for requeue(), park(), unpark(), peek_many() and discarding."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue


def drain_bodies(c: mpqueue.Consumer) -> list[bytes]:
    return [item.body for item in c.drain(ack="on_read")]


def test_requeue_moves_the_item_to_the_tail_and_preserves_its_identity(
    open_queue: OpenQueue,
) -> None:
    q = open_queue(capacity=3)
    q.put_many([b"a", b"b", b"c"])
    q.seal()
    with q.consumer() as c:
        item = c.reserve()
        c.requeue(item)  # Unlike a put, this succeeds on a full and sealed queue.
        with pytest.raises(mpqueue.StaleItem):
            c.requeue(item)
        with pytest.raises(mpqueue.StaleItem):
            item.nack()
        assert [next_.body for next_ in c.peek_many(9)] == [b"b", b"c", b"a"]
        assert len(q) == 3
        b, c_, again = c.reserve_many(3)
        assert (again.id, again.attempts, again.enqueued_at) == (item.id, 2, item.enqueued_at)
        c.ack_many([b, c_, again])
        with pytest.raises(mpqueue.Sealed):
            c.reserve(timeout=0)


def test_requeue_without_a_free_segment_leaves_the_item_in_flight(open_queue: OpenQueue) -> None:
    q = open_queue(segment_size=1 << 16, max_segments=8, durability="none")
    with pytest.raises(mpqueue.Full):
        while True:
            q.put_nowait(b"x" * 5000)
    q.set_options(max_segments=4)  # The moves cannot free enough segments to meet this limit.
    with q.consumer() as c:
        items = c.reserve_many(len(q))
        with pytest.raises(mpqueue.Full) as full:
            for item in items:
                c.requeue(item)
        assert full.value.reason == "ring"
        assert not item.settled
        item.ack()


def test_parked_items_survive_sweeps_and_keep_their_attempts(
    open_queue: OpenQueue,
) -> None:
    q = open_queue(dead_retain=1e-9)
    q.put_many([b"a", b"b", b"c"])
    with q.consumer() as c:
        a, b, other = c.reserve_many(3)
        c.park(a)
        with pytest.raises(mpqueue.StaleItem):
            a.ack()
        with pytest.raises(TypeError, match="only an Item"):
            c.park(5)
        c.park(b)
        other.dead_letter("broken")
        assert (len(q), len(q.dead)) == (0, 3)
        q.checkpoint()  # With this dead_retain, every dead letter that is not parked expires.
        assert [(letter.body, letter.reason) for letter in q.dead] == [
            (b"a", "parked"),
            (b"b", "parked"),
        ]
        assert q.dead.sweep(keep=0) == 0
        assert c.unpark([a.id]) == 1
        again = c.reserve()
        assert (again.id, again.attempts, again.enqueued_at) == (a.id, 2, a.enqueued_at)
        c.park(again)
        assert c.unpark() == 2
        assert {(item.body, item.attempts) for item in c.drain(ack="on_read")} == {
            (b"a", 3),
            (b"b", 2),
        }
        assert c.unpark() == 0


def test_peek_many_reserves_nothing(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put_many([b"%d" % number for number in range(10)])
    with q.consumer() as c:
        held = c.reserve()
        c.reserve().nack()
        ahead = c.peek_many(4)
        assert [(item.body, item.attempts) for item in ahead] == [
            (b"1", 1),
            (b"2", 0),
            (b"3", 0),
            (b"4", 0),
        ]
        assert all(item.settled for item in ahead)
        assert c.peek_many(0) == []
        assert len(c.peek_many(10**9)) == 9
        assert q.stats().reserved_items == 1
        held.nack()
        assert drain_bodies(c) == [b"%d" % number for number in range(10)]
        with pytest.raises(ValueError, match=r"n must be an integer .*, not -1"):
            c.peek_many(-1)


def test_discard_until_keeps_in_flight_and_later_items(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put_many([b"%d" % number for number in range(1, 201)])
    q.put(b"later", delay=3600)
    with q.consumer() as c:
        held = c.reserve_many(2)
        held[0].nack()
        assert c._discard_until(0) == 0
        assert c._discard_until(60) == 58
        assert c._discard_until(200) == 140
        held[1].ack()
        assert drain_bodies(c) == [b"200"]
        assert c._discard_until(10**18) == 1, "delayed items must be discarded too"
    stats = q.stats()
    assert (stats.depth, stats.items_skipped, stats.delayed_items) == (0, 199, 0)


def test_item_requeued_or_parked_on_its_last_attempt_is_redelivered(
    open_queue: OpenQueue,
) -> None:
    q = open_queue(max_attempts=2)
    with q.consumer() as c:
        q.put(b"job")
        c.reserve().nack(0)
        for attempts in (2, 2, 2):
            item = c.reserve(0)
            assert item is not None and item.attempts == attempts
            c.requeue(item)
        item = c.reserve(0)
        assert item is not None
        c.park(item)
        assert c.unpark() == 1
        item = c.reserve(0)
        assert item is not None and item.attempts == 2
        item.nack(reason="broken")
        assert c.reserve(0) is None
        assert [letter.reason for letter in q.dead] == ["attempts"]


def test_maximum_size_headers_survive_requeue_retry_and_redrive(open_queue: OpenQueue) -> None:
    q = open_queue(max_attempts=5)
    headers = {"k": "v" * 61_431}
    with pytest.raises(ValueError, match="61,440"):
        q.put(b"job", headers=headers, delay=0.001)
    q.put(b"job", headers=headers)
    with q.consumer() as c:
        item = first = c.reserve()
        c.requeue(item)
        c.reserve().nack(0.001, reason="x" * 2000)
        item = c.reserve()
        assert (item.id, item.attempts, item.headers) == (first.id, 3, headers)
        item.dead_letter("y" * 2000)
        assert q.dead.redrive() == 1
        item = c.reserve()
        assert (item.id, item.attempts, item.headers) == (first.id, 1, headers)


@pytest.mark.extended
@pytest.mark.parametrize("ahead", [2, 1500])
def test_peek_many_does_not_change_the_delivery_order(open_queue: OpenQueue, ahead: int) -> None:
    q = open_queue(segment_size=1 << 16)
    q.put_many([bytes(100)] * 1100, atomic=False)
    q.put(b"delayed", delay=3600)
    last = q.put(bytes(1 << 17))
    with q.consumer() as c:
        c.reserve().nack(0)
        c.reserve().nack(0)
        order = [*range(2, 1002), 1, *range(1002, 1101), last]  # 1,000 items overtake the retry.
        for position, seq in enumerate(order):
            assert [each.seq for each in c.peek_many(ahead)] == order[position : position + ahead]
            with c.reserve() as item:
                assert item.seq == seq


@pytest.mark.parametrize("offset", [0, -24], ids=["body", "header"])
def test_peek_many_continues_after_a_corrupt_item(open_queue: OpenQueue, offset: int) -> None:
    q = open_queue()
    q.put_many([b"a", b"victim", b"acked", b"b"])
    with q.consumer() as c:
        items = c.reserve_many(3)
        items[2].ack()
    with min(Path(q.path).glob("segment*")).open("r+b") as file:
        file.seek(file.read().index(b"victim") + offset)
        file.write(b"damage")
    losses: list[mpqueue.Corrupt] = []
    with q.consumer(on_loss=losses.append) as c:
        assert [item.body for item in c.peek_many(9)] == [b"a", b"b"]
        assert q.stats().lost_items == 0
        assert drain_bodies(c) == [b"a", b"b"]
    assert [loss.lost_items for loss in losses] == [1]


@pytest.mark.parametrize("options", [{}, {"lease_timeout": 600}])
def test_on_loss_cannot_settle_a_batch_that_is_being_collected(
    open_queue: OpenQueue, options: dict[str, float]
) -> None:
    q = open_queue(**options)
    q.put_many([b"a", b"victim", b"b"])
    with min(Path(q.path).glob("segment*")).open("r+b") as file:
        file.seek(file.read().index(b"victim"))
        file.write(b"damage")
    with q.consumer(on_loss=lambda _: c.rewind()) as c:
        items = c.reserve_many(9)
        assert [(item.body, item.settled) for item in items] == [(b"a", False), (b"b", False)]
        c.ack_many(items)


def test_rewind_skips_a_batch_that_is_waiting_for_more_items(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"a")
    with ThreadPoolExecutor() as executor, q.consumer() as c:
        batch = executor.submit(c.reserve_many, 2, linger=600)
        while not q.stats().reserved_items:
            os.sched_yield()
        assert c.rewind() == (0, 0)
        q.put(b"b")
        assert [item.body for item in batch.result()] == [b"a", b"b"]
        c.ack_many(batch.result())


def test_an_ambiguous_selection_changes_no_parked_item(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put_many([b"a", b"b"])
    with q.consumer() as c:
        a, b = c.reserve_many(2)
        c.park(b)
        c.park(a)
        with pytest.raises(TypeError, match="numbered separately"):
            c.unpark([a.seq])
        with pytest.raises(TypeError, match="purge"):
            q.dead.drop(None)
        assert c.unpark(iter([a.id])) == 1
    assert [letter.body for letter in q.dead] == [b"b"]
