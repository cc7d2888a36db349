"""The output of an acked job does not stay in the buffers of a worker."""

import gzip
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import atexit, gzip, os, sys, tempfile, mpqueue
early = open("early", "a")

def connect():
    global out, packed, scratch
    out, packed = open("out", "a"), gzip.open("packed", "wt")
    scratch = tempfile.TemporaryDirectory(prefix="scratch", dir=".")
    atexit.register(print, "worker exit")

def handle(value):
    global late
    if value == "crash":
        os._exit(1)
    late = open("late", "a")
    for file in (early, out, packed, late, sys.stdout):
        file.write(value)

if __name__ == "__main__":
    atexit.register(print, "supervisor exit")
    kept = tempfile.TemporaryDirectory(dir=".")
    print("header", file=early)
    if sys.argv[1] != "fork":
        early.flush()
    with mpqueue.Queue("spool", codec="json", durability="none", max_attempts=1) as q:
        q.put_many(sys.argv[2:])
        mpqueue.WorkerPool(
            q, handle, processes=1, initializer=connect, start_method=sys.argv[1]
        ).run(until_empty=True)
    mpqueue.destroy("spool")
    assert os.path.isdir(kept.name)
"""


def run(directory: Path, *arguments: str) -> str:
    (directory / "app.py").write_text(SCRIPT)
    command = [sys.executable, "-E", "app.py", *arguments]  # -E ignores PYTHONUNBUFFERED.
    return subprocess.check_output(command, cwd=directory, text=True)


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_a_worker_exits_like_a_normal_program(tmp_path: Path, method: str) -> None:
    assert run(tmp_path, method, "a", "b") == "abworker exit\nsupervisor exit\n"
    found = [(tmp_path / name).read_text() for name in ("early", "out", "late")]
    assert found == ["header\nab", "ab", "ab"]
    assert gzip.decompress((tmp_path / "packed").read_bytes()) == b"ab"
    assert not list(tmp_path.glob("scratch*"))


def test_a_crash_does_not_discard_the_output_of_earlier_jobs(tmp_path: Path) -> None:
    assert run(tmp_path, "fork", "a", "crash").startswith("a")
    assert [(tmp_path / name).read_text() for name in ("early", "out")] == ["header\na", "a"]
