"""`mpqueue seal`: reject further puts, so that the consumer stops once the queue is drained."""

import argparse

from mpqueue.cli.support import arguments, exit_codes, queues

EXAMPLES = """
mpqueue seal jobs
mpqueue seal jobs --undo
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    arguments.add_path(parser)
    parser.add_argument("--undo", action="store_true", help="unseal the queue to accept puts again")


def run(args: argparse.Namespace) -> int:
    """Durably seal or unseal the queue."""
    with queues.open_raw(args.path) as queue:
        if args.undo:
            queue.unseal()
        else:
            queue.seal()
    return exit_codes.OK
