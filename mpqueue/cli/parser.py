"""Build the argument parser and its help text.

Each subcommand is a module in `mpqueue.cli.commands` that defines `configure(parser)` to add its
arguments, `run(args)` to return its exit code, and `EXAMPLES` for --help and the man page. To keep
startup fast, only the module of the requested subcommand is imported.
"""

import argparse
import importlib
import itertools
import os
import re
import sys
import textwrap
from collections.abc import Sequence
from typing import Any, NoReturn

import mpqueue
from mpqueue.cli.support import exit_codes

GROUPS = {
    "produce and consume": {
        "put": "add items from stdin or a file, creating the queue if necessary",
        "get": "write items to stdout and remove them from the queue",
        "exec": "run a command for each item, with retries and timeouts",
        "work": "run a Python function for each item in a pool of worker processes",
        "peek": "list items in order of sequence number without removing them",
        "dead": "list, show, retry or drop dead letters",
    },
    "manage": {
        "init": "create a queue",
        "set": "change a queue's options",
        "seal": "reject further puts, so that the consumer can finish",
        "purge": "discard all items of a queue",
        "destroy": "delete a queue",
    },
    "monitor": {
        "stats": "show a queue's depth, counters and attached processes",
        "top": "watch rates, depth and latency in real time",
        "metrics": "print or serve Prometheus metrics",
    },
    "check and repair": {
        "doctor": "diagnose problems and suggest remedies",
        "verify": "check a queue for corruption without modifying it",
        "repair": "quarantine corrupt data and record the lost items",
    },
    "copy and migrate": {
        "backup": "create a consistent copy of a queue, even while it is in use",
        "export": "write all unacked items to stdout without removing them",
        "import": "add items from an export, persist-queue, litequeue or queuelib",
    },
    "connect to other systems": {
        "forward": "send items in order to a broker, database or file",
        "relay": "move rows from a SQLite or PostgreSQL outbox table into a queue",
        "logd": "write log records from many processes to one rotating file",
    },
    "evaluate": {
        "bench": "measure throughput and latency on this machine",
        "demo": "kill producers and the consumer, then check that nothing was lost",
    },
}
SUBCOMMANDS = {name: summary for group in GROUPS.values() for name, summary in group.items()}

_EXAMPLES = """
echo hello | mpqueue put jobs
mpqueue get jobs
mpqueue exec jobs -j 4 -- ./handle.sh
"""
_PATH_METAVARS = ("PATH", "FILE", "DIR", "DEST", "SOURCE")
# Only arguments with these metavars may look like a URL or a connection string. For any other
# argument, Parser.check() refuses a value that matches _URL, because it may contain a password.
_URL_METAVARS = ("URL", "CONNINFO", "CMD", "KEY", "TEXT", "FORMAT", "SPEC", "NAME=VALUE")
_URL = r"(?s)[^/]*(://|:.*@)|exec:\S*\s|(.*\s)?password\s*="
_UNITS = "Write times as 50ms, 10s, 5m, 1h or 7d, and sizes as 64K, 16M or 1G."


class _StoreOnce(argparse._StoreAction):
    """Stores an option's value, and refuses a second one, which would silently replace the first.

    As an exception, an option that takes a count, a size, a time or one of a fixed set of choices
    may be repeated, and its last value wins. This lets a user override an option that a wrapper
    script passes.

    A path argument must not be "" or "-". An empty string would select the default path or the
    current directory. "-" would name a file, although the user probably means stdin or stdout.
    """

    def __call__(self, parser: Any, namespace: Any, value: Any, option: str | None = None) -> None:
        values = value if isinstance(value, list) else [value]
        if self.metavar in _PATH_METAVARS and "" in values:
            raise argparse.ArgumentError(self, "path must not be empty; name a file or directory")
        if self.metavar in _PATH_METAVARS and "-" in values:
            raise argparse.ArgumentError(
                self,
                "'-' does not select stdin or stdout; name a file or directory, or write ./- "
                "for one that is named '-'",
            )
        setting = self.choices or self.metavar in ("N", "SIZE", "TIME", "TIME,...")
        if option and not setting and self in parser.given:
            raise argparse.ArgumentError(self, "given more than once; pass only one value")
        parser.given.add(self)
        super().__call__(parser, namespace, value, option)


class Parser(argparse.ArgumentParser):
    """An argument parser whose help includes examples and groups the subcommands.

    The parser also keeps a misplaced secret out of all messages. It refuses a URL, which may
    contain a password, as the value of an argument that does not take one. It never shows the value
    of an unknown or abbreviated option.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.subcommands: dict[str, Parser] = {}
        self.examples = ""
        self.runs_command = False
        self.given: set[argparse.Action] = set()
        # The values of unknown or abbreviated options. They may be secrets, so no message may show
        # them.
        self._hidden: set[str] = set()
        self.register("action", None, _StoreOnce)

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse `args`. For `exec`, store the words after "--" in the result's `command`."""
        self.given.clear()
        words = list(sys.argv[1:] if args is None else args)
        self._hidden.clear()
        for word, following in itertools.pairwise([*words, ""]):
            name, equals, value = word.partition("=")
            if re.match("--?[a-zA-Z]", name) and name not in self._option_string_actions:
                self._hidden.add(value if equals else following)
        if not self.runs_command:
            return super().parse_known_args(words, namespace)
        at = words.index("--") if "--" in words else len(words)
        parsed, rest = super().parse_known_args(words[:at], namespace)
        if parsed.command or not all(word.startswith("-") for word in rest):
            self.error("the command must be preceded by --")
        parsed.command = words[at + 1 :]
        return parsed, rest

    def check(self, args: argparse.Namespace, unknown: list[str]) -> None:
        """Refuse unknown arguments, and values that may be secrets, without showing any secret."""
        connects = any(action.metavar in ("URL", "CONNINFO") for action in self._actions)
        if unknown:
            # Show only the first unknown word, without its value: "--token=abc" is shown as
            # "--token ...". If that word is not an option and the subcommand connects to a server,
            # show only "...", because the word may be a password.
            option = re.match(r"--[\w-]+|-\w", unknown[0])
            first = option[0] if option else "" if connects else unknown[0]
            shown = first if unknown == [first] else f"{first} ...".lstrip()
            hint = f"; {args.hint}" if hasattr(args, "hint") else ""
            self.error(f"unrecognized arguments: {shown}{hint}")
        for action in self._actions:
            given = getattr(args, action.dest, None)
            for value in given if isinstance(given, list) else [given]:
                if isinstance(value, str) and action.metavar not in _URL_METAVARS:
                    self._refuse_secret(action, value, connects)

    def _refuse_secret(self, action: argparse.Action, value: str, connects: bool) -> None:
        name = "/".join(action.option_strings) or action.metavar
        is_path = action.metavar in _PATH_METAVARS
        # Accept an existing path. Also accept a codec name such as "avro:order@2", although it
        # resembles "user:password@host", because the user cannot write it in any other way.
        if (is_path and os.path.lexists(value)) or (name == "--codec" and "://" not in value):
            return
        if re.match(_URL, value) or (is_path and connects and re.match("[^/]*[:=@]", value)):
            remedy = "pass a local path, and start it with ./ if it resembles a URL"
            raise exit_codes.UsageError(
                f"{name} looks like a URL or a connection string, so it is not shown; "
                + (remedy if is_path else f"see `{self.prog} --help` for the expected value")
            )
        # In `--key SECRET`, argparse takes --key as an abbreviation of --key-file. Do not let a
        # later "file not found" error print the secret.
        if name == "--key-file" and value in self._hidden:
            raise exit_codes.UsageError(f"{name}: there is no such file; pass a key file's path")

    def error(self, message: str) -> NoReturn:
        """Exit with a usage error, replacing possible secrets in `message` with "...".

        This hides the values of unknown options, and all text after a URL's scheme or "password=".
        """
        for value in self._hidden - {"", *self.subcommands}:
            message = message.replace(repr(value), "'...'").replace(f"={value} ", "=... ")
        super().error(re.sub(r"(?s)(://?|:(?=\S*@)|\bexec:|password=).+", r"\1...", message))

    def format_help(self) -> str:
        """Return the text for --help."""
        examples = _section("examples", self.examples.splitlines())
        if not self.subcommands:
            has_units = any(action.metavar in ("TIME", "SIZE") for action in self._actions)
            units = [f"{_UNITS}\n"] if has_units else []
            return "\n".join([super().format_help(), *units, examples])
        options = self._get_formatter()
        options.start_section("options")
        options.add_arguments(action for action in self._actions if action.option_strings)
        options.end_section()
        groups = [
            _section(title, [f"{name:<10}{summary}" for name, summary in group.items()])
            for title, group in GROUPS.items()
        ]
        codes = _section(
            "exit codes", [f"{code:<10}{text}" for code, text in exit_codes.DESCRIPTIONS]
        )
        header = f"{self.format_usage()}\n{self.description}\n"
        footer = "Run `mpqueue SUBCOMMAND --help` for a subcommand's options and examples.\n"
        return "\n".join([header, *groups, options.format_help(), codes, examples, footer])

    def _print_message(self, message: str, file: Any = None) -> None:
        # argparse ignores write errors, which would turn a failed --help into exit code 0.
        print(message, end="", file=file or sys.stderr, flush=True)


def _section(title: str, lines: list[str]) -> str:
    return f"{title}:\n" + textwrap.indent("\n".join(lines), "  ") + "\n"


def build_parser(configured: Sequence[str] | None = None) -> Parser:
    """Build a parser for the `configured` subcommands (default: all).

    With an empty sequence, the parser knows the names of all subcommands but not their arguments.
    """
    parser = Parser(
        prog="mpqueue",
        description="A durable queue for many producer processes and one consumer.",
    )
    parser.examples = _EXAMPLES.strip()
    parser.add_argument("--version", action=_Print, nargs=0, help="print the version and exit")
    parser.add_argument(
        "--completion",
        action=_Print,
        choices=("bash", "zsh", "fish"),
        metavar="SHELL",
        help="print a completion script for bash, zsh or fish and exit",
    )
    parser.add_argument("--manual", action=_Print, nargs=0, help="print the man page and exit")
    subparsers = parser.add_subparsers(
        title="subcommands", dest="subcommand", metavar="SUBCOMMAND", required=True
    )
    for name in configured or SUBCOMMANDS:
        summary = SUBCOMMANDS[name]
        sentence = f"{summary[:1].upper()}{summary[1:]}."
        child = subparsers.add_parser(name, help=summary, description=sentence)
        child.runs_command = name == "exec"
        parser.subcommands[name] = child
        if configured is None or name in configured:
            module = "import_" if name == "import" else name
            subcommand = importlib.import_module(f"mpqueue.cli.commands.{module}")
            subcommand.configure(child)
            child.examples = textwrap.dedent(subcommand.EXAMPLES).strip()
            child.set_defaults(run=subcommand.run)
    return parser


class _Print(argparse.Action):
    """Prints the version, a completion script or the man page, and exits."""

    def __call__(self, parser: argparse.ArgumentParser, _: object, value: Any, *__: object) -> None:
        if self.dest == "completion":
            print(_completion_script(value))
        elif self.dest == "manual":
            print(_man_page(), end="")
        else:
            print(f"mpqueue {mpqueue.__version__}")
        sys.stdout.flush()
        parser.exit()


def _completion_script(shell: str) -> str:
    import shtab

    # Shell completion for `exec`: complete the word after "--" as a command name, and later words
    # as file names.
    command_or_file: dict[str, Any] = {
        "bash": "_mpqueue_command_or_file",
        "zsh": r"{if [[ \$words[CURRENT-1] = -- ]]; then _command_names -e; else _files; fi}",
        "fish": "(_mpqueue_command_or_file)",
        "preamble": {
            "bash": "_mpqueue_command_or_file() { if [[ ${COMP_WORDS[COMP_CWORD-1]} = -- ]]; "
            'then compgen -c -- "$1"; else compgen -f -- "$1"; fi; }',
            "fish": "function _mpqueue_command_or_file; if test (commandline -opc)[-1] = --; "
            "__fish_complete_command; else; __fish_complete_path (commandline -ct); end; end",
        },
    }
    parser = build_parser()
    for child in parser.subcommands.values():
        for action in child._actions:
            action.choices = getattr(action, "suggested", action.choices)
            if action.metavar in _PATH_METAVARS:
                vars(action)["complete"] = shtab.FILE
            elif action.metavar == "CMD":
                vars(action)["complete"] = command_or_file
    # Patch shtab's zsh script, which would otherwise complete only the first value of a repeatable
    # positional argument.
    return re.sub(r'"\(\*\)::?', '"*:', shtab.complete(parser, shell))


def _man_page() -> str:
    from argparse_manpage.manpage import Manpage

    environment = (
        ("MPQUEUE_PATH", "The default for PATH, except in purge, destroy and dead drop."),
        ("MPQUEUE_KEY_FILE", "The default for --key-file."),
        ("MPQUEUE_DURABILITY, MPQUEUE_CAPACITY, ...", "Any option of init, applied to new queues."),
        ("NO_COLOR", "Disables colored output."),
    )
    parser = build_parser()
    for child in parser.subcommands.values():
        # The man page already shows the subcommand's summary, which has the same text.
        child.description = None
        # Put the usage on one line, so that man(1) wraps it.
        child.usage = " ".join(child.format_usage().split()[1:])
    page = Manpage(parser, format="single-commands-section")
    page.source, page.manual = f"mpqueue {mpqueue.__version__}", "User Commands"
    page.description = "durable multi-process queue"
    parser.description = f"{parser.description} {_UNITS}"
    examples = "\n\n".join(child.examples for child in parser.subcommands.values())
    page.add_section("examples", "=", f".nf\n{_escape_roff(examples)}\n.fi")
    for title, rows in (("exit status", exit_codes.DESCRIPTIONS), ("environment", environment)):
        entries = (f".TP\n.B {name}\n{_escape_roff(text)}" for name, text in rows)
        page.add_section(title, "=", "\n".join(entries))
    return str(page).replace("\\\\", "\\e")


def _escape_roff(text: str) -> str:
    escapes = {"\\": r"\e", "-": r"\-", "'": r"\(aq", "`": r"\(ga"}
    return textwrap.indent(text.translate(str.maketrans(escapes)), r"\&")
