"""`mpqueue put`: put items from stdin as they arrive, or put a whole file as one item."""

import argparse
import contextlib
import errno
import functools
import itertools
import os
import re
import stat
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import mpqueue
from mpqueue import _native
from mpqueue._core import stdlib_compat
from mpqueue._model import once
from mpqueue._model.extension import KEY_MAX
from mpqueue._util import blocked_puts
from mpqueue._util.paths import file_type
from mpqueue._util.plural import count
from mpqueue._util.queue_files import has_queue
from mpqueue.cli.formats import framing
from mpqueue.cli.formats.content import format_of
from mpqueue.cli.support import (
    arguments,
    exit_codes,
    job_input,
    key_file,
    output,
    pipe_format,
    progress_bar,
    queues,
    stdin_pipe,
)
from mpqueue.cli.support.watchdog import discard
from mpqueue.codecs.encrypted import Ciphertext
from mpqueue.exceptions import Full, LockTimeout, NoSpace, NotAQueue

EXAMPLES = """
echo hello | mpqueue put jobs
find . -name '*.png' -print0 | mpqueue put jobs --null

# Put a file as one item, to be delivered in ten minutes.
mpqueue put jobs --file report.pdf --header kind=report --delay 10m
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    arguments.add_path(parser)
    framing.add_format(parser, "lines")
    parser.set_defaults(
        format=None,  # Lets run() detect an explicit format, which conflicts with --file.
        hint="items are read from stdin, as in: echo hello | mpqueue put PATH",
    )
    key_file.add_key_file(parser)
    parser.add_argument("--file", metavar="FILE", help="put the content of this file as one item")
    parser.add_argument(
        "--header",
        metavar="NAME=VALUE",
        action="append",
        default=[],
        help="add a header to every item; can be repeated",
    )
    parser.add_argument(
        "--on-full",
        choices=("block", "fail", "drop"),
        default="block",
        help="whether to wait, fail or drop the new items when the queue is full (default: block)",
    )
    arguments.add_time(
        parser,
        "--timeout",
        "how long to wait for free space (default: no limit with --on-full block, else 0s)",
    )
    parser.add_argument(
        "--key-from",
        metavar="SPEC",
        help="use the text before the delimiter SPEC (\\t is a tab) as the deduplication key. With "
        "--jsonl, SPEC names a field, such as headers.order. The queue must have a key_window",
    )
    parser.add_argument("--key", metavar="KEY", help="deduplication key for the --file item")
    arguments.add_time(
        parser, "--delay", "delay the delivery of each item by this time (default: 0s)"
    )
    parser.add_argument(
        "--print-seq", action="store_true", help="print the sequence number of each item"
    )


class _BatchWriter:
    """Puts batches according to --on-full and counts the accepted and dropped items."""

    def __init__(
        self, queue: mpqueue.Queue, args: argparse.Namespace, headers: dict[str, str]
    ) -> None:
        self._queue = queue
        self._headers = headers
        self._codec = queue.options.codec
        self._block: bool = args.on_full == "block" or args.timeout is not None
        self._timeout = args.timeout
        # Whether one put_many() call may wait for space for a whole batch. With --timeout it may
        # not, because the timeout must apply to each item. With --print-seq it may not either,
        # because the sequence numbers of the accepted items must be printed before the wait.
        self._block_batch = self._block and args.timeout is None and not args.print_seq
        self._drop = args.on_full == "drop"
        self._delay = args.delay
        self._print = args.print_seq
        self.accepted = 0
        self.dropped = 0
        self.print_error: OSError | None = None

    def put(self, entries: list[framing.Entry]) -> None:
        """Put the entries in order, in batches if they have no headers or delay of their own.

        With --header, every entry is put on its own.
        """
        for (codec, plain), group in itertools.groupby(entries, self._kind):
            framing.check_codec(codec, self._codec)
            if plain:
                self._put_plain(list(group))
                continue
            for entry in group:
                headers = {**self._headers, **(entry.headers or {})}
                self._put_one(entry, headers or None)

    def _kind(self, entry: framing.Entry) -> tuple[str | None, bool]:
        """Return the entry's codec, and whether the entry can be part of a batch."""
        return entry.codec, entry.headers is None and not self._headers and entry.delay() is None

    def _put_batch(self, entries: list[framing.Entry]) -> list[Sequence[int]]:
        bodies = [entry.body for entry in entries]
        keys = None if entries[0].key is None else [entry.key for entry in entries]
        put = functools.partial(self._queue.put_many, bodies, keys=keys, delay=self._delay)
        if self._block_batch:
            seqs: Any = put(atomic=False, block=True)
            return [seqs] if keys else seqs
        # If this batch does not fit, the caller retries its items, and `Stats.full` counts each
        # item that then finds the queue full. repeat_put() runs the put without adding to
        # `Stats.full`, so that the failed batch is not counted as well.
        return [_native.repeat_put(lambda _: put(block=False), False, 0)]

    def _put_plain(self, entries: list[framing.Entry]) -> None:
        dropped = self.dropped
        # Once --on-full drop has dropped an item, put the remaining items one at a time, because a
        # batch is unlikely to fit in the full queue.
        while len(entries) > 1 and self.dropped == dropped:
            try:
                ranges = self._put_batch(entries)
            except BaseException as error:
                accepted = getattr(error, "accepted", 0)
                self.accepted += accepted
                refused = not self._block_batch and isinstance(error, Full | NoSpace | LockTimeout)
                if not (refused or isinstance(error, ValueError)) or accepted == len(entries):
                    raise
                # The batch is too large, or one of its items is invalid or must wait for space.
                # Split the batch in half, so that the items before that item are still put. A
                # LockTimeout affects the first item, so in that case split off only that item.
                middle = 1 if isinstance(error, LockTimeout) else (accepted + len(entries)) // 2
            else:
                for seqs in ranges:
                    self._record_accepted(seqs)
                return
            self._put_plain(entries[accepted:middle])
            entries = entries[middle:]
        for entry in entries:
            self._put_one(entry, None)

    def _put_one(self, entry: framing.Entry, headers: dict[str, str] | None) -> None:
        if headers and (problem := framing.headers_problem(headers)):
            raise exit_codes.InvalidInput(problem)
        body = entry.body
        if headers and once.CHECK in headers and (encrypt := self._queue._encode):
            body = Ciphertext(encrypt(body))
            headers = once.for_body(headers, entry.body, body)
        try:
            seq = self._queue.put(
                body,
                self._block,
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
            self._record_accepted((seq,))

    def _record_accepted(self, seqs: Sequence[int]) -> None:
        """Count accepted items, and print their sequence numbers if --print-seq was given.

        A failure to print is saved in `print_error` and handled later. At this point, the stored
        items may not have been removed from the input pipe yet. If the error were raised here, the
        next run would put those items again.
        """
        self.accepted += len(seqs)
        if self._print and self.print_error is None:
            try:
                for seq in seqs:
                    print(seq)
                sys.stdout.flush()
            except OSError as error:
                self.print_error = error
                discard(sys.stdout.fileno())


def run(args: argparse.Namespace) -> int:
    """Put items until the input ends, creating the queue if necessary."""
    if args.file is not None and args.format is not None:
        raise exit_codes.UsageError(
            "--file puts a whole file as one item and cannot be combined with a format option; "
            "to split the file into items, redirect it to stdin"
        )
    if args.print_seq and not output.stdout_is_writable():
        raise OSError(
            errno.EBADF,
            "stdout is not open for writing, so nothing was put; redirect stdout, or omit "
            "--print-seq",
        )
    key_file.require_key_in_job(args)
    stdlib_compat.pool_is_deadlocked = _is_deadlocked
    headers = _headers(args.header)
    key_from, key = _keys(args)
    if key_from or key:
        _require_deduplication(args.path)
    # Open the file now, so that an unreadable one is reported before the queue is created. Skip
    # this check for a FIFO or a device, because opening one could block.
    if args.file is not None and file_type(args.file) in (0, stat.S_IFREG, stat.S_IFDIR):
        open(args.file, "rb").close()
    form = args.format or "lines"
    options: dict[str, Any] = {}
    batches = None
    # With --jsonl or --frame u32, the input can specify the codec for a new queue, so wait for the
    # input before creating the queue. With other formats, create the queue at once, so that a
    # consumer can open it before any input arrives.
    if form == "jsonl" and not queues.exists(args.path):
        batches = framing.read_batches(sys.stdin.fileno(), form, key_from=key_from)
        options, batches = framing.options_for(batches, args.key_file is not None)
    elif form == "u32" and not queues.exists(args.path):
        options = stdin_pipe.codec_options(sys.stdin.fileno())
    with (
        progress_bar.shown(not args.print_seq or progress_bar.stdout_is_hidden()),
        key_file.open_or_create(args.path, args.key_file, **options) as queue,
        queues.report_unused(queue),
    ):
        writer = _BatchWriter(queue, args, headers)
        max_size = queue.options.max_item
        # With --jsonl, an item can have its own delay even without --delay.
        job_input.prepare(queue, bool(key_from and (args.delay or form == "jsonl")))
        # With --key-from, reject items that come from this same queue, as in `get A | put A`. The
        # queue may remember the key from the item's first put, and would drop the item as a
        # duplicate. `--jsonl --key-from id` is allowed, because an ID is assigned by the first put
        # and so cannot have been that put's key. Dead letters are allowed too, because the queue
        # has forgotten their keys.
        checked = key_from and (form, key_from) != ("jsonl", "id")
        own = _uuids(Path(queue.path)) if checked else ()
        # Read the UUIDs of the dead-letter queue only when they are needed, because that queue may
        # be created after this command has started.
        dead = functools.cache(lambda: _uuids(Path(queue.dead.path)))
        refusal = None
        try:
            if args.file is not None:
                with open(args.file, "rb") as file, output.attribute_errors_to(args.file):
                    body = framing.read_whole(file.fileno(), max_size, args.key_file is not None)
                batches = iter([[framing.Entry(body, None, key)]])
            elif batches is None:
                batches = framing.read_batches(
                    sys.stdin.fileno(), form, max_size, key_from, own, dead
                )
            stdin = sys.stdin.fileno() if args.file is None else None
            for entries in framing.decodable(batches, queue.options.codec, stdin):
                # If --print-seq failed during the previous batch, raise that error now. The items
                # of that batch have left the input pipe, so the next run will not put them again.
                if entries and writer.print_error:
                    raise writer.print_error
                if _stdin_comes_from(own):
                    raise exit_codes.UsageError(f"the next item {pipe_format.OWN_ITEM}")
                if stdin is not None and args.key_file is None:
                    pipe_format.refuse_decrypted(stdin)
                if stdin is not None and args.format is None and not writer.accepted:
                    _check_binary(stdin, entries)
                writer.put(entries)
                stdin_pipe.flush_before_ack(stdin, queue)
        except BaseException as error:
            stored = queues.put_count(queue, writer.accepted)
            output.report(f"{count(stored, 'item', 'were')} put before stopping")
            if refusal := job_input.refusal(args.path, error):
                raise refusal from None
            raise
        finally:
            if writer.dropped:
                dropped = count(writer.dropped, "item", "were")
                output.report(f"{dropped} dropped: {args.path} was full")
            stored = queues.put_count(queue, writer.accepted)
            # `refusal` is set if a job's copy of its own item was refused (see `job_input`). Do not
            # report duplicates then, because their number would include the refused items.
            if (key_from or key) and writer.accepted > stored and not refusal:
                skipped = count(writer.accepted - stored, "item", "were")
                output.report(
                    f"{skipped} skipped: {args.path} has already seen the deduplication key"
                )
    if writer.print_error:
        output.report(
            f"{output.describe_error(writer.print_error)}; all input was processed and "
            f"{count(stored, 'item', 'were')} put, but not all sequence numbers were printed. Do "
            "not put the same input again"
        )
        return exit_codes.NOT_PRINTED
    return exit_codes.OK


def _check_binary(stdin: int, entries: Sequence[framing.Entry]) -> None:
    """Raise UsageError if `entries` are parts of a binary file that was split at its newlines.

    If stdin is not a regular file, only warn, because it may carry the only copy of its data.
    """
    if len(entries) > 1 and format_of(b"\n".join(entry.body for entry in entries)) == "raw":
        remedy = "pass --file /dev/stdin to put it as one item, or --lines to confirm the split"
        if stat.S_ISREG(os.fstat(stdin).st_mode):
            raise exit_codes.UsageError(f"the binary input would be split into lines; {remedy}")
        output.report(f"warning: the binary input is being split into lines; {remedy}")


def _is_deadlocked(queue: mpqueue.Queue, progress: int) -> bool:
    """Return whether the queue's consumer is waiting for this process to read stdin or to exit.

    A put that waits for space in the full queue would then wait forever. `progress` is a counter
    that increases whenever an item enters or leaves the queue.

    If the consumer is the `mpqueue get` that writes to stdin, raise Full. Returning True would also
    make the put fail, but with a message that blames a worker pool.
    """
    if pipe_format.comes_from(0, queue.uuid):
        raise queue._deadlock_error("`mpqueue get` acks an item only after its copy has been put")
    stalled = pipe_format.is_stalled(0, queue.uuid, progress)
    return stalled or blocked_puts.is_deadlocked(queue, progress)


def _uuids(path: Path) -> tuple[str, ...]:
    """Return the UUID of a queue and, for a backup, those of the queues that it was copied from.

    Return an empty tuple if the queue does not exist.
    """
    with contextlib.suppress(NotAQueue):
        return queues.uuids(queues.meta(path))
    return ()


def _headers(texts: Sequence[str]) -> dict[str, str]:
    headers: dict[str, str] = {}
    for text in texts:
        key, separator, value = text.partition("=")
        if not separator or not key:
            raise exit_codes.UsageError(f"--header {text!r} is not NAME=VALUE")
        if key in headers:
            raise exit_codes.UsageError(f"--header {key!r} is given twice")
        headers[key] = value
    if problem := framing.headers_problem(headers):
        raise exit_codes.UsageError(f"--header: {problem}")
    return headers


def _require_deduplication(path: str) -> None:
    """Raise UsageError if the queue does not exist and would be created without a `key_window`.

    A queue without `key_window` rejects deduplication keys, and that option cannot be added later.
    """
    if not has_queue(path) and not arguments.environment_options().get("key_window"):
        raise exit_codes.UsageError(
            f"{path}: the queue does not exist, and a default queue does not accept deduplication "
            f"keys; create it with `mpqueue init {path} --key-window N`"
        )


def _keys(args: argparse.Namespace) -> tuple[str | None, bytes | None]:
    if args.key is not None and args.file is None:
        raise exit_codes.UsageError("--key requires --file; use --key-from for items from stdin")
    if args.key_from is not None and (args.file is not None or args.format == "u32"):
        raise exit_codes.UsageError("--key-from requires --lines, --null or --jsonl input")
    if args.key_from == "":
        raise exit_codes.UsageError("--key-from is empty; pass a delimiter or a JSON field name")
    key = None if args.key is None else os.fsencode(args.key)
    if key is not None and not 1 <= len(key) <= KEY_MAX:
        raise exit_codes.UsageError(f"--key has {len(key)} bytes (must be 1 to {KEY_MAX:,})")
    if args.key_from is not None and args.format != "jsonl":
        # Reject a word as the delimiter. A user who writes `--key-from id` probably means a JSON
        # field and has forgotten --jsonl. The key would be the text before "id", which is often the
        # same in different lines, so those lines would be dropped as duplicates.
        if re.fullmatch(r"[_.]?[A-Za-z0-9]([\w.-]*\w)?", args.key_from):
            raise exit_codes.UsageError(
                f"--key-from {args.key_from!r} is a name or number, not a delimiter; add --jsonl "
                "to select a JSON field, or pass a quoted delimiter such as ':' or '\\t'"
            )
        return args.key_from.replace("\\t", "\t"), key
    return args.key_from, key


def _stdin_comes_from(uuids: Sequence[str]) -> bool:
    return any(pipe_format.comes_from(sys.stdin.fileno(), uuid) for uuid in uuids)
