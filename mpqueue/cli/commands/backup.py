"""`mpqueue backup`: a consistent copy of a queue, which may be in use."""

from __future__ import annotations

import argparse

from mpqueue._util.plural import count
from mpqueue.cli.support import arguments, exit_codes, output


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds arguments."""
    arguments.add_path(parser)
    parser.add_argument(
        "destination", metavar="DEST", help="the directory to make, which is a queue then"
    )
    parser.add_argument("--json", action="store_true", help="the report as JSON")


def run(args: argparse.Namespace) -> int:
    """Create the copy atomically. Exit with 5 if some of its items are unreadable."""
    import mpqueue

    try:
        made = mpqueue.backup(args.path, args.destination)
    except FileExistsError as error:
        raise exit_codes.UsageError(f"{error.filename}: {error.strerror}") from None
    if args.json:
        output.print_json(vars(made))
        return _check(made.path)
    holds = count(made.items, "item")
    if made.dead_letters:
        holds += f" and {count(made.dead_letters, 'dead letter')}"
    size = output.human_bytes(made.disk_bytes)
    print(f"{output.printable(made.path)}: {holds}, {size}")
    return _check(made.path)


def _check(path: str) -> int:
    """Read the copy back, because it inherits any corruption from the source."""
    from mpqueue.reader import inspect

    with inspect(path) as view:
        for _ in view.items():
            pass
        if not view.unreadable:
            return exit_codes.OK
        output.report(
            f"{path}: the backup was written, but {count(view.unreadable, 'item', 'are')} "
            "unreadable; run `mpqueue verify --deep` on the source queue"
        )
    return exit_codes.CORRUPT
