"""`mpqueue get`: write items to stdout and ack them after the output is flushed.

If stdout is a pipe or a Unix socket, an item is acked only after the reader has read it. The next
item is not written until then, so a reader such as `head` cannot buffer items and discard them.
To ack an item only after it has been processed, use `mpqueue exec`.

A *counted* get is one with a fixed number of items: either the limit is one item, or -n gives a
number and --follow is not used. Scripts often capture its output, as in `if jobs=$(mpqueue get -n
10 spool)`, and discard that output if the command fails. The acked items would then be lost. Once a
counted get has acked an item, it therefore exits with status 0 even in these cases:

- It reaches an item that it cannot write, such as a corrupt one. It stops before that item, and the
  next get fails on it.
- The queue reports an I/O error. The error is printed on stderr.
"""

import argparse
import contextlib
import io
import math
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import BinaryIO

import mpqueue
from mpqueue._util import progress
from mpqueue._util.plural import count
from mpqueue.cli.formats import framing
from mpqueue.cli.support import (
    arguments,
    exit_codes,
    key_file,
    output,
    pipe_format,
    pipe_sharing,
    progress_bar,
    queues,
    stdout_pipe,
)
from mpqueue.codecs.registry import require_key
from mpqueue.exceptions import CodecError, Corrupt, KeyMismatch, MpqueueError, Sealed

EXAMPLES = """
# Wait up to ten seconds for one item.
mpqueue get jobs --timeout 10s

# Drain the queue into a file, with metadata.
mpqueue get jobs -n all --jsonl > jobs.jsonl

# Print items as they arrive. To ack only after processing, use exec.
mpqueue get jobs --follow
"""


BATCH = 256
FILE_BATCH = 4096  # Output to a file is synced after each batch, so use larger batches for it.
BATCH_BYTES = 16 << 20
PIPE_CHECK_S = 0.5


def _count(text: str) -> int:
    return 0 if text == "all" else arguments.positive_int(text)


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    arguments.add_path(parser)
    arguments.add_count(
        parser,
        "-n",
        'get at most N items, or "all" that are ready now (default: 1, or all with --follow)',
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
        help="how to handle an item that cannot be decoded or decrypted: exit (stop), leave it "
        "queued and continue (keep), delete it (skip) or dead-letter it (dead) (default: stop)",
    )
    framing.add_format(parser, "lines")
    key_file.add_allow_plaintext(parser)
    key_file.add_key_file(parser)


def run(args: argparse.Namespace) -> int:
    """Get items until the count is reached, the timeout expires, or a sealed queue is drained.

    By default, an undecodable item also stops the command. So does an item that contains the
    format's separator, such as a newline, because it would be read as several items. Such an item
    is allowed if only one item was requested.
    """
    if args.key_file is not None and args.format in ("jsonl", "u32") and not args.allow_plaintext:
        raise exit_codes.UsageError(
            "--jsonl and --frame write decrypted items that `import` would store as plaintext; use "
            "`mpqueue export` to copy items to another queue, or pass --allow-plaintext"
        )
    if output.would_extend_partial_item(args.format):
        raise exit_codes.UsageError(
            "the file on stdout does not end with a complete item, so the next item would be "
            "unreadable; no item was removed. If an earlier `get` was killed, its incomplete item "
            "is still queued. Remove the incomplete end of the file, or write to another file"
        )
    follow = args.follow
    limit = args.count if args.count is not None else (0 if follow else 1)
    counted = limit == 1 or (limit > 0 and not follow)
    timeout = args.timeout if args.timeout is not None else (None if follow else 0.0)
    writer: _ItemWriter | None = None
    with (
        _only_reporting_errors(lambda: bool(writer and writer.must_succeed)),
        progress_bar.shown(not follow and progress_bar.stdout_is_hidden()),
        key_file.open_queue(args.path, args.key_file) as queue,
        queue.consumer(wait=args.wait) as consumer,
        contextlib.ExitStack() as stack,
    ):
        writer = _ItemWriter(consumer, args.format, args.undecodable, limit == 1, counted)
        stack.callback(writer.report_dead_letters)
        if not (limit or follow or timeout):
            # Get at most as many items as are queued now, even if producers keep adding more.
            limit = max(len(queue), 1)
        batch = FILE_BATCH if output.stdout_is_file() else BATCH
        while not limit or writer.done < limit:
            if counted and writer.corrupt:
                break
            wanted = min(limit - writer.done, batch) if limit else batch
            items: list[mpqueue.Item] = []
            try:
                if counted and writer.done:
                    if not _wait(consumer.wait, timeout, writer):
                        break
                    if _next_is_corrupt(consumer):
                        output.report(
                            f"{args.path}: stopped at a corrupt item; run `get` again to skip it"
                        )
                        break
                size = 1 if counted else wanted
                reserve = partial(consumer.reserve_many, size, max_bytes=BATCH_BYTES)
                items = _wait(reserve, timeout, writer)
                if counted and items:
                    _extend_until_corruption(consumer, items, wanted)
            except Sealed:
                return writer.end(exit_codes.OK if follow else exit_codes.SEALED)
            except Corrupt as error:
                # The consumer has already skipped the corrupt items and can continue.
                _release(items)
                writer.corrupt = True
                output.report(str(error))
                continue
            if not items:
                if args.count == 0 and (delayed := queue.stats().delayed_items):
                    left = count(delayed, "delayed item", "are")
                    output.report(
                        f"{args.path}: {left} still queued; `mpqueue export` includes delayed items"
                    )
                return writer.end(exit_codes.TIMEOUT if timeout else exit_codes.EMPTY)
            if not writer.write(items):
                break
            total = writer.done + len(queue)
            progress.report("Getting items", writer.done, min(total, limit or total))
        return writer.end(exit_codes.OK)
    return exit_codes.OK


@contextlib.contextmanager
def _only_reporting_errors(condition: Callable[[], bool]) -> Iterator[None]:
    """Print an MpqueueError or OSError from the block and suppress it, if `condition()` is true.

    The error is still raised if a signal or a closed stdout stopped the command.
    """
    try:
        yield
    except (MpqueueError, OSError) as error:
        # Look through the exceptions that were being handled when `error` was raised. For example,
        # Ctrl-C may have stopped the command, and closing the queue may then have raised `error`.
        # After a signal or a closed stdout, do not suppress `error`, because the interrupted
        # command would exit with status 0.
        cause: BaseException | None = error
        while isinstance(cause, MpqueueError | OSError) and not isinstance(cause, BrokenPipeError):
            cause = cause.__context__
        stopped = isinstance(cause, BrokenPipeError | KeyboardInterrupt | exit_codes.Terminated)
        if stopped or not condition():
            raise
        output.report(output.describe_error(error))


class _ItemWriter:
    """Writes and acks items, and records the errors that determine the exit code."""

    def __init__(
        self, consumer: mpqueue.Consumer, form: str, policy: str, single: bool, counted: bool
    ) -> None:
        self._separator = framing.SEPARATORS.get(form)
        self._ending = pipe_format.ENDINGS.get(form)
        self._single = single
        self._counted = counted
        self._omits_headers = form != "jsonl"
        self._consumer = consumer
        fields = key_file.codec_field(consumer.queue.options.codec)
        locate = framing.locator(queues.meta(consumer.queue.path))
        self._encode = framing.encoder(form, locate, **fields)
        self._reader = stdout_pipe.Reader()
        self._lock = pipe_sharing.WriteLock(self._reader.descriptor, output.report)
        if self._reader.exists:
            pipe_format.announce(self._reader.descriptor, form)
            pipe_format.announce_source(self._reader.descriptor, consumer.queue.uuid)
            if fields:
                pipe_format.announce_codec(self._reader.descriptor, fields["body_codec"])
        self._policy = policy
        # Undecodable items that stay in flight until exit, so that this process does not receive
        # them again. They come from --undecodable keep, or could not be dead-lettered.
        self._kept: list[mpqueue.Item] = []
        self.done = 0
        self._output_failed = False
        self.corrupt = False
        self.undecodable = False
        self._dead_before = consumer.queue._counter_stats().dead_items

    @property
    def must_succeed(self) -> bool:
        """Whether this is a counted get that has acked items and whose output is intact.

        The exit code must then be 0, or a script would discard the output and lose those items.
        """
        return self._counted and self.done > 0 and not self._output_failed

    def supervise(self) -> None:
        """Make the consumer deliver without leases and without counting attempts.

        `get` acks an item as soon as it has been read, so an item that is left unacked has not
        failed. If its delivery counted as an attempt, killing `get` would delay the item and
        eventually dead-letter it.

        Call this before each reserve, so that the consumer has the current value of the queue's
        max_attempts, which can change at any time.
        """
        self._consumer._supervise(self._consumer.queue.options.max_attempts or 0)

    def _dead_lettered(self) -> int:
        """Return how many items were dead-lettered since this command started.

        Even without --undecodable dead, the consumer dead-letters items that have no attempts left.
        """
        return self._consumer.queue._counter_stats().dead_items - self._dead_before

    def report_dead_letters(self) -> None:
        """Report the number of items that were dead-lettered, if there are any."""
        with contextlib.suppress(MpqueueError):  # Do not mask an error that ended the command.
            queues.report_dead_letters(self._consumer.queue.path, self._dead_lettered())

    def write(self, items: list[mpqueue.Item]) -> bool:
        """Write and ack the items, and return whether the command can continue.

        If one item stops the writing, all unacked items return to the queue without counting an
        attempt. The outcome then depends on the cause:

        - If the item is undecodable and --undecodable is "stop", return False.
        - If the item contains the format's separator, needs a missing encryption key or cannot be
          removed from the queue, raise that error. However, a counted get that has already acked an
          item prints the error and returns False.
        """
        try:
            error = self._write_and_ack(items)
        except BaseException:
            _release([*self._kept, *items])
            raise
        if error is not None:
            _release([*self._kept, *items])
            if isinstance(error, exit_codes.UsageError | KeyMismatch | OSError):
                if not (self._counted and self.done):
                    raise error
                output.report(str(error))
                return False
            output.report(
                "stopped at this item, which stays queued; use --undecodable keep to continue past "
                "it, --undecodable skip to delete it, or --undecodable dead to dead-letter it"
            )
        return error is None

    def _write_and_ack(self, items: list[mpqueue.Item]) -> Exception | None:
        """Write and ack the items in order, stopping at one that must end this `get` command.

        An example is an item that contains the separator. Return the error of that item, or None if
        there is no such item.
        """
        written: list[mpqueue.Item] = []
        try:
            if output.stdout_is_file():
                batch = io.BytesIO()
                error = self._write_items(batch, items, written)
                # Sync the output first, or a power cut could lose items that are already acked.
                durable = self._consumer.queue.options.durability != "none"
                output.append_to_stdout([batch.getvalue()], sync=durable)
            else:
                error = self._write_items(sys.stdout.buffer, items, written)
                sys.stdout.buffer.flush()
        except BaseException as failure:
            # The output is intact if stdout is a pipe or socket and the error came from the queue.
            # The queue can fail only between two items, so the reader has received whole items.
            self._output_failed = not (self._reader.exists and isinstance(failure, MpqueueError))
            if not self._reader.exists:
                written.clear()
            raise
        finally:
            self._ack(written)
        return error

    def _ack(self, items: list[mpqueue.Item]) -> None:
        """Ack the items, and add the acked ones to `done` even if saving the acks then fails."""
        try:
            self._consumer.ack_many([item for item in items if not item.settled])
        finally:
            self.done += sum(item.settled for item in items)

    def _write_items(
        self, out: BinaryIO, items: list[mpqueue.Item], written: list[mpqueue.Item]
    ) -> Exception | None:
        """Write the items to `out`, and append to `written` each one that may be acked.

        If stdout is a pipe or a socket, an item is appended only after it has been read.
        Undecodable items are handled as --undecodable specifies. If an item must end this `get`
        command, for example because it contains the separator, stop and return that item's error.
        Otherwise, return None.
        """
        piped = self._reader.exists
        for item in items:
            try:
                body = bytes(item.value)
            except CodecError as failure:
                if self._policy != "keep":
                    try:
                        require_key(self._consumer.queue, item.body)
                    except KeyMismatch as mismatch:
                        return mismatch
                self.undecodable = True
                output.report(str(failure))
                if self._policy == "stop":
                    return failure
                try:
                    self._handle_undecodable(item)
                except OSError as error:
                    return error
                continue
            if self._separator is not None and self._separator in body:
                if not self._single:
                    return exit_codes.UsageError(
                        f"item {item.id} contains the separator {self._separator.decode()!r} and "
                        "would be read as several items; it stays queued. Use --jsonl or "
                        "--frame u32"
                    )
                if self._reader.is_pipe:
                    pipe_format.announce(self._reader.descriptor, pipe_format.AMBIGUOUS)
            if self._reader.is_pipe and self._omits_headers and item.headers:
                pipe_format.announce(self._reader.descriptor, pipe_format.WITHOUT_HEADERS)
            data = self._encode(item, body)
            if piped:
                self._reader.make_room(len(data))
                self._lock.acquire(self._ending, wait=True)
                self._lock.set_incomplete(self._reader.may_split(len(data)))
            out.write(data)  # One write, so that an item and its separator stay together.
            if piped:
                out.flush()
                try:
                    self._lock.release()
                    self._reader.wait()
                except BaseException:
                    # A signal can end the wait after the whole item was read. If so, ack the item.
                    if not self._reader.unread():
                        written.append(item)
                    raise
            written.append(item)
            # Ack at once. If the reader puts into this same queue, it may need this item's space
            # before it can read the next item.
            if piped:
                try:
                    item.ack()
                except OSError as error:
                    # Return the error instead of raising it. The caller would treat a raised
                    # OSError as a failed write to stdout.
                    return error
        return None

    def _handle_undecodable(self, item: mpqueue.Item) -> None:
        """Dead-letter, delete or keep an undecodable item, as --undecodable specifies."""
        if self._policy == "dead":
            try:
                item._count_attempt()
                item.dead_letter("cannot be decoded")
            except (mpqueue.Full, mpqueue.NoSpace) as error:
                output.report(f"item {item.id} stays queued: {error}")
                self._kept.append(item)
        elif self._policy == "skip":
            item.ack()
        else:
            self._kept.append(item)

    def stop_if_sealed(self) -> None:
        """Raise Sealed if the queue is sealed and holds only the undecodable items in `_kept`."""
        queue = self._consumer.queue
        if self._kept and queue._counter_stats().sealed and len(queue) <= len(self._kept):
            raise Sealed(f"{queue.path}: the queue is sealed, and has only undecodable items")

    def end(self, if_empty: int) -> int:
        """Release the undecodable items that were kept in flight, and return the exit code.

        `if_empty` is the exit code to use if no item was written and no error occurred.
        """
        _release(self._kept)
        if self.must_succeed:
            return exit_codes.OK
        if self.corrupt:
            return exit_codes.CORRUPT
        if self.undecodable:
            return exit_codes.UNDECODABLE
        if self._dead_lettered() and not self.done:
            return exit_codes.DEAD_LETTERS
        return exit_codes.OK if self.done else if_empty


def _release(items: list[mpqueue.Item]) -> None:
    """Return the unacked items to the queue, without counting an attempt toward max_attempts."""
    for item in items:
        with contextlib.suppress(MpqueueError):  # Do not mask the original error.
            if not item.settled:
                item.release()


def _next_is_corrupt(consumer: mpqueue.Consumer) -> bool:
    """Return whether the next item is corrupt, without removing it from the queue.

    Reserving would discard the corrupt item. It must stay in the queue, so that the next `get`
    finds it and exits with status 5.
    """
    try:
        consumer.peek()
    except (Corrupt, Sealed) as error:
        return isinstance(error, Corrupt)
    return False


def _extend_until_corruption(
    consumer: mpqueue.Consumer, items: list[mpqueue.Item], wanted: int
) -> None:
    """Reserve ready items and append them to `items`, stopping before a corrupt item.

    Also stop if no item is ready, or once `items` has `wanted` items or BATCH_BYTES of bodies.
    """
    size = 0
    with contextlib.suppress(Sealed):
        while len(items) < wanted:
            size += len(items[-1].body)
            if size >= BATCH_BYTES or not consumer.wait(0) or _next_is_corrupt(consumer):
                return
            if not (more := consumer.reserve_many(1, timeout=0)):
                return
            items += more


def _wait[T](attempt: Callable[..., T], timeout: float | None, writer: _ItemWriter) -> T:
    """Call `attempt` until its result is true or `timeout` seconds pass, and return the result.

    Raise BrokenPipeError if the reader closes stdout during the wait. Raise Sealed if the queue is
    sealed and holds only the undecodable items that `writer` has kept.
    """
    end = math.inf if timeout is None else time.monotonic() + timeout
    while True:
        writer.supervise()
        left = min(PIPE_CHECK_S, max(0.0, end - time.monotonic()))
        if (result := attempt(timeout=left)) or time.monotonic() >= end:
            return result
        if stdout_pipe.reader_gone():
            raise BrokenPipeError
        writer.stop_if_sealed()
