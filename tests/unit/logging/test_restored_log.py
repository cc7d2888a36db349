"""logd distinguishes a rotation from a restore that begins by renaming the log."""

import subprocess
from pathlib import Path

import pytest

from conftest import OpenQueue
from mpqueue.cli import main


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
