"""Commands that write to the same pipe do not mix their items, even if one of them is killed."""

import os
import select
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

import forked
import mpqueue
from mpqueue._util import linux
from mpqueue.cli.formats import framing
from mpqueue.cli.support import pipe_format
from mpqueue.cli.support.exit_codes import UsageError

MPQUEUE = [sys.executable, "-P", "-m", "mpqueue"]
OPTIONS = {"get": ["-n", "all"], "exec": ["--until-empty", "--", "cat"]}
LARGE = 300_000
# An item must not fit in the pipe, but root can enlarge a pipe without limit.
WITH_SMALL_PIPES = """
import runpy
from mpqueue._util import linux
linux.grow_pipe = lambda *_: None
runpy.run_module("mpqueue", run_name="__main__")
"""
WITHOUT_PROC = """
import os
from mpqueue._util import linux
linux.descriptor_path = lambda _: os.readlink("")
"""
WITHOUT_CHMOD = """
import os
chmod = os.fchmod
os.fchmod = lambda descriptor, mode: chmod(-1 if descriptor == 1 else descriptor, mode)
"""
KILLED_IN_WRITE = """
import os, signal
from mpqueue.cli.support.pipe_sharing import WriteLock
def write_part(*_):
    os.write(1, b"a" * {size})
    signal.raise_signal(signal.SIGKILL)
WriteLock.set_incomplete = write_part
"""
TERMINATED_AFTER_WRITE = """
import signal
from mpqueue.cli.support.pipe_sharing import WriteLock
WriteLock.release = lambda _: signal.raise_signal(signal.SIGTERM)
"""


def start(
    command: str, path: Path, body: bytes, pipe: int, setup: str = ""
) -> subprocess.Popen[bytes]:
    with mpqueue.Queue(path) as queue:
        queue.put(body)
    words = [sys.executable, "-P", "-c", setup + WITH_SMALL_PIPES, command, path, *OPTIONS[command]]
    return forked.Popen(words, stdout=pipe, preload=("mpqueue.cli",))


def pipe_of_killed_writer(path: Path, body: bytes) -> tuple[int, int]:
    """Return a pipe that holds the start of `body`, which `exec` wrote before it was killed."""
    reading, writing = os.pipe()
    with start("exec", path, body, writing) as writer:
        select.select([reading], [], [])
        writer.kill()
    return reading, writing


@pytest.mark.extended
@pytest.mark.parametrize("command", OPTIONS)
def test_concurrent_writers_keep_items_whole(tmp_path: Path, command: str) -> None:
    reading, writing = os.pipe()
    first = start("exec", tmp_path / "a", b"a" * LARGE, writing)
    select.select([reading], [], [])
    second = start(command, tmp_path / "b", b"b" * LARGE, writing)
    with mpqueue.Queue(tmp_path / "b") as queue:
        while not queue.stats().reserved_items:
            assert second.poll() is None
            time.sleep(0.001)
    os.close(writing)
    with first, second, open(reading, "rb", buffering=0) as pipe:
        data = b"".join(iter(lambda: pipe.read(8), b""))  # Small reads keep both writers waiting.
    lines = sorted((bytes(set(line)), len(line)) for line in data.splitlines())
    assert lines == [(b"a", LARGE), (b"b", LARGE)]
    assert (first.returncode, second.returncode) == (0, 0)


@pytest.mark.extended
@pytest.mark.parametrize("command", OPTIONS)
def test_an_item_does_not_continue_a_truncated_one(tmp_path: Path, command: str) -> None:
    reading, writing = pipe_of_killed_writer(tmp_path / "a", b"a" * LARGE)
    with start(command, tmp_path / "b", b"whole", writing), open(reading, "rb") as pipe:
        os.close(writing)
        assert pipe.read().splitlines()[1:] == [b"whole"]


def test_a_truncated_item_is_never_stored(tmp_path: Path) -> None:
    reading, writing = pipe_of_killed_writer(tmp_path / "a", b"a" * LARGE)
    pipe_format.announce_reader(reading, "lines")
    assert start("get", tmp_path / "b", b"whole", writing).wait() == 2
    os.close(writing)
    put = forked.run([*MPQUEUE, "put", tmp_path / "c"], stdin=reading, capture_output=True)
    os.close(reading)
    assert b"ends inside an item" in put.stderr
    for name, depth in {"a": 1, "b": 1, "c": 0}.items():
        with mpqueue.Queue(tmp_path / name) as queue:
            assert len(queue) == depth


@pytest.mark.extended
@pytest.mark.parametrize("command", OPTIONS)
@pytest.mark.parametrize("reopened", [False, True])
def test_a_truncated_item_affects_a_named_pipe_only_until_it_is_closed(
    tmp_path: Path, command: str, reopened: bool
) -> None:
    os.mkfifo(fifo := tmp_path / "fifo")
    mode, pipe = fifo.stat().st_mode, os.open(fifo, os.O_RDWR)
    with start(command, tmp_path / "a", b"a" * LARGE, pipe) as writer:
        select.select([pipe], [], [])
        writer.kill()
    assert start("get", tmp_path / "early", b"whole", pipe).wait() == 2
    assert set(os.read(pipe, LARGE)) == {ord("a")}
    if reopened:
        os.close(pipe)
        pipe = os.open(fifo, os.O_RDWR)
    with start(command, tmp_path / "b", b"b" * LARGE, pipe), open(pipe, "rb") as reader:
        first = reader.readline()
        second = reader.readline() if first == b"\n" else first
    assert (first == b"\n", second) == (not reopened, b"b" * LARGE + b"\n")
    assert fifo.stat().st_mode == mode


@pytest.mark.parametrize("owner", [True, False])
def test_a_truncated_item_in_a_named_pipe_is_not_stored(tmp_path: Path, owner: bool) -> None:
    os.mkfifo(fifo := tmp_path / "fifo")
    setup = "" if owner else WITHOUT_CHMOD
    with open(os.open(fifo, os.O_RDONLY | os.O_NONBLOCK), "rb") as reading:
        with (
            open(fifo, "wb") as writing,
            start("get", tmp_path / "a", b"a" * LARGE, writing.fileno(), setup) as writer,
        ):
            select.select([reading], [], [])
            writer.kill()
        put = forked.run([*MPQUEUE, "put", tmp_path / "b"], stdin=reading, capture_output=True)
    assert put.returncode == 2
    assert (b"ends inside an item" if owner else b"exactly fills the pipe") in put.stderr
    for name, depth in {"a": 1, "b": 0}.items():
        with mpqueue.Queue(tmp_path / name) as queue:
            assert len(queue) == depth


def test_short_lines_are_written_atomically(tmp_path: Path) -> None:
    reading, writing = pipe_of_killed_writer(tmp_path / "a", (b"a" * 1000 + b"\n") * 300)
    os.close(writing)
    with open(reading, "rb") as pipe:
        assert set(map(len, pipe)) == {1001}


@pytest.mark.extended
@pytest.mark.parametrize("command", OPTIONS)
def test_writers_do_not_need_proc(tmp_path: Path, command: str) -> None:
    with start(command, tmp_path / "a", b"a" * LARGE, subprocess.PIPE, WITHOUT_PROC) as writer:
        assert len(writer.communicate()[0]) == LARGE + 1
    assert writer.returncode == 0


@pytest.mark.extended
def test_a_signal_after_a_complete_write_is_not_taken_for_a_truncation(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    assert start("get", tmp_path / "a", b"a" * 5000, writing, TERMINATED_AFTER_WRITE).wait()
    with start("get", tmp_path / "b", b"whole", writing), open(reading, "rb") as pipe:
        os.close(writing)
        assert pipe.read().splitlines() == [b"a" * 5000, b"whole"]


@pytest.mark.each_value
@pytest.mark.parametrize("command", OPTIONS)
@pytest.mark.parametrize("named", [False, True])
@pytest.mark.parametrize("late", [False, True], ids=["put first", "put last"])
@pytest.mark.parametrize("size", [LARGE, 10 * LARGE])
def test_an_item_does_not_continue_the_fragment_of_another_user(
    tmp_path: Path, command: str, named: bool, late: bool, size: int
) -> None:
    if named:
        os.mkfifo(fifo := tmp_path / "fifo")
        reading, writing = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK), os.open(fifo, os.O_WRONLY)
    else:
        reading, writing = os.pipe()
    start_put = partial(forked.Popen, [*MPQUEUE, "put", tmp_path / "c"], stdin=reading)
    put = None if late else start_put()
    setup = WITHOUT_CHMOD + KILLED_IN_WRITE.format(size=4096 if late else size // 2)
    assert start("get", tmp_path / "a", b"a" * size, writing, setup).wait() == -signal.SIGKILL
    with start(command, tmp_path / "b", b"whole", writing, WITHOUT_CHMOD) as second:
        os.close(writing)
        with mpqueue.Queue(tmp_path / "b") as queue:
            while second.poll() is None and not queue.stats().reserved_items:
                time.sleep(0.001)
        put = put or start_put()
        os.close(reading)
    assert (second.returncode, put.wait()) == (2, 2)
    for name, depth in {"a": 1, "b": 1, "c": 0}.items():
        with mpqueue.Queue(tmp_path / name) as queue:
            assert len(queue) == depth


def test_a_fragment_that_fills_an_enlarged_pipe_is_not_stored() -> None:
    reading, writing = os.pipe()
    os.write(writing, b"whole\n")
    batches = framing.read_batches(reading, "lines")
    assert [entry.body for entry in next(batches)] == [b"whole"]
    linux.grow_pipe(writing, 2 * linux.pipe_size(writing))

    def write_fragment() -> None:
        while linux.unread_bytes(writing):
            time.sleep(0.001)
        os.write(writing, b"a" * linux.pipe_size(writing))
        os.close(writing)

    with ThreadPoolExecutor(1) as pool, open(reading, "rb"):
        pool.submit(write_fragment)
        with pytest.raises(UsageError, match="exactly fills the pipe"):
            list(batches)


@pytest.mark.parametrize("command", OPTIONS)
def test_a_writer_continues_after_the_unread_items_of_another(tmp_path: Path, command: str) -> None:
    reading, writing = os.pipe()
    os.write(writing, b"first\n")
    with start(command, tmp_path / "a", b"second", writing, WITHOUT_CHMOD) as writer:
        os.close(writing)
        assert forked.run([*MPQUEUE, "put", tmp_path / "b"], stdin=reading).returncode == 0
        os.close(reading)
    with mpqueue.Queue(tmp_path / "b", auto_ack=True) as queue:
        assert (writer.returncode, queue.get(), queue.get()) == (0, b"first", b"second")


@pytest.mark.parametrize("command", OPTIONS)
def test_a_writer_does_not_wait_for_a_reader_that_has_exited(tmp_path: Path, command: str) -> None:
    reading, writing = os.pipe()
    os.write(writing, b"unread\n")
    with start(command, tmp_path / "a", b"item", writing) as writer:
        os.close(writing)
        with mpqueue.Queue(tmp_path / "a") as queue:
            while writer.poll() is None and not queue.stats().reserved_items:
                time.sleep(0.001)
        os.close(reading)
    assert writer.returncode == 141
