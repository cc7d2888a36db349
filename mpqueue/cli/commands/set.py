"""`mpqueue set`: change options of a queue, for all processes, durably."""

from __future__ import annotations

import argparse
import os
from typing import Any

from mpqueue.cli.support import arguments, exit_codes


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds arguments."""
    arguments.add_path(parser)
    options = parser.add_argument(
        "options", metavar="OPTION=VALUE", nargs="+", help="for example retain=10m"
    )
    arguments.suggest(
        options, *(f"{name}=" for name in arguments.OPTIONS if name not in arguments.FIXED_OPTIONS)
    )


def run(args: argparse.Namespace) -> int:
    """Applies all of them in one step."""
    from mpqueue.exceptions import MpqueueError

    given: dict[str, Any] = {}
    path, texts = args.path, args.options
    if os.environ.get("MPQUEUE_PATH") and _name(path) in arguments.OPTIONS and "=" in path:
        path, texts = os.environ["MPQUEUE_PATH"], [path, *texts]
    for text in texts:
        _, separator, value = text.partition("=")
        name = _name(text)
        if not separator or name not in arguments.OPTIONS:
            known = ", ".join(
                name for name in arguments.OPTIONS if name not in arguments.FIXED_OPTIONS
            )
            raise exit_codes.UsageError(f"{text!r} is not OPTION=VALUE with one of: {known}")
        try:
            given[name] = arguments.OPTIONS[name][0](value)
        except (argparse.ArgumentTypeError, ValueError) as error:
            raise exit_codes.UsageError(f"{name}: {error}") from None
    with arguments.open_queue(path) as queue:
        try:
            queue.set_options(**arguments.option_values(given))
        except MpqueueError:
            raise
        except (TypeError, ValueError) as error:
            raise exit_codes.UsageError(str(error)) from None
    return exit_codes.OK


def _name(text: str) -> str:
    return text.partition("=")[0].replace("-", "_")
