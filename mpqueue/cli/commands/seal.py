"""`mpqueue seal`: no more puts in any process; the consumer drains, then ends."""

from __future__ import annotations

import argparse

from mpqueue.cli.support import arguments, exit_codes


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds arguments."""
    arguments.add_path(parser)
    parser.add_argument("--undo", action="store_true", help="lift the seal")


def run(args: argparse.Namespace) -> int:
    """Seals or unseals, durably."""
    with arguments.open_queue(args.path) as queue:
        if args.undo:
            queue.unseal()
        else:
            queue.seal()
    return exit_codes.OK
