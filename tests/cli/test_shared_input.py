"""Only one `put` at a time reads from a pipe."""

import os
import sys

import forked
from conftest import OpenQueue


def test_a_second_reader_is_refused_before_it_reads(open_queue: OpenQueue) -> None:
    q = open_queue()
    put = [sys.executable, "-m", "mpqueue", "put", q.path]
    reading, writing = os.pipe()
    with (
        q.consumer() as consumer,
        open(reading, "rb") as stdin,
        forked.Popen(put, stdin=stdin) as first,
        open(writing, "wb", buffering=0) as pipe,
    ):
        pipe.write(b"one\n")
        assert consumer.take().body == b"one"
        second = forked.run(put, stdin=stdin, capture_output=True)
        assert second.returncode == 2 and b"same pipe" in second.stderr
        pipe.write(b"two\n")
        assert consumer.take().body == b"two"
    assert (first.returncode, len(q)) == (0, 0)
