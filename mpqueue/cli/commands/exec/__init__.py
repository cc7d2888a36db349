"""`mpqueue exec`: runs a command for each item, several at once, until it succeeds or is given up.

How it holds items is told in `mpqueue.cli.commands.exec.worker`.
"""

from __future__ import annotations

import argparse
import selectors
import shutil

from mpqueue._util.process_reaper import Guard
from mpqueue.cli.commands.exec.signals import Signals
from mpqueue.cli.commands.exec.worker import ATTEMPTS, BATCH_MAX, Worker
from mpqueue.cli.formats import framing
from mpqueue.cli.support import arguments, exit_codes, key_file, output
from mpqueue.cli.support.sd_notify import Manager


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds arguments."""
    parser.usage = "%(prog)s [options] PATH -- CMD [ARG ...]"
    arguments.add_path(parser)
    parser.add_argument(
        "command",
        metavar="CMD",
        nargs="*",
        help="what is run for each item, behind --; 0 acks, 75 is not its fault and comes again, "
        "65 and 100 make a dead letter, all else is a failed attempt",
    )
    parser.add_argument(
        "-j",
        dest="jobs",
        metavar="N",
        type=arguments.int_range(1, 1024),
        default=1,
        help="at most N commands at once (default: 1)",
    )
    parser.add_argument(
        "--batch",
        metavar="N",
        type=arguments.int_range(1, BATCH_MAX),
        help="give a command all that is ready, at most N items; when it fails they are tried "
        "again in halves (default: one item, as it is)",
    )
    framing.add_format(parser, "lines", ("lines", "null", "jsonl", "frame"))
    parser.set_defaults(format=None)
    parser.add_argument(
        "--max-attempts",
        metavar="N",
        type=arguments.int_range(1, 65535),
        help="attempts after which an item is a dead letter, if the queue's own max_attempts is "
        f"not less (default: that of the queue, {ATTEMPTS} where it has none)",
    )
    parser.add_argument(
        "--backoff",
        metavar="S,...",
        type=arguments.delays,
        help="time before the second attempt, before the third and so on, the last one for all "
        "further ones: 1m,5m,15m, or none (default: the option backoff of the queue)",
    )
    parser.add_argument(
        "--timeout",
        metavar="S",
        type=_above_zero,
        help="end a command after this, by SIGTERM to its process group (default: never)",
    )
    parser.add_argument(
        "--kill-after",
        metavar="S",
        type=arguments.duration,
        default=5.0,
        help="time from the SIGTERM of --timeout or --grace to SIGKILL (default: 5s)",
    )
    parser.add_argument(
        "--grace",
        metavar="S",
        type=arguments.duration,
        help="when a signal ends exec: give commands this long, then end them as --timeout does, "
        "but as if their items had not been taken (default: wait for them)",
    )
    parser.add_argument(
        "--until-empty",
        action="store_true",
        help="end when nothing is ready, at work or waiting for its next attempt",
    )
    arguments.add_wait(parser)
    key_file.add_key_file(parser)


def _above_zero(text: str) -> float:
    seconds = arguments.duration(text)
    if seconds == 0:
        raise argparse.ArgumentTypeError(f"{text!r} leaves no time: it is to be above 0")
    return seconds


def run(args: argparse.Namespace) -> int:
    """0 when the queue is sealed and drained, or empty with --until-empty; 9 when items failed."""
    if not args.command:
        raise exit_codes.UsageError("exec: there is no command: exec PATH -- CMD ARG ...")
    if shutil.which(args.command[0]) is None:
        raise exit_codes.UsageError(
            f"exec: {args.command[0]}: no such command, or it may not be run"
        )
    manager = Manager()
    with (
        key_file.open_queue(args.path, args.key_file) as queue,
        queue.consumer(wait=args.wait, views=True) as consumer,
        Signals() as signals,
        selectors.PollSelector() as selector,
        Guard() as guard,
    ):
        worker = Worker(args, queue, consumer, signals, selector, guard, manager)
        try:
            worker.work()
        finally:
            worker.close()
    return worker.code()
