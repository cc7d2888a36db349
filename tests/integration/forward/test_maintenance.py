"""Routine operations and common server settings neither lose items nor stop the forwarder."""

import shutil
from contextlib import closing, contextmanager
from pathlib import Path
from unittest import mock

import pytest

import mpqueue
from brokers import Broker, Nats, Postgres, Redis
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, broker, forward_once, run_server
from mpqueue.forward import Forwarder, SinkRefused, SinkUnavailable, open_sink
from test_final_checks import after_the_first_batch

pytestmark = pytest.mark.exhaustive

__all__ = ["broker", "forward_once"]  # fixtures

server = contextmanager(run_server)


@pytest.mark.parametrize("broker", ["redis", "nats"], indirect=True)
def test_a_disk_snapshot_does_not_ack_an_item_that_was_later_rejected(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q, snapshot = open_queue(segment_size=16 << 20), tmp_path / "snapshot"
    q.put_many([b"x"] * 600 + [bytes(broker.too_large), b"x"])
    with after_the_first_batch(lambda: shutil.copytree(q.path, snapshot)):
        forward_once(broker.url, "--create", code=9)
    forward_once(broker.url, path=snapshot, code=9)
    with mpqueue.Queue(snapshot) as restored:
        assert (len(restored), len(restored.dead)) == (0, 1)
    assert bodies(broker, q) == [b"x"] * 601
    mpqueue.destroy(snapshot)


@pytest.mark.parametrize("drained", [False, True])
def test_a_disk_snapshot_does_not_ack_a_row_that_was_later_rejected(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, drained: bool
) -> None:
    q, snapshot = open_queue(), tmp_path / "snapshot"
    with server("postgres") as postgres, postgres.client() as client:
        forward_once(postgres.url, "--create")
        client.execute("ALTER TABLE mpq_message ADD CHECK (payload <> 'bad')")
        q.put_many([b"x"] * 600 + [b"bad", b"x"])
        with after_the_first_batch(lambda: shutil.copytree(q.path, snapshot)):
            forward_once(postgres.url, code=9)
        if drained:
            client.execute("DELETE FROM mpq_message")
        forward_once(postgres.url, path=snapshot, code=9)
        assert bodies(postgres, q) == ([] if drained else [b"x"] * 601)
    with mpqueue.Queue(snapshot) as restored:
        assert (len(restored), len(restored.dead)) == (0, 1)
    mpqueue.destroy(snapshot)


def test_a_disk_snapshot_sends_the_items_that_the_sink_later_lost(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    def take_snapshots() -> None:
        shutil.copytree(q.path, snapshot)
        broker.snapshot()

    # Segments must not be reclaimed while they are being copied.
    q, snapshot = open_queue(segment_size=1 << 16, retain=3600), tmp_path / "snapshot"
    values = [b"%04d" % number * 200 for number in range(1000)]
    q.put_many(values, atomic=False)
    with after_the_first_batch(take_snapshots):
        forward_once(broker.url, "--create")
    q.set_options(retain=0)
    q.checkpoint()
    broker.roll_back()
    forward_once(broker.url, code=5)
    assert bodies(broker, q)[-1] == values[-1]
    forward_once(broker.url, "--strict", path=snapshot)
    mpqueue.destroy(snapshot)
    assert sorted(bodies(broker, q)) == values


@pytest.mark.parametrize("purged", [False, True])
@pytest.mark.parametrize("broker", ["nats"], indirect=True)
def test_only_messages_that_were_removed_are_repeated_after_a_power_cut(
    broker: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, purged: bool
) -> None:
    q, values, copy = open_queue(), [b"%d" % number for number in range(600)], tmp_path / "copy"
    q.put_many(values)
    shutil.copytree(q.path, copy)  # The copy has the first confirmation, but no acks.
    with after_the_first_batch(lambda: shutil.copy(Path(q.path, "forward"), copy)):
        forward_once(broker.url, "--create")
    if purged:
        broker.call(lambda js: js.purge_stream("mpq", subject=f"mpq.spool.{q.uuid}", keep=80))
    forward_once(broker.url, "--strict", path=copy)
    mpqueue.destroy(copy)
    assert bodies(broker, q) == (values[520:] + values[:520] if purged else values)


@pytest.mark.parametrize("rule", ["+@all", "+@all -xrevrange"])
@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_a_restricted_redis_user_loses_nothing_to_a_disk_snapshot(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, rule: str
) -> None:
    q, url = open_queue(segment_size=16 << 20), broker.url.replace("//", "//narrow:word@")
    q.put_many([b"x"] * 600 + [bytes(broker.too_large), b"x"])
    snapshot = Path(q.path).with_name("snapshot")
    with broker.client() as client:
        client.execute_command(f"ACL SETUSER narrow reset on >word ~mpq:* ~mpq-omitted:* {rule}")
        with after_the_first_batch(lambda: shutil.copytree(q.path, snapshot)):
            forward_once(url, code=9)
        assert len(client.keys(f"mpq:*{q.uuid}*")) == 1
    assert "permit the key" not in forward_once(url, path=snapshot, code=9)
    mpqueue.destroy(snapshot)
    assert bodies(broker, q) == [b"x"] * 601


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_a_missing_list_of_omissions_does_not_ack_an_unsent_item(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q, url = open_queue(), broker.url
    q.put_many([b"x"] * 600 + [bytes(broker.too_large), b"x"], atomic=False)
    snapshot = Path(q.path).with_name("snapshot")
    with after_the_first_batch(lambda: shutil.copytree(q.path, snapshot)):
        forward_once(url, code=9)
    with broker.client() as client:
        assert client.delete(f"mpq-omitted:{{mpq:spool:{q.uuid}}}")
    assert "never added" in forward_once(broker.url, path=snapshot, code=7)
    mpqueue.destroy(snapshot)


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_malformed_omissions_are_refused(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put(b"x")
    key = f"mpq-omitted:{{mpq:spool:{q.uuid}}}"
    texts = b"\xff", "", "{}", "1", '["1", []]', "[0, [[1]]]", "[0, [[2, 1]]]", "[0, [[1, null]]]"
    with broker.client() as client:
        for fields in {"other": "1"}, *({"omitted": text} for text in texts):
            client.xadd(key, fields)
            assert "is malformed" in forward_once(broker.url, code=7)
        client.set(key, "text")
        assert key in forward_once(broker.url, code=7)
    assert "1 sent" in forward_once(broker.url, "--name=other", "--acked=resend")


@pytest.mark.parametrize("broker", ["postgres"], indirect=True)
def test_retries_end_only_their_own_abandoned_sessions(
    broker: Postgres, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    forward_once(broker.url, "--create")
    q.put(b"x")
    with broker.client() as client, client.transaction():
        client.execute("LOCK mpq_message IN SHARE MODE")
        blocker = f"server process {client.info.backend_pid} holds"
        retries = (forward_once(broker.url, "--timeout=300ms", code=74) for _ in range(20))
        assert any(blocker in text for text in retries)
        assert client.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount <= 1
    forward_once(broker.url)
    assert bodies(broker, q) == [b"x"]


def test_nats_can_restart_after_the_final_check_has_seen_a_purge(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    def purge() -> None:
        nats.call(lambda js: js.purge_stream("mpq"))

    open_queue().put(b"x")
    with server("nats") as nats:
        with after_the_first_batch(purge, terminate=True):
            forward_once(nats.url, "--create", code=143)
        nats.kill()
        nats.start()
        assert "0 resent" in forward_once(nats.url)


@pytest.mark.parametrize("user", ["me:", ""], ids=["password", "token"])
def test_nats_credentials_are_percent_decoded(
    open_queue: OpenQueue, forward_once: ForwardOnce, user: str
) -> None:
    class Protected(Nats):
        arguments = ("--user", "me", "--pass", "a+b") if user else ("--auth", "a+b")
        credentials = f"{user}a+b"

    open_queue().put(b"x")
    with server("nats", Protected) as nats:
        assert "1 sent" in forward_once(nats.url.replace("//", f"//{user}a%2Bb@"), "--create")


@pytest.mark.parametrize("broker", ["nats"], indirect=True)
def test_a_tls_url_never_uses_plaintext(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put(b"x")
    assert "does not offer TLS" in forward_once(
        broker.url.replace("nats:", "tls:"), "--create", code=74
    )


@pytest.mark.parametrize("broker", ["postgres"], indirect=True)
def test_a_database_that_is_closed_for_maintenance_is_retried(
    broker: Postgres, open_queue: OpenQueue
) -> None:
    q = open_queue()
    for name, error in (("template0", SinkUnavailable), ("absent", SinkRefused)):
        sink = open_sink(broker.url.replace("///postgres", f"///{name}"))
        with closing(sink), pytest.raises(error, match=name):
            Forwarder(q, sink).check()


def test_a_backlog_passes_a_limit_on_the_size_of_a_request(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put_many([b"x" * 4000] * 600, atomic=False)
    with mock.patch("mpqueue._util.backoff.Backoff.next", side_effect=[0] * 10):
        assert "600 sent" in forward_once("exec:test $(wc -c) -le 1048576")


@pytest.mark.exhaustive
def test_a_recreated_column_is_a_possible_loss(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put(b"x")
    with contextmanager(run_server)("postgres") as server, server.client() as client:
        forward_once(server.url, "--create")
        for name, kind in ("payload", "bytea"), ("headers", "json"):
            client.execute(f"ALTER TABLE mpq_message DROP {name}, ADD {name} {kind}")
            assert "may have been lost" in forward_once(server.url, code=7)
            forward_once(server.url, "--acked=skip")


def test_rows_that_were_encoded_in_advance_are_not_sent_for_another_batch(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q, good = open_queue(), [b"%d" % number for number in range(2600)]
    with server("postgres") as postgres, postgres.client() as client:
        forward_once(postgres.url, "--create")
        client.execute("ALTER TABLE mpq_message ADD CHECK (payload <> 'bad')")
        q.put_many([*good[:600], b"bad", *good[600:]])
        forward_once(postgres.url, code=9)
        assert bodies(postgres, q) == good
