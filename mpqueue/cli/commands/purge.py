"""`mpqueue purge`: discard a queue's items, but keep its dead letters."""

import argparse

from mpqueue._util.plural import count
from mpqueue.cli.support import arguments, exit_codes, output, progress_bar, queues

EXAMPLES = """
# Discard all ready and delayed items. Dead letters are kept.
mpqueue purge jobs --yes
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    arguments.add_path(parser, required=True)
    parser.add_argument(
        "--yes", action="store_true", help="confirm the purge; required unless the queue is empty"
    )


def run(args: argparse.Namespace) -> int:
    """Durably discard the items without prompting. A queue that is not empty requires --yes."""
    with progress_bar.shown(), queues.open_raw(args.path) as queue:
        if not args.yes and (depth := len(queue)):
            summary = count(depth, "item")
            raise exit_codes.UsageError(
                f"{args.path} holds {summary}; pass --yes to purge it anyway"
            )
        # Without --yes, the queue was empty at the check above. Do not call purge() in that case,
        # because it would discard any item that has been put since the check.
        discarded = queue.purge() if args.yes else 0
        output.report(f"{queue.path}: discarded {count(discarded, 'item')}")
    return exit_codes.OK
