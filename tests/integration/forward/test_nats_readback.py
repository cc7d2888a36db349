"""The read-back of a restarted NATS replica survives elections and does not block sending."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once
from test_nats_removals import clustered, create_stream, nats, server

pytestmark = [pytest.mark.exhaustive, pytest.mark.usefixtures("clustered")]

__all__ = ["clustered", "forward_once", "nats", "server"]  # fixtures

OLD, NEW = [b"%d" % number for number in range(40)], [b"new"] * 3


class Replicas:
    """Imitates three replicas. The search for the start of a step never reads message 9 or 39."""

    def __init__(self, q: Any) -> None:
        self.q, self.term = q, 0
        self.running = ["a1", "b1", "c1"]  # Each server's name and start count, leader first.
        self.read: list[int] = []
        self.hooks: dict[int, Callable[[], object]] = {}  # Each runs once, when a message is read.
        self.unreadable = self.discarded = self.skipped = 0

    def elect(self, leader: str) -> None:
        self.running = [leader, *(each for each in self.running if each[0] != leader[0])]
        self.term += 1


@pytest.fixture
def replicas(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch
) -> Replicas:
    """Forward OLD, queue NEW, and let a restarted replica become the leader."""
    from mpqueue.forward.nats.messages import _Reader
    from mpqueue.forward.nats.sink import NatsSubject

    async def refresh(servers: Any, cluster: Any) -> None:
        servers._names, servers._leader = set("abc"), state.running[0][0]
        servers._replies = {each[0]: (each, "") for each in state.running}

    async def request(sink: Any, operation: str, **arguments: Any) -> Any:
        response = await original_request(sink, operation, **arguments)
        response.get("cluster", {})["leader_since"] = f"{2000 + state.term}-01-01T00:00:00.1Z"
        for consumer in response.get("consumers") or ():
            consumer["delivered"]["consumer_seq"] -= state.skipped
        return response

    async def read(reader: Any, seq: int) -> Any:
        if reader._subject == ">":
            state.read.append(seq)
            state.hooks.pop(seq, lambda: None)()
            if seq == state.discarded:
                await reader._manager.purge_stream("mpq", seq=2)
            seq += seq == state.unreadable
        return await original_read(reader, seq)

    state = Replicas(open_queue())
    original_request, original_read = NatsSubject._request, _Reader.next
    monkeypatch.setattr("mpqueue.forward.nats.servers.Servers.refresh", refresh)
    monkeypatch.setattr("mpqueue.forward.nats.readback._STEP_MESSAGES", 10)
    monkeypatch.setattr(NatsSubject, "_request", request)
    monkeypatch.setattr(_Reader, "next", read)
    state.q.put_many(OLD)
    create_stream(nats)
    nats.call(lambda js: js.add_consumer("mpq", durable_name="reader"), timeout=60)
    forward_once(nats.url)
    state.q.put_many(NEW)
    state.elect("c2")
    return state


def test_items_are_sent_during_a_read_back_that_finishes_before_the_exit(
    nats: Nats, replicas: Replicas, forward_once: ForwardOnce
) -> None:
    depths = []
    replicas.hooks[39] = lambda: depths.append(len(replicas.q))
    forward_once(nats.url)
    assert (depths, set(replicas.read)) == ([0], set(range(1, 41)))
    replicas.read.clear()
    forward_once(nats.url)
    assert replicas.read == []


@pytest.mark.parametrize(("leader", "reads"), [("c2", 1), ("c3", 2)], ids=["running", "restarted"])
def test_an_election_repeats_only_one_step_unless_the_replica_has_restarted(
    nats: Nats, replicas: Replicas, forward_once: ForwardOnce, leader: str, reads: int
) -> None:
    replicas.hooks[39] = lambda: replicas.elect(leader)
    forward_once(nats.url, "--retry-timeout", "1h")
    assert (replicas.read.count(9), replicas.read.count(39)) == (reads, 2)


@pytest.mark.parametrize("fault", ["unreadable", "discarded"])
def test_a_loss_in_a_postponed_step_is_reported_even_by_a_later_run(
    nats: Nats, replicas: Replicas, forward_once: ForwardOnce, fault: str
) -> None:
    def keep_electing() -> None:
        replicas.elect("c2")
        replicas.hooks[39] = keep_electing

    keep_electing()
    forward_once(nats.url, "--retry-timeout", "0s", code=74)
    replicas.hooks.clear()
    setattr(replicas, fault, 39)
    assert "--acked resend" in forward_once(nats.url, code=7)
    forward_once(nats.url, "--acked", "skip")


def test_unsent_items_stay_queued_if_an_election_ends_the_run(
    nats: Nats, replicas: Replicas, forward_once: ForwardOnce
) -> None:
    replicas.hooks[9] = lambda: replicas.elect("c2")
    forward_once(nats.url, "--retry-timeout", "0s", code=74)
    assert (len(replicas.q), bodies(nats, replicas.q)) == (len(NEW), OLD)
    forward_once(nats.url)
    assert bodies(nats, replicas.q) == OLD + NEW


def test_a_partial_check_does_not_accept_that_a_consumer_skipped_a_message(
    nats: Nats, replicas: Replicas, forward_once: ForwardOnce
) -> None:
    async def consume(js: Any) -> None:
        reader = await js.pull_subscribe_bind("reader", "mpq")
        for _ in OLD:
            await (await reader.fetch(timeout=60))[0].ack_sync(60)

    nats.call(consume, timeout=60)
    replicas.skipped, replicas.discarded = 1, 39
    assert "--acked resend" in forward_once(nats.url, code=7)
