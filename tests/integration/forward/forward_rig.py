"""Fixtures: an engine of each kind, one server for all tests of a module."""

from __future__ import annotations

import importlib.util
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from databases import absent
from engines import ENGINES, Engine
from mpqueue.cli import main

Forward = Callable[..., "subprocess.Popen[str]"]
Once = Callable[..., str]


@pytest.fixture(params=sorted(ENGINES), scope="session")
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    """Each of them; skips, with the reason, where it is not installed."""
    yield from server_of(request.param)


def server_of(kind: str) -> Iterator[Any]:
    """A running one, stopped at the end."""
    made, find, package, client = ENGINES[kind]
    if importlib.util.find_spec(client) is None:
        absent(f"there is no {client}: pip install 'mpqueue[{kind}]'")
    if find() is None:
        absent(f"there is no server: apt-get install {package}")
    running = made()
    yield running
    running.stop()


@pytest.fixture
def forward(spool: Path) -> Iterator[Forward]:
    """Starts `mpqueue forward` on the queue, with a short time-out; kills what is left."""
    started: list[subprocess.Popen[str]] = []

    def run(url: str, *words: object, path: Path = spool, **options: Any) -> subprocess.Popen[str]:
        command = [sys.executable, "-P", "-m", "mpqueue", "forward", path, url]
        command += ["--wait", "60s", *words]
        started.append(
            subprocess.Popen(list(map(str, command)), stderr=subprocess.PIPE, text=True, **options)
        )
        return started[-1]

    yield run
    for process in started:
        if process.poll() is None:
            process.send_signal(signal.SIGKILL)
        process.wait()
        assert process.stderr is not None
        process.stderr.close()


@pytest.fixture
def once(spool: Path, capfd: pytest.CaptureFixture[str]) -> Once:
    """Runs `mpqueue forward --once` in this process; returns what it said."""

    def run(url: str, *words: object, code: int = 0, path: Path = spool) -> str:
        capfd.readouterr()
        found = main(["forward", str(path), url, "--once", *map(str, words)])
        text = capfd.readouterr().err
        assert found == code, text
        return text

    return run


def said(process: subprocess.Popen[str], code: int = 0) -> str:
    """What it said by its end, which has to be with this code."""
    _, text = process.communicate()
    assert process.returncode == code, text
    return text


def bodies(engine: Engine, queue: mpqueue.Queue) -> list[bytes]:
    """Of all records that it holds of the queue, in its own order; their marks ascend."""
    found = engine.stored(queue.uuid)
    marks = [record.mark for record in found]
    assert marks == sorted(set(marks))
    return [record.body for record in found]
