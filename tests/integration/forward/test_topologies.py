"""A URL that does not match the broker's topology causes an error that names the remedy.

Every refusal must leave the item in the queue, and no message may contain a password.
"""

import contextlib
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

import mpqueue
from brokers import Nats
from clusters import (
    PASSWORD,
    SENTINEL_PASSWORD,
    Cluster,
    NatsCluster,
    PostgresPair,
    RedisCluster,
    RedisNode,
    hosts,
    poll,
)
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue.forward import Forwarder, Record, SinkUnavailable, Source, open_sink

__all__ = ["forward_once"]  # a fixture

Refused = Callable[..., str]
CLOSED = "127.0.0.1:1"
RETRY = ("--retry-timeout", "10m", "--timeout", "2s")


class RedisRoles(Cluster):
    """One Redis server for each role."""

    def _start(self) -> None:
        def start(settings: str, sentinel: bool = False) -> RedisNode:
            return self._own(RedisNode(self._port(), settings, sentinel))

        self.primary = start("")
        self.replica = start("replicaof 127.0.0.1 1")
        self.node = start(f"cluster-enabled yes; cluster-port {self._port()}")
        self.sentinel = start(
            f"sentinel monitor main 127.0.0.1 {self.primary.port} 1; "
            f"sentinel auth-pass main {PASSWORD}; sentinel monitor dead 127.0.0.1 1 2; "
            "sentinel down-after-milliseconds dead 1",
            sentinel=True,
        )

    def expand(self, template: str) -> str:
        """Replace the names of roles with addresses, and PASS and SPASS with passwords."""
        for role in ("primary", "replica", "node", "sentinel"):
            template = template.replace(role.upper(), hosts([getattr(self, role)]))
        return template.replace("SPASS", SENTINEL_PASSWORD).replace("PASS", PASSWORD)


@pytest.fixture(scope="module")
def redis() -> Iterator[RedisRoles]:
    yield from run_server("redis", RedisRoles)


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    queue = open_queue()
    queue.put(b"item")
    return queue


@pytest.fixture
def refused(q: mpqueue.Queue, forward_once: ForwardOnce) -> Refused:
    """Provide a function that expects the forwarder to fail, and returns its message."""

    def run(url: str, code: int, *arguments: str) -> str:
        text = forward_once(url, "--create", *arguments, code=code)
        assert len(q) == 1
        assert "secret" not in text
        return text

    return run


@pytest.mark.extended
@pytest.mark.parametrize(
    ("url", "code", "why"),
    [
        ("redis://:PASS@NODE", 7, "use redis+cluster://"),
        ("redis://:PASS@NODE/1", 7, "use redis+cluster://"),
        ("redis://:SPASS@SENTINEL", 7, "use redis+sentinel://"),
        ("redis://:SPASS@SENTINEL/1", 7, "use redis+sentinel://"),
        ("redis://:PASS@REPLICA", 74, "a replica of 127.0.0.1:1; forward to the primary"),
        ("redis://:PASS@PRIMARY,REPLICA", 2, "a list of hosts requires redis+sentinel://"),
        ("redis+cluster://:PASS@PRIMARY", 7, "not a Redis Cluster node"),
        ("redis+cluster://:SPASS@SENTINEL", 7, "not a Redis Cluster node"),
        ("redis+cluster://:PASS@NODE", 74, "a slot has no primary"),
        ("redis+cluster://:PASS@NODE/1", 2, "only database 0"),
        ("redis+cluster://NODE", 7, "requires a password"),
        ("redis+cluster://:secret@NODE", 7, "check the user name and password"),
        (f"redis+cluster://:secret@NODE,{CLOSED}", 7, "check the user name and password"),
        (f"redis+cluster://:secret@{CLOSED},NODE", 7, "check the user name and password"),
        (f"redis+cluster://:PASS@{CLOSED},[::1]:1", 74, "no cluster node reported"),
        ("redis+sentinel://:PASS@SENTINEL", 2, "add the master name"),
        ("redis+sentinel://:PASS@SENTINEL/main/x", 2, "must be a number"),
        ("redis+sentinel://:PASS@SENTINEL/main", 7, "sentinel_password"),
        ("redis+sentinel://:PASS@PRIMARY/main", 7, "whose default port is 26379"),
        ("rediss://:PASS@PRIMARY?ssl_ca_certs=/secret", 74, "ssl_ca_certs"),
        (f"redis+sentinel://SENTINEL,{CLOSED}/main?sentinel_password=secret", 7, "denied access"),
        ("redis+sentinel://:secret@SENTINEL/main?sentinel_password=SPASS", 7, "check the user"),
        ("redis+sentinel://:PASS@SENTINEL/mian?sentinel_password=SPASS", 7, "monitor: dead, main"),
        ("redis+sentinel://:PASS@PRIMARY/main?sentinel_password=PASS", 7, "is not a sentinel"),
        (f"redis+sentinel://:PASS@{CLOSED}/main", 74, "no sentinel can be reached"),
        ("rediss+sentinel://:PASS@h,/main", 2, "extra comma"),
        ("redis+cluster://:PASS@h1,redis://:PASS@h2", 2, "list several hosts in one URL"),
        ("postgresql://h1/db?sslmode=x,postgresql://me:PASS@h2", 2, "list several hosts"),
        ("postgresql://me:PASS@h1,h2/db?target_session_attrs=any", 2, "can select a standby"),
        ("nats://PASS@h1,me:PASS@h2", 2, "list several hosts in one URL"),
        ("nats://h1,nats://me:PASS", 2, "a port in the URL is invalid"),
        (f"nats://me:PASS@{CLOSED},nats://PASS@{CLOSED}", 74, "no NATS server can be reached"),
    ],
)
def test_wrong_url_is_explained(
    redis: RedisRoles, refused: Refused, url: str, code: int, why: str
) -> None:
    assert why in refused(redis.expand(url), code)


def test_sentinel_without_a_live_primary_is_unavailable(
    redis: RedisRoles, refused: Refused
) -> None:
    with redis.sentinel.client() as client:
        poll(lambda: client.sentinel_masters()["dead"]["is_sdown"])
    url = redis.expand("redis+sentinel://:PASS@SENTINEL/dead?sentinel_password=SPASS")
    assert "have not yet promoted a replica" in refused(url, 74)


def test_primary_found_by_a_sentinel_is_checked_and_used(
    redis: RedisRoles, q: mpqueue.Queue, refused: Refused, forward_once: ForwardOnce
) -> None:
    url = redis.expand(f"redis+sentinel://:PASS@{CLOSED},SENTINEL/main/3?sentinel_password=SPASS")
    redis.primary.run("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    assert "noeviction" in refused(url, 7)
    redis.primary.run("CONFIG", "SET", "maxmemory-policy", "noeviction")
    assert "1 sent" in forward_once(url)
    assert redis.primary.run("INFO")["db3"]["keys"] == 2  # The stream and its last written ID.


def test_redis_server_does_not_need_resp3(q: mpqueue.Queue, forward_once: ForwardOnce) -> None:
    class WithoutHello(Cluster):
        def _start(self) -> None:  # Redis 5 lacks this command, which selects the protocol.
            self.url = self._own(RedisNode(self._port(), "rename-command HELLO ''")).url

    for server in run_server("redis", WithoutHello):
        assert "1 sent" in forward_once(server.url)
        q.put(b"item")
        assert "1 sent" in forward_once(f"{server.url}?protocol=3")


def test_redis_client_does_not_reconnect_without_the_checks(redis: RedisRoles) -> None:
    with contextlib.closing(open_sink(redis.primary.url)) as sink:
        sink.open(Source("0" * 32, "spool", "host", None))
        redis.primary.run("CLIENT KILL TYPE normal")
        with pytest.raises(SinkUnavailable):
            sink.write([Record((1, 1), b"item", {}, 1e9)])


@pytest.mark.extended
@given(
    st.sampled_from(["redis+sentinel", "redis+cluster", "nats", "postgresql"]),
    st.lists(st.sampled_from([*"@,:/?#[]%=&. 1", "nats://", "secret"]), max_size=6).map("".join),
    st.sampled_from(["me:{}@h1:1,h2:2", ":{}@[::1]:1,h2/0", "me:{0}@h1,me:{0}@h2"]),
)
def test_no_password_appears_in_the_name_or_the_error(scheme: str, word: str, rest: str) -> None:
    try:
        text = open_sink(f"{scheme}://{rest.format(word)}").name
    except ValueError as error:
        text = str(error)
    assert "secret" not in text


def test_nats_server_without_jetstream_is_explained(refused: Refused) -> None:
    class Plain(Nats):
        arguments = ("-js=false",)

        def call(self, function: Any, timeout: float = 5) -> Any:
            return True  # The server is ready as soon as its port is open.

    for server in run_server("nats", Plain):
        assert "nats-server -js" in refused(server.url, 74)
        assert "check the URL's port" in refused(server.url.replace("nats:", "redis:"), 7)


def test_a_nats_url_with_the_port_of_a_silent_service_is_explained(
    q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    pytest.importorskip("nats")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"nats://127.0.0.1:{silent.getsockname()[1]}"
        assert "is a NATS client port" in forward_once(url, "--timeout", "50ms", code=74)


def test_stream_is_created_on_a_single_nats_leaf_node(
    q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    class Leaf(Nats):
        settings = f"leafnodes {{remotes: [{{url: 'nats://{CLOSED}'}}]}}"

    for server in run_server("nats", Leaf):
        assert "replica" not in forward_once(server.url, "--create")
        assert bodies(server, q) == [b"item"]


def test_forbidden_nats_subject_is_explained(refused: Refused) -> None:
    class Guarded(Nats):
        credentials = f"me:{PASSWORD}"
        settings = (
            f"authorization {{users: [{{user: me, password: '{PASSWORD}', "
            "permissions: {publish: {deny: 'mpq.>'}}}]}"
        )

    for server in run_server("nats", Guarded):
        url = server.url.replace("//", f"//{server.credentials}@{CLOSED},")
        assert "permit the user to publish" in refused(url, 7)
        assert "check the user and password" in refused(url.replace(PASSWORD, "secret"), 7)


@pytest.mark.exhaustive
def test_postgres_hosts_are_searched_for_the_primary(
    q: mpqueue.Queue, refused: Refused, forward_once: ForwardOnce
) -> None:
    for pair in run_server("postgres", PostgresPair):
        standby, primary = pair.nodes
        url = f"postgresql://tester:{PASSWORD}@{{}}/postgres".format
        for listed in (hosts([standby]), f"{hosts([standby])},{CLOSED}"):
            assert "promote a standby, or add the primary" in refused(url(listed), 74)
        wrong = url(f"{hosts([primary])},{CLOSED}").replace(PASSWORD, "secret")
        assert "authentication failed" in refused(wrong, 7)
        assert "1 sent" in forward_once(url(f"{CLOSED},{hosts(pair.nodes)}"), "--create")


@pytest.mark.exhaustive
def test_redis_stream_is_followed_to_another_shard(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    key = f"mpq:spool:{q.uuid}"
    for cluster in run_server("redis", partial(RedisCluster, failover=False)):
        cluster.leader()
        slot = cluster.slot(q.uuid)
        source = cluster.nodes[sum(slot >= 16384 * n // 3 for n in (1, 2))]
        target = next(node for node in cluster.nodes if node is not source)
        url = f"redis+cluster://:{PASSWORD}@{hosts([target])}"
        q.put(b"1")
        forward_once(url)
        q.put(b"2")
        source.run("XADD", omitted := f"mpq-omitted:{{{key}}}", "*", "omitted", "[0, []]")
        target.run("CLUSTER SETSLOT", slot, "IMPORTING", source.run("CLUSTER MYID"))
        source.run("CLUSTER SETSLOT", slot, "MIGRATING", target.run("CLUSTER MYID"))
        for each in (omitted, key):  # A key that has moved must not be treated as absent.
            source.run("MIGRATE", "127.0.0.1", target.port, each, 0, 60_000, "AUTH", PASSWORD)
            assert "migrating the stream's slot" in forward_once(url, code=74)
        # A replica that replaces the source does not know about the migration.
        source.run("CLUSTER SETSLOT", slot, "STABLE")
        assert f"left the stream on 127.0.0.1:{target.port}" in forward_once(url, code=74)
        for node in (target, source):
            node.run("CLUSTER SETSLOT", slot, "NODE", target.run("CLUSTER MYID"))
        target.run("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        assert "noeviction" in forward_once(url, code=7)
        target.run("CONFIG", "SET", "maxmemory-policy", "noeviction")
        assert "1 sent, 0 skipped, 0 resent" in forward_once(url)
        assert bodies(target, q) == [b"1", b"2"]
        target.run("DEL", key)
        assert "0 sent, 0 skipped, 2 resent" in forward_once(url)


@pytest.mark.exhaustive
def test_atomic_slot_migration_is_not_mistaken_for_a_replica(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    for cluster in run_server("redis", partial(RedisCluster, failover=False)):
        commands = b"".join(cluster.nodes[0].run("CLUSTER", "HELP"))
        if b"MIGRATION" not in commands:
            pytest.skip("atomic slot migration requires Redis 8.4 or Valkey 9")
        cluster.leader()
        q.put(b"x")
        forward_once(cluster.url)
        slot = cluster.slot(q.uuid)
        _, other, owner = sorted(cluster.nodes, key=lambda node: node.run("DBSIZE"))
        for source, target in (owner, other), (other, owner):
            if b"MIGRATESLOTS" in commands:
                node = target.run("CLUSTER MYID")
                source.run("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", node)
            else:
                target.run("CLUSTER", "MIGRATION", "IMPORT", slot, slot)
            poll(lambda source=source: not source.run("KEYS", "*"))
            q.put(b"x")
            assert "did not confirm" not in forward_once(cluster.url, *RETRY)
        assert bodies(owner, q) == [b"x"] * 3


@pytest.mark.exhaustive
def test_nats_cluster_gets_three_replicas_and_any_live_server_is_used(
    q: mpqueue.Queue, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("clusters.NatsNode.options", ", no_advertise: true")
    for cluster in run_server("nats", NatsCluster):
        first, second, _ = cluster.nodes
        forward_once(cluster.url, "--create", *RETRY, *cluster.flags)
        assert cluster.ask(first, lambda js: js.stream_info("mpq")).config.num_replicas == 3
        cluster.ask(first, lambda js: js.delete_stream("mpq"))
        cluster.ask(first, lambda js: js.add_stream(name="single", subjects=["mpq.>"]))
        login = f"nats://me:{PASSWORD}@"
        url = f"{login}{CLOSED},{login}{hosts([second])}"
        options = "--name", "other", "--acked=skip", *RETRY
        assert "has one replica in a cluster" in forward_once(url, *options, code=7)
        assert "--replicas 3" in forward_once(url, *options, "--allow-weak")


@pytest.mark.exhaustive
def test_a_gap_under_a_new_nats_leader_requires_a_choice(
    q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    async def step_down(js: Any) -> Any:
        return await js._api_request("$JS.API.STREAM.LEADER.STEPDOWN.mpq")

    def knows_every_replica(sink: Any) -> bool:
        sink.open(Source(q.uuid, "spool", "host", None))
        sink._run(sink._running.await_all())
        return len(sink._running.ids) == 3

    async def has_gap(js: Any) -> Any:
        with contextlib.suppress(Exception):  # An earlier attempt may have deleted the message.
            await js.delete_msg("mpq", 2)
        return (await js.stream_info("mpq")).state.num_deleted

    for cluster in run_server("nats", NatsCluster):
        q.put_many([b"2", b"3"])
        forward_once(cluster.url, "--create", *RETRY, *cluster.flags)
        old = cluster.leader()
        if cluster.flags:
            assert "NATS 2.9" in forward_once(cluster.url, *RETRY, code=7)
        with contextlib.closing(open_sink(cluster.url, allow_weak=True)) as sink:
            assert poll(partial(knows_every_replica, sink), SinkUnavailable)
        cluster.ask(old, has_gap)
        while cluster.leader() is old:
            cluster.ask(old, step_down)
        assert "--acked resend" in forward_once(cluster.url, *RETRY, *cluster.flags, code=7)
        assert " 0 lost" in forward_once(cluster.url, "--acked", "resend", *RETRY, *cluster.flags)
        assert cluster.ask(old, lambda js: js.get_msg("mpq", 4)).data == b"2"


@pytest.mark.parametrize(
    ("scheme", "reply", "remedy"),
    [
        ("redis", b"", "a Redis port"),
        ("rediss", None, "redis for any other"),
        ("postgresql", b"I", "a PostgreSQL port"),
        pytest.param("postgresql", None, "a PostgreSQL port", marks=pytest.mark.exhaustive),
    ],
)
def test_a_port_with_another_protocol_is_reported(
    q: mpqueue.Queue, forward_once: ForwardOnce, scheme: str, reply: bytes | None, remedy: str
) -> None:
    """The server sends `reply` and then ends its output. With None, it never answers."""

    def answer() -> None:
        with contextlib.suppress(OSError):
            while reply is not None:
                with listener.accept()[0] as peer:
                    peer.sendall(reply)
                    peer.shutdown(socket.SHUT_WR)
                    while peer.recv(4096):
                        pass

    pytest.importorskip("psycopg" if scheme == "postgresql" else "redis")
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        pool.submit(answer)
        url = f"{scheme}://127.0.0.1:{listener.getsockname()[1]}"
        try:
            text = forward_once(url, "--timeout", "100ms" if reply is None else "60s", code=74)
        finally:
            listener.shutdown(socket.SHUT_RDWR)
    assert remedy in text


@pytest.mark.extended
def test_an_outage_of_another_shard_does_not_stop_forwarding(
    q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    for cluster in run_server("redis", partial(RedisCluster, failover=False)):
        first = cluster.leader()
        slots = {name: first.run("CLUSTER KEYSLOT", f"mpq:{name}:{q.uuid}") for name in range(99)}
        for node in cluster.nodes:
            node.run("CONFIG", "SET", "cluster-require-full-coverage", "no")
        first.kill()
        assert "1 sent" in forward_once(cluster.url, "--name", max(slots, key=slots.get))


def test_redis_user_needs_only_the_documented_commands(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q, commands = open_queue(), "+info +script|load +evalsha +exists +xinfo|stream +xadd"
    for redis in run_server("redis"):
        with redis.client() as client:
            client.execute_command(f"ACL SETUSER minimal on >word ~mpq:* ~mpq-omitted:* {commands}")
        for _ in range(2):
            q.put(b"item")
            assert "1 sent" in forward_once(redis.url.replace("//", "//minimal:word@"))


class DeposedPrimary(Cluster):
    """A sentinel and two primaries. The first keeps running after the sentinel names the second."""

    def _start(self) -> None:
        self.old, self.new = (self._own(RedisNode(self._port(), "")) for _ in range(2))
        self.sentinel = self._own(RedisNode(self._port(), "", True))
        self.url = (
            f"redis+sentinel://:{PASSWORD}@{hosts([self.sentinel])}/main"
            f"?sentinel_password={SENTINEL_PASSWORD}"
        )
        self.monitor(self.old)

    def monitor(self, node: RedisNode) -> None:
        self.sentinel.run("SENTINEL", "MONITOR", "main", "127.0.0.1", node.port, 1)
        self.sentinel.run("SENTINEL", "SET", "main", "auth-pass", PASSWORD)


@pytest.fixture
def deposed() -> Iterator[DeposedPrimary]:
    yield from run_server("redis", DeposedPrimary)


def test_the_forwarder_leaves_a_primary_that_the_sentinels_have_replaced(
    deposed: DeposedPrimary, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_over() -> None:
        if running.sent == 1 and not done:
            deposed.sentinel.run("SENTINEL", "REMOVE", "main")
            deposed.monitor(deposed.new)
            done.append(True)

    monkeypatch.setattr("mpqueue.forward.forwarder._BUSY_CHECK_S", 0)
    monkeypatch.setattr("mpqueue.forward.forwarder._BUSY_CHECK_SHARE", float("inf"))
    q, done = open_queue(), list[bool]()
    q.put_many([b"1", b"2", b"3"])
    running = Forwarder(q, open_sink(deposed.url), batch=1, on_warning=lambda text: None)
    running.run(once=True, heartbeat=fail_over)
    key = f"mpq:spool:{q.uuid}"
    assert [node.run("XLEN", key) for node in (deposed.old, deposed.new)] == [1, 3]


@pytest.mark.extended
def test_a_failover_during_a_check_is_detected_before_the_next_write(
    deposed: DeposedPrimary, q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def answer_after_a_failover(client: Any, key: str) -> Any:
        patch.undo()
        deposed.sentinel.run("SENTINEL", "REMOVE", "main")
        deposed.monitor(deposed.new)
        return client.xinfo_stream(key)

    with monkeypatch.context() as patch:
        patch.setattr("redis.Redis.xinfo_stream", answer_after_a_failover)
        sink = open_sink(deposed.url)
        Forwarder(q, sink, retry_timeout=600, on_warning=lambda text: None).run(once=True)
    key = f"mpq:spool:{q.uuid}"
    assert [node.run("XLEN", key) for node in (deposed.old, deposed.new)] == [0, 1]


def test_a_sentinel_that_missed_a_failover_is_overruled(
    deposed: DeposedPrimary, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    newer = deposed._own(
        RedisNode(
            deposed._port(),
            f"sentinel monitor main 127.0.0.1 {deposed.new.port} 1; "
            f"sentinel auth-pass main {PASSWORD}; sentinel config-epoch main 1; "
            f"sentinel known-replica main 127.0.0.1 {deposed.old.port}",
            sentinel=True,
        )
    )
    forward_once(deposed.url.replace("/main", f",{hosts([newer])}/main"))
    key = f"mpq:spool:{q.uuid}"
    assert [node.run("XLEN", key) for node in (deposed.old, deposed.new)] == [0, 1]


@pytest.mark.extended
def test_one_isolated_cluster_node_does_not_choose_the_primary() -> None:
    from mpqueue.forward.redis import primary

    def ask(nodes: Any, **_: object) -> Any:
        view = mock.MagicMock()
        host = "isolated" if nodes[0].host == "isolated" else "promoted"
        view.nodes_cache = {"": mock.Mock(host="other", port=6379)}
        nodes[0].redis_connection = mock.Mock(execute_command=lambda *_: b"")
        view.get_node_from_slot.return_value = mock.Mock(host=host, port=6379)
        return view

    with (
        mock.patch.object(primary, "NodesManager", ask),
        mock.patch("random.shuffle", list.sort),
        mock.patch("mpqueue.forward.background._ANSWER_WAIT_S", 600),
    ):
        cluster = primary.Primary("redis+cluster://isolated,other,promoted", 600)
        assert cluster._ask_cluster("key") == ("promoted", 6379)
