"""QueueListener acks a record only after its handlers wrote it, and retries when one fails.

A record that can never be written is dead-lettered so that it does not block later records.
"""

import contextlib
import errno
import http.server
import io
import logging
import logging.handlers
import sqlite3
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue, RunPython
from mpqueue.logging import QueueHandler, QueueListener
from mpqueue.logging import listener as module


class Collector(logging.Handler):
    """A handler that fails once with each of `failures`, in order, and then collects messages."""

    def __init__(self, *failures: BaseException, level: int = logging.NOTSET) -> None:
        super().__init__(level)
        self.got: list[str] = []
        self.failures = list(failures)
        self.errors = 0
        self.emitted = threading.Semaphore(0)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            if self.failures:
                raise self.failures.pop(0)
            self.got.append(record.getMessage())
        except Exception:
            self.handleError(record)
        finally:
            self.emitted.release()

    def handleError(self, record: logging.LogRecord) -> None:
        self.errors += 1


@pytest.fixture(autouse=True)
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAUSE_S", 0.0)


def _log(q: mpqueue.Queue, *messages: str) -> None:
    logger = logging.Logger("app")
    logger.addHandler(QueueHandler(q))
    for message in messages:
        logger.info(message)


def test_stop_handles_all_earlier_records(open_queue: OpenQueue) -> None:
    """This matches the standard library. The handler blocks on the first record until stop()."""
    q = open_queue(durability="none")

    class Waits(Collector):
        def emit(self, record: logging.LogRecord) -> None:
            listener._stopping.wait()
            super().emit(record)

    handler = Waits()
    listener = QueueListener(q, handler)
    listener.start()
    _log(q, *map(str, range(500)))
    listener.stop()
    assert handler.got == list(map(str, range(500)))
    assert len(q) == 0 and not q.stats().consumer_attached
    listener.stop()  # A second stop() is a no-op.


def test_stop_does_not_affect_the_next_listener(open_queue: OpenQueue) -> None:
    """stop() puts no sentinel in the shared queue. Later records go to the next listener."""
    q = open_queue()
    first, second = Collector(), Collector()
    with QueueListener(q, first):
        _log(q, "a")
    _log(q, "b")
    assert q.stats().items_enqueued == 2
    with QueueListener(q, second):
        pass
    assert (first.got, second.got) == (["a"], ["b"])


def test_stop_without_draining_leaves_the_rest(open_queue: OpenQueue) -> None:
    q = open_queue()
    inside, resume = threading.Event(), threading.Event()

    class Slow(Collector):
        def emit(self, record: logging.LogRecord) -> None:
            inside.set()
            resume.wait()
            super().emit(record)

    handler = Slow()
    listener = QueueListener(q, handler)
    _log(q, "in flight", "left", "left too")
    listener.start()
    inside.wait()
    stopper = threading.Thread(target=listener.stop, kwargs={"drain": False})
    stopper.start()
    while not listener._stopping.is_set():
        pass
    resume.set()
    stopper.join()
    assert handler.got == ["in flight"] and len(q) == 2


def test_stop_does_not_wait_for_later_records(open_queue: OpenQueue) -> None:
    q = open_queue()
    handler = Collector()

    class LogsOnEmit(Collector):
        """A handler that puts a new record for each record it receives."""

        def emit(self, record: logging.LogRecord) -> None:
            super().emit(record)
            q.put(mpqueue.logging.encode(record))  # QueueHandler would end this loop.

    handler = LogsOnEmit()
    listener = QueueListener(q, handler)
    listener.start()
    _log(q, "first")
    handler.emitted.acquire()
    listener.stop()
    assert len(q) == 1


def test_record_is_retried_when_a_handler_fails(open_queue: OpenQueue) -> None:
    """Handlers report errors to handleError() without raising. An ack would lose the record."""
    q = open_queue()
    handler = Collector(OSError("disk full"), OSError("still"), OSError("the test message"))
    other = Collector()
    with QueueListener(q, other, handler, max_attempts=1):
        _log(q, "first", "second")
        assert q.join(30)
    stats = q.stats()
    assert handler.got == ["first", "second"], "retries must preserve the order"
    assert other.got == ["first", "second"], "a handler that succeeded must see no duplicates"
    assert handler.errors == 3, "the handler's own handleError must still be called"
    assert (stats.dead_items, stats.items_acked) == (0, 2)


def test_failing_handler_does_not_block_stop(open_queue: OpenQueue) -> None:
    q = open_queue()

    class Broken(Collector):
        def emit(self, record: logging.LogRecord) -> None:
            self.failures = [OSError("for ever")]
            super().emit(record)

    handler = Broken()
    listener = QueueListener(q, handler)
    listener.start()
    _log(q, "kept")
    handler.emitted.acquire()
    listener.stop()
    assert handler.got == [] and len(q) == 1
    again = Collector()
    with QueueListener(q, again):
        pass
    assert again.got == ["kept"]


@pytest.mark.parametrize("where", ["emit raises", "flush raises", "target fails"])
def test_emit_flush_and_target_failures_are_detected(open_queue: OpenQueue, where: str) -> None:
    q = open_queue()
    inner = Collector(OSError("once")) if where == "target fails" else Collector()
    failures = [OSError("once")]

    class Raises(Collector):
        def emit(self, record: logging.LogRecord) -> None:
            if where == "emit raises" and failures:
                raise failures.pop()
            inner.emit(record)

        def flush(self) -> None:
            if where == "flush raises" and failures:
                raise failures.pop()

    handler: logging.Handler = Raises()
    if where == "target fails":
        handler = logging.handlers.MemoryHandler(100, target=inner)
    with QueueListener(q, handler):
        _log(q, "message")
        inner.emitted.acquire()
    assert inner.got.count("message") == (2 if where == "flush raises" else 1)
    assert inner.got[-1] == "message" and len(q) == 0


def test_a_buffer_is_flushed_before_the_ack(open_queue: OpenQueue) -> None:
    q = open_queue()
    unacked: list[int] = []

    class Target(Collector):
        def emit(self, record: logging.LogRecord) -> None:
            unacked.append(len(q))
            super().emit(record)

    target = Target()
    with QueueListener(q, logging.handlers.MemoryHandler(100, target=target)):
        _log(q, "one")
        target.emitted.acquire()
    assert unacked == [1]


def test_record_that_cannot_be_formatted_is_dead_lettered(open_queue: OpenQueue) -> None:
    """A record that lacks a field used by the format must not block later records."""
    q = open_queue()
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(logging.Formatter("%(request)s %(message)s"))
    errors: list[logging.LogRecord] = []
    handler.handleError = errors.append  # type: ignore[method-assign]
    logger = logging.Logger("app")
    logger.addHandler(QueueHandler(q))
    logger.info("without")
    logger.info("with", extra={"request": "r1"})
    with QueueListener(q, handler, max_attempts=3) as listener:
        while len(q):  # stop() would leave a failing record to the next listener
            time.sleep(0.001)
    assert stream.getvalue() == "r1 with\n"
    assert listener.dead_lettered == 1 and len(q.dead) == 1 and len(q) == 0
    assert [record.name for record in errors] == ["app"] * 3 + ["mpqueue.logging"] * 2
    assert handler.handleError == errors.append, "the original handleError must be restored"


def test_malformed_item_is_reported_to_the_handlers(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"\xffjust a line")
    handler = Collector()
    with QueueListener(q, handler):
        _log(q, "next")
    shown, after = handler.got
    assert "is not a log record" in shown and "\\xffjust a line" in shown
    assert after == "next" and len(q) == 0


def test_respect_handler_level(open_queue: OpenQueue) -> None:
    q = open_queue()
    errors_only, all_levels = Collector(level=logging.ERROR), Collector()
    with QueueListener(q, errors_only, all_levels, respect_handler_level=True):
        _log(q, "info")
    assert (errors_only.got, all_levels.got) == ([], ["info"])
    ignored = Collector(level=logging.ERROR)
    with QueueListener(q, ignored):
        _log(q, "info")
    assert ignored.got == ["info"]


def test_a_sealed_queue_ends_the_listener(open_queue: OpenQueue) -> None:
    q = open_queue()
    _log(q, "last")
    q.seal()
    handler = Collector()
    listener = QueueListener(q, handler)
    listener.start()
    thread = listener._thread
    assert thread is not None
    thread.join()
    assert handler.got == ["last"]
    listener.stop()


def test_start_acquires_the_consumer_role_or_raises(open_queue: OpenQueue, spool: Path) -> None:
    q = open_queue()
    with QueueListener(spool, Collector()) as listener:
        with pytest.raises(RuntimeError):
            listener.start()
        with pytest.raises(mpqueue.ConsumerBusy):
            QueueListener(q, Collector()).start()
    with QueueListener(q, Collector()):
        pass
    with pytest.raises(ValueError, match="at least one handler"):
        QueueListener(q).start()
    with pytest.raises(ValueError, match="max_attempts"):
        QueueListener(q, max_attempts=0)


def test_a_killed_listener_loses_nothing(
    spool: Path, tmp_path: Path, run_python: RunPython
) -> None:
    """A listener killed between the write and the ack causes the record to be redelivered."""
    out = tmp_path / "out"
    script = """
        import logging, os, signal, sys
        import mpqueue
        from mpqueue.logging import QueueListener, QueueHandler
        q = mpqueue.Queue(sys.argv[1], segment_size=1 << 20, durability="none")
        log = logging.Logger("app")
        log.addHandler(QueueHandler(q))
        for number in range(5):
            log.info("%d", number)
        if os.fork() == 0:
            dies = logging.Handler()
            dies.addFilter(lambda record: record.msg == "2" and signal.raise_signal(signal.SIGKILL))
            QueueListener(q, logging.FileHandler(sys.argv[2]), dies).start()
            signal.pause()
        _, status = os.wait()
        assert os.WTERMSIG(status) == signal.SIGKILL
        with QueueListener(q, logging.FileHandler(sys.argv[2])):
            pass
        assert len(q) == 0
        """
    run_python(script, spool, out)
    assert out.read_text().split() == ["0", "1", "2", "2", "3", "4"]


@pytest.mark.extended
def test_a_forked_child_has_no_listener(spool: Path, tmp_path: Path, run_python: RunPython) -> None:
    """stop() and exit in the child neither hang nor end the parent's listener."""
    out = tmp_path / "out"
    run_python(
        """
        import logging, os, sys, warnings
        import mpqueue
        from mpqueue.logging import QueueListener, QueueHandler
        warnings.simplefilter("ignore", DeprecationWarning)
        file = logging.FileHandler(sys.argv[2])
        listener = QueueListener(sys.argv[1], file)
        listener.start()
        log = logging.Logger("app")
        log.addHandler(QueueHandler(sys.argv[1]))
        log.info("before")
        # CPython deadlocks in a child that is forked while another thread writes to a file object.
        with mpqueue.Queue(sys.argv[1]) as q:
            q.join()
        pid = os.fork()
        if pid == 0:
            log.info("child")
            try:
                listener.start()
            except mpqueue.ConsumerBusy:
                listener.stop()
            sys.exit(0)
        assert os.waitpid(pid, 0)[1] == 0
        log.info("after")
        listener.stop()
        """,
        spool,
        out,
    )
    assert out.read_text().split() == ["before", "child", "after"]


@pytest.mark.extended
def test_listener_does_not_block_other_greenlets(spool: Path, run_python: RunPython) -> None:
    """gevent turns the listener thread into a greenlet, so a blocking call would hang them all."""
    pytest.importorskip("gevent")
    run_python(
        """
        from gevent import monkey
        monkey.patch_all()
        import logging, sys, threading
        import gevent
        from mpqueue.logging import QueueHandler, QueueListener

        class Memory(logging.Handler):
            seen = []
            def emit(self, record):
                self.seen.append(record.getMessage())

        handler = QueueHandler(sys.argv[1], durability="none")
        log = logging.Logger("app")
        log.addHandler(handler)
        with QueueListener(sys.argv[1], Memory()):
            for number in range(20):
                log.info("%d", number)
                while len(Memory.seen) <= number:  # The idle listener must yield to this greenlet.
                    gevent.sleep(0)
            for number in range(500):
                log.info("more")
            gevent.sleep(0)
            assert len(Memory.seen) < 520, "a busy listener must also yield"
        assert len(Memory.seen) == 520
        handler.close()
        """,
        spool,
    )


@pytest.mark.parametrize("wait", [True, False], ids=["running", "stopping"])
@pytest.mark.parametrize(
    "error", [OSError(errno.EMSGSIZE, "too long"), OSError("HTTP 413"), ValueError("bad")], ids=str
)
def test_an_unwritable_record_is_dead_lettered(
    open_queue: OpenQueue, error: Exception, wait: bool
) -> None:
    class Rejects(Collector):
        def emit(self, record: logging.LogRecord) -> None:
            if not wait:
                listener._stopping.wait()
            if record.getMessage() == "unwritable":
                raise error
            super().emit(record)

    q, handler, other = open_queue(), Rejects(), Collector()
    _log(q, "unwritable", "next")
    listener = QueueListener(q, handler, other)
    with listener:
        if wait:
            q.join()
    # The notice precedes the next record if the listener's batch ended between the two records.
    notice, following = sorted(handler.got[-2:])
    assert "dead-lettered" in notice and following == "next"
    assert other.got == ["unwritable", *handler.got[-2:]]
    assert [mpqueue.logging.decode(each.body).msg for each in q.dead] == ["unwritable"]


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.ECONNREFUSED])
@pytest.mark.parametrize("failures", [20, 21])
def test_an_outage_dead_letters_nothing(open_queue: OpenQueue, code: int, failures: int) -> None:
    q = open_queue(max_attempts=2, codec="bytes+zstd")
    handler = Collector(*[OSError(code, "outage")] * failures)
    _log(q, "first", "second")
    with QueueListener(q, handler):
        q.join()
    assert (handler.got[-2:], len(q.dead)) == (["first", "second"], 0)


@pytest.mark.parametrize("buffered", [False, True])
@pytest.mark.parametrize("kind", ["socket", "file", "memory"])
def test_a_handler_that_drops_records_silently_loses_nothing(
    open_queue: OpenQueue, tmp_path: Path, kind: str, buffered: bool
) -> None:
    q = open_queue()
    _log(q, "kept")
    handler: logging.Handler = {
        "socket": lambda: logging.handlers.SocketHandler("/nonexistent", None),
        "file": lambda: logging.FileHandler(tmp_path / "log", "w"),
        "memory": lambda: logging.handlers.MemoryHandler(9, target=Collector()),
    }[kind]()
    handler.close()  # As logging.shutdown() and dictConfig() do.
    if buffered:
        handler = logging.handlers.MemoryHandler(9, target=handler)
    with QueueListener(q, handler):
        pass
    assert len(q) == 1


def test_a_record_that_a_disconnected_target_filters_out_is_acked(open_queue: OpenQueue) -> None:
    q, target = open_queue(), logging.handlers.SocketHandler("/nonexistent", None)
    target.addFilter(lambda record: False)
    _log(q, "unwanted")
    with QueueListener(q, logging.handlers.MemoryHandler(9, target=target)):
        pass
    assert (len(q), len(q.dead)) == (0, 0)


@pytest.mark.extended
@pytest.mark.parametrize(("status", "left"), [(204, 0), (400, 1), (401, 1), (308, 1), (503, 1)])
def test_an_http_error_status_is_an_outage(open_queue: OpenQueue, status: int, left: int) -> None:
    q = open_queue()
    _log(q, "record")
    with _http_handler(lambda path: status) as handler, QueueListener(q, handler):
        pass
    assert (len(q), len(q.dead), "getConnection" in vars(handler)) == (left, 0, False)


@contextlib.contextmanager
def _http_handler(respond: Callable[[str], int]) -> Iterator[logging.Handler]:
    """Yield a handler whose server answers with the status `respond(path)`."""

    class Server(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status = respond(self.path)
            with contextlib.suppress(ConnectionError):
                self.send_response(status)
                self.end_headers()

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Server) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield logging.handlers.HTTPHandler(f"127.0.0.1:{server.server_port}", "/")
        server.shutdown()


def test_a_record_that_an_http_server_rejects_does_not_block_later_ones(
    open_queue: OpenQueue,
) -> None:
    q = open_queue()
    record = {"msg": "big", "levelno": logging.ERROR, "payload": "x" * 5000}
    QueueHandler(q).handle(logging.makeLogRecord(record))
    _log(q, "later")
    server = _http_handler(lambda path: 414 if len(path) > 5000 else 204)
    with server as handler, QueueListener(q, handler):
        pass
    assert (len(q), len(q.dead)) == (0, 1)


def test_an_ignored_record_does_not_show_that_an_http_server_works(open_queue: OpenQueue) -> None:
    q = open_queue()
    for level in logging.ERROR, logging.INFO:
        QueueHandler(q).handle(logging.makeLogRecord({"msg": "record", "levelno": level}))
    with _http_handler(lambda path: 400) as handler:
        emit = handler.emit
        handler.emit = lambda record: record.levelno >= logging.ERROR and emit(record)
        with QueueListener(q, handler):
            pass
    assert len(q.dead) == 0


def test_an_http_server_that_never_answers_does_not_block_other_handlers(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue.logging.wrappers._NETWORK_TIMEOUT_S", 0.01)
    q, other, finished = open_queue(), Collector(), threading.Event()
    _log(q, "first", "second")
    with _http_handler(lambda path: finished.wait() and 204) as handler:
        with QueueListener(q, handler, other):
            pass
        finished.set()
    assert (other.got, len(q)) == (["first", "second"], 2)


def test_a_database_outage_dead_letters_nothing(open_queue: OpenQueue) -> None:
    q, handler = open_queue(), Collector(*[sqlite3.OperationalError("database is locked")] * 20)
    _log(q, "first", "second")
    with QueueListener(q, handler):
        q.join()
    assert (handler.got[-2:], len(q.dead)) == (["first", "second"], 0)


def test_a_report_that_a_handler_cannot_write_is_printed(
    open_queue: OpenQueue, capsys: pytest.CaptureFixture[str]
) -> None:
    q = open_queue()
    _log(q, "first", "second")
    with QueueListener(q, Collector(*[OSError(errno.EMSGSIZE, "too long")] * 100)):
        q.join()
    assert capsys.readouterr().err.count("was dead-lettered") == 2
    q.dead.redrive()
    with QueueListener(q, handler := Collector()):
        pass
    assert handler.got == ["first", "second"]


async def _never_awaited(*_: object) -> None:
    pass


@pytest.mark.parametrize("name", ["emit", "handle", "flush"])
@pytest.mark.parametrize("buffered", [False, True])
def test_an_async_handler_is_refused(open_queue: OpenQueue, name: str, buffered: bool) -> None:
    q = open_queue(durability="none")
    _log(q, "kept")
    handler = Collector()
    given = logging.handlers.MemoryHandler(10, target=handler) if buffered else handler
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(handler, name, _never_awaited)
        with pytest.raises(TypeError, match=rf"Collector.{name}\(\) is asynchronous"):
            QueueListener(q, given).start()
    assert len(q) == 1 and not q.stats().consumer_attached


@pytest.mark.parametrize("name", ["emit", "handle", "flush", "listener"])
def test_a_returned_coroutine_stops_the_listener(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """A decorator can hide that a method is asynchronous, so start() cannot refuse it."""
    q = open_queue(durability="none")
    _log(q, "kept")
    handler, raised = Collector(), []
    listener = QueueListener(q, handler)
    owner, method = (listener, "handle") if name == "listener" else (handler, name)
    monkeypatch.setattr(owner, method, lambda *_: _never_awaited())
    monkeypatch.setattr(threading, "excepthook", lambda args: raised.append(args.exc_value))
    with listener:
        pass
    assert len(q) == 1
    assert isinstance(raised[0], TypeError) and "is asynchronous" in str(raised[0])


def test_a_record_that_cannot_be_dead_lettered_does_not_block_others(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"first")
    with q.consumer() as c:
        c.reserve().dead_letter("first")
    with mpqueue.Queue(Path(q.path, "dead")) as letters:
        letters.set_options(capacity=1)
    handler = Collector(*[OSError(errno.EMSGSIZE, "too long")] * 2)
    _log(q, "bad", "good")
    with QueueListener(q, handler, max_attempts=2):
        for _ in range(3):
            assert handler.emitted.acquire(timeout=30)
    assert (handler.got, len(q), len(q.dead)) == (["good"], 1, 1)


@pytest.mark.parametrize("route", ["logger", "object", "handler", "subclass"])
def test_a_dispatched_record_is_acked_only_once_written(open_queue: OpenQueue, route: str) -> None:
    """The outage outlasts max_attempts, and the working handler receives each record once."""
    q, out = open_queue(durability="none"), logging.Logger("out")
    working, failing = Collector(), Collector(*[OSError(errno.ENOSPC, "full")] * 7)
    out.handlers = [working, failing]
    methods = {"handle": lambda self, record: out.handle(record)}
    if route == "subclass":
        listener = type("Listener", (QueueListener,), methods)(q)
    elif route == "handler":
        listener = QueueListener(q, type("H", (logging.Handler,), {"emit": methods["handle"]})())
    else:
        listener = QueueListener(q, out if route == "logger" else type("H", (), methods)())
    _log(q, "a", "b")
    q.seal()
    with listener:
        listener._thread.join()
    assert (working.got, failing.got, len(q), len(q.dead)) == (["a", "b"], ["a", "b"], 0, 0)


def test_overlapping_listeners_restore_the_handlers(tmp_path: Path) -> None:
    handler = Collector()
    before = set(vars(handler))
    with contextlib.ExitStack() as stack:
        listeners = []
        for name in "ab":
            q = stack.enter_context(mpqueue.Queue(tmp_path / name, durability="none"))
            listeners.append(stack.enter_context(QueueListener(q, handler)))
            _log(q, name)
            handler.emitted.acquire()
        listeners[0].stop()
        handler.failures = [OSError("down")]
        _log(q, "c")
        handler.emitted.acquire()
        handler.emitted.acquire()
    assert (handler.got, set(vars(handler))) == (["a", "b", "c"], before)


@pytest.mark.parametrize("replacement", ["", "other\n"])
@pytest.mark.parametrize("mode", ["a", "w"])
def test_a_deleted_log_file_is_reopened(
    open_queue: OpenQueue, tmp_path: Path, mode: str, replacement: str
) -> None:
    q, path = open_queue(), tmp_path / "app.log"
    with contextlib.closing(logging.FileHandler(path, mode)) as handler, QueueListener(q, handler):
        path.unlink()
        if replacement:
            path.write_text(replacement)
        _log(q, "one", "two")
    assert (path.read_text(), len(q)) == (replacement + "one\ntwo\n", 0)


@pytest.mark.parametrize(
    ("kind", "kept"), [("stream", 2), ("link", 2), ("seen", 2), ("temporary", 0), ("reader", 0)]
)
def test_records_are_not_acked_into_a_deleted_stream(
    open_queue: OpenQueue, tmp_path: Path, kind: str, kept: int
) -> None:
    q, path = open_queue(), tmp_path / "app.log"
    with contextlib.ExitStack() as stack:
        stream = stack.enter_context(path.open("a+" if kind == "seen" else "a"))
        if kind == "temporary":
            stream = stack.enter_context(tempfile.TemporaryFile("w"))
        handler = logging.StreamHandler(stream)
        if kind == "link":
            handler = logging.FileHandler(f"/dev/fd/{stream.fileno()}")
            stack.callback(handler.close)
        elif kind == "reader":
            stack.enter_context(path.open())
        elif kind == "seen":
            with QueueListener(q, handler):
                _log(q, "zero")
        path.unlink()
        with QueueListener(q, handler):
            _log(q, "one", "two")
    assert (len(q), len(q.dead)) == (kept, 0)


@pytest.mark.parametrize(
    ("later", "counts"), [("a", (0, 1)), ("a/c", (2, 0)), ("filtered", (1, 0))]
)
def test_a_bad_file_name_is_not_an_outage_if_a_later_record_is_writable(
    open_queue: OpenQueue, tmp_path: Path, later: str, counts: tuple[int, int]
) -> None:
    class PerTenant(Collector):
        def emit(self, record: logging.LogRecord) -> None:
            (tmp_path / f"log-{record.tenant}").write_text(record.getMessage())

    q, handler = open_queue(), PerTenant()
    handler.addFilter(lambda record: record.tenant != "filtered")
    for tenant in "a/b", later:
        fields = {"name": "app", "msg": "text", "levelno": 40, "tenant": tenant}
        QueueHandler(q).handle(logging.makeLogRecord(fields))
    with QueueListener(q, handler):
        pass
    assert (len(q), len(q.dead)) == counts


def test_a_retried_rollover_keeps_the_backups(open_queue: OpenQueue, tmp_path: Path) -> None:
    outcomes = iter([True, True, *[False] * 6])

    def rotator(source: str, target: str) -> None:
        Path(target).write_text("partial")
        if not next(outcomes, True):
            raise OSError(errno.ENOSPC, "full")
        Path(source).replace(target)

    q = open_queue()
    handler = logging.handlers.RotatingFileHandler(tmp_path / "log", maxBytes=3, backupCount=4)
    handler.rotator = rotator
    _log(q, *"12345")
    with contextlib.closing(handler), QueueListener(q, handler):
        q.join()
    assert [path.read_text().strip() for path in sorted(tmp_path.glob("log*"))] == [*"54321"]


def test_a_list_of_handlers_is_rejected(open_queue: OpenQueue) -> None:
    listener = QueueListener(open_queue(), [Collector()])  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="separate argument"), listener:
        pass


@pytest.mark.parametrize("case", ["own handler", "inherited handler", "disabled logger"])
def test_a_listener_without_a_destination_is_refused(open_queue: OpenQueue, case: str) -> None:
    q, logger = open_queue(), logging.Logger("child")
    logger.parent = logging.Logger("parent")
    logger.parent.addHandler(handler := QueueHandler(q))
    logger.warning("kept")
    if case == "disabled logger":
        logger.addHandler(logging.StreamHandler())
        logger.disabled = True
    target = handler if case == "own handler" else logger
    with pytest.raises(ValueError, match="would discard every record"), QueueListener(q, target):
        pass
    assert len(q) == 1
    with QueueListener(q, target, written := logging.handlers.BufferingHandler(10)):
        pass
    assert written.buffer[0].getMessage() == "kept"


def test_records_from_the_standard_handler_keep_their_attributes(open_queue: OpenQueue) -> None:
    q, logger = open_queue(codec="unsafe-pickle"), logging.Logger("app")
    logger.addHandler(logging.handlers.QueueHandler(q))
    logger.info("paid %d", 5, extra={"order": 7})
    with QueueListener(q, written := logging.handlers.BufferingHandler(10)):
        pass
    [record] = written.buffer
    assert (record.getMessage(), record.levelname, record.order) == ("paid 5", "INFO", 7)


def test_a_failed_start_leaves_the_listener_stopped(open_queue: OpenQueue) -> None:
    q = open_queue()
    QueueHandler(q).handle(logging.makeLogRecord({"msg": "kept", "levelno": logging.INFO}))
    listener = QueueListener(q.path, written := Collector())
    with (
        mock.patch("threading.Thread.start", side_effect=RuntimeError("can't start new thread")),
        pytest.raises(RuntimeError, match="new thread"),
    ):
        listener.start()
    assert (q.stats().consumer_attached, q.stats().members_alive) == (False, 1)
    with listener:
        pass
    assert written.got == ["kept"]


@pytest.mark.parametrize(("form", "queued"), [("lzma", 2), ("bz2", 2), ("gzip", 0)])
def test_records_stay_queued_if_the_compressor_cannot_flush(
    open_queue: OpenQueue, tmp_path: Path, form: str, queued: int
) -> None:
    _log(q := open_queue(), "first", "second")
    with pytest.importorskip(form).open(tmp_path / "log", "at") as stream:
        handler = logging.StreamHandler(stream)
        with mock.patch.object(handler, "handleError"), QueueListener(q, handler):
            pass
    assert len(q) == queued
