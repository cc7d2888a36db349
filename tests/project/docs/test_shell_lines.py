"""Run the shell commands in the README and the documentation, and check their exit codes.

Each command runs in its own directory with sample queues, input files and stub programs. Commands
that would run forever get a sealed queue or a SIGTERM. Pages whose commands depend on each other
are tested separately.
"""

import contextlib
import os
import re
import shlex
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from queuelib import FifoDiskQueue

import mpqueue
from doc_project import PAGES_WITH_FILES
from mpqueue.cli import build_parser
from mpqueue.outbox import Outbox
from pages import blocks

LINES = sorted(
    {
        line.partition(" #")[0].strip()
        for _, block in blocks(
            "", ("shell.md", "tutorial.md", "transactions.md", *PAGES_WITH_FILES)
        )
        for line in block.replace("\\\n", "").splitlines()
        if re.search(r"\bmpqueue [a-z-]", line) and ".venv" not in line
    }
)
LONG = ("mpqueue bench", "mpqueue demo", "mpqueue forward")
"""These commands are tested elsewhere, so only their arguments are checked here."""
SEALED = re.compile(r"mpqueue (exec|work|logd|get .*--follow)")
RUNS_UNTIL_SIGNAL = re.compile(r"mpqueue (top|metrics .*--listen)")
PROGRAMS = {
    "mpqueue": f'exec {shlex.quote(sys.executable)} -P -m mpqueue "$@"',
    "journalctl": "echo one; echo two",
    "ship": "cat",
    "handle": "cat",
    "ssh": 'shift; exec "$@"',
}


def _queue(path: Path, line: str) -> None:
    """Create a queue with three keyed items and nine dead letters."""
    with mpqueue.Queue(path, segment_size=1 << 16, key_window=100) as q:
        q.put_many([b"x"] * 9)
        with q.consumer() as consumer:
            for item in consumer.drain():
                item.dead_letter("broken")
        q.put_many([b"1:one", b"2:two", b"3:invoice"], keys=["1", "2", "3"])
        if SEALED.search(line):
            q.seal()


@pytest.fixture
def home(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    line = request.node.callspec.params["line"]
    for directory in (
        "bin",
        ".local/share/bash-completion/completions",
        ".local/share/man/man1",
        ".config/fish/completions",
        ".zfunc",
        "myapp",
    ):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "myapp" / "jobs.py").write_text("handle = print\n")
    for name, script in PROGRAMS.items():
        program = tmp_path / "bin" / name
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o700)
        if "handle" in name:
            (tmp_path / name).symlink_to(program)
    (tmp_path / "orders.keys").write_text(f"1 {'17' * 32}\n")
    (tmp_path / "orders.keys").chmod(0o600)
    for name in ("lines", "events.txt"):
        (tmp_path / name).write_text("1:one\n4:four\n")
    (tmp_path / "stdin").write_text('{"headers": {"order": "17"}, "body": "x"}\n')
    if " init " not in line:
        for name in {"spool", "other", "mails", "old"} & set(line.split()):
            _queue(tmp_path / name, line)
    (tmp_path / "rest.jsonl").write_text('{"id": "' + 32 * "a" + ':1:2", "body": "x"}\n')
    if "old-queue" in line:
        with contextlib.closing(FifoDiskQueue(tmp_path / "old-queue")) as old:
            old.push(b"x")
    if "relay" in line:
        with contextlib.closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
            connection.execute("PRAGMA journal_mode=WAL")
            Outbox(connection).add(b"x")
            connection.commit()
    yield tmp_path
    for meta in tmp_path.glob("*/meta"):
        mpqueue.destroy(meta.parent)


@pytest.mark.exhaustive
@pytest.mark.parametrize("line", LINES)
def test_command_runs(line: str, home: Path) -> None:
    if line.startswith(LONG):
        build_parser().parse_args(shlex.split(line)[1:])
        return
    command = line.replace("9100", "0")  # Use any free port.
    if " relay " in line:
        command += " --until-empty"
    with (home / "stdin").open() as given:
        process = subprocess.Popen(
            ["bash", "-o", "pipefail", "-c", f"exec {command}" if "|" not in line else command],
            cwd=home,
            env={**os.environ, "HOME": str(home), "PATH": f"{home}/bin:{os.environ['PATH']}"},
            stdin=given,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
    if RUNS_UNTIL_SIGNAL.search(line):
        assert process.stdout is not None
        assert process.stdout.readline()
        process.send_signal(signal.SIGTERM)
    _, stderr = process.communicate()
    expected = 128 + signal.SIGTERM if RUNS_UNTIL_SIGNAL.search(line) else 0
    if "--older" in line:
        expected = 1  # No dead letter is old enough to match.
    assert process.returncode == expected, stderr
    assert "Traceback" not in stderr


def test_commands_were_found() -> None:
    assert len(LINES) > 30
