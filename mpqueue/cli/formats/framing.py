"""Read and write streams of items: lines, NUL-terminated, JSON Lines or length-prefixed."""

import argparse
import base64
import functools
import itertools
import json
import os
import struct
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from mpqueue._model import extension, layout, once
from mpqueue._model.content import checksum
from mpqueue._model.extension import HEADERS_MAX, KEY_MAX
from mpqueue._util.json_bytes import text_or_base64
from mpqueue.cli.support import pipe_format, queues, stdin_pipe
from mpqueue.cli.support.arguments import DURATION_MAX
from mpqueue.cli.support.exit_codes import InvalidInput, UsageError
from mpqueue.codecs import registry
from mpqueue.codecs.encrypted import is_encrypted, without_encryption

if TYPE_CHECKING:
    from mpqueue.reader.files import Meta

FRAME_MAX = 1 << 31
# Types of entries in an item's encoded metadata (its extension) that occur only in exports.
EXT_FRAME_HASH, EXT_CHECKSUM, EXT_LOCATION = 0x7FFD, 0x7FFE, 0x7FFF
# The start of the trailer, which is the last frame of `export --frame full`. An item's frame starts
# with the length of its metadata. The trailer has an invalid length there, so that earlier versions
# of mpqueue, which know no trailer, do not import it as an item.
TRAILER = b"\xff\xff\xff\xffmpqueue-end\0"
# The first bytes of an item's metadata in `export --frame full`: the type and length of the
# extension entry that holds the item's ID.
_FULL_START = struct.pack("<HH", layout.EXT_ORIGIN, 32)
_FIELDS = {"body", "body_base64", "headers", "due_at", "codec", "body_codec"}
# The fields of the JSON lines that commands such as `get` and `peek` print. An input line that has
# `enqueued_at` is taken to be such output, and may have these fields instead of only _FIELDS.
_OUTPUT_FIELDS = _FIELDS | {
    *("seq", "id", "enqueued_at", "key", "key_base64", "attempts", "failures", "location"),
    *("reason", "dead_at", "first_failure", "first_failed_at", "last_failure", "last_failed_at"),
    *("checksum", "peeked", "export_line", "export_last"),
}
SEPARATORS = {"lines": b"\n", "null": b"\0"}
Encoder = Callable[[Any, bytes], bytes]
Locator = Callable[[Any], str]

_quote = json.encoder.encode_basestring


class Metadata(NamedTuple):
    """The metadata of an imported item, in the form that the C extension accepts.

    Empty and zero values mean unknown. Times are Unix times in nanoseconds.
    """

    origin: bytes = b""
    """The packed item id: the queue UUID, epoch and sequence number of the original put."""
    enqueued_at: int = 0
    not_before: int = 0
    attempts: int = 0
    history: bytes = b""
    """The item's first and latest failures, encoded as described in docs/reference/format.md."""


class Entry(NamedTuple):
    """One item to put."""

    body: bytes
    headers: Mapping[str, str] | None
    key: bytes | None = None
    due_at: float | None = None
    """The earliest delivery time, as Unix time in seconds."""
    metadata: Metadata | None = None
    codec: str | None = None
    """The codec of the item's source queue, if known. Even with "+aes", `body` is plaintext."""
    location: str = ""
    """The item's queue and sequence number when it was exported, as "UUID:SEQ". See `locator`.

    This is "" if the item never moved, because its ID then has the same UUID and number.
    """
    body_codec: str | None = None
    """The codec that encoded `body`, if known.

    This field is less strict than `codec`. For example, a queue with the codec "bytes" accepts an
    item with `body_codec="json"`, but refuses one with `codec="json"`.
    """
    id: str = ""
    """The text of the item ID that is packed in `metadata.origin`."""
    checksum: str = ""
    """The checksum that the body and headers had when the item was exported, if known."""
    listed_by: str = ""
    """The subcommand that listed the item without removing it ("peek" or "dead"), or else ""."""

    def delay(self, minimum: float | None = None) -> float | None:
        """Return the seconds until the item is due, but at least `minimum`.

        If the item has no due time or is already due, return `minimum`. None means no delay.
        """
        left = 0.0 if self.due_at is None else self.due_at - time.time()
        return max(left, minimum or 0.0) if left > 0 else minimum


class InvalidEntry(Exception):
    """An input line or frame is invalid. The message continues the sentence "line N ..."."""


def add_format(parser: argparse.ArgumentParser, default: str | None, export: bool = False) -> None:
    """Add the options that set `args.format`.

    If `export` is true, offer the formats that the `export` and `import` subcommands support.
    """
    group = parser.add_mutually_exclusive_group()
    texts = {
        "lines": "one item per line",
        "null": "each item ends with a NUL byte",
        "jsonl": "one JSON object per line, with body (or body_base64), headers and other metadata",
    }
    for name in ["jsonl"] if export else texts:
        text = texts[name] + (" (default)" if name == default else "")
        group.add_argument(f"--{name}", dest="format", action="store_const", const=name, help=text)
    group.add_argument(
        "--frame",
        dest="format",
        choices=("u32", "full") if export else ("u32",),
        help="binary format; u32 prefixes each body with its 32-bit little-endian length"
        + (", and full also includes the metadata" if export else ""),
    )
    parser.set_defaults(format=default)


def read_batches(
    descriptor: int,
    form: str,
    max_size: int = FRAME_MAX,
    key_from: str | None = None,
    own: tuple[str, ...] = (),
    dead: Callable[[], tuple[str, ...]] = tuple,
) -> Iterator[list[Entry]]:
    """Read items from a descriptor, and yield the complete ones after each read() call.

    If the descriptor is a pipe, the bytes of a batch stay in the pipe until the next batch is
    requested. The caller must therefore store each batch before it requests the next one.

    Args:
        descriptor: The file descriptor to read.
        form: "lines", "null", "jsonl" or "u32".
        max_size: The queue's item size limit in bytes. It is used to bound memory use, so a larger
            item is not always rejected here.
        key_from: Where to find each item's deduplication key. For "jsonl", this is a field name.
            For "lines" and "null", it is a delimiter, and the key is the text before it. If it is
            None, a JSON line with a `key` or `key_base64` field is rejected, because that key would
            be discarded. A line from `mpqueue dead` is exempt, because its key no longer applies.
        own: The UUIDs of the destination queue. A JSON line that was exported from that queue is
            rejected, unless it is a dead letter.
        dead: A function that returns the UUIDs of the destination's dead-letter queue. A line whose
            `location` has one of these UUIDs counts as a dead letter.

    Raises:
        UsageError: The input is malformed.
    """

    def parse(value: Mapping[str, Any]) -> Entry:
        if key_from is None and value.keys() & {"key", "key_base64"} and "dead_at" not in value:
            raise InvalidEntry(
                "has a deduplication key, which would be discarded (use `mpqueue import`)"
            )
        if own and any(str(value.get(name)).startswith(own) for name in ("id", "location")):
            location = str(value.get("location"))
            if "dead_at" not in value and not location.startswith(dead()):
                raise InvalidEntry(pipe_format.OWN_ITEM)
        return parse_entry(value, key_from)

    if form == "jsonl":
        return read_json_lines(descriptor, max_size, functools.partial(parse_json_line, parse))
    if form == "u32":
        return parse_batches(read_frames(descriptor, form, max_size), _parse_u32, "frame")
    batches = _read_split(descriptor, form, max_size, max_size, keyed=key_from is not None)
    if key_from is None:
        return ([Entry(body, None) for body in batch] for batch in batches)
    unit = "line" if pipe_format.ENDINGS.get(form) == b"\n" else "frame"
    return parse_batches(batches, lambda body: Entry(body, None, _prefix(body, key_from)), unit)


def _parse_u32(frame: bytes) -> Entry:
    """Convert a frame of `--frame u32` to an entry.

    Raise InvalidEntry for a frame of `export --frame full`, which has the same length prefix.
    """
    if frame.startswith(TRAILER) or (
        frame.startswith(_FULL_START, 4) and EXT_CHECKSUM in extension.unpack(frame[4:])
    ):
        raise InvalidEntry("contains exported metadata (use `mpqueue import --frame full`)")
    return Entry(frame, None)


def read_json_lines(
    descriptor: int, max_size: int, parse: Callable[[bytes], Entry | None]
) -> Iterator[list[Entry]]:
    """Yield batches of entries, one per input line. `parse` returns None to skip a line."""
    # A JSON escape such as \u0000 takes six characters for one byte of the body.
    max_length = 6 * max_size + 16 * HEADERS_MAX
    return parse_batches(_read_split(descriptor, "jsonl", max_length, max_size), parse)


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Convert the members of a JSON object to a dict. Raise InvalidEntry if a name is repeated."""
    if len(fields := dict(pairs)) < len(pairs):
        [(name, _)] = Counter(name for name, _ in pairs).most_common(1)
        raise InvalidEntry(f"repeats the field {name!r}, so a value would be lost (keep only one)")
    return fields


_decode_prefix = json.JSONDecoder(object_pairs_hook=_unique_fields).raw_decode


def parse_json_line(parse: Callable[[Mapping[str, Any]], Entry], line: bytes) -> Entry | None:
    """Convert the JSON object in `line` with `parse`. Return None if the line is blank."""
    # Most lines are plain UTF-8 without surrounding whitespace. Parse them directly, because
    # json.loads() spends a third of its time on the encoding and the whitespace.
    try:
        text = line.decode()
        value, end = _decode_prefix(text)
    except ValueError, RecursionError:
        pass
    else:
        if end == len(text) and type(value) is dict:
            return parse(value)
    return parse(_parse_object(line)) if line.strip() else None


def parse_batches(
    batches: Iterator[list[bytes]], parse: Callable[[bytes], Entry | None], unit: str = "line"
) -> Iterator[list[Entry]]:
    """Apply `parse` to each line or frame, and yield the resulting entries in batches.

    A result of None is skipped. If `parse` raises InvalidEntry, the entries before it are yielded,
    and then a UsageError gives the number of the line or frame.
    """
    number = 0
    for batch in batches:
        entries = []
        for part in batch:
            number += 1
            try:
                if entry := parse(part):
                    entries.append(entry)
            except InvalidEntry as error:
                yield entries  # Let the caller put the valid entries that precede the invalid one.
                raise InvalidInput(f"{unit} {number} {error}{put_before(number, unit)}") from None
        yield entries


def put_before(number: int, unit: str = "item") -> str:
    """Return a clause for an error message, saying that the items before `number` were processed.

    Return "" if `number` is 1. The clause avoids the word "put", because some of those items may
    have been skipped or dropped.
    """
    return f"; the {unit}s before it were processed" if number > 1 else ""


def _starts_full_export(data: bytes) -> bool:
    """Return whether `data` starts with a frame in the format "full", including its length."""
    return data.startswith(TRAILER, 4) or data.startswith(_FULL_START, 8)


def _read_split(
    descriptor: int, form: str, max_length: int, max_size: int, keyed: bool = False
) -> Iterator[list[bytes]]:
    separator = pipe_format.ENDINGS[form]
    pending: list[bytes] = []
    size = 0
    for chunk in stdin_pipe.chunks(descriptor, form, lambda: size, keyed):  # noqa: B023
        if not pending and _starts_full_export(chunk):
            raise InvalidInput(
                f"the input comes from `export --frame full`, so it cannot be read as --{form}; "
                "read it with `mpqueue import --frame full`"
            )
        first, *parts = chunk.split(separator)
        pending.append(first)
        size += len(first)
        if size > max_length:
            raise InvalidInput(
                f"no separator found in {max_length} bytes of input, so the item exceeds max_item "
                f"({max_size}); check the format (--null, --frame u32, --file) or raise max_item "
                "with `mpqueue set`"
            )
        if parts:
            yield [b"".join(pending), *parts[:-1]]
            pending, size = [parts[-1]], len(parts[-1])
        elif form == "null":
            # No item is complete yet. Yield an empty batch anyway, because the caller checks after
            # each batch whether decrypted items would be stored as plaintext. That check must run
            # before the next read removes the data from the pipe.
            yield []
        # Reject binary input at the first NUL byte. Otherwise, this loop could drain the pipe while
        # it searches for a newline. If `mpqueue get` writes to the pipe, it acks each item that
        # leaves the pipe, so those items would be lost.
        if form == "jsonl" and b"\0" in pending[-1]:
            raise InvalidInput(
                "the input contains a NUL byte, so it is not JSON Lines; pass the format in which "
                "it was written, such as --frame u32"
            )
    if rest := b"".join(pending):
        yield [rest]


def read_whole(descriptor: int, max_size: int, encrypted: bool) -> bytes:
    """Return the whole input, or only its first `max_size` + 1 bytes if it is too large.

    `encrypted` says whether the destination queue is encrypted. Raise UsageError if that queue is
    unencrypted and the input is a pipe that carries decrypted items.
    """
    body = bytearray()
    for chunk in stdin_pipe.chunks(descriptor, "file"):
        if not encrypted:
            pipe_format.refuse_decrypted(descriptor)
        body += chunk
        if len(body) > max_size:
            break
    return bytes(body[: max_size + 1])


def read_frames(
    descriptor: int, form: str, max_size: int, overhead: int = 0
) -> Iterator[list[bytes]]:
    """Yield the complete length-prefixed frames from each read, without their prefixes.

    A frame may have `overhead` bytes of metadata in addition to a body of `max_size` bytes.
    """
    pending = bytearray()
    for chunk in stdin_pipe.chunks(descriptor, form, pending.__len__):
        pending += chunk
        # Read as a u32 length, the first four bytes of a JSON Lines export would mean 1.7 GB.
        # Waiting for that much data would deadlock with `export`, which does not exit until its
        # output is read.
        if pending.startswith(b'{"seq": '):
            raise InvalidInput(f"the input is JSON Lines; pass --jsonl instead of --frame {form}")
        frames: list[bytes] = []
        offset = 0
        while len(pending) - offset >= 4:
            (length,) = struct.unpack_from("<I", pending, offset)
            if length > max_size + overhead:
                yield frames
                raise InvalidInput(
                    f"a frame declares {length} bytes, more than max_item ({max_size}); check that "
                    f"the input matches --frame {form}, or raise max_item with `mpqueue set`"
                )
            if len(pending) - offset - 4 < length:
                break
            frames.append(bytes(pending[offset + 4 : offset + 4 + length]))
            offset += 4 + length
        del pending[:offset]
        if frames:
            yield frames
    if pending:
        raise UsageError("the input ends inside a frame; only complete frames were put")


def _prefix(part: bytes, separator: str) -> bytes:
    key, found, _ = part.partition(os.fsencode(separator))
    if not found:
        raise InvalidEntry(f"has no {separator!r} at the end of its key")
    return checked_key(key)


def _field(value: Mapping[str, Any], path: str) -> bytes:
    found: Any = value
    for name in path.split("."):
        found = found.get(name) if isinstance(found, dict) else None
    if isinstance(found, int) and not isinstance(found, bool):
        found = str(found)
    if not isinstance(found, str):
        raise InvalidEntry(f"has no field {path!r} with a string or integer to use as its key")
    try:
        return checked_key(found.encode())
    except UnicodeEncodeError:
        raise InvalidEntry(f"has a field {path!r} that is not valid Unicode") from None


def _fields_beside(value: Mapping[str, Any], path: str | None) -> Iterator[str]:
    """Yield the names of all fields in `value` except the field `path` and its parents.

    Nested fields have dotted names. For {"a": {"b": 1, "c": 2}, "d": 3} and the path "a.b", the
    names are "a.c" and "d".
    """
    first, dot, rest = (path or "").partition(".")
    for name, field in value.items():
        if path is None or name != first:
            yield name
        elif dot:
            yield from (f"{name}.{inner}" for inner in _fields_beside(field, rest))


def checked_key(key: bytes) -> bytes:
    """Return the deduplication key, or raise InvalidEntry if its length is invalid."""
    if not 1 <= len(key) <= KEY_MAX:
        raise InvalidEntry(f"has a key of {len(key)} bytes (must be 1 to {KEY_MAX:,})")
    return key


def _parse_object(line: bytes) -> dict[str, Any]:
    try:
        value = json.loads(line, object_pairs_hook=_unique_fields)
    except ValueError, RecursionError:
        value = None
    if not isinstance(value, dict):
        if line.strip() in (b"{", b"["):
            raise InvalidEntry(
                "is not a JSON object (each record must be on one line; convert pretty-printed "
                "records with `jq -c .`, or an array of records with `jq -c '.[]'`)"
            )
        is_cut = line.startswith(b"{") and not line.rstrip().endswith(b"}")
        raise InvalidEntry("is not a JSON object" + " (it appears to be truncated)" * is_cut)
    return value


def parse_entry(
    value: Mapping[str, Any], key_from: str | None = None, also: Collection[str] = ()
) -> Entry:
    """Convert a parsed JSON line to an entry, or raise InvalidEntry.

    `also` names fields that the caller parses itself, so they are not rejected as unknown.
    """
    if value.get("ciphertext"):
        raise InvalidEntry("is ciphertext (read the source queue with --key-file)")
    codec, body_codec = value.get("codec"), value.get("body_codec")
    if not isinstance(codec, str | None) or not isinstance(body_codec, str | None):
        raise InvalidEntry("has a codec that is not a string")
    headers = value.get("headers")
    if headers is not None and (problem := headers_problem(headers)):
        raise InvalidEntry(f"cannot be put: {problem}")
    key = None if key_from is None else _field(value, key_from)
    body, due_at = _body(value), _due_at(value)
    # Reject unknown fields, whose data would be lost.
    known = _OUTPUT_FIELDS if "enqueued_at" in value else _FIELDS
    if not known.issuperset(value):
        unknown = {name: value[name] for name in value if name not in known and name not in also}
        for name in _fields_beside(unknown, key_from):
            raise InvalidEntry(
                f"has the field {name!r}, which would be discarded (move it into headers, or "
                "use `mpqueue put --lines` to store each line as it is)"
            )
    return Entry(body, headers or None, key, due_at, codec=codec, body_codec=body_codec)


def options_for(
    batches: Iterator[list[Entry]], allow_plaintext: bool
) -> tuple[dict[str, Any], Iterator[list[Entry]]]:
    """Return the options for a new queue, and an iterator to use in place of `batches`.

    This waits for the first entry and takes its codec, without any "+aes". For example, "json+aes"
    gives `{"codec": "json"}`. The options are empty if the entry names no codec. Raise UsageError
    if the entry comes from an encrypted queue and `allow_plaintext` is false.

    The codec name comes from untrusted input. That is harmless, because a queue decodes items with
    an unsafe codec only if the user explicitly requests that codec.
    """
    first = next(filter(None, batches), [])
    options = {}
    if first and (name := first[0].codec or first[0].body_codec):
        options["codec"] = without_encryption(name)
        check_codec(name, options["codec"], allow_plaintext)
    return options, itertools.chain([first], batches)


def decodable(
    batches: Iterator[list[Entry]], codec: str, descriptor: int | None, skip: int = 0
) -> Iterator[list[Entry]]:
    """Yield `batches`, but raise UsageError at the first entry that is invalid for `codec`.

    If `codec` is "bytes", everything is valid. Otherwise, the whole input is invalid if the command
    that writes to the pipe `descriptor` has announced another codec (see `pipe_format`). For each
    entry, the first of these rules that applies decides:

    1. The first `skip` entries are valid.
    2. An entry whose `codec` field names a codec other than "bytes" is valid here. The caller must
       test it with `check_codec`.
    3. An entry whose `body_codec` field matches `codec` is valid.
    4. An entry whose `body_codec` field names another codec, other than "bytes", is invalid.
    5. If `codec` is unsafe, unknown or not installed, the entry is valid.
    6. The entry is valid if `codec` can decode its body.
    """
    name, decode = without_encryption(codec), registry.validator(codec, finite=True)
    if name == "bytes":
        yield from batches
        return
    remedy = "use a queue with the same codec, or convert the values in Python"
    number = 0
    for entries in batches:
        if descriptor is not None and pipe_format.has_other_codec(descriptor, name):
            raise UsageError(
                f"the input comes from a queue whose codec is not {name!r}; {remedy}. The unread "
                "items stay in their queue"
            )
        for index, entry in enumerate(entries):
            number += 1
            checked = entry.codec not in (None, "bytes", "bytes+aes")
            if number <= skip or checked or entry.body_codec == name:
                continue
            try:
                if entry.body_codec not in (None, "bytes"):
                    raise ValueError(f"it has the codec {entry.body_codec!r} ({remedy})")
                if decode is not None:
                    decode(entry.body)
            except Exception as error:
                yield entries[:index]
                raise InvalidInput(
                    f"item {number} is not valid for the queue's codec {name!r}: {error}"
                    + put_before(number)
                ) from None
        yield entries


def check_codec(source: str | None, target: str, allow_plaintext: bool = False) -> None:
    """Check that an item exported with codec `source` may be put in a queue with codec `target`.

    Raises UsageError if the names differ in more than the suffix "+aes", or if an item from an
    encrypted queue would be stored unencrypted and `allow_plaintext` is false.

    A `source` of None means that the codec is unknown, and is always accepted. The source codec
    "bytes" matches any target, because `decodable` tests whether the target can decode each body.
    """
    if source is None or source == target:
        return
    inner = without_encryption(source)
    if inner not in ("bytes", without_encryption(target)):
        raise InvalidInput(
            f"the input has codec {source!r}, but the queue has {target!r}; use `mpqueue import` "
            "with a new queue or with one that has the same codec"
        )
    if source != inner and not is_encrypted(target) and not allow_plaintext:
        raise UsageError(
            "the input comes from an encrypted queue and would be stored as plaintext; use an "
            "encrypted queue and --key-file, or `mpqueue import --allow-plaintext`"
        )


def _due_at(value: Mapping[str, Any]) -> float | None:
    found = value.get("due_at")
    if found is None:
        return None
    if not isinstance(found, (int, float)) or not 0 <= found <= time.time() + DURATION_MAX:
        raise InvalidEntry("has a due_at that is not a Unix time or is over 30 years away")
    return found


def _body(value: Mapping[str, Any]) -> bytes:
    given = [name for name in ("body", "body_base64") if name in value]
    if len(given) != 1:
        raise InvalidEntry("needs exactly one of body and body_base64")
    text = value[given[0]]
    if not isinstance(text, str):
        raise InvalidEntry(f"has a {given[0]} that is not a string")
    try:
        return text.encode() if given == ["body"] else base64.b64decode(text, validate=True)
    except UnicodeEncodeError:
        raise InvalidEntry("has a body that is not valid Unicode") from None
    except ValueError:
        raise InvalidEntry("has a body_base64 that is not valid base64") from None


def headers_problem(headers: Any) -> str:
    """Return the reason why `headers` are invalid, or an empty string if they are valid."""
    if not isinstance(headers, dict):
        return "headers must be an object with string values"
    size = 4
    for key, value in headers.items():
        if not isinstance(key, str) or not isinstance(value, str):
            return f"header {key!r} is not a string"
        try:
            size += 4 + len(key.encode()) + len(value.encode())
        except UnicodeEncodeError:
            return f"header {key!r} is not valid Unicode"
    return f"headers take more than {HEADERS_MAX:,} bytes" if size > HEADERS_MAX else ""


def locator(meta: Meta) -> Locator:
    """Return a function that gives an item's location as "UUID:SEQ", or "" if it never moved.

    `meta` describes the queue that holds the item. The location consists of that queue's UUID and
    the item's sequence number there. Unlike the ID, it changes when the item moves. Suppose that an
    item is imported into queue B, moved to C and imported into B again. Its new location tells
    `import` that this is not a repeat of the first import.

    A backup has a new UUID, but an item should have the same location there as in the original
    queue. For a QueueRecord, the location therefore has the UUID that the queue had at the time of
    the put, which is looked up by the record's epoch. An Item has no `epoch` attribute, so its
    location has the current UUID. If the same Item is read from both the backup and the original,
    its two locations then differ, and `import` may store both copies.
    """
    uuids = queues.uuids(meta)

    def locate(item: Any) -> str:
        name, seq = item.id, item.seq
        if name.startswith(uuids) and name.endswith(f":{seq}"):
            return ""
        return f"{meta.uuid_in(item.epoch) if hasattr(item, 'epoch') else meta.uuid}:{seq}"

    return locate


def encoder(form: str, locate: Locator, **fields: str) -> Encoder:
    """Return a function `encode(item, body)` that gives an item's bytes in the format `form`.

    `item` is an Item or a QueueRecord, and `body` is written in place of its stored body. `locate`
    comes from `locator`. `fields` are added to every JSON line.
    """
    if form == "jsonl":
        return _json_encoder(locate, fields)
    if form == "u32":
        return lambda _, body: struct.pack("<I", len(body)) + body
    separator = SEPARATORS[form]
    return lambda _, body: body + separator


def _json_encoder(locate: Locator, fields: Mapping[str, str]) -> Encoder:
    """Return a function that formats an item and its body as a line of JSON.

    It assembles the text directly, which is several times faster than json.dumps().
    """
    end = f", {_members(fields)}}}\n" if fields else "}\n"

    def encode(item: Any, body: bytes) -> bytes:
        headers = item.headers and once.for_body(item.headers, item.body, body)
        before = after = ""
        # A QueueRecord has `due_at`, but a delivered Item does not.
        if (due_at := getattr(item, "due_at", None)) is not None:
            before = f', "due_at": {due_at!r}'
        entries = getattr(item, "extension", None)
        if entries and (failures := extension.unpack_history(entries.get(layout.EXT_HISTORY, b""))):
            pairs = [[at / 1e9, reason] for at, reason in failures]
            before += f', "failures": {json.dumps(pairs, ensure_ascii=False)}'
        if entries != {} and (key := item.key) is not None:
            before += f", {_members(text_or_base64('key', key))}"
        try:
            field, text = "body", _quote(body.decode())
        except UnicodeDecodeError:
            field, text = "body_base64", f'"{base64.b64encode(body).decode()}"'
        if location := locate(item):
            after = f', "location": "{location}"'
        put_at = put_time(item) if location else item.enqueued_at
        return (
            f'{{"seq": {item.seq}, "id": "{item.id}", "enqueued_at": {put_at!r}, '
            f'"attempts": {item.attempts}, "headers": {{{_members(headers) if headers else ""}}}'
            f'{before}, "{field}": {text}, "checksum": "{checksum(body, headers)}"{after}{end}'
        ).encode("utf-8", "surrogatepass")

    return encode


def put_time(item: Any) -> float:
    """Return the Unix time of the original put of an Item or a QueueRecord.

    For a dead letter, this differs from `enqueued_at`, which is the time of dead-lettering. If the
    item were imported with that later time, an inbox would treat it as new and process it again.
    """
    entries = item.extension if hasattr(item, "extension") else extension.unpack(item._extension)
    return extension.integer(entries, layout.EXT_ENQUEUED) / 1e9 or float(item.enqueued_at)


def _members(values: Mapping[str, str]) -> str:
    return ", ".join([f"{_quote(name)}: {_quote(value)}" for name, value in values.items()])
