"""Every request that a web server answers with status 200 is delivered, despite worker failures.

The tests run the applications in docs/examples under gunicorn and uvicorn, with load from wrk. They
randomly kill or stop workers, reload the server and restart the consumer. After a graceful
shutdown, every sequence number returned to a client must have been delivered.

MPQ_PROOF=1 extends the run. A missing server or wrk skips the test, or fails it if CI=true.
"""

import http.client
import importlib.util
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import mpqueue

HERE = Path(__file__).resolve().parent
EXAMPLES = HERE.parents[2] / "docs" / "examples"
SECONDS = 8 if os.environ.get("MPQ_PROOF") == "1" else 2
CLI = [sys.executable, "-P", "-m", "mpqueue"]
pytestmark = [pytest.mark.exhaustive, pytest.mark.crash]


def _need(*modules: str) -> None:
    missing = [name for name in modules if importlib.util.find_spec(name) is None]
    if shutil.which("wrk") is None:
        missing.append("wrk")
    if missing and os.environ.get("CI") == "true":
        pytest.fail(f"required with CI=true but not installed: {', '.join(missing)}")
    if missing:
        pytest.skip(f"not installed: {', '.join(missing)}")


class Server:
    """A running web server, whose address is read from its log."""

    def __init__(self, arguments: list[str], path: Path, log: Path) -> None:
        self._log = log
        environment = {**os.environ, "MPQUEUE_PATH": str(path), "PYTHONUNBUFFERED": "1"}
        with log.open("wb") as out:
            self.process = subprocess.Popen(
                [sys.executable, *arguments],
                stdout=out,
                stderr=out,
                env=environment,
                cwd=EXAMPLES,
                start_new_session=True,
            )
        while not (found := re.search(r"http://127\.0\.0\.1:(\d+)", log.read_text())):
            self._poll()
        self.url = found[0]
        while True:  # Wait until the server accepts connections.
            with suppress(ConnectionRefusedError):
                socket.create_connection(("127.0.0.1", int(found[1]))).close()
                return
            self._poll()

    def _poll(self) -> None:
        assert self.process.poll() is None, self._log.read_text()
        time.sleep(0.01)

    def workers(self) -> list[int]:
        """Return the pids of the server's child processes."""
        listed = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text()
        return [int(pid) for pid in listed.split()]

    def stop(self) -> None:
        """Resume any stopped workers and assert that the server shuts down gracefully."""
        os.killpg(self.process.pid, signal.SIGCONT)
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(60) in (0, -signal.SIGTERM), self._log.read_text()

    def end(self) -> None:
        """Kill the server's process group, including orphaned workers."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


class Drain:
    """A consumer process that runs `mpqueue get --follow` and appends its output to a file."""

    def __init__(self, path: Path, out: Path) -> None:
        self._arguments = [*CLI, "get", str(path), "--follow", "--jsonl", "--wait", "60"]
        self._out = out
        self._process: subprocess.Popen[bytes] | None = None
        self.restart()

    def restart(self) -> None:
        """Start the consumer, first killing the previous one if it is running."""
        self.end()
        with self._out.open("ab") as out:
            # A kill can leave an incomplete line, after which `get` refuses to append.
            out.truncate(self._out.read_bytes().rfind(b"\n") + 1)
            self._process = subprocess.Popen(self._arguments, stdout=out)

    def end(self) -> None:
        """Kill the consumer."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def delivered(self) -> set[int]:
        """Return the sequence numbers in the output, ignoring lines truncated by a kill."""
        seqs = set()
        for line in self._out.read_bytes().splitlines():
            with suppress(ValueError):
                seqs.add(int(json.loads(line)["seq"]))
        return seqs


@contextmanager
def _load(url: str, answers: Path) -> Iterator[subprocess.Popen[bytes]]:
    answers.mkdir()
    arguments = [
        "wrk",
        "-t2",
        "-c8",
        f"-d{SECONDS}s",
        "--timeout",
        "30s",
        "-s",
        str(HERE / "load.lua"),
    ]
    process = subprocess.Popen([*arguments, url, str(answers)], stdout=subprocess.DEVNULL)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def _answered(answers: Path) -> set[int]:
    return {int(line) for file in answers.iterdir() for line in file.read_text().split()}


def _inject_faults(
    server: Server, drain: Drain, load: subprocess.Popen[bytes], rng: random.Random, pace: int
) -> int:
    """Inject random faults until the load ends, and return the number of processes killed."""
    killed = 0
    while load.poll() is None:
        with suppress(subprocess.TimeoutExpired):
            load.wait(rng.uniform(0.05, 0.3) * pace)
        victims = server.workers()
        chance = rng.random()
        if chance < 0.2:
            drain.restart()
        elif chance < 0.3:
            server.process.send_signal(signal.SIGHUP)
        elif victims:
            number = signal.SIGSTOP if chance < 0.4 else signal.SIGKILL
            with suppress(ProcessLookupError):
                os.kill(rng.choice(victims), number)
        killed += chance < 0.2 or chance >= 0.4
    return killed


def _assert_all_delivered(server: Server, path: Path, tmp_path: Path, seed: int) -> None:
    print(f"seed {seed}")
    mpqueue.Queue(path).close()
    drain = Drain(path, tmp_path / "delivered")
    rng, killed, pace = random.Random(seed), 0, 1
    answered: set[int] = set()
    try:
        # On a busy machine, workers may be killed before they respond. Retry at a slower pace.
        while not (answered and killed):
            answers = tmp_path / f"answers-{pace}"
            with _load(server.url, answers) as load:
                killed += _inject_faults(server, drain, load, rng, pace)
            answered |= _answered(answers)
            pace *= 2
        server.stop()
        with mpqueue.Queue(path) as queue:
            queue.seal()
            drain.restart()
            queue.join()
        drain.end()
    finally:
        drain.end()
        server.end()
    print(f"{len(answered)} answered, {killed} killed")
    assert answered - drain.delivered() == set()


@pytest.mark.parametrize("preload", [False, True], ids=["own handle", "inherited handle"])
@pytest.mark.parametrize("kind", ["sync", "gthread", "gevent"])
def test_requests_accepted_by_gunicorn_are_delivered(
    tmp_path: Path, kind: str, preload: bool
) -> None:
    _need("gunicorn", *(["gevent"] if kind == "gevent" else []))
    path = tmp_path / "spool"
    arguments = ["-m", "gunicorn", "wsgi_app:app", "--workers", "3", "--worker-class", kind]
    arguments += ["--bind", "127.0.0.1:0", "--timeout", "2", "--graceful-timeout", "5"]
    arguments += ["--max-requests", "300", "--max-requests-jitter", "100"]
    arguments += ["--threads", "4"] if kind == "gthread" else []
    arguments += ["--preload"] if preload else []
    server = Server(arguments, path, tmp_path / "log")
    _assert_all_delivered(server, path, tmp_path, seed=len(kind) * 2 + preload)


def test_requests_accepted_by_uvicorn_are_delivered(tmp_path: Path) -> None:
    _need("uvicorn")
    path = tmp_path / "spool"
    arguments = ["-m", "uvicorn", "asgi_app:app", "--workers", "3", "--host", "127.0.0.1"]
    server = Server([*arguments, "--port", str(_free_port())], path, tmp_path / "log")
    _assert_all_delivered(server, path, tmp_path, seed=1)


def test_access_logs_of_all_workers_are_merged_into_one_file(tmp_path: Path) -> None:
    _need("gunicorn")
    port, log, count = _free_port(), tmp_path / "weblog", 200
    arguments = ["-m", "gunicorn", "--config", "gunicorn_log.py", "wsgi_app:app", "--workers", "3"]
    arguments += ["--bind", f"127.0.0.1:{port}", "--max-requests", "20"]
    environment = {**os.environ, "MPQUEUE_PATH": str(tmp_path / "spool"), "MPQUEUE_LOG": str(log)}
    server = subprocess.Popen([sys.executable, *arguments], env=environment, cwd=EXAMPLES)
    try:
        answered = 0
        while answered < count:
            assert server.poll() is None
            with suppress(ConnectionError, http.client.HTTPException):
                connection = http.client.HTTPConnection("127.0.0.1", port)
                connection.request("POST", f"/{answered}", b"x")
                answered += connection.getresponse().status == 200
                connection.close()
        server.terminate()
        assert server.wait() == 0
    finally:
        server.kill()
        server.wait()
    file = tmp_path / "web.log"
    subprocess.run([*CLI, "logd", log, "--file", file, "--until-empty"], check=True)
    text = file.read_text()
    assert {int(n) for n in re.findall(r'"POST /(\d+) HTTP/1.1" 200', text)} == set(range(count))
    assert len(set(re.findall(r"gunicorn.access\[(\d+)\]", text))) >= count // 20
    assert "Shutting down" in text


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
