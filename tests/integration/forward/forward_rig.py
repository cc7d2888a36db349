"""Fixtures and helpers that run brokers and `mpqueue forward`."""

import importlib.util
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import forked
import mpqueue
from brokers import BROKERS, Broker
from databases import absent
from mpqueue.cli import main

Forward = Callable[..., "subprocess.Popen[str]"]
ForwardOnce = Callable[..., str]


@pytest.fixture(params=sorted(BROKERS), scope="session")
def broker(request: pytest.FixtureRequest) -> Iterator[Broker]:
    """Provide a shared server for each kind of broker."""
    yield from run_server(request.param)


def run_server(kind: str, start: Callable[[], Any] | None = None) -> Iterator[Any]:
    """Yield a running server and stop it afterward. Skip the test if it is not installed.

    `start` replaces the default single server of that kind, for example with a cluster.
    """
    broker_class, find, package, client = BROKERS[kind]
    if importlib.util.find_spec(client) is None:
        absent(f"{client} is not installed: pip install 'mpqueue[{kind}]'")
    if find() is None:
        absent(f"the server is not installed: apt-get install {package}")
    running = (start or broker_class)()
    try:
        yield running
    finally:
        running.stop()


@pytest.fixture
def forward(spool: Path) -> Iterator[Forward]:
    """Provide a function that starts `mpqueue forward`. Teardown kills remaining processes."""
    started: list[subprocess.Popen[str]] = []

    def run(
        url: str, *arguments: object, path: Path = spool, script: str = "", **options: Any
    ) -> subprocess.Popen[str]:
        program = ["-c", script] if script else ["-m", "mpqueue"]
        command = [sys.executable, "-P", *program, "forward", path, url]
        command += ["--wait", "60s", *arguments]
        started.append(
            forked.Popen(list(map(str, command)), stderr=subprocess.PIPE, text=True, **options)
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
def forward_once(spool: Path, capfd: pytest.CaptureFixture[str]) -> ForwardOnce:
    """Provide a function that runs `mpqueue forward --once` in-process and returns its stderr."""

    def run(url: str, *arguments: object, code: int = 0, path: Path = spool) -> str:
        capfd.readouterr()
        found = main(["forward", str(path), url, "--once", *map(str, arguments)])
        text = capfd.readouterr().err
        assert found == code, text
        return text

    return run


@contextmanager
def snapshot_before_an_ack(queue: mpqueue.Queue) -> Iterator[Path]:
    """When the sink has confirmed a batch, copy the queue to the yielded path and stop the run."""

    def stop(*_: object) -> None:
        shutil.copytree(queue.path, snapshot)
        raise KeyboardInterrupt

    snapshot = Path(queue.path).with_name("snapshot")
    with mock.patch.object(mpqueue.Consumer, "ack_many", stop), pytest.raises(KeyboardInterrupt):
        yield snapshot


def wait_for_exit(process: subprocess.Popen[str], code: int = 0) -> str:
    """Wait for the process, assert that it exits with `code`, and return its stderr."""
    _, text = process.communicate()
    assert process.returncode == code, text
    return text


def bodies(broker: Broker, queue: mpqueue.Queue) -> list[bytes]:
    """Return the bodies forwarded from `queue`, asserting that their sink offsets increase."""
    found = broker.stored(queue.uuid)
    offsets = [record.offset for record in found]
    assert offsets == sorted(set(offsets))
    return [record.body for record in found]
