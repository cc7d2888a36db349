"""Compare mpqueue's QueueHandler and QueueListener with those of the standard library.

The standard classes communicate through a multiprocessing.Queue. Each log record has two arguments,
and the listener's handler discards it.
"""

import logging
import logging.handlers
import multiprocessing
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import harness
import systems
from systems import load


class _Counter(logging.Handler):
    """A handler that sets `done` after receiving `count` records."""

    def __init__(self, count: int) -> None:
        super().__init__()
        self.left = count
        self.done = threading.Event()

    def emit(self, record: logging.LogRecord) -> None:
        self.left -= 1
        if self.left == 0:
            self.done.set()


class _Logging(systems.System):
    def handler(self) -> logging.handlers.QueueHandler:
        raise NotImplementedError(self.name)

    def listener(self, handler: logging.Handler) -> logging.handlers.QueueListener:
        raise NotImplementedError(self.name)

    def produce(self, count: int) -> Iterator[None]:
        logger = logging.Logger("benchmark")
        handler = self.handler()
        logger.addHandler(handler)
        info = logger.info
        yield
        for number in range(count):
            info("request %d of %s", number, "customer")
        yield
        handler.close()

    def consume(self, count: int) -> Iterator[None]:
        counter = _Counter(count)
        listener = self.listener(counter)
        yield
        listener.start()
        counter.done.wait()
        yield
        listener.stop()


class Mpqueue(_Logging):
    """mpqueue.logging without a put timeout, so that a full queue never drops a record."""

    def __init__(self, durability: str) -> None:
        self.name = f"mpqueue.logging {durability}"
        self.note = "acked after the handler"
        self._durability = durability

    def prepare(self, directory: Path) -> None:
        super().prepare(directory)
        load("mpqueue").Queue(directory / "queue", durability=self._durability).close()

    def handler(self) -> logging.handlers.QueueHandler:
        instance: logging.handlers.QueueHandler = load("mpqueue.logging").QueueHandler(
            "queue", timeout=None
        )
        return instance

    def listener(self, handler: logging.Handler) -> logging.handlers.QueueListener:
        instance: logging.handlers.QueueListener = load("mpqueue.logging").QueueListener(
            "queue", handler
        )
        return instance


class Standard(_Logging):
    name = "logging.handlers, multiprocessing.Queue"
    note = "in memory"

    def prepare(self, directory: Path) -> None:
        super().prepare(directory)
        self._queue: Any = multiprocessing.get_context("fork").Queue()

    def handler(self) -> logging.handlers.QueueHandler:
        return logging.handlers.QueueHandler(self._queue)

    def listener(self, handler: logging.Handler) -> logging.handlers.QueueListener:
        return logging.handlers.QueueListener(self._queue, handler)


def _pair(options: harness.Options, producers: int) -> harness.Report:
    title, key = f"{producers} logging process(es), 1 listener", f"logging/{producers}"
    ours, theirs = Mpqueue("interval"), Standard()
    contenders: list[systems.System] = [ours, Mpqueue("none"), theirs]
    report = harness.Report(
        title, harness.interleave(contenders, options, producers=producers, consumers=1)
    )
    report.ratio(key, f"interval relative to {theirs.name}", ours.name, theirs.name)
    return report


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Time each run until the last record is handled, with one and with four producers."""
    return [_pair(options, producers) for producers in (1, 4)]


if __name__ == "__main__":
    harness.main(__doc__, measure)
