"""Every option value results in a documented exit code and never in a traceback.

Each option in the argument parser is given zero, negative, huge, malformed and empty values. A
rejected value must exit with code 2 and must not create or change a queue.
"""

import argparse
import contextlib
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import mpqueue
from conftest import unlink_semaphores
from forked_cli import run_cli
from mpqueue.cli import SUBCOMMANDS, build_parser
from mpqueue.cli.support import arguments

CODES = {0, 1, 2, 3, 4, 5, 6, 7, 8, 74, 124}
VALUES = [
    *("", " ", "0", "00", "-0", "-1", "1", "1.5", "-1.5", "+1", "1e3", "nan", "inf", "-inf"),
    *("9" * 30, "9" * 400, "99999999999G", "1T", "0x10", "\u0661", "none", "group:5", "interval:0"),
    *("text", "-", "/dev/null", "\udcff", "a=b"),
]
# Large values for these options would run for hours or overload the machine.
LONG = {("bench", "--seconds"), ("bench", "--producers"), ("bench", "--batch")}
ENDLESS = {("metrics", "--listen")}  # This option starts a server that runs until it is signaled.


def _options() -> Iterator[tuple[str, argparse.Action]]:
    (subcommands,) = (
        a for a in build_parser()._actions if isinstance(a, argparse._SubParsersAction)
    )
    for subcommand, parser in subcommands.choices.items():
        for action in parser._actions:
            if action.nargs != 0 and (action.option_strings or subcommand in ("set", "demo")):
                yield subcommand, action


OPTIONS = [(subcommand, action) for subcommand, action in _options() if action.dest != "path"]


def _name(action: argparse.Action) -> str:
    return action.option_strings[0] if action.option_strings else action.dest


def test_options_of_every_subcommand_are_collected() -> None:
    with_options = {subcommand for subcommand, _ in OPTIONS}
    without = {"backup", "stats", "seal", "verify", "repair", "doctor", "purge", "destroy"}
    assert with_options >= set(SUBCOMMANDS) - without


def test_every_option_has_a_help_text() -> None:
    assert [
        (subcommand, _name(action)) for subcommand, action in _options() if not action.help
    ] == []


def test_no_help_text_shows_none_as_a_default() -> None:
    assert [_name(action) for _, action in _options() if "default: None" in action.help] == []


@pytest.fixture
def source(tmp_path: Path) -> Path:
    path = tmp_path / "source"
    with mpqueue.Queue(path, durability="none", segment_size=1 << 16) as q:
        q.put_many([b"%d" % number for number in range(20)])
        q.seal()
    return path


def run(args: list[str], where: Path, **env: str) -> subprocess.CompletedProcess[bytes]:
    """Run the CLI with `where` as its working directory and its temporary directory."""
    return run_cli(*args, cwd=where, env={"TMPDIR": str(where), **env})


def _values(convert: Callable[[str], object]) -> list[str]:
    """Return the distinct values that the option's converter accepts."""
    meanings: dict[str, str] = {}
    for value in VALUES:
        with contextlib.suppress(argparse.ArgumentTypeError):
            meanings.setdefault(repr(convert(value)), value)
    return list(meanings.values())


def _converter(action: argparse.Action) -> Callable[[str], object]:
    def convert(value: str) -> object:
        if action.choices is not None and value not in action.choices:
            raise argparse.ArgumentTypeError
        return action.type(value) if callable(action.type) else value

    return convert


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("subcommand", "action"),
    OPTIONS,
    ids=[f"{subcommand} {_name(action)}" for subcommand, action in OPTIONS],
)
def test_unusual_option_value_exits_cleanly(
    subcommand: str, action: argparse.Action, source: Path, tmp_path: Path
) -> None:
    name = _name(action)
    accepted = _values(_converter(action))
    for value in accepted:
        if ((subcommand, name) in LONG and value not in ("0", "1")) or (
            subcommand,
            name,
        ) in ENDLESS:
            continue
        where = tmp_path / "where"
        where.mkdir()
        path = where / "queue"
        if subcommand in ("get", "peek", "export"):
            shutil.copytree(source, path)
        args = [subcommand, str(path)]
        if subcommand in ("set", "put"):
            mpqueue.Queue(path, segment_size=1 << 16).close()
        if subcommand == "bench":
            args += [] if name == "--seconds" else ["--seconds", "10ms"]
        if subcommand == "top":
            args += ["--once"]
        if subcommand == "dead":
            args = [subcommand, "drop", str(path)]
        if subcommand == "demo":
            args = [subcommand, "--path", str(path)] if name == "files" else [subcommand, __file__]
        args += [f"{name}={value}"] if action.option_strings else [value]
        done = run(args, where)
        context = (args, done.returncode, done.stdout[-300:], done.stderr)
        assert b"Traceback" not in done.stderr, context
        assert done.returncode in CODES, context
        if done.returncode == 2:
            assert done.stderr.count(b"mpqueue: ") <= 2, context
            if subcommand == "init":
                assert os.listdir(where) == [], context
        unlink_semaphores(where)
        shutil.rmtree(where)
    # The converter has already rejected these values, so running two of them is enough.
    for value in [value for value in VALUES if value not in accepted][:2]:
        args = [subcommand, str(tmp_path / "none"), f"{name}={value}"]
        done = run(args if action.option_strings else [subcommand, value], tmp_path)
        assert done.returncode in ((2, 7) if action.option_strings else CODES), (args, done.stderr)
        assert b"Traceback" not in done.stderr


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", arguments.OPTIONS)
def test_set_with_an_unusual_value_exits_cleanly(name: str, tmp_path: Path) -> None:
    path = tmp_path / "queue"
    mpqueue.Queue(path).close()
    for value in _values(arguments.OPTIONS[name][0]):
        with mpqueue.inspect(path) as view:
            before = dict(view.options)
        done = run(["set", str(path), f"{name}={value}"], tmp_path)
        assert b"Traceback" not in done.stderr, (value, done.stderr)
        assert done.returncode in (0, 2), (value, done.stderr)
        with mpqueue.inspect(path) as view:
            if done.returncode == 2:
                assert done.stderr.count(b"\n") == 1, (value, done.stderr)
                assert view.options == before
            else:
                assert {k for k in before if view.options[k] != before[k]} <= {name, "interval"}


@pytest.mark.extended
def test_an_empty_path_is_refused_by_every_subcommand(tmp_path: Path) -> None:
    for subcommand in SUBCOMMANDS:
        if subcommand not in ("bench", "demo"):
            done = run([subcommand, "", *(["retain=1s"] if subcommand == "set" else [])], tmp_path)
            assert done.returncode == 2, (subcommand, done.stderr)
    assert os.listdir(tmp_path) == []


def test_invalid_environment_values_are_rejected(tmp_path: Path) -> None:
    for subcommand in ("init", "put"):
        for text in ("0", "-1", "x", "9" * 30, "4097"):
            done = run([subcommand, "queue"], tmp_path, MPQUEUE_SEGMENT_SIZE=text)
            assert done.returncode == 2, done.stderr
            assert done.stderr.count(b"\n") == 1
            assert b"segment_size" in done.stderr.lower()
    assert os.listdir(tmp_path) == []
