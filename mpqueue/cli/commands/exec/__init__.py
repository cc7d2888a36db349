"""`mpqueue exec`: run a command for each item, with retries, timeouts and dead letters."""

import argparse
import contextlib
import os
import re
import shutil

from mpqueue._util import blocked_puts
from mpqueue._util.process_reaper import ProcessReaper
from mpqueue.cli.commands.exec.placeholders import SHELLS
from mpqueue.cli.commands.exec.runner import BATCH_MAX, RelayMonitor, Runner
from mpqueue.cli.formats import framing
from mpqueue.cli.support import arguments, exit_codes, key_file, supervision

EXAMPLES = """
# Run four commands at a time, and retry failures after a delay.
mpqueue exec jobs -j 4 --timeout 5m --backoff 10s,1m -- ./handle.sh

# Environment variables describe the item.
mpqueue exec jobs -- sh -ec 'echo "$MPQUEUE_ID, attempt $MPQUEUE_ATTEMPT"'

# Pass binary bodies unchanged.
mpqueue exec images --raw -- ./thumbnail.sh

# Pass up to 100 lines to each command, and exit when the queue is empty.
mpqueue exec events --batch 100 --until-empty -- ./load.sh
"""

# Shell options after which the next word is the script, such as "-euc" or "-eo pipefail -c".
_BEFORE_SCRIPT = re.compile(r"([-+]\w*[oO] \w+ |[-+]\S+ )*-[a-z]*c[a-z]*")


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    parser.usage = "%(prog)s [options] PATH -- CMD [ARG ...]"
    arguments.add_path(parser)
    parser.add_argument(
        "command",
        metavar="CMD",
        nargs="*",
        help="command to run with the item on stdin. Exit status 0 acks the item, 75 retries it "
        "without counting an attempt, and 65 or 100 dead-letters it. Any "
        "other status is a failed attempt",
    )
    arguments.add_count(
        parser,
        "-j",
        "run at most N commands at once",
        dest="jobs",
        type=arguments.int_range(1, 1024),
        default=1,
    )
    arguments.add_count(
        parser,
        "--batch",
        "pass up to N ready items to each command, which must read all of them; a failed batch is "
        "split in half and retried (default: one item)",
        type=arguments.int_range(1, BATCH_MAX),
    )
    framing.add_format(parser, None)
    parser.add_argument(
        "--raw",
        action="store_true",
        help="pass the exact bytes of the body (default: add a missing final newline to text)",
    )
    parser.add_argument(
        "--output",
        choices=tuple(framing.SEPARATORS),
        help="format that the command prints for `mpqueue put` (default: the format of its input)",
    )
    supervision.add_options(
        parser, on_timeout="send SIGTERM to a command and its subprocesses", grace=None
    )
    key_file.add_key_file(parser)
    key_file.add_allow_plaintext(parser)
    arguments.add_time(
        parser,
        "--kill-after",
        "send SIGKILL if a command is still running this long after SIGTERM",
        default="5s",
    )


def run(args: argparse.Namespace) -> int:
    """Run commands until stopped, and return `Summary.exit_code`.

    The code is 9 if an item was dead-lettered. The codes for a signal, corruption or an undecodable
    item take precedence over 9.
    """
    if not args.command:
        raise exit_codes.UsageError("exec: no command given; use `mpqueue exec PATH -- CMD`")
    program, options, last = args.command[0], " ".join(args.command[1:-1]), args.command[-1]
    if not last and os.path.basename(program) in SHELLS and _BEFORE_SCRIPT.fullmatch(options):
        raise exit_codes.UsageError(
            f"exec: the script for {program} is empty, so every item would be acked without "
            "being processed; check for an unset shell variable"
        )
    if args.raw and (args.batch or args.format):
        raise exit_codes.UsageError(
            "exec: --raw cannot be combined with --batch, --lines, --null, --jsonl or --frame; to "
            "pass a batch of binary items, replace --raw with --frame u32"
        )
    if shutil.which(program) is None:
        raise exit_codes.UsageError(f"exec: {program}: command not found or not executable")
    supervision.break_unwritable_stdout()
    monitor = RelayMonitor()
    with (
        key_file.protect_jobs(args),
        contextlib.closing(monitor.relay),
        key_file.open_queue(args.path, args.key_file) as queue,
        ProcessReaper() as reaper,
        contextlib.closing(blocked_puts.Listener(queue.uuid)) as blocked,
    ):
        runner = Runner(args, queue, monitor, reaper, blocked)
        runner.run()
    if runner.error is not None:
        raise runner.error
    return runner.summary.exit_code
