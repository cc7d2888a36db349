"""QueueListener recovers from closed connections, partial writes and unwritable records."""

import errno
import itertools
import logging
import os
import select
import shutil
import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from logging.handlers import MemoryHandler, SocketHandler, SysLogHandler
from pathlib import Path
from typing import Any

import pytest

from conftest import OpenQueue, RunPython
from mpqueue import Queue, destroy, inspect
from mpqueue._util import state_file
from mpqueue.logging import QueueListener, decode, encode
from mpqueue.logging import listener as module
from mpqueue.reader.stats import read_stats

pytestmark = pytest.mark.extended


def deliver(q: Queue, handler: logging.Handler, message: str = "payload") -> None:
    q.put(encode(logging.makeLogRecord({"name": "a", "levelno": 40, "msg": message})))
    with closing(handler), QueueListener(q, handler):
        assert q.join(30)


def wait_for_eof(sock: Any) -> None:
    poll = select.poll()
    poll.register(sock, select.POLLRDHUP)
    assert poll.poll(30_000)


@pytest.fixture
def server() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(30)
        yield server


@pytest.mark.parametrize("syslog", [False, True])
@pytest.mark.parametrize("half", [False, True])
@pytest.mark.parametrize("idle", [False, True])
def test_a_record_arrives_once_if_the_server_closes(
    open_queue: OpenQueue, server: socket.socket, syslog: bool, half: bool, idle: bool
) -> None:
    handler: Any = SocketHandler(*server.getsockname())
    if syslog:
        handler = SysLogHandler(server.getsockname(), socktype=socket.SOCK_STREAM)
    else:
        handler.createSocket()
    client, emit = handler.socket if syslog else handler.sock, handler.emit

    def close() -> None:
        with suppress(OSError):
            first.shutdown(socket.SHUT_WR) if half else first.close()
        if client.fileno() >= 0:
            wait_for_eof(client)

    with server.accept()[0] as first:
        first.sendall(b"greeting")
        if idle:
            close()
        else:
            handler.emit = lambda record: close() or emit(record)
        deliver(open_queue(), handler)
        server.settimeout(0)
        with first if half and not idle else server.accept()[0] as last:
            assert last.recv(9999).count(b"payload") == 1
        with pytest.raises(BlockingIOError):
            server.accept()


@pytest.mark.skipif(not shutil.which("openssl"), reason="requires openssl")
@pytest.mark.parametrize("case", ["open", "ended", "cannot reconnect"])
def test_tls(open_queue: OpenQueue, server: socket.socket, tmp_path: Path, case: str) -> None:
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=log -keyout key -out cert"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    context, peers = ssl.create_default_context(cafile=tmp_path / "cert"), []

    class Secure(SysLogHandler):
        def createSocket(self) -> None:
            super().createSocket()
            accepted = server.accept()[0]
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with ThreadPoolExecutor() as pool:
                peer = pool.submit(serving.wrap_socket, accepted, server_side=True)
                self.socket = context.wrap_socket(self.socket, server_hostname="log")
            peers.append(peer.result())

    q, handler = open_queue(), Secure(server.getsockname(), socktype=socket.SOCK_STREAM)
    with peers[0] as first:
        first.sendall(b"greeting")
        if case != "open":
            first.settimeout(0)
            with suppress(ssl.SSLWantReadError):
                first.unwrap()
        if case == "cannot reconnect":
            del Secure.createSocket
            q.put(b"secret")
            with closing(handler), QueueListener(q, handler):
                pass
            assert len(q) == 1 and not select.select([server], [], [], 0)[0]
        else:
            deliver(q, handler)
            with peers[-1] as last:
                assert len(peers) == 1 + (case == "ended") and b"payload" in last.recv(9999)


@pytest.mark.parametrize("delay", [False, True])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("old", ["pay", "pay\n"])
def test_the_first_record_starts_a_line(
    open_queue: OpenQueue, tmp_path: Path, delay: bool, encoding: str, old: str
) -> None:
    (path := tmp_path / "log").write_text(old, encoding)
    deliver(open_queue(), logging.FileHandler(path, encoding=encoding, delay=delay))
    assert path.read_text(encoding) == "pay\npayload\n"


def test_a_retried_record_starts_a_line(open_queue: OpenQueue, tmp_path: Path) -> None:
    def write_part(text: str) -> None:
        del stream.write
        stream.write(text[:3])
        raise OSError(errno.ENOSPC, "full")

    with (tmp_path / "log").open("w") as stream:
        stream.write = write_part
        deliver(open_queue(), logging.StreamHandler(stream))
    assert (tmp_path / "log").read_text() == "pay\npayload\n"


@pytest.mark.parametrize("cause", ["encoding", "format", "attribute"])
def test_there_is_no_backoff_for_an_error_that_the_record_causes(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    q, pauses = open_queue(), []
    monkeypatch.setattr(module, "_pause", lambda failures: pauses.append(failures) or 0)
    with (tmp_path / "log").open("w", encoding="ascii") as stream:
        handler = logging.StreamHandler(stream)
        if cause == "format":
            handler.setFormatter(logging.Formatter("%(absent)s"))
        elif cause == "attribute":
            handler.addFilter(lambda record: record.absent)
        deliver(q, handler, "\xe9")
    assert (len(q.dead), len(pauses)) == (1, 0)


class Destination(logging.Handler):
    def __init__(self, down: bool = False) -> None:
        super().__init__()
        self.down, self.complete = down, threading.Event()
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if self.down:
            raise ConnectionError
        if record.msg.isdigit():
            self.messages.append(record.msg)
        if record.msg == "9":
            self.complete.set()


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("nested", [False, True])
def test_an_outage_of_one_handler_does_not_block_the_others(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, nested: bool, restart: bool
) -> None:
    monkeypatch.setattr(module, "PAUSE_S", 0.001)
    q, messages = open_queue(), list("0123456789")
    for message in messages:
        q.put(encode(logging.makeLogRecord({"name": "a", "levelno": 40, "msg": message})))
    failed, working, logger = Destination(down=True), Destination(), logging.RootLogger(0)
    logger.handlers = [failed, working]
    with QueueListener(q, *([logger] if nested else logger.handlers)) as listener:
        assert working.complete.wait(10)
        assert len(q) == 10
        if restart:
            listener.stop()
            listener.start()
        failed.down = False
        assert q.join(30)
    assert (failed.messages, working.messages) == (messages, messages * (1 + restart))


def put(q: Queue, messages: str) -> None:
    for message in messages:
        q.put(encode(logging.makeLogRecord({"name": "a", "levelno": 40, "msg": message})))


def run(q: Queue, messages: str, *handlers: logging.Handler) -> None:
    put(q, messages)
    with QueueListener(q, *handlers):
        pass


def test_filters_modify_but_cannot_reject_a_record_after_a_restart(open_queue: OpenQueue) -> None:
    q, handler, verdicts = open_queue(), Destination(down=True), iter([True])
    handler.addFilter(lambda record: next(verdicts, False))
    handler.addFilter(lambda record: setattr(record, "msg", record.msg + "0") or True)
    run(q, "1", handler)
    handler.down = False
    run(q, "", handler)
    assert (handler.messages, len(q)) == (["10"], 0)


@pytest.mark.parametrize("corrupt", [False, True])
def test_unreliable_progress_loses_nothing(open_queue: OpenQueue, corrupt: bool) -> None:
    q, failed = open_queue(), Destination(down=True)
    handlers = [MemoryHandler(9, target=each) for each in (failed, Destination())]
    run(q, "1", *handlers)
    failed.down, progress = False, Path(q.path, "listener")
    if corrupt:
        progress.write_bytes(progress.read_bytes().rstrip(b"\0")[:-1])
    run(q, "", *reversed(handlers))
    assert (failed.messages, len(q), state_file.load(progress)) == (["1"], 0, [])


def test_destroy_removes_the_progress(spool: Path) -> None:
    with Queue(spool) as q:
        run(q, "1", Destination(down=True))
    destroy(spool)
    assert not spool.exists()


def test_a_full_backlog_pauses_reading(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "BACKLOG_RECORDS", 2)
    q, failed, working = open_queue(), Destination(down=True), Destination()
    working.name = "working"
    run(q, "12345", failed, working)
    assert working.messages == ["1", "2"]
    failed.down = False
    run(q, "", failed, working)
    assert failed.messages == working.messages == list("12345")


def test_a_backlog_that_fills_the_queue_is_reported(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "PAUSE_S", 0.001)
    q, failed, working = open_queue(capacity=2), Destination(down=True), logging.Handler()
    reported = threading.Event()
    working.emit = lambda record: "failed handler <Destination" in record.msg and reported.set()
    put(q, "12")
    with QueueListener(q, failed, working):
        assert reported.wait(20)
        failed.down = False
        assert q.join(30)
    assert failed.messages == ["1", "2"]


@pytest.mark.parametrize("limit", ["waiting put", "dropped put", "backlog"])
def test_a_full_backlog_does_not_block_a_working_handler(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(module, "PAUSE_MAX_S", 0.001)
    if limit == "backlog":
        monkeypatch.setattr(module, "BACKLOG_RECORDS", 3)
    q = open_queue(capacity=None if limit == "backlog" else 3)
    failed, working, messages = Destination(down=True), Destination(), list("3456789")
    put(q, "345")
    with QueueListener(q, failed, working) as listener:
        if limit == "dropped put":
            # Hide the waiting puts below, so that only the drop can make the listener free space.
            monkeypatch.setattr(Queue, "_producer_blocked", lambda self: False)
            assert q.put(b"dropped", timeout=0, on_full="drop") is None
        for message in "6789":
            record = logging.makeLogRecord({"name": "a", "levelno": 40, "msg": message})
            q.put(encode(record), timeout=10)
        assert working.complete.wait(10)
        failed.down = False
        assert q.join(30)
    dead = [decode(each.body).msg for each in q.dead]
    assert working.messages == sorted(failed.messages + dead) == messages
    assert listener.dead_lettered == len(dead)


@pytest.mark.parametrize("why", ["no handler works", "the dead-letter queue is full"])
def test_a_full_backlog_stays_queued(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    def pause(failures: int) -> float:
        failed.down = failures < 10
        return 0

    monkeypatch.setattr(module, "_NO_SPACE_RETRY_S", 3600)
    monkeypatch.setattr(module, "_pause", pause)
    monkeypatch.setattr(module, "BACKLOG_RECORDS", 3)
    q, failed = open_queue(), Destination(down=True)
    working = [] if why == "no handler works" else [Destination()]
    put(q, "012345")
    with q.consumer() as consumer:
        consumer.reserve().dead_letter("first")
    if working:
        q.dead.queue.set_options(capacity=1)
    with QueueListener(q, MemoryHandler(9, target=failed), *working):
        assert q.join(30)
    for handler in failed, *working:
        assert handler.messages == list("12345")
    assert len(q.dead) == 1


@pytest.mark.parametrize("other", ["discards", "filters", "fails later"])
def test_a_backlog_is_dead_lettered_only_while_another_handler_writes(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    def pause(failures: int) -> float:
        if failures >= 50:
            failed.down = second.down = False
        return 0

    def accept(record: logging.LogRecord) -> bool:
        second.down |= record.msg == "4" and failed.down
        return other == "fails later"

    monkeypatch.setattr(module, "_pause", pause)
    monkeypatch.setattr(module, "BACKLOG_RECORDS", 3)
    q, failed = open_queue(), Destination(down=True)
    second: Any = logging.NullHandler() if other == "discards" else Destination()
    second.addFilter(accept)
    put(q, "123456789")
    with QueueListener(q, failed, second):
        assert q.join(30)
    if other == "fails later":
        assert second.messages == list("123456789")
    else:
        assert (failed.messages, len(q.dead)) == (list("123456789"), 0)


def test_a_handler_that_rejects_the_test_message_continues(open_queue: OpenQueue) -> None:
    q, handler, numbers = open_queue(), logging.Handler(), []
    handler.emit = lambda record: numbers.append(int(record.msg))
    run(q, "1x23", handler)
    assert (numbers, len(q), len(q.dead)) == ([1, 2, 3], 0, 1)


@pytest.mark.parametrize("change", ["listener", "logger", "parent", "target", "buffer", "removal"])
def test_the_backlog_of_a_removed_handler_goes_to_the_current_handlers(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    monkeypatch.setattr(module, "PAUSE_MAX_S", 0.001)
    q, old, new, working = open_queue(), Destination(down=True), Destination(), Destination()
    working.name, memory, logger = "working", MemoryHandler(9, target=old), logging.getLogger("a")
    monkeypatch.setattr(logger, "handlers", [old])
    entries = {"listener": old, "target": memory, "buffer": memory, "parent": logger.getChild("b")}
    put(q, "89")
    with QueueListener(q, entries.get(change, logger), working) as listener:
        assert working.complete.wait(30)
        if change in ("listener", "buffer"):
            listener.handlers = (new, working)
        elif change == "target":
            memory.setTarget(new)
        else:
            logger.handlers = [] if change == "removal" else [new]
        put(q, "0")
        assert q.join(30)
    assert working.messages == list("890")
    assert new.messages == ([] if change == "removal" else list("890"))


def test_removing_a_handler_at_shutdown_keeps_its_backlog(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "PAUSE_MAX_S", 3600)
    q, working = open_queue(), Destination()
    put(q, "89")
    with QueueListener(q, Destination(down=True), working) as listener:
        assert working.complete.wait(30)
        listener.handlers = (working,)
    assert len(q) == 2


def test_a_temporarily_attached_handler_does_not_stall_the_listener(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "PAUSE_MAX_S", 0.001)
    q, router, target, numbers = open_queue(), logging.Handler(), logging.Handler(), []

    def emit(record: logging.LogRecord) -> None:
        router.target = target
        target.handle(record)
        router.target = None

    router.emit, target.emit = emit, lambda record: numbers.append(int(record.msg))
    put(q, "x1")
    with QueueListener(q, router):
        assert q.join(30)
    assert (numbers, len(q.dead)) == ([1], 1)


def test_an_intermittent_connection_causes_no_dead_letter(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "PAUSE_MAX_S", 0.001)
    q, handler, states = open_queue(), Destination(), iter("-----+--+---")

    def emit(record: logging.LogRecord) -> None:
        handler.down = next(states, "+") == "-"
        Destination.emit(handler, record)

    handler.emit = emit
    deliver(q, handler, "1")
    assert (handler.messages, len(q.dead)) == (["1"], 0)


@pytest.mark.skipif(os.geteuid() != 0, reason="requires root")
def test_the_progress_belongs_to_the_owner_of_the_queue(open_queue: OpenQueue) -> None:
    q = open_queue()
    os.chown(Path(q.path, "meta"), 1001, 1002)
    run(q, "1", Destination(down=True))
    status = Path(q.path, "listener").stat()
    assert (status.st_uid, status.st_gid) == (1001, 1002)


def test_the_progress_does_not_count_as_disk_usage(open_queue: OpenQueue) -> None:
    q = open_queue()
    run(q, "1", Destination(down=True))
    with inspect(q.path) as view:
        assert read_stats(view).disk_bytes == q.stats().disk_bytes


@pytest.mark.parametrize("limit", ["backlog", "capacity"])
def test_a_long_outage_does_not_block_a_periodic_listener(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(module, "_pause", lambda failures: 3600)
    monkeypatch.setattr(module, "_OUTAGE_S", 3600)
    if limit == "backlog":
        monkeypatch.setattr(module, "BACKLOG_RECORDS", 3)
    q = open_queue(capacity=3 if limit == "capacity" else None)
    failed, working = Destination(down=True), Destination()
    working.name = "working"
    run(q, "123", failed, working)
    if limit == "capacity":
        assert q.put(b"dropped", timeout=0, on_full="drop") is None
    run(q, "", failed, working)
    assert len(q.dead) == 0
    monkeypatch.setattr(module, "_OUTAGE_S", 0)
    for messages in ["456789"] if limit == "backlog" else ["", "45", "67", "89"]:
        run(q, messages, failed, working)
        assert len(q) == 1
    assert working.messages == list("123456789")
    failed.down = False
    run(q, "", failed, working)
    assert failed.messages + [decode(x.body).msg for x in q.dead] == working.messages


def test_a_periodic_listener_keeps_the_backlog_of_a_handler_that_makes_progress(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_pause", lambda failures: 3600)
    monkeypatch.setattr(module, "_OUTAGE_S", 0)
    monkeypatch.setattr(module, "BACKLOG_RECORDS", 3)
    q, limited, working = open_queue(), Destination(), Destination()
    working.name = "working"
    limited.emit = lambda x: Destination.emit(limited, x) or setattr(limited, "down", True)
    put(q, "123456")
    for _ in range(6):
        limited.down = False
        run(q, "", limited, working)
    assert limited.messages == working.messages == list("123456")


def test_a_limit_on_bytes_gets_a_backoff_after_an_unwritable_record(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def emit(record: logging.LogRecord) -> None:
        if record.msg == "x" or (len(record.msg) > 1000 and not pauses):
            raise RuntimeError

    q, handler, pauses = open_queue(), logging.Handler(), []
    monkeypatch.setattr(module, "_pause", lambda failures: pauses.append(failures) or 0)
    handler.emit = emit
    put(q, "x")
    with QueueListener(q, handler):
        assert q.join(30)
        pauses.clear()  # The next backoff ends the rate limit.
        put(q, ["long" * 500])
        assert q.join(30)
    assert len(q.dead) == 1


def test_an_unwritable_record_near_the_end_of_the_backlog_is_dead_lettered(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_pause", lambda failures: 0)
    q, handler = open_queue(), logging.Handler()
    handler.emit = lambda record: int(record.msg)
    put(q, "x1y2")
    with QueueListener(q, handler):
        assert q.join(30)
    assert len(q.dead) == 2


@pytest.mark.parametrize("burst", [1, 2])
@pytest.mark.parametrize("rejected", [2, 3, 4, 8, 9])
def test_a_rate_limit_that_resembles_an_unwritable_record_causes_no_dead_letter(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, burst: int, rejected: int
) -> None:
    def emit(record: logging.LogRecord) -> None:
        if record.msg == "1":
            limited.set()
        if record.msg == "x" or (limited.is_set() and not next(allowed)):
            raise RuntimeError

    q, handler, limited = open_queue(), logging.Handler(), threading.Event()
    allowed = itertools.chain([False] * 2, itertools.cycle([True] * burst + [False] * rejected))
    monkeypatch.setattr(module, "_pause", lambda failures: pauses.append(failures) or 0)
    pauses: list[int] = []
    handler.emit = lambda record: (record.msg != "x" and pauses) or emit(record)
    put(q, "x")
    with QueueListener(q, handler):
        assert q.join(30)
        pauses.clear()  # The next backoff ends the rate limit.
        put(q, "1")
        assert q.join(30)
    assert limited.is_set() and len(q.dead) == 1


@pytest.mark.parametrize(
    ("cause", "limit", "crashes", "written"),
    [
        ("emit", 4, 2, "345"),
        ("emit", 4, 5, "45"),
        ("flush", 4, 5, "45"),
        ("emit", None, 5, "53"),
        ("outage", 4, 7, "12345"),
        ("outage", None, 7, "12345"),
    ],
)
def test_crashes_affect_only_the_record_that_was_being_written(
    open_queue: OpenQueue,
    run_python: RunPython,
    cause: str,
    limit: int | None,
    crashes: int,
    written: str,
) -> None:
    script = """
        import logging, os, signal, sys
        from mpqueue.logging import QueueListener, listener
        cause, seen = sys.argv[2], []
        class Crashes(logging.Handler):
            def emit(self, record):
                if cause == "outage":
                    raise ConnectionError
                seen.append(record.msg)
                if cause == "emit" and "3" in seen:
                    os._exit(0)
        if cause == "flush":
            Crashes.flush = lambda self: "3" in seen and os._exit(0)
        logging.raiseExceptions = False
        listener._pause = lambda failures: os._exit(0)
        QueueListener(sys.argv[1], Crashes()).start()
        signal.pause()
        """
    q, handler = open_queue(max_attempts=limit), Destination()
    put(q, "1234")
    for _ in range(crashes):
        run_python(script, q.path, cause)
    run(q, "5", handler)
    delayed = ["3"] * q.stats().delayed_items  # Without a limit, the record waits for a backoff.
    assert (handler.messages + delayed, len(q)) == (list(written), len(delayed))
    assert [decode(x.body).msg for x in q.dead] == ([] if "3" in written else ["3"])


@pytest.mark.parametrize("period", [3, 4, 5])
def test_a_rate_limit_during_stop_causes_no_dead_letter(open_queue: OpenQueue, period: int) -> None:
    def emit(record: logging.LogRecord) -> None:
        listener._stopping.wait()
        if next(calls) % period:
            raise RuntimeError(429)

    q, handler, calls = open_queue(), logging.Handler(), itertools.count()
    handler.emit = emit
    put(q, "12345")
    with (listener := QueueListener(q, handler)):
        pass
    assert len(q.dead) == 0


def test_the_shared_crashes_of_another_consumer_cause_no_dead_letter(
    open_queue: OpenQueue, run_python: RunPython
) -> None:
    script = """
        import mpqueue, os, sys
        consumer = mpqueue.Queue(sys.argv[1]).consumer()
        items = [consumer.reserve(0) for _ in range(3)]
        os._exit(0)
        """
    q, handler = open_queue(max_attempts=2), Destination()
    put(q, "123")
    for _ in range(2):
        run_python(script, q.path)
    run(q, "", handler)
    assert handler.messages == list("123")


@pytest.mark.parametrize("link", [os.link, os.symlink])
def test_the_progress_is_not_written_through_a_link(
    open_queue: OpenQueue, tmp_path: Path, link: Any
) -> None:
    q, other = open_queue(), tmp_path / "other"
    other.write_text("unrelated")
    link(other, Path(q.path, "listener"))
    run(q, "1", Destination(down=True))
    assert other.read_text() == "unrelated"
