"""`mpqueue import`: put what `mpqueue export` wrote, or what lies in a queue of another package."""

from __future__ import annotations

import argparse
import itertools
import sys
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from mpqueue._words import count
from mpqueue.cli import common, exported, foreign, keys, records
from mpqueue.exceptions import MpqueueError

if TYPE_CHECKING:
    import mpqueue

TOGETHER = 1000
"""Items of another package's queue that one flush serves."""

_REPEATED = ", so a repeated import puts items twice; --skip N goes on behind those that were put"


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds arguments."""
    common.add_path(parser)
    records.add_format(parser, "jsonl", ("jsonl", "frame"), ("u32", "full"))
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
        type=common.number(0, common.COUNT_MAX),
        default=0,
        help="leave out the first N items: an import before has put them",
    )
    keys.add_key_file(parser)


def run(args: argparse.Namespace) -> int:
    """Waits while there is no room. Says how many items are in the queue, also when it fails."""
    if args.table is not None and args.source is None:
        raise common.UsageError("--table is of a queue that --from names")
    found = None if args.source is None else foreign.read(args.source, args.table)
    with keys.open_or_make(args.path, args.key_file, key_window=exported.KEY_WINDOW) as queue:
        if found is None:
            most = queue.options.max_item
            batches = exported.read(sys.stdin.fileno(), args.format, most)
        else:
            batches = _entries(found, queue.options.codec)
        importer = _Importer(queue, args.skip)
        try:
            for entries in batches:
                importer.put(entries)
        finally:
            common.say(importer.report())
    return common.OK


class _Importer:
    """Puts batches, each with one flush, and counts."""

    def __init__(self, queue: mpqueue.Queue[Any], skip: int) -> None:
        self._queue = queue
        self._window = queue.options.key_window
        self._owners: OrderedDict[bytes, bytes] = OrderedDict()  # key: origin of who had it first
        self._left_out = skip
        self._done = 0
        self._uuid = bytes.fromhex(queue.uuid)
        self._warned: set[str] = set()

    def put(self, entries: Sequence[records.Entry]) -> None:
        """Returns when they are as durable as the queue's policy has it."""
        keyed = [(entry, self._key_of(entry)) for entry in entries]
        first = min(self._left_out, len(entries))
        self._left_out -= first
        self._done += first
        newest: int | None = None
        encode = self._queue._encode
        try:
            for entry, key in keyed[first:]:
                body = entry.body if encode is None else encode(entry.body)
                try:
                    flush, used = self._claim(body, entry, key)
                except MpqueueError:
                    raise
                except ValueError as error:
                    raise common.UsageError(
                        f"item {self._done + 1} cannot be put: {error}; those before it were"
                    ) from None
                newest = flush if flush is not None else newest
                self._done += 1
                self._warn_of_repeats(entry, used)
        finally:
            if newest is not None:
                self._queue._await_flush(newest)

    def _claim(
        self, body: Any, entry: records.Entry, key: bytes | None
    ) -> tuple[int | None, bytes | None]:
        """Puts one; returns the flush to wait for, and the key that it got."""
        past = entry.past
        try:
            put = self._queue._claim(body, entry.headers, common.DURATION_MAX, key, None, past)
        except ValueError:
            if past is None or not past.origin or key != exported.id_as_key(past.origin):
                raise
            # Its headers may leave no room for a key that it did not have when it was first put.
            return self._claim(body, entry, None)
        return put[1], key

    def _warn_of_repeats(self, entry: records.Entry, key: bytes | None) -> None:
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
            common.say(f"{self._queue.path}: {text}")

    def _key_of(self, entry: records.Entry) -> bytes | None:
        """Items have one key where their queue had forgotten it in between: all of them count."""
        if self._window is None:
            return None
        origin = entry.past.origin if entry.past is not None else b""
        if entry.key is None or not origin:
            return entry.key
        if len(self._owners) > 2 * self._window:
            self._owners.popitem(last=False)
        first = self._owners.setdefault(entry.key, origin)
        return entry.key if first == origin else exported.id_as_key(origin)

    def report(self) -> str:
        """What is in the queue now, and how to go on behind it."""
        own = self._queue.incarnation
        members = (m.items_enqueued for m in self._queue.members() if m.incarnation == own)
        put = next(members, self._done)
        text = f"{self._queue.path}: {count(put, 'item', 'were')} put"
        if self._done > put:
            text += f", {self._done - put} had been before"
        return text


def _entries(found: Iterator[foreign.Found], codec: str) -> Iterator[list[records.Entry]]:
    number = itertools.count(1)
    while True:
        entries: list[records.Entry] = []
        try:
            for item in itertools.islice(found, TOGETHER):
                body = _stored(item.value, codec, next(number)) if item.is_object else item.value
                past = records.Past(enqueued_at=item.enqueued_at)
                entries.append(records.Entry(body, None, item.key, past=past))
        except BaseException:
            yield entries  # what was good before it is put all the same
            raise
        if not entries:
            return
        yield entries


def _stored(value: Any, codec: str, number: int) -> bytes:
    """An object in the form that the queue's codec has within its encryption."""
    from mpqueue.codecs.registry import lookup

    name = codec.removesuffix("+aes")
    if name == "bytes" and isinstance(value, str):
        return value.encode()
    if name == "bytes" and not isinstance(value, bytes):
        raise common.UsageError(
            f"item {number} is a {type(value).__name__}, and the queue takes bytes: make one with "
            f"`mpqueue init --codec json --key-window {exported.KEY_WINDOW}` first; the items "
            "before it were put"
        )
    try:
        return bytes(lookup(name).encode(value))
    except (TypeError, ValueError) as error:
        raise common.UsageError(
            f"item {number} cannot be stored as {name}: {error}; the items before it were put"
        ) from None
