"""The checks of a new connection also run between batches and before a run reports success."""

import itertools
import math
import os
import re
import shlex
import shutil
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from clusters import PASSWORD, Cluster, PostgresPair, RedisNode, hosts, poll
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue.cli import main
from mpqueue.cli.support.exit_codes import Terminated
from mpqueue.cli.support.sd_notify import Notifier
from mpqueue.forward import Forwarder, Offset, SinkUnavailable, forwarder, open_sink
from test_forwarder import MemorySink, PickySink
from test_topologies import DeposedPrimary

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once"]  # a fixture


def after_the_first_batch(action: Callable[[], object], *, terminate: bool = False) -> Any:
    """Return a patch that calls `action` at the command's first heartbeat after a batch."""
    pending, heartbeats = [action], itertools.count(1)

    def alive(_: Notifier, status: str = "") -> None:
        # A slow connection causes extra heartbeats before the batch. logd passes no status.
        if next(heartbeats) > 1 and status != "0 sent" and pending:
            pending.pop()()
            if terminate:
                raise Terminated

    return mock.patch.object(Notifier, "alive", alive)


def test_once_resends_what_the_sink_lost_after_the_last_batch(open_queue: OpenQueue) -> None:
    q, sink = open_queue(), MemorySink()
    q.put_many([b"1", b"2"])
    running = Forwarder(q, sink, on_warning=lambda text: None)
    running.run(once=True, heartbeat=sink.records.clear)
    assert (sink.bodies(), running.resent) == ([b"1", b"2"], 2)


@pytest.mark.parametrize("recovers", [False, True])
def test_a_failed_check_after_the_final_resend_is_retried_a_few_times(
    open_queue: OpenQueue, recovers: bool
) -> None:
    class Failing(MemorySink):
        def last_offset(self) -> Offset | None:
            if running.resent and self.records and next(failures, False):
                if recovers:
                    raise SinkUnavailable("the primary is down")
                self.records.clear()
            return super().last_offset()

    def lose_once() -> None:
        if not running.resent:
            sink.records.clear()

    q, sink = open_queue(), Failing()
    failures = iter([True]) if recovers else itertools.repeat(True)
    q.put_many([b"1", b"2"])
    running = Forwarder(q, sink, on_warning=lambda text: None)
    with nullcontext() if recovers else pytest.raises(SinkUnavailable):
        running.run(once=True, heartbeat=lose_once)
    assert (sink.bodies(), running.missing) == (([b"1", b"2"], 0) if recovers else ([], 2))


def test_a_long_run_ends_on_a_new_connection(open_queue: OpenQueue) -> None:
    """An old connection can still lead to a server that the address no longer names."""
    sink = MemorySink()
    with mock.patch.object(forwarder, "_IDLE_CHECK_S", 0):
        Forwarder(open_queue(), sink).run(once=True)
    assert len(sink.opened) == 2


@pytest.mark.parametrize("command", ["forward", "logd"])
def test_sigterm_reports_what_the_sink_lost_after_the_last_batch(
    open_queue: OpenQueue, tmp_path: Path, command: str
) -> None:
    def shorten() -> None:
        os.truncate(file, file.read_bytes().index(b"\n") + 1)

    q, file = open_queue(), tmp_path / "out"
    words, once = [f"file:{file}"], "--once"
    if command == "logd":
        words, once = ["--file", str(file), "--raw"], "--until-empty"
    q.put_many([b"1", b"2"])
    with after_the_first_batch(shorten, terminate=True):
        assert main([command, q.path, *words]) == 5
    assert main([command, q.path, *words, once]) == 0
    assert len(file.read_bytes().splitlines()) == 2


def terminate(*_: object) -> None:
    raise Terminated


def test_sigterm_during_a_backoff_checks_the_sink(open_queue: OpenQueue) -> None:
    def fail() -> None:
        if running.sent:
            sink.records.clear()
            sink.errors.append(SinkUnavailable("down"))

    q, sink = open_queue(), MemorySink()
    q.put_many([b"1", b"2"])
    running = Forwarder(q, sink, batch=1, on_warning=lambda text: None)
    running._reported_after = (Terminated,)
    with mock.patch.object(running._backoff, "next", terminate), pytest.raises(Terminated):
        running.run(heartbeat=fail)
    assert running.missing == 1


@pytest.mark.parametrize("hangs", [False, True])
def test_the_check_after_sigterm_runs_in_the_calling_thread_with_a_time_limit(
    open_queue: OpenQueue, forward_once: ForwardOnce, hangs: bool
) -> None:
    def connect(source: object) -> None:
        threads.append(threading.current_thread())
        while hangs:
            with suppress(Exception):  # A sink's own retries must not defeat the limit.
                threading.Event().wait()

    sink, threads = MemorySink(), list[threading.Thread]()
    open_queue().put(b"1")
    with (
        mock.patch("mpqueue.cli.commands.forward.open_sink", return_value=sink),
        mock.patch.object(Forwarder, "_stop_timeout_s", 0.2 if hangs else 3600),
        after_the_first_batch(lambda: setattr(sink, "open", connect), terminate=True),
    ):
        text = forward_once("memory:", code=143)
    assert threads == [threading.current_thread()]
    assert ("the final check failed: the sink did not answer in time" in text) == hangs


def test_the_check_after_sigterm_has_time_to_read_a_large_batch_back(open_queue: OpenQueue) -> None:
    q, sink, began = open_queue(), MemorySink(), time.monotonic()
    q.put_many([b"x"] * 4096)
    running = Forwarder(q, sink, batch=4096)
    running._reported_after = (Terminated,)
    running._interrupt_at = limit = mock.MagicMock()
    with mock.patch.object(sink, "write", terminate), pytest.raises(Terminated):
        running.run()
    assert limit.call_args.args[0] >= began + 24


@pytest.mark.parametrize("kind", ["redis", "postgres"])
def test_a_peer_that_hangs_blocks_neither_connections_nor_checks(
    open_queue: OpenQueue, capfd: pytest.CaptureFixture[str], kind: str
) -> None:
    """The timeout is so long that the test would not finish if it waited for the peer."""
    q = open_queue()
    q.put_many([b"1", b"2"])
    for servers in run_server(kind, DeposedPrimary if kind == "redis" else PostgresPair):
        with socket.create_server(("127.0.0.1", 0)) as hung:
            url = servers.url.replace("@", f"@127.0.0.1:{hung.getsockname()[1]},")
            sink = open_sink(url, create=True, timeout=36_000)
            with mock.patch.multiple(forwarder, _BUSY_CHECK_S=0, _BUSY_CHECK_SHARE=math.inf):
                Forwarder(q, sink, batch=1).run(once=True)
            hung.setblocking(False)
            with hung.accept()[0], pytest.raises(BlockingIOError):  # All checks share one probe.
                hung.accept()
            assert main(["forward", q.path, url, "--check"]) == 0
            assert f"{hung.getsockname()[1]} " in capfd.readouterr().err.partition("unknown:")[2]
    assert not len(q)


class RedisPair(Cluster):
    """A primary and a replica, without sentinels."""

    def _start(self) -> None:
        self.old = self._own(RedisNode(self._port(), ""))
        self.new = self._own(RedisNode(self._port(), f"replicaof 127.0.0.1 {self.old.port}"))
        poll(lambda: self.new.run("INFO").get("master_link_status") == "up")


@pytest.mark.parametrize("lost", [0, 1])
def test_sigterm_after_a_redis_failover_reports_only_what_the_new_primary_lacks(
    open_queue: OpenQueue, forward_once: ForwardOnce, lost: int
) -> None:
    def fail_over() -> None:
        key = f"mpq:spool:{q.uuid}"
        poll(lambda: pair.new.run("XLEN", key) == 2)
        pair.new.run("REPLICAOF", "NO", "ONE")
        if lost:
            first = pair.new.run("XRANGE", key, "-", "+")[0][0]
            pair.new.run("DEL", key)
            pair.new.run("XADD", key, first, "d", "1")
        pair.old.run("REPLICAOF", "127.0.0.1", pair.new.port)
        poll(lambda: pair.old.run("INFO").get("master_link_status") == "up")
        poll(lambda: pair.old.run("XLEN", key) == 2 - lost)

    q = open_queue()
    q.put_many([b"1", b"2"])
    for pair in run_server("redis", RedisPair):
        with after_the_first_batch(fail_over, terminate=True):
            text = forward_once(pair.old.url, code=5 if lost else 143)
        assert ("up to 1 still missing" if lost else "is a replica") in text


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    yield from run_server("redis")


@pytest.fixture
def redis(server: Any) -> Iterator[Any]:
    yield server
    with server.client() as client:
        client.replicaof("NO", "ONE")
        client.config_set("maxmemory-policy", "noeviction")


def test_a_failed_login_after_sigterm_is_only_a_warning(
    redis: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put(b"1")
    with redis.client() as client:
        client.execute_command("ACL SETUSER rotated on >old ~* +@all")
        rotate = partial(client.execute_command, "ACL SETUSER rotated <old >new")
        with after_the_first_batch(rotate, terminate=True):
            text = forward_once(redis.url.replace("//", "//rotated:old@"), code=143)
    assert "the final check failed" in text


def test_a_busy_redis_server_is_retried(
    redis: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    from redis import Redis, ResponseError

    busy = mock.Mock(side_effect=ResponseError("BUSY Redis is busy running a script."))
    open_queue().put(b"1")
    with mock.patch.multiple(Redis, config_get=busy, info=busy):
        assert "BUSY" in forward_once(redis.url, code=74)


def demote(redis: Any) -> None:
    with redis.client() as client:
        client.config_set("replica-read-only", "no")
        client.replicaof("127.0.0.1", 1)


@pytest.mark.parametrize(("terminate", "code"), [(False, 74), (True, 5)])
def test_a_run_does_not_succeed_on_a_writable_redis_replica(
    redis: Any, open_queue: OpenQueue, forward_once: ForwardOnce, terminate: bool, code: int
) -> None:
    open_queue().put(b"1")
    with after_the_first_batch(lambda: demote(redis), terminate=terminate):
        text = forward_once(redis.url, "--retry-timeout=0s", code=code)
    assert "is a replica" in text
    assert "up to 1 still missing" in text


@pytest.mark.parametrize(("change", "code"), [("role", 74), ("eviction", 7)])
def test_a_busy_forwarder_notices_a_change_of_the_redis_server(
    redis: Any, open_queue: OpenQueue, forward_once: ForwardOnce, change: str, code: int
) -> None:
    def evict(redis: Any) -> None:
        with redis.client() as client:
            client.config_set("maxmemory-policy", "allkeys-lru")

    q, action = open_queue(), demote if change == "role" else evict
    q.put_many([b"1", b"2"])
    with (
        mock.patch.multiple(forwarder, create=True, _BUSY_CHECK_S=0, _BUSY_CHECK_SHARE=math.inf),
        after_the_first_batch(lambda: action(redis)),
    ):
        forward_once(redis.url, "--batch=1", "--retry-timeout=0s", code=code)
    assert len(q) == 1


def test_forwarding_waits_while_two_postgres_servers_are_primaries(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    for pair in run_server("postgres", PostgresPair):
        new, old = pair.nodes
        # Two addresses of one server are not two primaries.
        listed = f"{hosts([old])},localhost:{old.port},{hosts([new])}"
        url = f"postgresql://tester:{PASSWORD}@{listed}/postgres"
        forward_once(url, "--create")
        poll(lambda: pair._value(new, "SELECT count(*) FROM mpq_source"), Exception)  # noqa: B023
        q.put_many([b"1", b"2"])
        with after_the_first_batch(lambda: pair.fail_over(old)):  # noqa: B023
            text = forward_once(url, "--batch=1", "--retry-timeout=0s", code=74)
        assert f"both {hosts([old])} and {hosts([new])} accept writes" in text
        q.put(b"3")
        assert "accept writes" in forward_once(url, code=74)
        assert q.qsize() >= 1
        old.kill()
        assert " 0 lost" in forward_once(url)
        assert bodies(new, q) == [b"1", b"2", b"3"]


def test_a_postgres_database_that_is_dropped_before_sigterm_is_refused(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put(b"1")
    for pair in run_server("postgres", PostgresPair):
        node = pair.nodes[1]
        psycopg = pytest.importorskip("psycopg")
        url = f"postgresql://tester:{PASSWORD}@{hosts([node])}/"
        with psycopg.connect(f"{url}postgres", autocommit=True) as client:
            client.execute("CREATE DATABASE dropped TEMPLATE postgres")
            drop = partial(client.execute, "DROP DATABASE dropped WITH (FORCE)")
            with after_the_first_batch(drop, terminate=True):
                assert "does not exist" in forward_once(f"{url}dropped", "--create", code=7)


@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")
@pytest.mark.parametrize("status", [200, 204, 302, 304, 500])
def test_the_documented_curl_command_acks_only_after_a_success(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(status)
            self.end_headers()

    guide = Path(__file__).parents[3] / "docs/howto/forward.md"
    (quoted,) = re.findall("'exec:curl[^']*'", guide.read_text())
    q: mpqueue.Queue = open_queue()
    q.put(b"1")
    monkeypatch.setenv("no_proxy", "*")
    with HTTPServer(("127.0.0.1", 0), Handler) as http:
        threading.Thread(target=http.handle_request, daemon=True).start()
        url = shlex.split(quoted)[0].replace("https://example.net", f"127.0.0.1:{http.server_port}")
        running = Forwarder(q, open_sink(url), retry_timeout=0)
        if status < 300:
            running.run(once=True)
        else:
            with pytest.raises(SinkUnavailable):
                running.run(once=True)
    assert len(q) == (status >= 300)


def test_a_postponed_item_does_not_stop_the_idle_checks(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def dead_letter(*_: object) -> None:
        sink.records.clear()
        attempts.append(None)
        assert len(attempts) < 200, "the sink was not checked"
        raise mpqueue.Full("full")

    def heartbeat() -> None:
        if forwarder.resent:
            raise KeyboardInterrupt

    monkeypatch.setattr("mpqueue._sinks.offsets._FULL_RETRY_S", 0.002)
    monkeypatch.setattr("mpqueue.forward.forwarder._IDLE_CHECK_S", 0.1)
    monkeypatch.setattr(mpqueue.Item, "dead_letter", dead_letter)
    q, sink, attempts = open_queue(), PickySink(), list[None]()
    q.put_many([b"a", b"bad"])
    forwarder = Forwarder(q, sink, on_warning=lambda text: None)
    with pytest.raises(KeyboardInterrupt):
        forwarder.run(heartbeat=heartbeat)


def test_rejected_items_do_not_each_repeat_a_failed_dead_letter(open_queue: OpenQueue) -> None:
    """A failure is slow, so retrying thousands of items every second would stall the forwarder."""
    q, sink = open_queue(), PickySink()
    q.put_many([b"bad"] * 50 + [b"a"])
    dead_letter = mock.Mock(side_effect=mpqueue.NoSpace("the disk is full"))
    with (
        mock.patch.object(mpqueue.Item, "dead_letter", dead_letter),
        pytest.raises(mpqueue.NoSpace),
    ):
        Forwarder(q, sink, on_warning=len).run(once=True)
    assert dead_letter.call_count < 100
    Forwarder(q, sink).run(once=True)
    assert (sink.bodies(), len(q), len(q.dead)) == ([b"a"], 0, 50)
