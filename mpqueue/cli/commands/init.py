"""`mpqueue init`: create a queue with the given options."""

from __future__ import annotations

import argparse

from mpqueue.cli.support import common, key_file


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds arguments."""
    common.add_path(parser)
    key_file.add_key_file(parser)
    for name, (convert, text) in common.OPTIONS.items():
        action = parser.add_argument(
            "--" + name.replace("_", "-"), type=convert, metavar="X", help=text
        )
        if name == "durability":
            common.suggest(action, "sync", "group", "interval", "none")


def run(args: argparse.Namespace) -> int:
    """Create the queue. An existing queue keeps its stored options."""
    given = common.environment_options()
    for name in common.OPTIONS:
        value = getattr(args, name)
        if value is not None:
            given[name] = value
    codec = None
    if args.key_file is not None:
        name = key_file.encrypted_name(given.get("codec", "bytes"))
        codec = key_file.codec(name, args.key_file)
    with common.make_queue(args.path, given, codec) as queue:
        common.say(f"{queue.path}: queue {queue.uuid} is ready")
    return common.OK
