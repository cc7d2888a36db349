"""`mpqueue repair`: remove corrupt items from a queue and quarantine them in corrupt/."""

import argparse
from pathlib import Path

import mpqueue
from mpqueue._core.dead_letters import DIRECTORY
from mpqueue._util.plural import count
from mpqueue.cli.support import arguments, exit_codes, output, progress_bar, queues, render
from mpqueue.reader.files import read_cursor

EXAMPLES = """\
mpqueue repair spool --dry-run
mpqueue repair spool
"""

_LABELS = {
    "items": "items and dead letters",
    "cleared_poison": "flush error cleared",
    "losses_unknown": "uncounted losses possible",
    "rebuilt": "control file rebuilt",
}


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments."""
    arguments.add_path(parser)
    parser.add_argument(
        "--dry-run", action="store_true", help="show the result without modifying the queue"
    )
    parser.add_argument("--json", action="store_true", help="print the report as JSON")


def run(args: argparse.Namespace) -> int:
    """Repair a queue that no other process has open.

    Return exit code 5 if this repair found that items were lost or may have been lost.
    """
    with progress_bar.busy("Checking items"):
        repaired = mpqueue.repair(args.path, dry_run=args.dry_run)
    report = vars(repaired)
    lost = repaired.lost_items
    code = exit_codes.CORRUPT if lost or repaired.losses_unknown else exit_codes.OK
    # Also report the losses that were recorded before this run, because an interrupted repair may
    # have removed items without reporting them.
    earlier = 0 if args.dry_run else max(0, _recorded_losses(Path(args.path)) - lost)
    if earlier:
        output.report(
            f"{args.path}: {count(earlier, 'item', 'were')} recorded as lost before this repair; "
            "any data that was saved is in corrupt/"
        )
    if args.json:
        output.print_json(report)
        return code
    render.print_table(
        [(_LABELS.get(name, name.replace("_", " ")), value) for name, value in report.items()]
    )
    if lost:
        items = count(lost, "corrupt item", "would be" if args.dry_run else "were")
        saved = repaired.quarantined or args.dry_run
        data = "repair saves the data in corrupt/" if saved else "no copy was saved"
        print(f"{output.printable(args.path)}: {items} removed; {data}")
    if torn := repaired.torn_items:
        items = count(torn, "item", "would be" if args.dry_run else "were")
        print(f"{output.printable(args.path)}: {items} removed as incomplete or corrupt")
    if not (lost or torn or repaired.losses_unknown):
        print(f"{output.printable(args.path)}: no {'further ' if earlier else ''}items were lost")
    return code


def _recorded_losses(path: Path) -> int:
    """Return the number of items and dead letters that the queue has ever counted as lost."""
    cursor, _ = read_cursor(path, queues.meta(path))
    lost = cursor.totals["lost_items"] if cursor else 0
    dead = path / DIRECTORY
    return lost + (_recorded_losses(dead) if queues.exists(dead) and not dead.is_symlink() else 0)
