"""Forwarding copes with late requests, unresponsive servers and links with high latency."""

import asyncio
import re
import select
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from brokers import Broker, Proxy
from conftest import OpenQueue
from forward_rig import broker
from mpqueue.cli.support.exit_codes import Terminated
from mpqueue.forward import (
    Forwarder,
    SinkRefused,
    SinkUnavailable,
    Source,
    forwarder,
    open_sink,
    watchdog,
)
from test_forwarder import MemorySink, no_backoff

__all__ = ["broker", "no_backoff"]  # fixtures

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_backoff")]


def only(*kinds: str) -> Any:
    return pytest.mark.parametrize("broker", kinds, indirect=True)


class Link(Proxy):
    """A proxy that stops relaying a connection when `stop_at` is true for its data."""

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker.upstream())
        self.sink: Any = open_sink(broker.proxy_url(self.port), create=True)
        self.stop_at: Callable[[bytes], object] = lambda data: False
        self.disconnects = True  # Whether the client is told that its connection has stopped.
        self.held: list[tuple[socket.socket, socket.socket, bytes]] = []
        self.sockets = ExitStack()

    def deliver(self) -> None:
        """Send the first request that was held, and wait for the server to finish with it."""
        _, server, data = self.held[0]
        server.sendall(data)
        server.recv(1)
        server.shutdown(socket.SHUT_WR)
        while server.recv(1 << 16):
            pass

    def _relay(self, client: socket.socket) -> None:
        with ExitStack() as sockets, suppress(OSError):
            client, server = map(sockets.enter_context, (client, self._connect()))
            while data := (sock := select.select([client, server], [], [])[0][0]).recv(1 << 16):
                if self.stop_at(data):
                    self.held.append((client, server, data))
                    self.sockets.push(sockets.pop_all())
                    self.dropped.set()
                    if self.disconnects:
                        client.shutdown(socket.SHUT_RDWR)
                    return
                (server if sock is client else client).sendall(data)


@pytest.fixture
def link(broker: Broker) -> Iterator[Link]:
    with closing(Link(broker)) as link, link.sockets, closing(link.sink):
        yield link


@only("postgres", "redis")
def test_a_late_request_does_not_replace_the_list_of_omissions(link: Link) -> None:
    sink, source = link.sink, Source("1" * 32, "spool", "host", None)
    link.stop_at = lambda data: b"outdated" in data and not link.held
    sink.open(source)
    with pytest.raises(SinkUnavailable):
        sink._save_omissions("outdated")
    sink.open(source)
    sink._save_omissions("current")
    with suppress(ConnectionError):  # The sink may have terminated the abandoned session.
        link.deliver()
    assert sink._load_omissions() == "current"


@only("redis")
def test_a_late_batch_before_an_outage_is_not_a_loss(link: Link, open_queue: OpenQueue) -> None:
    def stop_at(data: bytes) -> bool:
        if b"late item" in data and link.held:
            link.deliver()
            link.stop_at = lambda data: b"the stream ends at" not in data
            return False
        return b"late item" in data

    (q := open_queue()).put_many([b"first", b"late item"])
    link.stop_at = stop_at
    running = Forwarder(q, link.sink, batch=1, retry_timeout=0, on_warning=print)
    for cause in "closed", "the stream ends at":
        with pytest.raises(SinkUnavailable, match=cause):
            running.run(once=True)
    assert (running.sent, running.missing) == (1, 0)


@only("redis")
def test_foreign_entries_are_not_mistaken_for_a_late_batch(
    link: Link, broker: Any, open_queue: OpenQueue
) -> None:
    def replace_stream(data: bytes) -> None:
        if b"second item" in data:
            with broker.client() as client:
                ((first, _),) = client.xrange(key := f"mpq:spool:{q.uuid}")
                client.delete(key)
                client.xadd(key, {"d": "foreign"}, first)
                client.xadd(key, {"d": "foreign"})
            link.stop_at = lambda data: b"the stream ends at" not in data

    (q := open_queue()).put_many([b"first", b"second item"])
    link.stop_at = replace_stream
    running = Forwarder(q, link.sink, batch=1, retry_timeout=0, on_warning=print)
    with pytest.raises(SinkUnavailable, match="the stream ends at"):
        running.run(once=True)
    assert running.missing == 1


@only("postgres")
def test_a_late_repair_does_not_rewind_the_sink(
    link: Link, broker: Any, open_queue: OpenQueue
) -> None:
    (q := open_queue()).put(b"item")
    Forwarder(q, link.sink).run(once=True)
    with broker.client() as client:
        client.execute("TRUNCATE mpq_message")
        link.stop_at = lambda data: b"WITH old" in data and not link.held
        with pytest.raises(SinkUnavailable):
            Forwarder(q, link.sink, acked="resend", on_warning=print).run(once=True)
        Forwarder(q, link.sink, acked="resend", on_warning=print).run(once=True)
        before = set(client.execute("TABLE mpq_source"))
        with suppress(ConnectionError):  # The sink may have terminated the abandoned session.
            link.deliver()
        assert set(client.execute("TABLE mpq_source")) == before
    assert [each.body for each in broker.stored(q.uuid)] == [b"item"]


@only("postgres")
def test_forwarding_works_behind_a_pooler_in_statement_mode(
    link: Link, broker: Any, open_queue: OpenQueue
) -> None:
    # Such a pooler disconnects if the server reports an open transaction between two requests.
    link.stop_at = re.compile(b"Z\0\0\0\5[TE]").search
    Forwarder(q := open_queue(), open_sink(broker.url, create=True)).run(once=True)
    q.put_many([b"1", b"too long", b"2"])
    with broker.client() as client:
        column = "short varchar(4) GENERATED ALWAYS AS (encode(payload, 'escape')) STORED"
        client.execute(f"TRUNCATE mpq_message; ALTER TABLE mpq_message ADD {column}")
        try:
            Forwarder(q, link.sink, retry_timeout=0).run(once=True)
        finally:
            client.execute("ALTER TABLE mpq_message DROP short")
        client.execute("VACUUM FULL mpq_message")
    Forwarder(q, link.sink, acked="resend", retry_timeout=0).run(once=True)
    assert [each.body for each in broker.stored(q.uuid)] == [b"1", b"2"]
    assert [each.body for each in q.dead] == [b"too long"]


@only("postgres")
def test_tables_cannot_be_created_in_statement_mode(link: Link) -> None:
    errors = pytest.importorskip("psycopg.errors")
    refusal = errors.ProtocolViolation("transaction blocks not allowed in statement pooling mode")
    with (
        mock.patch("mpqueue.forward.postgres.sink.Postgres.create", side_effect=refusal),
        pytest.raises(SinkRefused, match="connect directly or set pool_mode"),
    ):
        link.sink.open(Source("5" * 32, "spool", "host", None))


@only("postgres")
@pytest.mark.parametrize(
    ("problem", "remedy"),
    [
        ("no such database: typo", "check the URL"),
        ("unsupported startup parameter: options", "the connection pooler rejects"),
    ],
)
def test_a_connection_that_the_pooler_rejects_is_not_retried(
    link: Link, problem: str, remedy: str
) -> None:
    failure = pytest.importorskip("psycopg").OperationalError(f"FATAL:  {problem}")
    with (
        mock.patch("mpqueue.forward.postgres.hosts.connect", side_effect=failure),
        pytest.raises(SinkRefused, match=f"{problem}; {remedy}") as refused,
    ):
        link.sink.open(Source("5" * 32, "spool", "host", None))
    assert refused.type is SinkRefused  # LoginFailed would imply that no record was lost.


@only("postgres")
def test_notices_do_not_extend_the_timeout_forever(link: Link) -> None:
    (sink := link.sink).open(Source("6" * 32, "spool", "host", None))
    sink._watchdog.close()
    sink._watchdog = watchdog.Watchdog(sink._session.fileno(), 0.2)
    loop = "FOR i IN 1..3000 LOOP RAISE NOTICE 'waiting'; PERFORM pg_sleep(0.01); END LOOP"
    with pytest.raises(SinkUnavailable, match="did not respond"), sink._watchdog.limit():
        sink._session.execute(f"DO $$ BEGIN {loop}; END $$")


@only("postgres")
def test_a_signal_during_copy_is_not_replaced_by_an_error(
    link: Link, caplog: pytest.LogCaptureFixture
) -> None:
    link.sink.open(Source("7" * 32, "spool", "host", None))
    with (
        pytest.raises(Terminated),
        link.sink._session.cursor().copy("COPY mpq_message FROM STDIN") as copy,
        mock.patch("psycopg.waiting.wait", side_effect=Terminated),
    ):
        copy.write(b"data")
    assert not caplog.records


@only("nats", "redis")
def test_an_abandoned_batch_is_not_left_to_the_kernel(link: Link, open_queue: OpenQueue) -> None:
    (q := open_queue()).put(b"large item" * 150_000)
    link._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 14)
    link.stop_at, link.disconnects = lambda data: b"large item" in data, False
    link.sink.write_timeout = 0.05
    while not link.dropped.is_set():  # The timeout can expire before any data is sent.
        with pytest.raises(SinkUnavailable, match="did not respond"):
            Forwarder(q, link.sink, retry_timeout=0).run(once=True)
    with link.held[0][0].makefile("rb") as rest, pytest.raises(ConnectionResetError):
        rest.read()


@only("postgres")
def test_ctrl_c_does_not_wait_for_postgres(link: Link) -> None:
    def interrupt(request: Any, *args: Any, **options: Any) -> None:
        next(request)
        raise KeyboardInterrupt

    link.sink.open(Source("2" * 32, "spool", "host", None))
    link.stop_at, link.disconnects = bool, False
    with (
        mock.patch("psycopg.waiting.wait", side_effect=interrupt) as wait,
        pytest.raises(KeyboardInterrupt),
    ):
        link.sink.last_offset()
    assert wait.call_count == 1


@only("postgres")
def test_an_interrupted_connection_attempt_can_be_closed(link: Link) -> None:
    with (
        mock.patch("mpqueue.forward.postgres.sink.Watchdog", side_effect=Terminated),
        pytest.raises(Terminated),
    ):
        link.sink.open(Source("3" * 32, "spool", "host", None))
    link.sink.close()


@pytest.mark.parametrize(("total", "expected"), [(False, 40), (True, 10)])
def test_responses_restart_the_timeout_of_a_check(total: bool, expected: int) -> None:
    def tick(seconds: float) -> bool:
        if dog._expired:
            return True
        clock.monotonic.return_value += seconds
        if clock.monotonic() <= 30:
            server.send(b"x")
            client.recv(1)
        return False

    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as server,
        mock.patch.object(watchdog, "threading") as threads,
        mock.patch.object(watchdog, "time") as clock,
        closing(watchdog.Watchdog(client.fileno(), 10)) as dog,
    ):
        clock.monotonic.return_value, threads.Event().wait = 0, tick
        with dog.limit(total=total):
            dog._poll()
        assert clock.monotonic() == expected


@only("nats")
def test_the_timeout_of_a_write_excludes_its_checks(link: Link, open_queue: OpenQueue) -> None:
    def delay(data: bytes) -> None:
        if b"STREAM.INFO" in data:
            loop, now = link.sink._background.loop, link.sink._background.loop.time() + 4
            loop.time = lambda: now

    (q := open_queue()).put_many([b"1", b"2"])
    link.stop_at = delay
    Forwarder(q, link.sink, retry_timeout=0).run(once=True)
    assert not len(q)


def test_a_message_that_arrives_slowly_does_not_time_out() -> None:
    async def wait(tasks: Any, timeout: float) -> None:
        client._ps.buf += bytes(1000 if len(client._ps.buf) < 5000 else 0)

    async def read() -> None:
        await timeout.unless_stalled(client, asyncio.Future(), 10)

    timeout = pytest.importorskip("mpqueue.forward.nats.timeout")
    client = SimpleNamespace(stats={"in_bytes": 0}, _ps=SimpleNamespace(buf=b""))
    with mock.patch("asyncio.wait", wait), pytest.raises(TimeoutError):
        asyncio.run(read())
    assert len(client._ps.buf) == 5000


@pytest.fixture
def large(link: Link, monkeypatch: pytest.MonkeyPatch) -> bytes:
    """Return a body that can be sent to NATS, but that never arrives completely if it is read."""
    monkeypatch.setattr("mpqueue.forward.nats.reads._BODY_WAIT_S", 0.002)
    monkeypatch.setattr("mpqueue.forward.nats.timeout._POLL_S", 0.05)
    link.stop_at = lambda data: b"////////" in data  # The end of the body in Base64.
    return bytes(150_000) + b"\xff" * 30


@only("nats")
def test_messages_that_cannot_be_read_back_completely_are_verified(
    link: Link, broker: Any, open_queue: OpenQueue, large: bytes
) -> None:
    def run() -> None:
        Forwarder(q, open_sink(broker.proxy_url(link.port)), retry_timeout=0).run(once=True)

    def stall_after_one_disconnect(data: bytes) -> object:
        link.disconnects = not link.held
        return in_body(data)

    (q := open_queue()).put(large)
    Forwarder(q, open_sink(broker.url, create=True)).run(once=True)
    broker.snapshot()
    q.put_many([b"small", large])
    in_body, link.stop_at = link.stop_at, stall_after_one_disconnect
    run()
    # This copy differs from the original only in its timestamp, so it could hide the rollback.
    copy = broker.call(lambda js: js.get_last_msg("mpq", f"mpq.spool.{q.uuid}"))
    broker.roll_back()
    link.stop_at, link.disconnects = in_body, True
    broker.call(lambda js: js.publish("mpq.other", b""))
    broker.call(lambda js: js.publish(copy.subject, copy.data, headers=copy.headers))
    run()
    assert [each.body for each in broker.stored(q.uuid)] == [large, large, b"small"]


@only("nats")
def test_a_disconnect_has_a_remedy_if_a_second_connection_is_refused(
    link: Link, open_queue: OpenQueue, large: bytes
) -> None:
    (q := open_queue()).put(large)
    with mock.patch("mpqueue.forward.nats.servers.connect", side_effect=SinkUnavailable("limit")):
        for _ in range(2):
            with pytest.raises(SinkUnavailable, match="increase write_deadline"):
                Forwarder(q, link.sink, retry_timeout=0).run(once=True)
        link.stop_at = lambda data: False
        Forwarder(q, link.sink, retry_timeout=0).run(once=True)
    assert not len(q)


@only("nats")
def test_an_interrupted_close_can_be_repeated(broker: Broker) -> None:
    sink: Any = open_sink(broker.url, create=True)
    sink.open(Source("4" * 32, "spool", "host", None))
    with (
        mock.patch.object(thread := sink._background.thread, "join", side_effect=Terminated),
        pytest.raises(Terminated),
    ):
        sink.close()
    thread.join()
    hang = AssertionError("no thread runs the event loop")
    with (
        closing(sink._background.loop),
        mock.patch("asyncio.run_coroutine_threadsafe", side_effect=hang),
    ):
        sink.close()


@pytest.mark.parametrize(("connect_s", "allowed_s"), [(0, 3), (4, 12), (600, 24)])
def test_the_check_after_sigterm_has_time_to_reach_a_distant_sink(
    open_queue: OpenQueue, connect_s: int, allowed_s: int
) -> None:
    def connect(source: Source) -> None:
        clock.monotonic.return_value = connect_s

    running = Forwarder(open_queue(), sink := MemorySink())
    running._reported_after = (Terminated,)
    running._interrupt_at = limit = mock.MagicMock()
    with mock.patch.object(forwarder, "time", wraps=time) as clock:
        clock.monotonic.return_value, sink.open = 0, connect
        with pytest.raises(Terminated):
            running.run(heartbeat=mock.Mock(side_effect=Terminated))
    assert limit.call_args.args == (connect_s + allowed_s,)


def test_replicas_that_do_not_answer_are_not_assumed_to_have_restarted() -> None:
    running = pytest.importorskip("mpqueue.forward.nats.servers").Servers(None, 10)
    running._leader, running._names = "a", {"a", "b", "c"}
    running._replies = {name: (name, "2.15.3") for name in ("a", "spare")}
    with pytest.raises(SinkUnavailable, match="a majority"):
        running.check_answered()
    running._replies["c"] = "c", "2.15.3"
    running.check_answered()
