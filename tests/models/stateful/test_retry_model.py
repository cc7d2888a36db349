"""Test delays, retries, dead letters and deduplication against a model keyed by item id.

After any sequence of operations, each item must exist once, be delivered only when due, and keep
its id, headers and attempt count. Delays either expire immediately or outlast the test.

A crash is simulated by copying the files of the open queue. Items acked since the last cursor write
may then be redelivered, and items moved since that write may be duplicated.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

import mpqueue

HOURS = 3600.0
SOON = 1e-9
READY, HELD, DELAYED, PARKED, DEAD, DONE = "ready", "held", "delayed", "parked", "dead", "done"
HOW = ("ack", "soon", "hours", "requeue", "park", "dead", "expire", "nack")


@dataclass
class ExpectedItem:
    """The expected state of one item."""

    body: bytes
    seq: int
    state: str = READY
    attempts: int | None = 0  # None if unknown after a reboot
    may_reappear: bool = (
        False  # A crash may have undone the item's ack, or left both the item and its copy.
    )


class RetryMachine(RuleBasedStateMachine):
    """Drives a queue and its consumer, and tracks the expected state of each item."""

    items: dict[str, ExpectedItem]

    @initialize(durability=st.sampled_from(["none", "group", "sync"]))
    def create(self, durability: str) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="mpq-moving-"))
        self.numbers = itertools.count()
        self.boots = 0
        os.environ["MPQ_BOOT_ID"] = "moving-0"
        self.items = {}
        self.held: dict[str, mpqueue.Item] = {}
        self.path = self.directory / "0"
        self.open(
            segment_size=1 << 16,
            ack_window=128,
            durability=durability,
            key_window=1 << 16,
            lease_timeout=HOURS,
        )

    def open(self, **options: object) -> None:
        self.q = mpqueue.Queue(self.path, **options)
        self.c = self.q.consumer()

    def teardown(self) -> None:
        if not hasattr(self, "q"):
            return
        try:
            self.drain()
        finally:
            self.q.close()
            mpqueue.destroy(self.path)
            shutil.rmtree(self.directory)
            del os.environ["MPQ_BOOT_ID"]

    def drain(self) -> None:
        """Check that no item is missing and that delayed items are still in the queue."""
        self.c.ack_many(self.held.values())
        for name in list(self.held):
            self.settle(name, DONE)
        while (item := self.c.reserve(timeout=0)) is not None:
            self.received(item)
            item.ack()
            if item.id in self.held:
                self.settle(item.id, DONE)
        assert not self.states(READY)
        doubled = sum(known.may_reappear for known in self.items.values())
        assert len(self.states(DELAYED)) <= len(self.q) <= len(self.states(DELAYED)) + doubled
        letters = {letter.id: letter for letter in self.q.dead}
        assert letters.keys() >= {*self.states(PARKED, DEAD)}
        for name in self.states(DEAD):
            assert letters[name].reason == "broken"
            assert letters[name].headers == {"n": self.items[name].body.decode()}

    @property
    def exact(self) -> bool:
        """Whether deliveries are predictable. After a crash, the ack window can block items."""
        return self.boots == 0

    def states(self, *states: str) -> list[str]:
        return [name for name, item in self.items.items() if item.state in states]

    def settle(self, name: str, state: str) -> None:
        """Record that an item is no longer in flight."""
        self.items[name].state = state
        self.items[name].may_reappear = True
        del self.held[name]

    @rule(delay=st.sampled_from([None, SOON, HOURS]), number=st.integers(1, 4))
    def put(self, delay: float | None, number: int) -> None:
        epoch = self.q.stats().epoch
        for _ in range(number):
            body = b"%d" % next(self.numbers)
            try:
                seq = self.q.put(body, False, delay=delay, key=body, headers={"n": body.decode()})
            except mpqueue.Full:
                assert len(self.states(DELAYED, READY, HELD)) >= 64, "Full was raised too early"
                return
            state = DELAYED if delay == HOURS else READY
            self.items[f"{self.q.uuid}:{epoch}:{seq}"] = ExpectedItem(body, seq, state)

    @precondition(lambda self: self.items)
    @rule(data=st.data())
    def put_duplicate(self, data: st.DataObject) -> None:
        """A put with a known key is deduplicated, regardless of the original item's state."""
        known = self.items[data.draw(st.sampled_from(sorted(self.items)))]
        depth = len(self.q)
        assert self.q.put(b"again", False, key=known.body) == known.seq
        assert len(self.q) == depth

    def received(self, item: mpqueue.Item) -> None:
        known = self.items[item.id]
        assert item.body == item.key == known.body
        assert item.headers == {"n": known.body.decode()}
        if item.id in self.held:  # a duplicate left by a crash
            assert known.may_reappear
            item.ack()
            return
        assert known.state == READY or known.may_reappear
        assert known.attempts is None or known.may_reappear or item.attempts == known.attempts + 1
        known.attempts = item.attempts
        known.state = HELD
        self.held[item.id] = item

    @rule(number=st.integers(1, 5))
    def reserve(self, number: int) -> None:
        ready = len(self.states(READY))
        items = self.c.reserve_many(number, timeout=0)
        if self.exact:
            assert len(items) == min(number, ready)
        for item in items:
            self.received(item)

    @precondition(lambda self: self.held)
    @rule(how=st.lists(st.sampled_from(HOW), min_size=1, max_size=6))
    def settle_some(self, how: list[str]) -> None:
        for name, act in zip(list(self.held), how, strict=False):
            self.settle_one(name, act)

    def settle_one(self, name: str, how: str) -> None:
        item = self.held[name]
        if how == "ack":
            item.ack()
        elif how == "requeue":
            self.c.requeue(item)
        elif how == "park":
            self.c.park(item)
        elif how == "dead":
            item.dead_letter("broken")
        elif how == "expire":
            item.extend_lease(0)
        else:
            item.nack({"soon": SOON, "hours": HOURS, "nack": 0}[how])
        after = {"ack": DONE, "hours": DELAYED, "park": PARKED, "dead": DEAD}.get(how, READY)
        self.settle(name, after)
        if how == "expire":  # Lease deadlines are rounded up, so the lease may still be valid.
            with contextlib.suppress(mpqueue.StaleItem):
                item.nack(0)
        with pytest.raises(mpqueue.StaleItem):
            item.nack()

    @precondition(lambda self: self.states(PARKED, DEAD))
    @rule(data=st.data())
    def redrive(self, data: st.DataObject) -> None:
        name = data.draw(st.sampled_from(sorted(self.states(PARKED, DEAD))))
        known = self.items[name]
        if known.state == PARKED:
            assert self.c.unpark([name]) == 1
        else:
            assert self.q.dead.redrive([name]) == 1
            known.attempts = 0
        known.state = READY

    @rule(number=st.integers(0, 200))
    def peek(self, number: int) -> None:
        seen = self.c.peek_many(number)
        names = [item.id for item in seen]
        if self.exact:
            assert set(names) <= set(self.states(READY))
            assert len(names) == min(number, len(self.states(READY)))
        assert [item.seq for item in seen] == sorted(item.seq for item in seen)

    @rule()
    def flush(self) -> None:
        """Make all settlements durable."""
        self.q.flush()
        if self.exact:
            for known in self.items.values():
                known.may_reappear = False

    @precondition(lambda self: self.exact)
    @rule()
    def discard_pending(self) -> None:
        waiting = self.states(READY, DELAYED)
        assert self.c.discard_until(self.q.stats().next_seq) == len(waiting)
        for name in waiting:
            self.items[name].state = DONE
            self.items[name].may_reappear = True

    @precondition(lambda self: len(self.items) > 8 * (self.boots + 1))
    @rule(clean=st.booleans())
    def reboot(self, clean: bool) -> None:
        """Reopen a copy of the queue with a new boot id. If `clean`, close it before copying."""
        self.boots += 1
        after = self.directory / str(self.boots)
        if clean:
            self.q.close()
        shutil.copytree(self.path, after)
        self.q.close()
        mpqueue.destroy(self.path)
        os.environ["MPQ_BOOT_ID"] = f"moving-{self.boots}"
        for name in list(self.held):
            self.settle(name, READY)
        for known in self.items.values():
            known.attempts = None
        self.path = after
        self.open()
        assert self.q.stats().lost_items == 0
        if clean:
            assert len(self.q) >= len(self.states(READY, DELAYED))


RetryMachine.TestCase.settings = settings(
    max_examples=40,
    stateful_step_count=30,
    deadline=None,
    suppress_health_check=list(HealthCheck),
    print_blob=True,
)
test_retries_match_the_model = RetryMachine.TestCase
