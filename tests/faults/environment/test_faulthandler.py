"""The SIGBUS handlers of mpqueue and faulthandler coexist in any installation order.

Each child process enables faulthandler before, between or after opening queues. It then truncates a
mapped file or sends itself SIGBUS. The C equivalent is tests/native/shm/test_sigbus_handlers.c.
"""

import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from rig import TIMEOUT

pytestmark = pytest.mark.extended

PRELUDE = """
import faulthandler, os, signal, sys, threading
import mpqueue
path = sys.argv[1]
def open_one(name):
    return mpqueue.Queue(path + name, segment_size=65536, max_segments=8, durability="none")
def truncate_and_put(queue, *, file="segment-000000000001", expected=OSError):
    queue.put(b"before")
    os.truncate(os.path.join(queue.path, file), 0)
    for _ in range(3):
        try:
            queue.put(b"after")
        except expected:
            continue
        sys.exit("nothing was raised")
def send(word):
    os.write(1, word.encode() + b"\\n")
"""


def run(path: Path, script: str) -> subprocess.CompletedProcess[str]:
    env = {name: value for name, value in os.environ.items() if name != "PYTHONFAULTHANDLER"}
    command = [sys.executable, "-P", "-c", PRELUDE + textwrap.dedent(script), str(path / "spool")]
    return subprocess.run(command, capture_output=True, text=True, env=env, timeout=TIMEOUT)


def reports(done: subprocess.CompletedProcess[str]) -> int:
    return done.stderr.count("Fatal Python error: Bus error")


ORDERS = {
    "before": "faulthandler.enable(); q = open_one('1')",
    "between": "q = open_one('1'); faulthandler.enable(); r = open_one('2')",
    "twice": """
        q = open_one('1')
        for n in range(20):
            faulthandler.enable()
            r = open_one('2')
            faulthandler.disable()
            r = open_one('3')
        faulthandler.enable()
        r = open_one('4')""",
    "after": "q = open_one('1'); q.put(b'mapped'); faulthandler.enable()",
}
order = pytest.mark.parametrize("order", ORDERS)


@order
def test_sigbus_from_kill_is_reported_once_and_terminates_the_process(
    tmp_path: Path, order: str
) -> None:
    action = "os.kill(os.getpid(), signal.SIGBUS); send('alive')"
    done = run(tmp_path, f"{textwrap.dedent(ORDERS[order])}\n{action}")
    assert (done.returncode, done.stdout) == (-signal.SIGBUS, "")
    assert reports(done) == 1, done.stderr


@pytest.mark.each_value
@pytest.mark.parametrize("order", ["between", "after"])
@pytest.mark.parametrize("thread", [False, True])
def test_truncated_segment_raises_an_exception(tmp_path: Path, order: str, thread: bool) -> None:
    action = "truncate_and_put(q); send('reported')"
    if thread:  # Only the main thread has faulthandler's alternate signal stack.
        action = "t = threading.Thread(target=lambda: (truncate_and_put(q), send('reported')))"
        action += "; t.start(); t.join()"
    done = run(tmp_path, f"{textwrap.dedent(ORDERS[order])}\n{action}\nsend('alive')")
    assert (done.returncode, done.stdout) == (0, "reported\nalive\n"), done.stderr
    assert reports(done) == (order == "after")


@order
def test_truncated_control_file_raises_an_exception(tmp_path: Path, order: str) -> None:
    action = "truncate_and_put(q, file='control', expected=mpqueue.QueueRemoved); send('alive')"
    done = run(tmp_path, f"{textwrap.dedent(ORDERS[order])}\n{action}")
    assert (done.returncode, done.stdout) == (0, "alive\n"), done.stderr


STEPS = {
    "open": "r = open_one('2')",
    "consumer": "c = q.consumer()",
    "wait": """
before = q.stats().waits
while q.stats().waits == before:
    c.reserve(0.001)""",
    "segment": "[q.put(bytes(20_000)) for n in range(4)]",
}


@pytest.mark.parametrize("step", STEPS)
def test_slow_paths_reinstall_the_sigbus_handler(tmp_path: Path, step: str) -> None:
    """Afterward, a fault in len() raises an exception without a report from faulthandler."""
    script = f"""
q = open_one('1')
c = q.consumer() if {step == "wait"} else None
faulthandler.enable()
{STEPS[step]}
os.truncate(os.path.join(q.path, "control"), 0)
try:
    len(q)
except mpqueue.QueueRemoved:
    send("reported")
"""
    done = run(tmp_path, script)
    assert (done.returncode, done.stdout, reports(done)) == (0, "reported\n", 0), done.stderr


def test_fault_in_an_unrelated_mapping_is_reported_once(tmp_path: Path) -> None:
    script = """
import mmap, tempfile
q = open_one('1')
faulthandler.enable()
r = open_one('2')
file = tempfile.TemporaryFile()
file.truncate(4096)
view = mmap.mmap(file.fileno(), 4096)
file.truncate(0)
view[0]
"""
    done = run(tmp_path, script)
    assert (done.returncode, reports(done)) == (-signal.SIGBUS, 1), done.stderr


def test_subinterpreters_share_the_handler(tmp_path: Path) -> None:
    script = '''
try:
    import _xxsubinterpreters as interpreters
    run = interpreters.run_string
except ImportError:
    import _interpreters as interpreters
    run = interpreters.exec
q = open_one('1')
faulthandler.enable()
one = interpreters.create()
run(one, """
try:
    import faulthandler
    faulthandler.enable()
except ImportError:  # Some versions do not support faulthandler in subinterpreters.
    pass
""")
r = open_one('2')
interpreters.destroy(one)
truncate_and_put(q)
send("alive")
'''
    done = run(tmp_path, script)
    assert (done.returncode, done.stdout) == (0, "alive\n"), done.stderr
