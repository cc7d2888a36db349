"""The forwarder notices the losses that a stream's settings or a restored partition can cause."""

from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server
from mpqueue.cli import main
from mpqueue.forward import Forwarder, SinkRefused, SinkUnavailable, open_sink

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once"]  # a fixture


@pytest.fixture(scope="module")
def server() -> Iterator[Nats]:
    yield from run_server("nats")


@pytest.fixture
def nats(server: Nats) -> Iterator[Nats]:
    yield server
    server.call(lambda js: js.delete_stream("mpq"))


@pytest.mark.parametrize(
    ("limit", "version", "code"),
    [("max_bytes", "2.10.4", 7), ("max_bytes", "2.10.5", 0), ("max_msgs", "2.9.0", 0)],
)
def test_max_bytes_is_refused_if_the_server_evicts_despite_discard_new(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    limit: str,
    version: str,
    code: int,
) -> None:
    from mpqueue.forward.nats.sink import NatsSubject

    async def check_settings(sink: Any) -> None:
        sink._client._server_info["version"] = version
        await original(sink)

    original, config = NatsSubject._check_settings, {"discard": "new", limit: 10_000}
    nats.call(lambda js: js.add_stream(name="mpq", subjects=["mpq.>"], **config))
    open_queue().put(b"1")
    with mock.patch.object(NatsSubject, "_check_settings", check_settings):
        text = forward_once(nats.url, code=code)
    assert ("max_msgs and discard=new" if code else "1 sent") in text


@pytest.mark.each_value
@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"description": "a", "metadata": {"a": "b"}, "allow_direct": True}, None),
        ({"new": False, "newer": {"limit": -1, "mode": "none"}, "persist_mode": "default"}, None),
        ({"new": 5}, "new=5, which is not known to be safe"),
        ({"persist_mode": "async"}, "persist_mode=async"),
        ({"max_msgs_per_subject": 9, "discard_new_per_subject": True}, "max_msgs_per_subject=9"),
        ({"subject_transform": {"src": "mpq.>", "dest": "a.>"}}, "remove the transform"),
    ],
    ids=["described", "new defaults", "unknown", "async", "per subject", "transform"],
)
def test_only_stream_settings_that_are_known_to_be_safe_are_accepted(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    settings: dict[str, Any],
    why: str | None,
) -> None:
    """The settings are added to the server's response, because older servers lack them."""
    from mpqueue.forward.nats.sink import NatsSubject

    async def request(sink: Any, operation: str, **arguments: Any) -> Any:
        response = await original(sink, operation, **arguments)
        response.get("config", {}).update(settings)
        return response

    original = NatsSubject._request
    open_queue().put(b"1")
    with mock.patch.object(NatsSubject, "_request", request):
        assert (why or "1 sent") in forward_once(nats.url, "--create", code=7 if why else 0)
        forward_once(nats.url, "--allow-weak", code=7 if "subject_transform" in settings else 0)


def test_messages_that_disappear_while_a_stream_is_refused_require_a_choice(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    async def configure(js: Any, *others: str) -> None:
        await js.update_stream(name="mpq", subjects=[*own, *others], retention="workqueue")

    q = open_queue()
    own = [f"mpq.spool.{q.uuid}"]
    nats.call(lambda js: js.add_stream(name="mpq", subjects=own, retention="workqueue"))
    q.put(b"1")
    forward_once(nats.url)
    nats.call(lambda js: configure(js, "other"))
    forward_once(nats.url, code=7)
    nats.call(lambda js: js.purge_stream("mpq"))
    nats.call(configure)
    assert "--acked resend" in forward_once(nats.url, code=7)
    assert "1 resent, 0 lost" in forward_once(nats.url, "--acked", "resend")


@pytest.mark.parametrize("connected", [False, True])
def test_messages_that_a_lowered_limit_removed_require_a_choice(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, connected: bool
) -> None:
    def set_limit(limit: int) -> None:
        config = {"subjects": ["mpq.>"], "discard": "new", "max_msgs": limit}
        nats.call(lambda js: js.update_stream(name="mpq", **config))

    def lower_once() -> None:
        if not len(q) and not lowered:
            lowered.append(True)
            set_limit(2)
            q.put(b"5")

    q, lowered = open_queue(), []
    q.put_many([b"%d" % number for number in range(5)])
    forward_once(nats.url, "--create")
    if not connected:
        lower_once()
    forwarder = Forwarder(q, open_sink(nats.url), retry_timeout=1, on_warning=lambda text: None)
    with pytest.raises((SinkRefused, SinkUnavailable)) as raised:
        forwarder.run(once=True, heartbeat=lower_once)
    evicted = len(nats.stored(q.uuid)) < 5
    assert raised.type is (SinkRefused if evicted else SinkUnavailable)  # The stream is full.
    set_limit(-1)
    forward_once(nats.url, code=7 if evicted else 0)
    forward_once(nats.url, "--acked", "resend")
    assert len({record.body for record in nats.stored(q.uuid)}) == 6


@pytest.mark.parametrize(("host", "no_ack"), [("127.0.0.1", True), ("localhost", False)])
def test_reverting_an_unsafe_edit_of_a_bounded_stream_does_not_hide_its_loss(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, host: str, no_ack: bool
) -> None:
    stream: dict[str, Any] = {"name": "mpq", "subjects": ["mpq.>"]}
    nats.call(lambda js: js.add_stream(**stream, discard="new", max_msgs=1000))
    open_queue().put_many([b"%d" % number for number in range(5)])
    forward_once(nats.url)
    nats.call(lambda js: js.update_stream(**stream, discard="old", max_msgs=2, no_ack=no_ack))
    forward_once(nats.url.replace("127.0.0.1", host), code=7)
    nats.call(lambda js: js.update_stream(**stream, discard="new", max_msgs=1000))
    assert "--acked resend" in forward_once(nats.url, code=7)


@pytest.fixture(scope="module")
def postgres() -> Iterator[Any]:
    yield from run_server("postgres")


@pytest.mark.parametrize(
    ("steps", "refused", "connected"),
    [
        (["+c", "-a", "-c +d"], False, True),
        (["-b +b"], True, False),
        (["~b +c", "-b =b"], True, False),
        (["~b +c", "-b", "=b"], True, False),
        (["~b +c", "-a -b =b"], True, False),
        (["-a", "+a"], True, True),
        (["+c", "-c +c"], True, True),
        (["-a -b +b"], True, False),
    ],
    ids=[
        *("rotated", "restored", "old copy", "old copy in two steps", "old copy and a drop"),
        *("restored in two steps", "added and restored", "two dropped"),
    ],
)
def test_a_restored_partition_requires_a_choice_but_a_rotation_does_not(
    postgres: Any,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    steps: list[str],
    refused: bool,
    connected: bool,
) -> None:
    def alter(step: str) -> None:
        for sign, name in step.split():
            bounds = f"FOR VALUES IN ('{name * 32}')"
            statements = {
                "+": f"CREATE TABLE {name} PARTITION OF mpq_message {bounds}",
                "-": f"DROP TABLE {name}",
                "~": f"CREATE TABLE copy (LIKE {name})",
                "=": f"ALTER TABLE mpq_message ATTACH PARTITION copy {bounds}",
            }
            client.execute(statements[sign])

    def between() -> None:
        if pending and not len(q):
            alter(pending.pop(0))
            q.put(b"next")

    def run() -> None:
        while pending or len(q):
            between()
            forwarder = Forwarder(q, open_sink(postgres.url), on_warning=lambda text: None)
            forwarder.run(once=True, heartbeat=between if connected else lambda: None)

    q, pending = open_queue(), list(steps)
    with postgres.client() as client, mock.patch("mpqueue.forward.forwarder.time.sleep"):
        client.execute(
            "DROP TABLE IF EXISTS mpq_message; CREATE TABLE mpq_message (queue uuid, epoch bigint, "
            "seq bigint, payload bytea, headers json, enqueued_at timestamptz) "
            "PARTITION BY LIST (queue); CREATE TABLE rest PARTITION OF mpq_message DEFAULT"
        )
        alter("+a +b")
        q.put(b"first")
        forward_once(postgres.url, "--create")
        if refused:
            with pytest.raises(SinkRefused, match="may have been replaced"):
                run()
            forward_once(postgres.url, "--acked", "skip")
        else:
            run()
    assert "0 sent, 0 skipped, 0 resent, 0 lost" in forward_once(postgres.url)


def test_only_unsafe_changes_to_time_partitions_require_a_choice(
    postgres: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    create = "CREATE TABLE {} PARTITION OF mpq_message FOR VALUES FROM ('{}-01-01') TO ('{}-01-01')"
    q = open_queue()
    with postgres.client() as client:
        client.execute(
            "DROP TABLE IF EXISTS mpq_message; CREATE TABLE mpq_message (queue uuid, epoch bigint, "
            "seq bigint, payload bytea, headers json, enqueued_at timestamptz) "
            f"PARTITION BY RANGE (enqueued_at); {create.format('past', 1990, 2000)}"
        )
        client.execute("VACUUM FULL past")
        q.put(b"first")
        text = forward_once(postgres.url, "--create", "--retry-timeout", "0s", code=74)
        assert "create a partition for that row" in text
        assert len(q) == 1
        client.execute(create.format("present", 2000, 3000))
        assert "1 sent" in forward_once(postgres.url)
        with mock.patch.dict("os.environ", PGTZ="Asia/Tokyo"):
            forward_once(postgres.url)
        client.execute("DROP TABLE past")
        forward_once(postgres.url)

        client.execute(
            "TRUNCATE present; ALTER TABLE mpq_message DETACH PARTITION present; ALTER TABLE "
            "mpq_message ATTACH PARTITION present FOR VALUES FROM ('2001-01-01') TO ('3000-01-01')"
        )
        assert "may have been replaced" in forward_once(postgres.url, code=7)
        assert main(["forward", q.path, postgres.url, "--check", "--acked", "resend"]) == 2
        forward_once(postgres.url, code=7)  # The check has not made the choice.
        assert "1 resent" in forward_once(postgres.url, "--acked", "resend")

        client.execute("DROP TABLE present")  # The forwarder now finds none of the queue's rows.
        forward_once(postgres.url)
        client.execute(create.format("present", 2001, 3000))
        assert "may have been replaced" in forward_once(postgres.url, code=7)


@pytest.mark.parametrize("restored", ["table", "partition", "newer partition"])
def test_dropping_a_partition_does_not_count_as_draining_the_table(
    postgres: Any, open_queue: OpenQueue, forward_once: ForwardOnce, restored: str
) -> None:
    table = (
        "DROP TABLE IF EXISTS mpq_message, older, newer; CREATE TABLE mpq_message (queue uuid, "
        "epoch bigint, seq bigint, payload bytea, headers json, enqueued_at timestamptz) "
        "PARTITION BY RANGE (seq); CREATE TABLE older (LIKE mpq_message); "
        "CREATE TABLE empty PARTITION OF mpq_message FOR VALUES FROM (-9) TO (0); "
        "CREATE TABLE newer (LIKE mpq_message); "
        "CREATE TABLE unread PARTITION OF mpq_message FOR VALUES FROM (0) TO (100)"
    )
    attach = "ALTER TABLE mpq_message ATTACH PARTITION {} DEFAULT"
    restores = {
        "table": table,
        "partition": attach.format("older"),
        "newer partition": attach.format("newer"),
    }
    with postgres.client() as client:
        client.execute(table)
        open_queue().put(b"1")
        forward_once(postgres.url, "--create")
        client.execute("DROP TABLE unread")
        forward_once(postgres.url)
        client.execute(restores[restored])
        assert "may have been replaced" in forward_once(postgres.url, code=7)
        forward_once(postgres.url, "--acked", "skip")
        # The choice has settled the drop, and the table is drained.
        client.execute("TRUNCATE mpq_message")
        forward_once(postgres.url)


@pytest.mark.parametrize("change", ["copy with a gap", "vacuum"])
def test_new_storage_requires_a_choice_even_with_the_first_and_last_rows(
    postgres: Any, open_queue: OpenQueue, forward_once: ForwardOnce, change: str
) -> None:
    swap = (
        "CREATE TABLE new (LIKE mpq_message INCLUDING ALL); INSERT INTO new SELECT * FROM "
        "mpq_message WHERE seq <> 2; DROP TABLE mpq_message; ALTER TABLE new RENAME TO mpq_message"
    )
    with postgres.client() as client:
        client.execute("DROP TABLE IF EXISTS mpq_message")
        open_queue().put_many([b"1", b"2", b"3"])
        forward_once(postgres.url, "--create")
        client.execute("VACUUM FULL mpq_message" if change == "vacuum" else swap)
    assert "may have been replaced" in forward_once(postgres.url, code=7)
    assert "0 resent, 0 lost" in forward_once(postgres.url, "--acked", "skip")
    forward_once(postgres.url)


@pytest.mark.parametrize("pooler", ["none", "detected", "undetected"])
def test_a_statement_is_prepared_unless_a_pooler_can_share_the_session(
    postgres: Any, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, pooler: str
) -> None:
    def check() -> None:
        if sink._session and not len(q):
            for _ in range(6):  # By default, psycopg prepares a query after five executions.
                sink.last_offset()
            prepared.add(sink._session.execute("SELECT FROM pg_prepared_statements").rowcount)
        elif sink._session and pooler == "undetected":
            sink._session.execute("DEALLOCATE ALL")

    if pooler == "detected":
        monkeypatch.setattr("psycopg.ConnectionInfo.backend_pid", -1)
    q, prepared = open_queue(), set[int]()
    q.put_many([b"1", b"2", b"3"])
    sink: Any = open_sink(postgres.url, create=True)
    Forwarder(q, sink, batch=1, on_warning=print).run(once=True, heartbeat=check)
    assert max(prepared) == (pooler == "none")
    with postgres.client() as client:
        assert client.execute("SELECT FROM mpq_message WHERE queue = %s", [q.uuid]).rowcount == 3


@pytest.mark.parametrize("moment", ["between batches", "during a batch", "briefly"])
def test_another_stream_cannot_confirm_items(
    nats: Nats, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    """The subject moves to a stream that discards every message, and later moves back."""
    from nats.aio.client import Client

    async def move(js: Any) -> None:
        await js.update_stream(name="mpq", subjects=["retired.>"], discard="new")
        await js.add_stream(name="other", subjects=["mpq.>"], retention="interest")

    async def move_back(js: Any) -> None:
        await js.delete_stream("other")
        await js.update_stream(name="mpq", subjects=["mpq.>"], discard="new")

    async def interfere(client: Any, subject: str, body: bytes, **options: Any) -> None:
        if body == b"2":
            await move(client.jetstream())
        await publish(client, subject, body, **options)
        if body == b"2" and moment == "briefly":
            await client.jetstream().stream_info("other")
            await move_back(client.jetstream())

    def between() -> None:
        if running.sent == 1 and moment == "between batches":
            nats.call(move)

    q, publish = open_queue(), Client.publish
    q.put_many([b"1", b"2"])
    running = Forwarder(q, open_sink(nats.url, create=True, timeout=10), batch=1, retry_timeout=0)
    # If the subject has already moved back, the sink cannot rule out a subject mapping.
    expected = SinkRefused if moment == "briefly" else SinkUnavailable
    with monkeypatch.context() as patch, pytest.raises(expected) as raised:
        if moment != "between batches":
            patch.setattr(Client, "publish", interfere)
        running.run(once=True, heartbeat=between)
    if moment != "briefly":
        nats.call(move_back)
        assert "subject was removed" in str(raised.value)
    assert len(q) == 1, raised.value
    Forwarder(q, open_sink(nats.url), retry_timeout=0).run(once=True)
    assert [record.body for record in nats.stored(q.uuid)] == [b"1", b"2"]
