"""The command line: `mpqueue SUBCOMMAND`, also `python -m mpqueue SUBCOMMAND`.

One module a subcommand, imported only when that subcommand is used. Data goes to stdout, talk to stderr.
"""

from __future__ import annotations

import argparse
import importlib
import os
import signal
import sys
import time
from collections.abc import Sequence
from types import FrameType
from typing import TYPE_CHECKING, Any, Protocol, cast

from mpqueue.cli.support import arguments, exit_codes, output
from mpqueue.cli.support.signals import Interrupts
from mpqueue.cli.support.watchdog import watchdog

if TYPE_CHECKING:
    from _typeshed import SupportsWrite

SUBCOMMANDS = {
    "init": "create a queue",
    "put": "append items from stdin or a file; makes the queue when it is not there",
    "get": "take one item, or more: write, flush, then ack",
    "exec": "run a command for each item, with retries, time-outs and dead letters",
    "peek": "look at what is next, without the consumer role",
    "stats": "depth, counters, losses and who is attached",
    "top": "rates, depth, age, flush times, members and segments, as they change",
    "metrics": "numbers for Prometheus: as text, into a file, over HTTP",
    "set": "change options of a queue",
    "seal": "end the input for every process",
    "destroy": "remove a queue from disk",
    "verify": "check headers, with --deep every byte, and count again; changes nothing",
    "repair": "settle damage once and for all, saving the damaged bytes",
    "export": "write all items that are not acked, also from a damaged queue",
    "import": "put what export wrote, or what is in a persist-queue, litequeue or queuelib",
    "backup": "copy a queue, also one in use, as it is at one moment",
    "dead": "dead letters: list, show, retry, drop",
    "doctor": "what is wrong, or could be, each with advice",
    "forward": "items into an engine that other machines reach, each once, in order",
    "relay": "rows of an outbox table of SQLite or PostgreSQL into the queue",
    "logd": "log records of many processes into one rotated file, each line once",
    "bench": "measure this machine",
    "demo": "many producers, one consumer, kills on the way: count what was lost",
}


class Subcommand(Protocol):
    """What a subcommand's module offers."""

    def configure(self, parser: argparse.ArgumentParser) -> None:
        """Adds arguments."""

    def run(self, args: argparse.Namespace) -> int:
        """Does the work; returns the exit code."""


class _Parser(argparse.ArgumentParser):
    """One whose help fails, as all output does, when it cannot be written."""

    runs_command = False
    """What is behind the first "--" is a command, whatever its words look like: `args.command`."""

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """As it is documented, but for `runs_command`."""
        if not self.runs_command:
            return super().parse_known_args(args, namespace)
        words = list(args)
        at = words.index("--") if "--" in words else len(words)
        found, rest = super().parse_known_args(words[:at], namespace)
        if found.command or not all(word.startswith("-") for word in rest):
            self.error("-- is to stand before the command")
        found.command = words[at + 1 :]
        return found, rest

    def _print_message(self, message: str, file: SupportsWrite[str] | None = None) -> None:
        if message:
            (file or sys.stderr).write(message)


def build_parser(configured: Sequence[str] | None = None) -> argparse.ArgumentParser:
    """The argument tree; only the subcommands in `configured` (None: all) get their arguments."""
    parser = _Parser(
        prog="mpqueue",
        description="A durable queue shared by processes: many producers, one consumer.",
        epilog="Exit codes: 0 ok, 1 empty, 2 usage, 3 sealed, 4 consumer attached, 5 damage, "
        "6 full, 7 refused to open, 8 an item cannot be decoded, 9 dead letters, 74 I/O error, "
        "124 timeout, 130, 141 and 143 signals.",
    )
    parser.add_argument("--version", action=_Version)
    parser.add_argument("--completion", action=_Completion)
    parser.add_argument("--manual", action=_Manual)
    subcommands = parser.add_subparsers(dest="subcommand", metavar="SUBCOMMAND", required=True)
    for name, summary in SUBCOMMANDS.items():
        sentence = f"{summary[:1].upper()}{summary[1:]}."
        child = subcommands.add_parser(name, help=summary, description=sentence)
        child.runs_command = name == "exec"
        if configured is None or name in configured:
            subcommand = _subcommand(name)
            subcommand.configure(child)
            child.set_defaults(run=subcommand.run, too_many=child.error)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Runs one command and returns its exit code; argparse's own exits raise SystemExit."""
    signals = Interrupts()
    try:
        with signals:
            code = _run(list(sys.argv[1:] if argv is None else argv))
        return 128 + signals.number if signals.number and watchdog.stdout_stalled else code
    except (KeyboardInterrupt, exit_codes.Terminated) as interrupt:
        _drop_output()
        return 128 + (
            signal.SIGTERM if isinstance(interrupt, exit_codes.Terminated) else signal.SIGINT
        )
    finally:
        watchdog.stop()


def _run(words: list[str]) -> int:
    try:
        parser = build_parser([word for word in words[:1] if word in SUBCOMMANDS])
        args, rest = parser.parse_known_args(words)
        if rest:  # with the usage of the subcommand, which parse_args() would not show
            hint = f"; {args.hint}" if hasattr(args, "hint") else ""
            args.too_many(f"unrecognized arguments: {' '.join(rest)}{hint}")
        code = int(args.run(args))
        sys.stdout.flush()
    except SystemExit as end:  # argparse's own, which may have printed
        code = end.code if isinstance(end.code, int) else 2
        if code == 0:
            code = _flushed()
        raise SystemExit(code) from None
    except BrokenPipeError:
        # The reader of stdout went away. What was flushed before may or may not have been read.
        return 128 + signal.SIGPIPE
    except Exception as error:
        code = exit_codes.for_error(error)
        if code < 0:
            raise
        output.report(output.describe_error(error))
    finally:
        try:
            sys.stdout.flush()
        except (OSError, ValueError):
            _drop_output()
    return code


def _flushed() -> int:
    """The exit code of what has nothing more to do than to write its output."""
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        return 128 + signal.SIGPIPE
    except OSError as error:
        output.report(output.describe_error(error))
        return exit_codes.for_error(error)
    return 0


def _drop_output() -> None:
    """What stdout still holds goes nowhere: Python would fail to write it at exit, with noise."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, sys.stdout.fileno())
    os.close(null)


def _subcommand(name: str) -> Subcommand:
    module = "import_" if name == "import" else name
    return cast(Subcommand, importlib.import_module(f"mpqueue.cli.commands.{module}"))


class _Version(argparse.Action):
    """Prints the version; read from the package only when asked for."""

    def __init__(self, option_strings: Sequence[str], dest: str) -> None:
        super().__init__(option_strings, dest, nargs=0, help="print the version and exit")

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        import mpqueue

        print(f"mpqueue {mpqueue.__version__}")
        parser.exit()


class _Completion(argparse.Action):
    """Prints what a shell wants to know of the whole tree."""

    def __init__(self, option_strings: Sequence[str], dest: str) -> None:
        super().__init__(
            option_strings,
            dest,
            metavar="SHELL",
            help="print a completion script for bash, zsh or fish, and exit",
        )

    def __call__(self, parser: argparse.ArgumentParser, _: object, shell: Any, *__: object) -> None:
        from mpqueue.cli import completion, tree

        if shell not in completion.SHELLS:
            parser.error(f"--completion: {shell!r} is none of {', '.join(completion.SHELLS)}")
        subcommands = list(tree.subcommands(build_parser()))
        print("\n".join(completion.SHELLS[shell](subcommands)))
        parser.exit()


class _Manual(argparse.Action):
    """Prints the manual page, in the macros that man reads."""

    def __init__(self, option_strings: Sequence[str], dest: str) -> None:
        super().__init__(
            option_strings, dest, nargs=0, help="print the manual page, for man, and exit"
        )

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        import mpqueue
        from mpqueue.cli import manual, tree

        subcommands = list(tree.subcommands(build_parser()))
        print(
            "\n".join(manual.page(parser.description or "", subcommands, str(mpqueue.__version__)))
        )
        parser.exit()
