"""`mpqueue logd`: write queued log records to a rotating file, each exactly once.

The records usually come from `mpqueue.logging.QueueHandler`. See `mpqueue._sinks.rotating_file` for
crash recovery.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import signal
from collections.abc import Callable, Iterator

import mpqueue
from mpqueue import reader
from mpqueue._sinks.offsets import Offsets, Sequencer
from mpqueue._sinks.rotating_file import RotatingFile
from mpqueue.cli.support import arguments, exit_codes, key_file, output
from mpqueue.cli.support.sd_notify import Notifier
from mpqueue.exceptions import CodecError, Corrupt, Sealed
from mpqueue.logging import record as records

BATCH = 1024
BATCH_BYTES = 8 << 20
DEFAULT_FORMAT = "%(asctime)s %(levelname)s %(name)s[%(process)s] %(message)s"
_ESCAPES = str.maketrans({"\\": "\\\\", "\n": "\\n", "\r": "\\r"})

EXAMPLES = """\
mpqueue logd spool --file app.log --max-bytes 100M --backups 9
mpqueue logd spool --file app.jsonl --jsonl --until-empty
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments."""
    arguments.add_path(parser)
    parser.add_argument("--file", metavar="FILE", required=True, help="the file to append to")
    arguments.add_size(
        parser,
        "--max-bytes",
        "rotate FILE to FILE.1, FILE.2 and so on before it exceeds this size (default: never)",
    )
    arguments.add_count(parser, "--backups", "number of rotated files to keep (default: all)")
    form = parser.add_mutually_exclusive_group()
    form.add_argument(
        "--format",
        metavar="FORMAT",
        default=DEFAULT_FORMAT,
        help=f"a logging.Formatter format string (default: {DEFAULT_FORMAT.replace('%', '%%')})",
    )
    form.add_argument("--jsonl", action="store_true", help="write the JSON object of each record")
    form.add_argument("--raw", action="store_true", help="write each body unchanged as a line")
    parser.add_argument(
        "--one-line",
        action="store_true",
        help="escape line breaks in a record as \\n, and double each backslash",
    )
    parser.add_argument(
        "--until-empty", action="store_true", help="exit when no item is ready, instead of waiting"
    )
    arguments.add_wait(parser)
    key_file.add_key_file(parser)


def run(args: argparse.Namespace) -> int:
    """Write records until the queue is sealed and drained, and return the exit code.

    With --until-empty, stop as soon as no item is ready, even if delayed items remain.
    """
    if args.backups is not None and args.max_bytes is None:
        raise exit_codes.UsageError("--backups requires --max-bytes, which enables rotation")
    if args.max_bytes == 0:
        raise exit_codes.UsageError("--max-bytes must be greater than 0")
    if os.path.exists(args.file) and not os.path.isfile(args.file):
        raise exit_codes.UsageError(f"--file {args.file} is not a regular file")
    line = _line_formatter(args)
    notifier = Notifier()
    code = exit_codes.OK
    with (
        _ignore_sighup(),
        _open(args.path, args.key_file) as queue,
        queue.consumer(wait=args.wait) as consumer,
    ):
        try:
            file = RotatingFile(
                args.file,
                queue.uuid,
                synced=queue.options.durability in ("sync", "group"),
                max_bytes=args.max_bytes,
                backups=args.backups,
                private=args.key_file is not None,
                on_warning=output.report,
            )
        except BlockingIOError as error:
            output.report(str(error))
            return exit_codes.BUSY
        offsets = Offsets(queue)
        with file:
            sequencer = Sequencer(consumer, offsets, output.report)
            if _last_written_is_unacked(queue, file):
                sequencer.resume_after(file.position)
            else:
                file.forget_position()
            notifier.notify("READY=1")
            timeout = 0.0 if args.until_empty else notifier.interval
            while True:
                notifier.heartbeat()
                try:
                    items = consumer.reserve_many(BATCH, max_bytes=BATCH_BYTES, timeout=timeout)
                except Sealed:
                    return code
                except Corrupt as error:
                    # The consumer has skipped the corrupt data.
                    code = exit_codes.CORRUPT
                    output.report(str(error))
                    continue
                if not items:
                    if args.until_empty and not sequencer.await_postponed():
                        return code
                    continue
                if not _write(consumer, items, sequencer, offsets, file, line):
                    code = code or exit_codes.UNDECODABLE


def _open(path: str, keys: str | None) -> mpqueue.Queue:
    """Open the queue so that bytes, JSON and encrypted items are read as plaintext bytes.

    An unencrypted queue with any other codec is opened with that codec, because its bodies are not
    text.
    """
    codec = key_file.stored_codec(path)
    if keys is not None or codec in ("bytes", "json") or key_file.is_encrypted(codec):
        return key_file.open_queue(path, keys)
    return mpqueue.Queue(path, create=False)


def _last_written_is_unacked(queue: mpqueue.Queue, file: RotatingFile) -> bool:
    """Return whether the last item written to the log file is still unacked in the queue.

    Items are acked in order. If the last written item is no longer unacked, no written item can be
    redelivered, so there is nothing to skip. The caller must then discard `file.position`, which
    identifies that item. It may come from a copy of the queue, or from before the queue's files
    were rolled back, and would then cause new items to be skipped.
    """
    if file.position is None:
        return False
    with reader.inspect(queue.path) as view:
        for found in view.items(file.position[1]):
            return (found.epoch, found.seq, found.enqueued_at) == (*file.position, file.enqueued_at)
    return False


def _write(
    consumer: mpqueue.Consumer,
    reserved: list[mpqueue.Item],
    sequencer: Sequencer,
    offsets: Offsets,
    file: RotatingFile,
    line: Callable[[mpqueue.Item], bytes],
) -> bool:
    """Append the items that the file does not contain yet, in order, and ack them.

    Items that the file already contains are only acked. Items that `sequencer` moves or postpones
    are written when they are delivered again. After an error, the items return to the queue without
    counting an attempt.

    Return False if an item could not be decoded. Such an item is dead-lettered, or stays queued if
    there is no space for that.
    """
    try:
        items = sequencer.in_order(reserved)
        entries, times, done = [], {}, []
        for item in items:
            position = offsets.of(item)
            try:
                # Decode the item before checking its position. If later items were written ahead of
                # an undecodable one, contains() is true for it although it was never written.
                text = line(item)
                if not file.contains(position):
                    entries.append((position, text))
                    times[position] = item.enqueued_at
                done.append(item)
            except CodecError:
                moved = sequencer.reject(item, "cannot be decoded")
                outcome = "was dead-lettered" if moved else "stays queued"
                output.report(f"item {item.id} cannot be decoded and {outcome}")
        file.write(entries, times)
        consumer.ack_many(done)
    except BaseException:
        # Release the items, so that a write error such as a full disk does not count toward
        # max_attempts.
        for item in reserved:
            item._unreserve()
        raise
    return len(done) == len(items)


@contextlib.contextmanager
def _ignore_sighup() -> Iterator[None]:
    """Ignore SIGHUP unless the process has a controlling terminal.

    logrotate sends SIGHUP to make a daemon reopen its log file. logd does not need the signal,
    because it checks on every batch whether the file was replaced.
    """
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK))
    except OSError:
        before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    else:
        before = None
    try:
        yield
    finally:
        if before is not None:
            signal.signal(signal.SIGHUP, before)


def _line_formatter(args: argparse.Namespace) -> Callable[[mpqueue.Item], bytes]:
    """Return a function that formats an item as a line. That function raises only CodecError."""
    with exit_codes.as_usage_error(ValueError, prefix=f"--format {args.format!r}: "):
        formatter = logging.Formatter(args.format)
    plain = logging.Formatter(DEFAULT_FORMAT)

    def text_of(item: mpqueue.Item) -> str:
        if args.raw:
            return records.payload(item).decode("utf-8", "surrogateescape")
        record = records.from_item(item)
        if args.jsonl:
            try:
                return records.encode(record).decode("ascii")
            except Exception as error:  # An `extra` field may have replaced a LogRecord method.
                reason = f"cannot be encoded ({type(error).__name__}: {error})"
                return records.encode(records.placeholder(item, reason)).decode("ascii")
        try:
            return formatter.format(record)
        except Exception as error:  # Write a placeholder, so that later records are still written.
            reason = f"does not fit --format ({type(error).__name__}: {error})"
            return plain.format(records.placeholder(item, reason))

    def line(item: mpqueue.Item) -> bytes:
        text = text_of(item)
        if args.one_line and not args.jsonl:  # JSON already escapes line breaks.
            text = text.translate(_ESCAPES)
        return text.encode("utf-8", "surrogateescape" if args.raw else "backslashreplace") + b"\n"

    return line
