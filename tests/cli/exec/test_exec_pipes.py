"""`exec` and `work` do not ack items whose input was not read or whose output was not stored."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

import mpqueue
from exec_rig import EXEC, Rig, rig
from forked_cli import run_cli

__all__ = ["rig"]

LINE = ["--", "sh", "-c", "cat; echo"]


@pytest.mark.parametrize(
    ("words", "sealed", "code"),
    [
        (["exec", *LINE], False, 0),
        (["exec", *LINE], True, 141),
        (["exec", "--", "cat"], True, 2),
        (["work", "builtins:print", "-j1"], True, 141),
    ],
)
def test_items_stay_queued_until_put_has_stored_the_output(
    rig: Rig, tmp_path: Path, words: list[str], sealed: bool, code: int
) -> None:
    rig.q.put_many([b"1", b"2", b"3"])
    with mpqueue.Queue(tmp_path / "target") as target:
        if sealed:
            target.seal()
        argv = [*EXEC[:-1], words[0], "--until-empty", rig.q.path, *words[1:]]
        with subprocess.Popen([*EXEC[:-1], "put", target.path], stdin=subprocess.PIPE) as put:
            assert subprocess.run(argv, stdout=put.stdin, check=False).returncode == code
        assert (len(rig.q), len(target)) == ((3, 0) if sealed else (0, 3))


def test_jobs_do_not_wait_for_an_ordinary_reader(rig: Rig) -> None:
    rig.q.put_many([b"1", b"2", b"3"])
    command = ["sh", "-c", "cat; echo ran >&2"]
    process = rig.start("--until-empty", "--", *command, stdout=subprocess.PIPE)
    assert process.stderr is not None
    assert [process.stderr.readline() for _ in range(3)] == [b"ran\n"] * 3
    assert (process.communicate()[0], process.returncode, len(rig.q)) == (b"123", 0, 0)


def test_a_partly_read_batch_stays_queued(rig: Rig) -> None:
    rig.q.put_many([b"1", b"2", b"3"])
    assert "only 2 bytes" in rig.run("--batch", 3, "--", "sh", "-c", "read x", code=2)
    assert len(rig.q) == 3


@pytest.mark.parametrize("command", ["tac", "cat /dev/stdin"])
def test_a_batch_need_not_be_read_sequentially(rig: Rig, command: str) -> None:
    rig.q.put_many([b"x" * 1023] * 50)
    rig.run("--batch", 50, "--", *command.split(), stdout=subprocess.DEVNULL)
    assert len(rig.q) == 0


@pytest.mark.parametrize(
    "words", ["put --file", "put --key", "get --key-file", "metrics --textfile"]
)
def test_a_repeated_option_is_a_usage_error(tmp_path: Path, words: str) -> None:
    name, option = words.split()
    done = run_cli(name, "q", option, "a", option, "b", cwd=tmp_path, text=True)
    assert done.returncode == 2
    assert "given more than once" in done.stderr
