"""`mpqueue backup`: a consistent copy of a queue, which may be in use."""

from __future__ import annotations

import argparse

from mpqueue._util.plural import count
from mpqueue.cli.support import common


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds arguments."""
    common.add_path(parser)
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
        raise common.UsageError(f"{error.filename}: {error.strerror}") from None
    if args.json:
        common.print_json(made._asdict())
        return _check(made.path)
    holds = count(made.items, "item")
    if made.dead_letters:
        holds += f" and {count(made.dead_letters, 'dead letter')}"
    size = common.human_bytes(made.disk_bytes)
    print(f"{common.shown(made.path)}: {holds}, {size}")
    return _check(made.path)


def _check(path: str) -> int:
    """Read the copy back, because it inherits any corruption from the source."""
    from mpqueue.reader import inspect

    with inspect(path) as view:
        for _ in view.items():
            pass
        if not view.unreadable:
            return common.OK
        common.say(
            f"{path}: the backup was written, but {count(view.unreadable, 'item', 'are')} "
            "unreadable; run `mpqueue verify --deep` on the source queue"
        )
    return common.DAMAGE
