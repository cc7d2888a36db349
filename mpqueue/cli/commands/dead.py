"""`mpqueue dead`: list, show, retry or drop dead letters."""

import argparse
import dataclasses
import json
import os
import re
import time
from itertools import islice
from typing import Any

import mpqueue
from mpqueue._core.dead_letters import DeadLetter, records_of, to_dead_letter
from mpqueue._util.display import human_time, item_name
from mpqueue._util.json_bytes import text_or_base64
from mpqueue._util.plural import count
from mpqueue._util.queue_files import has_queue
from mpqueue.cli.formats import framing
from mpqueue.cli.support import (
    arguments,
    exit_codes,
    key_file,
    output,
    progress_bar,
    queues,
    render,
)
from mpqueue.exceptions import CodecError, Full
from mpqueue.reader import inspect

EXAMPLES = """
mpqueue dead list jobs
mpqueue dead show jobs d3
mpqueue dead retry jobs --all
mpqueue dead drop jobs --older 30d
"""

_LABEL = re.compile(r"d[0-9]{1,20}")


def _seq_of(label: str) -> int:
    """Return the sequence number in a dead letter's label, for example 3 for "d3"."""
    if not _LABEL.fullmatch(label):
        raise argparse.ArgumentTypeError(
            f"{label!r} is not the label of a dead letter. Items and dead letters are numbered "
            "separately, so look up the label in the first column of `mpqueue dead list`"
        )
    return int(label[1:])


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    parser.add_argument(
        "action",
        metavar="ACTION",
        choices=("list", "show", "retry", "drop"),
        help="list (print one line each), show (print all fields), retry (move back into the "
        "queue) or drop (delete permanently; ignores MPQUEUE_PATH)",
    )
    arguments.add_path(parser)
    parser.set_defaults(path=None)  # Whether MPQUEUE_PATH applies depends on the action.
    parser.add_argument(
        "seqs",
        metavar="LABEL",
        nargs="*",
        type=_seq_of,
        help="select by the label in the first column of `dead list`, such as d3",
    )
    parser.add_argument(
        "--reason", metavar="TEXT", help="select dead letters with exactly this reason"
    )
    arguments.add_count(
        parser,
        "-n",
        "list, show or retry only the oldest N matches (default: no limit)",
        dest="count",
    )
    parser.add_argument("--all", action="store_true", help="retry or drop every dead letter")
    arguments.add_time(
        parser,
        "--older",
        "drop dead letters older than this, except parked items",
        type=arguments.retention,
    )
    keep = arguments.int_range(0, arguments.COUNT_MAX)
    arguments.add_count(
        parser, "--keep", "drop all but the newest N, except parked items", type=keep
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    key_file.add_key_file(parser)
    key_file.add_allow_plaintext(parser)


def run(args: argparse.Namespace) -> int:
    """Run the action, and return the exit code.

    The first of these codes that applies is returned:

    - 5: Corrupt dead letters were found.
    - 8: `list` or `show` could not decrypt a dead letter.
    - 1: Nothing matched, or a requested LABEL was not found and -n was not given.
    - 0: The action succeeded.
    """
    default_path = os.environ.get("MPQUEUE_PATH")
    if default_path and args.path not in (None, default_path) and _LABEL.fullmatch(args.path):
        if has_queue(args.path):
            raise exit_codes.UsageError(
                f"{args.path} could be a queue or a dead letter; write `./{args.path}` for the "
                f"queue, or `{default_path} {args.path}` for the dead letter"
            )
        args.path, args.seqs = None, [_seq_of(args.path), *args.seqs]
    if args.path is None and args.action == "drop":
        raise exit_codes.UsageError("dead drop: PATH is required, even if MPQUEUE_PATH is set")
    args.path = args.path or default_path
    if args.action != "drop" and (args.older is not None or args.keep is not None):
        raise exit_codes.UsageError(f"dead {args.action}: --older and --keep apply only to drop")
    if args.action == "drop" and args.count is not None:
        raise exit_codes.UsageError(
            "dead drop: -n is not allowed, because the oldest dead letters may have changed since "
            "you listed them; pass the labels that `dead list` prints"
        )
    return _print_selected(args) if args.action in ("list", "show") else _remove_selected(args)


class _Selection:
    """A predicate that tests whether a dead letter matches the LABEL and --reason arguments.

    The predicate also records which of the requested labels it has not seen yet, so that they can
    be reported as missing. With -n, no label is reported as missing, because the search stops after
    N matches and may not reach every requested dead letter.
    """

    def __init__(self, args: argparse.Namespace) -> None:
        self._seqs = set(args.seqs)
        self._reason = args.reason
        self._missing = set() if args.count is not None else set(args.seqs)

    def __call__(self, letter: DeadLetter) -> bool:
        self._missing.discard(letter.seq)
        return (not self._seqs or letter.seq in self._seqs) and (
            self._reason is None or letter.reason == self._reason
        )

    def or_all(self) -> _Selection | None:
        """Return this predicate, or None if it matches everything and filtering can be skipped."""
        return self if self._seqs or self._reason is not None else None

    def exit_code(self, code: int) -> int:
        """Report each requested label that was not found, and return the exit code.

        The result is `code`, except that 0 becomes 1 if a label was not found.
        """
        for seq in sorted(self._missing):
            output.report(f"there is no dead letter d{seq}; `mpqueue dead list` shows the labels")
        return code or (exit_codes.EMPTY if self._missing else exit_codes.OK)


def _print_selected(args: argparse.Namespace) -> int:
    """Print the selected dead letters, using read-only access to the files."""
    show = _print_line if args.action == "list" else _print_all
    selection = _Selection(args)
    code = exit_codes.EMPTY
    with inspect(args.path) as view:
        decryptor = key_file.reader(view, args.key_file)
        encoding = key_file.encoding_fields(view, decryptor)
        dead = view.path / "dead"
        if not has_queue(dead):
            return selection.exit_code(code)
    cipher = None if decryptor is None else decryptor.fields
    with inspect(dead) as view:
        encode = framing.encoder("jsonl", framing.locator(view.meta))
        pairs = ((to_dead_letter(each, each.extension, cipher), each) for each in records_of(view))
        for letter, stored in islice((pair for pair in pairs if selection(pair[0])), args.count):
            try:
                record = key_file.decrypted(stored, decryptor)
            except CodecError as error:
                output.report(str(error))
                code = exit_codes.UNDECODABLE
                continue
            shown = dataclasses.replace(letter, body=record.body)
            if args.json:
                # Start with the fields that `export` would write, because `import` needs them to
                # identify the item.
                exported = json.loads(encode(record, record.body))
                print(json.dumps(exported | _as_json(shown) | encoding))
            else:
                show(shown)
            code = exit_codes.OK if code == exit_codes.EMPTY else code
        # If -n ended the loop early, closing the generator makes it log any corruption.
        pairs.close()
    output.sync_stdout()  # The user may drop the dead letters next.
    return selection.exit_code(exit_codes.CORRUPT if view.unreadable else code)


def _print_line(letter: DeadLetter) -> None:
    age = human_time(max(0.0, time.time() - letter.dead_at))
    body = letter.body[:40].decode("utf-8", "backslashreplace")
    failure = f"  {letter.last_failure[:60]!r}" if letter.last_failure else ""
    print(
        f"d{letter.seq}  {age} ago  item {item_name(letter.id)}  "
        f"{count(letter.attempts, 'attempt')}  {letter.reason[:40]!r}{failure}  {body!r}"
    )


def _print_all(letter: DeadLetter) -> None:
    """Print every field of the dead letter, followed by a blank line."""
    rows = []
    for name, value in _as_json(letter).items():
        show = output.utc_time if name.endswith("_at") else str
        rows.append((name, "-" if value is None else output.printable(show(value))))
    render.print_table(rows)
    print()


def _open(args: argparse.Namespace) -> mpqueue.Queue[bytes]:
    """Open the main queue for `dead retry` or `dead drop`.

    An encrypted queue needs a key file only if --reason is given, because the stored failure
    reasons must then be decrypted to be compared with it.
    """
    if args.key_file is None and args.reason is None:
        return queues.open_raw(args.path)
    return key_file.open_queue(args.path, args.key_file)


def _remove_selected(args: argparse.Namespace) -> int:
    """Retry or drop the selected dead letters, print their number, and return the exit code."""
    by_age = args.older is not None or args.keep is not None
    by_choice = args.seqs or args.reason is not None or args.all or args.count
    if not (by_age or by_choice):
        raise exit_codes.UsageError(
            f"dead {args.action}: select dead letters with LABEL, --reason or --all"
        )
    if by_age and by_choice:
        raise exit_codes.UsageError(
            "dead drop: --older and --keep cannot be combined with LABEL, --reason or --all; "
            "use one kind of selection"
        )
    selection = _Selection(args)
    with progress_bar.shown(), _open(args) as queue:
        letters = queue.dead
        losses = _losses(letters)
        if args.action == "retry":
            number = _retry(letters, selection, args.count)
        elif by_age:
            number = letters.sweep(older=args.older, keep=args.keep)
        else:
            number = letters.purge() if selection.or_all() is None else letters.drop(selection)
        code = exit_codes.OK if number else exit_codes.EMPTY
        if letters._found_corrupt or _losses(letters) > losses:
            code = exit_codes.CORRUPT
    outcome = "redriven" if args.action == "retry" else "dropped"
    if args.json:
        output.print_json({outcome: number})
    else:
        output.report(f"{number} {outcome}")
    return selection.exit_code(code)


def _losses(letters: mpqueue.DeadLetters) -> int:
    return 0 if letters.queue is None else letters.queue._counter_stats().loss_events


def _retry(letters: mpqueue.DeadLetters, selection: _Selection, limit: int | None) -> int:
    try:
        return letters.redrive(selection.or_all(), limit=limit)
    except Full:
        output.report(f"the queue is full; dead letters remaining: {len(letters)}")
        raise


def _as_json(letter: DeadLetter) -> dict[str, Any]:
    """Convert a dead letter to a JSON object, using body_base64 if the body is not UTF-8."""
    fields = {name: value for name, value in vars(letter).items() if name != "body"}
    return fields | text_or_base64("body", letter.body)
