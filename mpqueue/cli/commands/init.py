"""`mpqueue init`: create a queue with the given options."""

import argparse

from mpqueue.cli.support import arguments, exit_codes, key_file, output

EXAMPLES = """
mpqueue init jobs
mpqueue init jobs --codec json --max-attempts 5 --backoff 1s,30s,5m
mpqueue init events --durability interval:50ms --max-bytes 512M
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    arguments.add_path(parser)
    key_file.add_key_file(parser)
    for name, option in arguments.OPTIONS.items():
        action = parser.add_argument(
            "--" + name.replace("_", "-"),
            type=option.parse,
            default=argparse.SUPPRESS,
            metavar=option.metavar,
            help=f"{option.help} (default: {option.default})",
        )
        if name == "durability":
            arguments.suggest(action, "sync", "group", "interval", "none")


def run(args: argparse.Namespace) -> int:
    """Create the queue. An existing queue keeps its stored options.

    OptionsMismatch is raised if an existing queue has a different codec, weaker durability or a
    smaller key_window than requested.
    """
    given = {name: getattr(args, name) for name in arguments.OPTIONS if name in args}
    # Put the command line's options last. Both `durability` and `interval` can set the interval,
    # and the later one takes precedence.
    defaults = arguments.environment_options()
    options = {name: value for name, value in defaults.items() if name not in given} | given
    with key_file.create(args.path, args.key_file, options) as queue:
        output.report(f"{queue.path}: queue {queue.uuid} is ready")
    return exit_codes.OK
