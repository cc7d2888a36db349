"""`mpqueue export`: write the unacked items to stdout without modifying the queue.

--resolved adds the acked items that are still on disk. Dead letters are not included.
"""

import argparse
import sys
from select import PIPE_BUF
from typing import BinaryIO

from mpqueue._util.plural import count
from mpqueue.cli.formats import export_format, framing
from mpqueue.cli.monitor.sampling import count_dead_letters
from mpqueue.cli.support import (
    arguments,
    exit_codes,
    key_file,
    output,
    pipe_format,
    progress_bar,
    stdout_pipe,
)
from mpqueue.codecs.encrypted import without_encryption
from mpqueue.exceptions import CodecError
from mpqueue.reader import inspect

EXAMPLES = """
mpqueue export jobs > jobs.jsonl
mpqueue export jobs/dead > dead-letters.jsonl
mpqueue export jobs --frame full | ssh host mpqueue import jobs --frame full
"""

# _Writer withholds the last two bytes of its output until the export is complete. In a JSON line,
# these bytes are the closing brace and the newline. An encoded item is longer than two bytes in
# every format, so an interrupted export ends in the middle of an item.
_WITHHELD_BYTES = 2


class _Writer:
    """Writes encoded items, but holds back the last few bytes until finish() is called.

    An interrupted export then ends in the middle of an item, so its reader can tell that it is
    incomplete. This does not help if another program, such as `head`, later cuts a complete export
    between two items. `export_format` describes how the reader detects that case.
    """

    def __init__(self, out: BinaryIO) -> None:
        self._out = out
        self._pending = bytearray()

    def write(self, item: bytes) -> None:
        # Write the first item at once, except for the withheld bytes. If the export were
        # interrupted before any output, it would look like the complete export of an empty queue.
        is_first = not self._pending
        if len(self._pending) + len(item) > PIPE_BUF:
            self._flush()
        self._pending += item
        if is_first:
            self._flush()

    def _flush(self) -> None:
        chunk, self._pending = self._pending, self._pending[-_WITHHELD_BYTES:]
        data = memoryview(chunk)[:-_WITHHELD_BYTES]
        # An interrupted export must not end exactly between two items, where it would look
        # complete. Every boundary between items in `data` lies within the first PIPE_BUF bytes.
        # Write those bytes separately, because a pipe accepts a write of that size atomically. The
        # remaining bytes belong to one item, so a signal may safely interrupt the second write.
        for part in data[:PIPE_BUF], data[PIPE_BUF:]:
            self._out.write(part)
            self._out.flush()

    def finish(self, last_fields: bytes) -> None:
        """Complete the last item, if any, by writing `last_fields` and then the withheld bytes.

        `last_fields` is extra JSON text for the last line, or b"" in a binary format.
        """
        self._flush()
        if self._pending:
            self._out.write(last_fields + self._pending)


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    arguments.add_path(parser)
    arguments.add_start(parser)
    parser.add_argument(
        "--resolved", action="store_true", help="include acked items that are still on disk"
    )
    framing.add_format(parser, "jsonl", export=True)
    key_file.add_allow_plaintext(parser)
    key_file.add_key_file(parser)


def run(args: argparse.Namespace) -> int:
    """Write the selected items, leaving out those that are corrupt or cannot be decrypted.

    Return exit code 5 if any item is corrupt, or else 8 if any cannot be decrypted.
    """
    writer = _Writer(sys.stdout.buffer)
    code, found = exit_codes.OK, 0
    with progress_bar.shown(progress_bar.stdout_is_hidden()), inspect(args.path) as view:
        codec = view.meta.options["codec"]
        # Require the encryption key of an encrypted queue. Ciphertext is bound to its queue, so
        # exported ciphertext could not be imported into another queue.
        key_file.check(args.path, codec, args.key_file)
        if args.format == "u32" and args.key_file is not None and not args.allow_plaintext:
            raise exit_codes.UsageError(
                "--frame u32 cannot record that the queue is encrypted, so `import` could store "
                "the items as plaintext; use --frame full, or pass --allow-plaintext"
            )
        decryptor = key_file.reader(view, args.key_file)
        encode = export_format.encoder(args.format, framing.locator(view.meta), codec)
        # u32 frames have no field for the codec. If stdout is a pipe, use `pipe_format` to announce
        # the codec's name to a `put` or `import` at the other end.
        name, pipe = without_encryption(codec), stdout_pipe.Reader()
        if pipe.exists:
            pipe_format.announce(pipe.descriptor, pipe_format.EXPORT)
            if args.format == "u32" and name != "bytes":
                pipe_format.announce_codec(pipe.descriptor, name)
        for stored in view.items(args.start, unacked_only=not args.resolved):
            found += 1
            try:
                record = key_file.decrypted(stored, decryptor) if decryptor else stored
            except CodecError as error:
                output.report(f"{error}; the item was left out")
                code = exit_codes.UNDECODABLE
                continue
            writer.write(encode(record, record.body))
        if args.format == "full":
            # Also count the items that were left out, so that `import` reports them as missing.
            writer.write(export_format.trailer(found + view.unreadable))
        writer.finish(export_format.LAST if args.format == "jsonl" else b"")
        output.sync_stdout()  # Make the export durable, as the user may destroy the queue next.
        # The reader learns the format from a lock that this process holds on the pipe (see
        # `pipe_format`). Exiting would release the lock, so wait until the output has been read.
        if pipe.is_pipe:
            pipe.wait("the reader cannot detect the format after export has exited")
        if count_dead_letters(args.path) != 0:  # Also warn if the dead letters cannot be counted.
            output.report(
                f"{args.path}: dead letters are not exported; `mpqueue backup` copies them"
            )
        if view.unreadable:
            output.report(
                f"{args.path}: {count(view.unreadable, 'item', 'are')} corrupt and left out; "
                "run `mpqueue verify --deep` for details"
            )
            return exit_codes.CORRUPT
    return code
