"""`mpqueue repair`: settle damage once, saving the damaged bytes in corrupt/."""

from __future__ import annotations

import argparse

from mpqueue._util.plural import count
from mpqueue.cli.support import arguments, exit_codes, output


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds arguments."""
    arguments.add_path(parser)
    parser.add_argument("--dry-run", action="store_true", help="report only, change nothing")
    parser.add_argument("--json", action="store_true", help="the report as JSON")


def run(args: argparse.Namespace) -> int:
    """Needs the queue alone. Exit code 5 when items were (or, dry, would be) given up as lost."""
    import mpqueue

    repaired = mpqueue.repair(args.path, dry_run=args.dry_run)
    report = dict(vars(repaired))
    lost = repaired.lost_items
    code = exit_codes.CORRUPT if lost else exit_codes.OK
    if args.json:
        output.print_json(report)
        return code
    output.print_table([(name.replace("_", " "), value) for name, value in report.items()])
    if lost:
        items = count(lost, "damaged item", "would be" if args.dry_run else "were")
        print(f"{output.printable(args.path)}: {items} given up; the bytes go to corrupt/")
    else:
        print(f"{output.printable(args.path)}: nothing is lost")
    return code
