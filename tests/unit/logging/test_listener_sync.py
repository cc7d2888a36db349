"""The listener acks a record only after the handler's file is on disk."""

import errno
import logging
import os
from contextlib import closing
from logging.handlers import MemoryHandler, RotatingFileHandler
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.logging import QueueHandler, QueueListener, listener


def _log(q: mpqueue.Queue, records: int) -> None:
    for number in range(records):
        QueueHandler(q).handle(logging.makeLogRecord({"msg": str(number), "levelno": 20}))


@pytest.mark.each_value
@pytest.mark.parametrize("buffered", [False, True])
@pytest.mark.parametrize("durability", ["group", "interval", "none"])
def test_rotated_files_are_synced_before_the_acks(
    open_queue: OpenQueue,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    durability: str,
    buffered: bool,
) -> None:
    def fdatasync(fd: int) -> None:
        lines = Path(f"/proc/self/fd/{fd}").read_text().split()
        synced.update(int(line) for line in lines if int(line) >= 9 - len(q))  # Not yet acked.

    q, synced = open_queue(durability=durability), set[int]()
    _log(q, 9)
    monkeypatch.setattr(os, "fdatasync", fdatasync)
    monkeypatch.setattr(QueueListener, "_save_progress", lambda *_: None)
    file = RotatingFileHandler(tmp_path / "log", maxBytes=7, backupCount=9)
    with closing(file), QueueListener(q, MemoryHandler(4, target=file) if buffered else file):
        pass
    assert (len(q), synced) == (0, set() if durability == "none" else set(range(9)))


@pytest.mark.parametrize("recovers", [False, True])
def test_records_are_written_again_after_a_failed_sync(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, recovers: bool
) -> None:
    def fail(fd: int) -> None:
        if os.path.samestat(os.fstat(fd), log.stat()):
            os.ftruncate(fd, 0)
            if recovers:
                monkeypatch.setattr(os, "fdatasync", fdatasync)
            raise OSError(errno.EIO, "failed")

    q, log, fdatasync = open_queue(), tmp_path / "log", os.fdatasync
    _log(q, 3)
    monkeypatch.setattr(listener, "PAUSE_MAX_S", 0.0)
    monkeypatch.setattr(os, "fdatasync", fail)
    with closing(logging.FileHandler(log)) as handler, QueueListener(q, handler):
        assert not recovers or q.join(timeout=100)
    assert (len(q), log.read_text().split()) == ((0, ["0", "1", "2"]) if recovers else (3, []))
