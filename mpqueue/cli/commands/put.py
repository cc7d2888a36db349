"""`mpqueue put`: append items from stdin, as they arrive, or a file as one item."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from mpqueue._util.plural import count
from mpqueue.cli.formats import framing
from mpqueue.cli.support import arguments, exit_codes, output
from mpqueue.cli.support import key_file as keys

if TYPE_CHECKING:
    import mpqueue


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds arguments."""
    arguments.add_path(parser)
    framing.add_format(parser, "lines", ("lines", "null", "jsonl", "frame"))
    parser.set_defaults(
        format=None,  # so that a format beside --file is seen
        hint="items are read from stdin, as in: echo hello | mpqueue put PATH",
    )
    keys.add_key_file(parser)
    parser.add_argument("--file", metavar="F", help="put the content of this file as one item")
    parser.add_argument(
        "--header", metavar="K=V", action="append", default=[], help="a header for every item"
    )
    parser.add_argument(
        "--on-full",
        choices=("block", "fail", "drop"),
        default="block",
        help="when there is no room (default: block)",
    )
    parser.add_argument(
        "--timeout",
        metavar="S",
        type=arguments.duration,
        help="how long to wait for room (default: for ever, with fail and drop not at all)",
    )
    parser.add_argument(
        "--key-from",
        metavar="WHAT",
        help="put each key once: what stands in a line before WHAT (\\t is a tab), or with --jsonl "
        "the field WHAT, as in headers.order; needs a queue with key_window",
    )
    parser.add_argument("--key", metavar="K", help="with --file: its key")
    parser.add_argument(
        "--delay",
        metavar="S",
        type=arguments.duration,
        help="nobody gets the items before this time has passed",
    )
    parser.add_argument("--print-seq", action="store_true", help="print the seq of each item")


class _Putter:
    """Puts batches by the chosen policy and counts what happened."""

    def __init__(
        self, queue: mpqueue.Queue, args: argparse.Namespace, headers: dict[str, str]
    ) -> None:
        self._queue = queue
        self._headers = headers
        self._codec = queue.options.codec
        self._block = args.on_full == "block" or args.timeout is not None
        self._timeout = args.timeout
        self._drop = args.on_full == "drop"
        self._delay = args.delay
        self._print = args.print_seq
        self.accepted = 0
        self.dropped = 0

    def put_before(self) -> int:
        """How many items went into the queue; an interrupt may have come before they were counted,
        and what was there by its key did not go in."""
        own = self._queue._incarnation
        entries = (m.items_enqueued for m in self._queue.members() if m.incarnation == own)
        return next(entries, self.accepted)

    def put(self, entries: list[framing.Entry]) -> None:
        """Puts all of them; under "drop" those without room are counted instead."""
        plain: list[framing.Entry] = []
        for entry in entries:
            framing.check_codec(entry.codec, self._codec)
            if entry.headers is None and not self._headers and entry.delay() is None:
                plain.append(entry)
                continue
            self._put_plain(plain)
            plain = []
            headers = {**self._headers, **(entry.headers or {})}
            self._put_one(entry, headers or None, self._block)
        self._put_plain(plain)

    def _put_together(self, entries: list[framing.Entry]) -> list[Sequence[int]]:
        bodies = [entry.body for entry in entries]
        how = {
            "block": self._block and not self._drop,
            "timeout": self._timeout,
            "delay": self._delay,
        }
        if entries[0].key is None:
            return [*self._queue.put_many(bodies, atomic=False, **how)]
        keys = [entry.key for entry in entries]
        return [self._queue.put_many(bodies, atomic=False, keys=keys, **how)]

    def _put_plain(self, entries: list[framing.Entry]) -> None:
        from mpqueue.exceptions import Full

        rest, wait = entries, self._block
        # A batch that fails midway does not report the seqs of the items that it accepted.
        may_fail = self._drop or not self._block or self._timeout is not None
        if len(entries) > 1 and not (self._print and may_fail):
            try:
                ranges = self._put_together(entries)
            except BaseException as error:
                accepted = getattr(error, "accepted", 0)
                self.accepted += accepted
                if not isinstance(error, Full):
                    raise
                # There was no room for a whole batch; there may be for some of its items.
                rest, wait = entries[accepted:], wait and self._drop
            else:
                for seqs in ranges:
                    self._done(seqs)
                return
        for entry in rest:
            self._put_one(entry, None, wait)

    def _put_one(self, entry: framing.Entry, headers: dict[str, str] | None, wait: bool) -> None:
        problem = framing.headers_problem(headers) if headers else ""
        if problem:
            raise exit_codes.UsageError(problem)
        try:
            seq = self._queue.put(
                entry.body,
                wait,
                self._timeout,
                on_full="drop" if self._drop else "raise",
                headers=headers,
                key=entry.key,
                delay=entry.delay(self._delay),
            )
        except BaseException as error:
            self.accepted += getattr(error, "accepted", 0)
            raise
        if seq is None:
            self.dropped += 1
        else:
            self._done((seq,))

    def _done(self, seqs: Sequence[int]) -> None:
        """Counts first: they are in the queue, whether or not their numbers can be printed."""
        self.accepted += len(seqs)
        if self._print:
            for seq in seqs:
                print(seq)
            sys.stdout.flush()


def run(args: argparse.Namespace) -> int:
    """Puts until the input ends. The queue is made when it is not there, and that is said."""
    if args.file is not None and args.format is not None:
        raise exit_codes.UsageError(
            "--file puts a whole file as one item: leave the format of items out, or give the file "
            "as stdin"
        )
    headers = _headers(args.header)
    key_from, key = _keys(args)
    with keys.open_or_make(args.path, args.key_file) as queue:
        putter = _Putter(queue, args, headers)
        most, form = queue.options.max_item, args.format or "lines"
        try:
            if args.file is not None:
                with open(args.file, "rb") as file:
                    putter.put([framing.Entry(file.read(most + 1), None, key)])
            else:
                for entries in framing.read_batches(sys.stdin.fileno(), form, most, key_from):
                    putter.put(entries)
        except BaseException:
            output.report(f"{count(putter.put_before(), 'item', 'were')} put before this")
            raise
    if putter.dropped:
        output.report(f"{count(putter.dropped, 'item', 'were')} dropped: {args.path} was full")
    return exit_codes.OK


def _headers(texts: Sequence[str]) -> dict[str, str]:
    headers: dict[str, str] = {}
    for text in texts:
        key, value = _header(text)
        if key in headers:
            raise exit_codes.UsageError(f"--header {key!r} is given twice")
        headers[key] = value
    problem = framing.headers_problem(headers)
    if problem:
        raise exit_codes.UsageError(f"--header: {problem}")
    return headers


def _keys(args: argparse.Namespace) -> tuple[str | None, bytes | None]:
    if args.key is not None and args.file is None:
        raise exit_codes.UsageError("--key is for --file; items of the input have --key-from")
    if args.key_from is not None and (args.file is not None or args.format == "u32"):
        raise exit_codes.UsageError("--key-from is for lines, --null and --jsonl")
    if args.key_from == "":
        raise exit_codes.UsageError(
            "--key-from is empty: it ends the key, or is the name of a field"
        )
    key = None if args.key is None else os.fsencode(args.key)
    if key is not None and not 1 <= len(key) <= framing.KEY_MAX:
        raise exit_codes.UsageError(
            f"--key has {len(key)} bytes: 1 to {framing.KEY_MAX:,} are possible"
        )
    key_from = args.key_from
    if key_from is not None and args.format != "jsonl":
        key_from = key_from.replace("\\t", "\t")
    return key_from, key


def _header(text: str) -> tuple[str, str]:
    key, separator, value = text.partition("=")
    if not separator or not key:
        raise exit_codes.UsageError(f"--header {text!r} is not KEY=VALUE")
    problem = framing.headers_problem({key: value})
    if problem:
        raise exit_codes.UsageError(f"--header {key!r}: {problem}")
    return key, value
