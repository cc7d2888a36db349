"""The NATS sink detects servers that cannot read their messages or do not form one cluster."""

import asyncio
import os
import signal
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from unittest import mock

import pytest

from brokers import Nats
from clusters import nats_version
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue.forward import Forwarder, SinkRefused, SinkUnavailable, Source, open_sink
from test_nats_removals import FIVE, clustered, create_stream, nats, server, stored_bodies

pytestmark = pytest.mark.exhaustive

__all__ = ["clustered", "forward_once", "nats", "server"]  # fixtures


@pytest.fixture
def other() -> Iterator[Nats]:
    yield from run_server("nats")


def shut_down(nats: Nats) -> None:
    nats.process.terminate()  # The server saves its index.
    nats.process.wait()


@pytest.mark.parametrize("others", [0, 1], ids=["visible", "hidden by another publisher"])
def test_a_server_that_confirms_unreadable_messages_is_refused(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, others: int
) -> None:
    create_stream(nats, 10)
    nats.call(lambda js: js.purge_stream("mpq"))
    create_stream(nats, 1)
    shut_down(nats)
    for path in nats.directory.glob("data/**/msgs/*.blk"):
        path.write_bytes(bytes(path.stat().st_size))
    nats.start()
    create_stream(nats, others)
    q = open_queue()
    q.put_many(FIVE)
    if nats_version() < (2, 10):
        assert "restart the NATS server" in forward_once(nats.url, "--allow-weak", code=7)
        assert len(q) == 5
        shut_down(nats)
        nats.start()
        if others:
            assert "recreate the stream" in forward_once(nats.url, code=7)
            nats.call(lambda js: js.delete_stream("mpq"))
    forward_once(nats.url, "--create")
    assert stored_bodies(nats) >= set(FIVE)


def test_a_sequence_number_before_the_start_of_the_stream_confirms_nothing(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    create_stream(nats, 3)
    nats.call(lambda js: js.purge_stream("mpq"))
    q = open_queue()
    q.put(b"1")
    with mock.patch("mpqueue.forward.nats.publisher.Publisher._exchange") as exchange:
        exchange.return_value = {0: {"seq": 3}}
        assert "restart the NATS server" in forward_once(nats.url, code=7)
    assert len(q) == 1


def test_every_recent_message_is_read_after_a_restart(nats: Nats, open_queue: OpenQueue) -> None:
    q, heartbeat = open_queue(), mock.Mock()
    q.put_many([b"<%d>" % n + bytes(800) for n in range(20_000)], atomic=False)
    create_stream(nats)
    Forwarder(q, open_sink(nats.url)).run(once=True)
    shut_down(nats)
    for path in nats.directory.glob("data/**/msgs/*.blk"):
        path.write_bytes(path.read_bytes().replace(b"<12345>", bytes(7)))
    nats.start()
    with pytest.raises(SinkRefused, match="--acked resend"):
        Forwarder(q, open_sink(nats.url)).run(once=True, heartbeat=heartbeat)
    assert heartbeat.called


def test_a_long_read_back_is_reported_and_is_repeated_after_sigterm(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    async def stall(*_: object) -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.Event().wait()

    open_queue().put_many([b"<%d>" % n for n in range(100)])
    forward_once(nats.url, "--create")
    shut_down(nats)
    for path in nats.directory.glob("data/**/msgs/*.blk"):
        path.write_bytes(path.read_bytes().replace(b"<77>", bytes(4)))
    nats.start()
    with mock.patch("mpqueue.forward.nats.messages.Messages.find_unreadable", stall):
        forward_once(nats.url, code=143)
    with mock.patch("mpqueue.forward.nats.readback._REPORT_AFTER_S", 0):
        text = forward_once(nats.url, code=7)
    assert "sending is paused" in text
    assert "cannot read some messages" in text


@pytest.mark.usefixtures("clustered")
def test_an_interrupted_batch_is_read_once_and_in_few_round_trips(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    from nats.aio.client import Client

    from mpqueue.forward.nats import reads
    from mpqueue.forward.nats.sink import NatsSubject

    async def send_and_fail(*arguments: Any) -> None:
        await send(*arguments)
        raise SinkRefused("interrupted")

    q, send = open_queue(), NatsSubject._send
    create_stream(nats, retention="workqueue", subjects=[f"mpq.spool.{q.uuid}"])
    q.put_many([b"x"] * 300)
    forward_once(nats.url)
    q.put_many([b"x"] * 300)
    with mock.patch.object(NatsSubject, "_send", send_and_fail):
        forward_once(nats.url, code=7)
    with (
        mock.patch.object(reads, "unless_stalled", wraps=reads.unless_stalled) as trips,
        mock.patch.object(Client, "request", autospec=True, side_effect=Client.request) as requests,
    ):
        assert "1 sent, 299 skipped" in forward_once(nats.url)
    assert trips.call_count < 50
    assert requests.call_count < 500


def test_a_url_must_not_list_independent_servers(
    nats: Nats, other: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    async def streams(js: Any) -> Any:
        return await js.streams_info()

    q = open_queue()
    q.put_many(FIVE)
    text = forward_once(f"{nats.url},{other.url}", "--create", code=7)
    assert text.count("is a standalone server") == 2
    assert nats.call(streams) == other.call(streams) == []
    alias = nats.url.replace("127.0.0.1", "localhost")
    forward_once(f"{nats.url},{alias},nats://127.0.0.1:1", "--create")
    assert bodies(nats, q) == FIVE


def test_a_server_whose_storage_is_full_is_reported_and_no_item_is_lost(
    other: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    def restart(limit: str) -> None:
        shut_down(other)
        other.settings = f"jetstream {{ max_file_store: {limit} }}"
        other.start()

    q, items = open_queue(), [bytes([number]) * 100_000 for number in range(20)]
    q.put_many(items, atomic=False)
    restart("1MB")
    text = forward_once(other.url, "--create", "--retry-timeout", "1s", code=74)
    assert "storage is full" in text
    assert 0 < len(q) < len(items)
    restart("1GB")
    forward_once(other.url)
    assert bodies(other, q) == items


@pytest.mark.parametrize("operation", ["check", "write"])
@pytest.mark.parametrize(("event", "text"), [("election", "new leader"), ("restart", "closed")])
def test_an_unanswered_request_fails_when_its_server_is_gone(
    nats: Nats, monkeypatch: pytest.MonkeyPatch, operation: str, event: str, text: str
) -> None:
    async def drop_request() -> None:
        if event == "election":
            sink._clustered, sink._leader = True, "the previous leader"
        else:
            sink._client._transport._io_writer.transport.abort()
        await asyncio.sleep(5)
        raise TimeoutError

    monkeypatch.setattr("mpqueue.forward.nats.timeout._POLL_S", 0.05)
    create_stream(nats)
    sink: Any = open_sink(nats.url)
    with closing(sink):
        sink.open(Source("0" * 32, "spool", "host", None))
        request = sink._request

        async def add_leader(*arguments: Any) -> Any:
            return await request(*arguments) | {"cluster": {"leader": "another server"}}

        sink._request, sink._check_settings = add_leader, drop_request
        sink._rollout.wait = lambda check: check()
        with pytest.raises(SinkUnavailable, match=text):
            sink.last_offset() if operation == "check" else sink.write([])


class Limited(Nats):
    credentials = "u:p"
    settings = "accounts {A {jetstream: on, users [{user: u, pass: p}], limits {max_payload: 999}}}"


@pytest.fixture
def limited() -> Iterator[Nats]:
    yield from run_server("nats", Limited)


def test_an_item_above_the_payload_limit_of_an_account_is_dead_lettered(
    limited: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    (q := open_queue()).put_many([b"1", bytes(1000), b"3"])
    url = limited.url.replace("//", "//u:p@")
    assert "max_payload (999" in forward_once(url, "--create", "--retry-timeout=0s", code=9)
    assert (bodies(limited, q), len(q), len(q.dead)) == ([b"1", b"3"], 0, 1)


def test_a_server_that_does_not_respond_is_tried_last(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    from nats.aio.transport import TcpTransport

    open_queue().put(b"1")
    with (
        mock.patch("mpqueue.forward.nats.topology._PROMPT_S", 600),
        mock.patch("random.sample", lambda urls, _: urls),
        mock.patch("nats.aio.client.shuffle"),
        mock.patch.object(
            TcpTransport, "connect", autospec=True, side_effect=TcpTransport.connect
        ) as connect,
    ):
        forward_once(f"nats://127.0.0.1:1,{nats.url}", "--create")
    assert {call.args[1].geturl() for call in connect.call_args_list} == {nats.url}


def test_the_secondary_connection_requires_tls_if_the_first_one_does(nats: Nats) -> None:
    from mpqueue.forward.nats.servers import Client, connect

    async def check() -> None:
        await connect(client := Client(), [nats.url], 60, mock.AsyncMock())
        try:
            # The client sets _tls_required if any of the listed URLs starts with tls://.
            client.skips_bodies = client._tls_required = True
            assert await client.for_reading() is client  # This server does not offer TLS.
        finally:
            await client.drop(60)

    nats.call(lambda js: js.add_stream(name="mpq", subjects=["mpq.>"]))  # The fixture deletes it.
    asyncio.run(check())


def test_a_stream_whose_sequence_numbers_exceed_the_receipt_is_refused(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    create_stream(nats, 1)
    nats.call(lambda js: js.purge_stream("mpq", seq=10**15))
    (q := open_queue()).put_many(FIVE)
    assert "has reached the sequence number" in forward_once(nats.url, code=7)
    assert len(q) == 5


class Protected(Nats):
    credentials = "u:plain"
    settings = "authorization {users [{user: u, pass: plain}, {user: 'a/b', pass: 'c@%40'}]}"


@pytest.fixture
def protected() -> Iterator[Nats]:
    yield from run_server("nats", Protected)


@pytest.mark.parametrize("second", ["", ",nats://u:plain@127.0.0.1:1"], ids=["one", "two logins"])
def test_a_percent_encoded_login_is_decoded_once(
    protected: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, second: str
) -> None:
    from mpqueue.forward.nats.servers import Client
    from mpqueue.forward.nats.sink import NatsSubject

    async def open_secondary(client: Any) -> bool:
        opened.append(await original(client))
        return opened[-1]

    original, opened = Client._open_secondary, list[bool]()
    (q := open_queue()).put_many(FIVE)
    with (
        mock.patch.object(NatsSubject, "_slow_link", True),
        mock.patch.object(Client, "_open_secondary", open_secondary),
    ):
        forward_once(protected.url.replace("//", "//a%2Fb:c%40%2540@") + second, "--create")
    assert (bodies(protected, q), set(opened)) == (FIVE, {True})
