"""`mpqueue forward`: send items to a broker, database, file or command, in order.

See `mpqueue.forward.forwarder` for the delivery guarantees.
"""

import argparse
import math
import os
import shlex
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import mpqueue
from mpqueue._model.forwarding.messages import at_most
from mpqueue._util.plural import count
from mpqueue.cli.support import arguments, exit_codes, key_file, output
from mpqueue.cli.support.sd_notify import Notifier
from mpqueue.cli.support.signals import Interrupts
from mpqueue.cli.support.watchdog import Expired, watchdog
from mpqueue.forward import Forwarder, Sink, SinkLost, SinkRefused, SinkUnavailable, open_sink

EXAMPLES = """\
mpqueue forward spool redis://broker/0
mpqueue forward spool postgresql://app@db/events --create
mpqueue forward spool file:/var/log/events.jsonl --once
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments."""
    arguments.add_path(parser)
    parser.add_argument(
        "url",
        metavar="URL",
        nargs="?",
        default=os.environ.get("MPQUEUE_FORWARD_URL"),
        help="the sink, for example redis://HOST/0 (default: $MPQUEUE_FORWARD_URL)",
    )
    parser.add_argument(
        "--name",
        metavar="NAME",
        help="the queue's name in the sink (default: the last name used, or the directory name)",
    )
    arguments.add_count(
        parser,
        "--batch",
        "maximum number of items per batch",
        type=arguments.int_range(1, 100_000),
        default=512,
    )
    arguments.add_time(parser, "--linger", "how long to wait for a batch to fill", default="20ms")
    arguments.add_time(
        parser, "--timeout", "how long to wait for a response before reconnecting", default="10s"
    )
    arguments.add_time(
        parser,
        "--retry-timeout",
        "how long to retry an unavailable sink (default: forever, unless the first connection "
        "fails)",
    )
    # This is the option's former name, which installed service units may still use.
    parser.add_argument(
        "--patience", dest="retry_timeout", type=arguments.duration, help=argparse.SUPPRESS
    )
    arguments.add_wait(parser)
    parser.add_argument(
        "--create", action="store_true", help="create the tables or the stream if necessary"
    )
    parser.add_argument(
        "--allow-weak",
        action="store_true",
        help="accept sink settings that can lose confirmed items",
    )
    parser.add_argument(
        "--strict",
        action="store_true",
        help="stop instead of continuing if the sink has lost items that cannot be resent",
    )
    parser.add_argument(
        "--acked",
        choices=("resend", "skip"),
        help="what to do with acked items if the forwarder cannot tell whether the sink has lost "
        "them (default: stop)",
    )
    parser.add_argument(
        "--trust-backup",
        action="store_true",
        help="on the first run of a restored queue, assume that the original queue's forwarder "
        "did not report a loss or exit with status 7 after the backup was made",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--once", action="store_true", help="exit when no item is ready, instead of waiting"
    )
    mode.add_argument(
        "--check", action="store_true", help="check the sink and report its offset without sending"
    )
    key_file.add_key_file(parser)
    parser.set_defaults(hint="any credentials belong in the URL")


def run(args: argparse.Namespace) -> int:
    """Forward items until a termination signal arrives or the queue is sealed and drained.

    With --once, stop as soon as no item is ready. With --check, only test the sink.
    """
    if args.check and args.acked:
        raise exit_codes.UsageError("--check cannot preview --acked; omit one of the two options")
    sink = _sink(args)
    with key_file.open_queue(args.path, args.key_file) as queue:
        with exit_codes.as_usage_error(ValueError):
            forwarder = Forwarder(
                queue,
                sink,
                name=args.name,
                batch=args.batch,
                linger=args.linger,
                retry_timeout=args.retry_timeout,
                wait=args.wait,
                strict=args.strict,
                acked=args.acked,
                trust_backup=args.trust_backup,
                on_warning=output.report,
            )
        try:
            if args.check:
                return _check(forwarder, sink, queue, args.allow_weak)
            return _forward(forwarder, args.once)
        except SinkRefused as error:
            output.report(f"{sink.name}: {error}")
            if args.check and "--acked" in str(error):
                output.report("to pass --acked, run the command without --check")
            return exit_codes.REFUSED
        except SinkUnavailable as error:
            output.report(f"{sink.name}: {error}")
            return exit_codes.IO_ERROR
        except SinkLost as error:
            output.report(str(error))
            return exit_codes.CORRUPT


def _check(forwarder: Forwarder, sink: Sink, queue: mpqueue.Queue, allow_weak: bool) -> int:
    """Report the state of the sink without sending anything, and return the exit code.

    `allow_weak` is the value of --allow-weak. The code is 5 if the sink lacks acked items or an
    earlier run lost items, and otherwise 0.
    """
    last = forwarder.check()
    offset = f"last item sent is {last[0]}:{last[1]}" if last else "nothing sent yet"
    if forwarder._has_sent and not last:
        offset = "the sink has no items under this queue's current name and UUID"
    if forwarder.missing:
        offset = (
            f"the sink lacks up to {count(forwarder.missing, 'acked item')}, which the "
            "next run to this sink resends or counts as lost"
        )
    if forwarder.lost:
        offset += f" (an earlier run lost up to {count(forwarder.lost, 'item')})"
    incomplete = forwarder.missing or forwarder.lost
    unverified = list(forwarder._unverified)
    if (risk := forwarder._sink._rollback_risk) and not queue.options.retain:
        unverified.append(
            f"whether the newest items survive {risk}; to let the forwarder resend them, run "
            f"mpqueue set {shlex.quote(str(queue.path))} retain=10m"
        )
    elif risk:
        unverified.append(f"whether retain is long enough to resend the items lost in {risk}")
    if forwarder._lag:
        unverified.append(f"whether every replica has the newest items, because {forwarder._lag}")
    if forwarder._restored:
        unverified.append(
            "whether the original queue's forwarder found a loss after the backup was made; the "
            "first run of this restored queue needs --trust-backup or --acked resend"
        )
    if allow_weak:
        unverified.append(
            "whether the sink keeps confirmed items, because --allow-weak skips checks"
        )
    status = "connected" if unverified or incomplete else "OK"
    output.report(f"{sink.name}: {status}; {offset}; {count(len(queue), 'item')} queued")
    for subject in unverified:
        output.report(f"{sink.name}: unknown: {subject}")
    return exit_codes.CORRUPT if incomplete else exit_codes.OK


def _forward(forwarder: Forwarder, once: bool) -> int:
    notifier = Notifier()
    failed, stopped = True, False
    forwarder._reported_after = (exit_codes.Terminated,)
    forwarder._before_reporting = Interrupts.finalize_status
    forwarder._interrupt_at = _interrupt_at
    Interrupts.defer_with(forwarder._deferral)
    # Keep notifying systemd's watchdog during a connection attempt only if the sink has a timeout
    # of its own. For any other sink, the notifications must stop, so that systemd kills the process
    # if the attempt hangs.
    if notifier.interval < math.inf and forwarder._sink.write_timeout < math.inf:
        forwarder._connecting = lambda: _notifying(notifier)
    try:
        forwarder.run(
            once=once,
            heartbeat=lambda: notifier.alive(f"{forwarder.sent} sent"),
            interval=notifier.interval,
        )
        failed = False
    except exit_codes.Terminated as stop:
        # After SIGTERM, the exit status is normally 0. Re-raising gives 143 for SIGTERM or 129 for
        # SIGHUP instead. Re-raise with --once, because 0 would imply that every ready item was
        # sent. Also re-raise after SIGHUP, which is often not a request to stop, so that a service
        # manager restarts the forwarder. Never re-raise if items were lost, because the status must
        # then be 5.
        unfinished = once or stop.number == signal.SIGHUP
        if unfinished and not (forwarder.lost or forwarder.missing or forwarder.loss_events):
            raise
        failed, stopped = False, True
    finally:
        counts = forwarder.sent, forwarder.skipped, forwarder.resent, forwarder.lost, forwarder.dead
        if any(counts) or forwarder.missing or not failed:
            lost = f"{forwarder.lost} lost by the sink"
            parts = [f"{forwarder.sent} sent, {forwarder.skipped} skipped"]
            parts.append(f"{forwarder.resent} resent")
            if forwarder.lost or (forwarder._verified and not forwarder.missing):
                exact = forwarder.lost_is_exact or not forwarder.lost
                parts.append(lost if exact else at_most(lost))
            if forwarder.missing:
                parts.append(f"up to {forwarder.missing} still missing")
            output.report(", ".join([*parts, count(forwarder.dead, "dead letter")]))
    if forwarder.loss_events or forwarder.lost or forwarder.missing:
        return exit_codes.CORRUPT
    if not forwarder._verified:
        output.report(
            "it is unknown whether the sink has every acked item, because it could not be checked; "
            "run the forwarder again"
        )
        return exit_codes.IO_ERROR
    return exit_codes.DEAD_LETTERS if forwarder.dead and not stopped else exit_codes.OK


@contextmanager
def _notifying(notifier: Notifier) -> Iterator[None]:
    """Ping systemd's watchdog from a background thread while the block runs.

    The block connects to the sink. If several hosts each time out, that can take longer than the
    watchdog allows between pings.
    """
    done = threading.Event()

    def notify() -> None:
        while not done.is_set():
            notifier.notify("WATCHDOG=1")
            done.wait(notifier.interval)

    try:
        threading.Thread(target=notify, daemon=True).start()
        yield
    finally:
        done.set()


@contextmanager
def _interrupt_at(deadline: float) -> Iterator[None]:
    try:
        with watchdog.interrupt_at(deadline):
            yield
    except Expired:
        raise SinkUnavailable("the sink did not answer in time") from None


def _sink(args: argparse.Namespace) -> Sink:
    if not args.url:
        raise exit_codes.UsageError("no URL was given; pass one or set MPQUEUE_FORWARD_URL")
    if args.url.partition("?")[0] in ("file:-", "file://-"):
        raise exit_codes.UsageError(
            "file:- does not select stdout; name a file, or write file:./- for one named '-'"
        )
    with exit_codes.as_usage_error(ImportError, ValueError):
        return open_sink(
            args.url,
            create=args.create,
            allow_weak=args.allow_weak,
            timeout=args.timeout,
            on_warning=output.report,
        )
