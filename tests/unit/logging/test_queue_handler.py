"""QueueHandler puts each log record in the queue, and a queue failure never raises."""

import json
import logging
import logging.config
import os
import shutil
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue, RunPython
from mpqueue.codecs import Aes
from mpqueue.logging import QueueHandler, decode

Logger = Callable[..., tuple[logging.Logger, QueueHandler]]


@pytest.fixture
def logger(spool: Path) -> Iterator[Logger]:
    """Yield a function that adds a QueueHandler to an isolated logger and returns both."""
    app_logger = logging.Logger("app")

    def make(queue: object = spool, **options: object) -> tuple[logging.Logger, QueueHandler]:
        handler = QueueHandler(queue, **options)
        app_logger.addHandler(handler)
        return app_logger, handler

    yield make
    for handler in app_logger.handlers:
        handler.close()


def _messages(q: mpqueue.Queue) -> list[str]:
    with q.consumer() as consumer:
        return [decode(item.body).getMessage() for item in consumer.drain(ack="on_read")]


def test_records_are_in_the_queue_in_order(logger: Logger, open_queue: OpenQueue) -> None:
    log, handler = logger(open_queue())
    for number in range(3):
        log.info("number %d", number)
    assert _messages(handler.queue) == ["number 0", "number 1", "number 2"]


def test_full_queue_drops_and_counts_records_and_reports_once(
    logger: Logger, open_queue: OpenQueue, capsys: pytest.CaptureFixture[str]
) -> None:
    q = open_queue(capacity=2)
    log, handler = logger(q)
    for number in range(6):
        log.info("number %d", number)
    assert handler.dropped == 4
    assert q.stats().items_dropped == 4
    assert capsys.readouterr().err.count("--- Logging error ---") == 1
    assert _messages(q) == ["number 0", "number 1"]
    log.info("room again")
    notice, last = _messages(q)
    assert notice == f"4 log records were dropped: {q.path} was full" and last == "room again"
    log.info("and no second notice")
    assert _messages(q) == ["and no second notice"]


def test_a_record_is_counted_if_its_put_would_wait_forever(
    logger: Logger, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse() -> None:
        raise mpqueue.Full("the only thread of this process is also the consumer")

    log, handler = logger(q := open_queue(capacity=1), timeout=None)
    monkeypatch.setattr(q, "_put_blocked", refuse)
    log.info("kept")
    log.info("dropped")
    assert handler.dropped == q.stats().items_dropped == 1


def test_timeout_none_blocks_on_a_full_queue(logger: Logger, open_queue: OpenQueue) -> None:
    q = open_queue(capacity=1)
    log, handler = logger(q, timeout=None)
    log.info("first")
    waits = q.stats().waits
    thread = threading.Thread(target=log.info, args=("second",))
    thread.start()
    while q.stats().waits == waits:
        pass
    assert _messages(q)[0] == "first"
    thread.join()
    assert handler.dropped == 0


FAILURES: dict[str, Callable[[mpqueue.Queue], object]] = {
    "sealed": lambda q: q.seal(),
    "closed": lambda q: q.close(),
    "too large": lambda q: q.set_options(max_item=1),
}


@pytest.mark.parametrize("failure", FAILURES)
def test_queue_failures_are_reported_without_raising(
    logger: Logger, open_queue: OpenQueue, capsys: pytest.CaptureFixture[str], failure: str
) -> None:
    q = open_queue()
    log, handler = logger(q)
    FAILURES[failure](q)
    log.info("lost")
    assert "--- Logging error ---" in capsys.readouterr().err
    assert handler.dropped == 1


def test_records_lost_to_a_system_error_are_counted_and_announced(
    spool: Path, run_python: RunPython
) -> None:
    run_python(
        """
        import logging, resource, sys
        from mpqueue.logging import QueueHandler
        logging.raiseExceptions = False
        log, handler = logging.Logger("app"), QueueHandler(sys.argv[1])
        log.addHandler(handler)
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        for _ in range(100):  # These records need another segment, which cannot be opened.
            log.error("x" * 20_000)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        log.error("dropped %d", handler.dropped)
        """,
        spool,
    )
    with mpqueue.Queue(spool) as q:
        *arrived, warning, last = _messages(q)
        assert q.stats().items_dropped == 0, "that counter is for records that did not fit"
    assert last == f"dropped {100 - len(arrived)}"
    assert warning.startswith(f"{100 - len(arrived)} log records were dropped: a put failed")
    assert "Too many open files" in warning


def test_a_record_that_reaches_a_replaced_queue_is_not_counted_as_dropped(
    logger: Logger, spool: Path
) -> None:
    log, handler = logger()
    shutil.rmtree(spool)
    with mpqueue.Queue(spool) as q:
        log.info("first")
        assert (_messages(q), handler.dropped) == (["first"], 0)


def test_formatting_error_is_reported_like_in_standard_handlers(
    logger: Logger, open_queue: OpenQueue, capsys: pytest.CaptureFixture[str]
) -> None:
    log, handler = logger(open_queue())
    log.info("%d", "no number")
    log.info("good")
    assert "--- Logging error ---" in capsys.readouterr().err
    assert _messages(handler.queue) == ["good"]


def test_handler_does_not_close_or_configure_a_queue_it_was_given(
    logger: Logger, open_queue: OpenQueue
) -> None:
    q = open_queue()
    _, handler = logger(q)
    handler.close()
    assert not q.closed
    with pytest.raises(TypeError, match="durability"):
        QueueHandler(q, durability="none")
    with pytest.raises(ValueError, match="timeout"):
        QueueHandler(q, timeout=-1)


def test_handler_reopens_its_path_after_close(logger: Logger, spool: Path) -> None:
    """At interpreter exit, records can be logged after the handlers have been closed."""
    log, handler = logger(durability="none", segment_size=1 << 20)
    log.info("first")
    handler.close()
    assert handler.queue.closed
    log.info("late")
    with mpqueue.Queue(spool) as q:
        assert q.options.durability == "none"
        assert _messages(q) == ["first", "late"]


def test_flush_reaches_the_disk(logger: Logger, open_queue: OpenQueue) -> None:
    q = open_queue(durability="none")
    log, handler = logger(q)
    log.info("written")
    assert q.stats().unsynced_items == 1
    handler.flush()
    assert q.stats().unsynced_items == 0


def test_threads_put_concurrently(logger: Logger, spool: Path) -> None:
    """A thread that waits for the disk or for space must not make the other threads wait."""
    meeting = threading.Barrier(2, timeout=30)

    class Slow(mpqueue.Queue):
        def put(self, *args: Any, **kwargs: Any) -> Any:
            meeting.wait()
            return super().put(*args, **kwargs)

    with Slow(spool) as q, ThreadPoolExecutor(2) as threads:
        list(threads.map(logger(q)[0].info, ["record"] * 2))
        assert _messages(q) == ["record"] * 2


def test_concurrent_drops_are_counted_exactly(logger: Logger, open_queue: OpenQueue) -> None:
    q = open_queue(capacity=5)
    log, handler = logger(q)
    handler.handleError = lambda record: None
    messages = []
    with ThreadPoolExecutor(4) as threads:
        calls = [threads.submit(log.info, "record") for _ in range(400)]
        while not all(call.done() for call in calls):
            messages += _messages(q)
    messages += _messages(q)
    log.info("record")
    messages += _messages(q)
    reported = sum(int(text.split()[0]) for text in messages if text != "record")
    assert reported == handler.dropped == 401 - messages.count("record")


def test_closing_the_handler_loses_no_concurrent_record(logger: Logger, spool: Path) -> None:
    log, handler = logger()
    with ThreadPoolExecutor(4) as threads:
        calls = [threads.submit(log.info, str(number)) for number in range(200)]
        while not all(call.done() for call in calls):
            handler.close()
    with mpqueue.Queue(spool) as q:
        assert sorted(map(int, _messages(q))) == list(range(200))


def test_record_logged_during_a_put_is_enqueued(logger: Logger, open_queue: OpenQueue) -> None:
    """The handler must be reentrant, because the queue itself can log warnings during a put."""
    q = open_queue()
    log, _ = logger(q)

    class LogsWhenFormatted:
        def __str__(self) -> str:
            log.info("from inside")
            return "outer"

    log.info("%s", LogsWhenFormatted())
    log.info("next")
    assert _messages(q) == ["from inside", "outer", "next"]


def test_recursive_logging_during_a_put_terminates(logger: Logger, open_queue: OpenQueue) -> None:
    q = open_queue()
    log, _ = logger(q)

    class LogsWhenFormatted:
        def __str__(self) -> str:
            log.info("%s", self)
            return "again"

    log.info("%s", LogsWhenFormatted())
    log.info("next")
    assert _messages(q).count("next") == 1


def test_a_signal_handler_may_log_and_raise(logger: Logger, open_queue: OpenQueue) -> None:
    """The signal handler runs inside a log call that is blocked on a full queue."""
    q = open_queue(capacity=1)
    log, handler = logger(q, timeout=None)
    log.info("first")

    def interrupt(number: int, frame: object) -> None:
        handler._timeout = 0.0
        log.info("from the signal handler")
        raise KeyboardInterrupt

    waits = q.stats().waits
    previous = signal.signal(signal.SIGUSR1, interrupt)

    def send() -> None:
        while q.stats().waits == waits:
            pass
        os.kill(os.getpid(), signal.SIGUSR1)

    thread = threading.Thread(target=send)
    thread.start()
    try:
        with pytest.raises(KeyboardInterrupt):
            log.info("interrupted")
    finally:
        thread.join()
        signal.signal(signal.SIGUSR1, previous)
    assert _messages(q) == ["first"]
    assert handler.dropped == 1, "the signal handler's record must be counted as dropped"
    log.info("goes on")
    assert _messages(q) == [f"1 log record was dropped: {q.path} was full"]


def test_forked_children_can_log_immediately(spool: Path, run_python: RunPython) -> None:
    """The fork occurs while other threads are logging. Each child starts with a drop count of 0."""
    run_python(
        """
        import logging, os, sys, threading, warnings
        import mpqueue
        from mpqueue.logging import QueueHandler, decode
        warnings.simplefilter("ignore", DeprecationWarning)
        handler = QueueHandler(sys.argv[1], durability="none", segment_size=1 << 20)
        log = logging.getLogger("app")
        log.addHandler(handler)
        log.setLevel(logging.INFO)
        handler.dropped = 5
        going = True
        def chatter():
            while going:
                log.info("parent")
        threads = [threading.Thread(target=chatter, daemon=True) for _ in range(2)]
        for thread in threads:
            thread.start()
        children = []
        for number in range(8):
            pid = os.fork()
            if pid == 0:
                log.info("child %d", number)
                os._exit(handler.dropped)
            children.append(pid)
        assert [os.waitpid(pid, 0)[1] for pid in children] == [0] * 8
        going = False
        for thread in threads:
            thread.join()
        assert handler.dropped == 5
        with handler.queue.consumer() as consumer:
            records = [decode(item.body) for item in consumer.drain(ack="on_read")]
        children_said = sorted(r.getMessage() for r in records if r.getMessage() != "parent")
        assert children_said == [f"child {number}" for number in range(8)], children_said
        assert {r.process for r in records} == {os.getpid(), *children}
        """,
        spool,
    )


def test_records_logged_at_exit_arrive(spool: Path, run_python: RunPython) -> None:
    run_python(
        """
        import atexit, logging, sys
        from mpqueue.logging import QueueHandler
        log = logging.getLogger("app")
        atexit.register(lambda: log.warning("after the end"))
        log.addHandler(QueueHandler(sys.argv[1], durability="none", segment_size=1 << 20))
        atexit.register(lambda: log.warning("at the end"))
        log.warning("on the way")
        """,
        spool,
    )
    with mpqueue.Queue(spool) as q:
        assert _messages(q) == ["on the way", "at the end", "after the end"]


def test_import_does_not_shadow_the_standard_logging_module(run_python: RunPython) -> None:
    run_python(
        """
        import mpqueue.logging
        import logging
        assert logging.__file__.count("mpqueue") == 0
        assert mpqueue.logging.QueueHandler is not logging.handlers.QueueHandler
        from mpqueue import *
        assert logging.__name__ == "logging"
        """
    )


def test_every_public_name_is_documented() -> None:
    page = (Path(__file__).resolve().parents[3] / "docs/howto/logging.md").read_text()
    assert [name for name in mpqueue.logging.__all__ if f"`{name}" not in page] == []
    fields = json.loads(mpqueue.logging.encode(logging.makeLogRecord({"user": 1})))
    assert [name for name in fields if f"`{name}`" not in page] == []


def test_a_codec_that_cannot_store_records_is_refused(spool: Path) -> None:
    with mpqueue.Queue(spool, codec="json") as queue:
        for target in (queue, spool):
            with pytest.raises(ValueError, match="codec 'json'"):
                QueueHandler(target)
        assert not queue.closed


def test_a_child_that_cannot_reattach_reports_the_error_without_raising(
    spool: Path, run_python: RunPython
) -> None:
    run_python(
        """
        import logging, os, sys
        from mpqueue.logging import QueueHandler
        log, handler, errors = logging.Logger("app"), QueueHandler(sys.argv[1]), []
        handler.handleError = lambda record: errors.append(type(sys.exception()).__name__)
        log.addHandler(handler)
        if os.fork() == 0:
            os.truncate(os.path.join(sys.argv[1], "control"), 0)
            log.warning("cannot be put")
            assert errors == ["QueueRemoved"], errors
            os._exit(0)
        os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
        """,
        spool,
    )


def test_logging_resumes_if_the_formatter_cannot_format_the_drop_warning(
    logger: Logger, open_queue: OpenQueue
) -> None:
    log, handler = logger(q := open_queue(capacity=2))
    handler.setFormatter(logging.Formatter("%(user)s: %(message)s"))
    adapter = logging.LoggerAdapter(log, {"user": "ann"})
    for _ in range(3):
        adapter.info("early")
    assert _messages(q) == ["ann: early"] * 2
    adapter.info("late")
    assert _messages(q) == [f"1 log record was dropped: {q.path} was full", "ann: late"]


@pytest.mark.parametrize("capacity", [1, 3])
def test_drop_warnings_do_not_displace_records(
    logger: Logger, open_queue: OpenQueue, capacity: int
) -> None:
    log, handler = logger(q := open_queue(capacity=capacity))
    messages = []
    with q.consumer() as consumer:
        for _ in range(10):
            log.info("record")
            log.info("record")
            with consumer.reserve() as item:
                messages.append(decode(item.body).getMessage())
    assert messages.count("record") == 9
    handler.close()
    messages += _messages(q)
    assert sum(int(text.split()[0]) for text in messages if text != "record") == handler.dropped


def test_an_oversized_record_counts_as_dropped(logger: Logger, open_queue: OpenQueue) -> None:
    log, handler = logger(q := open_queue(max_bytes=4096))
    log.info("x" * 5000)
    log.info("next")
    assert handler.dropped == q.stats().items_dropped == 1
    notice, last = _messages(q)
    assert notice.endswith(f"too large for {q.path}") and last == "next"


def test_the_warning_about_a_stalled_log_call_bypasses_the_queue(
    logger: Logger, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    log, handler = logger(q := open_queue(capacity=1), timeout=None)
    monkeypatch.setattr("mpqueue._core.stdlib_compat.PUT_WARN_SECONDS", 0)
    monkeypatch.setattr(logging.getLogger("mpqueue"), "handlers", [handler])
    monkeypatch.setattr(logging.lastResort, "emit", lambda _: q.set_options(capacity=9))
    log.info("first")
    log.info("second")
    assert _messages(q) == ["first", "second"]


def test_the_codec_error_explains_how_to_encrypt_records(open_queue: OpenQueue) -> None:
    q = open_queue(codec=Aes("json", keys={1: os.urandom(32)}))
    with pytest.raises(ValueError, match=r"Aes\('bytes'"):
        QueueHandler(q)
