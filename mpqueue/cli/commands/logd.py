"""`mpqueue logd`: write queued log records to a rotating file, each exactly once.

The records usually come from `mpqueue.logging.QueueHandler`. If the log file does not match the
queue, for example because one of them was restored from a backup, logd may repeat lines. See
`mpqueue.forward.log_writer` and `mpqueue._sinks.files.rotating_file` for crash recovery.
"""

import argparse
import contextlib
import logging
import os
import re
import signal
import stat
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import mpqueue
from mpqueue._util.paths import absolute, file_type
from mpqueue.cli.support import arguments, exit_codes, key_file, output, queues
from mpqueue.cli.support.sd_notify import Notifier
from mpqueue.cli.support.signals import Interrupts
from mpqueue.codecs import Bytes, registry
from mpqueue.codecs.encrypted import without_encryption
from mpqueue.forward import Record, SinkRefused
from mpqueue.forward.log_file import LogFile
from mpqueue.forward.log_writer import LogWriter
from mpqueue.logging import record as records

BATCH = 1024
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
        "rotate FILE before it exceeds this size (default: never)",
    )
    arguments.add_count(
        parser,
        "--backups",
        "number of rotated files to keep as FILE.1, FILE.2 and so on (default: keep all, and name "
        "each after the time of its rotation)",
    )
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
    if file_type(args.file) not in (0, stat.S_IFREG):
        raise exit_codes.UsageError(f"--file {args.file} is not a regular file")
    line = _line_formatter(args)
    notifier = Notifier()
    with _ignore_sighup(), _open(args.path, args.key_file) as queue:
        file = _Log(
            absolute(args.file),
            queue,
            max_bytes=args.max_bytes,
            backups=args.backups,
            # If all files are kept, name them by date. Numbered files would all have to be renamed
            # at each rotation.
            dated=args.backups is None,
            private=args.key_file is not None,
            on_warning=output.report,
        )
        writer = LogWriter(queue, file, line, batch=BATCH, wait=args.wait, on_warning=output.report)
        zone = time.timezone if "asctime" in args.format and not (args.raw or args.jsonl) else 0
        writer.style = ascii((args.format, args.raw, args.jsonl, args.one_line, zone))
        writer._reported_after = (exit_codes.Terminated,)
        writer._before_reporting = _finalize_status
        try:
            writer.run(once=args.until_empty, heartbeat=notifier.alive, interval=notifier.interval)
        except BlockingIOError as error:
            output.report(str(error))
            return exit_codes.BUSY
        except exit_codes.Terminated:
            # If items were lost, exit with status 5 below instead of 143 (SIGTERM), which a service
            # manager treats as a success.
            if not (writer.lost or writer.missing or writer.loss_events):
                raise
        finally:
            queues.report_dead_letters(queue.path, writer.dead)
    if writer.loss_events or writer.lost or writer.missing:
        return exit_codes.CORRUPT
    if writer.undecodable:
        return exit_codes.UNDECODABLE
    return exit_codes.DEAD_LETTERS if writer.dead else exit_codes.OK


class _Log(LogFile):
    """A log file that is flushed after each batch, unless the queue's policy is `none`.

    If that policy is changed while logd runs, flushing begins with the next batch.
    """

    def __init__(self, path: str, queue: mpqueue.Queue[Any], **options: Any) -> None:
        self._queue = queue
        super().__init__(path, queue.uuid, synced=self._must_sync(), **options)

    def _must_sync(self) -> bool:
        return self._queue.options.durability != "none"

    def write(self, batch: Sequence[Record]) -> int:
        if self._file and not self._options["synced"] and self._must_sync():
            self._file.start_syncing()
            self._options["synced"] = True
        return super().write(batch)


def _finalize_status() -> None:
    # LogWriter calls this just before it reports its results. From then on, a signal must not
    # change the exit status. The exception is SinkRefused, which means that the log file does not
    # match the queue. LogWriter then runs again, so signals must still be able to stop it.
    if not isinstance(sys.exception(), SinkRefused):
        Interrupts.finalize_status()


class _Text(Bytes):
    """A codec that passes text through unchanged and rejects other bodies.

    logd never loads a custom codec. If an encrypted queue has a custom codec, logd uses this class
    in its place to read the decrypted bodies.
    """

    def __init__(self, name: str) -> None:
        self.name = name

    def decode(self, body: bytes | memoryview, /) -> bytes:
        if "\0" in str(body, "utf-8"):
            raise ValueError("the body is not text, because it contains a null byte")
        return bytes(body)


def _open(path: str, keys: str | None) -> mpqueue.Queue:
    """Open the queue, decrypting its items with the key file `keys` if that is given.

    Item values are bytes if the codec is uncompressed "bytes" or "json". With any other codec, they
    are decoded.
    """
    codec = without_encryption(key_file.stored_codec(path))
    # Ignore a parameter after ":", such as a schema or dtype, which does not change the format.
    base = codec.partition(":")[0]
    if codec.endswith("+zstd") or base not in ("bytes", "json"):
        custom = not (registry.is_safe(base) or base == "unsafe-pickle" or codec.endswith("+zstd"))
        return key_file.open_queue(path, keys, decoded=True, inner=_Text(codec) if custom else None)
    return key_file.open_queue(path, keys)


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
            Interrupts.restore(signal.SIGHUP, before)


def _line_formatter(args: argparse.Namespace) -> Callable[[mpqueue.Item], bytes]:
    """Return a function that formats an item as a line. That function raises only CodecError."""
    with exit_codes.as_usage_error(ValueError, prefix=f"--format {args.format!r}: "):
        formatter = logging.Formatter(args.format)
        # Reject a mistyped message field, such as {message}. A format that does not mention the
        # message at all is allowed, as in an access log that uses only `extra` fields.
        mistyped = re.search(r"[({$]message\b", args.format)
        if mistyped and not re.search(r"%\((message|msg)\)", args.format):
            raise ValueError("every message would be discarded; write the field as %(message)s")
    plain = logging.Formatter(DEFAULT_FORMAT)

    def text_of(item: mpqueue.Item) -> str:
        if args.raw:
            return records.payload(item).decode("utf-8", "surrogateescape")
        record = records.from_item(item)
        if args.jsonl:
            try:
                return records.encode(record).decode("ascii")
            except Exception as error:
                # Any exception is possible, because a field from logging's `extra` argument may
                # have replaced a method of the LogRecord.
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
