"""Test the classification of missing NATS messages against a simulated stream and its consumers."""

import json
import re
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

pytest.importorskip("nats")

from mpqueue.forward.nats import consumers
from mpqueue.forward.nats.evidence import Evidence, Verdict, classify
from mpqueue.forward.nats.receipt import Receipt, hash_servers

pytestmark = pytest.mark.exhaustive

SUBJECT = "mpq.spool.uuid"
READS = ["send", "fetch", "fetch", "ack", "ack", "exhaust", "trim"]
EVENTS = [*READS, "redeliver", "check", "recreate", "reset", "view"]


class Simulation:
    """A stream with one durable reader and any number of viewers."""

    def __init__(self, retention: str, pattern: str, pending_error: int = 0) -> None:
        subjects = [SUBJECT if retention == "workqueue" else "mpq.>"]
        self.settings = {"retention": retention, "subjects": subjects}
        self.config: dict[str, Any] = {
            "durable_name": "r",
            "deliver_policy": "all",
            "filter_subject": pattern,
        }
        self.pending_error = pending_error
        self.last = self.own_last = self.created = 0
        self.redelivered = False
        self.stored: set[int] = set()
        self.foreign: set[int] = set()
        self.processed: set[int] = set()
        self.viewers: list[Any] = []
        self.baseline = consumers.Baseline()
        self.recreate()

    def first(self) -> int:
        return min(self.stored, default=self.last + 1)

    def floor(self) -> int:
        return min(self.unacked, default=self.position + 1) - 1

    def unread(self) -> list[int]:
        return sorted(n for n in self.stored - self.foreign if n > self.position)

    def send(self) -> None:
        self.stored |= {self.last + 1, self.last + 2, self.last + 3}
        self.last = self.own_last = self.last + 3
        self.baseline = self.baseline._replace(last_seq=self.baseline.last_seq + 3)

    def publish(self) -> None:
        self.last += 1
        self.stored.add(self.last)
        self.foreign.add(self.last)

    def fetch(self) -> None:
        if unread := self.unread():
            self.position = unread[0]
            self.unacked.append(self.position)
            self.deliveries += 1

    def redeliver(self) -> None:
        self.deliveries += bool(self.unacked)
        self.redelivered |= bool(self.unacked)

    def ack(self) -> None:
        if self.settings["retention"] == "workqueue":
            self.stored -= set(self.unacked[-1:])
        self.exhaust()

    def exhaust(self) -> None:
        self.processed.update(self.unacked[-1:])
        del self.unacked[-1:]

    def remove(self, numbers: Any) -> None:
        """Remove messages. Like NATS, stop waiting for their acks."""
        self.stored -= set(numbers)
        self.unacked = [n for n in self.unacked if n in self.stored]

    def expire(self) -> None:
        self.remove([self.first()])

    def delete(self) -> None:
        self.remove(sorted(self.stored)[1:2])

    def purge(self) -> None:
        self.remove(self.stored)
        self.position = self.last

    def reset_unseen(self) -> None:
        self.position, self.deliveries, self.unacked = self.floor(), 0, []

    def abandon(self) -> None:
        """Add a durable consumer that never receives a message."""
        self.view()
        start = {"consumer_seq": 0, "stream_seq": self.first() - 1}
        self.viewers[-1].update(name="unused", config=self.config, delivered=start, ack_floor=start)

    def trim(self) -> None:
        self.stored = {n for n in self.stored if n > self.floor()}

    def view(self) -> None:
        viewer = {"name": f"v{self.last}", "config": {"deliver_policy": "new"}}
        delivered = {"consumer_seq": 0, "stream_seq": self.last}
        self.viewers.append({**self.describe(), **viewer, "delivered": delivered})

    def recreate(self) -> None:
        self.created += 1
        self.restart(self.first() - 1)

    def reset(self) -> None:
        self.check()
        self.restart(self.floor())

    def restart(self, position: int) -> None:
        self.position, self.deliveries, self.unacked = position, 0, list[int]()
        assert self.compare()[1] is None

    def check(self) -> None:
        ambiguous = self.redelivered and self.settings["retention"] == "limits"
        consumed, missed = self.compare()
        assert missed is None
        assert consumed or ambiguous or self.foreign or self.viewers

    def race(self) -> None:
        """Publish and skip a message between the requests for the state and for the consumers."""
        state = self.state()
        self.publish()
        if not self.unread():
            self.position = self.last
        assert self.compare(state=state)[1] is None

    def state(self) -> Any:
        return SimpleNamespace(
            first_seq=self.first(), last_seq=self.last, messages=len(self.stored)
        )

    def describe(self) -> Any:
        return {
            "name": "r",
            "created": str(self.created),
            "config": self.config,
            "delivered": {"consumer_seq": self.deliveries, "stream_seq": self.position},
            "ack_floor": {"stream_seq": self.floor()},
            "num_ack_pending": len(self.unacked),
            "num_pending": max(0, len(self.unread()) + self.pending_error),
        }

    def observe(self, version: Any = (2, 15), state: Any = None) -> Evidence:
        """Return the evidence of a check under an unchanged leader, and save a baseline."""
        state, self.redelivered = state or self.state(), False
        first, last = state.first_seq, state.last_seq
        deleted = sorted(set(range(first, last + 1)) - self.stored)
        listed = [self.describe(), *self.viewers]
        removed = self.last - len(self.stored)
        stream = consumers.Snapshot(
            state, deleted, removed, self.settings, version, SUBJECT, self.own_last
        )
        before = consumers.load_baselines(json.dumps({SUBJECT: self.baseline}))[SUBJECT]
        now = consumers.read_progress(listed, stream, before)
        self.baseline = consumers.Baseline(now, last, last - state.messages)
        receipt = Receipt(self.own_last, True, False, False, 1, hash_servers(["a"])).pack()
        seen = Evidence(receipt, (1, self.own_last), ["a"], "", weak=False)
        seen.removed = self.baseline.removed != before.removed
        seen.consumers = consumers.compare(before, now, stream)
        return seen

    def compare(
        self, version: Any = (2, 15), state: Any = None
    ) -> tuple[bool, tuple[int, str] | None]:
        """Return whether a new leader is accepted, and the loss under an unchanged leader."""
        seen = replace(self.observe(version, state), removed=True)
        missed = re.search(r"consumer (\w+) missed at least (\d+)", classify(seen)[1])
        return not replace(seen, elected=True).suspect, missed and (int(missed[2]), missed[1])

    def run(self, *events: str) -> None:
        for event in events:
            getattr(self, event)()


def sequences(events: list[str], min_size: int = 20) -> st.SearchStrategy[list[str]]:
    return st.lists(st.sampled_from(events), min_size=min_size, max_size=60)


@settings(max_examples=300, deadline=None)
@given(st.sampled_from(["limits", "workqueue"]), st.integers(-3, 3), st.data())
def test_the_forwarder_stops_exactly_once_for_a_loss(retention: str, error: int, data: Any) -> None:
    stream = Simulation(retention, ">" if error else "mpq.spool.>", error)
    stream.run(*data.draw(sequences(EVENTS)), "send", "check")
    position = stream.position
    lost = data.draw(st.sampled_from(stream.unread()))
    stream.stored -= {lost} if retention == "workqueue" else set(range(lost + 1))
    stream.unacked = [n for n in stream.unacked if n in stream.stored]
    stream.run(*data.draw(sequences(READS, 0)))
    if stream.position == position:  # Redeliveries hide only the messages that were skipped.
        stream.run("redeliver", "redeliver")
    consumed, missed = stream.compare()
    assert not consumed
    assert missed
    stream.run(*data.draw(sequences([*READS, "redeliver", "check"], 0)), "check")


@settings(deadline=None)
@given(sequences([*EVENTS, "publish", "publish"]), st.sampled_from(["mpq.spool.>", SUBJECT]))
def test_a_filter_may_skip_the_messages_of_other_publishers(
    events: list[str], pattern: str
) -> None:
    Simulation("limits", pattern).run(*events, "check")


@settings(deadline=None)
@given(sequences([*READS, "publish", "race", "check"]), st.sampled_from(["mpq.spool.>", SUBJECT]))
def test_other_publishers_may_write_during_a_check(events: list[str], pattern: str) -> None:
    Simulation("limits", pattern).run("race", *events, "check")


@settings(deadline=None)
@given(sequences(EVENTS), st.integers(2, 5))
def test_surplus_redeliveries_do_not_prove_consumption(events: list[str], count: int) -> None:
    stream = Simulation("limits", ">")
    stream.run(*events, "send", "check")
    stream.stored.remove(stream.unread()[0])
    stream.run("fetch", *["redeliver"] * count, *["ack"] * 61)
    assert not stream.compare()[0]


@pytest.mark.parametrize("checked", [True, False])
@pytest.mark.parametrize("sent", [0, 1])
def test_any_consumer_can_reveal_what_a_new_leader_lacks(checked: bool, sent: int) -> None:
    stream = Simulation("limits", ">")
    stream.run(*["send"] * sent, "view", *["check"] * checked, "send", "fetch", "ack", "trim")
    assert stream.compare() == (bool(sent), None)


def test_later_messages_of_other_publishers_do_not_excuse_a_loss() -> None:
    stream = Simulation("limits", SUBJECT)
    stream.run("send", *["publish"] * 5, "check")
    stream.stored -= {1, 2}
    assert stream.compare()[1] == (2, "r")


def test_the_first_consumer_must_receive_the_messages_of_the_previous_check() -> None:
    stream = Simulation("limits", ">")
    stream.baseline = consumers.Baseline()
    stream.run("send", "fetch", "ack")
    stream.stored -= {1, 2}
    stream.fetch()
    assert stream.compare()[1] == (1, "r")


@pytest.mark.parametrize("in_memory", [True, False])
def test_only_a_consumer_in_memory_is_assumed_to_have_restarted(in_memory: bool) -> None:
    stream = Simulation("limits", ">")
    stream.config["mem_storage"] = in_memory
    stream.run("send", "fetch", "ack", "trim", "check")
    stream.deliveries = 0
    stream.run("fetch", "fetch", "expire")
    assert stream.compare((2, 9))[1] == (None if in_memory else (1, "r"))


def test_an_old_server_may_move_a_consumer_back_over_an_acked_message() -> None:
    stream = Simulation("workqueue", ">")
    stream.run("send", "fetch", "fetch", "ack", "check")
    stream.position -= 1
    assert stream.compare((2, 9))[1] is None


FAULTS = ["expire", "delete", "purge", "redeliver", "reset_unseen", "view", "abandon", "publish"]


@settings(max_examples=300, deadline=None)
@given(
    st.sampled_from(["limits", "workqueue"]),
    st.sampled_from([(2, 9), (2, 15)]),
    st.sampled_from([">", SUBJECT]),
    sequences([*READS, *READS, *FAULTS, *["check"] * 5]),
)
def test_no_unprocessed_message_disappears_silently(
    retention: str, version: Any, pattern: str, events: list[str]
) -> None:
    stream, reported = Simulation(retention, pattern), set[int]()
    for event in "send", "fetch", "ack", "check", *events, "check":
        if event != "check":
            stream.run(event)
            continue
        seen = stream.observe(version)
        lost = set(range(1, stream.last + 1)) - stream.stored - stream.foreign - stream.processed
        if lost - reported:
            assert classify(seen)[0] is not Verdict.CONSUMED
            assert classify(replace(seen, elected=True))[0] is not Verdict.CONSUMED
        assert classify(replace(seen, running=["restarted"]))[0] is Verdict.POSSIBLY_LOST
        reported = lost


@settings(deadline=None)
@given(sequences([*READS, "redeliver", "check"]), st.booleans())
def test_messages_that_a_check_saw_acked_are_removed_quietly(
    events: list[str], elected: bool
) -> None:
    stream = Simulation("limits", ">")
    stream.run(*events, "check", "trim", "send", "fetch", "redeliver")
    assert classify(replace(stream.observe(), elected=elected))[0] is Verdict.CONSUMED


def test_a_purge_during_a_check_does_not_count_as_an_ack() -> None:
    stream = Simulation("limits", ">")
    stream.run("send", "fetch", "fetch", "fetch", "check")
    state = stream.state()
    stream.purge()
    stream.observe(state=state)
    assert classify(stream.observe())[0] is Verdict.UNVERIFIED


@pytest.mark.parametrize("read", [True, False])
def test_a_consumer_is_unused_only_if_another_one_received_the_messages(read: bool) -> None:
    stream = Simulation("limits", ">")
    stream.run("send", "abandon")
    stream.config = {"deliver_policy": "all"}  # The reader is ephemeral.
    stream.run("check", *["fetch", "ack"] * read, "expire")
    assert classify(stream.observe())[0] is (Verdict.UNVERIFIED if read else Verdict.POSSIBLY_LOST)


def test_a_purge_during_a_check_does_not_erase_the_verified_ack_floor() -> None:
    stream = Simulation("limits", ">")
    stream.run("send", "fetch", "ack", "fetch", "ack", "check", "fetch", "ack")
    state = stream.state()
    stream.expire()
    stream.observe(state=state)
    stream.expire()
    assert stream.observe().consumers[0].acked


def test_an_ack_floor_that_coincides_with_a_purge_proves_nothing() -> None:
    stream = Simulation("limits", ">")
    stream.run("send", "fetch", "ack", "check", "fetch")
    state = stream.state()
    stream.run("expire", "expire")  # The removal of the unacked message advances the floor.
    stream.observe(state=state)
    assert not stream.observe().consumers[0].acked
