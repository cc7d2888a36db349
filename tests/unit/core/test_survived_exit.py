"""An item whose job calls sys.exit() does not spin if the program keeps running."""

from pathlib import Path

import pytest

from conftest import RunPython

# The program runs in its own process, because any earlier signal makes an exit a shutdown.
PROGRAM = """
import contextlib, logging, sys, mpqueue
from mpqueue.stores import MemoryStore, StoreQueue
logging.disable()
options = {{"max_attempts": 2, "backoff": (0,)}}
with {queue} as q, q.consumer() as consumer:
    q.put(b"job")
    runs = 0
    while runs < 10 and (item := consumer.{reserve}):
        runs += 1
        with contextlib.suppress(SystemExit), item:
            sys.exit()
    print(runs, len(q), len(q.dead))
"""
NATIVE = "mpqueue.Queue(sys.argv[1], **options)"


@pytest.mark.parametrize(
    ("queue", "reserve"),
    [
        (NATIVE, "reserve(timeout=0)"),
        (NATIVE, "reserve_buffer(1, timeout=0)"),
        ("StoreQueue(MemoryStore(), **options)", "reserve(timeout=0)"),
    ],
)
def test_only_the_first_exit_is_a_shutdown(
    run_python: RunPython, spool: Path, queue: str, reserve: str
) -> None:
    assert run_python(PROGRAM.format(queue=queue, reserve=reserve), spool) == "3 0 1\n"


FORKING = """
import contextlib, logging, os, sys, mpqueue
logging.disable()
def exit_once():
    with q.consumer() as consumer, contextlib.suppress(SystemExit), consumer.reserve():
        sys.exit()
with mpqueue.Queue(sys.argv[1], max_attempts=1) as q:
    q.put(b"job")
    exit_once()
    if os.fork() == 0:
        exit_once()
        os._exit(0)
    os.wait()
    print(len(q), len(q.dead))
"""


def test_an_exit_in_the_parent_does_not_count_against_a_forked_child(
    run_python: RunPython, spool: Path
) -> None:
    assert run_python(FORKING, spool) == "1 0\n"
