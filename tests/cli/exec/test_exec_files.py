"""Jobs cannot damage the file on stdout, and `exec` notices a command that ignores its item."""

import os
import resource
import subprocess
import sys

import pytest

import forked
from exec_rig import EXEC, Rig, rig

__all__ = ["rig"]


@pytest.mark.parametrize("command", [["exec", "--", "sh"], ["work", "jobs:run"]])
def test_a_file_receives_exactly_the_output_of_successful_jobs(
    rig: Rig, command: list[str]
) -> None:
    (rig.where / "jobs.py").write_text("import os\ndef run(text): assert not os.system(text)")
    rig.q.put_many([b"echo one", b"printf partial; exit 1", b"seq 200000 >/dev/stdout"])
    options = [rig.q.path, "-j1", "--until-empty", "--max-attempts=1"]
    with (rig.where / "out").open("wb") as out:
        forked.run([*EXEC[:-1], command[0], *options, *command[1:]], stdout=out, cwd=rig.where)
    assert rig.lines("out") == ["one", *map(str, range(1, 200001))]


def test_stdout_and_stderr_can_share_a_file(rig: Rig) -> None:
    rig.q.put_many([b"echo one >/dev/stderr", b"echo two >/dev/stdout"] * 4)
    with (rig.where / "out").open("wb") as out:
        rig.run("-j4", "--", "sh", stdout=out, stderr=out)
    assert sorted(rig.lines("out")[:-1]) == ["one"] * 4 + ["two"] * 4


def _limit_file_size() -> None:
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 30, 1 << 30))


@pytest.mark.extended
def test_a_full_file_keeps_the_item_and_none_of_its_output(rig: Rig) -> None:
    rig.q.put_many([b"one", b"two"])
    with (rig.where / "out").open("a+b") as out:
        os.unlink(out.name)
        start = out.truncate((1 << 30) - 7) + os.write(out.fileno(), b"\n")
        options = {"stdout": out, "preexec_fn": _limit_file_size}
        rig.run("--max-attempts=1", "--", "cat", code=74, **options)
        assert os.pread(out.fileno(), 10, start) == b"one\n"
    assert (len(rig.q), rig.dead_letters()) == (1, [])


@pytest.mark.extended
def test_an_item_is_kept_if_its_background_output_cannot_be_written(rig: Rig) -> None:
    # The subshell writes only after the command has exited.
    rig.q.put(b"(while grep -qv ') Z' /proc/$$/stat; do :; done; echo late) &")
    with (rig.where / "out").open("a+b") as out:
        os.unlink(out.name)
        out.truncate((1 << 30) - 2)
        os.write(out.fileno(), b"\n")
        rig.run("--", "sh", code=74, stdout=out, preexec_fn=_limit_file_size)
    assert len(rig.q) == 1


@pytest.mark.parametrize(
    ("command", "warnings"),
    [
        (["sh", "-c", "echo $1", "sh", "given"], 1),
        (["sh", "-c", "echo {} $MPQUEUE_ID"], 1),
        (["xargs", "-I{}", "echo", "{}"], 0),
        (["sh", "-c", "test $MPQUEUE_ATTEMPT = 2"], 1),
        (["find", "/dev/null", "-exec", "echo", "{}", ";"], 1),
        (["sh", "-c", "date | awk '{print $1}' | xargs -I{} echo {}"], 1),
        (["cat"], 0),
        (["cat", "/dev/stdin"], 0),
        ([sys.executable, "-Sc", "import mmap; mmap.mmap(0, 0)[0]"], 0),
    ],
)
@pytest.mark.extended
def test_an_unread_item_causes_one_warning(rig: Rig, command: list[str], warnings: int) -> None:
    rig.q.put_many([b"a", b"b"])
    stderr = rig.run("--", *command, stdout=subprocess.DEVNULL)
    assert (stderr.count("without reading"), len(rig.q)) == (warnings, 0)


@pytest.mark.extended
@pytest.mark.parametrize(
    "command",
    [
        ["rm", "-f", "{}"],
        ["sh", "-c", 'echo "$1"'],
        ["sh", "-c", 'echo "$1"', "_"],
        ["sh", "-c", "echo {} $MPQUEUE_ATTEMPT"],
        ["sh", "-c", """date | awk -v name="$1" '{print name}'"""],
    ],
)
def test_a_command_that_expects_an_argument_acks_nothing(rig: Rig, command: list[str]) -> None:
    rig.q.put_many([b"file"] * 8)
    assert "passed on stdin" in rig.run("-j4", "--", *command, code=2)
    assert (len(rig.q), rig.dead_letters()) == (8, [])


@pytest.mark.parametrize(
    ("source", "kept"),
    [
        ('rm -f "$1"', 2),
        ('main() {\n  rm -f "$1"\n}\nmain "$@"', 2),
        ('name=${1:-}; read name; echo "$name" >/dev/null', 0),
        ('# Ignores $1.\nlog() { : "$1"; }\nrun() {\n  log "$1"\n}\nrun "${1:-all}" {}', 0),
    ],
)
@pytest.mark.parametrize("shell", [[], pytest.param(["sh"], marks=pytest.mark.extended)])
def test_a_script_file_that_expects_an_argument_acks_nothing(
    rig: Rig, source: str, kept: int, shell: list[str]
) -> None:
    (script := rig.where / "handle").write_text(f"#!/bin/sh\n{source}\n")
    script.chmod(0o755)
    rig.q.put_many([b"a", b"b"])
    rig.run("--", *shell, str(script), code=2 if kept else 0)
    assert len(rig.q) == kept


@pytest.mark.extended
@pytest.mark.parametrize("interpreter", [[], [sys.executable]])
def test_a_python_script_that_expects_an_argument_acks_nothing(
    rig: Rig, interpreter: list[str]
) -> None:
    script = rig.where / "handle.py"
    script.write_text(f"#!{sys.executable}\nimport sys\nfor name in sys.argv[1:]: print(name)\n")
    script.chmod(0o755)
    rig.q.put_many([b"a", b"b"])
    assert "passed on stdin" in rig.run("--", *interpreter, str(script), code=2)
    assert len(rig.q) == 2


def test_an_empty_item_does_not_count_as_read(rig: Rig) -> None:
    rig.q.put_many([b"", b"file"])
    assert "passed on stdin" in rig.run("--raw", "--", "rm", "-f", "{}", code=2)
    assert len(rig.q) == 1
