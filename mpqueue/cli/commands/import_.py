"""`mpqueue import`: put what `mpqueue export` wrote, or what lies in a queue of another package."""

from __future__ import annotations

import argparse
import itertools
import os
import sys
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from mpqueue._util.plural import count
from mpqueue.cli.formats import export_format, framing, other_queues
from mpqueue.cli.support import arguments, exit_codes, key_file, output
from mpqueue.exceptions import Full, LockTimeout, MpqueueError

if TYPE_CHECKING:
    import mpqueue

TOGETHER = 1000
"""Items of another package's queue that one flush serves."""

_REPEATED = ", so a repeated import puts items twice; --skip N goes on behind those that were put"


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds arguments."""
    arguments.add_path(parser)
    framing.add_format(parser, "jsonl", ("jsonl", "frame"), ("u32", "full"))
    parser.add_argument(
        "--from",
        dest="source",
        metavar="OTHER",
        help="not stdin but the directory or file of a persist-queue, litequeue or queuelib, which "
        "stays as it is",
    )
    parser.add_argument("--table", metavar="T", help="which one, where OTHER holds several queues")
    parser.add_argument(
        "--skip",
        metavar="N",
        type=arguments.int_range(0, arguments.COUNT_MAX),
        default=0,
        help="leave out the first N items: an import before has put them",
    )
    parser.add_argument(
        "--allow-plaintext",
        action="store_true",
        help="allow items from an encrypted queue to be stored in an unencrypted one",
    )
    key_file.add_key_file(parser)


def run(args: argparse.Namespace) -> int:
    """Waits while there is no room. Says how many items are in the queue, also when it fails."""
    if args.table is not None and args.source is None:
        raise exit_codes.UsageError("--table is of a queue that --from names")
    found = None if args.source is None else other_queues.read(args.source, args.table)
    defaults: dict[str, Any] = {"key_window": export_format.KEY_WINDOW}
    batches: Iterator[list[framing.Entry]] = iter(())
    if found is None:
        batches = export_format.read(sys.stdin.fileno(), args.format, _max_item(args.path))
        first = next(filter(None, batches), [])
        batches = itertools.chain([first], batches)
        if first and first[0].codec and not _exists(args.path):
            # Recording a name runs no code: an unsafe codec is used only by callers that name it.
            defaults["codec"] = first[0].codec.removesuffix("+aes")
            if args.key_file is None:
                framing.check_codec(first[0].codec, defaults["codec"], args.allow_plaintext)
    with key_file.open_or_make(args.path, args.key_file, **defaults) as queue:
        if found is not None:
            batches = _entries(found, queue.options.codec)
        importer = _Importer(queue, args.skip, args.allow_plaintext)
        try:
            for entries in batches:
                importer.put(entries)
        finally:
            output.report(importer.report())
    return exit_codes.OK


def _exists(path: str) -> bool:
    return os.path.exists(os.path.join(path, "meta"))


def _max_item(path: str) -> int:
    """Return the size of the largest item that is worth reading."""
    from mpqueue.reader import inspect

    if not _exists(path):
        return framing.FRAME_MAX
    with inspect(path) as view:
        return int(view.meta.options["max_item"])


class _Importer:
    """Puts batches, each with one flush, and counts.

    An item is identified by its id, not by its dedup key: unrelated items may share a key.
    """

    def __init__(self, queue: mpqueue.Queue[Any], skip: int, allow_plaintext: bool) -> None:
        self._queue = queue
        self._codec = queue.options.codec
        self._window = queue.options.key_window
        self._allow_plaintext = allow_plaintext
        self._ids: set[bytes] | None = None  # of keyed items in the queue; read on demand
        self._ticket: int | None = None
        self._left_out = skip
        self._done = 0
        self._put = 0
        self._waited = False
        self._uuid = bytes.fromhex(queue.uuid)
        self._warned: set[str] = set()

    def put(self, entries: Sequence[framing.Entry]) -> None:
        """Returns when they are as durable as the queue's policy has it."""
        first = min(self._left_out, len(entries))
        self._left_out -= first
        self._done += first
        try:
            for entry in entries[first:]:
                framing.check_codec(entry.codec, self._codec, self._allow_plaintext)
                try:
                    key = self._put_one(self._encrypted(entry))
                except MpqueueError:
                    raise
                except ValueError as error:
                    raise exit_codes.UsageError(
                        f"item {self._done + 1} cannot be put: {error}; those before it were"
                    ) from None
                self._done += 1
                self._warn_of_repeats(entry, key)
        finally:
            self._flush()

    def _flush(self) -> None:
        ticket, self._ticket = self._ticket, None
        if ticket is not None:
            self._queue._await_flush(ticket)

    def _encrypted(self, entry: framing.Entry) -> framing.Entry:
        encode, past = self._queue._encode, entry.past
        if encode is None:
            return entry
        if past is not None and past.history:
            history = key_file.map_failures(past.history, self._queue._cipher.encrypt_reason)
            past = past._replace(history=history)
        return entry._replace(body=bytes(encode(entry.body)), past=past)

    def _put_one(self, entry: framing.Entry) -> bytes | None:
        """Put the item unless it is a repeat, and return the dedup key that was used."""
        if entry.past is None or not entry.past.origin:
            key = entry.key if self._window else None
            self._claim(entry, key)
            return key
        identity = export_format.id_as_key(entry.past.origin)
        if entry.key is not None:
            return self._put_keyed(entry, entry.key, identity)
        return self._claim_first(entry, [identity] if self._window else [])

    def _put_keyed(self, entry: framing.Entry, key: bytes, identity: bytes) -> bytes | None:
        """Raises OptionsMismatch if the queue cannot store dedup keys."""
        used: bytes | None = key
        if not self._claim(entry, key) and identity not in self._stored_ids():
            self._warn(
                "some dedup keys are already in use, by other items or by items that are no longer "
                "stored; the new items are imported anyway"
            )
            qualified = identity + b"\0" + key  # Readers strip the prefix.
            used = self._claim_first(entry, [qualified, identity])
            if used != qualified:
                self._warn(
                    f"item {identity.decode()} lost its dedup key, which is too long to share"
                )
        if self._ids is not None:
            self._ids.add(identity)
        return used

    def _stored_ids(self) -> set[bytes]:
        from mpqueue.reader import inspect

        if self._ids is None:
            self._flush()
            with inspect(self._queue.path) as view:
                self._ids = {
                    each.id.encode() for each in view.items(unacked_only=False) if each.key
                }
        return self._ids

    def _claim_first(self, entry: framing.Entry, candidates: list[bytes]) -> bytes | None:
        """Put the item with the first key that fits beside its headers, or else without one."""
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
        """Put the item without flushing. Return False if it was deduplicated."""
        claim, past = self._queue._claim, entry.past or framing.Past()
        try:
            seq, ticket = claim(entry.body, entry.headers, 1.0, key, None, past)
        except (Full, LockTimeout) as error:
            self._flush()
            if not self._waited:
                self._waited = True
                output.report(f"waiting: {error}")
            seq, ticket = claim(entry.body, entry.headers, arguments.DURATION_MAX, key, None, past)
        if ticket is not None:
            self._ticket = max(ticket, self._ticket or 0)
        self._put += seq != 0
        return seq != 0

    def _warn_of_repeats(self, entry: framing.Entry, key: bytes | None) -> None:
        """At once: an import that is killed is the one that will be repeated."""
        if self._window is None:
            self._warn("it has no key_window" + _REPEATED)
        elif key is None:
            self._warn("there are items without a key or an id that serves as one" + _REPEATED)
        elif self._done > self._window:
            self._warn(f"these are more items than its key_window, {self._window}" + _REPEATED)
        if entry.past is not None and entry.past.origin.startswith(self._uuid):
            self._warn("items were exported from this queue: those not acked may be there twice")

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            output.report(f"{self._queue.path}: {text}")

    def report(self) -> str:
        """What is in the queue now, and how to go on behind it."""
        own = self._queue._incarnation
        members = (m.items_enqueued for m in self._queue.members() if m.incarnation == own)
        put = next(members, self._put)
        text = f"{self._queue.path}: {count(put, 'item', 'were')} put"
        if self._done > put:
            text += f", {self._done - put} had been before"
        return text


def _entries(found: Iterator[other_queues.Found], codec: str) -> Iterator[list[framing.Entry]]:
    number = itertools.count(1)
    while True:
        entries: list[framing.Entry] = []
        try:
            for item in itertools.islice(found, TOGETHER):
                body = _stored(item, codec, next(number))
                past = framing.Past(enqueued_at=item.enqueued_at)
                entries.append(framing.Entry(body, None, item.key, past=past))
        except BaseException:
            yield entries  # what was good before it is put all the same
            raise
        if not entries:
            return
        yield entries


def _stored(item: other_queues.Found, codec: str, number: int) -> bytes:
    """An object in the form that the queue's codec has within its encryption."""
    from mpqueue.codecs.registry import lookup

    name, value = codec.removesuffix("+aes"), item.value
    if name == "bytes" and isinstance(value, str):
        return value.encode()
    if name == "bytes" and not isinstance(value, bytes):
        raise exit_codes.UsageError(
            f"item {number} is a {type(value).__name__}, and the queue takes bytes: make one with "
            f"`mpqueue init --codec json --key-window {export_format.KEY_WINDOW}` first; the items "
            "before it were put"
        )
    try:
        target = lookup(name)
        if name == "json" and not item.is_object:  # The source stored serialized JSON.
            target.decode(value)
            return bytes(value)
        body = bytes(target.encode(value))
        decoded = target.decode(body)
        if decoded != value and repr(decoded) != repr(value):  # NaN differs from itself.
            raise ValueError("its value would change (use the codec unsafe-pickle)")
        return body
    except (TypeError, ValueError) as error:
        raise exit_codes.UsageError(
            f"item {number} cannot be stored as {name}: {error}; the items before it were put"
        ) from None
