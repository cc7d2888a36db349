"""Retrying the rollover of a standard rotating handler does not delete its backups."""

from __future__ import annotations

import contextlib
import errno
import itertools
import logging
import os
import time
from collections.abc import Callable
from logging.handlers import RotatingFileHandler, TimedRotatingFileHandler
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.logging import QueueHandler, QueueListener, listener


class Subclass(RotatingFileHandler):
    def doRollover(self) -> None:
        super().doRollover()


@pytest.fixture
def q(open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch) -> mpqueue.Queue:
    monkeypatch.setattr(listener, "PAUSE_S", 0.0)
    record = logging.makeLogRecord({"name": "app", "msg": "new", "levelno": logging.ERROR})
    QueueHandler(q := open_queue()).handle(record)
    return q


def _create(directory: Path, backups: int) -> Path:
    for number in range(backups + 1):
        (directory / f"log.{number}".removesuffix(".0")).write_text(f"{number}\n")
    return directory / "log"


def _contents(directory: Path) -> list[str]:
    return [path.read_text().strip() for path in sorted(directory.glob("log*"))]


def _failing(function: Callable[..., Any], *calls: int) -> Callable[..., Any]:
    """Wrap `function` so that the given calls, counted from 0, find the disk full."""
    numbers = itertools.count()

    def call(*args: Any) -> Any:
        if next(numbers) in calls:
            raise OSError(errno.ENOSPC, "full")
        return function(*args)

    return call


def _write_partly(source: str, target: str) -> None:
    Path(target).write_text("partial")
    raise OSError(errno.ENOSPC, "full")


@pytest.mark.parametrize("kind", [RotatingFileHandler, Subclass])
def test_restarts_on_a_full_disk(q: mpqueue.Queue, tmp_path: Path, kind: Any) -> None:
    path = _create(tmp_path, 3)
    for rotator in _write_partly, _write_partly, None:
        handler = kind(path, maxBytes=5, backupCount=3)
        handler.rotator = rotator
        with contextlib.closing(handler), QueueListener(q, handler):
            pass
    assert _contents(tmp_path) == ["new", *"012"]


def test_a_failure_during_renumbering(
    q: mpqueue.Queue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    handler = RotatingFileHandler(_create(tmp_path, 4), maxBytes=5, backupCount=4)
    monkeypatch.setattr(os, "rename", _failing(os.rename, 2))
    with contextlib.closing(handler), QueueListener(q, handler):
        q.join()
    assert _contents(tmp_path) == ["new", *"0123"]


def test_retries_of_a_record_that_exceeds_max_bytes(q: mpqueue.Queue, tmp_path: Path) -> None:
    handler: Any = RotatingFileHandler(_create(tmp_path, 3), maxBytes=3, backupCount=3)
    handler._open = _failing(handler._open, 0)
    with contextlib.closing(handler), QueueListener(q, handler):
        q.join()
    assert _contents(tmp_path) == ["new", *"012"]


@pytest.mark.parametrize("step", ["rotate", "getFilesToDelete", "_open"])
def test_a_timed_rollover(q: mpqueue.Queue, tmp_path: Path, step: str) -> None:
    os.utime(path := _create(tmp_path, 0), (0, time.time() - 2 * 86400))
    handler = TimedRotatingFileHandler(path, "D", backupCount=3)
    setattr(handler, step, _failing(getattr(handler, step), 0))
    with contextlib.closing(handler), QueueListener(q, handler):
        q.join()
    assert _contents(tmp_path) == ["new", "0"]
    assert handler.rolloverAt > time.time()


def test_a_failed_rotator_has_moved_the_only_copy(q: mpqueue.Queue, tmp_path: Path) -> None:
    def rotator(source: str, target: str) -> None:
        os.rename(source, target)
        raise ConnectionError("the upload failed")

    handler = RotatingFileHandler(_create(tmp_path, 3), maxBytes=5, backupCount=3)
    handler.rotator = rotator
    with contextlib.closing(handler), QueueListener(q, handler):
        q.join()
    assert _contents(tmp_path) == ["new", *"012"]
