"""`mpqueue work`: run a Python function for each item in a pool of worker processes."""

import argparse
import contextlib
import math
import os
import sys
import time
from collections.abc import Callable
from typing import Any

import mpqueue
from mpqueue._pool.pool import GRACE_SECONDS, WorkerPool
from mpqueue._pool.summary import Summary
from mpqueue._util import linux
from mpqueue._util.paths import working_directory
from mpqueue.cli.support import arguments, exit_codes, key_file, output, progress_bar, supervision
from mpqueue.codecs import Aes, registry
from mpqueue.codecs.encrypted import without_encryption

EXAMPLES = """
# Call handle(value) from myapp/jobs.py in eight processes.
mpqueue work jobs myapp.jobs:handle -j 8 --timeout 30s --max-attempts 5

# Process the backlog, show the progress, and exit.
mpqueue work jobs myapp.jobs:handle --until-empty

# Stand by, and take over as soon as the current pool exits.
mpqueue work jobs myapp.jobs:handle --wait 1h
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    arguments.add_path(parser)
    parser.add_argument(
        "handler",
        metavar="MODULE:FUNCTION",
        help="function to call with each item's value, imported from the current directory or "
        "the Python path. Returning acks the item, and raising is a failed attempt",
    )
    add_pool_options(parser)
    key_file.add_key_file(parser)
    key_file.add_allow_plaintext(parser)
    parser.add_argument(
        "--codec",
        metavar="NAME",
        help="the queue's codec; required to create a queue that does not exist yet, and for "
        "unsafe-pickle, which can run code from the queue (default: the stored codec)",
    )


def add_pool_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `run_pool` reads."""
    arguments.add_count(
        parser,
        "-j",
        "run N worker processes (default: the number of CPUs)",
        dest="jobs",
        type=arguments.int_range(1, 1024),
    )
    supervision.add_options(
        parser, on_timeout="kill a job's worker and its subprocesses", grace=f"{GRACE_SECONDS:g}s"
    )
    parser.add_argument(
        "--initializer",
        metavar="MODULE:FUNCTION",
        help="function that each worker calls without arguments before it imports the handler",
    )
    arguments.add_count(
        parser,
        "--max-tasks-per-worker",
        "replace a worker after N jobs (default: no limit)",
        type=arguments.int_range(1, 2**53),
    )
    parser.add_argument(
        "--start-method",
        choices=("fork", "spawn", "forkserver"),
        help="how to start the workers (default: spawn)",
    )


def run(args: argparse.Namespace) -> int:
    """Run the pool until it stops, and return `Summary.exit_code`.

    The code is 9 if an item was dead-lettered. The codes for a signal, an unclean worker exit,
    corruption or an undecodable item take precedence over 9.
    """
    sys.path.insert(0, working_directory())
    supervision.break_unwritable_stdout()
    if args.key_file and os.path.exists(args.key_file) and not linux.can_reopen(args.key_file):
        if args.start_method not in (None, "fork"):
            raise exit_codes.UsageError(
                f"with --start-method {args.start_method}, each worker reads the key file, but "
                f"{args.key_file} is a pipe or a descriptor; omit --start-method, or pass the "
                "path of a regular file"
            )
        # The key file is a pipe or a descriptor, which the workers cannot reopen, so fork them to
        # let them inherit the encryption keys. Forking is safe, because this process has not
        # imported the handler's module, which might start threads.
        args.start_method = "fork"
    with key_file.protect_jobs(args), _open(args) as queue:
        return run_pool(queue, args.handler, args.initializer, args)


def run_pool(
    queue: mpqueue.Queue[Any],
    handler: Callable[[Any], object] | str,
    initializer: Callable[[], object] | str | None,
    args: argparse.Namespace,
) -> int:
    """Run a pool on an open queue, report on stderr, and return the exit code."""
    with progress_bar.erased():
        pool = WorkerPool(
            queue,
            handler,
            processes=args.jobs,
            timeout=args.timeout,
            max_attempts=args.max_attempts,
            backoff=args.backoff,
            grace=args.grace,
            wait=args.wait,
            initializer=initializer,
            max_tasks_per_worker=args.max_tasks_per_worker,
            start_method=args.start_method,
        )
        scheduler = pool._run(_Monitor(queue, args.until_empty), args.until_empty)
    if scheduler.has_role:
        output.report(str(scheduler.summary))
    if scheduler.error is not None:
        _print_details("\n".join(getattr(scheduler.error, "__notes__", ())))
        raise scheduler.error
    return scheduler.summary.exit_code


def _open(args: argparse.Namespace) -> mpqueue.Queue[Any]:
    codec = args.codec
    with exit_codes.as_usage_error(ImportError, TypeError, ValueError):
        if codec is None:
            stored = key_file.stored_codec(args.path)
            key_file.check(args.path, stored, args.key_file)
            codec = without_encryption(stored)
            if not registry.is_safe(codec):
                raise mpqueue.OptionsMismatch(
                    f"{args.path}: the queue has codec {codec}, which must be requested "
                    f"explicitly; pass --codec {codec}, or use mpqueue.WorkerPool if the codec "
                    "needs arguments"
                )
        if args.key_file is not None:
            key_file.refuse_dead_letters(args.path)
            codec = Aes(without_encryption(codec), key_file=args.key_file)
        return mpqueue.Queue(args.path, create=args.codec is not None, codec=codec)


def _print_details(details: str) -> None:
    with contextlib.suppress(OSError):
        for line in details.splitlines():
            print(output.printable(line), file=sys.stderr, flush=True)


class _Monitor(supervision.ServiceMonitor):
    """Prints to stderr. With --until-empty, it also shows a progress bar on a terminal."""

    def __init__(self, queue: mpqueue.Queue[Any], until_empty: bool) -> None:
        super().__init__()
        self._queue = queue
        shows_progress = until_empty and output.supports_ansi(sys.stderr)
        self._refresh_at = 0.0 if shows_progress else math.inf

    def report(self, text: str, details: str = "") -> None:
        output.report(text)
        _print_details(details)

    def update(self, summary: Summary) -> float:
        due = super().update(summary)
        if (now := time.monotonic()) >= self._refresh_at:
            self._refresh_at = now + progress_bar.REFRESH_S
            stats = self._queue._quick_stats()
            finished = summary.done + summary.dead_lettered
            delayed = f" ({stats.delayed_items} delayed)" if stats.delayed_items else ""
            text = f"{stats.depth} left{delayed}; {summary}"
            progress_bar.draw(finished, finished + stats.depth, text)
        return min(due, self._refresh_at)
