"""`mpqueue import`: put items from `mpqueue export` or from another library's queue."""

import argparse
import contextlib
import gc
import hashlib
import itertools
import os
import re
import sys
import zlib
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Any

import mpqueue
from mpqueue._core.stall import Stall
from mpqueue._model import extension, once
from mpqueue._model.content import checksum
from mpqueue._util import progress
from mpqueue._util.plural import count
from mpqueue.cli.formats import export_format, framing, other_queues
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
from mpqueue.codecs.encrypted import without_encryption
from mpqueue.codecs.registry import decode_body, lookup
from mpqueue.exceptions import CodecError, Full, LockTimeout, MpqueueError, NoSpace, TooLarge
from mpqueue.reader import QueueRecord, inspect

EXAMPLES = """
mpqueue import jobs < jobs.jsonl

# Migrate from persist-queue, litequeue or queuelib.
mpqueue import jobs --from old-queue/
"""

BATCH = 1000
"""The number of items per flush when importing from another library's queue."""

_POLL_S = 1.0

_REPEATED = ", so repeating this import would put items twice; if it stops, resume it with --skip"
_UNCHECKED = "unchecked"


def _skip(text: str) -> tuple[int, str]:
    """Parse the value of --skip, N:CHECKSUM, into the number of items and their checksum."""
    if found := re.fullmatch(rf"([0-9]{{1,19}}):([0-9a-f]{{8}}|{_UNCHECKED})", text):
        return int(found[1]), found[2]
    raise argparse.ArgumentTypeError(
        f"{text!r} is not N:CHECKSUM; pass the value that the interrupted import printed, or "
        f"N:{_UNCHECKED} to skip N items without checking that they are the imported ones"
    )


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments to `parser`."""
    arguments.add_path(parser)
    framing.add_format(parser, "jsonl", export=True)
    parser.add_argument(
        "--from",
        dest="source",
        metavar="SOURCE",
        help="read this persist-queue, litequeue or queuelib file or directory, without modifying "
        "it (default: read an export from stdin)",
    )
    parser.add_argument(
        "--table", metavar="NAME", help="table to read if SOURCE has several queues"
    )
    parser.add_argument(
        "--skip",
        metavar="N:CHECKSUM",
        type=_skip,
        help="skip the first N items, to resume an interrupted import; pass the value that it "
        f"printed, or N:{_UNCHECKED} if it was killed",
    )
    parser.add_argument(
        "--partial",
        action="store_true",
        help="accept a JSON Lines export that lacks its last lines, for example because head or "
        "grep removed them",
    )
    parser.add_argument(
        "--allow-plaintext",
        action="store_true",
        help="allow items from an encrypted queue to be stored in an unencrypted one",
    )
    arguments.add_stall_timeout(parser)
    key_file.add_key_file(parser)


def run(args: argparse.Namespace) -> int:
    """Import the items, and report the count even after an error."""
    if args.table is not None and args.source is None:
        raise exit_codes.UsageError("--table requires --from")
    foreign = None if args.source is None else other_queues.read(args.source, args.table)
    skip = args.skip or (0, _UNCHECKED)
    defaults: dict[str, Any] = {"key_window": export_format.KEY_WINDOW}
    batches: Iterator[list[framing.Entry]] = iter(())
    if foreign is None:
        max_item = _max_item(args.path)
        batches = export_format.read(sys.stdin.fileno(), args.format, max_item, args.partial)
        if not queues.exists(args.path):
            if args.format == "u32":
                defaults |= stdin_pipe.codec_options(sys.stdin.fileno())
            if not (first := next(filter(None, batches), [])) and not args.skip:
                output.report(
                    f"{args.path}: not created, because the input is empty and so does not show "
                    "which codec to use"
                )
                return exit_codes.OK
            allowed = args.allow_plaintext or args.key_file is not None
            options, batches = framing.options_for(itertools.chain([first], batches), allowed)
            defaults |= options
    elif not queues.exists(args.path) and (item := next(foreign, None)) is not None:
        # The source is read lazily, so check its first item before creating the queue.
        _encode_foreign(item, arguments.environment_options().get("codec", "bytes"), 1)
        foreign = itertools.chain([item], foreign)
    if not args.allow_plaintext:
        key_file.require_key_in_job(args)
    with (
        progress_bar.shown(),
        key_file.open_or_create(args.path, args.key_file, **defaults) as queue,
        queues.report_unused(queue),
        ThreadPoolExecutor(1) as background,
    ):
        if foreign is not None:
            batches = _entries(foreign, queue.options)
        else:
            batches = framing.decodable(batches, queue.options.codec, sys.stdin.fileno(), skip[0])
        piped = foreign is None and stdin_pipe.is_stream(sys.stdin.fileno())
        if piped:
            job_input.prepare(queue, may_retry=args.format != "u32")
        importer = _Importer(queue, skip, args.allow_plaintext, piped, args.stall_timeout)
        # Save time by collecting garbage less often. The many entries form no reference cycles, so
        # the collections would free nothing.
        thresholds = gc.get_threshold()
        gc.set_threshold(100_000)
        first_step = ""
        try:
            for entries in batches:
                if piped and args.key_file is None and not args.allow_plaintext:
                    pipe_format.refuse_decrypted(sys.stdin.fileno())
                importer.put(entries)
                # Report the progress as a number of items. A regular file on stdin needs no report
                # here, because `stdin_pipe.chunks` reports how much of it has been read.
                if piped or foreign is not None:
                    progress.report("Importing", importer.done)
                # The next read removes these entries from the pipe, and the `mpqueue get` that
                # wrote them then acks its items. Make the copies durable first.
                if piped:
                    importer.flush()
                    stdin_pipe.flush_before_ack(sys.stdin.fileno(), queue)
                else:
                    importer.start_flush(background)
            importer.finish()
        except exit_codes.UsageError, CodecError:
            first_step = "correct the error that is reported below, and then "
            raise
        except TooLarge:
            first_step = (
                f"item {importer.done + 1} is too large; raise the queue's limit with "
                "`mpqueue set`, and then "
            )
            raise
        finally:
            gc.set_threshold(*thresholds)
            try:
                importer.flush()
                if remedy := importer.how_to_resume():
                    output.report(first_step + remedy)
            finally:
                output.report(importer.summary())
    return exit_codes.OK


def _max_item(path: str) -> int:
    """Return the size limit for input items in bytes, which is max_item if the queue exists."""
    if not queues.exists(path):
        return framing.FRAME_MAX
    return int(queues.meta(path).options["max_item"])


def _is_exported(entry: framing.Entry) -> bool:
    """Return whether the entry has the codec fields that `mpqueue export` writes."""
    return entry.codec is not None and entry.body_codec is None


def _may_be_last_copy(entry: framing.Entry) -> bool:
    """Return whether the entry may be the only remaining copy of its item.

    That is so if it was written by a subcommand that removes items from their queue, such as `get`.
    """
    return bool(entry.checksum) and not entry.listed_by and not _is_exported(entry)


class _Importer:
    """Puts batches of items, skipping those that were imported before.

    Repeats are detected with deduplication keys, so only the newest `key_window` items are
    recognized. The test depends on the item:

    - An item with an ID is skipped if an item with the same ID, body, headers, enqueue time and
      location (see `framing.locator`) was imported before. Its deduplication key is not compared,
      because unrelated items may share a key.
    - An item without an ID is skipped if the queue has seen its deduplication key.

    A command such as `get` removes the items that it writes, so the input may hold the last copy of
    an item. Such an item is skipped only if the copy from the earlier import is still in this
    queue. Otherwise, skipping could lose the item. For example, the earlier copy may have been
    moved on to another queue, and then lost when that queue was restored from a backup.
    """

    def __init__(
        self,
        queue: mpqueue.Queue[Any],
        skip: tuple[int, str],
        allow_plaintext: bool,
        piped: bool,
        stall_timeout: float | None,
    ) -> None:
        self._queue = queue
        self._codec = queue.options.codec
        self._window = queue.options.key_window
        self._allow_plaintext = allow_plaintext
        # The _identity() of each stored item that has a deduplication key, loaded on first use.
        self._ids: set[bytes] | None = None
        # This queue's unacked items that were imported or moved, rather than put directly. The dict
        # maps the _identity() of each item to its location in this queue, as "UUID:SEQ".
        # _has_copy() loads it on first use.
        self._queued: dict[bytes, str] | None = None
        # The queue's lowest unresolved sequence number. It is read at most once per batch.
        self._floor: int | None = None
        # The sequence number of the item that _claim() last put, or 0 if it was a duplicate.
        self._seq = 0
        # The number of the flush that will make all puts so far durable.
        self._ticket: int | None = None
        self._skip, self._expected = skip
        self._skipped = 0
        # The CRC of the `done` input entries that were handled so far, for --skip N:CHECKSUM.
        self._checksum = 0
        self._last: framing.Entry | None = None  # The last entry handled so far.
        self._finished = False
        # Whether running this import again would skip every item put so far as a duplicate.
        self._deduplicated = True
        self._piped = piped
        self._stall_timeout = stall_timeout
        self.done = 0
        self._put = 0
        self._waited = self._exceeded = False
        self._uuids = queues.uuids(queues.meta(queue.path))
        self._warned: set[str] = set()
        discarded = queue._counter_stats().items_skipped
        self._key_suffix = f"/{discarded}" if discarded else ""
        # Maps the hash of each recent input line's ID, body and headers to a pair: the due time in
        # the first such line, and the number of such lines so far.
        self._seen: dict[int, tuple[float | None, int]] = {}

    def _identity(self, id: str, enqueued_at: float, content: str, location: str = "") -> bytes:
        """Return the deduplication key by which a repeated import of an item is recognized.

        The key consists of:

        - `id`, `enqueued_at`, and `content`, the checksum of the body and headers. The ID alone is
          not enough, because a queue that was restored to an earlier state reuses IDs.
        - `location`, the "UUID:SEQ" from which a moved item was read. See `framing.locator`.
        - The number of items that this queue has discarded, so that the same export can be imported
          again after `mpqueue purge`.
        """
        return f"{id}@{location}/{int(enqueued_at * 1000)}/{content}{self._key_suffix}".encode()

    def _distinguish(self, entry: framing.Entry) -> framing.Entry:
        """Return the entry, with a new ID if the user seems to have copied its line on purpose.

        A line with the same ID, body and headers as an earlier line is normally skipped as a
        duplicate. However, a user may copy a line of an export and change its due time to schedule
        the same job twice. A repeated line therefore gets a new ID if its due time differs from
        that of the first line, or if its checksum is missing or does not match its body and
        headers.
        """
        line = hash((entry.id, entry.body, entry.headers and str(entry.headers)))
        due_at, copies = self._seen.get(line, (entry.due_at, 0))
        if not copies and len(self._seen) >= export_format.KEY_WINDOW:
            self._seen.clear()
        self._seen[line] = due_at, copies + 1
        if not (copies and entry.id) or (
            due_at == entry.due_at and entry.checksum == checksum(entry.body, entry.headers)
        ):
            return entry
        return entry._replace(id=self._new_id(entry.id, str(copies)), checksum="")

    def put(self, entries: Sequence[framing.Entry]) -> None:
        """Put the entries that --skip does not exclude. The caller must flush them."""
        entries = list(map(self._distinguish, entries))
        first = min(self._skip - self._skipped, len(entries))
        if not all(map(self._is_repeatable, entries[:first])):
            raise exit_codes.UsageError(
                "--skip cannot be used with this pipe, because `mpqueue get` does not repeat "
                "imported items, so new items would be skipped. If the input comes from `get`, "
                "omit --skip; otherwise, redirect the input from a file"
            )
        self._skipped += first
        self.done += first
        self._add_to_checksum(entries[:first])
        if first and self._skipped == self._skip and not self._skip_is_valid():
            raise exit_codes.UsageError(
                f"--skip does not match the first {count(self._skip, 'item')} of the input, so no "
                "item was put. Pass the same input as before or, to resume from a new export, use "
                "`mpqueue export --from SEQ` without --skip"
            )
        before, self._floor = self.done, None
        try:
            self._put_all(entries[first:])
        except KeyboardInterrupt, exit_codes.Terminated:
            # If a signal arrives during a put, its exception can be raised after the item has been
            # stored. Count that item, because the resumed import would otherwise put it again.
            if queues.put_count(self._queue, self._put) > self._put:
                entry = entries[first + self.done - before]
                self._queue.flush()
                self._put += 1
                self.done += 1
                self._warn_of_repeats(entry, entry.key or entry.id.encode() or None)
            raise
        finally:
            self._add_to_checksum(entries[first : first + self.done - before])

    def finish(self) -> None:
        """Record that the input has ended. Raise UsageError if it had fewer items than --skip."""
        if self._skipped < self._skip:
            raise exit_codes.UsageError(
                f"--skip excludes {count(self._skip, 'item')}, but the input has only "
                f"{self._skipped}, so no item was put; pass the same input as before"
            )
        self._finished = True

    def _add_to_checksum(self, entries: Sequence[framing.Entry]) -> None:
        if entries:
            data = b"\n".join([each.id.encode() + each.body for each in entries]) + b"\n"
            self._checksum = zlib.crc32(data, self._checksum)
            self._last = entries[-1]

    def _skip_is_valid(self) -> bool:
        return self._expected in (_UNCHECKED, f"{self._checksum:08x}")

    def _put_all(self, entries: Sequence[framing.Entry]) -> None:
        for entry in self._put_ordinary(entries):
            framing.check_codec(entry.codec, self._codec, self._allow_plaintext)
            try:
                key = self._put_one(entry)
            except MpqueueError:
                raise
            except ValueError as error:
                raise job_input.refusal(self._queue.path, error) or exit_codes.InvalidInput(
                    f"item {self.done + 1} cannot be put: {error}"
                    + framing.put_before(self.done + 1)
                ) from None
            self._put += self._seq != 0
            self.done += 1
            self._warn_of_repeats(entry, key)

    def _put_ordinary(self, entries: Sequence[framing.Entry]) -> Iterator[framing.Entry]:
        """Put the simple entries directly, and yield each other entry for the caller to put.

        Most entries of an export are simple: they come from another queue with the same codec, were
        not edited or moved, and have no deduplication key. Each is put with its `_identity()` as
        the deduplication key. The order of the entries is preserved. Even a simple entry is yielded
        in these cases:

        - Its put would block or is refused. The caller then flushes and waits, or reports an error.
        - The queue drops it as a duplicate, but `_may_be_last_copy` is true. The caller then checks
          that the earlier copy is still queued.
        - The queue is encrypted or has no `key_window`.
        - The index `_queued` has been loaded. Only the caller's puts keep that index up to date.
        """
        if not self._window or self._queue._encode is not None:
            yield from entries
            return
        claim, own, window = self._queue._claim, self._uuids, self._window
        codecs = (self._codec, None)
        for entry in entries:
            body, headers, key, _, metadata, codec, location, _, id, content, _ = entry
            edited = content != checksum(body, headers)
            special = edited or key or location or not id or id[:32] in own or codec not in codecs
            if special or self._queued is not None:  # Only _put_one() updates `_queued`.
                yield entry
                continue
            identity = self._identity(id, metadata.enqueued_at / 1e9 if metadata else 0, content)
            try:
                seq, ticket = claim(body, headers, 0, identity, None, metadata, True)
            except Full, LockTimeout, NoSpace, ValueError:
                yield entry
                continue
            if ticket != self._ticket:
                self._need_flush(ticket)
            if not seq and _may_be_last_copy(entry):
                yield entry
                continue
            self._put += seq != 0
            self.done += 1
            if self.done > window and not self._exceeded:
                self._warn_of_repeats(entry, identity)

    def _is_repeatable(self, entry: framing.Entry) -> bool:
        """Return whether running the command again would read this entry again.

        `mpqueue get` removes the items that it writes, so a second run of `get | import` reads
        different entries. The result is therefore False if the input is a pipe, unless the entry
        comes from `mpqueue export`.
        """
        return not self._piped or _is_exported(entry)

    def start_flush(self, background: Executor) -> None:
        """Start a flush in the background, so that the next batch can be parsed meanwhile.

        If this flush fails, the next call to `flush` raises the error.
        """
        if self._ticket is not None:
            background.submit(self._queue._await_flush, self._ticket)

    def flush(self) -> None:
        """Wait until the items that were put are as durable as the queue's policy requires."""
        if self._ticket is not None:
            self._queue._await_flush(self._ticket)
            self._ticket = None

    def _encrypted(self, entry: framing.Entry) -> framing.Entry:
        encode, metadata = self._queue._encode, entry.metadata
        if encode is None:
            return entry
        if metadata is not None and metadata.history:
            history = key_file.map_failures(metadata.history, self._queue._cipher.encrypt_reason)
            metadata = metadata._replace(history=history)
        body = bytes(encode(entry.body))
        headers = entry.headers and once.for_body(entry.headers, entry.body, body)
        return entry._replace(body=body, headers=headers, metadata=metadata)

    def _put_one(self, entry: framing.Entry) -> bytes | None:
        """Put the item unless it is a duplicate. Return the deduplication key used, or None."""
        content, entry = checksum(entry.body, entry.headers), self._encrypted(entry)
        if entry.listed_by == "dead" and not self._window:
            # The entry is a dead letter, and this queue does not accept deduplication keys. The
            # entry's key can be dropped, because it was released when the item was dead-lettered.
            entry = entry._replace(key=None)
        if entry.metadata is None or not entry.id:
            self._claim(entry, entry.key)
            return entry.key
        metadata, own = entry.metadata, entry.id.startswith(self._uuids)
        if content != entry.checksum:
            self._warn("some items get new ids, because they were edited or have no checksum")
            id = self._new_id(entry.id, content)
            metadata = metadata._replace(origin=extension.pack_origin(id))
            entry = entry._replace(id=id, metadata=metadata)
        item = entry.id, metadata.enqueued_at / 1e9, content
        identity = self._identity(*item, entry.location)
        key = self._put_once(entry, identity, own)
        if (
            not self._seq
            and _may_be_last_copy(entry)
            and not self._has_copy(self._identity(*item), entry.location)
        ):
            key = self._put_once(entry, identity + os.urandom(8).hex().encode(), True)
        if self._seq and self._queued is not None:
            self._queued[self._identity(*item)] = f"{self._queue.uuid}:{self._seq}"
            if (self._put + 1) % export_format.KEY_WINDOW == 0:
                self._queued = None  # Limit the memory that a long-running import uses.
        return key

    def _put_once(self, entry: framing.Entry, identity: bytes, returning: bool) -> bytes | None:
        """Put the item unless it was imported before. Return the deduplication key used, or None.

        `identity` is the item's `_identity()`. `returning` is true if the item originated in this
        queue or is known to have been imported into it before.
        """
        if entry.key is None:
            return self._claim_first(entry, [identity] if self._window else [])
        if entry.location or returning:
            # The item may have passed through this queue before, in which case the queue may still
            # remember its deduplication key. Add a prefix to the key, so that the item is not
            # mistaken for a duplicate.
            return self._put_qualified(entry, entry.key, identity)
        return self._put_keyed(entry, entry.key, identity)

    def _new_id(self, id: str, content: str) -> str:
        """Return a new ID for an edited item, so that it is not skipped as a duplicate.

        The new ID is a hash of `id` and `content`, so a repeated import produces the same one.
        `content` is the item's checksum, or the copy number of a repeated line. In an encrypted
        queue, the hash also depends on the encryption key, because IDs are stored unencrypted and
        must not reveal the checksum.
        """
        source = f"{id}/{content}".encode()
        if self._queue._cipher is not None:
            source = self._queue._cipher.encrypt_key(source)
        return hashlib.sha256(source).hexdigest()[:32] + id[32:]

    def _put_qualified(self, entry: framing.Entry, key: bytes, identity: bytes) -> bytes | None:
        """Put the item with `identity` prefixed to its deduplication key, and return the key used.

        The prefix is removed when the key is read back. If the combined key is too long, the item
        is put without its own key, with a warning.
        """
        qualified = identity + b"\0" + key
        used = self._claim_first(entry, [qualified, identity])
        if used != qualified:
            self._warn(f"item {entry.id} was imported without its key, which is too long")
        return used

    def _put_keyed(self, entry: framing.Entry, key: bytes, identity: bytes) -> bytes | None:
        """Put the item with its own deduplication key, and return the key used.

        The queue drops the put if it has seen that key before. If this same item is already stored,
        nothing more is needed. Otherwise, an unrelated item may have used the key, so put the item
        again with `identity` prefixed to the key.
        """
        used: bytes | None = key
        if not self._claim(entry, key) and identity not in self._stored_ids():
            self._warn(
                "some deduplication keys are already in use, by other items or by items that are "
                "no longer stored; the new items are imported anyway"
            )
            used = self._put_qualified(entry, key, identity)
        if self._ids is not None:
            self._ids.add(identity)
        return used

    def _stored_ids(self) -> set[bytes]:
        if self._ids is None:
            self.flush()
            with inspect(self._queue.path) as view:
                items = view._items(unacked_only=bool(self._key_suffix))
                self._ids = {id for each in items if each.key for id in self._identities(each)}
        return self._ids

    def _has_copy(self, identity: bytes, source: str) -> bool:
        """Return whether this queue has an unacked copy of the item, other than the one being read.

        Only an item that was moved or imported counts as a copy. `identity` is the item's
        `_identity()` without a location. `source` is the location, as "UUID:SEQ", from which the
        input entry was read. A copy at that location does not count: in `get A | import A`, `get`
        is about to ack it.
        """
        if self._queued is None:
            self.flush()
            with inspect(self._queue.path) as view:
                locate = framing.locator(view.meta)
                self._queued = {
                    id: location
                    for each in view._items()
                    # The location is "" unless the item was moved or imported.
                    if (location := locate(each))
                    for id in self._identities(each)
                }
        if self._floor is None:
            self._floor = self._queue._counter_stats().floor
        found = self._queued.get(identity, source)
        return found != source and int(found.rpartition(":")[2]) >= self._floor

    def _identities(self, record: QueueRecord) -> list[bytes]:
        """Return the `_identity()` values of a stored item, or [] if it cannot be decrypted."""
        with contextlib.suppress(CodecError):
            body = self._plaintext(record.body)
            content = checksum(body, once.for_body(record.headers, record.body, body))
            # If the item's input line had no enqueue time, its identity was computed with the time
            # 0. Return that identity too.
            return [self._identity(record.id, at, content) for at in (record.enqueued_at, 0)]
        return []

    def _plaintext(self, body: bytes) -> bytes:
        return body if self._queue._encode is None else bytes(decode_body(self._queue, body, "", 0))

    def _claim_first(self, entry: framing.Entry, candidates: list[bytes]) -> bytes | None:
        """Put the item with the first of the candidate deduplication keys that is short enough.

        Return the key that was used. If no candidate fits, put the item without a key and return
        None.
        """
        for key in candidates:
            try:
                self._claim(entry, key)
            except MpqueueError:
                raise
            except ValueError:
                continue
            return key
        self._claim(entry, None)
        return None

    def _claim(self, entry: framing.Entry, key: bytes | None) -> bool:
        """Put the item without flushing it. Return False if it was dropped as a duplicate.

        If the put raises Full or LockTimeout, flush the earlier items and keep retrying. Raise that
        error once no space has been freed for the time given by --stall-timeout. If the disk is
        full, raise NoSpace at once.
        """
        claim, metadata = self._queue._claim, entry.metadata or framing.Metadata()
        derived = key not in (None, entry.key)
        stall = Stall(self._queue, self._stall_timeout)
        while True:
            # Do not wait for space while earlier items are unflushed. Only the flush of those items
            # wakes the consumer, so until then the consumer would not free any space.
            wait = _POLL_S if self._ticket is None else 0
            try:
                seq, ticket = claim(entry.body, entry.headers, wait, key, None, metadata, derived)
                break
            except NoSpace:
                output.report("the disk is full; free some space")
                raise
            except (Full, LockTimeout) as error:
                if not wait:
                    self.flush()
                    continue
                if cause := stall.cause():
                    output.report(cause)
                    raise
                if not self._waited:
                    self._waited = True
                    output.report(f"waiting: {error}")
        self._need_flush(ticket)
        self._seq = seq
        return seq != 0

    def _need_flush(self, ticket: int | None) -> None:
        """Record that `flush` must wait for the flush with the number `ticket`.

        Only the highest number is kept, because a later flush also covers all earlier puts.
        """
        if ticket is not None and ticket >= (self._ticket or 0):
            self._ticket = ticket

    def how_to_resume(self) -> str | None:
        """Return advice on how to resume the import, or None if it finished or made no progress.

        If deduplication will recognize the imported items, the advice is simply to run the command
        again. --skip is the second choice, because it needs identical input, and a new export would
        omit the items that were acked in the meantime.
        """
        last = self._last
        if self._finished or last is None or self.done == self._skipped:
            return None
        by_count = f"resume with --skip {self.done}:{self._checksum:08x}"
        if not self._is_repeatable(last):
            return (
                "if the input came from `get`, run `mpqueue get` again; otherwise, save the input "
                f"in a file and {by_count}"
            )
        if self._deduplicated and not self._skipped and not _may_be_last_copy(last):
            return "run the same command again, which skips the items that were already imported"
        if not _is_exported(last) or not last.id:
            return by_count
        seq = int((last.location or last.id).rpartition(":")[2]) + 1
        return (
            f"{by_count}. If the input was an export in its original order, you can instead import "
            f"the output of `mpqueue export --from {seq}` without --skip"
        )

    def _warn_of_repeats(self, entry: framing.Entry, key: bytes | None) -> None:
        """Warn if running the same import again would put items twice.

        Also warn if the item originated in this queue, which may still contain it. The check runs
        during the import, so that the warning appears even if the import is killed.
        """
        if not self._is_repeatable(entry):
            self._deduplicated = False
        elif self._window is None:
            self._warn_not_deduplicated("the queue has no key_window")
        elif key is None:
            self._warn_not_deduplicated("some items were stored without a key for deduplication")
        elif self.done > self._window and not self._exceeded:
            self._exceeded = True
            self._warn_not_deduplicated(
                f"the input has more items than key_window ({self._window})"
            )
        if entry.id.startswith(self._uuids):
            self._warn("some items originated in this queue; unacked ones may now be queued twice")

    def _warn_not_deduplicated(self, cause: str) -> None:
        self._deduplicated = False
        self._warn(cause + _REPEATED)

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            output.report(f"{self._queue.path}: {text}")

    def summary(self) -> str:
        """Return a summary of how many items were put and skipped."""
        put = queues.put_count(self._queue, self._put)
        text = f"{self._queue.path}: {count(put, 'item', 'were')} put"
        if (known := self.done - self._skipped - put) > 0:
            text += f", {known} already imported"
        if self._skipped:
            text += f", {self._skipped} skipped by --skip"
        return text if self._ticket is None else f"{text}, but they may not be durable"


def _entries(
    foreign: Iterator[other_queues.ForeignItem], options: mpqueue.Options
) -> Iterator[list[framing.Entry]]:
    number = itertools.count(1)
    while True:
        entries: list[framing.Entry] = []
        try:
            for item in itertools.islice(foreign, BATCH):
                body = _encode_foreign(item, options.codec, next(number))
                metadata = framing.Metadata(enqueued_at=item.enqueued_at)
                # `item.key` is the row ID in the other library's queue. It is used as the
                # deduplication key only to detect a repeated import.
                key = item.key if options.key_window else None
                entries.append(framing.Entry(body, None, key, metadata=metadata))
        except BaseException:
            yield entries  # The valid entries before the error are still put.
            raise
        if not entries:
            return
        yield entries


def _encode_foreign(item: other_queues.ForeignItem, codec: str, number: int) -> bytes:
    """Encode an item from another library with the queue's codec, without encrypting it."""
    name, value = without_encryption(codec), item.value
    needs_bytes = name.removesuffix("+zstd") in ("bytes", "json")
    if isinstance(value, str) and needs_bytes and not item.is_object:
        value = value.encode()
    if name == "bytes" and isinstance(value, str):
        return value.encode()
    if name == "bytes" and not isinstance(value, bytes):
        raise exit_codes.UsageError(
            f"item {number} is a {type(value).__name__}, but the queue stores bytes"
            f"{framing.put_before(number)}. Import into a queue created with "
            f"`mpqueue init --codec json --key-window {export_format.KEY_WINDOW}`"
        )
    try:
        target = lookup(name)
        if name in ("json", "json+zstd") and not item.is_object:
            # The other library stored the item as serialized JSON, so validate the JSON and keep
            # its exact bytes.
            lookup("json").decode(value)
            return bytes(value if name == "json" else lookup("bytes+zstd").encode(value))
        try:
            body = bytes(target.encode(value))
        except TypeError:
            if item.is_object or not isinstance(value, str):
                raise
            # A plugin codec that accepts only bytes receives UTF-8, as the codec "bytes" does.
            body = bytes(target.encode(value := value.encode()))
        decoded = target.decode(body)
        if decoded != value and repr(decoded) != repr(value):  # repr() handles NaN != NaN.
            raise ValueError("its value would change (use the codec unsafe-pickle)")
        return body
    except Exception as error:  # A plugin codec can raise any type of exception.
        raise exit_codes.UsageError(
            f"item {number} cannot be stored as {name}: {error}{framing.put_before(number)}"
        ) from None
