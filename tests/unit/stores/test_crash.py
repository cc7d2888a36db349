"""A StoreQueue keeps its guarantees when the store crashes at any commit.

Hypothesis generates a sequence of operations, the commit that crashes, and the number of
non-durable commits that are lost. The tests reopen the queue and check that durable unacked items
survive, that an acked item returns only if its ack was lost, and that the queue still works.
"""

import contextlib
import threading
import time
from typing import Any
from unittest import mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import mpqueue
from faulty import FaultyStore, StoreCrashed
from mpqueue.stores import StoreQueue

STEPS = ("put", "put", "put_many", "reserve", "reserve", "ack", "ack", "nack", "dead", "redrive")


class Program:
    """Runs operations on a queue and tracks which items must survive a crash."""

    def __init__(self, queue: StoreQueue[bytes], store: FaultyStore) -> None:
        self.queue, self.store = queue, store
        self.consumer = queue.consumer()
        self.held: list[Any] = []
        self.accepted: list[bytes] = []
        # Maps each body to the number of the commit that acked it.
        self.acked: dict[bytes, int] = {}
        self.in_doubt: set[bytes] = set()  # The bodies affected by the call that crashed.
        self.number = 0

    def bodies(self, count: int) -> list[bytes]:
        self.number += count
        return [b"%d" % (self.number - at) for at in range(count)]

    def run(self, step: str, pick: int) -> None:
        """Run one operation. Raise Poisoned or StoreCrashed if the store crashes."""
        if step in ("put", "put_many"):
            bodies = self.bodies(1 if step == "put" else 1 + pick % 4)
            self.in_doubt = set(bodies)
            self.queue.put_many(bodies)
            self.accepted += bodies
        elif step == "reserve":
            item = self.consumer.reserve(0)
            self.held += [item] if item is not None else []
        elif step == "redrive":
            self.queue.dead.redrive(limit=1)
        elif self.held:
            item = self.held.pop(pick % len(self.held))
            if step == "ack":
                self.in_doubt = {item.body}
                item.ack(durable=pick % 3 == 0)
                self.acked[item.body] = self.store.commits
            elif step == "nack":
                item.nack()
            else:
                item.dead_letter()
        self.in_doubt = set()


@pytest.mark.exhaustive
@given(
    steps=st.lists(st.tuples(st.sampled_from(STEPS), st.integers(0, 11)), max_size=40),
    dies_at=st.integers(0, 40),
    lost=st.integers(0, 10),
    durability=st.sampled_from(["sync", "group", "none"]),
    max_attempts=st.sampled_from([None, 2]),
)
@example(  # The second nack delays the item.
    steps=[(step, 0) for step in ("put", "reserve", "nack", "reserve", "nack")],
    dies_at=0,
    lost=0,
    durability="sync",
    max_attempts=None,
)
@settings(max_examples=250, deadline=None)
def test_guarantees_hold_after_a_crash_at_any_commit(
    steps: list[tuple[str, int]],
    dies_at: int,
    lost: int,
    durability: Any,
    max_attempts: int | None,
) -> None:
    store = FaultyStore()
    queue = StoreQueue(store, durability=durability, max_attempts=max_attempts)
    store.dies_at = store.commits + dies_at if dies_at else 0
    program = Program(queue, store)
    try:
        for step, pick in steps:
            program.run(step, pick)
    except mpqueue.Poisoned, StoreCrashed:
        assert store.dies_at
        assert store.commits >= store.dies_at
    program.consumer.close()

    left = store.survivor(lost)
    last_kept_commit = len(store.log) - lost
    # Advance the clock past the backoff, so that delayed items are delivered too.
    later = time.time_ns() + 3600 * 10**9
    with mock.patch("time.time_ns", return_value=later):
        again = StoreQueue(left, durability=durability)
    with again.consumer() as consumer:
        found = [item.body for item in consumer.drain(ack="on_read")]
    dead = [letter.body for letter in again.dead]
    present = found + dead
    assert len(present) == len(set(present)), "an item was duplicated"
    required = set(program.accepted) - set(program.acked) - program.in_doubt
    if durability == "none":
        assert not lost or set(present) <= set(program.accepted) | program.in_doubt
    else:
        assert required <= set(present), "an accepted, unacked item was lost"
    if durability != "none" or not lost:
        returned = set(present) - required - program.in_doubt
        assert all(program.acked[body] > last_kept_commit for body in returned), "an ack was lost"
        if durability == "sync":
            assert not returned
    seq = again.put(b"new")
    with again.consumer() as consumer:
        assert [item.seq for item in consumer.drain(ack="on_read")] == [seq]


@given(
    batches=st.lists(st.lists(st.integers(0, 30), min_size=1, max_size=5), max_size=12),
    dies_at=st.integers(0, 14),
    lost=st.integers(0, 5),
    durability=st.sampled_from(["sync", "none"]),
)
@settings(max_examples=100, deadline=None)
def test_puts_repeated_after_a_crash_are_deduplicated(
    batches: list[list[int]], dies_at: int, lost: int, durability: Any
) -> None:
    tried = [[b"%d" % number for number in batch] for batch in batches]
    store = FaultyStore()
    queue = StoreQueue(store, durability=durability, key_window=31)
    store.dies_at = store.commits + dies_at if dies_at else 0
    with contextlib.suppress(mpqueue.Poisoned):
        for bodies in tried:
            queue.put_many(bodies, keys=bodies)
    again = StoreQueue(store.survivor(lost), key_window=31)
    seqs: dict[bytes, int] = {}
    for bodies in tried:
        for body, seq in zip(bodies, again.put_many(bodies, keys=bodies), strict=True):
            assert seqs.setdefault(body, seq) == seq
    with again.consumer() as consumer:
        assert {item.body: item.seq for item in consumer.drain(ack="on_read")} == seqs


@pytest.mark.parametrize("durability", ["sync", "group"])
@pytest.mark.parametrize("dies_at", [3, 17, 50])
def test_crash_with_concurrent_producers_loses_nothing(durability: Any, dies_at: int) -> None:
    store = FaultyStore()
    queue = StoreQueue(store, durability=durability, capacity=5)
    store.dies_at = store.commits + dies_at
    accepted: set[bytes] = set()
    acked: set[bytes] = set()
    doubtful: set[bytes] = set()

    def produce(name: int) -> None:
        for number in range(1000):
            body = b"%d %d" % (name, number)
            try:
                queue.put(body)
            except mpqueue.Poisoned, mpqueue.Closed:
                return
            accepted.add(body)

    def consume() -> None:
        with queue.consumer() as consumer:
            try:
                while True:
                    item = consumer.reserve()
                    doubtful.add(item.body)
                    item.ack()
                    acked.add(item.body)
            except mpqueue.Poisoned:
                consumer.close()

    threads = [threading.Thread(target=produce, args=(name,)) for name in range(4)]
    threads.append(threading.Thread(target=consume))
    for thread in threads:
        thread.start()
    threads[-1].join()
    queue.close()
    for thread in threads:
        thread.join()
    # Advance the clock past the backoff, so that delayed items are delivered too.
    later = time.time_ns() + 3600 * 10**9
    with mock.patch("time.time_ns", return_value=later):
        again = StoreQueue(store.survivor(0))
    with again.consumer() as consumer:
        found = {item.body for item in consumer.drain(ack="on_read")}
    assert accepted - doubtful <= found
    assert found.isdisjoint(acked)


def test_a_crash_during_the_last_nack_leaves_the_item_or_its_dead_letter() -> None:
    store, outcomes = FaultyStore(), set()
    with StoreQueue(store, max_attempts=1, key_window=10) as queue, queue.consumer() as consumer:
        queue.put(b"job", key="job")
        item, first = consumer.reserve(), len(store.log)
        item.nack()
        log = store.log.copy()
    for commits in range(first, len(log) + 1):
        store.log = log[:commits]
        with StoreQueue(store.survivor(0), max_attempts=1, key_window=10) as queue:
            outcomes.add((len(queue), len(queue.dead)))
            with queue.consumer() as consumer:
                assert consumer.reserve(0) is None
            assert [letter.body for letter in queue.dead] == [b"job"]
    assert outcomes == {(1, 0), (0, 1)}


def test_a_put_that_is_repeated_after_a_kill_is_durable() -> None:
    store = FaultyStore()
    killed = StoreQueue(store, key_window=8)
    killed.put(b"item", key="key")
    visible = FaultyStore()
    for ops, durable in store.log[:-1]:
        visible.commit(ops, durable)
    visible.commit(store.log[-1][0], False)  # The process was killed before it synced the put.
    with killed, StoreQueue(visible, key_window=8) as q:
        q.put(b"item", key="key")
        with StoreQueue(visible.survivor(len(visible.log))) as rebooted:
            assert len(rebooted) == 1
