"""`mpqueue export`: every item that is not acked, read from the files; the queue stays as it is."""

from __future__ import annotations

import argparse
import shlex
import sys

from mpqueue._words import count
from mpqueue.cli import common, exported, keys, records


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds arguments."""
    common.add_path(parser)
    parser.add_argument(
        "--from", dest="start", metavar="SEQ", type=common.seq, help="first seq to write"
    )
    parser.add_argument("--settled", action="store_true", help="also acked items still on disk")
    records.add_format(parser, "jsonl", ("jsonl", "frame"), ("u32", "full"))
    keys.add_key_file(parser)


def run(args: argparse.Namespace) -> int:
    """Exit code 5 when items that are owed could not be read, 8 when some could not be decrypted;
    all others were written."""
    from mpqueue.exceptions import CodecError
    from mpqueue.reader import inspect

    out = sys.stdout.buffer
    code = common.OK
    with inspect(args.path) as view:
        codec = keys.reader(view, args.key_file)
        name = view.meta.options["codec"].removesuffix("+aes")
        if name != "bytes":  # not for an input to choose: a codec may run code
            common.say(
                f"{args.path}: its codec is not exported; before an import, make the queue with "
                f"`mpqueue init OTHER --codec {shlex.quote(name)} "
                f"--key-window {exported.KEY_WINDOW}`"
            )
        for record in view.items(args.start, unacked_only=not args.settled):
            try:
                body = keys.decrypted(record, codec)
            except CodecError as error:
                common.say(f"{error}; it was left out")
                code = common.UNDECODABLE
                continue
            exported.write(out, record, body, args.format)
        out.flush()
        if view.unreadable:
            common.say(
                f"{args.path}: {count(view.unreadable, 'item', 'are')} damaged and left out; "
                "`mpqueue verify` says which"
            )
            return common.DAMAGE
    return code
