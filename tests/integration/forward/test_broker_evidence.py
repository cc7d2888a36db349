"""The forwarder uses a broker's evidence of a loss, and claims no more than it has checked."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from brokers import Nats
from clusters import PostgresPair
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server
from mpqueue._model.forwarding import forward_file
from mpqueue._model.forwarding.ledger import Ledger, spans_of
from mpqueue.cli import main
from mpqueue.forward import SinkRefused
from mpqueue.forward.redis.receipt import Receipt
from test_final_checks import RedisPair, after_the_first_batch

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once"]  # a fixture


@pytest.fixture
def server(request: pytest.FixtureRequest) -> Iterator[Any]:
    yield from run_server(getattr(request, "param", "redis"))


@pytest.mark.parametrize(
    ("case", "unread"),
    [("no counter", 5), ("deleted", 2), ("pending", 7), ("XDEL, XACK", 0), ("XTRIM, XACK", 0)],
)
def test_redis_ids_reveal_unprocessed_removals(
    server: Any, open_queue: OpenQueue, forward_once: ForwardOnce, case: str, unread: int
) -> None:
    def wait(seconds: float) -> None:
        if case == "XTRIM, XACK":
            client.xack(key, "g", *ids)

    q = open_queue()
    q.put_many([b"x"] * 10)
    forward_once(server.url)
    clock = SimpleNamespace(sleep=wait, monotonic=iter([0, 0, 9] * 9).__next__)
    with (
        server.client() as client,
        mock.patch("mpqueue.forward.redis.sink.time", clock, create=True),
    ):
        (key,) = client.keys("mpq:*")
        ids = [name for name, _ in client.xrange(key)]
        if case in ("no counter", "deleted"):
            client.xgroup_create(key, "g", ids[1])
        else:
            client.xgroup_create(key, "g", "0")
            client.xreadgroup("g", "reader", {key: ">"})
        if case in ("deleted", "XDEL, XACK"):
            client.xdel(key, *ids[4:8] if unread else ids[:4])
        else:
            client.xtrim(key, 3, approximate=False)
        if unread:
            assert f"at least {unread} items" in forward_once(server.url, code=7)
            forward_once(server.url, "--acked=skip")
        forward_once(server.url)


@pytest.mark.parametrize("earlier", ["nothing", "unread XDEL", "acked XDEL"])
@pytest.mark.parametrize("remedy", ["skip", "rename"])
def test_a_redis_trim_is_reported_until_the_operator_responds(
    server: Any, open_queue: OpenQueue, forward_once: ForwardOnce, earlier: str, remedy: str
) -> None:
    open_queue().put_many([b"x"] * 10)
    forward_once(server.url)
    with server.client() as client, mock.patch("mpqueue.forward.redis.sink._ACK_WAIT_S", 0):
        (key,) = client.keys("mpq:*")
        eighth, _ = client.xrange(key)[7]
        client.xgroup_create(key, "g", "0")
        if earlier == "acked XDEL":
            client.xreadgroup("g", "reader", {key: ">"})
            client.xack(key, "g", eighth)
        if earlier != "nothing":
            client.xdel(key, eighth)
        forward_once(server.url, "--acked=skip")
        client.xtrim(key, minid=eighth, approximate=False)
        assert "at least 7 items" in forward_once(server.url, code=7)
        client.xgroup_destroy(key, "g")
        forward_once(server.url, "--allow-weak", code=7)
        forward_once(server.url, code=7)
        if remedy == "rename":
            client.rename(key, "old")
            assert "10 resent" in forward_once(server.url)
        else:
            forward_once(server.url, "--acked=skip")
        forward_once(server.url)


@pytest.mark.parametrize("processed", [0, 2, 7])
def test_an_unused_redis_group_neither_hides_nor_causes_a_report(
    server: Any, open_queue: OpenQueue, forward_once: ForwardOnce, processed: int
) -> None:
    open_queue().put_many([b"x"] * 10)
    forward_once(server.url)
    with server.client() as client, mock.patch("mpqueue.forward.redis.sink._ACK_WAIT_S", 0):
        (key,) = client.keys("mpq:*")
        for group, position in [("workers", "0"), ("old", "0"), ("new", "$")]:
            client.xgroup_create(key, group, position)
        if processed:
            client.xreadgroup("workers", "reader", {key: ">"}, count=processed, noack=True)
        client.xtrim(key, 3, approximate=False)
        if unread := 7 - processed:
            assert f"at least {unread} items" in forward_once(server.url, code=7)
        else:
            forward_once(server.url)


def test_a_weak_check_does_not_hide_a_loss(
    server: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put_many([b"1", b"2"])
    forward_once(server.url)
    with server.client() as client:
        client.xgroup_create(*client.keys("mpq:*"), "g", "0")
        client.xtrim(*client.keys("mpq:*"), 1, approximate=False)
    assert main(["forward", q.path, server.url, "--check", "--allow-weak"]) == 5
    forward_once(server.url, code=7)


@pytest.mark.parametrize("server", ["postgres"], indirect=True)
def test_dropping_a_truncated_partition_does_not_hide_its_loss(
    server: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    forward_once(server.url, "--create")
    with server.client() as client:
        client.execute(
            "ALTER TABLE mpq_message RENAME TO model; "
            "CREATE TABLE mpq_message (LIKE model INCLUDING ALL) PARTITION BY LIST (seq); "
            "CREATE TABLE one PARTITION OF mpq_message FOR VALUES IN (1); "
            "CREATE TABLE rest PARTITION OF mpq_message DEFAULT"
        )
        q.put_many([b"1", b"2"])
        forward_once(server.url)
        for command in "TRUNCATE one", "DROP TABLE one":
            client.execute(command)
            forward_once(server.url, code=7)
    assert "2 items were possibly missing" in forward_once(server.url, "--acked=resend")
    forward_once(server.url)
    assert sorted(row.body for row in server.stored(q.uuid)) == [b"1", b"2"]


@pytest.mark.parametrize("server", ["nats"], indirect=True)
def test_messages_that_vanish_while_a_nats_stream_is_absent_require_a_choice(
    server: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put(b"1")
    forward_once(server.url, "--create")
    server.call(lambda js: js.update_stream(name="mpq", subjects=["other"]))
    forward_once(server.url, code=74)
    server.call(lambda js: js.purge_stream("mpq"))
    server.call(lambda js: js.update_stream(name="mpq", subjects=["mpq.>"]))
    assert "--acked resend" in forward_once(server.url, code=7)


@pytest.mark.parametrize("server", ["postgres"], indirect=True)
def test_a_column_that_rejects_every_row_causes_no_dead_letters(
    server: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put_many([b"1", b"2"])
    change = "DELETE FROM mpq_message; ALTER TABLE mpq_message ADD tenant int NOT NULL"
    with server.client() as client, after_the_first_batch(lambda: client.execute(change)):
        assert "add a default" in forward_once(server.url, "--create", "--batch=1", code=7)
    assert (len(q), len(q.dead)) == (1, 0)


@pytest.mark.parametrize("server", ["nats"], indirect=True)
def test_a_nats_consumer_that_would_skip_messages_is_refused(
    server: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    """The position is simulated, because only some versions keep it after a rollback."""
    from mpqueue.forward.nats import sink as nats

    async def request(sink: Any, operation: str, **arguments: Any) -> Any:
        response = await original(sink, operation, **arguments)
        for consumer in response.get("consumers", ()):
            consumer["delivered"] = {"consumer_seq": 5, "stream_seq": 5}
        return response

    original = nats.NatsSubject._request
    open_queue().put(b"1")
    server.call(lambda js: js.add_stream(name="mpq", subjects=["mpq.>"]))
    server.call(lambda js: js.add_consumer("mpq", durable_name="reader"))
    with mock.patch.object(nats.NatsSubject, "_request", request):
        assert "would skip new messages" in forward_once(server.url, code=7)
    assert "1 sent" in forward_once(server.url)


def test_a_nats_user_must_be_able_to_check_the_consumers(
    open_queue: OpenQueue, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch
) -> None:
    rules = "permissions: {publish: {deny: ['$JS.API.INFO', '$JS.API.CONSUMER.LIST.*']}}"
    user = f"{{user: limited, password: x, {rules}}}, {{user: me, password: x}}"
    monkeypatch.setattr(Nats, "settings", f"authorization {{users: [{user}]}}")
    monkeypatch.setattr(Nats, "credentials", "me:x")
    open_queue().put(b"1")
    for server in run_server("nats"):
        url = "nats://limited:x@127.0.0.1:" + server.url.rpartition(":")[2]
        assert "1 sent" in forward_once(url, "--create", "--timeout=1h")
        server.call(lambda js: js.add_consumer("mpq", durable_name="reader"))
        assert "CONSUMER.LIST" in forward_once(url, "--timeout=1h", code=7)


def test_a_nats_account_limit_does_not_reorder_items(
    open_queue: OpenQueue, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch
) -> None:
    account = "jetstream: {max_file: 100000}, users: [{user: me, password: x}]"
    monkeypatch.setattr(Nats, "settings", f"accounts {{main {{{account}}}}}")
    monkeypatch.setattr(Nats, "credentials", "me:x")
    q = open_queue()
    q.put_many([b"1", bytes(200_000), b"3", b"4"])
    for server in run_server("nats"):
        url = "nats://me:x@127.0.0.1:" + server.url.rpartition(":")[2]
        assert "is full" in forward_once(url, "--create", "--retry-timeout=0s", code=74)
        assert [message.body for message in server.stored(q.uuid)] == [b"1"]


def test_a_reboot_does_not_hide_entries_that_a_redis_copy_omits() -> None:
    def sent(after: int, until: int) -> Any:
        return ledger.between_seqs(0, ledger.end, after, until)

    ledger = Ledger()
    ledger.apply(ledger.offer(spans_of([(1, 1), (1, 2), (1, 3), (2, 900), (2, 901)])))
    assert [Receipt(901, 5).count_never_added(Receipt(3, n), sent) for n in (3, 2)] == [0, 1]
    assert [Receipt(2, 2).count_never_added(Receipt(901, n), sent) for n in (5, 4)] == [0, 1]
    # An empty stream was given the last id with XSETID, or was simply recreated.
    assert [Receipt(2, 2).count_never_added(Receipt(seq, 0), sent) for seq in (2, 0)] == [2, 0]


@pytest.mark.parametrize("server", ["nats"], indirect=True)
@pytest.mark.parametrize("choice", ["skip", "resend", "purged"])
@pytest.mark.parametrize("lost", [1, 2])
def test_messages_that_nats_lists_as_lost_require_a_choice(
    server: Any, open_queue: OpenQueue, forward_once: ForwardOnce, choice: str, lost: int
) -> None:
    """The list is simulated, because a server rereads a file only after its cache expires."""
    from mpqueue.forward.nats.sink import NatsSubject

    async def request(sink: Any, operation: str, **arguments: Any) -> Any:
        response = await original(sink, operation, **arguments)
        if arguments.get("deleted_details"):
            response["state"]["lost"] = {"msgs": listed, "bytes": 1}
        return response

    original, listed = NatsSubject._request, [lost]
    open_queue().put_many([b"x"] * 4)
    forward_once(server.url, "--create")
    server.call(lambda js: js.delete_msg("mpq", lost))
    with mock.patch.object(NatsSubject, "_request", request):
        if choice == "purged":  # A reader skips the lost messages and removes later ones.
            server.call(lambda js: js.purge_stream("mpq", seq=4))
            assert "reports lost messages" in forward_once(server.url, code=7)
            forward_once(server.url, "--acked", "skip")
            forward_once(server.url)
            return
        assert "reports lost messages" in forward_once(server.url, code=7)
        assert (" 0 resent" in forward_once(server.url, "--acked", choice)) == (choice == "skip")
        forward_once(server.url)
        server.call(lambda js: js.purge_stream("mpq", seq=4))
        forward_once(server.url)
        listed.append(4)  # Accepting one loss does not accept the next.
        server.call(lambda js: js.delete_msg("mpq", 4))
        if choice == "skip":
            assert "reports lost messages" in forward_once(server.url, code=7)


@pytest.mark.parametrize("server", ["nats", "postgres", "redis"], indirect=True)
def test_a_loss_is_saved_although_the_sink_cannot_be_written(
    server: Any, open_queue: OpenQueue, capfd: pytest.CaptureFixture[str], forward_once: ForwardOnce
) -> None:
    def lose() -> None:
        if server.kind == "nats":
            server.call(lambda js: js.delete_stream("mpq"))
            return
        with server.client() as client:
            if server.kind == "postgres":
                client.execute("DROP TABLE mpq_message")
            else:
                client.flushall()
                client.config_set("min-replicas-to-write", 1)

    q = open_queue()
    forward_once(server.url, "--create")
    q.put_many([b"1", b"2"])
    with after_the_first_batch(lose, terminate=True):
        assert main(["forward", q.path, server.url]) == (7 if server.kind == "postgres" else 5)
    text = capfd.readouterr().err
    assert "up to 2 still missing" in text and "0 lost" not in text and "user_script" not in text
    assert forward_file.read(q.path, q.uuid).missing == 2


def test_sigterm_without_a_final_check_reports_an_unknown_outcome(
    server: Any, open_queue: OpenQueue, capfd: pytest.CaptureFixture[str]
) -> None:
    q = open_queue()
    q.put(b"1")
    with after_the_first_batch(server.pause, terminate=True):
        assert main(["forward", q.path, server.url, "--timeout=1s", "--retry-timeout=1h"]) == 74
    text = capfd.readouterr().err
    assert "it is unknown" in text and "0 lost" not in text and "TLS" not in text


@pytest.mark.parametrize(
    ("kind", "start"), [("redis", None), ("redis", RedisPair), ("postgres", PostgresPair)]
)
def test_check_recommends_retain_if_the_sink_can_roll_back(
    open_queue: OpenQueue, capfd: pytest.CaptureFixture[str], kind: str, start: Any
) -> None:
    path = open_queue().path
    for servers in run_server(kind, start):
        url = servers.old.url if start is RedisPair else servers.url
        for retains in (False, True):
            assert main(["forward", path, url, "--check", "--create"]) == 0
            text = capfd.readouterr().err
            assert ("asynchronous" if start else "everysec") in text
            assert ("retain=10m" in text) != retains
            assert main(["set", path, "retain=10m"]) == 0


def test_nats_url_options_are_rejected(forward_once: ForwardOnce) -> None:
    text = forward_once("nats://127.0.0.1:1?tls=true&token=SECRET", code=2)
    assert "cannot have options" in text and "SECRET" not in text


def test_nats_messages_must_fit_in_the_file_store() -> None:
    api = pytest.importorskip("nats.js.api")
    from mpqueue.forward.nats.retention import size_limit

    assert size_limit(api.StreamConfig(), max_payload=64 << 20)[0] < 32 << 20


@pytest.mark.parametrize("trimmed", [False, True])
def test_a_foreign_redis_entry_is_not_mistaken_for_an_unconfirmed_item(
    server: Any, open_queue: OpenQueue, forward_once: ForwardOnce, trimmed: bool
) -> None:
    q = open_queue()
    q.put(b"sent")
    forward_once(server.url)
    q.put(b"unsent")
    with mock.patch("mpqueue.forward.redis.sink.RedisStream.write", side_effect=SinkRefused("cut")):
        forward_once(server.url, code=7)
    with server.client() as client:
        (key,) = client.keys("mpq:*")
        client.xadd(key, {"d": "requeued by a reader"})
        if trimmed:
            client.xtrim(key, 0, approximate=False)
        assert "another writer has added 1 item" in forward_once(server.url, code=7)
        assert len(q) == 1
        client.rename(key, "old")
        forward_once(server.url)
        assert [fields[b"d"] for _, fields in client.xrange(key)] == [b"sent", b"unsent"]
