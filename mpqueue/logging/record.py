"""Convert log records to and from ASCII JSON objects.

The logging process formats the message, so its arguments need not be serializable. Other attributes
are stored as JSON values if possible, and as strings otherwise.

The *source* of a record consists of the fields that identify its log statement, process and thread.
Most records repeat a recent source, so the source is written first, and its conversions are cached.
"""

from __future__ import annotations

import copy
import functools
import json
import logging
import math
import time
from json.encoder import encode_basestring_ascii
from operator import itemgetter
from typing import Any

from mpqueue import Item
from mpqueue.codecs.plain import check_json_keys

_OWN_NAME = "mpqueue.logging"

_NULL = type(None)
_FIELDS: dict[str, tuple[type, ...]] = {
    "name": (str,),
    "levelno": (int,),
    "levelname": (str, _NULL),
    "message": (str,),
    "created": (float, int),
    "msecs": (float, int, _NULL),
    "relativeCreated": (float, int, _NULL),
    "pathname": (str, _NULL),
    "filename": (str, _NULL),
    "module": (str, _NULL),
    "lineno": (int, _NULL),
    "funcName": (str, _NULL),
    "process": (int, _NULL),
    "processName": (str, _NULL),
    "thread": (int, _NULL),
    "threadName": (str, _NULL),
    "taskName": (str, _NULL),
    "exc_text": (str, _NULL),
    "stack_info": (str, _NULL),
}
"""The fields and their types. Nullable fields may be omitted. An additional field, `extra`, holds
the record's nonstandard attributes."""

# The attributes of a decoded record. Copying this is faster than building a dict.
_ABSENT: dict[str, Any] = dict.fromkeys([*_FIELDS, "msg", "args", "exc_info"])
_TIMES = ("created", "msecs", "relativeCreated")
_SOURCE = tuple(
    name
    for name in _FIELDS
    if name not in (*_TIMES, "taskName", "message", "exc_text", "stack_info")
)
_source_of, _times_of = itemgetter(*_SOURCE), itemgetter(*_TIMES)
_AFTER_SOURCE = b',"created":'
_CACHED_SOURCES = 1024
_CACHED_SOURCE_BYTES = 1024
_KNOWN = frozenset(vars(logging.makeLogRecord({}))) | {*_FIELDS, "asctime", "msg"}
_CREATED_MAX = 253_402_300_799  # The end of the year 9999, the limit for formatting timestamps.

_plain = logging.Formatter()


def _text(value: object) -> str:
    """Return a string for a value that JSON cannot represent."""
    try:
        return str(value)
    except Exception as error:
        return f"<unprintable {type(value).__name__}: {type(error).__name__}>"


_encoder = json.JSONEncoder(separators=(",", ":"), default=_text, allow_nan=False)
_decoder = json.JSONDecoder()
_scan = _decoder.scan_once  # type: ignore[attr-defined]


def _as_json(values: dict[str, Any]) -> bytes:
    try:
        body = _encoder.encode(values).encode("ascii")
        if "extra" in values:
            check_json_keys(body)
    except Exception:  # For example, invalid or colliding keys, a cycle, NaN or excessive nesting.
        safe = {key: _safe(value, key == "extra") for key, value in values.items()}
        return _encoder.encode(safe).encode("ascii")
    return body


def _safe(value: Any, is_extra: bool) -> Any:
    """Return the value if JSON can represent it, and otherwise a string for it.

    If `is_extra` is true and the value is a dict, each of its values is converted separately. A key
    that is converted to a string gets trailing underscores until it is unique.
    """
    try:
        check_json_keys(_encoder.encode(value).encode("ascii"))
    except Exception:
        if not (is_extra and type(value) is dict):
            return _text(value)
        converted: dict[str, Any] = {}
        for key, field in value.items():
            name = key if isinstance(key, str) else _text(key)
            while name is not key and (name in value or name in converted or name in _KNOWN):
                name += "_"
            converted[name] = _safe(field, False)
        return converted
    return value


def encode(record: logging.LogRecord, formatter: logging.Formatter | None = None) -> bytes:
    """Serialize a log record without modifying it.

    Args:
        record: The record to serialize.
        formatter: Formats the complete message, including the traceback. By default the message,
            traceback and stack are stored separately for the listener's formatters.

    Returns:
        A JSON object in ASCII.

    Raises:
        Exception: Formatting the message failed. The original exception propagates.
    """
    known = vars(record)
    fields: dict[str, Any] = {}
    if (task := known.get("taskName")) is not None:
        fields["taskName"] = task
    if formatter is not None:
        fields["message"] = formatter.format(copy.copy(record))
    else:
        fields["message"] = record.getMessage()
        if record.exc_text:
            fields["exc_text"] = record.exc_text
        elif record.exc_info:
            fields["exc_text"] = _plain.formatException(record.exc_info)
        if record.stack_info is not None:
            fields["stack_info"] = record.stack_info
    if not _KNOWN.issuperset(known):
        fields["extra"] = {name: known[name] for name in known if name not in _KNOWN}
    try:
        start = _encode_source(_source_of(known)) + _encode_times(*_times_of(known))
    except (KeyError, TypeError):  # The application has deleted or changed an attribute.
        present = [name for name in (*_SOURCE, *_TIMES) if known.get(name) is not None]
        return _as_json({name: known[name] for name in present} | fields)
    if len(fields) == 1 and type(message := fields["message"]) is str:
        return b'%b,"message":%b}' % (start, encode_basestring_ascii(message).encode())
    return b"%b,%b" % (start, _as_json(fields)[1:])


@functools.lru_cache(maxsize=_CACHED_SOURCES)
def _encode_source(values: tuple[object, ...]) -> bytes:
    """Return a JSON object without its closing brace. Raise TypeError for an unusual value."""
    fields = {name: each for name, each in zip(_SOURCE, values, strict=True) if each is not None}
    if not fields or not {str, int}.issuperset(map(type, fields.values())):
        raise TypeError("only immutable values can be cached")
    return _as_json(fields)[:-1]


def _encode_times(created: Any, msecs: Any, relative: Any) -> bytes:
    """Return the JSON fields for a record's times. Raise TypeError for an unusual value."""
    are_floats = type(created) is type(msecs) is type(relative) is float
    if not (are_floats and math.isfinite(created + msecs + relative)):
        raise TypeError("the times are not finite floats")
    return b',"created":%a,"msecs":%a,"relativeCreated":%a' % (created, msecs, relative)


def _parse(body: bytes) -> dict[str, Any]:
    """Parse a JSON object, or raise ValueError."""
    try:
        text = str(body, "utf-8")
        # The scanner is faster, but it allows trailing data and rejects leading whitespace.
        try:
            value, end = _scan(text, 0)
        except StopIteration:
            end = -1
        if end != len(text):
            value = _decoder.decode(text)
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None
    if not isinstance(value, dict):
        raise ValueError("the body is not a JSON object")
    return value


@functools.lru_cache(maxsize=_CACHED_SOURCES)
def _decode_source(start: bytes) -> dict[str, Any] | None:
    """Return a record's attributes with only its source set, or None if `start` is not a source."""
    try:
        source = _parse(start + b"}")
    except ValueError:
        return None
    return _ABSENT | source if source and source.keys() <= set(_SOURCE) else None


@functools.lru_cache(maxsize=64)
def _check_types(types: tuple[type, ...]) -> None:
    """Raise ValueError unless each of `types` is allowed for the corresponding `_FIELDS` entry."""
    for (name, allowed), kind in zip(_FIELDS.items(), types, strict=False):
        if kind not in allowed:
            raise ValueError(f"{name} {'is missing' if kind is _NULL else 'has the wrong type'}")


def decode(body: bytes) -> logging.LogRecord:
    """Deserialize a log record.

    Args:
        body: The result of `encode()`, or any JSON object with the fields `name`, `levelno`,
            `message` and `created`.

    Returns:
        A record whose message is already formatted.

    Raises:
        ValueError: The body is not a valid log record.
    """
    start, separator, rest = bytes(body).partition(_AFTER_SOURCE)
    if separator and len(start) <= _CACHED_SOURCE_BYTES and (source := _decode_source(start)):
        value = _parse(b'{"created":' + rest)
    else:
        source, value = _ABSENT, _parse(body)
    # Bypass LogRecord.__init__(), which would record this process, not the sender.
    record = logging.LogRecord.__new__(logging.LogRecord)
    extra = value.pop("extra", None)
    fields = source | value
    if len(fields) > len(_ABSENT):
        fields = {name: fields[name] for name in _ABSENT}
    _check_types(tuple(map(type, fields.values())))
    record.__dict__ = fields
    created = fields["created"]
    if not 0 <= created <= _CREATED_MAX:
        raise ValueError(f"created is not a valid timestamp: {created}")
    if fields["levelname"] is None:
        fields["levelname"] = logging.getLevelName(fields["levelno"])
    if fields["msecs"] is None:
        fields["msecs"] = float(int((created - int(created)) * 1000))
    if isinstance(extra, dict):
        fields.update((name, extra[name]) for name in extra if name not in _KNOWN)
    fields["msg"] = fields["message"]
    fields["args"] = fields["exc_info"] = None
    return record


def notice(level: int, message: str, created: float | None = None) -> logging.LogRecord:
    """Return a diagnostic record from the `mpqueue.logging` logger."""
    record = logging.LogRecord(_OWN_NAME, level, "", 0, message, None, None)
    if created is not None:
        record.created = created
        record.msecs = float(int((created - int(created)) * 1000))
    return record


def as_feedback(record: logging.LogRecord) -> logging.LogRecord:
    """Return a copy of a record that is marked as logged by a handler of the queue's listener."""
    marked = copy.copy(record)
    marked.mpqueue_feedback = True
    return marked


def is_feedback(record: logging.LogRecord) -> bool:
    """Return whether a record was marked by `as_feedback()` or is a diagnostic from `notice()`."""
    return hasattr(record, "mpqueue_feedback") or record.name == _OWN_NAME


def payload(item: Item[Any]) -> bytes:
    """Return the decoded body of an item, as JSON if it is not bytes. Raises CodecError."""
    value = item.value
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    return _encoder.encode(_safe(value, False)).encode("ascii")


def placeholder(item: Item, reason: str) -> logging.LogRecord:
    """Return an ERROR record that quotes the body of an item that cannot be logged normally."""
    text = payload(item).decode("utf-8", "backslashreplace")
    created = item.enqueued_at if 0 <= item.enqueued_at <= _CREATED_MAX else time.time()
    return notice(logging.ERROR, f"item {item.id} {reason}: {text}", created)


def from_item(item: Item) -> logging.LogRecord:
    """Return the item's log record, or a placeholder if the body is not a log record."""
    value = item.value
    body = value if type(value) is bytes else payload(item)
    try:
        return decode(body)
    except ValueError as error:
        return placeholder(item, f"is not a log record ({error})")
