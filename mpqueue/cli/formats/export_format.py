"""The formats that `export` writes and `import` reads, which carry each item's metadata.

The default is JSON Lines. Each line ends with the field `export_line`, which counts from 1, and the
last one adds `export_last`. There is no header or trailer, so that every line is an item.

With `--frame full`, each item consists of a u32 frame length, a u32 extension length, the extension
(the item's encoded metadata) and the body. docs/reference/format.md describes extensions. The
extension starts with the item's ID and a hash of the rest of the frame. The last frame is a
trailer, which consists of `framing.TRAILER` and the u64 number of items, including any that could
not be exported. Exports from earlier versions have neither hashes nor a trailer.

Both commands also accept `--frame u32`, which carries only the bodies.
"""

import base64
import functools
import itertools
import re
import struct
import time
from collections.abc import Iterator, Mapping
from math import floor
from typing import Annotated, Any

import msgspec

from mpqueue._model import extension, layout
from mpqueue._model.content import checksum
from mpqueue._native import xxh64
from mpqueue._util.plural import count
from mpqueue.cli.formats import framing
from mpqueue.cli.support import output
from mpqueue.cli.support.exit_codes import UsageError
from mpqueue.reader.inspect import QueueRecord

KEY_WINDOW = 100_000
"""The key_window of a queue that `import` creates, unless MPQUEUE_KEY_WINDOW is set."""

LAST = b', "export_last": true'
"""The final field of the last line of a JSON Lines export."""

EXTENSION_MAX = 1 << 16
_ID = re.compile(r"([0-9a-f]{32}):(\d{1,19}):(\d{1,19})")
_LOCATION = re.compile(r"([0-9a-f]{32}:\d{1,20})?", re.ASCII)
_SECONDS_MAX = (1 << 63) / 1e9
_FIELDS = (
    *("seq", "id", "key", "key_base64", "attempts", "failures", "location", "checksum"),
    *("export_line", "export_last"),
)
_LINE_END = re.compile(rb', "export_line": (\d+)(%s)?}\r?$' % LAST)
_LINE_END_MAX = 80
_NOT_FULL = "is corrupt, or is not in the format that `export --frame full` writes"
_COPIED = (layout.EXT_HEADERS, layout.EXT_HISTORY)
# A frame's hash occupies this range of bytes, counted from the end of the frame's length field. The
# hash directly follows _HASH_PREFIX, which is the type and length of the hash's extension entry.
_HASH_START, _HASH_END = 48, 56
_HASH_PREFIX = struct.pack("<HH", framing.EXT_FRAME_HASH, 8)
_UNHASHED_TYPES = {*range(1, layout.EXT_REDRIVEN + 1), framing.EXT_CHECKSUM, framing.EXT_LOCATION}
_pack_origin = struct.Struct("<24sQ").pack
_new = tuple.__new__  # This is several times faster than calling a named tuple's class.


class _OrdinaryLine(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The line that `export` writes for an item that has not been delayed, retried or moved."""

    seq: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
    id: str
    enqueued_at: Annotated[float, msgspec.Meta(ge=0, lt=_SECONDS_MAX)]
    attempts: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
    headers: dict[str, str]
    key: str | None = None
    body: str | msgspec.UnsetType = msgspec.UNSET
    body_base64: bytes | msgspec.UnsetType = msgspec.UNSET
    codec: str | None = None
    checksum: str = ""
    export_line: int = 0
    export_last: bool = False


_decode_ordinary = msgspec.json.Decoder(_OrdinaryLine).decode


def encoder(form: str, locate: framing.Locator, codec: str) -> framing.Encoder:
    """Return a function that formats a QueueRecord and its decrypted body for an export.

    `form` is "jsonl", "full" or "u32". `locate` comes from `framing.locator`, and `codec` is the
    name of the queue's codec.
    """
    if form == "full":
        return functools.partial(_full_frame, locate, codec)
    encode, numbers = framing.encoder(form, locate, codec=codec), itertools.count(1)
    if form == "u32":
        return encode
    line = b'%s, "export_line": %d}\n'
    return lambda record, body: line % (encode(record, body)[:-2], next(numbers))


def _full_frame(locate: framing.Locator, codec: str, record: QueueRecord, body: bytes) -> bytes:
    entries = {
        layout.EXT_ORIGIN: extension.pack_origin(record.id),
        framing.EXT_FRAME_HASH: bytes(8),
        layout.EXT_CONTENT_TYPE: codec.encode(),
        layout.EXT_ENQUEUED: extension.pack_time(_ns(framing.put_time(record))),
        framing.EXT_CHECKSUM: checksum(body, record.headers).encode(),
    }
    if location := locate(record):
        entries[framing.EXT_LOCATION] = location.encode()
    if record.attempts:
        entries[layout.EXT_ATTEMPTS] = extension.pack_attempts(record.attempts)
    if record.due_at is not None:
        entries[layout.EXT_NOT_BEFORE] = extension.pack_time(_ns(record.due_at))
    if record.key is not None:
        entries[layout.EXT_KEY] = record.key
    entries.update({kind: record.extension[kind] for kind in _COPIED if kind in record.extension})
    packed = extension.pack(entries)
    head = struct.pack("<I", len(packed)) + packed
    before, after = head[:_HASH_START], head[_HASH_END:] + body
    return struct.pack("<I", len(head) + len(body)) + before + _frame_hash(before, after) + after


def _frame_hash(before: bytes, after: bytes) -> bytes:
    return xxh64(after, xxh64(before)).to_bytes(8, "little")


def trailer(items: int) -> bytes:
    """Return the frame that ends a complete export in the format "full"."""
    return struct.pack("<I", len(framing.TRAILER) + 8) + framing.TRAILER + struct.pack("<Q", items)


class _FullReader:
    """Parses concatenated exports in the format "full", and checks their hashes and trailers."""

    def __init__(self) -> None:
        self._frames = 0
        self._items = 0  # The number of frames with a hash since the last trailer.
        self._failed = False

    def read(self, frames: Iterator[list[bytes]]) -> Iterator[list[framing.Entry]]:
        """Yield the intact items, and then raise UsageError if any were corrupt or missing."""
        yield from framing.parse_batches(frames, self._parse, "frame")
        if self._items or not self._frames:
            self._report(f"the export is truncated after {count(self._items, 'item')}")
        if self._failed:
            raise UsageError(
                "the input is incomplete or corrupt, so only its intact items were put; export "
                "the source queue again"
            )

    def _parse(self, frame: bytes) -> framing.Entry | None:
        self._frames += 1
        if frame[:-8] == framing.TRAILER:
            if (written := int.from_bytes(frame[-8:], "little")) != self._items:
                self._report(
                    f"frame {self._frames} ends an export of {count(written, 'item')}, but "
                    f"{count(self._items, 'item', 'were')} read"
                )
            self._items = 0
            return None
        if not frame.endswith(_HASH_PREFIX, 0, _HASH_START):
            _check_unhashed(frame)
            entry = _from_frame(frame)
            if entry.checksum in ("", checksum(entry.body, entry.headers)):
                return entry
        else:
            self._items += 1
            if frame[_HASH_START:_HASH_END] == _frame_hash(frame[:_HASH_START], frame[_HASH_END:]):
                return _from_frame(frame)
        self._report(f"frame {self._frames} is corrupt and was left out")
        return None

    def _report(self, problem: str) -> None:
        self._failed = True
        output.report(problem)


class _LineReader:
    """Parses JSON Lines, and detects whether one of the concatenated exports in it is truncated.

    An export is truncated if its `export_line` fields count 1, 2, 3 and so on, but the final line
    lacks `export_last`. If a number is out of sequence, the user has selected or reordered lines,
    so the rest of the input is not checked. Lines that a program such as jq has reformatted are not
    checked either.
    """

    def __init__(self) -> None:
        # The number of lines read from the current export. It is reset to 0 at the export's last
        # line.
        self._count = 0
        # The start of the latest export's first line, which has the item's `seq` and `id`.
        self._first = b""
        self._repeated = False  # Whether this export and the previous one have the same first item.
        self._edited = False
        self._truncated: list[int] = []  # The number of lines in each truncated export.

    def read(self, descriptor: int, max_size: int) -> Iterator[list[framing.Entry]]:
        """Yield all of the items, and then raise UsageError if an export was truncated."""
        yield from framing.read_json_lines(descriptor, max_size, self._parse)
        self._end_export()
        if self._truncated:
            raise UsageError(
                f"the export is truncated after {count(self._truncated[0], 'item')}, so only the "
                "items that it contains were put; import a complete export, or pass --partial if "
                "you removed its last lines on purpose"
            )

    def _parse(self, line: bytes) -> framing.Entry | None:
        entry = _from_line(line)
        if entry and not self._edited:
            self._follow(line)
        return entry

    def _follow(self, line: bytes) -> None:
        found = _LINE_END.search(line[-_LINE_END_MAX:])
        if found is None:
            self._count = 0
            return
        number = int(found[1])
        if number == 1:
            first = line.partition(b'"enqueued_at"')[0]
            if not (repeated := first == self._first):
                self._end_export()
            self._count, self._first, self._repeated = 0, first, repeated
        self._edited = number != self._count + 1
        self._count = 0 if self._edited or found[2] else number

    def _end_export(self) -> None:
        # A nonzero count means that the export's last line was not seen. One case is excused: a
        # single line that repeats the first line of the previous export. That is a duplicated line,
        # and not the start of a second export.
        if self._count > (1 if self._repeated else 0):
            self._truncated.append(self._count)


def _check_unhashed(frame: bytes) -> None:
    """Raise InvalidEntry unless `frame` could come from an earlier mpqueue that wrote no hashes."""
    packed = frame[4 : 4 + int.from_bytes(frame[:4], "little")]
    entries = extension.unpack(packed)
    if not entries or entries.keys() - _UNHASHED_TYPES or extension.pack(entries) != packed:
        raise framing.InvalidEntry(_NOT_FULL)


def read(
    descriptor: int, form: str, max_size: int, partial: bool = False
) -> Iterator[list[framing.Entry]]:
    """Like `framing.read_batches`, but also parse the metadata if `form` is not "u32".

    If `partial` is true, a JSON Lines export may lack its last lines.
    """
    if form == "u32":
        return framing.read_batches(descriptor, form, max_size)
    if form == "full":
        frames = framing.read_frames(descriptor, form, max_size, overhead=EXTENSION_MAX + 4)
        return _FullReader().read(frames)
    if partial:
        return framing.read_json_lines(descriptor, max_size, _from_line)
    return _LineReader().read(descriptor, max_size)


def _from_json(value: Mapping[str, Any]) -> framing.Entry:
    entry = framing.parse_entry(value, also=_FIELDS)
    metadata = framing.Metadata(
        _origin_of(value),
        _time(value.get("enqueued_at") or 0, "an enqueued_at"),
        _if_future(_ns(entry.due_at or 0)),
        _attempts(value),
        _history(value),
    )
    location, peeked = _location(value.get("location", "")), value.get("peeked")
    return entry._replace(
        key=_key(value),
        metadata=metadata,
        location=location,
        id=_id_of(metadata),
        checksum=str(value.get("checksum", "")),
        # A line from `mpqueue dead` has `dead_at`. Treat it as a dead letter only if it also has a
        # location. A dead letter keeps the ID of the original item, so `import` needs the location
        # to tell the two apart.
        listed_by="dead" if location and "dead_at" in value else "peek" if peeked else "",
    )


def _from_line(line: bytes) -> framing.Entry | None:
    """Convert a line of an export to an entry. Return None if the line is blank.

    A valid `_OrdinaryLine` is converted here, because that is five times faster. `_from_json`
    converts or rejects every other line.
    """
    try:
        item = _decode_ordinary(line)
        prefix, _, seq = item.id.rpartition(":")
        text, binary, headers, key = item.body, item.body_base64, item.headers or None, item.key
        if (
            seq == str(item.seq)
            and (isinstance(text, str) ^ isinstance(binary, bytes))
            # msgspec would accept a repeated field and keep only its last value.
            and line.count(b'"body"' if isinstance(text, str) else b'"body_base64"') == 1
            and (headers is None or len(line) < extension.HEADERS_MAX)
        ):
            origin = _pack_origin(_packed_prefix(prefix), item.seq)
            attempts = item.attempts and _used_attempts(item.attempts, item.codec, item.checksum)
            metadata = _new(framing.Metadata, (origin, _ns(item.enqueued_at), 0, attempts, b""))
            body = text.encode() if isinstance(text, str) else binary
            checked = None if key is None else framing.checked_key(key.encode())
            return _new(
                framing.Entry,
                (
                    body,
                    headers,
                    checked,
                    None,
                    metadata,
                    item.codec,
                    "",
                    None,
                    item.id,
                    item.checksum,
                    "",
                ),
            )
    except ValueError, msgspec.DecodeError:
        pass
    return framing.parse_json_line(_from_json, line)


@functools.lru_cache(256)
def _packed_prefix(prefix: str) -> bytes:
    """Convert the "uuid:epoch" part of an item ID to its binary form.

    Raise ValueError unless `prefix` is written exactly as mpqueue would write it.
    """
    name = f"{prefix}:0"
    if not _ID.fullmatch(name) or extension.unpack_origin(extension.pack_origin(name)) != name:
        raise ValueError(prefix)
    return extension.pack_origin(name)[:-8]


def _id_of(metadata: framing.Metadata) -> str:
    return extension.unpack_origin(metadata.origin) if metadata.origin else ""


def _from_frame(frame: bytes) -> framing.Entry:
    length = int.from_bytes(frame[:4], "little")
    entries = extension.unpack(frame[4 : 4 + length])
    if len(frame) < 4 + length or len(entries.get(layout.EXT_ORIGIN, b"")) not in (0, 32):
        raise framing.InvalidEntry(_NOT_FULL)

    metadata = framing.Metadata(
        entries.get(layout.EXT_ORIGIN, b""),
        extension.integer(entries, layout.EXT_ENQUEUED),
        _if_future(extension.integer(entries, layout.EXT_NOT_BEFORE)),
        extension.integer(entries, layout.EXT_ATTEMPTS),
        entries.get(layout.EXT_HISTORY, b""),
    )
    headers = extension.unpack_headers(entries.get(layout.EXT_HEADERS, b"")) or None
    codec = entries.get(layout.EXT_CONTENT_TYPE, b"").decode("ascii", "replace") or None
    location = _location(entries.get(framing.EXT_LOCATION, b"").decode("latin-1"))
    body, key = frame[4 + length :], entries.get(layout.EXT_KEY)
    exported = entries.get(framing.EXT_CHECKSUM, b"").decode("latin-1")
    return framing.Entry(
        body, headers, key, None, metadata, codec, location, id=_id_of(metadata), checksum=exported
    )


def _if_future(due_ns: int) -> int:
    """Return `due_ns` if that time is in the future. Otherwise return 0, which means no delay."""
    return due_ns if due_ns > time.time_ns() else 0


def _location(text: object) -> str:
    if not isinstance(text, str) or not _LOCATION.fullmatch(text):
        raise framing.InvalidEntry("has a location that is not UUID:SEQ")
    return text


# ---- fields of a line ---------------------------------------------------------------------------


def _origin_of(value: Mapping[str, Any]) -> bytes:
    name = value.get("id")
    if name is None:
        return b""
    if not isinstance(name, str) or not _ID.fullmatch(name):
        raise framing.InvalidEntry("has an id that is not an mpqueue id (move it into headers)")
    return extension.pack_origin(name)


def _key(value: Mapping[str, Any]) -> bytes | None:
    key: Any = value.get("key")
    try:
        if "key_base64" in value:
            key = base64.b64decode(value["key_base64"], validate=True)
        elif key is not None:
            key = key.encode()
    except AttributeError, TypeError, ValueError:
        raise framing.InvalidEntry("has a key that is not valid text or base64") from None
    return None if key is None else framing.checked_key(key)


def _attempts(value: Mapping[str, Any]) -> int:
    found = value.get("attempts", 0)
    if not isinstance(found, int) or not 0 <= found < 1 << 32:
        raise framing.InvalidEntry("has attempts that are not an unsigned 32-bit integer")
    # Reset a dead letter's attempts, as an export of the dead-letter queue does.
    if "dead_at" in value:
        return 0
    if value.get("peeked"):
        return found
    # A line with both `codec` and `body_codec` comes from `exec --key-file`, not from an export.
    export_codec = None if "body_codec" in value else value.get("codec")
    return _used_attempts(found, export_codec, value.get("checksum"))


def _used_attempts(attempts: int, export_codec: object, checksum: object) -> int:
    """Return the number of attempts to store for an imported line.

    In a line that `get` or `exec` wrote, `attempts` includes the delivery to that command, so a new
    item has `"attempts": 1`. Subtract 1 for such a line, so that moving an item to another queue
    does not use up an attempt. Such a line has a `checksum` and no `export_codec`.

    `export_codec` is the line's `codec` field if `export` wrote the line, and otherwise None.
    """
    return attempts - 1 if attempts and checksum and export_codec is None else attempts


def _history(value: Mapping[str, Any]) -> bytes:
    found = value.get("failures")
    if found is None:
        return b""
    try:
        (first_at, first), (last_at, last) = found
        texts = [text.encode()[:1000] for text in (first, last)]
    except AttributeError, TypeError, ValueError:
        raise framing.InvalidEntry("has failures that are not two [time, reason] pairs") from None
    times = [_time(when, "a failure time") for when in (first_at, last_at)]
    return extension.pack_history(*zip(times, texts, strict=True))


def _time(seconds: Any, what: str) -> int:
    if not isinstance(seconds, (int, float)) or not 0 <= seconds < _SECONDS_MAX:
        raise framing.InvalidEntry(f"has {what} that is not a Unix time in seconds")
    return _ns(seconds)


def _ns(seconds: float) -> int:
    """Convert seconds to nanoseconds. Converting the fraction separately avoids rounding errors."""
    whole = floor(seconds)
    return whole * 1_000_000_000 + floor((seconds - whole) * 1e9 + 0.5)
