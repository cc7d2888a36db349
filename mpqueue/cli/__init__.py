"""The `mpqueue` command: run a subcommand and convert its outcome to an exit code."""

import signal
import sys
from collections.abc import Callable, Sequence

from mpqueue.cli.parser import SUBCOMMANDS, build_parser
from mpqueue.cli.support import exit_codes, output, pipe_format, stdout_pipe
from mpqueue.cli.support.signals import Interrupts
from mpqueue.cli.support.watchdog import discard, watchdog
from mpqueue.exceptions import Full, TooLarge

__all__ = ["SUBCOMMANDS", "build_parser", "main"]


def main(argv: Sequence[str] | None = None, *, exiting: bool = False) -> int:
    """Run a command line and return its exit code.

    Args:
        argv: The arguments after the program name. The default is `sys.argv[1:]`.
        exiting: Whether the process exits after the call. Termination signals may then be left
            ignored, so that they cannot replace the exit code.

    Raises:
        SystemExit: The arguments cannot be parsed, or an option such as --help was handled.
    """
    return run_command(lambda: _dispatch(list(sys.argv[1:] if argv is None else argv)), exiting)


def run_command(command: Callable[[], int], exiting: bool = False) -> int:
    """Call `command`, and convert its errors and termination signals to an exit code.

    An exception that `exit_codes.for_error` does not recognize propagates.
    """
    signals = Interrupts(exiting=exiting)
    try:
        with signals:
            code = _report_errors(command)
        stalled = signals.number and watchdog.stdout_stalled and not signals.status_is_final
        return 128 + signals.number if stalled else code
    except (KeyboardInterrupt, exit_codes.Terminated) as interrupt:
        discard(sys.stdout.fileno())  # The flush at exit must not fail or block.
        return 128 + (
            signal.SIGINT if isinstance(interrupt, KeyboardInterrupt) else interrupt.number
        )
    finally:
        watchdog.stop()


def _dispatch(words: list[str]) -> int:
    parser = build_parser([word for word in words[:1] if word in SUBCOMMANDS])
    args, rest = parser.parse_known_args(words)
    # Report unknown arguments here, because parse_args() would print the top-level usage instead of
    # the subcommand's.
    parser.subcommands[args.subcommand].check(args, rest)
    secret = "prints_decrypted" in args and args.key_file and not args.allow_plaintext
    if not (secret and (reader := stdout_pipe.Reader()).exists):
        return int(args.run(args))
    pipe_format.announce_decrypted(reader.descriptor)
    # announce_decrypted() took a lock on the pipe. While the lock is held, a `put` or `import` that
    # reads the pipe refuses to store the output unencrypted. Exiting would release the lock, so
    # wait until the output has been read, unless a signal stopped the command (code 128 or more).
    if (code := int(args.run(args))) < 128 and reader.is_pipe:
        sys.stdout.flush()
        reader.wait(
            "this command must keep running to tell the reader that the output is decrypted"
        )
    return code


def _report_errors(command: Callable[[], int]) -> int:
    try:
        output.prepare_stdout()
        code = command()
        sys.stdout.flush()
    except BrokenPipeError:
        return 128 + signal.SIGPIPE
    except Exception as error:
        code = exit_codes.for_error(error)
        if code < 0:
            raise
        output.report(output.describe_error(error))
        if isinstance(error, (exit_codes.InvalidInput, TooLarge)):
            pipe_format.announce_rejection(0)
        elif isinstance(error, Full) and pipe_format.carries_jobs(0):
            output.report(
                "the next run repeats each job whose output was not stored completely. The "
                "pipeline can continue only if the queue has room for all of that output. "
                "Raise the queue's limit or, if the jobs run in batches, use a smaller --batch"
            )
    finally:
        try:
            sys.stdout.flush()
        except OSError, ValueError:
            discard(sys.stdout.fileno())  # The flush at exit must not fail or block.
    return code
