"""The examples in docs/howto/shell.md work, and the unit files that it links to are valid.

The examples run in page order in a single directory.
"""

import configparser
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from mpqueue._util.process_reaper import RUN_ID_VARIABLE
from mpqueue.cli import build_parser
from mpqueue.cli.commands.exec import process

DOCS = Path(__file__).resolve().parents[3] / "docs"
PAGE = (DOCS / "howto/shell.md").read_text()
UNITS = sorted((DOCS / "examples").glob("*.service"))


def _blocks(kind: str) -> list[str]:
    return re.findall(rf"^```{kind}\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    """Provide a home directory that contains an executable bin/mpqueue."""
    (tmp_path / "bin").mkdir()
    program = tmp_path / "bin/mpqueue"
    program.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -P -m mpqueue "$@"\n')
    program.chmod(0o700)
    yield tmp_path
    for meta in sorted(tmp_path.glob("**/meta"), reverse=True):
        if meta.parent.name != "dead":
            mpqueue.destroy(meta.parent)


def _shell(home: Path, script: str) -> str:
    """Run a bash script in `home` and return its stdout."""
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script],
        cwd=home,
        env={**os.environ, "HOME": str(home), "PATH": f"{home / 'bin'}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout


@pytest.mark.exhaustive
@pytest.mark.timeout(600)  # The examples start many interpreters.
def test_shell_examples_work(home: Path) -> None:
    pipe, worker, loop, filtered, piped, orders, batches = _blocks("sh")
    assert _shell(home, pipe).split() == ["one", "two", "three"]
    assert _shell(home, worker).splitlines() == ["1.jpg.gz", "2 of 3.jpg.gz"]
    assert _shell(home, loop).splitlines() == ["got 1", "got 2", "got 3"]
    assert _shell(home, filtered).split() == ["APPLE", "PEAR"]
    assert _shell(home, piped).split() == ["CHERRY", "PLUM"]
    status, twelve, fifteen, *dead = _shell(home, orders).splitlines()
    assert (status, twelve, fifteen) == ("status 9", "12", "15")
    assert [line.split("  ")[4:-1] for line in dead] == [
        ["'attempts'", "'exit status 1: out of luck, attempt 2'"],
        ["'exit status 65: no number: fourteen'"],
    ]
    assert _shell(home, f"mkdir batches && cd batches && {batches}") == "250\n"
    assert len(list((home / "batches").glob("*.gz"))) == 3
    listing, line = _blocks("text")
    for shown, printed in zip(listing.splitlines(), dead, strict=True):
        assert shown.split("  ")[2:] == printed.split("  ")[2:]
    fields = line.split(maxsplit=5)
    assert "".join(fields[:5]) == "*/5****"
    with mpqueue.Queue(home / "orders") as q:
        assert len(q) == 2, "the dead letters must have been redriven"
        q.put(b"16\n")
    assert _shell(home, f"{fields[5].strip()} || echo $?") == "9\n"
    assert (home / "ledger").read_text().split() == ["12", "15", "16"]


def test_page_documents_every_environment_variable() -> None:
    names = [f"MPQUEUE_{name}" for name in process.VARIABLES]
    names += [RUN_ID_VARIABLE.decode(), process.PREFIX.decode() + "NAME"]
    rows = "".join(re.findall(r"^\| (`.*?) \|", PAGE, re.MULTILINE))
    assert [name for name in names if f"`{name}`" not in rows] == []


def test_page_links_to_every_unit_file() -> None:
    assert [unit.name for unit in UNITS] == [
        f"mpqueue-{subcommand}@.service" for subcommand in ("exec", "forward", "logd", "work")
    ]
    assert [unit.name for unit in UNITS if f"(../examples/{unit.name})" not in PAGE] == []


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.name)
def test_unit_file_command_lines_parse(unit: Path) -> None:
    parser = configparser.ConfigParser(interpolation=None, strict=False)
    parser.optionxform = str  # type: ignore[assignment,method-assign]
    parser.read(unit)
    service = parser["Service"]
    for name in ("ExecStartPre", "ExecStart"):
        args = shlex.split(service[name].replace("$WORK_OPTIONS", "jobs:handle"))
        assert args[:2] == ["/usr/bin/env", "mpqueue"]
        options = [arg for arg in args if re.fullmatch(r"\$\w+", arg)]
        build_parser().parse_args([arg for arg in args[2:] if arg not in options])
    (shown,) = re.findall(r"EXEC_OPTIONS=(.*?)\"", PAGE)
    build_parser().parse_args(["exec", "x", *shlex.split(shown), "--", "true"])


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.name)
def test_systemd_analyze_accepts_the_unit_file(unit: Path, tmp_path: Path) -> None:
    program = shutil.which("systemd-analyze")
    if program is None and os.environ.get("CI") == "true":
        pytest.fail("CI=true, but there is no systemd-analyze")
    if program is None:
        pytest.skip("no systemd-analyze here")
    shutil.copy(unit, tmp_path)
    instance = tmp_path / unit.name.replace("@", "@x")
    done = subprocess.run([program, "verify", instance], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
