"""The forwarder does not silently leave items on a server that a failover can discard."""

import asyncio
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import databases
from brokers import spawn_server
from clusters import PASSWORD, PostgresPair, RedisSentinel, hosts, poll
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue.forward import Source, forwarder
from mpqueue.forward.nats.receipt import Receipt, hash_servers
from mpqueue.forward.sink import SinkChanged, SinkOptions
from test_final_checks import RedisPair, after_the_first_batch
from test_missing_partitions import payloads
from test_tables import add, partition

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once"]  # a fixture

WARNING = "may not survive a failover"


@pytest.fixture
def postgres() -> Iterator[Any]:
    yield from run_server("postgres", PostgresPair)


@pytest.fixture
def redis() -> Iterator[Any]:
    yield from run_server("redis", RedisPair)


def replica_wait(seconds: float) -> Any:
    return mock.patch.object(forwarder, "_REPLICA_WAIT_S", seconds, create=True)


def test_a_run_waits_for_a_redis_replica_or_warns(
    redis: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put(b"1")
    with replica_wait(3600):
        assert WARNING not in forward_once(redis.old.url)
    assert bodies(redis.new, q) == [b"1"]
    redis.new.pause()
    q.put(b"2")
    with replica_wait(0), after_the_first_batch(int, terminate=True):
        assert WARNING in forward_once(redis.old.url, code=143)
    redis.old.run("CLIENT KILL TYPE replica")
    q.put(b"3")
    assert "1 replica did not confirm" in forward_once(redis.old.url)


def test_a_run_waits_for_a_standby_or_warns(
    postgres: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q, leader = open_queue(), postgres.leader()
    q.put(b"1")
    with replica_wait(3600):
        assert WARNING not in forward_once(postgres.url, "--create")
        with_a_stopped_standby = postgres.url.replace("@", "@127.0.0.1:1,")
        assert "the primary replicates to 1" in forward_once(with_a_stopped_standby)
    q.put(b"2")
    with replica_wait(0), postgres.lagging(leader):
        assert "1 standby did not confirm" in forward_once(postgres.url)
        assert WARNING in forward_once(postgres.url)
        leader.kill()


def test_a_second_primary_is_found_whatever_happens_to_the_standby_session(postgres: Any) -> None:
    from mpqueue.forward.postgres import hosts as module

    def check() -> Any:
        listed.check_only_primary(own)
        assert listed.unverified == [module.REPLICA_SETTINGS]
        return listed._kept[0][0]

    standby, leader = postgres.nodes
    with module.connect(postgres.url, 600, target_session_attrs="primary") as session:
        own = module.identify(session)
    with (
        mock.patch.object(module, "time", monotonic=lambda: now),
        mock.patch("mpqueue.forward.background._ANSWER_WAIT_S", 600),
        closing(module.Hosts(postgres.url, 600)) as listed,
    ):
        now = 0.0
        first = check()
        now = module._KEEP_SESSION_S / 2
        assert check() is first
        now = module._KEEP_SESSION_S
        second = check()
        assert (first.closed, second.closed) == (True, False)
        standby.kill()
        standby.start()
        third = check()
        assert (second.closed, third.closed) == (True, False)
        postgres.fail_over(leader)
        with pytest.raises(SinkChanged, match="accept writes"):
            check()
        assert third.closed

        # Servers that share a TLS certificate can have one name and port, and differ in hostaddr.
        url = f"postgresql://tester:{PASSWORD}@/postgres?host=db,db&port={standby.port}"
        namesakes = module.Hosts(f"{url}&hostaddr=127.0.0.1,127.0.0.2", 600)
        own = own._replace(address=f"db:{standby.port}", hostaddr="127.0.0.2")
        with pytest.raises(SinkChanged, match="accept writes"):
            namesakes.check_only_primary(own)


def test_a_canceled_wait_for_a_synchronous_standby_is_not_a_confirmation(
    postgres: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    def stall_and_cancel() -> None:
        stack.enter_context(postgres.lagging(leader))
        cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        thread.submit(poll, lambda: postgres._value(leader, cancel))

    q, leader = open_queue(), postgres.leader()
    with leader.client() as client:
        client.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
        client.execute("ALTER SYSTEM SET client_min_messages = error")
    leader.kill()
    leader.start()
    poll(lambda: postgres._value(leader, "SELECT sync_state = 'sync' FROM pg_stat_replication"))
    q.put_many([b"1", b"2"])
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:
        stack.callback(leader.kill)
        with after_the_first_batch(stall_and_cancel):
            text = forward_once(
                postgres.url, "--create", "--batch=1", "--retry-timeout=0s", code=74
            )
    assert "no synchronous standby" in text
    assert len(q) == 1


@pytest.mark.parametrize("remedy", ["restore", "reset"])
def test_a_promotion_does_not_silently_undo_a_repair(
    postgres: Any, open_queue: OpenQueue, forward_once: ForwardOnce, remedy: str
) -> None:
    open_queue().put(b"1")
    leader = postgres.leader()
    forward_once(postgres.url, "--create")
    with leader.client() as client:
        client.execute("CREATE TABLE dump AS TABLE mpq_message; TRUNCATE mpq_message")
        forward_once(postgres.url, code=7)
        poll(lambda: postgres._value(postgres.nodes[0], "SELECT to_regclass('dump')"))
        with postgres.lagging(leader), replica_wait(0):
            restore = "INSERT INTO mpq_message TABLE dump"
            client.execute(restore if remedy == "restore" else "DELETE FROM mpq_source")
            forward_once(postgres.url, "--acked=skip")
            forward_once(postgres.url)
    leader.kill()
    postgres.fail_over(leader)
    forward_once(postgres.url, code=7)


def test_a_redis_failover_does_not_silently_undo_a_repair(
    redis: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put_many([b"1", b"2"])
    forward_once(redis.old.url)
    with redis.old.client() as client:
        (key,) = client.keys("mpq:*")
        client.xgroup_create(key, "g", "0")
        client.xtrim(key, 1, approximate=False)
        forward_once(redis.old.url, code=7)
        client.xgroup_destroy(key, "g")
        poll(lambda: client.wait(1, 100))
        redis.new.run("REPLICAOF", "NO", "ONE")
        client.rename(key, "damaged")
    assert "2 resent" in forward_once(redis.old.url)
    forward_once(redis.new.url, code=7)
    forward_once(redis.new.url, "--acked=skip")
    forward_once(redis.new.url)


def test_one_of_three_nats_replicas_is_no_proof_that_nothing_was_lost() -> None:
    receipt = Receipt(1, True, False, False, 1, hash_servers("abc"))
    assert [receipt.has_survivor(ids) for ids in ("ab", "abz", "ayz")] == [True, True, False]


@pytest.mark.parametrize(("idle_ns", "ids"), [(10**6, "abc"), (10**10, "ab"), (0, "ab")])
def test_a_nats_replica_that_is_out_of_contact_does_not_count(idle_ns: int, ids: str) -> None:
    api = pytest.importorskip("nats.js.api")
    from mpqueue.forward.nats.servers import Servers

    servers = Servers(mock.AsyncMock(new_inbox=str), 1)
    servers._replies = {name: (name, "2.15.0") for name in "abc"}
    peers = [{"name": "b", "current": True}, {"name": "c", "active": idle_ns, "lag": 3}]
    asyncio.run(servers.refresh(api.ClusterInfo.from_response({"leader": "a", "replicas": peers})))
    assert servers.ids == list(ids)


def test_forwarding_does_not_return_to_a_former_primary(
    postgres: Any, open_queue: OpenQueue, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch
) -> None:
    q, old, new = open_queue(segment_size=1 << 18), postgres.leader(), postgres.nodes[0]
    monkeypatch.setenv("PGHOST", "127.0.0.1,127.0.0.1")
    monkeypatch.setenv("PGPORT", f"{new.port},{old.port}")
    url = f"postgresql://tester:{PASSWORD}@/postgres"
    reclaimed = [b"1" * 20_000] * 100  # These items cannot be resent, and need not be.
    q.put_many(reclaimed, atomic=False)
    with replica_wait(3600):
        forward_once(url, "--create")
    old.kill()
    postgres.fail_over(old)
    q.put(b"2")
    assert "no standby is connected" in forward_once(url)
    with mock.patch.dict("os.environ", PGPORT=str(old.port)):  # The server reads it too.
        old.start()
    q.put(b"3")
    assert f"{hosts([old])} accept writes" in forward_once(url, code=74)
    new.kill()
    assert "earlier timeline" in forward_once(url, code=74)
    text = forward_once(url, "--acked=resend", "--strict")
    assert "1 item was missing" in text and "1 resent, 0 lost" in text
    forward_once(url)
    assert bodies(old, q) == [*reclaimed, b"2", b"3"]


@pytest.mark.parametrize("then", ["return", "stay"])
def test_a_former_primary_is_recognized_after_a_repair(
    postgres: Any, open_queue: OpenQueue, forward_once: ForwardOnce, then: str
) -> None:
    q, old, new, url = open_queue(), postgres.leader(), postgres.nodes[0], postgres.url
    q.put(b"1")
    with replica_wait(3600):
        forward_once(url, "--create")
    old.kill()
    postgres.fail_over(old)
    q.put(b"2")
    forward_once(url)
    with new.client() as client:
        client.execute("VACUUM FULL mpq_message")
    forward_once(url, "--acked=skip")
    new.kill()
    old.start()
    q.put(b"3")
    assert "earlier timeline" in forward_once(url, code=74)
    assert bodies(old, q) == [b"1"]
    if then == "return":
        old.kill()
        new.start()
        forward_once(url)
    else:
        assert " 0 lost" in forward_once(url, "--acked=resend")
        forward_once(url)
    assert bodies(new if then == "return" else old, q) == [b"1", b"2", b"3"]


def test_a_partition_that_a_failover_lost_can_be_created_again(
    postgres: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q, old, new, url = open_queue(), postgres.leader(), postgres.nodes[0], postgres.url
    with old.client() as client:
        client.execute("DROP TABLE IF EXISTS mpq_message")  # It has an extra column.
        forward_once(url, "--create")
        partition(client, "seq", add("a", 0, 2))
    q.put(b"1")
    with replica_wait(3600):
        forward_once(url)
    with replica_wait(0), postgres.lagging(old):
        with old.client() as client:
            client.execute(add("b", 2, 9))
        q.put(b"2")
        forward_once(url)
        old.kill()
    postgres.fail_over(old)
    assert "no partition" in forward_once(url, "--retry-timeout=1ms", code=74)
    with new.client() as client:
        client.execute(add("b", 2, 9))
    forward_once(url, code=7)
    assert " 0 lost" in forward_once(url, "--acked=skip")
    with new.client() as client:
        assert payloads(client) == [b"1", b"2"]


def test_the_receipt_of_another_sink_is_not_read_as_a_timeline(postgres: Any) -> None:
    from mpqueue.forward.postgres.sink import PostgresTables

    source = Source("0" * 32, "spool", "host", None)
    with closing(PostgresTables(postgres.url, SinkOptions(create=True))) as sink:
        sink.open(source)
        sink.last_offset()
        sink.open(source._replace(receipt=(1 << 96) - 1))
        assert sink._table_was_replaced((0, 0))


def test_the_notes_of_other_sinks_survive_a_run_with_postgres(postgres: Any) -> None:
    pytest.importorskip("nats")
    from mpqueue.forward.nats.consumers import amend, load_baselines
    from mpqueue.forward.postgres.sink import PostgresTables

    notes = amend("mpq.spool", "")
    with closing(PostgresTables(postgres.url, SinkOptions(create=True))) as sink:
        sink.open(Source("0" * 32, "spool", "host", None)._replace(notes=notes))
        sink.last_offset()
    assert json.loads(sink._notes).keys() == {"mpq.spool", "postgres"}
    assert load_baselines(sink._notes) == load_baselines(notes) != {}


def test_nothing_is_sent_during_a_planned_sentinel_failover(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put(b"1")
    for group in run_server("redis", RedisSentinel):
        group.tolerate_slow_nodes()
        group.leader()
        for node in group.nodes:  # No replica can be promoted, so the failover stays in progress.
            node.run("ACL SETUSER default -slaveof -replicaof")
        run = group.sentinels[0].run
        run("SENTINEL", "SET", "main", "failover-timeout", 3_600_000)
        poll(lambda run=run: run("SENTINEL", "FAILOVER", "main"), Exception)
        assert "are replacing the primary" in forward_once(group.url, code=74)
    assert len(q) == 1


def test_a_logical_slot_is_not_a_standby(open_queue: OpenQueue, forward_once: ForwardOnce) -> None:
    with contextmanager(run_server)("postgres") as server:
        with server.client() as client:
            client.execute("ALTER SYSTEM SET wal_level = logical")
        server.kill()
        server.start()
        with server.client() as client:
            client.execute("SELECT pg_create_logical_replication_slot('changes', 'pgoutput')")
        open_queue().put(b"1")
        assert WARNING not in forward_once(server.url, "--create")


@pytest.mark.parametrize(
    "options", [["--synchronous"], pytest.param([], marks=pytest.mark.extended)]
)
def test_a_wal_archiver_is_not_a_standby(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, options: list[str]
) -> None:
    with contextmanager(run_server)("postgres") as node, ExitStack() as stack:
        client = stack.enter_context(node.client())
        client.execute("SELECT pg_create_physical_replication_slot('archive')")
        command = [databases.binaries() / "pg_receivewal", "--slot=archive", *options]
        command += ["-d", node.server.conninfo, "-D", tmp_path]
        archiver = stack.enter_context(spawn_server(command, tmp_path / "log"))
        stack.callback(archiver.kill)
        reported = "SELECT FROM pg_stat_replication WHERE write_lsn IS NOT NULL"
        poll(lambda: client.execute(reported).rowcount)
        open_queue().put(b"1")
        assert WARNING not in forward_once(node.url, "--create")
        with_a_stopped_standby = node.url.replace("host=", "host=/nonexistent,")
        assert "no standby is connected" in forward_once(with_a_stopped_standby)


def test_a_disconnected_standby_is_reported_even_if_the_url_omits_it(
    postgres: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    def disconnect() -> None:
        postgres.nodes[0].kill()
        poll(lambda: not postgres._value(leader, "SELECT count(*) FROM pg_stat_replication"))

    q, leader = open_queue(), postgres.leader()
    url = f"postgresql://tester:{PASSWORD}@{hosts([leader])}/postgres"
    with replica_wait(3600):
        postgres._value(leader, "SELECT pg_create_physical_replication_slot('other', true)")
        assert "connected to 1 replication slot" in forward_once(url, "--create")
        postgres._value(leader, "SELECT pg_drop_replication_slot('other')")
        assert WARNING not in forward_once(url)
    q.put(b"1")
    with after_the_first_batch(disconnect, terminate=True):
        assert "no standby is connected" in forward_once(url, code=143)
