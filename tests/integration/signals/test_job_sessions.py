"""An interrupted job's subprocesses end with it, unless they have started a new session."""

import errno
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import pytest

import forked
import mpqueue
from conftest import OpenQueue, RunPython
from mpqueue._util import linux
from mpqueue._util.process_reaper import ProcessReaper

# Only the first run starts subprocesses. Each of them exits when the test closes its connection.
JOB = """
import os, socket, subprocess

def run(value=None):
    if os.path.exists("ran"):
        os._exit(1)
    os.mkdir("ran")
    for options in {"process_group": 0}, {"start_new_session": True}:
        with socket.socket(socket.AF_UNIX) as peer:
            peer.connect("\\0" + os.getcwd())
            child = subprocess.Popen("cat", stdin=peer, stdout=peer, **options)
            peer.send(b"%d %d" % (os.getpid(), child.pid))
    child.wait()
"""
COMMAND = f"exec {sys.executable} -S -c 'import job; job.run()'"
ARGUMENTS = {
    "work": ["job:run", "-j1"],
    "exec": ["--", "sh", "-c", COMMAND],
    "forward": [f"exec:{COMMAND}"],
}
# A subreaper inherits orphans, like process 1 of a container.
MAIN = """
import ctypes, sys, mpqueue.cli
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER
sys.exit(mpqueue.cli.main(sys.argv[1:]))
"""


@pytest.mark.parametrize("victim", [pytest.param("job", marks=pytest.mark.extended), "consumer"])
@pytest.mark.parametrize("tool", ARGUMENTS)
def test_a_crash_spares_only_detached_processes(
    open_queue: OpenQueue, tmp_path: Path, tool: str, victim: str
) -> None:
    (q := open_queue()).put(b"item")
    (tmp_path / "job.py").write_text(JOB)
    with ExitStack() as stack:
        server = stack.enter_context(socket.socket(socket.AF_UNIX))
        server.bind(f"\0{tmp_path}")
        server.listen()
        command = [sys.executable, "-c", MAIN, tool, q.path, *ARGUMENTS[tool]]
        consumer = stack.enter_context(forked.Popen(command, cwd=tmp_path))
        stack.callback(consumer.kill)
        attached, detached = (stack.enter_context(server.accept()[0]) for _ in range(2))
        job, child = map(int, attached.recv(100).split())
        detached.recv(100)
        helpers = [each.pid for each in linux.processes() if each.parent == consumer.pid]

        os.kill(job if victim == "job" else consumer.pid, signal.SIGKILL)
        assert attached.recv(1) == b""
        if victim == "job":
            while linux.process(child):  # The consumer must reap the zombie.
                time.sleep(0.01)
        else:
            while any(each and each.state != "Z" for each in map(linux.process, helpers)):
                time.sleep(0.01)
        detached.send(b"x")
        assert detached.recv(1) == b"x"


@pytest.mark.extended
@pytest.mark.parametrize("reused", [False, True])
def test_the_reaper_spares_a_process_that_reuses_a_pid(reused: bool) -> None:
    with subprocess.Popen("cat", stdin=subprocess.PIPE, start_new_session=True) as process:
        status = linux.process(process.pid)
        assert status
        with ProcessReaper() as reaper:
            reaper.register(process.pid, status.start_time - reused)
            reaper._pipe.close()  # Simulate the death of the consumer.
    assert process.returncode == (0 if reused else -signal.SIGKILL)


@pytest.mark.extended
def test_a_pool_reports_that_the_reaper_cannot_start(open_queue: OpenQueue) -> None:
    pool = mpqueue.WorkerPool(open_queue(), "builtins:len")
    with (
        mock.patch("subprocess.Popen", side_effect=OSError(errno.EAGAIN, "no processes")),
        pytest.raises(mpqueue.WorkerStartError, match="ulimit -u"),
    ):
        pool.run(until_empty=True)


@pytest.mark.extended
def test_a_pool_lists_all_processes_only_once_for_each_worker(
    open_queue: OpenQueue, run_python: RunPython
) -> None:
    (q := open_queue()).put(b"item")
    run_python(f"""
import mpqueue
from mpqueue._util import linux
scans, pids = [], linux._pids
linux._pids = lambda: scans.append(1) or pids()
mpqueue.WorkerPool(mpqueue.Queue({str(q.path)!r}), "builtins:len", processes=1).run(
    until_empty=True
)
linux.reap_orphans({{1}})
assert len(scans) == 1, scans
""")


NICE_JOB = """
import os, pathlib, time

def run(value=None):
    path = pathlib.Path("/proc/self/autogroup")
    while path.exists() and not path.read_text().endswith(f"nice {os.nice(0)}\\n"):
        time.sleep(0.01)
    os.read(0, 4096)
"""


@pytest.mark.extended
@pytest.mark.parametrize("tool", ARGUMENTS)
def test_nice_applies_to_the_session_of_a_job(
    open_queue: OpenQueue, tmp_path: Path, tool: str
) -> None:
    (q := open_queue()).put_many([b"item"] * 2)
    q.seal()
    (tmp_path / "job.py").write_text(NICE_JOB)
    command = [sys.executable, "-c", f"import os; os.nice(1){MAIN}", tool, q.path, *ARGUMENTS[tool]]
    forked.run(command, cwd=tmp_path, check=True)
