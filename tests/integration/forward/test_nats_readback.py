"""The read-back of a restarted NATS replica and its findings survive elections."""

import asyncio
import os
import signal
from collections.abc import Callable
from datetime import timedelta
from typing import Any
from unittest import mock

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
        self.unreadable = self.discarded = self.skipped = self.terminate_at = 0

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
            consumer["delivered"]["consumer_seq"] -= state.skipped * (consumer["name"] == "reader")
        return response

    async def read(reader: Any, seq: int) -> Any:
        if reader._subject == ">":
            state.read.append(seq)
            state.hooks.pop(seq, lambda: None)()
            if seq == state.terminate_at:
                os.kill(os.getpid(), signal.SIGTERM)
                await asyncio.Event().wait()
            if seq == state.discarded:
                await reader._client.jsm().purge_stream("mpq", seq=2)
            seq += seq == state.unreadable and state.running[0] == "c2"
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


def test_a_read_back_finishes_before_items_are_sent(
    nats: Nats, replicas: Replicas, forward_once: ForwardOnce
) -> None:
    depths = []
    replicas.hooks[39] = lambda: depths.append(len(replicas.q))
    forward_once(nats.url)
    assert (depths, set(replicas.read)) == ([len(NEW)], set(range(1, 41)))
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
def test_a_loss_in_an_interrupted_step_is_reported_even_by_a_later_run(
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


def test_a_verified_step_restarts_the_retry_timeout(
    nats: Nats, replicas: Replicas, forward_once: ForwardOnce
) -> None:
    replicas.hooks = dict.fromkeys([9, 39], lambda: replicas.elect("c2"))
    forward_once(nats.url, "--retry-timeout", "1ms")


@pytest.mark.parametrize("seq", [9, 39], ids=["same step", "later step"])
@pytest.mark.parametrize("ending", ["retry", "exit", "sigterm"])
def test_an_unreadable_message_is_reported_after_an_intact_replica_is_elected(
    nats: Nats, replicas: Replicas, forward_once: ForwardOnce, seq: int, ending: str
) -> None:
    replicas.unreadable = 4
    replicas.hooks[seq] = lambda: replicas.elect("a1")
    if ending != "retry":
        replicas.terminate_at = seq if ending == "sigterm" else 0
        forward_once(nats.url, code=143 if ending == "sigterm" else 74)
        replicas.terminate_at = 0
    assert "cannot read some" in forward_once(nats.url, "--retry-timeout", "1h", code=7)
    forward_once(nats.url, "--acked", "skip")
    forward_once(nats.url)


def consume(nats: Nats, count: int, name: str = "reader") -> None:
    async def run(js: Any) -> None:
        reader = await js.pull_subscribe("", name, "mpq")
        for _ in range(count):
            await (await reader.fetch(timeout=60))[0].ack_sync(60)

    nats.call(run, timeout=60)


def test_a_skipped_message_that_the_read_back_discards_is_reported(
    nats: Nats, replicas: Replicas, forward_once: ForwardOnce
) -> None:
    consume(nats, len(OLD))
    replicas.skipped, replicas.discarded = 1, 39
    assert "--acked resend" in forward_once(nats.url, code=7)


@pytest.mark.parametrize("receiver", ["", "reader", "other"])
def test_the_removal_of_a_skipped_message_is_a_loss_unless_it_was_received_later(
    nats: Nats, replicas: Replicas, forward_once: ForwardOnce, receiver: str
) -> None:
    consume(nats, 10)
    forward_once(nats.url)
    consume(nats, 10)
    replicas.skipped = 1
    assert "has skipped at least 1 message," in forward_once(nats.url)
    nats.call(lambda js: js.purge_stream("mpq", seq=11))
    assert "cannot verify" not in forward_once(nats.url)
    if receiver == "reader":
        replicas.skipped = 0
    elif receiver:
        consume(nats, 10, receiver)
    nats.call(lambda js: js.purge_stream("mpq", seq=18))
    if receiver:
        assert "cannot verify" in forward_once(nats.url, "--strict")
    else:
        assert "reader missed at least 1" in forward_once(nats.url, code=7)
        forward_once(nats.url, "--acked", "skip")
    nats.call(lambda js: js.purge_stream("mpq", seq=21))
    forward_once(nats.url)


@pytest.mark.parametrize("choice", ["skip", "resend"])
def test_a_skipped_message_that_is_unreadable_is_a_loss_whatever_its_age(
    nats: Nats,
    replicas: Replicas,
    forward_once: ForwardOnce,
    monkeypatch: pytest.MonkeyPatch,
    choice: str,
) -> None:
    forward_once(nats.url)
    monkeypatch.setattr("mpqueue.forward.nats.messages._UNSYNCED", timedelta(days=-1))
    consume(nats, 20)
    replicas.skipped, replicas.unreadable = 1, 1
    for _ in range(2):
        assert "cannot read some" in forward_once(nats.url, code=7)
    assert " 0 lost" in forward_once(nats.url, "--acked", choice)
    forward_once(nats.url)


def test_only_a_range_with_a_skipped_message_is_read_back_and_only_once(
    nats: Nats, replicas: Replicas, forward_once: ForwardOnce
) -> None:
    forward_once(nats.url)
    replicas.read.clear()
    for replicas.skipped in 0, 1, 1:
        consume(nats, 5)
        forward_once(nats.url)
    assert replicas.read == [6, 7, 8, 9, 10]


def test_a_skipped_message_that_the_server_lists_as_lost_on_reading_is_reported(
    nats: Nats, replicas: Replicas, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch
) -> None:
    forward_once(nats.url)
    consume(nats, 10)
    replicas.skipped, replicas.unreadable, lost = 1, 9, list[int]()
    monkeypatch.setattr("mpqueue.forward.nats.losses._lost", lambda _: lost)
    replicas.hooks[9] = lambda: lost.append(9)
    assert "cannot read some" in forward_once(nats.url, code=7)


def test_a_read_back_does_not_create_a_task_for_each_message(nats: Nats) -> None:
    from mpqueue.forward.nats.messages import Messages

    async def read(js: Any) -> None:
        for _ in range(200):
            await js.publish("mpq.a", b"")
        await js.delete_msg("mpq", 100)
        loop, missing = asyncio.get_running_loop(), list[range]()
        js._nc.for_reading = mock.AsyncMock(return_value=js._nc)
        messages = Messages(js._nc, "mpq", "mpq.a", "", 60)
        with mock.patch.object(loop, "create_task", wraps=loop.create_task) as create_task:
            await messages.find_unreadable(1, 201, lambda _: False, missing.append, recent=False)
        assert missing == [range(100, 101), range(201, 202)]
        assert create_task.call_count < 100

    create_stream(nats)
    nats.call(read)
