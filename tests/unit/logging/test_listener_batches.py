"""A buffering handler is flushed once per batch, and a record is acked only after that flush."""

import logging
import random
import threading
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.logging import QueueListener, encode
from mpqueue.logging import listener as module

COUNT = 40


class Buffering(logging.Handler):
    """Writes records in flush() or when three are buffered. Any failure discards the buffer."""

    def __init__(self, rng: random.Random, risk: float, target: Any = None) -> None:
        super().__init__()
        self.rng, self.risk, self.next = rng, risk, target
        self.buffer: list[logging.LogRecord] = []
        self.written: list[int] = []
        self.flushes = 0

    def _may_fail(self) -> None:
        if self.rng.random() < self.risk:
            self.buffer.clear()
            raise OSError(28, "the disk is full")

    def emit(self, record: logging.LogRecord) -> None:
        self._may_fail()
        self.buffer.append(record)
        if self.next and len(self.buffer) == 3:
            self.flush()

    def flush(self) -> None:
        self.flushes += 1
        self._may_fail()
        records, self.buffer = self.buffer, []
        for record in records:
            self.written.append(int(record.msg))
            if self.next:
                self.next.handle(record)

    def handleError(self, record: logging.LogRecord) -> None:
        pass


class Plain(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.written: list[int] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.written.append(int(record.msg))


@pytest.fixture(autouse=True)
def batches_of_eight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAUSE_S", 0.0)
    monkeypatch.setattr(module, "BATCH_S", 60.0)
    monkeypatch.setattr(module, "BATCH_RECORDS", 8)


def _fill(q: mpqueue.Queue, count: int = COUNT) -> None:
    fields = [{"name": "a", "levelno": 20, "msg": str(n), "created": n} for n in range(count)]
    q.put_many([encode(logging.makeLogRecord(each)) for each in fields])


@pytest.mark.parametrize("route", ["direct", "logger", "chained"])
def test_no_record_is_acked_before_it_is_flushed(open_queue: OpenQueue, route: str) -> None:
    class Checks(Plain):
        def emit(self, record: logging.LogRecord) -> None:
            if not set(range(COUNT - len(q))) <= set(last.written):
                early.append(record)
            super().emit(record)

    q = open_queue(durability="none")
    for seed in range(6):
        rng, early, logger = random.Random(seed), [], logging.Logger("out")
        plain, last = Checks(), Buffering(rng, 0.1)
        logger.addHandler(last)
        routes: Any = {"direct": last, "logger": logger, "chained": Buffering(rng, 0.05, last)}
        _fill(q)
        with QueueListener(q, plain, routes[route]):
            assert q.join(30)
        assert set(last.written) == set(range(COUNT)) and not early, f"seed {seed}"
        assert plain.written == list(range(COUNT)), f"seed {seed}"
        if route != "chained":
            assert list(dict.fromkeys(last.written)) == list(range(COUNT)), f"seed {seed}"
    assert q.stats().dead_items == 0


def test_an_earlier_record_that_is_passed_on_is_flushed(open_queue: OpenQueue) -> None:
    class Late(Buffering):
        """Passes on the first record while it handles the second, and ignores the second."""

        def emit(self, record: logging.LogRecord) -> None:
            if self.buffer:
                self.flush()
            else:
                self.buffer.append(record)

    q, last = open_queue(durability="none"), Buffering(random.Random(0), 0)
    _fill(q, 2)
    with QueueListener(q, Late(random.Random(0), 0, last)):
        assert q.join(30)
    assert last.written == [0]


@pytest.mark.parametrize(("seconds", "flushes"), [(60, 6), (0, COUNT + 1)])
def test_a_batch_is_limited_and_does_not_wait_for_records(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, seconds: int, flushes: int
) -> None:
    monkeypatch.setattr(module, "BATCH_S", seconds)
    q, handler = open_queue(durability="none"), Buffering(random.Random(0), 0)
    _fill(q, COUNT + 1)
    with QueueListener(q, handler):
        assert q.join(30)
    assert (handler.written, handler.flushes) == (list(range(COUNT + 1)), flushes)


@pytest.mark.parametrize("flush_fails", [False, True])
def test_stopping_settles_the_current_batch(open_queue: OpenQueue, flush_fails: bool) -> None:
    reached = threading.Event()

    class Waits(Buffering):
        def emit(self, record: logging.LogRecord) -> None:
            super().emit(record)
            if record.msg == "2":
                self.risk = flush_fails
                reached.set()
                listener._stopping.wait()

    q, handler = open_queue(durability="none"), Waits(random.Random(0), 0)
    _fill(q)
    listener = QueueListener(q, handler)
    listener.start()
    assert reached.wait(30)
    listener.stop(drain=False)
    assert handler.written == ([] if flush_fails else [0, 1, 2])
    with q.consumer() as consumer:
        left = [item.attempts for item in consumer.drain(ack="on_read")]
    assert left == [1] * (COUNT - len(handler.written))
