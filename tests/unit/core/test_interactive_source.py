"""The checks that precede an ack also cover code that is not in a file."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

import mpqueue

PROGRAM = """
import mpqueue, os
out, q = open("out", "ab"), mpqueue.Queue("q")
def save(value):
    out.write(value)

consumer = q.consumer()
for item in consumer.drain():
    with item:
        save(item.value)

os.kill(os.getpid(), 9)
"""


@pytest.mark.each_value
@pytest.mark.parametrize("option", ["-c", "-i"])
def test_output_is_flushed_before_the_ack(tmp_path: Path, option: str) -> None:
    with mpqueue.Queue(tmp_path / "q") as q:
        q.put_many([b"a", b"b"])
    command = [sys.executable, option, *([PROGRAM] if option == "-c" else [])]
    done = subprocess.run(command, input=PROGRAM, text=True, cwd=tmp_path)
    assert done.returncode == -signal.SIGKILL
    assert (tmp_path / "out").read_bytes() == b"ab"
