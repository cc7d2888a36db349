"""`exec` and `work` do not ack items whose input was not read or whose output was not stored."""

import os
import subprocess
from pathlib import Path

import pytest

import forked
import mpqueue
from exec_rig import EXEC, Rig, rig
from forked_cli import run_cli
from mpqueue.cli.support import pipe_format

pytestmark = pytest.mark.extended

__all__ = ["rig"]

LINE = ["--", "cat"]


@pytest.mark.parametrize(
    ("words", "sealed", "code"),
    [
        (["exec", *LINE], False, 0),
        pytest.param(["exec", *LINE], True, 141, marks=pytest.mark.exhaustive),
        pytest.param(["exec", "--raw", "--", "cat"], False, 0, marks=pytest.mark.exhaustive),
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
        with forked.Popen([*EXEC[:-1], "put", target.path], stdin=subprocess.PIPE) as put:
            assert forked.run(argv, stdout=put.stdin, check=False).returncode == code
        assert (len(rig.q), len(target)) == ((3, 0) if sealed else (0, 3))


HANDLER = """
import io, os, sys
wrapper = io.TextIOWrapper(sys.stdout.buffer)
def handle(value):
    if value == b"9":  # This output is in a buffer of its own when the handler returns.
        wrapper.write("9:" + "x" * 5000)
        return
    print(value.decode(), end=":", flush=value != b"3")
    if value == b"3":
        raise RuntimeError
    if value == b"5":
        os._exit(1)
    with open("/dev/stdout", "w") as file:
        file.write("x" * (1_100_000 if value == b"7" else 5000))
"""
SCRIPT = """
read x; printf $x:; case $x in 3) exit 1;; 5) kill -9 $$;; 7) n=1100000;; *) n=5000;; esac
head -c $n /dev/zero | tr '\\0' x >/dev/stdout &
"""


@pytest.mark.parametrize("words", [["exec", "--", "sh", "-c", SCRIPT], ["work", "jobs:handle"]])
def test_put_stores_the_whole_output_of_successful_jobs_only(rig: Rig, words: list[str]) -> None:
    (rig.where / "jobs.py").write_text(HANDLER)
    rig.q.put_many([b"%d" % n for n in range(20)])
    argv = [*EXEC[:-1], words[0], "--until-empty", "-j3", "--max-attempts=1", rig.q.path]
    with mpqueue.Queue(rig.where / "target") as target:
        with forked.Popen([*EXEC[:-1], "put", target.path], stdin=subprocess.PIPE) as put:
            done = forked.run(
                [*argv, *words[1:]],
                stdout=put.stdin,
                stderr=subprocess.PIPE,
                cwd=rig.where,
                check=False,
            )
        stored = sorted(target.get_nowait() for _ in range(len(target)))
    sizes = {n: 1_100_000 if n == 7 else 5000 for n in range(20) if n not in (3, 5)}
    assert stored == sorted(b"%d:" % n + b"x" * size for n, size in sizes.items())
    assert (done.returncode, put.returncode, len(rig.q)) == (9, 0, 0)
    assert {b"3:", b"5:"} <= set(done.stderr.splitlines())


def test_put_does_not_store_a_truncated_output(tmp_path: Path) -> None:
    argv = [*EXEC[:-1], "put", tmp_path / "target", "--print-seq"]
    with forked.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as put:
        pipe_format.announce(put.stdin.fileno(), pipe_format.JOBS)
        os.write(put.stdin.fileno(), b"whole\npar")
        put.stdout.readline()
    with mpqueue.Queue(tmp_path / "target") as target:
        assert (put.returncode, len(target)) == (2, 1)


@pytest.mark.parametrize(
    ("writer", "reader"),
    [(["get", "--jsonl"], []), (["exec", "--until-empty", "--", "cat"], ["--frame", "u32"])],
)
def test_a_mismatched_format_is_not_stored(rig: Rig, writer: list[str], reader: list[str]) -> None:
    rig.q.put(b"1")
    with mpqueue.Queue(rig.where / "target") as target:
        argv = [*EXEC[:-1], "put", target.path, *reader]
        with forked.Popen(argv, stdin=subprocess.PIPE) as put:
            argv = [*EXEC[:-1], writer[0], rig.q.path, *writer[1:]]
            code = forked.run(argv, stdout=put.stdin, check=False).returncode
        assert 2 in (code, put.returncode)
        assert (len(rig.q), len(target)) == (1, 0)


def test_jobs_do_not_wait_for_an_ordinary_reader(rig: Rig) -> None:
    rig.q.put_many([b"1", b"2", b"3"])
    command = ["sh", "-c", "cat; echo ran >&2"]
    process = rig.start("--until-empty", "--", *command, stdout=subprocess.PIPE)
    assert process.stderr is not None
    assert [process.stderr.readline() for _ in range(3)] == [b"ran\n"] * 3
    assert (process.communicate()[0], process.returncode, len(rig.q)) == (b"1\n2\n3\n", 0, 0)


@pytest.mark.parametrize("words", [["exec", *LINE], ["work", "builtins:print", "-j1"]])
def test_items_stay_queued_until_their_output_is_read(rig: Rig, words: list[str]) -> None:
    rig.q.put_many([b"1", b"2", b"3"])
    argv = [*EXEC[:-1], words[0], "--until-empty", rig.q.path, *words[1:]]
    with forked.Popen(argv, stdout=subprocess.PIPE, bufsize=0) as process:
        process.stdout.readline()
        process.stdout.read(1)
    assert (process.returncode, len(rig.q)) == (141, 2)


@pytest.mark.parametrize(
    ("command", "count", "size"),
    [
        ("true", 1, 1),
        ("true", 2, 2_000_000),
        ("read x", 3, 1),
        ("head -n 2 /dev/stdin", 3, 1),
        ("sed q", 3, 1),
        ("head -c 4096", 8, 1023),
    ],
)
def test_a_partly_read_batch_stays_queued(rig: Rig, command: str, count: int, size: int) -> None:
    rig.q.put_many([b"x" * size] * count, atomic=False)
    stderr = rig.run("--batch", 10, "--", "sh", "-c", f"{command} >/dev/null", code=2)
    assert "without reading its whole batch" in stderr
    assert len(rig.q) == count


def test_a_batch_can_be_larger_than_a_pipe(rig: Rig) -> None:
    bodies = [b"a" * 2_000_000, *[b"b" * 5000] * 300, b"", b"c" * 2_000_000]
    rig.q.put_many(bodies, atomic=False)
    rig.run("--batch", 1000, "--", "sh", "-c", "cat >ran")
    assert (rig.where / "ran").read_bytes() == b"\n".join([*bodies, b""])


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


def test_a_worker_does_not_write_to_a_reused_descriptor(rig: Rig, tmp_path: Path) -> None:
    (tmp_path / "reuse.py").write_text(
        "import os\n"
        "def handle(value):\n"
        "    os.closerange(3, 256)\n"
        "    for _ in range(3, 256):\n"
        "        os.open('data', os.O_WRONLY)\n"
    )
    (tmp_path / "data").touch()
    rig.q.put(b"")
    options = ["-j1", "--until-empty", "--max-attempts=1"]
    argv = [*EXEC[:-1], "work", rig.q.path, "reuse:handle", *options]
    done = forked.run(argv, cwd=tmp_path, capture_output=True, check=False)
    assert b"the application closed descriptor" in done.stderr
    assert ((tmp_path / "data").read_bytes(), len(rig.q.dead)) == (b"", 1)


@pytest.mark.parametrize("redirection", [">&-", "1</dev/null"])
def test_an_unwritable_stdout_keeps_the_items_with_output_queued(
    rig: Rig, redirection: str
) -> None:
    rig.q.put_many([b"", b"output", b"more"])
    argv = [*EXEC, rig.q.path, "--until-empty", "--max-attempts=1", "--", "sed", "/^$/d"]
    done = subprocess.run(["sh", "-c", f'exec "$@" {redirection}', "sh", *argv], check=False)
    assert (done.returncode, len(rig.q), rig.dead_letters()) == (141, 2, [])
