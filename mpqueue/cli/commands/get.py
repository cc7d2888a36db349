"""`mpqueue get`: write items to stdout and ack them after the output is flushed.

An item that could not be written is redelivered. An item in a pipe's buffer is already acked, even
if the reader dies before reading it. `mpqueue exec` acks only after an item has been processed.
"""

from __future__ import annotations

import argparse
import select
import sys
import time

import mpqueue
from mpqueue.cli.formats import framing
from mpqueue.cli.support import arguments, exit_codes, key_file, output
from mpqueue.exceptions import CodecError, Corrupt, Sealed

EXAMPLES = """
# Wait up to ten seconds for one item.
mpqueue get jobs --timeout 10s

# Drain the queue into a file, with metadata.
mpqueue get jobs -n all --jsonl > jobs.jsonl

# Print items as they arrive. To ack only after processing, use exec.
mpqueue get jobs --follow
"""

BATCH = 256
PIPE_CHECK_S = 0.5


def _count(text: str) -> int:
    return 0 if text == "all" else arguments.positive_int(text)


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    arguments.add_path(parser)
    arguments.add_count(
        parser,
        "-n",
        'get at most N items, or "all" (default: 1, or all with --follow)',
        dest="count",
        type=_count,
    )
    parser.add_argument(
        "--follow", action="store_true", help="wait for new items until the queue is sealed"
    )
    arguments.add_time(
        parser,
        "--timeout",
        "how long to wait for the next item (default: 0s, or no limit with --follow)",
    )
    arguments.add_wait(parser)
    parser.add_argument(
        "--undecodable",
        choices=("stop", "keep", "skip", "dead"),
        default="stop",
        help="how to handle an item that cannot be decoded or decrypted: stop exits, keep leaves "
        "it queued and continues, skip deletes it, and dead dead-letters it (default: stop)",
    )
    framing.add_format(parser, "lines")
    key_file.add_key_file(parser)


def run(args: argparse.Namespace) -> int:
    """Get items until the count is reached, the timeout expires, or a sealed queue is drained."""
    follow = args.follow
    limit = args.count if args.count is not None else (0 if follow else 1)
    timeout = args.timeout if args.timeout is not None else (None if follow else 0.0)
    with (
        key_file.open_queue(args.path, args.key_file) as queue,
        queue.consumer(wait=args.wait) as consumer,
    ):
        writer = _ItemWriter(consumer, args.format, args.undecodable, single=limit == 1)
        while not limit or writer.done < limit:
            wanted = min(limit - writer.done, BATCH) if limit else BATCH
            try:
                items = _wait_for_items(consumer, wanted, timeout)
            except Sealed:
                return writer.end(exit_codes.OK if follow else exit_codes.SEALED)
            except Corrupt as error:
                # The consumer has already skipped the corrupt items and can continue.
                writer.corrupt = True
                output.report(str(error))
                continue
            if not items:
                return writer.end(exit_codes.TIMEOUT if timeout else exit_codes.EMPTY)
            if not writer.write(items):
                break
        return writer.end(exit_codes.OK)


class _ItemWriter:
    """Writes and acks items, and records the errors that determine the exit code."""

    def __init__(self, consumer: mpqueue.Consumer, form: str, policy: str, single: bool) -> None:
        self._separator = None if single else framing.SEPARATORS.get(form)
        self._consumer = consumer
        self._durable = consumer.queue.options.durability != "none"
        self._uuid = consumer.queue.uuid
        self._form = form
        self._policy = policy
        # Undecodable items that --undecodable keep holds in flight until exit, so that this process
        # does not receive them again.
        self._kept: list[mpqueue.Item] = []
        self.done = 0
        self.corrupt = False
        self.undecodable = False

    def write(self, items: list[mpqueue.Item]) -> bool:
        """Write and ack the items. Return False if an undecodable item must stop the command."""
        out = sys.stdout.buffer
        written = []
        error: Exception | None = None
        for item in items:
            try:
                body = bytes(item.value)
            except CodecError as failure:
                self.undecodable = True
                output.report(str(failure))
                if self._policy == "stop":
                    error = failure
                    break
                if self._policy == "dead":
                    item.dead_letter("cannot be decoded")
                elif self._policy == "skip":
                    item.ack()
                else:
                    self._kept.append(item)
                continue
            if self._separator is not None and self._separator in body:
                error = exit_codes.UsageError(
                    f"item {item.id} contains the separator {self._separator.decode()!r} and would "
                    "be read as several items; it stays queued. Use --jsonl or --frame u32"
                )
                break
            framing.write_item(out, item, body, self._form, self._uuid)
            written.append(item)
        out.flush()
        if self._durable:
            # Make the output durable first, or a power cut could lose items that are already acked.
            output.sync_stdout()
        self._consumer.ack_many(written)
        self.done += len(written)
        if error is not None:
            # Release the unwritten items so that this delivery does not count toward max_attempts.
            for item in [*self._kept, *items]:
                if not item.settled:
                    item.release()
            if isinstance(error, exit_codes.UsageError):
                raise error
            output.report(
                "stopped at this item, which stays queued; use --undecodable keep to continue past "
                "it, --undecodable skip to delete it, or --undecodable dead to dead-letter it"
            )
        return error is None

    def end(self, if_empty: int) -> int:
        """Release the items held by --undecodable keep, and return the exit code.

        `if_empty` is the exit code to use if no item was written and no error occurred.
        """
        for item in self._kept:
            if not item.settled:
                item.release()
        if self.corrupt:
            return exit_codes.CORRUPT
        if self.undecodable:
            return exit_codes.UNDECODABLE
        return exit_codes.OK if self.done else if_empty


def _wait_for_items(
    consumer: mpqueue.Consumer, wanted: int, timeout: float | None
) -> list[mpqueue.Item]:
    """Wait for items, checking periodically whether the reader has closed stdout."""
    end = None if timeout is None else time.monotonic() + timeout
    while True:
        left = PIPE_CHECK_S if end is None else min(PIPE_CHECK_S, max(0.0, end - time.monotonic()))
        items = consumer.reserve_many(wanted, timeout=left)
        if items or (end is not None and time.monotonic() >= end):
            return items
        if _reader_gone():
            raise BrokenPipeError


def _reader_gone() -> bool:
    poll = select.poll()
    poll.register(sys.stdout.fileno(), 0)
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(0))
