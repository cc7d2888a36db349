"""One signal stops any subcommand that is blocked on a full pipe, and no item is lost.

Real processes with default buffering write to a pipe that is already full. Each receives the signal
once it is asleep.
"""

import contextlib
import fcntl
import os
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import forked
import mpqueue
from mpqueue.cli import SUBCOMMANDS

MPQUEUE = [sys.executable, "-P", "-m", "mpqueue"]
ITEMS = 200
ARGUMENTS = {
    "put": "q --print-seq",
    "get": "q -n all",
    "exec": "q -- cat",
    "set": "missing capacity=1000",  # Some subcommands print nothing unless they fail.
    "seal": "missing",
    "purge": "q",
    "destroy": "missing",
    "backup": "q copy",
    "dead": "retry q --all",
    "forward": "q exec:cat",
    "relay": "q --sqlite db",
    "logd": "missing/q missing/log",
    "bench": "--seconds 50ms --durability none",
    "demo": "",
}
CASES = [(name, signal.SIGTERM) for name in SUBCOMMANDS]
CASES += [(name, signal.SIGINT) for name in ("get", "put", "exec")]
QUICK = {(name, signal.SIGTERM) for name in ("get", "put", "exec", "forward", "stats", "seal")}
QUICK.add(("get", signal.SIGINT))


@pytest.fixture
def full_pipe(tmp_path: Path) -> Iterator[int]:
    with mpqueue.Queue(tmp_path / "q") as queue:
        queue.put_many([b"x" * 100] * ITEMS)
    sqlite3.connect(tmp_path / "db").close()
    reading, writing = os.pipe()
    os.write(writing, bytes(fcntl.fcntl(writing, fcntl.F_GETPIPE_SZ)))
    yield writing
    os.close(reading)
    os.close(writing)
    for meta in tmp_path.glob("*/meta"):
        mpqueue.destroy(meta.parent)


def _wait_until_asleep(process: subprocess.Popen[bytes]) -> None:
    samples = 0
    while samples < 5:
        assert process.poll() is None, "the subcommand did not block"
        state = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()[0]
        samples = samples + 1 if state == "S" else 0
        time.sleep(0.01)


@pytest.mark.parametrize(
    ("name", "number"),
    [
        pytest.param(name, number, marks=() if (name, number) in QUICK else pytest.mark.exhaustive)
        for name, number in CASES
    ],
)
def test_one_signal_stops_a_blocked_subcommand(
    tmp_path: Path, full_pipe: int, name: str, number: int
) -> None:
    with forked.Popen(
        [*MPQUEUE, name, *ARGUMENTS.get(name, "q").split()],
        cwd=tmp_path,
        env={**os.environ, "PYTHONUNBUFFERED": "", "TMPDIR": str(tmp_path)},
        stdin=subprocess.PIPE,
        stdout=full_pipe,
        stderr=full_pipe,
        start_new_session=True,
        preexec_fn=forked.reset_signals,
    ) as process:
        try:
            _wait_until_asleep(process)
            process.send_signal(number)
            # SIGTERM is the normal way to stop a forwarder.
            assert process.wait(60) in (128 + number, 0 if name == "forward" else None)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    with mpqueue.Queue(tmp_path / "q") as queue:
        assert len(queue) == ITEMS


@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.extended
def test_a_short_write_is_not_acked(tmp_path: Path, full_pipe: int, unbuffered: str) -> None:
    os.set_blocking(full_pipe, False)
    with forked.Popen(
        [*MPQUEUE, "get", tmp_path / "q", "-n", "all"],
        env={**os.environ, "PYTHONUNBUFFERED": unbuffered},
        stdout=full_pipe,
    ) as process:
        _wait_until_asleep(process)
        process.terminate()
    with mpqueue.Queue(tmp_path / "q") as queue:
        assert (process.returncode, len(queue)) == (143, ITEMS)


@pytest.mark.parametrize("command", ["get q", "export q", "peek q --json", "get missing", "--help"])
@pytest.mark.extended
def test_a_full_nonblocking_pipe_receives_all_output(tmp_path: Path, command: str) -> None:
    argv, body = [*MPQUEUE, *command.split()], os.urandom(1 << 20).hex().encode()
    with mpqueue.Queue(tmp_path / "q") as queue:
        queue.put_many([body, body])
    expected = forked.run(argv, cwd=tmp_path, capture_output=True)
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    filled = os.write(writing, bytes(1 << 20))
    with (
        forked.Popen(argv, cwd=tmp_path, stdout=writing, stderr=writing) as process,
        open(reading, "rb") as pipe,
    ):
        with open(writing, "wb"):
            _wait_until_asleep(process)
            assert not os.get_blocking(writing)  # Other processes share this flag.
        assert pipe.read()[filled:] == expected.stdout + expected.stderr
    assert process.returncode == expected.returncode


@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.extended
def test_a_job_writes_all_output_to_a_nonblocking_socket(spool: Path, unbuffered: str) -> None:
    with mpqueue.Queue(spool, codec="json") as queue:
        queue.put("x" * 2_000_000)
    argv = [*MPQUEUE, "work", spool, "builtins:print", "-j1", "--until-empty"]
    writer, reader = socket.socketpair()
    writer.setblocking(False)
    writer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    env = {**os.environ, "PYTHONUNBUFFERED": unbuffered}
    with forked.Popen(argv, stdout=writer.fileno(), env=env) as process, reader:
        writer.close()
        size = sum(map(len, iter(lambda: reader.recv(1 << 16), b"")))
    assert (process.returncode, size) == (0, 2_000_001)


@pytest.mark.parametrize(
    ("command", "job"),
    [
        ("exec -- sh", "head -c 2000000 /dev/zero; true"),
        ("work os:system", "head -c 2000000 /dev/zero"),
        ("work builtins:exec", "import os; os.set_blocking(1, False); print(end='x' * 2000000)"),
    ],
)
@pytest.mark.extended
def test_a_full_socket_truncates_no_output(spool: Path, command: str, job: str) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put_many([job.encode()] * 2)
    name, *rest = command.split()
    argv = [*MPQUEUE, name, spool, "-j1", "--until-empty", *rest]
    writer, reader = socket.socketpair()
    writer.setblocking("set_blocking" in job)
    writer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
    with forked.Popen(argv, stdout=writer.fileno()) as process, reader:
        writer.close()
        size = sum(map(len, iter(lambda: reader.recv(1 << 16), b"")))
    assert (process.returncode, size) == (0, 4_000_000)


@pytest.mark.extended
def test_a_worker_survives_a_job_that_fills_its_nonblocking_stdout(spool: Path) -> None:
    job = (
        b"import os; from unittest.mock import DEFAULT, Mock; print('done'); "
        b"os.write = Mock(wraps=os.write, side_effect=[BlockingIOError] + [DEFAULT] * 9)"
    )
    with mpqueue.Queue(spool, max_attempts=1) as queue:
        queue.put(job)
    argv = [*MPQUEUE, "work", spool, "builtins:exec", "-j1", "--until-empty"]
    assert forked.run(argv, capture_output=True, check=True).stdout == b"done\n"


@pytest.mark.parametrize("command", ["exec -- cat", "work builtins:print"])
@pytest.mark.extended
def test_an_item_is_not_acked_if_its_output_stays_in_a_socket(spool: Path, command: str) -> None:
    name, *rest = command.split()
    argv = [*MPQUEUE, name, spool, "--until-empty", *rest]
    writer, reader = socket.socketpair()
    with mpqueue.Queue(spool) as queue:
        queue.put(b"job")
        with forked.Popen(argv, stdout=writer.fileno()) as process, reader:
            writer.close()
            reader.recv(1, socket.MSG_PEEK)
        assert (process.returncode, len(queue)) == (141, 1)


@pytest.mark.extended
def test_few_jobs_are_repeated_if_the_reader_of_a_socket_exits(spool: Path) -> None:
    writer, reader = socket.socketpair()
    argv = [*MPQUEUE, "exec", spool, "--until-empty", "--", "sh"]
    done = spool.with_name("done")
    os.mkfifo(done)
    with mpqueue.Queue(spool) as queue:
        queue.put_many([b"echo x"] * 150 + [b"echo >%b" % bytes(done)])
        with forked.Popen(argv, stdout=writer.fileno()), reader:
            writer.close()
            reader.recv(2)
            done.read_bytes()  # All the jobs have run, so all of their output is waiting.
            for _ in range(99):
                assert reader.recv(2) == b"x\n"
        assert 50 <= len(queue) <= 50 + 32


@pytest.mark.extended
def test_a_datagram_of_a_job_is_not_split(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"x" * 10_000)
    writer, reader = socket.socketpair(type=socket.SOCK_DGRAM)
    with writer, reader:
        argv = [*MPQUEUE, "exec", spool, "--until-empty", "--raw", "--", "dd", "bs=64k"]
        with forked.Popen(argv, stdout=writer.fileno()):
            sizes = [len(reader.recv(1 << 16))]
            while sum(sizes) < 10_000:
                sizes.append(len(reader.recv(1 << 16)))
    assert sizes == [10_000]


@pytest.mark.extended
def test_a_signal_ends_a_run_whose_socket_is_full(spool: Path) -> None:
    writer, reader = socket.socketpair()
    argv = [*MPQUEUE, "exec", spool, "--", "sh", "-c", "cat; head -c 2000000 /dev/zero"]
    with mpqueue.Queue(spool) as queue, writer, reader:
        queue.put(b"job")
        with forked.Popen(argv, stdout=writer.fileno()) as process:
            reader.recv(1)
            process.terminate()
        assert (process.returncode, len(queue)) == (143, 1)


@pytest.mark.extended
def test_the_journal_receives_the_output_of_a_failed_job(spool: Path) -> None:
    with mpqueue.Queue(spool, max_attempts=1) as queue:
        queue.put(b"echo started; exit 1")
    writer, reader = socket.socketpair()
    status = os.fstat(writer.fileno())
    env = {**os.environ, "JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}"}
    with reader:
        with writer:
            argv = [*MPQUEUE, "exec", spool, "--until-empty", "--", "sh"]
            forked.run(argv, stdout=writer.fileno(), env=env)
        assert reader.recv(100) == b"started\n"


@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.extended
def test_a_signal_does_not_truncate_unbuffered_job_output(
    spool: Path, tmp_path: Path, method: str
) -> None:
    (tmp_path / "app.py").write_text(
        "import signal\n"
        "def handle(size):\n"
        "    signal.signal(signal.SIGALRM, lambda *_: None)\n"
        "    signal.setitimer(signal.ITIMER_REAL, 0.0005, 0.0005)\n"
        "    print('x' * size)\n"
        "    signal.setitimer(signal.ITIMER_REAL, 0)\n"
    )
    with mpqueue.Queue(spool, codec="json") as queue:
        queue.put(10_000_000)
    argv = [*MPQUEUE, "work", spool, "app:handle", "-j1", "--until-empty", "--start-method", method]
    env = {**os.environ, "PYTHONUNBUFFERED": "1"}
    result = subprocess.run(argv, cwd=tmp_path, env=env, capture_output=True, check=True)
    assert len(result.stdout) == 10_000_001
