"""`mpqueue verify`: check a queue for corruption without modifying it."""

import argparse

from mpqueue._util.plural import count
from mpqueue.cli.support import arguments, exit_codes, output, progress_bar, queues, render
from mpqueue.reader import verify

EXAMPLES = """\
mpqueue verify spool
mpqueue verify spool --deep --json
"""

_COLORS = {"error": "red", "warning": "yellow", "note": "cyan"}
_MAX_FINDINGS = 50


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments."""
    arguments.add_path(parser)
    parser.add_argument(
        "--deep", action="store_true", help="also verify item bodies (default: headers only)"
    )
    parser.add_argument("--json", action="store_true", help="print the full report as JSON")


def run(args: argparse.Namespace) -> int:
    """Verify the queue and print the results. Return exit code 5 if the check found an error.

    An example of an error is a corrupt unacked item.
    """
    with progress_bar.shown(), queues.lost_meta_as_corruption(args.path):
        report = verify(args.path, deep=args.deep)
    code = exit_codes.CORRUPT if report.corrupt else exit_codes.OK
    if args.json:
        output.print_json(report.as_dict())
        return code
    for finding in report.findings[:_MAX_FINDINGS]:
        location = output.printable(finding.file)
        if finding.offset >= 0:
            location += f" at offset {finding.offset}"
        severity = render.colored(finding.severity, _COLORS[finding.severity])
        print(f"{severity}: {location}: {output.printable(finding.message)}")
    if len(report.findings) > _MAX_FINDINGS:
        print(f"... and {len(report.findings) - _MAX_FINDINGS} more; --json shows all")
    counts = report.counts
    render.print_table(
        [
            ("depth", f"{count(counts.depth, 'item')}, {output.human_bytes(counts.backlog_bytes)}"),
            ("intact", counts.ready),
            ("being written", counts.claimed),
            ("gaps", counts.gaps),
            ("corrupt", counts.corrupt),
            ("lost", counts.lost),
            ("torn before flush", counts.torn),
            ("acked out of order", counts.resolved),
            ("segments", len(report.segments)),
        ]
    )
    scope = "headers and bodies" if args.deep else "headers only (use --deep to check bodies)"
    warned = any(finding.severity == "warning" for finding in report.findings)
    verdict = "CORRUPT" if report.corrupt else "intact, with warnings" if warned else "intact"
    print(f"{output.printable(str(report.path))}: {verdict}; checked {scope}")
    return code
