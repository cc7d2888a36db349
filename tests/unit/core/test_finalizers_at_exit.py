"""Finalizers can use a queue at exit, although Python can no longer import modules then."""

import subprocess
import sys
from pathlib import Path

import pytest

import mpqueue

PROGRAM = """
import logging, sys, mpqueue, mpqueue.logging

class Client:
    def __del__(self):
        {finalizer}
        print("finished")

q = mpqueue.Queue(sys.argv[1])
q.put(b"job")
{setup}
client = Client()
"""
CASES = {  # Each case has its setup, its finalizer, and the number of items that remain.
    "except": ("", "try: q.put(bytes(1 << 27))\n        except mpqueue.TooLarge: pass", 1),
    "with": ("c = q.consumer(); item = c.reserve()", "with item: print(item.value)", 0),
    "log": (
        "log = logging.Logger('app'); log.addHandler(mpqueue.logging.QueueHandler(q.path))",
        "log.error('closing')",
        2,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_a_finalizer_can_use_the_queue(spool: Path, tmp_path: Path, case: str) -> None:
    setup, finalizer, remaining = CASES[case]
    script = tmp_path / "program.py"  # The checks before an ack read the program's source file.
    script.write_text(PROGRAM.format(setup=setup, finalizer=finalizer))
    result = subprocess.run([sys.executable, script, spool], capture_output=True, text=True)
    assert (result.stderr, result.stdout.splitlines()[-1:]) == ("", ["finished"])
    with mpqueue.Queue(spool) as q:
        assert len(q) == remaining
