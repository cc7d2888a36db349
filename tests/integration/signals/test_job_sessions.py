"""An interrupted job's subprocesses end with it, unless they have started a new session."""

import os
import signal
import socket
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import forked
from conftest import OpenQueue
from mpqueue._util import linux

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
