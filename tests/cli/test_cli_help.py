"""The defaults and examples in --help match the program's behavior."""

import re
import shlex
from pathlib import Path

import pytest

import mpqueue
from mpqueue.cli import SUBCOMMANDS, build_parser
from mpqueue.cli.support import arguments


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_examples_are_valid_command_lines(name: str) -> None:
    parser = build_parser([name])
    examples = parser.subcommands[name].format_help().partition("\nexamples:\n")[2]
    commands = re.findall(rf"mpqueue ({name}\b[^|<>&\n]*)", examples.replace("\\\n", ""))
    assert commands
    for command in commands:
        parser.parse_args(shlex.split(command, comments=True))


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_every_default_is_stated(name: str) -> None:
    for action in build_parser([name]).subcommands[name]._actions:
        assert action.help, action
        if action.nargs != 0 and action.default not in (None, []) and action.dest != "format":
            assert "(default: " in action.help, action


def test_stated_queue_defaults_match_the_library(spool: Path) -> None:
    stated = {name: option.parse(option.default) for name, option in arguments.OPTIONS.items()}
    with mpqueue.Queue(spool) as queue:
        assert arguments.option_values(stated) == vars(queue.options)
