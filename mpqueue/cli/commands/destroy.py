"""`mpqueue destroy`: delete a queue that no process has open."""

import argparse
import os

import mpqueue
from mpqueue._core.admin import destroy_checked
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
    arguments.add_path(parser, required=True)
    parser.add_argument(
        "--yes", action="store_true", help="delete the queue even if it has items or dead letters"
    )


def run(args: argparse.Namespace) -> int:
    """Delete the queue without prompting. A queue with items or dead letters requires --yes."""
    if args.yes:
        mpqueue.destroy(args.path)
    else:
        destroy_checked(args.path, lambda: _check_empty(args.path))
    return exit_codes.OK


def _check_empty(path: str) -> None:
    numbers = {"item": _depth(path), "dead letter": _dead_depth(path)}
    if summary := " and ".join(count(number, noun) for noun, number in numbers.items() if number):
        raise exit_codes.UsageError(f"{path} holds {summary}; pass --yes to delete it anyway")


def _dead_depth(path: str) -> int:
    dead = os.path.join(path, DIRECTORY)
    return _depth(dead) + _dead_depth(dead) if has_queue(dead) else 0


def _depth(path: str) -> int:
    with inspect(path) as view:
        return (view.source.control or view.counts()).depth
