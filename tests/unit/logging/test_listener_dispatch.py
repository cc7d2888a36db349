"""A record is not acked if the handler that it was passed on to could not write it."""

from __future__ import annotations

import errno
import logging
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from conftest import OpenQueue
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
