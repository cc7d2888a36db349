"""The NATS sink works with a real cluster that is reloaded or is still creating the stream."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from unittest import mock

import pytest

from clusters import PASSWORD, NatsCluster, NatsNode, poll
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from test_failover import require_recent_nats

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
