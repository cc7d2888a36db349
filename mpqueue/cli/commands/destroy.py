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
        contents = []
        if depth := _depth(args.path):
            contents.append(count(depth, "item"))
        dead = os.path.join(args.path, DIRECTORY)
        if has_queue(dead) and (letters := _depth(dead)):
            contents.append(count(letters, "dead letter"))
        if contents:
            summary = " and ".join(contents)
            raise exit_codes.UsageError(
                f"{args.path} holds {summary}; pass --yes to delete it anyway"
            )
    mpqueue.destroy(args.path)
    return exit_codes.OK


def _depth(path: str) -> int:
    with inspect(path) as view:
        return view.counts().depth
