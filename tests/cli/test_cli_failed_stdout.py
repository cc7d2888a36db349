"""If stdout fails, the exit code and the messages must say what was stored or done."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import forked
import mpqueue

MPQUEUE = [sys.executable, "-m", "mpqueue"]


@pytest.fixture(params=["full disk", "broken pipe"])
def stdout(request: pytest.FixtureRequest) -> Iterator[tuple[int, int]]:
    """Provide a descriptor on which writes fail, and the usual exit code for that failure."""
    if request.param == "full disk":
        descriptor, code = os.open("/dev/full", os.O_WRONLY), 74
    else:
        (reading, descriptor), code = os.pipe(), 141
        os.close(reading)
    yield descriptor, code
    os.close(descriptor)


def run(*words: object, **options: Any) -> tuple[int, str]:
    done = forked.run([*MPQUEUE, *map(str, words)], stderr=subprocess.PIPE, **options)
    return done.returncode, done.stderr.decode()


def bodies(path: Path) -> list[bytes]:
    with mpqueue.inspect(path) as view:
        return [bytes(item.body) for item in view.items()]


def test_put_reports_that_it_stored_all_input(tmp_path: Path, stdout: tuple[int, int]) -> None:
    words = "put", tmp_path / "q", "--print-seq", "--header", "a=b"
    code, errors = run(*words, input=b"1\n2\n", stdout=stdout[0])
    assert (code, bodies(tmp_path / "q")) == (10, [b"1", b"2"])
    assert "all input was processed and 2 items were put" in errors


def test_repeating_a_failed_transfer_adds_no_duplicates(
    tmp_path: Path, stdout: tuple[int, int]
) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    with mpqueue.Queue(source) as q:
        q.put_many([b"1", b"2"])
    for expected, stored in (stdout[1], [b"1"]), (10, [b"1", b"2"]):
        with forked.Popen([*MPQUEUE, "get", source, "-n", "all"], stdout=subprocess.PIPE) as get:
            code, errors = run("put", target, "--print-seq", stdin=get.stdout, stdout=stdout[0])
        assert (code, bodies(target)) == (expected, stored)
        assert stored + bodies(source) == [b"1", b"2"]
        assert "1 item was put" in errors


def test_put_stores_nothing_if_it_cannot_print_at_all(tmp_path: Path) -> None:
    with open(os.devnull, "rb") as read_only:  # This is how the command replaces a closed stdout.
        code, errors = run("put", tmp_path / "q", "--print-seq", input=b"1\n", stdout=read_only)
    assert (code, (tmp_path / "q").exists()) == (74, False)
    assert "nothing was put" in errors


@pytest.mark.parametrize(
    "words", [("exec", "--", "cat"), ("work", "builtins:print", "-j1", "--start-method", "fork")]
)
def test_a_job_whose_output_was_lost_is_reported(
    tmp_path: Path, stdout: tuple[int, int], words: tuple[str, ...]
) -> None:
    with mpqueue.Queue(path := tmp_path / "q") as q:
        q.put(b"1")
    code, errors = run(words[0], path, "--until-empty", *words[1:], stdout=stdout[0])
    assert (code, bodies(path)) == (stdout[1], [b"1"])
    assert "1 item was processed but not acked" in errors
