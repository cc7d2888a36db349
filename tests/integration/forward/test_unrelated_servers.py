"""The servers in a URL must form one deployment, and every part that has items must be checked."""

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from clusters import (
    PASSWORD,
    SENTINEL_PASSWORD,
    Cluster,
    NatsCluster,
    PostgresPair,
    RedisNode,
    hosts,
    poll,
)
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server
from mpqueue.forward import Forwarder, SinkRefused, SinkUnavailable, Source, open_sink
from test_topologies import RETRY, DeposedPrimary

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once"]  # a fixture

Start = Callable[..., Any]
SOURCE = Source("0" * 32, "spool", "host", None)


@pytest.fixture
def start() -> Iterator[Start]:
    with ExitStack() as stack:
        yield lambda *arguments: stack.enter_context(contextmanager(run_server)(*arguments))


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    queue = open_queue()
    queue.put(b"item")
    return queue


class OneShard(Cluster):
    """A Redis cluster with one node."""

    def _start(self) -> None:
        self.node = self.add_node()
        self.node.run("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        self.url = f"redis+cluster://:{PASSWORD}@{hosts([self.node])}"
        self.await_slots()

    def add_node(self) -> Any:
        self.bus = self._port()
        settings = f"cluster-enabled yes; cluster-port {self.bus}; cluster-node-timeout 2000"
        return self._own(RedisNode(self._port(), settings))

    def await_slots(self) -> None:
        poll(lambda: self.node.run("CLUSTER INFO")["cluster_state"] == "ok")


def test_nodes_of_two_redis_clusters_are_refused(
    start: Start, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    x, y = start("redis", OneShard), start("redis", OneShard)
    url = f"{x.url},{hosts([y.node])}"
    assert "are not in one Redis cluster" in forward_once(url, code=7)
    y.node.run("ACL SETUSER default -cluster|nodes")
    assert "are not in one Redis cluster" in forward_once(url, code=74)
    assert (len(q), x.node.run("DBSIZE"), y.node.run("DBSIZE")) == (1, 0, 0)
    y.node.kill()
    assert "1 sent" in forward_once(f"{url},localhost:{x.node.port}")
    with closing(open_sink(url)) as sink:
        sink.open(SOURCE)
        sink.last_offset()
        assert any(hosts([y.node]) in each for each in sink.unverified)
        y.node.start()
        with pytest.raises(SinkRefused, match="not in one Redis cluster"):
            sink.last_offset()


def test_an_unlisted_address_that_another_cluster_has_taken_over_is_ignored(start: Start) -> None:
    from mpqueue.forward.redis.primary import Primary

    x, y = start("redis", OneShard), start("redis", OneShard)
    primary = Primary(x.url, 600)
    primary._ask_cluster("key")
    primary._shard.nodes.append(("127.0.0.1", y.node.port))
    x.node.kill()
    with pytest.raises(SinkUnavailable):
        primary._ask_cluster("key")


def test_sentinels_of_two_groups_are_refused(
    start: Start, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    x, y = start("redis", DeposedPrimary), start("redis", DeposedPrimary)
    listed = hosts([x.sentinel, y.sentinel])
    url = f"redis+sentinel://:{PASSWORD}@{listed}/main?sentinel_password={SENTINEL_PASSWORD}"
    assert "list only the sentinels of one group" in forward_once(url, code=7)
    assert len(q) == 1
    y.sentinel.kill()
    assert "1 sent" in forward_once(url)


def test_hosts_of_two_postgres_clusters_stop_forwarding(
    start: Start, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    pair, other = start("postgres", PostgresPair), start("postgres", PostgresPair)
    (standby, primary), stranger = pair.nodes, other.nodes[1]
    # The test servers are copies of one template, so they have the same system identifier.
    with stranger.client() as client:
        client.execute(
            "CREATE FUNCTION public.pg_control_system(OUT system_identifier int) RETURN 1"
        )
        client.execute("ALTER ROLE tester SET search_path = public, pg_catalog")
    url = f"postgresql://tester:{PASSWORD}@{{}}/postgres".format
    for listed in [stranger, primary], [primary, stranger], [stranger, standby]:
        text = forward_once(url(hosts(listed)), "--create", code=74)
        assert "belong to different PostgreSQL clusters" in text
    assert len(q) == 1
    with stranger.client() as client:
        assert client.execute("SELECT to_regclass('mpq_source')").fetchone() == (None,)
    stranger.kill()
    assert "1 sent" in forward_once(url(hosts([stranger, primary])), "--create")
    with closing(open_sink(url(hosts([stranger, primary])))) as sink:
        sink.open(SOURCE)
        stranger.start()
        with pytest.raises(SinkUnavailable, match="different PostgreSQL clusters"):
            sink.last_offset()


def test_two_nats_clusters_with_one_name_are_refused(
    start: Start, q: mpqueue.Queue, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue.forward.nats.topology._PROMPT_S", 600)
    clusters = x, y = start("nats", NatsCluster), start("nats", NatsCluster)
    for each in clusters:
        each.ask(each.nodes[0], lambda js: js.account_info())
    url = f"nats://me:{PASSWORD}@{hosts([x.nodes[0], y.nodes[0]])}"
    for each in (*clusters, None):  # First no cluster has the stream, and in the end both do.
        text = forward_once(url, "--create", "--retry-timeout", "10m", *x.flags, code=7)
        assert "are in different clusters named main" in text
        if each:
            with closing(open_sink(each.url, create=True, allow_weak=True)) as sink:
                poll(lambda sink=sink: not sink.open(SOURCE), SinkUnavailable)
    assert len(q) == 1
    y.nodes[0].kill()
    with closing(open_sink(url, allow_weak=True)) as sink:
        poll(lambda: not sink.open(SOURCE), SinkUnavailable)
        y.nodes[0].start()
        with pytest.raises(SinkRefused, match="different clusters"):
            poll(sink.last_offset)


def test_a_silent_nats_server_delays_only_the_first_connection(start: Start) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        silent, url = f"nats://127.0.0.1:{listener.getsockname()[1]}", start("nats").url
        sink: Any = open_sink(f"{silent},{url}", create=True)
        with closing(sink):
            sink.open(SOURCE)
            awaited = sink._topology._responsive = mock.Mock(wraps=sink._topology._responsive)
            sink.open(SOURCE)
    awaited.assert_called_once_with([url])


def test_a_redis_replica_that_is_marked_as_failed_causes_a_warning(
    start: Start, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    cluster = start("redis", OneShard)
    primary, bus, replicas = cluster.node, cluster.bus, [cluster.add_node(), cluster.add_node()]
    for node in replicas:
        node.run("CLUSTER MEET", "127.0.0.1", primary.port, bus)
        poll(partial(node.run, "CLUSTER REPLICATE", primary.run("CLUSTER MYID")), Exception)
    primary.run("SET", "key", "")  # CLUSTER SLOTS omits a replica that has received no data.
    poll(lambda: len(primary.run("CLUSTER", "SLOTS")[0]) == 5)
    replicas[0].kill()
    poll(lambda: b"slave,fail " in primary.run("CLUSTER", "NODES"))
    assert "did not confirm" in forward_once(cluster.url, *RETRY)


@pytest.mark.parametrize("change", ["rename", "restore", "resend"])
@pytest.mark.parametrize("kind", ["redis", "nats"])
def test_a_running_forwarder_notices_a_loss_in_a_separate_earlier_stream(
    start: Start,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    change: str,
) -> None:
    def lose_once() -> None:
        if running.sent == 1 and not lost:
            lost.append(True)
            if kind == "redis":
                server.node.run("DEL", f"mpq:spool:{original}")
            else:
                server.call(lambda js: js.delete_stream("earlier"))
                server.call(lambda js: js.add_stream(name="earlier", subjects=[earlier]))

    def add_stream(name: str, subject: str) -> None:
        if kind == "nats":
            server.call(lambda js: js.add_stream(name=name, subjects=[subject]))

    server = start("redis", OneShard) if kind == "redis" else start("nats")
    q, lost = open_queue(segment_size=1 << 16), list[bool]()
    add_stream("earlier", earlier := f"mpq.spool.{(original := q.uuid)}")
    for _ in range(40):
        q.put(bytes(20_000))
    forward_once(server.url)
    options: Any = {"name": "new", "acked": "skip" if change == "rename" else "resend"}
    if change == "restore":
        mpqueue.backup(q.path, tmp_path / "copy")
        q, options = mpqueue.Queue(tmp_path / "copy"), {"trust_backup": True}
    add_stream("current", f"mpq.{options.get('name', 'spool')}.{q.uuid}")
    monkeypatch.setattr("mpqueue.forward.forwarder._BUSY_CHECK_S", 0)
    monkeypatch.setattr("mpqueue.forward.forwarder._BUSY_CHECK_SHARE", float("inf"))
    with q:
        Forwarder(q, open_sink(server.url), **options).run(once=True)
        q.put_many([b"1", b"2", b"3"])
        running = Forwarder(q, open_sink(server.url), batch=1)
        if change != "rename":
            running.run(once=True, heartbeat=lose_once)
            assert running.lost
        else:
            with pytest.raises(SinkRefused):
                running.run(once=True, heartbeat=lose_once)
            assert len(q) == 2
