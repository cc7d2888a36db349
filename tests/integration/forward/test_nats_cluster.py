"""The NATS sink works with a real cluster that is reloaded, restored or still creating a stream."""

import json
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from clusters import PASSWORD, NatsCluster, NatsNode, poll
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue.forward import Forwarder, open_sink
from test_failover import require_recent_nats
from test_nats_restores import take_snapshot

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once"]  # a fixture

ITEMS = [b"%d" % number for number in range(10)]
ACCOUNTS = f"""
accounts {{A {{jetstream: on, users [{{user: me, password: '{PASSWORD}'}}]}}, SYS {{}}}}
system_account: SYS
"""


@pytest.fixture(scope="module")
def servers() -> Iterator[NatsCluster]:
    require_recent_nats()
    with mock.patch.object(NatsNode, "login", ACCOUNTS):
        yield from run_server("nats", NatsCluster)


@pytest.fixture
def cluster(servers: NatsCluster) -> Iterator[NatsCluster]:
    """Provide a cluster that has no streams and is ready to create one with three replicas."""
    first = servers.nodes[0]
    servers.ask(first, lambda js: js.add_stream(name="ready", num_replicas=3))
    yield servers
    servers.ask(first, lambda js: js.delete_stream("mpq"))


def reload(node: NatsNode) -> None:
    def reloads() -> int:
        return node.log.read_text().count("Reloaded server configuration")

    before = reloads()
    node.process.send_signal(signal.SIGHUP)
    poll(lambda: reloads() > before)


def test_forwarding_continues_after_the_servers_reload_their_configuration(
    cluster: NatsCluster, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put_many(ITEMS)
    forward_once(cluster.url, "--create")
    for node in cluster.nodes:
        reload(node)
    q.put_many(ITEMS)
    assert "10 sent" in forward_once(cluster.url)
    assert bodies(cluster, q) == ITEMS * 2


def test_several_forwarders_can_create_the_stream_at_the_same_time(
    cluster: NatsCluster, tmp_path: Path
) -> None:
    def forward(name: str) -> list[bytes]:
        with mpqueue.Queue(tmp_path / name) as q:
            q.put_many(ITEMS)
            forwarder = Forwarder(q, open_sink(cluster.url, create=True))
            start.wait()
            forwarder.run(once=True)
            return bodies(cluster, q)

    start = threading.Barrier(4)
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(forward, "abcd")) == [ITEMS] * 4


@pytest.mark.parametrize("state", ["silent", "not found", "no leader", "leader not ready"])
def test_a_first_connection_waits_for_a_stream_that_is_being_created(
    cluster: NatsCluster, open_queue: OpenQueue, forward_once: ForwardOnce, state: str
) -> None:
    from nats.aio.client import Client

    async def publish(client: Any, subject: str, *arguments: Any, **options: Any) -> None:
        if subject != request or not responses:
            await original(client, subject, *arguments, **options)
        elif response := responses.pop():
            await original(client, options["reply"], json.dumps(response).encode())

    first, request, original = cluster.nodes[0], "$JS.API.STREAM.INFO.mpq", Client.publish
    cluster.ask(first, lambda js: js.add_stream(name="mpq", subjects=["mpq.>"], num_replicas=3))
    info = cluster.ask(cluster.leader(), lambda js: js._api_request(request))
    info["cluster"].pop("leader_since", None)
    responses = 2 * [
        {
            "silent": None,
            "not found": {"error": {"code": 404, "err_code": 10059, "description": "not found"}},
            "no leader": info | {"cluster": {"name": "main"}},
            "leader not ready": info,
        }[state]
    ]
    (q := open_queue()).put_many(ITEMS)
    with mock.patch.object(Client, "publish", publish):
        forward_once(f"nats://me:{PASSWORD}@127.0.0.1:{first.port}", "--create")
    assert (bodies(cluster, q), responses) == (ITEMS, [])


def test_an_election_is_not_mistaken_for_another_restore(
    cluster: NatsCluster, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    def forward(*arguments: str) -> str:
        return forward_once(cluster.url, "--retry-timeout=120s", *arguments)

    def ask(operation: str) -> Any:
        return cluster.ask(cluster.leader(), lambda js: js._api_request(f"$JS.API.{operation}.mpq"))

    q = open_queue()
    forward("--create")
    restore = take_snapshot(cluster.leader())
    restore()
    q.put_many(ITEMS)
    assert "10 sent" in forward()
    ask("STREAM.PURGE")
    forward()
    leader = cluster.leader()
    while cluster.leader() is leader:
        ask("STREAM.LEADER.STEPDOWN")
    assert ": 0 sent, 0 skipped, 0 resent" in forward()
    restore()
    assert "10 resent" in forward()


class FiveServers(NatsCluster):
    size = 5


@pytest.fixture
def five() -> Iterator[NatsCluster]:
    require_recent_nats()
    yield from run_server("nats", FiveServers)


def test_a_restart_of_three_of_five_replicas_requires_a_choice_for_missing_messages(
    five: NatsCluster, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    def lose(seq: int, restarts: int) -> None:
        leader = five.leader()
        five.ask(leader, lambda js: js.delete_msg("mpq", seq))
        # The receipt names only the leader and the first two followers, so spare those if possible.
        followers = sorted(set(five.nodes) - {leader}, key=lambda node: node.name)
        for node in followers[-restarts:]:
            node.kill()
            node.start()
            poll(lambda node=node: five.ask(node, lambda js: js.stream_info("mpq")))
            five.leader()

    first = five.nodes[0]
    five.ask(first, lambda js: js.add_stream(name="mpq", subjects=["mpq.>"], num_replicas=5))
    five.leader()
    open_queue().put_many(ITEMS)
    arguments = five.url, "--retry-timeout=120s"  # The cluster may still be electing a leader.
    forward_once(*arguments)
    lose(3, restarts=2)
    forward_once(*arguments)
    lose(5, restarts=3)
    assert "the replicas have restarted" in forward_once(*arguments, code=7)
