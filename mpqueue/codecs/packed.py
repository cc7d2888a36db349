"""Codecs based on the msgpack and msgspec libraries."""

import dataclasses
import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime, time, timezone
from enum import Enum
from functools import partial
from typing import Any, Literal

from mpqueue._util.dict_types import DICTS
from mpqueue._util.extras import library
from mpqueue.codecs.base import Base
from mpqueue.codecs.dicts import (
    dict_subclasses,
    refuse_cookie,
    require_own_items,
    require_single_values,
)
from mpqueue.codecs.plain import check_json_keys
from mpqueue.codecs.schema import fingerprint, has_loose_equality, time_fields

_SCALARS = (type(None), bool, int, float, str, bytes, bytearray, memoryview)
_CONTAINERS: tuple[type[Any], ...] = (*DICTS, list, tuple, set, frozenset)
_TIMES = (datetime, time)
# Matches a timestamp or duration that is more precise than a microsecond, as in ":05.123456789".
_NANOSECONDS = re.compile(r":\d\d\.\d{6}0*[1-9]|\.\d{6}0*[1-9]\d*[Ss]$")


class Msgpack(Base):
    """Stores None, bool, 64-bit int, float, str, bytes, lists and dicts as MessagePack.

    Tuples are decoded as lists. This codec requires the ``msgpack`` extra.

    Raises:
        ImportError: The ``msgpack`` extra is not installed.
    """

    name = "msgpack"

    def __init__(self) -> None:
        msgpack = library("msgpack", "msgpack")
        self._pack: Callable[..., bytes] = msgpack.packb
        self._unpack: Callable[..., Any] = msgpack.unpackb

    def encode(self, value: Any, /) -> bytes:
        """Return `value` as MessagePack.

        Args:
            value: A value of a type that MessagePack supports.

        Raises:
            TypeError: The value contains an unsupported type.
            OverflowError: An integer does not fit in 64 bits.
            ValueError: The value could not be decoded again, for example a dict with tuple keys.
                Also raised if a multidict, such as a web form, has several values for a key.
        """
        try:
            body = self._pack(value, strict_types=True)
        except TypeError:  # The value has a tuple, a subclass or an unsupported type.
            body = b""
        if not body:
            body = self._pack(value)
            for mapping in dict_subclasses(value):
                require_single_values(mapping)
                refuse_cookie(mapping)
        _check_decodable(self.decode, body)
        return body

    def decode(self, body: bytes, /) -> Any:
        """Return the MessagePack value in `body`.

        Args:
            body: The stored bytes of one item.

        Raises:
            ValueError: The body is invalid or has trailing bytes.
            TypeError: The body contains a map whose key is an array or another map.
        """
        return self._unpack(body, strict_map_key=False)


class Msgspec[T](Base):
    """Stores JSON or MessagePack, using msgspec to validate each item against a type.

    Args:
        type: A ``msgspec.Struct`` subclass or any other type that msgspec supports.
        format: "json" or "msgpack". This is also the codec name, so the queue is compatible with
            the `Json` or `Msgpack` codec.
        schema: A label, such as "job-2", that is appended to the codec name. The queue can then be
            opened only with the same label. True uses a fingerprint of the type's fields as the
            label. Omit it if the type may evolve.

    Raises:
        ValueError: The format is unknown.

    Example::

        class Job(msgspec.Struct):
            url: str

        q = mpqueue.Queue("jobs", codec=Msgspec(Job))
    """

    def __init__(
        self,
        type: type[T],
        format: Literal["json", "msgpack"] = "json",
        *,
        schema: str | bool | None = None,
    ) -> None:
        import msgspec  # Imported on demand, so that other codecs load faster.

        if format not in ("json", "msgpack"):
            raise ValueError(f"format must be 'json' or 'msgpack', got {format!r}")
        part = getattr(msgspec, format)
        label = fingerprint(type) if schema is True else schema
        self.name = format if label is None or label is False else f"{format}:{label}"
        self._arguments, self._init_keywords = (type, format), {"schema": schema}
        self._loose_equality = has_loose_equality(type)
        self._time_fields = None if self._loose_equality else time_fields(type)
        self._is_json = format == "json"
        self._to_builtins = partial(msgspec.to_builtins, builtin_types=(bytes, msgspec.Raw))
        self._encode: Callable[[T], bytes] = part.Encoder().encode
        self._decode: Callable[[bytes], T] = part.Decoder(type).decode
        if self.__class__ is Msgspec:  # Save one Python call per item.
            vars(self)["decode"] = self._decode
        self._decode_untyped: Callable[[bytes], object] = part.Decoder().decode

    def encode(self, value: T, /) -> bytes:
        """Return the encoded value, after checking that a consumer can decode it.

        Args:
            value: A value of the codec's type.

        Raises:
            TypeError: The value contains a type that msgspec does not support.
            ValueError: The value does not match the codec's type, or a part of it would be dropped
                or changed. With JSON, this also applies to NaN, infinity and colliding dict keys
                such as 1 and "1".
        """
        body = self._encode(value)
        # msgspec encodes some dict subclasses as empty although they have items. Look for those if
        # the body may contain an empty dict, which is b"\x80" in MessagePack.
        if isinstance(value, DICTS) and (b"{}" if self._is_json else b"\x80") in body:
            for mapping in dict_subclasses(value):
                require_own_items(mapping)
        if not self._loose_equality:
            try:
                if self._decode(body) == value and (
                    self._time_fields is None or not _has_loose_time(value, self._time_fields)
                ):
                    return body
            except Exception:  # The checks below report the cause.
                pass
        # Reject NaN and infinity, which msgspec silently writes as null in JSON.
        if self._is_json and b"null" in body:
            _check_finite(self._to_builtins(value))
        if self._is_json:
            check_json_keys(body)
        received = _check_decodable(self._decode, body)
        # Check that decoding loses nothing. msgspec silently drops undeclared fields. It also
        # converts an integer in a float field to a float, which can change a large integer's value.
        if (kept := self._encode(received)) != body:
            _check_fields(self._decode_untyped(body), self._decode_untyped(kept))
        _check_same(value, received, self._encode)
        return body

    def decode(self, body: bytes, /) -> T:
        """Return the value in `body`, after validating it against the codec's type.

        Args:
            body: The stored bytes of one item.

        Raises:
            msgspec.DecodeError: The body is invalid or does not match the codec's type.
        """
        return self._decode(body)

    def __repr__(self) -> str:
        (type, format), schema = self._arguments, self._init_keywords["schema"]
        label = "" if schema is None else f", schema={schema!r}"
        return f"Msgspec({type!r}, {format!r}{label})"


def _has_loose_time(value: Any, fields: dict[Any, list[str]]) -> bool:
    """Return whether `value` contains a `datetime.time` that has a `tzinfo`.

    Encoding can drop that `tzinfo`, as with a ZoneInfo, and `==` would still find the times equal.
    `fields` is the result of `schema.time_fields()` for the codec's type.
    """
    if (names := fields.get(type(value))) is None:
        if isinstance(value, time):
            return value.tzinfo is not None
        if isinstance(value, _CONTAINERS):
            parts = [*value, *value.values()] if isinstance(value, DICTS) else value
            return any(_has_loose_time(part, fields) for part in parts)
        names = list(getattr(value, "__struct_fields__", ()))
    for name in names:  # noqa: SIM110 (a loop is faster than any())
        if _has_loose_time(getattr(value, name), fields):
            return True
    return False


def _check_decodable[T](decode: Callable[[bytes], T], body: bytes) -> T:
    """Return the decoded `body`, or raise ValueError.

    Both msgpack and msgspec can encode some values that they cannot decode.
    """
    try:
        return decode(body)
    except MemoryError:
        raise
    except Exception as error:
        raise ValueError(
            f"the consumer would be unable to decode this value ({type(error).__name__}: {error}); "
            "convert the value or use another codec"
        ) from error


def _check_fields(sent: object, received: object) -> None:
    """Raise ValueError if decoding has dropped a field or rounded a value, at any depth.

    `sent` is the value that was put, and `received` is the value that a consumer would get. Both
    have been converted to plain dicts, lists and scalars.
    """
    if isinstance(sent, dict) and isinstance(received, dict):
        for name, field in sent.items():
            if name not in received:
                raise ValueError(
                    f"the consumer would not receive the field {name!r}; add it to the codec's "
                    "type or remove it from the value"
                )
            _check_fields(field, received[name])
    elif isinstance(sent, list) and isinstance(received, list):
        try:
            for pair in zip(sent, received, strict=False):
                _check_fields(*pair)
        except ValueError:
            if _unordered(sent) != _unordered(received):  # Decoding can reorder a set.
                raise
    elif isinstance(sent, int) and isinstance(received, float) and float(sent) != sent:
        raise ValueError(
            f"the integer {sent} is too large for a float field, so the consumer would receive the "
            f"rounded value {float(sent)}; declare the field as int or int | float, or convert the "
            "value with float()"
        )
    elif isinstance(sent, str) and sent != received and _NANOSECONDS.search(sent):
        raise ValueError(
            f"the consumer would receive the timestamp or duration {sent!r} rounded to "
            "microseconds; declare the field as str, or round the value before the put"
        )


def _unordered(value: object) -> str:
    """Return a representation of `value` that does not depend on the order of its lists."""
    if isinstance(value, dict):
        return "{" + ",".join(f"{key!r}:{_unordered(each)}" for key, each in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ",".join(sorted(map(_unordered, value))) + "]"
    return repr(value)


def _check_same(sent: Any, received: Any, encode: Callable[[Any], bytes]) -> None:
    """Raise ValueError if decoding has changed a part of `sent`, at any depth.

    A conversion to the codec's declared type does not count as a change. For example, a dict may be
    decoded as a struct, or a list without duplicates as a set.
    """
    if type(received) in _SCALARS:
        if received != sent and repr(received) != repr(sent):  # repr() handles NaN != NaN.
            raise _changed(sent, received)
    elif isinstance(sent, _TIMES) and isinstance(received, _TIMES):
        if _instant(received) != _instant(sent):
            raise ValueError(
                f"the consumer would receive a different {type(sent).__name__} value; give it a "
                "fixed UTC offset of whole minutes, as datetime.astimezone() does, and make sure "
                "that no __post_init__ method changes it"
            )
    elif type(received) is type(sent) and _is_atomic(sent):
        with suppress(TypeError):  # A private field can hold an object that is never encoded.
            if encode(received) != encode(sent) and received != sent:
                raise _changed(sent, received)
    else:
        for part, kept in _parts(sent, received, encode):
            _check_same(part, kept, encode)


def _instant(value: datetime | time) -> object:
    """Return a key by which to compare a datetime or time with its decoded form.

    If `value` has a UTC offset, the key is `value` with its time zone replaced by that fixed
    offset. Without that replacement, `==` would find the same instant in two zones unequal during
    the hour that repeats when daylight saving time ends.

    If `value` has no offset, the key is the pair (`value`, `value.tzinfo`), because `==` alone
    would not notice a lost `tzinfo`. The `fold` attribute is also lost, but is deliberately not
    compared. Otherwise, a put of `datetime.now()` would fail during the repeated hour.
    """
    if (offset := value.utcoffset()) is None:
        return value, value.tzinfo
    return value.replace(tzinfo=timezone(offset))


def _is_atomic(value: object) -> bool:
    """Return whether `value` has no fields or elements, like a Decimal or a UUID."""
    return isinstance(value, Enum) or (
        not isinstance(value, _CONTAINERS) and _field_names(value) is None
    )


def _parts(sent: Any, received: Any, encode: Callable[[Any], bytes]) -> Iterator[tuple[Any, Any]]:
    """Yield each field or element of `sent`, paired with the same part of `received`.

    `received` is the result of encoding and decoding `sent`. Raise ValueError if that dropped a
    part or changed the structure. `encode` is used to match the elements of sets.
    """
    same_type = type(sent) is type(received)
    both_enums = isinstance(sent, Enum) and isinstance(received, Enum)
    names = () if both_enums else _field_names(sent)
    if same_type and type(sent) in _CONTAINERS and len(received) > len(sent):
        raise _changed(sent, received)
    # A named tuple may be decoded as a plain tuple. The last branch compares those by position.
    if names is not None and type(received) is not tuple:
        if not same_type:
            raise _changed(sent, received)
        for name in names:
            yield getattr(sent, name, None), getattr(received, name, None)
        _check_undeclared(sent, received)
    elif isinstance(sent, DICTS) and isinstance(received, DICTS):
        if len(received) < len(sent):
            raise ValueError(
                "the consumer would receive two dict keys as one; use keys of one type"
            )
        # Match each entry by its key, or else by its position. The key can differ after decoding,
        # because it is converted to the declared type.
        keys = {key: key for key in received}
        for (key, field), other in zip(sent.items(), received, strict=False):
            kept = keys.get(key, other)
            if type(key) in (int, float) and type(kept) is str:
                raise ValueError(
                    f"the consumer would receive a dict's {type(key).__name__} key as a string; "
                    "declare the key's type, as in dict[int, str], or use format='msgpack'"
                )
            if type(key) not in (int, float) and type(kept) not in (int, float):
                yield key, kept
            yield field, received[kept]
    elif isinstance(sent, DICTS):
        names = _field_names(received) or ()
        encoded = getattr(received, "__struct_encode_fields__", names)
        for key, name in zip(encoded, names, strict=True):
            if key in sent:
                yield sent[key], getattr(received, name)
    elif isinstance(received, set | frozenset):
        if len(received) < len(sent):
            raise ValueError(
                f"the consumer would receive {len(sent)} elements as a set of {len(received)}; "
                "declare the field as a list, or remove the duplicates with set()"
            )
        elements = {encode(each): each for each in received}
        decoded_types = set(map(type, received)) - set(_CONTAINERS)
        for each in sent:
            if (body := encode(each)) in elements:
                yield each, elements[body]
                continue
            # No decoded element has the same encoding as `each`. That is acceptable if decoding may
            # have converted it to the declared type, as set[float] turns 1 into 1.0. Otherwise, the
            # decoded set must contain an element that equals `each`.
            must_be_equal = type(each) in decoded_types or _field_names(each) is not None
            if must_be_equal and each not in list(received):  # `each` may be unhashable.
                raise _changed(each, each)
    elif isinstance(sent, list | tuple | set | frozenset):
        if config := getattr(received, "__struct_config__", None):  # The struct is array-like.
            tag = [] if config.tag is None else [config.tag]
            received = tag + [getattr(received, name) for name in received.__struct_fields__]
        if not isinstance(received, list | tuple):  # msgspec.Raw keeps the encoded form.
            return
        if len(received) < len(sent):
            raise ValueError(
                f"the consumer would receive only {len(received)} of {len(sent)} elements; add "
                "fields to the codec's type or shorten the value"
            )
        yield from zip(sent, received, strict=False)


def _check_undeclared(sent: Any, received: Any) -> None:
    """Raise ValueError if `received` has its class's default for an attribute that `sent` has set.

    In a dataclass, `priority = 0` without an annotation is not a field, so it is not encoded.
    """
    for name in getattr(sent, "__dict__", {}).keys() - getattr(received, "__dict__", {}).keys():
        value, default = vars(sent)[name], getattr(type(sent), name, ...)
        is_plain = type(value) in _SCALARS and type(default) in _SCALARS
        if is_plain and value != default and not name.startswith("_"):
            raise ValueError(
                f"the consumer would not receive the attribute {name!r}, because it is not a field "
                f"of {type(sent).__name__}; give it a type annotation in the class"
            )


def _field_names(value: Any) -> Sequence[str] | None:
    """Return the field names of a struct, dataclass, attrs class or named tuple, else None."""
    kind = type(value)
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    if hasattr(kind, "__attrs_attrs__"):
        return [field.name for field in kind.__attrs_attrs__]
    return getattr(kind, "_fields" if isinstance(value, tuple) else "__struct_fields__", None)


def _changed(sent: object, received: object) -> ValueError:
    # Do not quote the values, because they may be secret.
    if type(sent) is type(received):
        return ValueError(
            f"the consumer would receive a different {type(sent).__name__} value; avoid private "
            "fields, and make __post_init__ idempotent, because decoding runs it again"
        )
    return ValueError(
        f"the consumer would receive a {type(sent).__name__} value as {type(received).__name__}; "
        f"declare a public field of type {type(sent).__name__}, or convert the value before the put"
    )


def _check_finite(value: object) -> None:
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError(f"JSON cannot represent {value}; use format='msgpack'")
    if isinstance(value, (DICTS, list, tuple)):
        for element in value.values() if isinstance(value, DICTS) else value:
            _check_finite(element)
