"""Tests for `mpqueue metrics` with output to stdout, to a file and over HTTP.

The tests run the real command and parse its output with prometheus_client.
"""

import os
import resource
import signal
import socket
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.openmetrics.parser import (
    text_string_to_metric_families as parse_openmetrics,
)
from prometheus_client.parser import text_string_to_metric_families as parse_text

import forked
import mpqueue
from conftest import OpenQueue
from forked_cli import run_cli
from mpqueue.cli import main

MPQUEUE = [sys.executable, "-P", "-m", "mpqueue", "metrics"]
Listen = Callable[..., "Listener"]


def values(text: str, name: str, parse: Any = parse_text) -> dict[str, float]:
    """Return the values of one metric, keyed by queue."""
    return {
        sample.labels["queue"]: sample.value
        for family in parse(text)
        for sample in family.samples
        if sample.name == name
    }


def run(*words: object, code: int = 0, **options: Any) -> subprocess.CompletedProcess[str]:
    done = run_cli("metrics", *words, text=True, **options)
    assert done.returncode == code, done
    return done


class Listener:
    """A running `mpqueue metrics --listen` process."""

    def __init__(self, *words: object) -> None:
        self.process = forked.Popen(
            [*MPQUEUE, *map(str, words)],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        assert self.process.stdout is not None
        self.url = self.process.stdout.readline().strip()

    def get(self, accept: str = "") -> str:
        request = urllib.request.Request(self.url, headers={"Accept": accept} if accept else {})
        with urllib.request.urlopen(request, timeout=60) as response:
            assert response.status == 200
            return str(response.read().decode())

    def end(self, number: int = signal.SIGTERM) -> str:
        """Stop the server and return its stderr output."""
        self.process.send_signal(number)
        _, stderr = self.process.communicate(timeout=60)
        assert self.process.returncode == 128 + number
        return stderr


@pytest.fixture
def listen() -> Iterator[Listen]:
    made: list[Listener] = []

    def start(*words: object) -> Listener:
        made.append(Listener(*words))
        return made[-1]

    yield start
    for listener in made:
        if listener.process.poll() is None:
            listener.process.kill()
        listener.process.communicate()


# ---- stdout and file


def test_metrics_are_printed_to_stdout(open_queue: OpenQueue, spool: Path) -> None:
    open_queue().put_many([b"x"] * 7)
    done = run(spool)
    assert values(done.stdout, "mpqueue_depth") == {str(spool): 7}
    assert done.stderr == ""
    done = run("--openmetrics", env={"MPQUEUE_PATH": str(spool)})
    assert values(done.stdout, "mpqueue_depth", parse_openmetrics) == {str(spool): 7}


@pytest.mark.extended
def test_stdout_is_utf8_in_any_locale(open_queue: OpenQueue, spool: Path) -> None:
    open_queue().close()
    path = spool.rename(spool.with_name("spo\u00f6l"))
    env = {"MPQUEUE_PATH": str(path), "PYTHONIOENCODING": "latin-1", "LC_ALL": "C"}
    done = subprocess.run(MPQUEUE, stdout=subprocess.PIPE, env={**os.environ, **env})
    assert values(done.stdout.decode(), "mpqueue_up") == {str(path): 1}
    path.rename(spool)


def test_unreadable_queue_is_logged_and_reported_as_down(
    open_queue: OpenQueue, spool: Path
) -> None:
    open_queue()
    done = run(spool, spool / "missing")
    assert values(done.stdout, "mpqueue_up") == {str(spool): 1, str(spool / "missing"): 0}
    (line,) = done.stderr.splitlines()
    assert line.startswith("mpqueue: ")
    assert line.count(str(spool / "missing")) == 1


@pytest.mark.parametrize(
    "words",
    [
        [],
        [""],
        ["q", "--listen", "0", "--textfile", "f"],
        *(["q", "--listen", text] for text in ("", "x", "1:2:3", "h:65536", "::1", "[::1]", "-1")),
    ],
)
def test_invalid_arguments_are_rejected(words: list[str], tmp_path: Path) -> None:
    assert "usage" in run(*words, code=2, cwd=tmp_path).stderr
    assert os.listdir(tmp_path) == []


def test_textfile_is_replaced_atomically(open_queue: OpenQueue, spool: Path) -> None:
    """An open reader still sees the old contents, and other users can read the new file."""
    q = open_queue()
    target = spool.parent / "mpqueue.prom"
    before = set(os.listdir(spool.parent))
    run(spool, "--textfile", target)
    old = target.read_text()
    with target.open() as still_open:
        q.put(b"x")
        assert run(spool, "--textfile", "mpqueue.prom", cwd=spool.parent).stdout == ""
        assert still_open.read() == old
    assert values(target.read_text(), "mpqueue_depth") == {str(spool): 1}
    assert target.stat().st_mode & 0o777 == 0o644
    assert set(os.listdir(spool.parent)) - before == {"mpqueue.prom"}


@pytest.mark.extended
def test_a_reader_never_sees_half_a_file(open_queue: OpenQueue, spool: Path) -> None:
    open_queue()
    target = spool.parent / "mpqueue.prom"
    run(spool, "--textfile", target)
    ended = threading.Event()

    def read() -> int:
        count = 0
        while not ended.is_set():
            text = target.read_text()
            assert text.endswith("\n")
            assert values(text, "mpqueue_up") == {str(spool): 1}
            assert values(text, "mpqueue_fault") == {str(spool): 0}  # the last family
            count += 1
        return count

    with ThreadPoolExecutor(1) as pool:
        reads = pool.submit(read)
        try:
            for _ in range(8):
                run(spool, "--textfile", target)
        finally:
            ended.set()
        assert reads.result() > 0


@pytest.mark.extended
def test_failed_write_preserves_the_textfile(open_queue: OpenQueue, spool: Path) -> None:
    open_queue()
    target = spool.parent / "mpqueue.prom"
    run(spool, "--textfile", target)
    old = target.read_text()

    def limit_file_size() -> None:
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        resource.setrlimit(resource.RLIMIT_FSIZE, (1000, 1000))

    command = [*MPQUEUE, spool, "--textfile", target]
    done = subprocess.run(command, capture_output=True, text=True, preexec_fn=limit_file_size)
    assert done.returncode == 74 and "File too large" in done.stderr
    assert target.read_text() == old
    (spool.parent / "directory").mkdir()
    run(spool, "--textfile", spool.parent / "directory", code=2)
    os.mkfifo(spool.parent / "pipe")  # Like a device file, a FIFO must not be replaced.
    assert "regular file" in run(spool, "--textfile", spool.parent / "pipe", code=2).stderr
    assert (spool.parent / "pipe").is_fifo()
    run(spool, "--textfile", spool.parent / "none" / "file", code=74)
    assert sorted(os.listdir(spool.parent)) == ["directory", "mpqueue.prom", "pipe", "spool"]


# ---- HTTP


def test_server_negotiates_the_format(open_queue: OpenQueue, spool: Path, listen: Listen) -> None:
    open_queue().put(b"x")
    server = listen(spool, "--listen", "127.0.0.1:0")
    assert server.url.startswith("http://127.0.0.1:")
    text = server.get()
    assert values(text, "mpqueue_depth") == {str(spool): 1}
    text = server.get("application/openmetrics-text;version=1.0.0,text/plain;q=0.5,*/*;q=0.1")
    assert text.endswith("# EOF\n")
    assert values(text, "mpqueue_depth", parse_openmetrics) == {str(spool): 1}
    assert server.end() == ""


def test_server_logs_each_outage_once(spool: Path, listen: Listen) -> None:
    server = listen(spool, "--listen", "0")
    for _ in range(2):
        for _ in range(2):
            assert values(server.get(), "mpqueue_up") == {str(spool): 0}
        mpqueue.Queue(spool).close()
        assert values(server.get(), "mpqueue_up") == {str(spool): 1}
        mpqueue.destroy(spool)
    first, second = server.end().splitlines()
    assert first == second


@pytest.mark.extended
def test_server_survives_malformed_requests(
    open_queue: OpenQueue, spool: Path, listen: Listen
) -> None:
    """Request data is neither echoed to the client nor logged."""
    open_queue()
    server = listen(spool, "--listen", "0")
    host, _, port = server.url.split("/")[2].partition(":")
    idle = socket.create_connection((host, int(port)), timeout=60)
    for data in [
        b"GET /metrics HTTP/1.1\r\nHost: evil.example\r\n\r\n",
        b"GET http://evil.example/metrics HTTP/1.1\r\nHost: \xff\x00<script>\r\n\r\n",
        b"GET /evil.example HTTP/1.0\r\n\r\n",
        b"\x16\x03\x01 evil.example\r\n\r\n",
        b"GET /" + b"evil.example" * 10000 + b" HTTP/1.1\r\n\r\n",
        b"GET /metrics HTTP/1.1\r\n" + b"evil.example: x\r\n" * 200 + b"\r\n",
        b"GET /metrics HTTP/1.1\r\nHost: evil.example\r\n",  # Disconnects mid-request.
        b"",
    ]:
        with socket.create_connection((host, int(port)), timeout=60) as client:
            client.sendall(data)
            if data.endswith(b"\r\n\r\n"):
                response = b""
                try:
                    while piece := client.recv(65536):
                        response += piece
                except ConnectionResetError:
                    pass  # The server drops oversized requests.
                assert b"evil.example" not in response.replace(b"evil.example" * 9, b"")
        assert values(server.get(), "mpqueue_up") == {str(spool): 1}
    assert server.end() == ""  # The idle connection must not delay the exit.
    idle.close()


def test_ipv6(open_queue: OpenQueue, spool: Path, listen: Listen) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError as error:
        pytest.skip(f"no IPv6 here: {error}")
    open_queue()
    server = listen(spool, "--listen", "[::1]:0")
    assert server.url.startswith("http://[::1]:")
    assert values(server.get(), "mpqueue_up") == {str(spool): 1}


def test_a_port_that_is_taken_is_an_error(spool: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        done = run(spool, "--listen", port, code=74)
    assert f"cannot listen on 127.0.0.1:{port}: Address already in use" in done.stderr
    assert len(done.stderr.splitlines()) == 1
    run(spool, "--listen", "no.such.host.invalid:0", code=74)


@pytest.mark.extended
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_the_server_quietly(
    open_queue: OpenQueue, spool: Path, listen: Listen, number: int
) -> None:
    open_queue()
    server = listen(spool, "--listen", "0")
    server.get()
    assert server.end(number) == ""


def test_listen_names_the_missing_extra(
    spool: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    assert main(["metrics", str(spool), "--listen", "0"]) == 2
    assert "mpqueue[prometheus]" in capsys.readouterr().err


@pytest.mark.extended
def test_queue_is_created_and_destroyed_while_serving(spool: Path, listen: Listen) -> None:
    """Each outage is logged once instead of on every scrape."""
    server = listen(spool, "--listen", "0")
    for _ in range(3):
        assert values(server.get(), "mpqueue_up") == {str(spool): 0}
    with mpqueue.Queue(spool, segment_size=1 << 16) as q:
        q.put(b"x")
        assert values(server.get(), "mpqueue_depth") == {str(spool): 1}
    mpqueue.destroy(spool)  # This would fail if the server kept the queue open.
    assert values(server.get(), "mpqueue_up") == {str(spool): 0}
    assert len(server.end().splitlines()) == 2


@pytest.mark.crash
@pytest.mark.exhaustive
def test_concurrent_scrapes_while_members_are_killed(
    open_queue: OpenQueue, spool: Path, listen: Listen
) -> None:
    q = open_queue(segment_size=1 << 16, durability="none", capacity=500)
    server = listen(spool, "--listen", "0")
    script = """
import os, sys, mpqueue
q = mpqueue.Queue(sys.argv[1])
c = q.consumer(wait=60) if sys.argv[2] == "0" else None
q.put(b"first") if c is None else c.take()
print("going", flush=True)
while True:
    q.put(b"x" * 100) if c is None else c.take()
"""
    q.put(b"for the consumer")

    def scrape(_: int) -> float:
        text = server.get()
        assert values(text, "mpqueue_up") == {str(spool): 1}
        return values(text, "mpqueue_items_enqueued_total")[str(spool)]

    for _ in range(3):
        children = [
            forked.Popen(
                [sys.executable, "-P", "-c", script, str(spool), str(number)],
                stdout=subprocess.PIPE,
            )
            for number in range(3)
        ]
        for child in children:
            assert child.stdout is not None
            assert child.stdout.readline() == b"going\n"
        with ThreadPoolExecutor(8) as pool:
            scrapes = [pool.submit(scrape, number) for number in range(24)]
            for child, done in zip(children, scrapes, strict=False):
                done.result()
                child.kill()
            counts = [done.result() for done in scrapes]
        for child in children:
            child.communicate()
        assert max(counts) <= scrape(0)
    stats = q.stats()
    assert values(server.get(), "mpqueue_items_enqueued_total")[str(spool)] == stats.items_enqueued
    assert stats.members_alive == 1
    assert server.end() == ""
