"""A refused command creates no queue, or explains how to replace the one that it had to create."""

import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import forked
import mpqueue
from forked_cli import run_cli


@pytest.mark.parametrize(
    ("line", "status", "message"),
    [
        ("put new --file missing", 74, "No such file"),
        ("put new --file .", 74, "Is a directory"),
        ("import new --from a.jsonl", 2, "`mpqueue import PATH < a.jsonl`"),
        ("import new --from dicts.db --table other", 2, "no queue table named"),
        ("import new --from dicts.db", 2, "mpqueue init --codec json"),
        ("work new a:b --codec json --key-file /dev/stdin --start-method spawn", 2, "is a pipe"),
    ],
)
def test_a_refused_command_creates_no_queue(
    line: str, status: int, message: str, tmp_path: Path
) -> None:
    (tmp_path / "a.jsonl").write_text('{"body": "1"}\n')
    with closing(sqlite3.connect(tmp_path / "dicts.db")) as database, database:
        database.execute("CREATE TABLE queue_default (_id INTEGER PRIMARY KEY, data, timestamp)")
        database.execute("INSERT INTO queue_default VALUES (1, ?, 1)", ['{"a": 1}'])
    done = run_cli(*line.split(), stdin=b"1:" + b"ab" * 32 + b"\n", cwd=tmp_path, text=True)
    assert done.returncode == status and message in done.stderr, done.stderr
    assert not (tmp_path / "new").exists()


def test_the_advice_for_an_export_that_put_refused_works(tmp_path: Path) -> None:
    def shell(script: str) -> subprocess.CompletedProcess:
        script = script.replace("mpqueue", forked.MPQUEUE)
        return forked.shell(script, cwd=tmp_path, capture_output=True, text=True)

    with mpqueue.Queue(tmp_path / "a", codec="json") as queue:
        queue.put_many([1, 2, 3])
    refused = shell("mpqueue export a | mpqueue put 'b c'")
    assert refused.returncode == 2 and "read it with `mpqueue import`" in refused.stderr
    [remedy] = re.findall("`(mpqueue destroy .*?)`", refused.stderr)
    assert shell(f"{remedy} && mpqueue export a | mpqueue import 'b c'").returncode == 0
    with mpqueue.Queue(tmp_path / "b c", codec="json") as queue:
        assert len(queue) == 3


@pytest.mark.parametrize("exists", [False, True])
def test_put_never_suggests_destroying_an_older_or_nonempty_queue(
    spool: Path, exists: bool
) -> None:
    if exists:
        mpqueue.Queue(spool).close()
    done = run_cli("put", spool, "--jsonl", stdin=b"x\n" if exists else b'{"body": "1"}\nx\n')
    assert done.returncode == 2 and b"destroy" not in done.stderr


def test_put_creates_the_queue_before_any_input_arrives(spool: Path) -> None:
    command = [sys.executable, "-m", "mpqueue", "put", str(spool), "--lines"]
    with forked.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as put:
        assert b"created a new queue" in put.stderr.readline()
    assert put.returncode == 0


@pytest.mark.parametrize(
    "line",
    [
        "put -",
        "put q --file -",
        "logd q --file - --until-empty",
        "stats q --html -",
        "metrics q --textfile -",
        "backup q -",
        "relay q --sqlite - --until-empty",
        "forward q file:- --once",
    ],
)
def test_a_dash_is_not_taken_as_a_file_name(line: str, tmp_path: Path) -> None:
    mpqueue.Queue(tmp_path / "q").close()
    done = run_cli(*line.split(), cwd=tmp_path)
    assert done.returncode == 2 and b"./-" in done.stderr
    assert os.listdir(tmp_path) == ["q"]
