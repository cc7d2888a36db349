"""One of the servers in a URL is unreachable or rejects the login, and the others work."""

import re
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Any, NamedTuple

import pytest

import test_echoed_secrets as echoes
from clusters import (
    PASSWORD,
    SENTINEL_PASSWORD,
    Cluster,
    NatsCluster,
    PostgresPair,
    RedisCluster,
    RedisNode,
    hosts,
    nats_version,
    poll,
)
from conftest import OpenQueue
from forward_rig import Forward, forward, run_server, wait_for_exit
from mpqueue.cli import main
from mpqueue.forward import SinkError, SinkRefused, SinkUnavailable, Source, open_sink

pytestmark = pytest.mark.extended

__all__ = ["forward"]  # a fixture

CLOSED = "127.0.0.1:1"
SOURCE = Source("0" * 32, "spool", "host", None)
Check = Callable[..., str]


class TwoSentinels(Cluster):
    """A primary and two sentinels."""

    def _start(self) -> None:
        port = self._own(RedisNode(self._port(), "")).port
        settings = f"sentinel monitor main 127.0.0.1 {port} 2; sentinel auth-pass main {PASSWORD}"
        self.nodes = [self._own(RedisNode(self._port(), settings, True)) for _ in range(2)]
        self.url = (
            f"redis+sentinel://:{PASSWORD}@{hosts(self.nodes)}/main"
            f"?sentinel_password={SENTINEL_PASSWORD}"
        )


def reject_redis(node: Any) -> None:
    node.run("ACL", "SETUSER", "default", "resetpass", ">another")


def reject_postgres(node: Any) -> None:
    def rejects() -> bool:
        with suppress(psycopg.OperationalError):
            psycopg.connect(f"postgresql://tester:{PASSWORD}@{hosts([node])}/postgres").close()
            return False
        return True

    import psycopg

    (node.server.data / "pg_hba.conf").write_text("local all all trust\n")
    with node.client() as client:
        client.execute("SELECT pg_reload_conf()")
    poll(rejects)


def reject_nats(node: Any) -> None:
    settings = node.directory / "settings"
    settings.write_text(settings.read_text().replace(PASSWORD, "another"))
    node.process.send_signal(signal.SIGHUP)
    poll(lambda: "Reloaded server configuration" in node.log.read_text())


class Kind(NamedTuple):
    broker: str
    start: Callable[[], Any]
    reject: Callable[[Any], None]
    cause: str  # A part of the error for a rejected login.


KINDS = {
    "nats": Kind("nats", NatsCluster, reject_nats, "Authorization Violation"),
    "postgres": Kind("postgres", PostgresPair, reject_postgres, "no pg_hba.conf entry"),
    "redis-cluster": Kind(
        "redis", partial(RedisCluster, failover=False), reject_redis, "user name and password"
    ),
    "redis-sentinel": Kind("redis", TwoSentinels, reject_redis, "sentinel_password"),
}


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> Kind:
    return KINDS[request.param]


@pytest.fixture
def cluster(kind: Kind, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Provide a deployment whose first node is not needed for writing to SOURCE's stream."""
    monkeypatch.setattr("mpqueue.forward.background._ANSWER_WAIT_S", 600)
    for running in run_server(kind.broker, kind.start):
        if isinstance(running, RedisCluster):
            running.leader()
            if running.serves(SOURCE.uuid):
                running.nodes.reverse()
        if kind.broker == "nats":
            monkeypatch.setattr("mpqueue.forward.nats.topology._PROMPT_S", 600)
        with closing(sink_for(running.url)) as sink:
            poll(partial(connect, sink), SinkUnavailable)
        yield running


@pytest.fixture
def check(open_queue: OpenQueue, capfd: pytest.CaptureFixture[str]) -> Check:
    """Provide a function that runs `forward --check` until it succeeds, and returns its stderr."""

    def run(url: str, *arguments: str) -> str:
        while True:
            capfd.readouterr()
            code = main(["forward", q.path, url, "--check", *arguments])
            text = capfd.readouterr().err
            assert "secret" not in text
            if code != 74:  # NATS may be electing a leader.
                assert code == 0, text
                return text

    q = open_queue()
    return run


def sink_for(url: str, **options: Any) -> Any:
    weak = url.startswith("nats") and nats_version() < (2, 15)
    return open_sink(url, create=True, allow_weak=weak, **options)


def connect(sink: Any) -> bool:
    sink.open(SOURCE)
    sink.last_offset()
    return True


def about(address: str, lines: Any) -> list[str]:
    return [line for line in lines if "whether " in line and f" {address} " in line]


def test_a_server_that_fails_is_reported_with_the_cause(kind: Kind, cluster: Any) -> None:
    first, warnings = hosts(cluster.nodes[:1]), list[str]()
    kind.reject(cluster.nodes[0])
    url = cluster.url.replace(first, f"{first},{CLOSED}")
    with closing(sink_for(url, on_warning=warnings.append)) as sink:
        for _ in range(2):
            poll(partial(connect, sink), SinkUnavailable)
        (rejecting,), (dead,) = about(first, sink.unverified), about(CLOSED, sink.unverified)
        assert not about(hosts(cluster.nodes[1:2]), sink.unverified)
    assert "rejected the login" in rejecting and kind.cause in rejecting
    assert "Connection refused" in dead or "Connect call failed" in dead
    (warning,) = (each for each in warnings if "rejected the login" in each)
    assert kind.cause in warning
    assert "secret" not in rejecting + dead + warning


def test_a_rejected_login_is_retried_only_if_it_has_worked_and_another_server_is_down(
    kind: Kind, cluster: Any
) -> None:
    first, *others = cluster.nodes
    with closing(sink_for(cluster.url)) as sink, closing(sink_for(cluster.url)) as new:
        poll(partial(connect, sink), SinkUnavailable)
        kind.reject(first)
        for node in others:
            node.kill()
        with pytest.raises(SinkUnavailable, match=kind.cause) as raised:
            sink.open(SOURCE)
        assert all(hosts([node]) in str(raised.value) for node in cluster.nodes)
        with pytest.raises(SinkRefused, match=kind.cause):
            new.open(SOURCE)
        for node in others:
            node.start()
        poll(partial(connect, sink), SinkUnavailable)
        for node in others:
            kind.reject(node)
        with pytest.raises(SinkRefused, match=kind.cause):
            sink.open(SOURCE)


@pytest.mark.parametrize("kind", [KINDS["postgres"]], ids=["postgres"])
def test_the_forwarder_outlasts_a_restart_of_the_primary_if_the_standby_rejects_it(
    cluster: Any, open_queue: OpenQueue, forward: Forward
) -> None:
    def await_message(words: str) -> None:
        assert process.stderr is not None
        assert any(re.search(words, line) for line in process.stderr)

    q, (standby, primary) = open_queue(), cluster.nodes
    reject_postgres(standby)
    q.put(b"1")
    process = forward(cluster.url)
    poll(lambda: not len(q))
    primary.kill()
    q.put(b"2")
    await_message("others are unavailable")
    primary.start()
    await_message("available again|writing resumed")
    process.terminate()
    wait_for_exit(process)
    assert [record.body for record in primary.stored(q.uuid)] == [b"1", b"2"]


@pytest.mark.parametrize("kind", [KINDS["postgres"]], ids=["postgres"])
def test_a_working_standby_does_not_excuse_a_primary_that_rejects_the_login(cluster: Any) -> None:
    with closing(sink_for(cluster.url)) as sink:
        connect(sink)
        reject_postgres(cluster.nodes[1])
        with pytest.raises(SinkRefused, match="no pg_hba"):
            sink.open(SOURCE)


@pytest.mark.parametrize("kind", [KINDS["nats"]], ids=["nats"])
def test_a_nats_server_that_revokes_the_login_is_left_for_another(cluster: Any) -> None:
    with closing(sink_for(cluster.url)) as sink:
        poll(partial(connect, sink), SinkUnavailable)
        reject_nats(next(n for n in cluster.nodes if n.port == sink._client.connected_url.port))
        with pytest.raises(SinkUnavailable):
            poll(lambda: sink.last_offset() and False)
        poll(partial(connect, sink), SinkUnavailable)


def test_an_unreachable_nats_server_counts_only_if_it_is_listed() -> None:
    """The address that a server advertises may never be reachable from the forwarder's network."""

    def reject(client: socket.socket) -> None:
        client.sendall(b'INFO {"connect_urls": ["%b"]}\r\n' % CLOSED.encode())
        with client.makefile("rb") as file:
            file.readline(), file.readline()
        client.sendall(b"-ERR 'Authorization Violation'\r\n")

    for server in run_server("nats"):
        with echoes.serving(reject) as address, closing(sink_for(server.url)) as sink:
            connect(sink)
            sink._topology._urls = [f"nats://{address}"]
            with pytest.raises(SinkRefused, match="Authorization Violation"):
                sink.open(SOURCE)


@pytest.mark.parametrize("kind", [KINDS["postgres"], KINDS["redis-sentinel"]], ids=["pg", "redis"])
def test_the_check_does_not_vouch_for_replicas(cluster: Any, check: Check) -> None:
    assert "unknown: whether the replicas have safe settings" in check(cluster.url)


def test_the_check_names_an_unreachable_nats_server(check: Check) -> None:
    for server in run_server("nats"):
        text = check(f"{server.url},{CLOSED}", "--create")
        assert f"unknown: whether {CLOSED} belongs to the same cluster" in text


@pytest.mark.parametrize("kind", [KINDS["redis-sentinel"]], ids=["redis-sentinel"])
def test_a_sentinel_that_lacks_the_master_does_not_stop_a_running_forwarder(cluster: Any) -> None:
    with closing(sink_for(cluster.url)) as sink:
        connect(sink)
        cluster.nodes[0].run("SENTINEL", "REMOVE", "main")
        cluster.nodes[1].kill()
        with pytest.raises(SinkUnavailable, match="master named 'main'"):
            sink.open(SOURCE)


@pytest.mark.parametrize(
    ("kind", "echo"),
    [(KINDS["postgres"], echoes.postgres), (KINDS["redis-sentinel"], echoes.redis)],
    ids=["postgres", "redis-sentinel"],
)
def test_the_report_hides_a_password_that_a_server_repeats(
    cluster: Any, echo: echoes.Echo, check: Check, monkeypatch: pytest.MonkeyPatch
) -> None:
    with echoes.serving(echo) as address:
        url = cluster.url.replace("@", f"@{address},")
        assert "rejected " in check(url)
        if cluster.kind == "postgres":
            monkeypatch.setenv("PGPASSWORD", PASSWORD)
            url = url.replace(f":{PASSWORD}", "")
            assert "rejected ..." in check(url)
            for node in cluster.nodes:
                node.kill()
            with closing(open_sink(url)) as sink, pytest.raises(SinkError) as raised:
                sink.open(SOURCE)
            assert "rejected ..." in str(raised.value)


@pytest.mark.parametrize("kind", [KINDS["redis-sentinel"]], ids=["redis-sentinel"])
def test_the_report_hides_an_address_that_could_be_part_of_a_password(
    cluster: Any, check: Check
) -> None:
    reject_redis(cluster.nodes[0])
    text = check(f"{cluster.url}&client_name=a@b")
    assert "rejected the login" in text
    assert "127.0.0.1" not in text
