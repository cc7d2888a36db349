"""`mpqueue forward`: the items of a queue into an engine elsewhere, each once, in order.

How that holds is told in `mpqueue.forward.forwarder`.
"""

from __future__ import annotations

import argparse
import os
from typing import TYPE_CHECKING

from mpqueue._util.plural import count
from mpqueue.cli.support import arguments, exit_codes, key_file, output
from mpqueue.cli.support.sd_notify import Manager

if TYPE_CHECKING:
    from mpqueue.forward import Forwarder, Sink


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds arguments."""
    arguments.add_path(parser)
    parser.add_argument(
        "url",
        metavar="URL",
        nargs="?",
        default=os.environ.get("MPQUEUE_FORWARD_URL"),
        help="where to: redis://HOST/0, for example (default: MPQUEUE_FORWARD_URL)",
    )
    parser.add_argument(
        "--name",
        metavar="N",
        help="what the queue is called there (default: as before, at first its directory's name)",
    )
    parser.add_argument(
        "--batch",
        metavar="N",
        type=arguments.int_range(1, 100_000),
        default=512,
        help="items that are sent together at most (default: 512)",
    )
    parser.add_argument(
        "--linger",
        metavar="S",
        type=arguments.duration,
        default=0.02,
        help="how long to wait for more once there is one (default: 20ms)",
    )
    parser.add_argument(
        "--timeout",
        metavar="S",
        type=arguments.duration,
        default=10.0,
        help="how long to wait for an answer before connecting anew (default: 10s)",
    )
    parser.add_argument(
        "--patience",
        metavar="S",
        type=arguments.duration,
        help="how long to go on trying while it does not work (default: for ever once it was "
        "reached, not at all before)",
    )
    arguments.add_wait(parser)
    parser.add_argument(
        "--create", action="store_true", help="make the table or stream when it is not there"
    )
    parser.add_argument(
        "--allow-weak",
        action="store_true",
        help="accept settings under which the engine may forget what it has confirmed",
    )
    parser.add_argument(
        "--strict",
        action="store_true",
        help="end with 5 when it has lost items that are no longer here, instead of counting them",
    )
    what = parser.add_mutually_exclusive_group()
    what.add_argument(
        "--once", action="store_true", help="end when nothing is ready, instead of waiting"
    )
    what.add_argument(
        "--check", action="store_true", help="connect, compare, say how it stands; send nothing"
    )
    key_file.add_key_file(parser)


def run(args: argparse.Namespace) -> int:
    """Ends with 0 by SIGTERM or a sealed and drained queue; with --once when nothing is ready."""
    from mpqueue.forward import Forwarder, SinkLost, SinkRefused, SinkUnavailable

    sink = _sink(args)
    with key_file.open_queue(args.path, args.key_file) as queue:
        try:
            forwarder = Forwarder(
                queue,
                sink,
                name=args.name,
                batch=args.batch,
                linger=args.linger,
                patience=args.patience,
                wait=args.wait,
                strict=args.strict,
                say=output.report,
            )
        except ValueError as error:
            raise exit_codes.UsageError(str(error)) from None
        try:
            if args.check:
                last = forwarder.check()
                there = f"its last item there is {last[0]}:{last[1]}" if last else "none is there"
                output.report(f"{sink.name}: fine; {there}, {count(len(queue), 'item')} here")
                return exit_codes.OK
            return _forward(forwarder, args.once)
        except SinkRefused as error:
            output.report(f"{sink.name}: {error}")
            return exit_codes.REFUSED
        except SinkUnavailable as error:
            output.report(f"{sink.name}: {error}")
            return exit_codes.IO_ERROR
        except SinkLost as error:
            output.report(str(error))
            return exit_codes.CORRUPT


def _forward(forwarder: Forwarder, once: bool) -> int:
    manager = Manager()
    ready = False

    def alive() -> None:
        nonlocal ready
        if not ready:
            manager.tell("READY=1")
            ready = True
        manager.live(f"{forwarder.sent} sent")

    failed, stopped = True, False
    try:
        forwarder.run(once=once, alive=alive, interval=manager.interval)
        failed = False
    except exit_codes.Terminated:
        if once:  # whose 0 says that all was sent
            raise
        failed, stopped = False, True
    finally:
        counts = forwarder.sent, forwarder.skipped, forwarder.resent, forwarder.lost, forwarder.dead
        if any(counts) or not failed:
            output.report(
                f"{forwarder.sent} sent, {forwarder.skipped} there before, {forwarder.resent} sent "
                f"again, {forwarder.lost} lost there, {count(forwarder.dead, 'dead letter')}"
            )
    if forwarder.damaged:
        return exit_codes.CORRUPT
    return exit_codes.DEAD_LETTERS if forwarder.dead and not stopped else exit_codes.OK


def _sink(args: argparse.Namespace) -> Sink:
    from mpqueue.forward import open_sink

    if not args.url:
        raise exit_codes.UsageError("forward: there is no URL, and no MPQUEUE_FORWARD_URL")
    if args.timeout == 0:
        raise exit_codes.UsageError("--timeout 0 leaves no time for an answer")
    try:
        return open_sink(
            args.url,
            create=args.create,
            allow_weak=args.allow_weak,
            timeout=args.timeout,
            say=output.report,
        )
    except (ImportError, ValueError) as error:
        raise exit_codes.UsageError(str(error)) from None
