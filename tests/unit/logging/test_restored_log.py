"""logd distinguishes a rotation from a restore or an edit of the log."""

import re
import subprocess
from pathlib import Path

import pytest

from conftest import OpenQueue
from mpqueue.cli import main
from mpqueue.cli.support import exit_codes


@pytest.mark.parametrize(
    ("bodies", "steps", "expected"),
    [
        ("abcd", ["mv F F.1; head -2 F.1 >F", "rm F.1"], "abcd"),
        ("abcd", ["cp F F.1; head -2 F.1 >F", "rm F.1"], "abcd"),
        ("abcd", ["mv F aside", "head -2 aside >F; rm aside"], "abcd"),
        ("abcd", ["mv F F.1; echo x >F; echo b >>F"], "xb"),
        ("abcd", ["mv F F.1; tail -2 F.1 >F"], "cd"),
        ("abcd", ["mv F F.1; printf '%s\\n' x b c y >F"], "xbcy"),
        ("abcdefghi", ["mv F F.1; head -8 F.1 >F; echo x >>F"], "abcdefghxi"),
        ("a" * 20, ["mv F aside", "mv aside F"], "a" * 20),
    ],
)
def test_only_an_older_copy_is_completed(
    open_queue: OpenQueue, tmp_path: Path, bodies: str, steps: list[str], expected: str
) -> None:
    q, log = open_queue(), tmp_path / "F"
    q.put_many([body.encode() for body in bodies])
    for step in ["true", *steps]:
        subprocess.run(["sh", "-ec", step], cwd=tmp_path, check=True)
        assert main(["logd", str(q.path), f"--file={log}", "--raw", "--until-empty"]) == 0
    assert log.read_text().split() == list(expected)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("steps", "lost", "expected"),
    [
        (["sed -i 1,3d F"], [3], "defgh"),
        (["sed -i '1,3d;$d' F"], [3], "defgh"),
        (["sed -i 4,5d F", ": >F"], [2, 0], "abcdefgh"),
        (["sed -i 1d F", "sed -i '1,2d;$d' F"], [1, 2], "defgh"),
        (["sed -i 1,2d F", ": >F"], [2, 0], "abcdefgh"),
        (["mv F moved; echo g >F"], [0], "gh"),
        # The count is an upper bound. Here it includes the three records of the consumed file.
        (["tail -5 F >t; cat t >F", "head -4 F >t; cat t >F"], [0, 6], "defgh"),
    ],
)
def test_every_removed_line_is_rewritten_or_counted(
    open_queue: OpenQueue,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    steps: list[str],
    lost: list[int],
    expected: str,
) -> None:
    def run(step: str) -> int:
        subprocess.run(["sh", "-ec", step], cwd=tmp_path, check=True)
        status = main(["logd", str(q.path), f"--file={log}", "--raw", "--until-empty"])
        counted = sum(map(int, re.findall(r"lost at most (\d+)", capsys.readouterr().err)))
        assert status == (exit_codes.CORRUPT if counted else exit_codes.OK)
        return counted

    q, log = open_queue(), tmp_path / "F"
    q.put_many([b"rotated"] * 3)
    run("true")
    q.put_many([body.encode() for body in "abcdefgh"])
    run("mv F consumed")
    assert [run(step) for step in steps] == lost
    assert log.read_text().split() == list(expected)


@pytest.mark.extended
def test_the_removal_of_a_header_is_not_a_loss(open_queue: OpenQueue, tmp_path: Path) -> None:
    q, log = open_queue(), tmp_path / "F"
    q.put_many([b"a", b"b", b"c"])
    for step in "echo header >F", "sed -i 1d F":
        subprocess.run(["sh", "-ec", step], cwd=tmp_path, check=True)
        assert main(["logd", str(q.path), f"--file={log}", "--raw", "--until-empty"]) == 0
    assert log.read_text().split() == list("abc")
