"""A syslog server that stops reading blocks the listener's other handlers only once."""

import logging
import select
import socket
from contextlib import closing
from logging.handlers import SysLogHandler
from pathlib import Path

import pytest

from conftest import OpenQueue
from mpqueue.logging import QueueHandler, QueueListener


def test_the_other_handlers_continue(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    class Poll:
        """Record each wait that would have run out, instead of waiting."""

        def __init__(self) -> None:
            self._real = poll()
            self.register = self._real.register

        def poll(self, timeout_ms: float) -> list[tuple[int, int]]:
            if not (ready := self._real.poll(0)) and timeout_ms:
                waits.append(timeout_ms)
            return ready

    q, poll, waits = open_queue(), select.poll, list[float]()
    texts = [f"{number:09000}" for number in range(100)]
    for text in texts:
        QueueHandler(q).handle(logging.makeLogRecord({"msg": text, "levelno": 20}))
    monkeypatch.setattr(select, "poll", Poll)
    monkeypatch.chdir(tmp_path)  # The path of a socket must be short.
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as server:
        server.bind("log")
        syslog, file = SysLogHandler("log"), logging.FileHandler("file")
        with closing(syslog), closing(file), QueueListener(q, syslog, file):
            pass
    assert (Path("file").read_text().split(), waits) == (texts, [60_000])
    assert (len(q) > 0, len(q.dead)) == (True, 0)
