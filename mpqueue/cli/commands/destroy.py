"""`mpqueue destroy`: delete a queue that no process has open."""

from __future__ import annotations

import argparse
import os

import mpqueue
from mpqueue._core.dead_letters import DIRECTORY
from mpqueue._util.plural import count
from mpqueue._util.queue_files import has_queue
from mpqueue.cli.support import arguments, exit_codes
from mpqueue.reader import inspect

EXAMPLES = """
# Delete the queue only if it is empty.
mpqueue destroy jobs

# Delete the queue and everything in it.
mpqueue destroy jobs --yes
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    arguments.add_path(parser)
    parser.add_argument(
        "--yes", action="store_true", help="delete the queue even if it has items or dead letters"
    )


def run(args: argparse.Namespace) -> int:
    """Delete the queue without prompting. A queue with items or dead letters requires --yes."""
    if not args.yes:
        dead = os.path.join(args.path, DIRECTORY)
        letters = _depth(dead) if has_queue(dead) else 0
        numbers = {"item": _depth(args.path), "dead letter": letters}
        contents = [count(number, noun) for noun, number in numbers.items() if number]
        if contents:
            summary = " and ".join(contents)
            raise exit_codes.UsageError(
                f"{args.path} holds {summary}; pass --yes to delete it anyway"
            )
    mpqueue.destroy(args.path)
    return exit_codes.OK


def _depth(path: str) -> int:
    with inspect(path) as view:
        if view.source.control is not None:
            return view.source.control.depth
        depth = view.counts().depth
    # The scan can take seconds, during which another process may open the queue and put an item.
    with inspect(path) as view:
        return depth if view.source.control is None else view.source.control.depth
