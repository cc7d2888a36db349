"""`mpqueue top`: monitor queues continuously without attaching to them."""

import argparse
import json
import sys
import time
from typing import Any

from mpqueue import metrics
from mpqueue._util.durations import polling_interval
from mpqueue.cli.monitor import sampling, terminal
from mpqueue.cli.support import arguments, exit_codes, output

EXAMPLES = """\
mpqueue top spool
mpqueue top orders emails --interval 5s
mpqueue top spool --once --json
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments."""
    arguments.add_paths(parser)
    parser.add_argument("--once", action="store_true", help="print one report and exit")
    parser.add_argument("--json", action="store_true", help="print each report as a line of JSON")
    arguments.add_time(
        parser,
        "--interval",
        "time between updates, over which rates are averaged",
        type=arguments.positive_duration,
        default="1s",
    )


def run(args: argparse.Namespace) -> int:
    """Show an interactive display on a terminal, or print one report per interval.

    With --json or --once, print reports even on a terminal. With --once, the exit code is 1 if none
    of the queues could be read.
    """
    args.interval = polling_interval(args.interval)
    paths = list({metrics.label(path): path for path in args.paths}.values())
    if not (args.once or args.json) and output.supports_ansi(sys.stdout):
        terminal.show(paths, args.interval)
        return exit_codes.OK
    before = [sampling.try_snapshot(path) for path in paths]
    while True:
        time.sleep(args.interval)
        now = [sampling.try_snapshot(path) for path in paths]
        changes = [sampling.change(old, new) for old, new in zip(before, now, strict=True)]
        if args.json:
            queues = [_queue_json(change) for change in changes]
            text = json.dumps({"time": time.time(), "interval": args.interval, "queues": queues})
        else:
            text = "\n".join(terminal.report(changes))
        print(text, flush=True)
        if args.once:
            return exit_codes.EMPTY if all(snapshot.error for snapshot in now) else exit_codes.OK
        before = now


def _queue_json(change: sampling.Change) -> dict[str, Any]:
    now, flushes = change.now, change.flushes
    status = {"queue": now.queue, "error": now.error or None, "live": now.stats is not None}
    if now.stats is None or flushes is None:
        return status
    return {
        **status,
        "stats": sampling.stats_json(now.stats),
        "dead_letters": now.dead_letters,
        "rates": change.rates,
        "flush": {
            "recent": change.recent,
            "median_seconds": _finite(sampling.quantile(flushes, 0.5)),
            "p99_seconds": _finite(sampling.quantile(flushes, 0.99)),
            **sampling.histogram_json(flushes),
        },
        "members": [
            {**vars(member), "items_per_second": change.puts[member.incarnation]}
            for member in now.members
        ],
        "segments": [segment._asdict() for segment in now.segments],
        "max_segments": now.options["max_segments"],
    }


def _finite(bound: float) -> float | None:
    """Replace infinity, which JSON cannot represent, with None."""
    return None if bound == float("inf") else bound
