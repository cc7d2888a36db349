"""A record is not acked if the handler that it was passed on to could not write it."""

import copy
import errno
import gc
import logging
import logging.handlers
import pickle
import threading
import weakref
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from conftest import OpenQueue
from mpqueue import Queue
from mpqueue.logging import QueueHandler, QueueListener


class Stream:
    full = True
    text = ""

    def write(self, text: str) -> None:
        if self.full:
            raise OSError(errno.ENOSPC, "the disk is full")
        self.text += text


class PassOn(logging.Handler):
    def __init__(self, destination: logging.Handler | logging.Logger) -> None:
        super().__init__()
        self.destination = destination

    def emit(self, record: logging.LogRecord) -> None:
        self.destination.handle(record)


@pytest.fixture
def logger() -> Iterator[logging.Logger]:
    logger = logging.getLogger(__name__)
    logger.propagate = False
    yield logger
    logger.handlers.clear()


@pytest.mark.parametrize("route", ["handler", "handler to logger", "logger", "plain object"])
def test_records_stay_queued_until_they_are_written(
    open_queue: OpenQueue, logger: logging.Logger, route: str
) -> None:
    q, stream = open_queue(), Stream()
    output = logging.StreamHandler(stream)
    if route != "handler":
        logger.addHandler(output)
    routes: dict[str, Any] = {
        "handler": PassOn(output),
        "handler to logger": PassOn(logger),
        "logger": logger,
        "plain object": SimpleNamespace(handle=logger.handle),
    }
    QueueHandler(q).handle(logging.makeLogRecord({"name": "a", "msg": "text", "levelno": 40}))
    with QueueListener(q, routes[route]):
        pass
    assert (len(q), len(q.dead)) == (1, 0)
    stream.full = False
    with QueueListener(q, routes[route]):
        pass
    assert (len(q), stream.text) == (0, "text\n")


class Calls(logging.Handler):
    def __init__(self, function: Any) -> None:
        super().__init__()
        self.function = function

    def emit(self, record: logging.LogRecord) -> None:
        self.function(record)


def listen(q: Any, handler: logging.Handler, records: int = 3) -> tuple[int, int]:
    """Pass new records to a handler. Return the numbers of queued and dead-lettered records."""
    for number in range(records):
        fields = {"name": "a", "msg": f"text {number}", "levelno": 40}
        QueueHandler(q).handle(logging.makeLogRecord(fields))
    with QueueListener(q, handler):
        pass
    return len(q), len(q.dead)


@pytest.mark.parametrize("method", ["handle", "emit"])
def test_a_handler_that_is_created_on_demand_is_watched(open_queue: OpenQueue, method: str) -> None:
    router = Calls(lambda record: getattr(logging.StreamHandler(Stream()), method)(record))
    assert listen(open_queue(), router) == (3, 0)


@pytest.mark.parametrize("text", ["POST 200", "tenant: {}"])
def test_a_failure_to_write_what_a_handler_logs_keeps_the_record(
    open_queue: OpenQueue, logger: logging.Logger, text: str
) -> None:
    logger.addHandler(logging.StreamHandler(Stream()))
    handler = Calls(lambda record: logger.error(text.format(record.getMessage())))
    assert listen(open_queue(), handler) == (3, 0)


def test_a_failure_that_is_reported_to_the_base_class_counts(open_queue: OpenQueue) -> None:
    class Failing(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            try:
                raise ConnectionError("the server is down")
            except ConnectionError:
                super().handleError(record)

    assert listen(open_queue(), Failing()) == (3, 0)


def test_a_full_destination_queue_is_an_outage(open_queue: OpenQueue, tmp_path: Path) -> None:
    q = open_queue()
    with Queue(tmp_path / "destination", capacity=1) as destination:
        handler = QueueHandler(destination, timeout=0)
        assert listen(q, handler) == listen(q, handler, records=0) == (2, 0)
        assert (len(destination), handler.dropped, destination.stats().items_dropped) == (1, 0, 0)


@pytest.mark.parametrize("method", ["prepare", "handle"])
def test_a_record_that_the_listener_rebuilds_is_watched(open_queue: OpenQueue, method: str) -> None:
    def redact(self: QueueListener, record: logging.LogRecord) -> Any:
        rebuilt = logging.makeLogRecord({"msg": "redacted", "levelno": 40, "created": 1.0})
        return getattr(QueueListener, method)(self, rebuilt)

    q = open_queue()
    QueueHandler(q).handle(logging.makeLogRecord({"name": "a", "msg": "text", "levelno": 40}))
    with type("Redacting", (QueueListener,), {method: redact})(q, logging.StreamHandler(Stream())):
        pass
    assert (len(q), len(q.dead)) == (1, 0)


def test_a_quoted_record_is_flushed_before_the_ack(
    open_queue: OpenQueue, logger: logging.Logger
) -> None:
    buffering = logging.handlers.MemoryHandler(100, target=logging.StreamHandler(Stream()))
    logger.addHandler(buffering)
    handler = Calls(lambda record: logger.warning("got %s", record.getMessage()))
    assert listen(open_queue(), handler) == (3, 0)
    buffering.buffer.clear()


def test_a_disconnected_socket_handler_is_detected_in_a_subclass(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    class Tagging(logging.handlers.SocketHandler):
        def emit(self, record: logging.LogRecord) -> None:
            super().emit(record)

    assert listen(open_queue(), Tagging(str(tmp_path / "absent"), None)) == (3, 0)


@pytest.mark.parametrize("method", ["emit", "flush"])
def test_a_handler_that_logs_into_its_own_queue_does_not_loop(
    open_queue: OpenQueue, logger: logging.Logger, method: str
) -> None:
    q, written = open_queue(), []
    logger.addHandler(producer := QueueHandler(q))

    class Client(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            written.append(record.getMessage())
            if method == "emit" and len(written) < 5:
                logger.warning("POST")

        def flush(self) -> None:
            if method == "flush" and len(written) < 5:
                logger.warning("POST")

    logger.warning("one")
    with QueueListener(q, Client()):
        q.join()
    assert (written, producer.dropped) == (["one", "POST"], 1)


def test_a_listener_does_not_wait_for_its_own_full_queue(
    open_queue: OpenQueue, logger: logging.Logger
) -> None:
    q = open_queue(capacity=1)
    logger.addHandler(producer := QueueHandler(q, timeout=None))

    class Client(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if record.getMessage() == "one":
                logger.warning("POST")

    logger.warning("one")
    with QueueListener(q, Client()):
        q.join()
    assert producer.dropped == 1


@pytest.mark.parametrize("reached", [False, True])
def test_a_removed_handler_is_freed(
    open_queue: OpenQueue, logger: logging.Logger, tmp_path: Path, reached: bool
) -> None:
    q, references = open_queue(), []
    with QueueListener(q, logger if reached else logging.NullHandler()):
        for _ in range(3):
            handler = logging.handlers.RotatingFileHandler(tmp_path / "log")
            logger.handlers = [handler]
            references.append(weakref.ref(handler))
            q.put(b"text")
            assert q.join(30)
            handler.close()
        assert references[0]() is None


def test_two_listeners_do_not_keep_a_discarded_handler_alive(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    first, output, discarded = open_queue(), logging.NullHandler(), logging.StreamHandler()
    reference = weakref.ref(discarded)
    with (
        Queue(tmp_path / "second") as second,
        QueueListener(first, output),
        QueueListener(second, output),
    ):
        for _ in range(2):
            for q in first, second:
                q.put(b"text")
                assert q.join(30)
            discarded = logging.StreamHandler()
        gc.collect()
        assert reference() is None


def test_an_idle_listener_does_not_keep_a_replaced_handler_alive(
    open_queue: OpenQueue, logger: logging.Logger
) -> None:
    q, freed = open_queue(), threading.Event()
    logger.handlers = [logging.NullHandler()]
    weakref.finalize(logger.handlers[0], freed.set)
    with QueueListener(q, logger):
        q.put(b"text")
        assert q.join(30)
        logger.handlers = [logging.NullHandler()]
        for _ in range(100):
            gc.collect()
            if freed.wait(0.1):
                break
        assert freed.is_set()


class Counting(logging.Handler):
    emitted = flushed = 0

    def createLock(self) -> None:
        self.lock = Unlocked()

    def emit(self, record: logging.LogRecord) -> None:
        self.emitted += 1

    def flush(self) -> None:
        self.flushed = self.emitted


class Unlocked:
    """A substitute for a handler's lock, which cannot be pickled."""

    acquire = release = __enter__ = __exit__ = lambda *_: None


class Slotted(Counting):
    __slots__ = ("level",)


def unpickled(handler: logging.Handler) -> Any:
    return pickle.loads(pickle.dumps(handler))


@pytest.mark.each_value
@pytest.mark.parametrize("kind", [Counting, Slotted])
@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, unpickled])
def test_a_copy_of_a_handler_is_independent_and_watched(
    open_queue: OpenQueue, kind: Any, duplicate: Any
) -> None:
    q, original = open_queue(), kind()
    original.handleError = print
    router, attributes = PassOn(original), {*vars(original), "emitted", "flushed"}
    with QueueListener(q, router):
        q.put(b"one")
        assert q.join(30)
        router.destination = other = duplicate(original)
        other.handle(logging.makeLogRecord({}))
        q.put(b"three")
    assert (original.emitted, other.emitted, other.flushed) == (1, 3, 3)
    assert (set(vars(other)), other.handleError) == (attributes, print)


def test_an_incomplete_handler_does_not_stop_the_listener(open_queue: OpenQueue) -> None:
    class Proxy(logging.Handler):
        def __getattr__(self, name: str) -> Any:
            return getattr(self.inner, name)

    unrelated = Proxy()
    try:
        assert listen(open_queue(), logging.NullHandler()) == (0, 0)
    finally:
        unrelated.inner = logging.NullHandler()


class Silent(logging.StreamHandler):
    def handleError(self, record: logging.LogRecord) -> None:
        pass


@pytest.mark.parametrize("late", [False, True])
def test_a_hidden_failure_of_a_direct_emit_is_detected(open_queue: OpenQueue, late: bool) -> None:
    def create() -> Any:
        return Silent(Stream())

    inner = create()
    router = Calls((lambda record: create().emit(record)) if late else inner.emit)
    assert listen(open_queue(), router) == (3, 0)


def test_each_outage_is_reported_once(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    class Recovers(Stream):
        def write(self, text: str) -> None:
            self.full = next(states)
            super().write(text)

    monkeypatch.setattr("mpqueue.logging.listener.PAUSE_S", 0.0)
    q, states = open_queue(), iter(([True] * 9 + [False]) * 2)
    q.put_many([b"one", b"two"])
    with QueueListener(q, Silent(Recovers())):
        assert q.join(30)
    assert capsys.readouterr().err.count("keeps failing with OSError") == 2
    assert listen(q, Silent(Stream())) == (3, 0)
    assert capsys.readouterr().err.count("move that code into emit()") == 1


def test_a_plain_buffering_handler_keeps_its_records(open_queue: OpenQueue) -> None:
    handler = logging.handlers.BufferingHandler(100)
    assert listen(open_queue(), handler) == (0, 0)
    assert len(handler.buffer) == 3


@pytest.mark.parametrize("case", ["never added", "removed", "disabled"])
def test_records_wait_for_a_logger_to_have_a_handler(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    q, target = open_queue(), logging.Logger("target")
    written, reported = logging.handlers.BufferingHandler(10), threading.Event()
    monkeypatch.setattr("mpqueue.logging.record.print_to_stderr", lambda _: reported.set())
    if case != "never added":
        target.addHandler(written)
    with QueueListener(q, target, max_attempts=1):
        target.removeHandler(written)
        target.disabled = case == "disabled"
        for level in logging.INFO, logging.ERROR:
            QueueHandler(q).handle(logging.makeLogRecord({"msg": "kept", "levelno": level}))
        assert reported.wait(60)
        assert (len(q), len(q.dead)) == (2, 0)
        target.addHandler(written)
        target.disabled = False
    assert [record.levelno for record in written.buffer] == [logging.INFO, logging.ERROR]
    assert (len(q), len(q.dead)) == (0, 0)
