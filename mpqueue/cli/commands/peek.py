"""`mpqueue peek`: list items by sequence number, which can differ from the order of delivery."""

import argparse
import json
import time
from itertools import islice

from mpqueue._util.display import human_time
from mpqueue._util.plural import count
from mpqueue.cli.formats import framing
from mpqueue.cli.support import arguments, exit_codes, key_file, output
from mpqueue.exceptions import CodecError
from mpqueue.reader import QueueRecord, inspect

EXAMPLES = """
mpqueue peek jobs
mpqueue peek jobs --from 1200 -n 1 --jsonl
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    arguments.add_path(parser)
    arguments.add_count(parser, "-n", "show at most N items", dest="count", default=10)
    arguments.add_start(parser)
    text = "print one JSON object per line, with the complete body"
    parser.add_argument("--jsonl", "--json", action="store_true", help=text)
    key_file.add_key_file(parser)
    key_file.add_allow_plaintext(parser)


def run(args: argparse.Namespace) -> int:
    """Print up to `args.count` unacked items, omitting corrupt ones.

    Return exit code 5 if an item is corrupt, or else 8 if one cannot be decrypted, or else 1 if
    there is no item to show.
    """
    shown = 0
    code = exit_codes.OK
    with inspect(args.path) as view:
        decryptor = key_file.reader(view, args.key_file)
        # `import` subtracts 1 from `attempts` in the lines of `get`, which counts its own delivery.
        # `peek` delivers nothing, so the field `peeked` tells `import` not to subtract.
        fields = key_file.encoding_fields(view, decryptor) | {"peeked": True}
        encode = framing.encoder("jsonl", framing.locator(view.meta))
        for stored in islice(view.items(args.start), args.count):
            shown += 1
            try:
                record = key_file.decrypted(stored, decryptor)
            except CodecError as error:
                output.report(str(error))
                code = exit_codes.UNDECODABLE
                continue
            if args.jsonl:
                # Pass the line through json.dumps(), which escapes non-ASCII characters that could
                # control the terminal.
                print(json.dumps(json.loads(encode(record, record.body)) | fields))
            else:
                print(_line(record))
        output.sync_stdout()  # The user may remove the items next.
        if view.unreadable:
            output.report(
                f"{args.path}: {count(view.unreadable, 'item', 'are')} corrupt and not shown; "
                "run `mpqueue verify --deep` for details"
            )
            return exit_codes.CORRUPT
    return code if shown else exit_codes.EMPTY


def _line(record: QueueRecord) -> str:
    body = record.body
    age = human_time(max(0.0, time.time() - record.enqueued_at))
    text = body[:60].decode("utf-8", "backslashreplace")
    more = "..." if len(body) > 60 else ""
    tries = f"  attempt {record.attempts}" if record.attempts else ""
    wait = 0.0 if record.due_at is None else record.due_at - time.time()
    due = f"  due in {human_time(wait)}" if wait > 0 else ""
    headers = f"  {record.headers}" if record.headers else ""
    return f"{record.seq}  {age} ago  {len(body)} B{tries}{due}{headers}  {text!r}{more}"
