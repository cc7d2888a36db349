"""Encode and decode the extension, the part of a frame that holds an item's metadata.

An extension is a sequence of entries. Each entry has a u16 type (`layout.EXT_*`), a u16 length
and a value, and is padded to a multiple of 8 bytes. See docs/reference/format.md.
"""

import struct
from collections import Counter
from collections.abc import Mapping

Failure = tuple[int, str]
"""The time of a failed delivery, in nanoseconds since the Unix epoch, and its reason."""

HEADERS_MAX = 61_440  # The maximum total size of an item's encoded headers in bytes.
KEY_MAX = 1024  # The maximum size of a deduplication key in bytes.

_PREFIX = struct.Struct("<HH")
_ORIGIN = struct.Struct("<16sQQ")
_TIMES = struct.Struct("<QQ")


def pack(entries: Mapping[int, bytes]) -> bytes:
    """Encode an extension from a mapping of entry types (`layout.EXT_*`) to values."""
    parts = (_PREFIX.pack(kind, len(value)) + value for kind, value in entries.items())
    return b"".join(part + bytes(-len(part) % 8) for part in parts)


def unpack(data: bytes) -> dict[int, bytes]:
    """Decode an extension into a mapping of entry types to values.

    If a type is repeated, its first value is used. Decoding stops at a truncated entry.
    """
    entries: dict[int, bytes] = {}
    offset = 0
    while (start := offset + _PREFIX.size) <= len(data):
        kind, length = _PREFIX.unpack_from(data, offset)
        if kind == 0 or start + length > len(data):
            break
        entries.setdefault(kind, data[start : start + length])
        offset = (start + length + 7) & ~7
    return entries


def pack_time(nanoseconds: int) -> bytes:
    """Encode a Unix time as an EXT_ENQUEUED or EXT_NOT_BEFORE value."""
    return nanoseconds.to_bytes(8, "little")


def pack_attempts(attempts: int) -> bytes:
    """Encode an EXT_ATTEMPTS value."""
    return attempts.to_bytes(4, "little")


def integer(entries: Mapping[int, bytes], kind: int) -> int:
    """Return the integer in the extension entry of type `kind`, or 0 if the entry is absent."""
    return int.from_bytes(entries.get(kind, b"")[:8], "little")


def header_dict(headers: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of `headers` as a dict. Raise ValueError if a name has several values.

    The multidicts of web frameworks allow several values, but `dict()` would keep only one.
    """
    if not hasattr(headers, "items"):
        raise TypeError(f"headers must be a mapping of str to str, not {headers!r}")
    pairs = list(headers.items())
    for pair in pairs:
        if not isinstance(pair, tuple) or len(pair) != 2:
            raise TypeError(f"header {pair!r} must have a str name and a str value")
    copy = dict(pairs)
    # Some multidicts repeat a name in items(), and others reveal the values only in getlist().
    names = [name for name, _ in pairs]
    if getlist := getattr(headers, "getlist", None):
        names += [name for name, value in pairs if len(each := getlist(name)) > 1 and value in each]
    if len(names) > len(copy):
        name = Counter(names).most_common(1)[0][0]
        raise ValueError(
            f"header {name!r} has several values, but an item can store only one; nothing was put. "
            "Join the values into one string, or pass dict(headers.items()) to keep one of them"
        )
    return copy


def pack_headers(headers: Mapping[str, str]) -> bytes:
    """Encode an EXT_HEADERS value. Raise TypeError or ValueError if a header is invalid."""
    pairs = b""
    for name, text in (headers if type(headers) is dict else header_dict(headers)).items():
        if not isinstance(name, str) or not isinstance(text, str):
            raise TypeError(f"header {name!r} has the wrong type; headers map str to str")
        try:
            key, value = name.encode(), text.encode()
        except UnicodeEncodeError:
            raise ValueError(f"header {name!r} cannot be encoded as UTF-8") from None
        if len(pairs) + 2 * _PREFIX.size + len(key) + len(value) > HEADERS_MAX:
            raise ValueError(f"header {name!r} exceeds the limit of 61,440 bytes for all headers")
        pairs += _PREFIX.pack(len(key), len(value)) + key + value
    return pairs


def unpack_headers(value: bytes) -> dict[str, str]:
    """Decode an EXT_HEADERS value. Decoding stops at a truncated header."""
    headers = {}
    end = 0
    while (start := end + _PREFIX.size) <= len(value):
        name_length, text_length = _PREFIX.unpack_from(value, end)
        middle, end = start + name_length, start + name_length + text_length
        if end <= len(value):
            name = value[start:middle].decode(errors="replace")
            headers[name] = value[middle:end].decode(errors="replace")
    return headers


def pack_origin(item_id: str) -> bytes:
    """Encode an item ID of the form "uuid:epoch:seq" as an EXT_ORIGIN value."""
    uuid, epoch, seq = item_id.split(":")
    return _ORIGIN.pack(bytes.fromhex(uuid), int(epoch), int(seq))


def unpack_origin(value: bytes) -> str:
    """Return the item ID in an EXT_ORIGIN value."""
    uuid, epoch, seq = _ORIGIN.unpack(value)
    return f"{uuid.hex()}:{epoch}:{seq}"


def pack_history(first: tuple[int, bytes], last: tuple[int, bytes]) -> bytes:
    """Encode the first and last failure, with their reasons in UTF-8, as an EXT_HISTORY value."""
    reasons = (reason.replace(b"\0", b" ") for _, reason in (first, last))
    return _TIMES.pack(first[0], last[0]) + b"\0".join(reasons)


def unpack_history(value: bytes) -> list[Failure]:
    """Return the first and last failure in an EXT_HISTORY value, or [] if it is too short."""
    if len(value) < _TIMES.size:
        return []
    first_at, last_at = _TIMES.unpack_from(value)
    first, _, last = value[_TIMES.size :].decode(errors="replace").partition("\0")
    return [(first_at, first), (last_at, last)]
