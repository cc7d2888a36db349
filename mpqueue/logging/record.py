"""Convert log records to and from ASCII JSON objects.

The process that logs a record formats its message, so the message's arguments need not be
serializable. The record's other attributes are stored as JSON values if possible, and as strings
otherwise.
"""

import contextlib
import copy
import json
import logging
import time
from typing import Annotated, Any

import msgspec

from mpqueue import Item
from mpqueue.codecs.plain import check_json_keys
from mpqueue.logging import extra_types

_OWN_NAME = "mpqueue.logging"

_CREATED_MAX = 253_402_300_799  # The end of the year 9999, the limit for formatting timestamps.
# A float that is neither infinite nor NaN. msgspec would write NaN as null.
_Finite = Annotated[float, msgspec.Meta(ge=-1e308, le=1e308)]


class _Fields(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The JSON object that represents a record. Its fields are named as in `logging.LogRecord`."""

    name: str
    levelno: int
    levelname: str | None = None
    pathname: str | None = None
    filename: str | None = None
    module: str | None = None
    lineno: int | str | None = None
    funcName: str | None = None
    process: int | str | None = None
    processName: str | None = None
    thread: int | str | None = None
    threadName: str | None = None
    created: int | _Finite
    msecs: int | _Finite | None = None
    relativeCreated: int | _Finite | None = None
    taskName: str | None = None
    message: str
    exc_text: str | None = None
    stack_info: str | None = None
    extra: Any = None
    """The record's nonstandard attributes."""
    extra_types: dict[str, Any] | None = None
    """The result of `extra_types.describe()` for each value in `extra` whose type JSON loses."""


class _ExactFields(_Fields, forbid_unknown_fields=True):
    """Like `_Fields`, but decoding rejects an unknown field instead of discarding it."""


_STANDARD = tuple(name for name in _Fields.__struct_fields__ if not name.startswith("extra"))
_NUMBERS = ("levelno", "created", "msecs", "relativeCreated")
_IDS = ("lineno", "process", "thread")
# The names of a record's standard attributes. The sample record bypasses the application's record
# factory, because the attributes that the factory adds are not standard.
_KNOWN = frozenset({*vars(logging.LogRecord("", 0, "", 0, "", None, None)), *_STANDARD, "asctime"})

_plain = logging.Formatter()


def _text(value: object) -> str:
    """Return a string for a value that JSON cannot represent."""
    try:
        return str(value)
    except Exception as error:
        return f"<unprintable {type(value).__name__}: {type(error).__name__}>"


def _substitute(value: Any) -> object:
    return list(value) if type(value) in (set, frozenset) else _text(value)


_encoder = json.JSONEncoder(separators=(",", ":"), default=_substitute, allow_nan=False)
_encode_fields = msgspec.json.Encoder().encode
_decode_fields = msgspec.json.Decoder(_ExactFields).decode
# Make msgspec resolve the annotations of _Fields now. If the first record were logged by a
# finalizer at exit, msgspec could no longer resolve them.
msgspec.json.Decoder(_Fields)


def _as_json(values: dict[str, Any]) -> bytes:
    try:
        body = _encoder.encode(values).encode("ascii")
        if "extra" in values:
            check_json_keys(body)
    except Exception:  # For example, invalid or colliding keys, a cycle, NaN or excessive nesting.
        safe = {key: _safe(value, key.startswith("extra")) for key, value in values.items()}
        return _encoder.encode(safe).encode("ascii")
    return body


def _safe(value: Any, is_extra: bool) -> Any:
    """Return the value if JSON can represent it, and otherwise a string for it.

    `is_extra` means that `value` is the dict of a record's extra attributes. The result is then a
    dict in which each value is converted separately. A key that is not a string is converted too,
    and gets trailing underscores until it is unique.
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


def _standard_fields(values: dict[str, Any]) -> dict[str, Any]:
    """Return a record's standard fields. A value of an unexpected type becomes a string."""
    fields = {"name": _text(values.get("name"))}
    for name in _STANDARD:
        if (value := values.get(name)) is not None:
            keep = name in _NUMBERS or (name in _IDS and type(value) is int)
            fields[name] = value if keep else _text(value)
    return fields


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
    values = known.copy()
    values["extra"] = values["extra_types"] = None
    if formatter is not None:
        values["message"] = formatter.format(copy.copy(record))
        values["exc_text"] = values["stack_info"] = None
    else:
        values["message"] = record.getMessage()
        if record.exc_info and not record.exc_text:
            values["exc_text"] = _plain.formatException(record.exc_info)
    # Try msgspec first, because it is several times faster than json. Fall back to json if the text
    # is not ASCII, which msgspec does not escape, or if msgspec rejects a field's type.
    try:
        body = _encode_fields(msgspec.convert(values, _Fields))
    except TypeError, ValueError, msgspec.ValidationError:
        body = b""
    if not body or not body.isascii():
        body = _as_json(_standard_fields(values))
    if _KNOWN.issuperset(known):
        return body
    extra = {name: known[name] for name in known if name not in _KNOWN}
    rest = {"extra": extra}
    if types := {
        name: kind
        for name in extra
        if (kind := extra_types.describe(extra[name])) and type(name) is str
    }:
        rest["extra_types"] = types
    return b"%b,%b" % (body[:-1], _as_json(rest)[1:])


def _parse(body: bytes) -> _Fields:
    """Parse and validate a record's JSON object, or raise ValueError."""
    try:
        try:
            return _decode_fields(body)
        except ValueError, msgspec.DecodeError:
            # Fall back to json, which accepts lone surrogates and NaN. This also handles an object
            # with unknown fields.
            values = json.loads(str(body, "utf-8"))
        fields = msgspec.convert(values, _Fields)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None
    # Other programs may write custom attributes next to the standard fields. Move those into
    # `extra`, and append underscores to a name that is already taken.
    if unknown := [name for name in values if name not in _Fields.__struct_fields__]:
        fields.extra = fields.extra if isinstance(fields.extra, dict) else {}
        for key in unknown:
            name = key
            while name in fields.extra or name in _KNOWN or hasattr(logging.LogRecord, name):
                name += "_"
            fields.extra[name] = values[key]
    return fields


def decode(body: bytes) -> logging.LogRecord:
    """Deserialize a log record.

    Args:
        body: The result of `encode()`, or any JSON object with the fields `name`, `levelno`,
            `message` and `created`. Unknown fields become attributes of the record.

    Returns:
        A record whose message is already formatted.

    Raises:
        ValueError: The body is not a valid log record.
    """
    fields = msgspec.structs.asdict(_parse(body))
    extra, types = fields.pop("extra"), fields.pop("extra_types")
    # Bypass LogRecord.__init__(), which would record this process, not the sender.
    record = logging.LogRecord.__new__(logging.LogRecord)
    record.__dict__ = fields
    created = fields["created"]
    if not 0 <= created <= _CREATED_MAX:
        raise ValueError(f"the field `created` is not a valid timestamp: {created}")
    if fields["levelname"] is None:
        fields["levelname"] = logging.getLevelName(fields["levelno"])
    if fields["msecs"] is None:
        fields["msecs"] = float(int((created - int(created)) * 1000))
    if isinstance(extra, dict):
        for name in types or ():
            if name in extra:
                extra[name] = extra_types.restore(extra[name], types[name])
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


def print_to_stderr(record: logging.LogRecord) -> None:
    """Print a record that cannot be logged normally."""
    if logging.lastResort is not None:
        with contextlib.suppress(ValueError):  # The application may have closed stderr.
            logging.lastResort.handle(record)


def as_feedback(record: logging.LogRecord) -> logging.LogRecord:
    """Return a copy of a record, flagged as logged while the listener was writing another record.

    The flag lets `QueueHandler` break the loop in which writing each record logs a new one.
    """
    flagged = copy.copy(record)
    flagged.mpqueue_feedback = True
    return flagged


def is_feedback(record: logging.LogRecord) -> bool:
    """Return whether `as_feedback()` flagged a record, or its logger is `mpqueue.logging`."""
    return hasattr(record, "mpqueue_feedback") or record.name == _OWN_NAME


def payload(item: Item[Any]) -> bytes:
    """Return the decoded body of an item, as JSON if it is not bytes. Raises CodecError."""
    value = item.value
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    if isinstance(value, logging.LogRecord):  # The standard QueueHandler puts the record itself.
        with contextlib.suppress(Exception):  # The arguments may not fit the message.
            return encode(value)
    return _encoder.encode(_safe(value, False)).encode("ascii")


def placeholder(item: Item, reason: str) -> logging.LogRecord:
    """Return an ERROR record that quotes the body of an item that cannot be logged normally."""
    text = payload(item).decode("utf-8", "backslashreplace")
    created = item.enqueued_at if 0 <= item.enqueued_at <= _CREATED_MAX else time.time()
    return notice(logging.ERROR, f"item {item.id} {reason}: {text}", created)


def from_item(item: Item) -> logging.LogRecord:
    """Return the item's log record or, if its body is not one, an ERROR record that quotes it."""
    value = item.value
    body = value if type(value) is bytes else payload(item)
    try:
        return decode(body)
    except ValueError as error:
        return placeholder(item, f"is not a log record ({error})")
