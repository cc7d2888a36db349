"""Queue options, and their conversion to and from the form that the C extension stores.

This module checks types and basic limits, such as that a duration is not negative. The C extension
checks the exact range of each option.
"""

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, TypedDict

from mpqueue._model.foreign_options import ADVICE
from mpqueue._util import log

Durability = Literal["none", "interval", "group", "sync"]

DURABILITIES: tuple[Durability, ...] = ("none", "interval", "group", "sync")
"""The durability policies, indexed by the number that the queue's files store for each."""

NO_CODEC = "bytes"
"""The codec name that is reported for a queue without a codec."""

FIXED = ("segment_size", "max_members", "key_window", "codec", "mode")
"""The options that cannot be changed after the queue is created."""

_SECONDS = ("interval", "ack_linger", "retain", "lease_timeout", "dead_retain")
_OPTIONAL = ("capacity", "max_bytes", "lease_timeout", "max_attempts", "dead_retain", "key_window")
_SECONDS_MAX = 1e9


@dataclass(frozen=True, kw_only=True)
class Options:
    """A snapshot of a queue's options, which all processes share.

    Pass options to `Queue` to create a queue, and to `Queue.set_options()` to change them later.

    Attributes:
        segment_size: The size of a segment file in bytes, a multiple of 4,096 from 64 KiB to 1 GiB.
            Fixed at creation. Default 16 MiB, or derived from `max_bytes`.
        max_segments: The maximum number of segment files, 4 to 8,192. Default 64, or derived from
            `max_bytes`.
        keep_segments: The number of freed segment files to keep for reuse, 0 to 64. They are
            deleted if a put or a dead letter needs their disk space. Default 4.
        capacity: The maximum number of unacked items. Default None (no limit).
        max_bytes: The maximum total size of the unacked items as stored, at least 64 bytes. Default
            None (only the segments limit the size). `segment_size` and `max_segments` are derived
            from it. If you set those too, the segments must be able to hold this many bytes. If you
            set a nondefault `max_item`, one item of that size must fit within `max_bytes`.
        max_item: The maximum size of a body, 1 byte to 2 GiB. Headers have a separate limit of
            61,440 bytes. Default 64 MiB.
        durability: The flush policy. Under "sync" and "group", a put returns once the item is on
            disk, and "group" lets concurrent puts share a flush. "interval" flushes periodically,
            and "none" leaves flushing to the operating system. Default "group".
        interval_items: Under the "interval" policy, the maximum number of unflushed items, at least
            1. Default 1,000.
        interval: Under the "interval" policy, the maximum number of seconds before an item is
            flushed, even if the producer is idle. It must be positive. Default 0.1.
        ack_linger: The maximum number of seconds before an ack is written to disk. It does not
            apply under the "none" policy. Default 0.01.
        max_members: The number of handles that `Queue.members()` can list, 1 to 65,536. Further
            handles work but are not listed. Fixed at creation. Default 1,024.
        key_window: The number of recent deduplication keys to remember, 1 to 4,194,304. Fixed at
            creation. Default None (puts with a key are rejected).
        retain: The number of seconds to keep a segment after all of its items are acked. Default 0.
            Segments are deleted sooner if the disk or `max_segments` leaves too little space.
        lease_timeout: The number of seconds after which an item in flight is redelivered, unless it
            is settled or its lease is extended. Default None (never).
        max_attempts: The number of attempts, 1 to 65,535, after which a failing item is moved to
            the dead-letter queue. Default None (no limit).
        backoff: Up to 16 retry delays in seconds, for the first failure, the second and so on. The
            last delay applies to all further failures. Default (0, 1, 4, 16, 64, 256). With (0,),
            a failed item is always retried at once, which keeps the order but delays later items.
        backoff_jitter: The maximum fraction, 0 to 1, by which a retry delay is randomly shortened,
            so that items that failed together are not retried together. Default 0.
        dead_retain: The age in seconds after which `DeadLetters.sweep()` or `Queue.checkpoint()`
            deletes a dead letter, unless it is parked. Default None (never).
        codec: The name of the codec that encodes items, at most 31 ASCII characters. See
            `mpqueue.codecs`. Fixed at creation. Default "bytes" (no encoding).
        mode: The permission bits of the files, which must let the owner read and write. The
            directory gets the matching execute bits. Default 0o600. The option applies at
            creation. To change the permissions later, use `chmod -R`.
    """

    __module__ = "mpqueue"

    segment_size: int
    max_segments: int
    keep_segments: int
    capacity: int | None
    max_bytes: int | None
    max_item: int
    durability: Durability
    interval_items: int
    interval: float
    ack_linger: float
    max_members: int
    key_window: int | None
    retain: float
    lease_timeout: float | None
    max_attempts: int | None
    backoff: tuple[float, ...]
    backoff_jitter: float
    dead_retain: float | None
    codec: str
    mode: int


class PutOptions(TypedDict, total=False):
    """The keyword arguments that the overloads of put() share."""

    headers: Mapping[str, str] | None
    key: bytes | str | None
    delay: float | None


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def _nanoseconds(name: str, seconds: float, positive: bool = False) -> int:
    if not _is_number(seconds):
        raise ValueError(f"option {name} is {seconds!r}: it must be a number of seconds")
    if not 0 <= seconds <= _SECONDS_MAX or (positive and seconds < 1e-9):
        least = "above 0" if positive else "at least 0"
        raise ValueError(
            f"option {name} is {seconds!r}: it must be {least} and at most 1e9 seconds"
        )
    return round(seconds * 1e9)


def _number(name: str, value: int, least: int) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise ValueError(f"option {name} is {value!r}: it must be an integer")
    if not least <= value < 1 << 64:
        raise ValueError(
            f"option {name} is {value!r}: it must be a 64-bit integer of at least {least}"
        )
    return value


def delays_of(value: Iterable[float]) -> tuple[float, ...]:
    """Return the `backoff` option as a tuple, which, unlike an iterator, can be read repeatedly."""
    if isinstance(value, (str, bytes, Mapping, set, frozenset)) or not hasattr(value, "__iter__"):
        raise ValueError(
            f"option backoff is {value!r}: it must be a sequence of seconds such as (60, 300, 900)"
        )
    return tuple(value)


def to_native(options: Mapping[str, Any]) -> dict[str, object]:
    """Convert options to the form that the C extension stores, such as durations in nanoseconds.

    Raise ValueError if a value has the wrong type or is invalid, and TypeError if a name is
    unknown.
    """
    stored: dict[str, object] = {}
    for name, value in options.items():
        optional = name in _OPTIONAL  # None is stored as 0, so 0 itself is not a valid value.
        if name == "durability":
            if value not in DURABILITIES:
                raise ValueError(
                    f"option durability is {value!r}: it must be one of {', '.join(DURABILITIES)}"
                )
            stored[name] = DURABILITIES.index(value)
        elif name == "backoff":
            delays = () if value is None else delays_of(value)
            stored["backoff_ns"] = tuple(_nanoseconds(name, delay) for delay in delays)
        elif name == "backoff_jitter":
            if not _is_number(value) or not 0 <= value <= 1:
                raise ValueError(f"option {name} is {value!r}: it must be a number from 0 to 1")
            stored[name] = round(value * 1e6)
        elif name == "codec":
            if not isinstance(value, str):
                raise ValueError(f"option codec is {value!r}: it must be the name of a codec")
            stored[name] = "" if value == NO_CODEC else value
        elif name == "mode":
            if _number(name, value, 0) > 0o777:
                raise ValueError(
                    f"option mode is {value!r}: it must be permission bits such as 0o660"
                )
            stored["file_mode"] = value & 0o666
        elif value is None and optional:
            stored[f"{name}_ns" if name in _SECONDS else name] = 0
        elif name in _SECONDS:
            stored[f"{name}_ns"] = _nanoseconds(name, value, optional or name == "interval")
        elif name in Options.__annotations__:
            stored[name] = _number(name, value, 1 if optional else 0)
        else:
            raise TypeError(f"unknown option {name!r}; {ADVICE.get(name, 'see mpqueue.Options')}")
    return stored


def from_native(stored: Mapping[str, Any]) -> Options:
    """Convert the dict of options that the C extension returns to Options."""
    values: dict[str, Any] = {
        **stored,
        **{name: stored[f"{name}_ns"] / 1e9 for name in _SECONDS},
        "durability": DURABILITIES[stored["durability"]],
        "codec": stored["codec"] or NO_CODEC,
        "backoff": tuple(delay / 1e9 for delay in stored["backoff_ns"]),
        "backoff_jitter": stored["backoff_jitter"] / 1e6,
        "mode": stored["file_mode"],
    }
    values.update({name: values[name] or None for name in _OPTIONAL})
    return Options(**{name: values[name] for name in Options.__annotations__})


def requested(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options among the arguments of `Queue()`, omitting those that are None."""
    values = {name: arguments[name] for name in Options.__annotations__}
    if values["backoff"] is not None:
        values["backoff"] = delays_of(values["backoff"])
    return {name: value for name, value in values.items() if value is not None}


def warn_if_ignored(path: str, given: Mapping[str, Any], stored: Mapping[str, Any]) -> None:
    """Warn if `Queue()` was given options that differ from those that the existing queue stores."""
    names = [name for name in given if not to_native({name: given[name]}).items() <= stored.items()]
    if not names:
        return
    options = from_native(stored)
    kept = " ".join(_assignment(name, getattr(options, name)) for name in names)
    ignored = " ".join(_assignment(name, given[name]) for name in names)
    message = f"{path}: using the stored {kept} instead of the requested {ignored}"
    if tunable := [_assignment(name, given[name]) for name in names if name not in FIXED]:
        command = shlex.join(["mpqueue", "set", path, *tunable])
        message += f"; to change the queue, call set_options() or run `{command}`"
    if "mode" in names:
        message += "; to change the mode, use chmod -R"
    if fixed := [name for name in names if name in FIXED and name != "mode"]:
        message += f"; to change {', '.join(fixed)}, create another queue"
    log.warn_caller(message)


def _assignment(name: str, value: Any) -> str:
    """Format an option as an argument of `mpqueue set`."""
    if name == "backoff":
        value = ",".join(map(str, value)) or None
    elif name == "dead_retain" and value is not None:
        value = f"{value}s"
    elif name == "mode":
        value = f"{value:04o}"
    return f"{name}={'none' if value is None else value}"
