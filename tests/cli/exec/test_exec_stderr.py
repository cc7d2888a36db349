"""`exec` keeps working if its stderr fails for a while or shares a full pipe with stdout."""

import os
import select

import pytest

from exec_rig import Barrier, Rig, barrier, rig
from mpqueue._util import linux

__all__ = ["barrier", "rig"]
pytestmark = pytest.mark.extended

TALK = ["sh", "-c", f'read word; echo "$word"; echo "$word" >&2; {Barrier.command[-1]}']


def test_stderr_is_written_again_after_a_write_error(rig: Rig, barrier: Barrier) -> None:
    rig.q.put_many([b"first", b"second", b"third"])
    os.mkfifo(log := rig.where / "log")
    reading = os.open(log, os.O_RDONLY | os.O_NONBLOCK)
    with open(log, "wb") as stderr:
        os.close(reading)
        process = rig.start("--until-empty", "--", *TALK, stderr=stderr)
    for _ in range(2):
        barrier.arrival()
        barrier.release()
    barrier.arrival()
    with open(log, "rb") as restarted:
        barrier.release()
        assert b"3 done" in restarted.read()
    assert process.wait() == 0


def test_a_full_pipe_for_both_streams_does_not_block_exec(rig: Rig, barrier: Barrier) -> None:
    rig.q.put_many([b"x" * 2 * select.PIPE_BUF, b"second", b"third"])
    reading, writing = os.pipe()
    os.write(writing, bytes(linux.pipe_size(writing)))
    process = rig.start("--until-empty", "--", *TALK, stdout=writing, stderr=writing)
    os.close(writing)
    with open(reading, "rb", buffering=0) as pipe:
        barrier.arrival()
        barrier.release()
        barrier.arrival()
        pipe.read(os.sysconf("SC_PAGE_SIZE"))  # This leaves room for only one of the streams.
        barrier.release()
        assert barrier.arrival().seq == 3
        barrier.release()
        assert b"3 done" in pipe.readall()
    assert process.wait() == 0
