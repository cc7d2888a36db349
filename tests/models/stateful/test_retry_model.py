"""Test delays, retries, dead letters and deduplication against a model keyed by item id.

After any sequence of operations, each item must exist once, be delivered only when due, and keep
its id, headers and attempt count. A ready item must be delivered on request, and the counts of
ready and delayed items must be exact. Delays either expire immediately or outlast the test. The
queue has a few small segments, so that items are held and segments are detached and compacted.

A crash is simulated by copying the files of the open queue. Items acked since the last cursor write
may then be redelivered, and items moved since that write may be duplicated.
"""

import contextlib
import itertools
import os
import shutil
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

import mpqueue
from mpqueue.reader import control

HOURS = 3600.0
SOON = 1e-9
SEGMENTS = 8
SEPARATE_ATTEMPTS = 3  # See MPQ_SEPARATE_ATTEMPTS.
MARK_TICK = 0.068  # The stored due time of a retry is rounded up by less than this.
READY, IN_FLIGHT, DELAYED, PARKED, DEAD, DONE = (
    "ready",
    "in flight",
    "delayed",
    "parked",
    "dead",
    "done",
)
HOW = ("ack", "soon", "hours", "requeue", "park", "dead", "expire", "nack")


@dataclass
class ExpectedItem:
    """The expected state of one item."""

    body: bytes
    seq: int
    state: str = READY
    released: bool = False  # The item was dead-lettered or discarded, which released its key.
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
        self.exact = True  # False once a crash has undone a settlement or duplicated an item.
        self.all_due_at = 0.0  # From this time on, the stored due time of each ready item is past.
        os.environ["MPQ_BOOT_ID"] = "moving-0"
        self.items = {}
        self.in_flight: dict[str, mpqueue.Item] = {}
        self.path = self.directory / "0"
        self.open(
            segment_size=1 << 16,
            max_segments=SEGMENTS,
            durability=durability,
            key_window=1 << 16,
            lease_timeout=HOURS,
        )

    def open(self, **options: object) -> None:
        self.q = mpqueue.Queue(self.path, **options)
        self.observer = mpqueue.Queue(self.path)
        self.c = self.q.consumer()

    def close(self) -> None:
        self.observer.close()
        self.q.close()

    def teardown(self) -> None:
        if not hasattr(self, "q"):
            return
        try:
            self.drain()
        finally:
            self.close()
            mpqueue.destroy(self.path)
            shutil.rmtree(self.directory)
            del os.environ["MPQ_BOOT_ID"]

    def drain(self) -> None:
        """Check that no item is missing and that delayed items are still in the queue."""
        self.c.ack_many(self.in_flight.values())
        for name in list(self.in_flight):
            self.settle(name, DONE)
        while (item := self.c.reserve(timeout=0)) is not None:
            self.received(item)
            item.ack()
            if item.id in self.in_flight:
                self.settle(item.id, DONE)
        assert not self.states(READY)
        assert not self.exact or self.stored() == self.expected()
        doubled = sum(known.may_reappear for known in self.items.values())
        assert len(self.states(DELAYED)) <= len(self.q) <= len(self.states(DELAYED)) + doubled
        letters = {letter.id: letter for letter in self.q.dead}
        assert letters.keys() >= {*self.states(PARKED, DEAD)}
        for name in self.states(DEAD):
            assert letters[name].reason == "broken"
            assert letters[name].headers == {"n": self.items[name].body.decode()}

    def wait_for_stored_delays(self) -> None:
        time.sleep(max(0.0, self.all_due_at - time.time()))

    def records(self) -> list[tuple[str, bool, int]]:
        """Return the id of each item in the files, whether it is delayed, and its segment."""
        same_boot = mock.patch.object(control, "boot_id", return_value=os.environ["MPQ_BOOT_ID"])
        with same_boot, mpqueue.inspect(self.path) as view:
            later = time.time() + HOURS / 2
            return [(each.id, (each.due_at or 0) > later, each.generation) for each in view.items()]

    def stored(self) -> list[tuple[str, bool]]:
        return sorted((name, delayed) for name, delayed, _ in self.records())

    def expected(self) -> list[tuple[str, bool]]:
        names = self.states(READY, IN_FLIGHT, DELAYED)
        return sorted((name, self.items[name].state == DELAYED) for name in names)

    @invariant()
    def counts_are_exact(self) -> None:
        if not self.exact:
            return
        expected = [len(self.states(state)) for state in (READY, IN_FLIGHT, DELAYED)]
        for handle in (self.q, self.observer):
            now = handle.stats()
            assert [now.ready_items, now.reserved_items, now.delayed_items] == expected

    def with_space(self, call: Callable[[], object]) -> bool:
        """Make a call that needs space. Return False if the queue has a reason to be full."""
        for _ in range(2 * SEGMENTS):
            with contextlib.suppress(mpqueue.Full):
                call()
                return True
            self.c.wait(0.001)  # A consumer that waits for items also compacts segments.
            self.c.checkpoint()
        # Compaction moves only delayed items. Each other item can keep its segment in use.
        in_use = {segment for _, delayed, segment in self.records() if not delayed}
        assert len(in_use) >= SEGMENTS // 2, "the queue is full although it is nearly empty"
        return False

    def states(self, *states: str) -> list[str]:
        return [name for name, item in self.items.items() if item.state in states]

    def settle(self, name: str, state: str) -> None:
        """Record that an item is no longer in flight."""
        self.items[name].state = state
        self.items[name].may_reappear = True
        del self.in_flight[name]

    @rule(delay=st.sampled_from([None, SOON, HOURS]), number=st.integers(1, 4))
    def put(self, delay: float | None, number: int) -> None:
        for _ in range(number):
            self.put_one(delay, 0)

    def put_one(self, delay: float | None, size: int, key: bytes = b"") -> str | None:
        """Put an item and return its id, or None if the queue is full."""
        key = key or b"%d" % next(self.numbers)
        body, seqs = key.ljust(size), []
        options = {"delay": delay, "key": key, "headers": {"n": key.decode()}}
        if not self.with_space(lambda: seqs.append(self.q.put(body, False, **options))):
            return None
        name = f"{self.q.uuid}:{self.q.stats().epoch}:{seqs[0]}"
        self.items[name] = ExpectedItem(key, seqs[0], DELAYED if delay == HOURS else READY)
        return name

    @rule(number=st.integers(2, 16), every=st.sampled_from([2, 3, 99]))
    def overtake(self, number: int, every: int) -> None:
        """Let segments of ordinary items pass, and scatter delayed items among them."""
        for count in range(1, number + 1):
            if count % every == 0:
                self.put_one(HOURS, 0)
            if (name := self.put_one(None, 28_000)) is None:
                return
            while name not in self.in_flight:
                item = self.c.reserve(timeout=0)
                assert item is not None, f"{name} is ready but was not delivered"
                self.received(item)
            self.settle_one(name, "ack")

    @precondition(lambda self: self.items)
    @rule(data=st.data())
    def put_duplicate(self, data: st.DataObject) -> None:
        """A put with a known key is deduplicated, unless the key was released."""
        known = self.items[data.draw(st.sampled_from(sorted(self.items)))]
        if known.released:
            return
        depth = len(self.q)
        assert self.q.put(b"again", False, key=known.body) == known.seq
        assert len(self.q) == depth

    def received(self, item: mpqueue.Item) -> None:
        known = self.items[item.id]
        assert item.body.rstrip() == item.key == known.body
        assert item.headers == {"n": known.body.decode()}
        if item.id in self.in_flight:  # a duplicate left by a crash
            assert known.may_reappear
            item.ack()
            return
        assert known.state == READY or known.may_reappear
        assert known.attempts is None or known.may_reappear or item.attempts == known.attempts + 1
        known.attempts = item.attempts
        known.state = IN_FLIGHT
        self.in_flight[item.id] = item

    @rule(number=st.integers(1, 5))
    def reserve(self, number: int) -> None:
        ready = len(self.states(READY))
        items = self.c.reserve_many(number, timeout=0)
        while len(items) < number and (more := self.c.reserve_many(number - len(items), timeout=0)):
            assert more[0].attempts > SEPARATE_ATTEMPTS, "only a repeated retry may end a batch"
            items += more
        assert len(items) >= min(number, ready), "a ready item was not delivered"
        assert not self.exact or len(items) == min(number, ready)
        for item in items:
            self.received(item)

    @precondition(lambda self: self.in_flight)
    @rule(how=st.lists(st.sampled_from(HOW), min_size=1, max_size=6))
    def settle_some(self, how: list[str]) -> None:
        for name, act in zip(list(self.in_flight), how, strict=False):
            self.settle_one(name, act)

    def settle_one(self, name: str, how: str) -> None:
        item = self.in_flight[name]
        if how == "ack":
            item.ack()
        elif how == "requeue":
            if not self.with_space(lambda: self.c.requeue(item)):
                return
        elif how == "park":
            self.c.park(item)
        elif how == "dead":
            item.dead_letter("broken")
        elif how == "expire":
            item.extend_lease(0)
        else:
            item.nack({"soon": SOON, "hours": HOURS, "nack": 0}[how])
        if how == "soon":
            self.all_due_at = time.time() + MARK_TICK
        after = {"ack": DONE, "hours": DELAYED, "park": PARKED, "dead": DEAD}.get(how, READY)
        self.items[name].released |= after in (PARKED, DEAD)
        self.settle(name, after)
        if how == "expire":  # Lease deadlines are rounded up, so the lease may still be valid.
            with contextlib.suppress(mpqueue.StaleItem):
                item.nack(0)
            self.c.next_delay()  # An expired lease is counted once the consumer looks for items.
        with pytest.raises(mpqueue.StaleItem):
            item.nack()

    @precondition(lambda self: self.states(PARKED, DEAD))
    @rule(data=st.data())
    def redrive(self, data: st.DataObject) -> None:
        name = data.draw(st.sampled_from(sorted(self.states(PARKED, DEAD))))
        known = self.items[name]
        move, moved = self.c.unpark if known.state == PARKED else self.q.dead.redrive, []
        if not self.with_space(lambda: moved.append(move([name]))):
            return
        assert moved == [1]
        if known.state == DEAD:
            known.attempts = 0
        known.state = READY

    @rule(number=st.integers(0, 200))
    def peek(self, number: int) -> None:
        seen = self.c.peek_many(number)
        names = [item.id for item in seen]
        if self.exact:
            assert set(names) <= set(self.states(READY))
            assert len(names) == min(number, len(self.states(READY)))
        in_order = [item.seq for item in seen if item.attempts < 2]  # Others may go last.
        assert in_order == sorted(in_order)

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
        assert self.c._discard_until(self.q.stats().next_seq) == len(waiting)
        keyed = [self.items[name] for name in waiting if not self.items[name].released]
        for name in waiting:
            self.items[name].state = DONE
            self.items[name].may_reappear = self.items[name].released = True
        for known in keyed[:3]:  # A discarded item can be put again, even if it had been moved.
            if name := self.put_one(None, 0, known.body):
                assert self.items[name].seq > known.seq

    def nack_repeated_deliveries(self) -> None:
        """Nack the items with many attempts, because a restart would delay them randomly."""
        for name, item in list(self.in_flight.items()):
            if item.attempts >= SEPARATE_ATTEMPTS:
                self.settle_one(name, "nack")

    @rule()
    def restart_consumer(self) -> None:
        self.nack_repeated_deliveries()
        self.c.close()
        for name in list(self.in_flight):
            self.items[name].state = READY
            del self.in_flight[name]
        self.wait_for_stored_delays()
        self.counts_are_exact()
        self.c = self.q.consumer()

    def copy_files(self, to: Path) -> None:
        """Copy the queue while the consumer's background thread does not change the files."""
        while True:
            before = self.q.stats()
            with contextlib.suppress(shutil.Error):
                shutil.copytree(self.path, to)
                after = self.q.stats()
                if (after.cursor_writes, after.segments) == (before.cursor_writes, before.segments):
                    return
            shutil.rmtree(to)

    @precondition(lambda self: len(self.items) > 8 * (self.boots + 1))
    @rule(clean=st.booleans())
    def reboot(self, clean: bool) -> None:
        """Reopen a copy of the queue with a new boot id. If `clean`, close it before copying."""
        self.nack_repeated_deliveries()
        self.boots += 1
        after = self.directory / str(self.boots)
        if clean:
            self.close()
        self.copy_files(after)
        self.close()
        mpqueue.destroy(self.path)
        os.environ["MPQ_BOOT_ID"] = f"moving-{self.boots}"
        for name in list(self.in_flight):
            self.settle(name, READY)
        for known in self.items.values():
            known.attempts = None
        self.path = after
        self.wait_for_stored_delays()
        self.open()
        if self.exact and self.stored() != self.expected():
            assert not clean
            self.exact = False
        if not self.exact:  # Compaction may have copied any delayed item.
            for name in self.states(DELAYED):
                self.items[name].may_reappear = True
        assert self.q.stats().lost_items == 0
        if clean:
            assert len(self.q) >= len(self.states(READY, DELAYED))


RetryMachine.TestCase.settings = settings(
    max_examples=20,
    stateful_step_count=30,
    deadline=None,
    suppress_health_check=list(HealthCheck),
    print_blob=True,
    phases=[Phase.generate],  # Shrinking is off because background flushes are not reproducible.
)
test_retries_match_the_model = RetryMachine.TestCase
