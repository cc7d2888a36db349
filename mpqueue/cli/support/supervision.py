"""The options and the reporting that `exec` and `work` share."""

import argparse
import contextlib
import os

from mpqueue._pool.monitor import Monitor, OutputRelay
from mpqueue._pool.policy import ATTEMPTS
from mpqueue._pool.summary import Summary
from mpqueue.cli.support import arguments, output, socket_pipeline, stdout_pipe
from mpqueue.cli.support.file_relay import FileRelay
from mpqueue.cli.support.sd_notify import Notifier
from mpqueue.cli.support.stdout_relay import StdoutRelay
from mpqueue.cli.support.watchdog import STDOUT, break_pipe, watchdog

_DEV_FULL = os.makedev(1, 7)


def add_options(parser: argparse.ArgumentParser, *, on_timeout: str, grace: str | None) -> None:
    """Add the shared options.

    `on_timeout` is the phrase that starts the help for --timeout. `grace` is the default for
    --grace, or None for no limit.
    """
    arguments.add_count(
        parser,
        "--max-attempts",
        "dead-letter an item after N attempts, or after the queue's max_attempts if that is "
        f"lower (default: the queue's max_attempts, or {ATTEMPTS} if it is not set)",
        type=arguments.int_range(1, 65535),
    )
    parser.add_argument(
        "--backoff",
        metavar="TIME,...",
        type=arguments.delays,
        help="delays before successive retries, such as 1m,5m,15m, or none; the last delay repeats "
        "(default: the queue's backoff option)",
    )
    arguments.add_time(
        parser,
        "--timeout",
        f"{on_timeout} after this time (default: no limit)",
        type=arguments.positive_duration,
    )
    arguments.add_time(
        parser,
        "--grace",
        "after a termination signal, give running jobs this long to finish, then terminate them "
        "without counting an attempt" + ("" if grace else " (default: no limit)"),
        default=grace,
    )
    parser.add_argument(
        "--until-empty",
        action="store_true",
        help="exit when no item is ready, in flight or delayed",
    )
    arguments.add_wait(parser)


def break_unwritable_stdout() -> None:
    """Replace stdout with a broken pipe if it was closed or is not open for writing.

    A job that printed to such a stdout would fail, or lose its output. With a pipe on stdout, jobs
    pass their output to the supervisor instead. The supervisor's own write to the broken pipe then
    fails, and it stops without counting an attempt against the item.
    """
    if not output.stdout_is_writable():
        break_pipe(STDOUT)
        output.report(
            "stdout is not open for writing, so the first job that prints will stop this command; "
            "redirect stdout to /dev/null to discard the output"
        )


def _needs_relay(descriptor: int) -> bool:
    """Return whether jobs must pass their output to the supervisor, if stdout is a socket.

    `descriptor` is that socket. If the result is False, jobs write to it directly.
    """
    # Relay to a non-blocking socket, because most programs lose output if such a socket is full.
    if not os.get_blocking(descriptor):
        return True
    # Do not relay to the systemd journal, which must show output at once, even if the job then
    # fails. See JOURNAL_STREAM in systemd.exec(5).
    status = os.fstat(descriptor)
    if os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}":
        return False
    # Node.js and ksh build pipelines from Unix stream sockets, so treat those like pipes. A network
    # socket cannot show whether its data was read, and relaying would split a datagram.
    return socket_pipeline.is_unix_stream(descriptor)


class ServiceMonitor(Monitor):
    """Reports the state of `exec` or `work` to systemd.

    After a termination signal, it also starts the timer that keeps a full stdout or stderr pipe
    from delaying the exit.
    """

    def __init__(self) -> None:
        self._notifier = Notifier()

    def output_relay(self) -> OutputRelay:
        with contextlib.suppress(OSError, ValueError):  # stdout may have no descriptor.
            reader = stdout_pipe.Reader()
            if reader.is_pipe or (reader.exists and _needs_relay(reader.descriptor)):
                return StdoutRelay(reader, self.report)
            # Treat /dev/full as a file on a full disk. The supervisor then gets the write errors,
            # and they do not count as failures of the jobs.
            if output.stdout_is_file() or os.fstat(reader.descriptor).st_rdev == _DEV_FULL:
                return FileRelay(reader.descriptor, self.report)
        return OutputRelay()

    def output_stalled(self) -> bool:
        return watchdog.stdout_stalled

    def started(self) -> None:
        self._notifier.notify("READY=1")

    def signaled(self) -> None:
        watchdog.start()

    def stopping(self) -> None:
        self._notifier.notify("STOPPING=1")

    def update(self, summary: Summary) -> float:
        self._notifier.heartbeat(str(summary))
        return self._notifier.due
