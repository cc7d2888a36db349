"""Make the same calls on a Queue and a StoreQueue, and compare every result and exception.

Delays and leases outlast the test, so no result depends on timing. Items are identified by their
bodies, because a reopened StoreQueue may reuse sequence numbers.
"""

import contextlib
import contextvars
import itertools
import shutil
import tempfile
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

import mpqueue
from mpqueue.stores import MemoryStore, StoreItem, StoreQueue

HOUR = 3600.0
KEYS = st.sampled_from([None, None, "k1", "k2", "k3"])
DELAYS = st.sampled_from([None, None, 0, HOUR])
OPTIONS = st.fixed_dictionaries(
    {},
    optional={
        "capacity": st.integers(1, 6),
        "key_window": st.just(1024),
        "max_attempts": st.integers(1, 4),
        "lease_timeout": st.just(HOUR),
        "backoff": st.sampled_from([(), (0,), (HOUR,)]),
        "durability": st.just("none"),
    },
)
GAUGES = ("depth", "ready_items", "delayed_items", "reserved_items", "sealed")


class Side:
    """One of the two queues, with its consumer and the items that it has returned."""

    def __init__(self, opener: Callable[[], Any]) -> None:
        self.opener = opener
        self.most_attempts = 0
        self.items: list[Any] = []
        self.open()

    def open(self) -> None:
        self.q = self.opener()
        self.c = self.q.consumer()

    def forget_settled(self) -> None:
        """Drop the settled items, because a closed Consumer forgets which items it rewound."""
        self.items = [item for item in self.items if not item.settled]

    def reopen(self) -> None:
        self.forget_settled()
        self.q.close()
        self.open()

    def replace_consumer(self) -> None:
        self.forget_settled()
        self.c.close()
        self.c = self.q.consumer()

    def outcome(self, call: Callable[[Side], object]) -> object:
        try:
            return self.describe(call(self))
        except (mpqueue.MpqueueError, ValueError) as error:
            return type(error), getattr(error, "accepted", 0)

    def describe(self, result: object) -> object:
        if isinstance(result, list):
            return [self.describe(each) for each in result]
        if isinstance(result, mpqueue.Item | StoreItem):
            self.most_attempts = max(self.most_attempts, result.attempts)
            if not result.settled:
                self.items.append(result)
            return result.body, result.attempts, result.key, result.headers, result.settled
        return result

    def state(self) -> dict[str, object]:
        stats = self.q.stats()
        return {name: getattr(stats, name) for name in GAUGES} | {
            "sizes": (len(self.q), self.q.qsize(), self.q.empty(), self.q.full()),
            "dead": len(self.q.dead),
            "settled": [item.settled for item in self.items],
        }


def run_block(item: Any, fail: bool) -> None:
    with contextlib.suppress(ZeroDivisionError), item:
        if fail:
            raise ZeroDivisionError


RESERVES: dict[str, Callable[[Side], object]] = {
    "reserve": lambda s: s.c.reserve(0),
    "reserve_many": lambda s: s.c.reserve_many(3, timeout=0),
    "max_bytes": lambda s: s.c.reserve_many(3, max_bytes=2, timeout=0),
}
CALLS: dict[str, Callable[[Side], object]] = {
    "peek": lambda s: s.c.peek(),
    "peek_many": lambda s: sorted(item.body for item in s.c.peek_many(1000)),
    # Queue returns 0 while an item has yet to be dead-lettered, so let peek_many() do that first.
    "next_delay": lambda s: (not s.c.peek_many(1000), (delay := s.c.next_delay()) and delay > 60),
    "wait": lambda s: s.c.wait(0),
    "take": lambda s: s.c.take(0),
    "rewind": lambda s: s.c.rewind()[0],
    "ack_many": lambda s: s.c.ack_many(list(filter(s.c._owns, s.items[-2:]))),
    "purge": lambda s: s.q.purge(),
    "seal": lambda s: s.q.seal(),
    "unseal": lambda s: s.q.unseal(),
    "shutdown": lambda s: s.q.shutdown(),
    "shutdown_now": lambda s: s.q.shutdown(immediate=True),
    "checkpoint": lambda s: s.q.checkpoint(),
    "redrive": lambda s: s.q.dead.redrive(),
    "redrive_one": lambda s: s.q.dead.redrive(limit=1),
    "letters": lambda s: [(d.body, d.attempts, d.reason, d.headers) for d in s.q.dead.letters()],
    "drop": lambda s: s.q.dead.drop(list(s.q.dead)[:1]),
    "unpark": lambda s: s.c.unpark(),
    "reopen": Side.reopen,
    "replace_consumer": Side.replace_consumer,
}
SETTLES: dict[str, Callable[[Any, Any], object]] = {
    "ack": lambda c, item: item.ack(),
    "nack": lambda c, item: item.nack(),
    "nack_now": lambda c, item: item.nack(0),
    "nack_later": lambda c, item: item.nack(HOUR),
    "release": lambda c, item: item.release(),
    "postpone": lambda c, item: item.release(HOUR),
    "dead_letter": lambda c, item: item.dead_letter(),
    "extend": lambda c, item: item.extend_lease(HOUR),
    "requeue": lambda c, item: c._owns(item) and c.requeue(item),
    "park": lambda c, item: c.park(item),
    "block": lambda c, item: run_block(item, fail=False),
    "failed_block": lambda c, item: run_block(item, fail=True),
}


class StoreMachine(RuleBasedStateMachine):
    """Applies each rule to both queues."""

    sides: tuple[Side, ...] = ()

    @initialize(options=OPTIONS)
    def create(self, options: dict[str, Any]) -> None:
        self.options = options = {"backoff": (0, HOUR)} | options
        self.directory = tempfile.mkdtemp(prefix="mpq-store-model-")
        self.bodies = (b"%d" % number for number in itertools.count())
        self.sides = (
            Side(partial(mpqueue.Queue, self.directory, **options)),
            Side(partial(StoreQueue, MemoryStore(), **options)),
        )

    def teardown(self) -> None:
        if self.sides:
            for side in self.sides:
                side.q.close()
            mpqueue.destroy(self.directory)
            shutil.rmtree(self.directory, ignore_errors=True)

    def is_predictable(self, name: str) -> bool:
        """Return whether the API specifies the exact effect of a call in the current state."""
        files = self.sides[0]
        if name in ("reopen", "replace_consumer", "rewind", "nack_now"):
            # The order of failing items is partly random, unless the backoff is 0.
            return files.most_attempts < 2 or not any(self.options["backoff"])
        if name == "next_delay" and "max_attempts" in self.options:
            # The result may be a polling interval while a suspect is in flight.
            return not files.q.stats().reserved_items
        return True

    def compare(self, call: Callable[[Side], object]) -> None:
        # In a new context, no put is refused as a retry of the item that was read last.
        files, store = (contextvars.Context().run(side.outcome, call) for side in self.sides)
        assert files == store, (files, store)

    @rule(key=KEYS, delay=DELAYS, on_full=st.sampled_from(["raise", "drop"]))
    def put(self, **options: Any) -> None:
        body = next(self.bodies)
        self.compare(lambda s: s.q.put_nowait(body, headers={"a": "b"}, **options) is None)

    @rule(keys=st.lists(KEYS, max_size=4), keyed=st.booleans(), delay=DELAYS, atomic=st.booleans())
    def put_many(self, keys: list[str | None], keyed: bool, **options: Any) -> None:
        if keyed and options["atomic"]:  # Only Queue counts duplicates when it raises TooLarge.
            keys = keys[: self.options.get("capacity")]
        bodies = [next(self.bodies) for _ in keys]
        options["keys"] = keys if keyed else None
        self.compare(lambda s: type(s.q.put_many(bodies, block=False, **options)))

    @rule(name=st.sampled_from(list(RESERVES)))
    def reserve(self, name: str) -> None:
        self.compare(RESERVES[name])

    @rule(name=st.sampled_from(list(CALLS)))
    def call(self, name: str) -> None:
        if self.is_predictable(name):
            self.compare(CALLS[name])

    @precondition(lambda self: self.sides[0].items)
    @rule(name=st.sampled_from(list(SETTLES)), age=st.integers(1, 3))
    def settle(self, name: str, age: int) -> None:
        if self.is_predictable(name):
            self.compare(lambda s: SETTLES[name](s.c, s.items[-age:][0]))

    @invariant()
    def states_are_equal(self) -> None:
        self.compare(Side.state)


StoreMachine.TestCase.settings = settings(
    max_examples=15, stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck)
)
test_store_queue_matches_the_file_queue = StoreMachine.TestCase


@pytest.mark.parametrize(
    ("options", "steps"),
    [
        ({}, "seal peek next_delay peek_many"),
        ({}, "put shutdown_now peek next_delay wait peek_many"),
        ({}, "put reserve replace_consumer ack nack extend dead_letter block park"),
        ({}, "put reserve requeue reserve requeue put reserve"),
        ({"lease_timeout": HOUR}, "put reserve next_delay"),
        ({"max_attempts": 1}, "put put reserve_many rewind reserve peek next_delay"),
    ],
)
def test_fixed_sequences(options: dict[str, Any], steps: str) -> None:
    machine = StoreMachine()
    machine.create(options=options)
    try:
        for step in steps.split():
            if step == "put":
                machine.put()
            elif step in SETTLES:
                machine.settle(name=step, age=1)
            else:
                machine.compare((RESERVES | CALLS)[step])
            machine.states_are_equal()
    finally:
        machine.teardown()
