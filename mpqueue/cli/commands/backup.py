"""`mpqueue backup`: create a consistent copy of a queue, even while it is in use."""

import argparse

import mpqueue
from mpqueue._util.plural import count
from mpqueue._util.queue_files import has_queue
from mpqueue.cli.support import arguments, exit_codes, output, progress_bar
from mpqueue.reader import inspect

EXAMPLES = """
mpqueue backup jobs /backups/jobs-monday
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    arguments.add_path(parser)
    parser.add_argument(
        "destination", metavar="DEST", help="directory to create; it can be opened as a queue"
    )
    parser.add_argument("--json", action="store_true", help="print the summary as JSON")


def run(args: argparse.Namespace) -> int:
    """Create the backup atomically, and then read it back.

    Return exit code 5 if any of its items or dead letters is unreadable. The backup is kept.
    """
    try:
        with progress_bar.shown():
            backup = mpqueue.backup(args.path, args.destination)
    except FileExistsError as error:
        raise exit_codes.UsageError(f"{error.filename}: {error.strerror}") from None
    code = _check(backup.path)
    if args.json:
        output.print_json(vars(backup))
    else:
        contents = count(backup.items, "item")
        if backup.dead_letters:
            contents += f" and {count(backup.dead_letters, 'dead letter')}"
        size = output.human_bytes(backup.disk_bytes)
        print(f"{output.printable(backup.path)}: {contents}, {size}")
    return code


def _check(path: str) -> int:
    """Read the backup and its dead letters, report unreadable items, and return the exit code."""
    with progress_bar.shown(), inspect(path) as view:
        for _ in view.items():
            pass
    if view.unreadable:
        output.report(
            f"{path}: the backup was written, but {count(view.unreadable, 'item', 'are')} "
            "unreadable; run `mpqueue verify --deep` on the source queue"
        )
    dead = view.path / "dead"
    code = _check(str(dead)) if has_queue(dead) else exit_codes.OK
    return exit_codes.CORRUPT if view.unreadable else code
