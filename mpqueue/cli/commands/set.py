"""`mpqueue set`: durably change a queue's options for all processes."""

from __future__ import annotations

import argparse
import os
from typing import Any

from mpqueue._model.options import FIXED
from mpqueue.cli.support import arguments, exit_codes, queues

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
        queue.set_options(**arguments.option_values(given))
    return exit_codes.OK


def _name(text: str) -> str:
    return text.partition("=")[0].replace("-", "_")
