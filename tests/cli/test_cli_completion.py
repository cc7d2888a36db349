"""Test the completion scripts in real shells, and the manual page with groff."""

import argparse
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import forked
from forked_cli import run_cli
from mpqueue.cli import SUBCOMMANDS, build_parser
from mpqueue.cli.support import exit_codes

DOCS = Path(__file__).resolve().parents[2] / "docs"
PARSERS = build_parser().subcommands


def cli_output(*args: str) -> str:
    """Run the CLI and return its stdout."""
    done = run_cli(*args, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def require_program(program: str) -> str:
    """Return the path of `program`, or skip the test if it is not installed."""
    found = shutil.which(program)
    if found is None:
        pytest.skip(f"no {program} here")
    return found


@pytest.fixture(autouse=True)
def command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Put an executable on PATH so that `mpqueue exec` has a command name to complete."""
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/mpq-worth-a-try").write_text("#!/bin/sh\n")
    (tmp_path / "bin/mpq-worth-a-try").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")


COMPLETIONS = {
    "mpqueue pe": {"peek"},
    "mpqueue dead ": {"list", "show", "retry", "drop"},
    "mpqueue dead re": {"retry"},
    "mpqueue dead retry spo": {"spool.txt"},
    "mpqueue put --on": {"--on-full"},
    "mpqueue put --on-full ": {"block", "fail", "drop"},
    "mpqueue put --on-full block --prin": {"--print-seq"},
    "mpqueue put --file spo": {"spool.txt"},
    "mpqueue put spo": {"spool.txt"},
    "mpqueue put --timeout spo": set(),
    "mpqueue exec spool.txt -- wc spo": {"spool.txt"},
    "mpqueue exec spool.txt -j 4 -- mpq-worth": {"mpq-worth-a-try"},
    "mpqueue --completion f": {"fish"},
    "mpqueue init --durability s": {"sync"},
    "mpqueue set spo": {"spool.txt"},
    "mpqueue set spool.txt ret": {"retain="},
    "mpqueue set spool.txt retain=5m dead_": {"dead_retain="},
}
"""The expected completions for each partial command line."""


def test_bash_completes(tmp_path: Path) -> None:
    (tmp_path / "spool.txt").touch()
    script = tmp_path / "mpqueue.bash"
    script.write_text(cli_output("--completion", "bash"))
    ask = """
    source "$1"
    read -ra COMP_WORDS <<<"$2"
    [[ $2 != *" " ]] || COMP_WORDS+=("")
    COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
    _shtab_mpqueue
    printf '%s\\n' "${COMPREPLY[@]}"
    """
    for line, expected in COMPLETIONS.items():
        done = subprocess.run(
            [require_program("bash"), "-c", ask, "ask", script, line],
            cwd=tmp_path,
            capture_output=True,
            text=True,
        )
        assert (set(done.stdout.split()), done.stderr) == (expected, ""), line


@pytest.mark.extended
def test_fish_completes(tmp_path: Path) -> None:
    (tmp_path / "spool.txt").touch()
    script = tmp_path / "mpqueue.fish"
    script.write_text(cli_output("--completion", "fish"))
    asks = "; ".join(f"complete -C '{line}'; echo ==" for line in COMPLETIONS)
    done = subprocess.run(
        [require_program("fish"), "--no-config", "-c", f"source '{script}'; {asks}"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert done.stderr == ""
    answers = [
        {line.split("\t")[0] for line in answer.splitlines() if line}
        for answer in done.stdout.split("==\n")
    ]
    assert dict(zip(COMPLETIONS, answers, strict=False)) == COMPLETIONS


def test_zsh_completes(tmp_path: Path) -> None:
    """Press Tab in an interactive zsh for each line that has exactly one completion."""
    (tmp_path / "spool.txt").touch()
    (tmp_path / "_mpqueue").write_text(cli_output("--completion", "zsh"))
    typed = [line for line, choices in COMPLETIONS.items() if len(choices) == 1]
    script = """
    zmodload zsh/zpty
    zpty z zsh -f -i
    zpty -w z "PROMPT= fpath=($PWD \\$fpath); autoload -U compinit; compinit -D -u; print RE''ADY"
    zpty -r z out "*READY*"
    for line; do
        zpty -w -n z "$line"$'\\t'
        zpty -w -n z $'\\C-aprint -rl -- "<\\C-e>"\\n'
        zpty -r z out "*"$'\\n'"<*>*"
        print -r -- "$out"
    done
    """
    done = subprocess.run(
        [require_program("zsh"), "-f", "-c", script, "talk", *typed],
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    got = re.findall(r"^<(.*?)\s*>", done.stdout, re.MULTILINE)
    expected = [f"{line.rpartition(' ')[0]} {next(iter(COMPLETIONS[line]))}" for line in typed]
    assert got == expected, done.stdout


def test_an_unknown_shell_is_refused() -> None:
    done = forked.run(
        [sys.executable, "-P", "-m", "mpqueue", "--completion", "tcsh"],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 2
    assert "bash, zsh, fish" in done.stderr.replace("'", "")


def test_manual_is_complete_and_renders_without_warnings(tmp_path: Path) -> None:
    page = tmp_path / "mpqueue.1"
    page.write_text(cli_output("--manual"))
    source = page.read_text().replace("\\-", "-")
    assert set(PARSERS) == set(SUBCOMMANDS)
    for name, parser in PARSERS.items():
        section = source.partition(f".SS \\fBmpqueue {name}\\fR\n")[2].partition("\n.S")[0]
        assert section, name
        for flag in parser._option_string_actions.keys() - {"-h", "--help"}:
            if parser._option_string_actions[flag].help != argparse.SUPPRESS:
                assert f"\\fB{flag}\\fR" in section, (name, flag)
    done = subprocess.run(
        [require_program("groff"), "-man", "-ww", "-Tutf8", page], capture_output=True, text=True
    )
    assert done.stderr == ""
    assert "EXIT STATUS" in re.sub(".\x08", "", done.stdout)  # Remove overstrike formatting.


def test_documented_exit_codes_match_the_program() -> None:
    rows = re.findall(
        r"^\| ([\d, ]+) \| ([^|\n]+) \|$", (DOCS / "reference/cli.md").read_text(), re.MULTILINE
    )
    assert tuple(rows) == exit_codes.DESCRIPTIONS
