"""Retrying the rollover of a rotating handler does not delete its backups."""

import contextlib
import errno
import itertools
import logging
import os
import time
from collections.abc import Callable
from logging.handlers import BaseRotatingHandler, RotatingFileHandler, TimedRotatingFileHandler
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


def _log(q: mpqueue.Queue, message: str) -> None:
    QueueHandler(q).handle(logging.makeLogRecord({"name": "app", "msg": message, "levelno": 40}))


def _shift_and_fail(directory: Path) -> None:
    for number in 3, 2, 1:
        (directory / f"log.{number}").replace(directory / f"log.{number + 1}")
    _write_partly("", str(directory / "log.1"))


@pytest.mark.extended
@pytest.mark.parametrize("hook", ["doRollover", "rotator", "timed", "base"])
@pytest.mark.parametrize("folder", [".", "archive"])
def test_a_rollover_that_cannot_be_undone_is_not_retried(
    q: mpqueue.Queue, tmp_path: Path, hook: str, folder: str
) -> None:
    def fail(*_: str) -> None:
        if handler.stream:
            handler.stream.close()
        _shift_and_fail(backups)

    (backups := tmp_path / folder).mkdir(exist_ok=True)
    path = _create(backups, 4).rename(tmp_path / "log")
    handler: Any
    if hook == "timed":
        handler = TimedRotatingFileHandler(path, "D")
    elif hook == "base":
        handler = BaseRotatingHandler(path, "a")
    else:
        handler = RotatingFileHandler(path, maxBytes=5, backupCount=4)
    handler.shouldRollover = lambda record: True
    if hook == "rotator":
        handler.namer, handler.rotator = "{}.unused".format, fail
    else:
        handler.doRollover = fail
    with contextlib.closing(handler), QueueListener(q, handler):
        pass
    assert _contents(backups)[-4:] == ["partial", *"123"]
    assert path.read_text() == "0\nnew\n"


def test_a_postponed_rollover_runs_after_max_bytes(q: mpqueue.Queue, tmp_path: Path) -> None:
    handler: Any = RotatingFileHandler(_create(tmp_path, 1), maxBytes=5, backupCount=3)
    handler.doRollover = _failing(handler.doRollover, 0)
    for message in "abcd":
        _log(q, message)
    with contextlib.closing(handler), QueueListener(q, handler):
        q.join()
    assert _contents(tmp_path) == ["d", "b\nc", "0\nnew\na", "1"]


def test_a_failing_rollover_is_an_outage(
    q: mpqueue.Queue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(source: str, target: str) -> None:
        raise PermissionError(errno.EACCES, "denied", source)

    # The listener's test message fits in the file, but this record needs a rollover.
    _log(q, "x" * 998)
    handler = RotatingFileHandler(tmp_path / "log", maxBytes=1000, backupCount=3)
    monkeypatch.setattr(os, "rename", refuse)
    with contextlib.closing(handler), QueueListener(q, handler):
        pass
    assert (len(q), len(q.dead), _contents(tmp_path)) == (1, 0, ["new"])
