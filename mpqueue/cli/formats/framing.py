"""Items as bytes on a pipe: lines, NUL-separated, JSON lines, length-prefixed frames."""

from __future__ import annotations

import argparse
import base64
import json
import os
import struct
import time
from collections.abc import Iterator, Mapping
from typing import Any, BinaryIO, NamedTuple

from mpqueue._model import extension, layout
from mpqueue._util.json_bytes import text_or_base64
from mpqueue.cli.support.arguments import DURATION_MAX
from mpqueue.cli.support.exit_codes import UsageError
from mpqueue.cli.support.output import attribute_errors_to

CHUNK = 1 << 20
FRAME_MAX = 1 << 31
HEADERS_MAX = 61_440
KEY_MAX = 1024
SEPARATORS = {"lines": b"\n", "null": b"\0"}


class Past(NamedTuple):
    """What is known of an item that was put before, as the native half takes it: b"" and 0 are
    unknown. Times are wall clock, in nanoseconds."""

    origin: bytes = b""
    """Its id: uuid, epoch and seq of its first put."""
    enqueued_at: int = 0
    not_before: int = 0
    attempts: int = 0
    history: bytes = b""
    """Its first and its newest failure, as an extension has them (docs/reference/format.md)."""


class Entry(NamedTuple):
    """One item to put."""

    body: bytes
    headers: Mapping[str, str] | None
    key: bytes | None = None
    due_at: float | None = None
    """Wall clock, in seconds; what is past is due at once."""
    past: Past | None = None
    codec: str | None = None
    """The codec of the queue that it was exported from, if known. The body is decrypted."""

    def delay(self, least: float | None = None) -> float | None:
        """Seconds until it is due, and not less than `least`; None when nothing keeps it."""
        left = 0.0 if self.due_at is None else self.due_at - time.time()
        return max(left, least or 0.0) if left > 0 else least


def add_format(
    parser: argparse.ArgumentParser,
    default: str,
    formats: tuple[str, ...],
    frames: tuple[str, ...] = ("u32",),
) -> None:
    """The mutually exclusive format flags; `args.format` gets the chosen one."""
    group = parser.add_mutually_exclusive_group()
    texts = {
        "lines": "one item a line",
        "null": "items end with a NUL byte",
        "jsonl": "one JSON object a line: body or body_base64, headers, due_at",
    }
    for name, text in texts.items():
        if name in formats:
            mark = " (default)" if name == default else ""
            group.add_argument(
                f"--{name}", dest="format", action="store_const", const=name, help=text + mark
            )
    if "frame" in formats:
        group.add_argument(
            "--frame",
            dest="format",
            choices=frames,
            help="a little-endian u32 length ahead of each item"
            + ("; full: id, key and headers, too" if "full" in frames else ""),
        )
    parser.set_defaults(format=default)


def read_batches(
    descriptor: int, form: str, most: int = FRAME_MAX, key_from: str | None = None
) -> Iterator[list[Entry]]:
    """Entries as they arrive: all that one read brought, so that a lone line never waits.

    `most`: bytes of the largest item that can be put; input without end is not kept in memory.
    `key_from`: what ends the key at the beginning of a line; of JSON lines the field that is it.
    Raises UsageError for input that is not in the format, OSError.
    """
    if form == "u32":
        yield from _read_frames(descriptor, most)
        return
    separator = b"\0" if form == "null" else b"\n"
    number = 0
    longest = most if form != "jsonl" else json_line_max(most)
    for parts in _read_split(descriptor, separator, longest, most):
        if form != "jsonl" and key_from is None:
            yield [Entry(part, None) for part in parts]
            continue
        entries = []
        for part in parts:
            number += 1
            try:
                if form != "jsonl":
                    assert key_from is not None
                    entries.append(Entry(part, None, _prefix(part, key_from, number)))
                elif part.strip():
                    entries.append(entry_of(parse_object(part, number), number, key_from))
            except UsageError:
                yield entries  # what was good before it is put all the same
                raise
        yield entries


def json_line_max(most: int) -> int:
    """Bytes of a JSON line with a body of so many: one takes up to 6; headers come on top."""
    return 6 * most + 16 * HEADERS_MAX


def _read(descriptor: int) -> bytes:
    with attribute_errors_to("stdin"):
        return os.read(descriptor, CHUNK)


def _read_split(
    descriptor: int, separator: bytes, longest: int, most: int
) -> Iterator[list[bytes]]:
    pending: list[bytes] = []
    size = 0
    while chunk := _read(descriptor):
        first, *parts = chunk.split(separator)
        pending.append(first)
        size += len(first)
        if size > longest:
            raise UsageError(
                f"the input has {longest} bytes without the end of an item, more than max_item "
                f"({most}) allows: keep items apart by --null or --frame u32, put a file as one "
                "item by --file, or raise max_item by `mpqueue set`"
            )
        if not parts:
            continue
        complete = [b"".join(pending), *parts[:-1]]
        pending = [parts[-1]]
        size = len(parts[-1])
        yield complete
    rest = b"".join(pending)
    if rest:
        yield [rest]


def _read_frames(descriptor: int, most: int) -> Iterator[list[Entry]]:
    pending = bytearray()
    while chunk := _read(descriptor):
        pending += chunk
        entries: list[Entry] = []
        offset = 0
        while len(pending) - offset >= 4:
            (length,) = struct.unpack_from("<I", pending, offset)
            if length > most:
                yield entries
                raise UsageError(
                    f"a frame claims {length} bytes, more than max_item ({most}): is the input "
                    "really u32 frames?"
                )
            if len(pending) - offset - 4 < length:
                break
            entries.append(Entry(bytes(pending[offset + 4 : offset + 4 + length]), None))
            offset += 4 + length
        del pending[:offset]
        if entries:
            yield entries
    if pending:
        raise UsageError("the input ends inside a frame; the items before it were put")


def _prefix(part: bytes, separator: str, number: int) -> bytes:
    key, found, _ = part.partition(os.fsencode(separator))
    if not found:
        raise refused(number, f"has no {separator!r} behind a key")
    return checked_key(key, number)


def _field(value: Mapping[str, Any], path: str, number: int) -> bytes:
    found: Any = value
    for name in path.split("."):
        found = found.get(name) if isinstance(found, dict) else None
    if isinstance(found, int) and not isinstance(found, bool):
        found = str(found)
    if not isinstance(found, str):
        raise refused(number, f"has no field {path!r} with a text or a whole number as its key")
    try:
        return checked_key(found.encode(), number)
    except UnicodeEncodeError:
        raise refused(number, f"has a field {path!r} that is no valid text") from None


def checked_key(key: bytes, number: int) -> bytes:
    """The key, when it can be one. Raises UsageError."""
    if not 1 <= len(key) <= KEY_MAX:
        raise refused(number, f"has a key of {len(key)} bytes: 1 to {KEY_MAX:,} are possible")
    return key


def parse_object(line: bytes, number: int) -> dict[str, Any]:
    """A line that is a JSON object. Raises UsageError."""
    try:
        value = json.loads(line)
    except (ValueError, RecursionError):
        value = None
    if not isinstance(value, dict):
        raise refused(number, "is no JSON object")
    return value


def entry_of(value: Mapping[str, Any], number: int, key_from: str | None = None) -> Entry:
    """The item that such an object describes. Raises UsageError."""
    if value.get("ciphertext"):
        raise refused(number, "is ciphertext (read the source queue with --key-file)")
    codec = value.get("codec")
    if not isinstance(codec, str | None):
        raise refused(number, "has a codec that is not a string")
    headers = value.get("headers")
    problem = headers_problem(headers) if headers is not None else ""
    if problem:
        raise refused(number, f"cannot be put: {problem}")
    key = None if key_from is None else _field(value, key_from, number)
    return Entry(_body(value, number), headers or None, key, _due_at(value, number), codec=codec)


def check_codec(source: str | None, target: str, allow_plaintext: bool = False) -> None:
    """Raise UsageError if an exported item would change its meaning or lose its encryption."""
    if source is None or source == target:
        return
    inner = source.removesuffix("+aes")
    if inner != target.removesuffix("+aes"):
        raise UsageError(
            f"the input has codec {source!r}, but the queue has {target!r}; use `mpqueue import` "
            "with a new queue or with one that has the same codec"
        )
    if source != inner and not allow_plaintext:
        raise UsageError(
            "the input comes from an encrypted queue and would be stored as plaintext; use an "
            "encrypted queue and --key-file, or `mpqueue import --allow-plaintext`"
        )


def _due_at(value: Mapping[str, Any], number: int) -> float | None:
    found = value.get("due_at")
    if found is None:
        return None
    if not isinstance(found, (int, float)) or not 0 <= found <= time.time() + DURATION_MAX:
        raise refused(number, "has a due_at that is no number of seconds, or is 30 years away")
    return found


def _body(value: Mapping[str, Any], number: int) -> bytes:
    given = [name for name in ("body", "body_base64") if name in value]
    if len(given) != 1:
        raise refused(number, "needs one of body and body_base64")
    text = value[given[0]]
    if not isinstance(text, str):
        raise refused(number, f"has a {given[0]} that is no string")
    try:
        return text.encode() if given == ["body"] else base64.b64decode(text, validate=True)
    except UnicodeEncodeError:
        raise refused(number, "has a body that is no valid text") from None
    except ValueError:
        raise refused(number, "has a body_base64 that is no base64") from None


def refused(number: int, why: str) -> UsageError:
    """Of a line, or another item of the input."""
    return UsageError(f"line {number} {why}; the lines before it were put")


def headers_problem(headers: Any) -> str:
    """Why these cannot be the headers of an item; empty when they can."""
    if not isinstance(headers, dict):
        return "headers are no object of strings"
    size = 4
    for key, value in headers.items():
        if not isinstance(key, str) or not isinstance(value, str):
            return f"header {key!r} is no string"
        try:
            size += 4 + len(key.encode()) + len(value.encode())
        except UnicodeEncodeError:
            return f"header {key!r} is no valid text"
    return f"headers take more than {HEADERS_MAX:,} bytes" if size > HEADERS_MAX else ""


def as_json(item: Any, body: bytes) -> dict[str, Any]:
    """An item or record as JSON values; a body that is not UTF-8 becomes body_base64, and so does
    a key."""
    value: dict[str, Any] = {
        "seq": item.seq,
        "id": item.id,
        "enqueued_at": item.enqueued_at,
        "attempts": item.attempts,
        "headers": dict(item.headers),
    }
    if getattr(item, "due_at", None) is not None:  # of a record; one in hand was due
        value["due_at"] = item.due_at
    history = getattr(item, "extension", {}).get(layout.EXT_HISTORY, b"")
    if failures := extension.unpack_history(history):
        value["failures"] = [[at / 1e9, reason] for at, reason in failures]
    if item.key is not None:
        value.update(text_or_base64("key", item.key))
    value.update(text_or_base64("body", body))
    return value


def write_item(out: BinaryIO, item: Any, body: bytes, form: str, **fields: str) -> None:
    """Write one item without flushing. `fields` are added to a JSON line."""
    if form == "jsonl":
        text = json.dumps(as_json(item, body) | fields, ensure_ascii=False)
        out.write(text.encode("utf-8", "surrogatepass") + b"\n")
        return
    if form == "u32":
        out.write(struct.pack("<I", len(body)))
    out.write(body)
    if form == "lines":
        out.write(b"\n")
    elif form == "null":
        out.write(b"\0")
