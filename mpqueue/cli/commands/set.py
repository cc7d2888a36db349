"""`mpqueue set`: durably change a queue's options for all processes."""

import argparse
import os
import shlex
from typing import Any

from mpqueue._model.options import DURABILITIES, FIXED, Options
from mpqueue.cli.support import arguments, exit_codes, output, queues

EXAMPLES = """
mpqueue set jobs max_attempts=5 backoff=1s,30s,5m
mpqueue set jobs capacity=none
"""

_CHANGEABLE = [name for name in arguments.OPTIONS if name not in FIXED]


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    arguments.add_path(parser)
    options = parser.add_argument(
        "options",
        metavar="OPTION=VALUE",
        nargs="+",
        help=f"OPTION is one of {', '.join(_CHANGEABLE)}; `mpqueue init --help` describes them",
    )
    arguments.suggest(options, *(f"{name}=" for name in _CHANGEABLE))


def run(args: argparse.Namespace) -> int:
    """Apply all changes atomically."""
    given: dict[str, Any] = {}
    path, texts = args.path, args.options
    if os.environ.get("MPQUEUE_PATH") and _name(path) in arguments.OPTIONS and "=" in path:
        path, texts = os.environ["MPQUEUE_PATH"], [path, *texts]
    for text in texts:
        _, separator, value = text.partition("=")
        name = _name(text)
        if not separator or name not in arguments.OPTIONS:
            known = ", ".join(_CHANGEABLE)
            raise exit_codes.UsageError(
                f"{text!r} is not OPTION=VALUE, where OPTION is one of: {known}"
            )
        with exit_codes.as_usage_error(argparse.ArgumentTypeError, prefix=f"{name}: "):
            given[name] = arguments.OPTIONS[name].parse(value)
    with queues.open_raw(path) as queue, exit_codes.as_usage_error(TypeError, ValueError):
        old = queue.options
        queue.set_options(**arguments.option_values(given))
        _warn_of_refusals(queue.path, old, queue.options)
    return exit_codes.OK


def _warn_of_refusals(path: str, old: Options, new: Options) -> None:
    """Warn if the new options may keep existing programs from opening or putting into the queue."""
    if DURABILITIES.index(new.durability) < DURABILITIES.index(old.durability):
        undo = shlex.join(["mpqueue", "set", path, f"durability={old.durability}"])
        output.report(
            f"warning: programs that request a durability stronger than {new.durability} can no "
            f"longer open {path}; change their durability option before they restart, or run "
            f"`{undo}`"
        )
    if new.max_item < old.max_item:
        undo = shlex.join(["mpqueue", "set", path, f"max_item={old.max_item}"])
        output.report(
            f"warning: {path} now refuses items larger than {new.max_item} bytes, even from "
            f"running programs; if they put such items, run `{undo}`"
        )


def _name(text: str) -> str:
    return text.partition("=")[0].replace("-", "_")
