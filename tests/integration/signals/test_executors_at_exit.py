"""A thread that outlives the main thread does not ack the jobs that its executor rejects."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

import mpqueue

pytestmark = pytest.mark.extended

PROGRAM = """
import asyncio, signal, sys, threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
import mpqueue
from mpqueue.aio import AsyncQueue

q, started = mpqueue.Queue(sys.argv[1]), threading.Event()
threads, processes = ThreadPoolExecutor(1), ProcessPoolExecutor(1)

def outlive_main():
    started.set()
    threading.main_thread().join()

def job(value):
    if value == b"2":
        outlive_main()
    if value >= b"2" and sys.argv[3] != "inline":
        with suppress(Exception):
            globals()[sys.argv[3]].submit(int).result()

def task_done():
    while not q.empty():
        job(q.get())
        q.task_done()

def pairs():
    while not q.empty():
        for value in q.get(), q.get():
            job(value)
            q.task_done()

def block():
    with q.consumer() as consumer:
        for item in consumer.drain():
            with item:
                job(item.value)

def catching():
    with q.consumer() as consumer:
        for item in consumer.drain():
            with suppress(Exception), item:
                job(item.value)

def late_consumer():
    outlive_main()
    block()

def event_loop():
    async def main():
        async with AsyncQueue(q) as aq, aq.consumer() as consumer:
            while (item := await consumer.reserve(0)) is not None:
                with item:
                    job(item.value)
                    await aq.flush()
    asyncio.run(main())

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
threading.Thread(target=globals()[sys.argv[2]]).start()
started.wait()
signal.raise_signal(signal.SIGTERM)
"""
WORKERS = ["task_done", "pairs", "block", "catching", "late_consumer", "event_loop"]


def run(spool: Path, worker: str, executor: str) -> tuple[list[bytes], str]:
    """Run the program on six items. Return the items that remain, and its stderr."""
    with mpqueue.Queue(spool) as q:
        q.put_many([b"%d" % number for number in range(6)])
        command = [sys.executable, "-P", "-c", PROGRAM, str(spool), worker, executor]
        errors = subprocess.run(command, capture_output=True, text=True, check=True).stderr
        with q.consumer() as consumer:
            return sorted(item.body for item in consumer.drain(ack="on_read")), errors


@pytest.mark.parametrize(
    ("worker", "executor"), [*((each, "threads") for each in WORKERS), ("block", "processes")]
)
def test_rejected_jobs_stay_queued(spool: Path, worker: str, executor: str) -> None:
    remaining, errors = run(spool, worker, executor)
    assert remaining == [b"2", b"3", b"4", b"5"]
    assert errors.count("an executor rejected") == 1
    assert "sys.exit() was called" not in errors


@pytest.mark.parametrize("worker", ["task_done", "block", "event_loop"])
def test_a_thread_that_needs_no_executor_drains_the_queue(spool: Path, worker: str) -> None:
    assert run(spool, worker, "inline") == ([], "")


LEAVES_BLOCK = """
import concurrent.futures, signal, sys, threading
from contextlib import suppress
import mpqueue

signal.signal(signal.SIGINT, signal.default_int_handler)
q, started, left = mpqueue.Queue(sys.argv[1]), threading.Event(), threading.Event()

def worker():
    while not q.empty():
        if q.get() == b"2":
            started.set()
            left.wait()
        try:
            executor.submit(int).result()
        except RuntimeError:
            reports.submit(int).result()  # Another executor still accepts work.
        q.task_done()

def finish():
    left.set()
    thread.join()

q.get()
q.task_done()  # The consumer is now open, but no executor class has been imported yet.
reports = concurrent.futures.ThreadPoolExecutor()
try:
    with concurrent.futures.ThreadPoolExecutor() as executor:
        (thread := threading.Thread(target=worker)).start()
        started.wait()
        if sys.argv[2] == "error":
            raise ValueError
        if sys.argv[2] != "running":
            with suppress(KeyboardInterrupt):
                signal.raise_signal(signal.SIGINT)
except ValueError:
    finish()
finish()
"""


@pytest.mark.parametrize(("cause", "remaining"), [("signal", 4), ("error", 4), ("running", 0)])
def test_jobs_stay_queued_if_the_main_thread_shuts_the_executor_down_to_stop(
    spool: Path, cause: str, remaining: int
) -> None:
    with mpqueue.Queue(spool) as q:
        q.put_many([b"%d" % number for number in range(6)])
        command = [sys.executable, "-P", "-c", LEAVES_BLOCK, str(spool), cause]
        subprocess.run(command, capture_output=True, check=True)
        assert (len(q), len(q.dead)) == (remaining, 0)


INTERRUPTED = """
import signal, sys, threading, mpqueue

signal.signal(signal.SIGINT, signal.default_int_handler)
q = mpqueue.Queue(sys.argv[1])
q.put(b"job")
q.get()
q.task_done()
threading.Thread(target=q.get, daemon=True).start()
"""


@pytest.mark.parametrize(
    ("ending", "status"),
    [
        ("signal.raise_signal(signal.SIGINT)", -signal.SIGINT),
        ("import code; code.InteractiveConsole().push('raise KeyboardInterrupt'); eval('1')", 0),
    ],
)
def test_watching_the_executors_does_not_change_the_exit_status_of_ctrl_c(
    spool: Path, ending: str, status: int
) -> None:
    command = [sys.executable, "-P", "-c", INTERRUPTED + ending, str(spool)]
    assert subprocess.run(command, capture_output=True).returncode == status
