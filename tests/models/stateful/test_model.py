"""Test that random sequences of API calls behave as model.py predicts.

A Hypothesis state machine drives a queue with a few small segments. It simulates
reboots and kills a peer process that is putting, consuming or holding items. Results and counters
are compared after every step. After a kill, mpqueue.reader determines whether the interrupted put
took effect.

Each round prints its seed. MPQ_SEED=n starts with that round, although the timing of kills can
differ. No new round starts after MPQ_MODEL_SECONDS (default 30).
"""

import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule, run_state_machine_as_test

import mpqueue
from instruments import size
from machine import FEW, MANY, Machine
from model import GAP, IN_FLIGHT, READY
from mpqueue._core import semaphore
from peer import body_of

SECONDS = float(os.environ.get("MPQ_MODEL_SECONDS", size(12, full=30)))
EXAMPLES, STEPS = 8, 45  # per round


class TwoProcesses(Machine):
    """Adds rules that start, drive and kill a peer process."""

    # ---- the second process

    def send(self, name: str, *arguments: object) -> None:
        assert self.peer is not None
        assert self.peer.stdin is not None
        self.peer.stdin.write(json.dumps([name, arguments]) + "\n")
        self.peer.stdin.flush()

    def receive(self) -> list[Any]:
        assert self.peer is not None
        assert self.peer.stdout is not None
        line = self.peer.stdout.readline()
        assert line, "the second process died"
        message: list[Any] = json.loads(line)
        return message

    @precondition(lambda self: self.peer is None and self.queue is not None)
    @rule()
    def start_peer(self) -> None:
        self.peer = subprocess.Popen(
            [sys.executable, "-P", Path(__file__).with_name("peer.py"), self.path],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self.receive() == ["ok"]

    @precondition(lambda self: self.peer is not None)
    @rule(sizes=MANY)
    def peer_puts(self, sizes: list[int]) -> None:
        bodies = [body_of(self.numbers, i, size) for i, size in enumerate(sizes)]
        self.numbers += 1
        self.send("put", [body.decode() for body in bodies])
        answer = self.receive()
        refusal = self.model.refusal([len(body) for body in bodies])
        if answer[0] == "ok":
            assert refusal is None
            self.model.accept(answer[1], bodies)
        elif answer[1:] != ["Full", "ring"]:
            assert refusal in answer[1:]

    @precondition(lambda self: self.peer is not None and not self.peer_consumes)
    @rule()
    def peer_takes_role(self) -> None:
        self.send("take_role")
        if self.consumer is not None:
            assert self.receive()[:2] == ["error", "ConsumerBusy"]
        else:
            assert self.receive() == ["ok"]
            self.peer_consumes = True

    @precondition(lambda self: self.peer_consumes)
    @rule(number=FEW)
    def peer_reserves(self, number: int) -> None:
        self.send("reserve", number)
        answer = self.receive()
        if answer[0] == "error":
            assert self.model.sealed
            assert not self.model.seqs(READY, IN_FLIGHT)
            return
        for seq, body, attempts in answer[1]:
            self.model.deliver(seq, body.encode(), attempts)
            self.peer_in_flight.append(seq)
        assert self.may_need_flush or len(answer[1]) == number or not self.model.deliverable()

    @precondition(lambda self: self.peer_in_flight)
    @rule(data=st.data())
    def peer_acks(self, data: st.DataObject) -> None:
        chosen = data.draw(st.lists(st.sampled_from(self.peer_in_flight), unique=True, min_size=1))
        self.send("ack", chosen)
        assert self.receive() == ["ok"]
        for seq in chosen:
            self.model.resolve(seq)
            self.peer_in_flight.remove(seq)

    @precondition(lambda self: self.peer is not None)
    @rule()
    def peer_leaves(self) -> None:
        assert self.end_peer() == ([], 0)
        self.peer_is_gone()

    @precondition(lambda self: self.peer is not None)
    @rule()
    def kill_peer(self) -> None:
        self.reap()
        self.peer_is_gone()

    def reap(self) -> list[list[Any]]:
        """Kill the peer and return its unread messages."""
        assert self.peer is not None
        self.peer.kill()
        messages, code = self.end_peer()
        assert code == -signal.SIGKILL
        return messages

    def end_peer(self) -> tuple[list[list[Any]], int]:
        """Close the peer's stdin, and return its unread messages and exit status."""
        assert self.peer is not None
        assert self.peer.stdin is not None
        assert self.peer.stdout is not None
        self.peer.stdin.close()
        with self.peer.stdout as pipe:  # communicate() would miss what readline() read ahead
            out = pipe.read()
        messages = [json.loads(line) for line in out[: out.rfind("\n") + 1].splitlines()]
        return messages, self.peer.wait()

    def peer_is_gone(self) -> None:
        self.model.make_ready(self.peer_in_flight, nacked=False)
        self.peer_in_flight.clear()
        self.counts_uncertain |= self.peer_consumes
        self.peer_consumes = False
        self.peer = None

    @precondition(lambda self: self.peer is not None and self.queue is not None)
    @rule(
        sizes=st.lists(st.sampled_from([20, 100, 3000]), min_size=1, max_size=6),
        after=FEW,
    )
    def kill_peer_in_puts(self, sizes: list[int], after: int) -> None:
        self.streams += 1
        self.send("stream_put", self.streams, sizes)
        messages: list[list[Any]] = []
        while len(messages) < after and (not messages or messages[-1][0] != "end"):
            messages.append(self.receive())
        messages += self.reap()
        number = 0
        ended = False
        for name, value in messages:
            if name == "end":
                ended = True
                continue
            bodies = [body_of(self.streams, number + i, size) for i, size in enumerate(sizes)]
            assert self.model.refusal(sizes) is None
            self.model.accept(value, bodies)
            number += len(sizes)
        claimed = self.q.stats().next_seq - self.model.next_seq
        assert claimed in ((0,) if ended else (0, len(sizes)))
        if claimed:
            self.resolve_interrupted_put(
                [body_of(self.streams, number + i, n) for i, n in enumerate(sizes)]
            )
        self.peer_is_gone()
        self.may_need_flush = True

    def resolve_interrupted_put(self, bodies: list[bytes]) -> None:
        """Check that an interrupted batch is either complete or absent, and update the model."""
        first = self.model.next_seq
        with mpqueue.inspect(self.path) as view:
            found = {record.seq: record.body for record in view.items(first)}
        whole = {first + i: body for i, body in enumerate(bodies)}
        assert found in ({}, whole), "a part of a batch is visible"
        self.model.accept(first, bodies)
        if not found:
            for seq in whole:
                self.model.entries[seq].state = GAP

    @precondition(lambda self: self.peer_consumes and self.queue is not None)
    @rule(after=FEW)
    def kill_peer_in_deliveries(self, after: int) -> None:
        self.send("stream_take")
        messages: list[list[Any]] = []
        while len(messages) < after and (not messages or messages[-1][0] in "dk"):
            messages.append(self.receive())
        messages += self.reap()
        for message in messages:
            if message[0] == "d":
                self.model.deliver(message[1], message[2].encode(), message[3])
                self.peer_in_flight.append(message[1])
            elif message[0] == "k":
                self.model.resolve(message[1])
                self.peer_in_flight.remove(message[1])
        ended = messages[-1][0] not in ("d", "k")
        stats, count = self.q.stats(), self.model.count
        acked = stats.items_acked - count["acked"]
        assert acked in ((0, 1) if messages[-1][0] == "d" else (0,))
        if acked:
            self.model.resolve(messages[-1][1])
            self.peer_in_flight.remove(messages[-1][1])
        # The peer may have died partway through counting a delivery. It updates the counters in the
        # order attempts, delivered, redelivered.
        due = self.model.deliverable()
        more = stats.items_delivered - count["delivered"]
        assert more in ((0,) if ended or not due else (0, 1))
        if due and not ended:
            entry = self.model.entries[due[0]]
            assert entry.state == READY
            entry.high += 1
            entry.low += more
            count["delivered"] += more
            assert stats.items_redelivered - count["redelivered"] in range(more + 1)
            count["redelivered"] = stats.items_redelivered
        self.peer_is_gone()

    # ---- invariants

    @invariant()
    def stats_match_model(self) -> None:
        if self.queue is None:
            return
        stats = self.q.stats()
        self.model.gaps_resolved(stats.claim_gaps)
        found = {name: getattr(stats, name) for name in self.model.stats()}
        expected = self.model.stats()
        assert found == expected
        assert len(self.q) == expected["depth"]
        assert (self.q.qsize(), stats.delayed_items) == (expected["ready_items"], 0)
        assert stats.floor <= min(self.model.unresolved(), default=self.model.next_seq)

    def teardown(self) -> None:
        try:
            error = sys.exc_info()[1]
            if isinstance(error, Exception):
                # Print it now, because a replay with different timing may pass.
                traceback.print_exc()
            elif error is None and hasattr(self, "model"):
                self.drain_and_verify()
        finally:
            self.clean_up()

    def drain_and_verify(self) -> None:
        if self.peer is not None:
            self.kill_peer()
        if self.queue is None:
            self.reopen()
        self.set_bounds(None, None)
        self.seal(undo=True)
        if self.consumer is None:
            self.take_role()
        self.reader_agrees()
        self.c.ack_many(self.in_flight.values())
        self.resolved(list(self.in_flight))
        while due := self.model.deliverable():
            item = self.c.reserve(self.timeout(due))
            assert item is not None
            self.received(item)
            item.ack()
            self.resolved([item.seq])
        assert self.c.reserve(0) is None
        while self.model.seqs(GAP):  # Trailing gaps are resolved once they are durable.
            self.c.wait(0.001)
            self.model.gaps_resolved(self.q.stats().claim_gaps)
        self.stats_match_model()
        self.checkpoint()
        self.put_one(100, "nowait")
        assert self.model.seqs(READY), "an empty queue must take an item"
        self.reader_agrees()

    def reader_agrees(self) -> None:
        report = mpqueue.reader.verify(self.path)
        assert not [finding for finding in report.findings if finding.severity != "note"]
        assert report.counts.depth == len(self.model.unresolved())
        assert report.counts.backlog_bytes == self.model.backlog()
        with mpqueue.inspect(self.path) as view:
            items = {record.seq: record.body for record in view.items()}
        expected = self.model.seqs(READY, IN_FLIGHT)
        assert items == {seq: self.model.entries[seq].body for seq in expected}

    def clean_up(self) -> None:
        if self.peer is not None:
            self.peer.kill()
            self.end_peer()
        if self.queue is not None:
            self.q.close()
        if self._semaphore_name:
            semaphore.unlink(self._semaphore_name)
        self.in_flight.clear()
        self.stale.clear()
        shutil.rmtree(self.directory)


def rounds(first: int) -> Iterator[int]:
    """Yield consecutive seeds until the time limit."""
    until = time.monotonic() + SECONDS
    for number in itertools.count(first):
        yield number
        if time.monotonic() >= until:
            return


@pytest.mark.crash
@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_queue_matches_the_model(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setenv("MPQ_BOOT_ID", "boot-0")
    profile = settings(
        max_examples=EXAMPLES,
        stateful_step_count=STEPS,
        deadline=None,
        database=None,
        print_blob=True,
        phases=[Phase.generate],  # Shrinking is off because kill timing is not reproducible.
        suppress_health_check=list(HealthCheck),
    )
    for number in rounds(seed):
        print(f"replay with MPQ_SEED={number}")

        @hypothesis.seed(number)
        class Seeded(TwoProcesses):
            pass

        run_state_machine_as_test(Seeded, settings=profile)
