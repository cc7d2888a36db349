"""Argument types, shared arguments, and the queue options that the command line accepts."""

from __future__ import annotations

import argparse
import os
import re
import warnings
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import mpqueue
from mpqueue.cli.support.exit_codes import UsageError
from mpqueue.cli.support.output import report

if TYPE_CHECKING:
    from mpqueue.codecs import Codec

DURATION_MAX = 1_000_000_000
SIZE_MAX = COUNT_MAX = (1 << 63) - 1
SEQ_MAX = (1 << 64) - 1

_SECONDS = {"ns": 1e-9, "us": 1e-6, "ms": 1e-3, "": 1.0, "s": 1.0, "m": 60.0, "h": 3600.0}
_SECONDS["d"] = 86400.0
_BYTES = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}


def duration(text: str) -> float:
    """Seconds from "50ms", "10s", "5m", "1h" or a plain number of seconds."""
    match = re.fullmatch(r"(\d+(?:\.\d*)?|\.\d+)\s*(ns|us|ms|s|m|h|d|)", text.strip(), re.ASCII)
    if match is None:
        raise argparse.ArgumentTypeError(f"{text!r} is no duration; write 50ms, 10s, 5m or 1h")
    seconds = float(match[1]) * _SECONDS[match[2]]
    if seconds > DURATION_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is more than {DURATION_MAX} seconds")
    return seconds


def delays(text: str) -> tuple[float, ...]:
    """Seconds from "1s,30s,5m"; "none" is ()."""
    return () if text.strip() == "none" else tuple(duration(each) for each in text.split(","))


def fraction(text: str) -> float:
    """A number from 0 to 1."""
    if re.fullmatch(r"0?\.\d+|[01](\.0*)?", text.strip(), re.ASCII) is None:
        raise argparse.ArgumentTypeError(f"{text!r} is no number from 0 to 1")
    return float(text)


def size(text: str) -> int:
    """Bytes from "16M", "64K", "1G" (powers of 1,024) or a plain number."""
    flags = re.IGNORECASE | re.ASCII
    match = re.fullmatch(r"(\d+(?:\.\d+)?)\s*([KMGT]?)(?:i?B)?", text.strip(), flags)
    if match is None:
        raise argparse.ArgumentTypeError(f"{text!r} is no size; write 4096, 64K, 16M or 1G")
    value = float(match[1]) * _BYTES[match[2].upper()]
    if value > SIZE_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is more than {SIZE_MAX} bytes")
    return int(value)


def int_range(least: int, most: int) -> Callable[[str], int]:
    """A converter of whole numbers between two bounds, both included."""

    def convert(text: str) -> int:
        digits = text.strip()
        if re.fullmatch(r"-?\d{1,20}", digits, re.ASCII) and least <= int(digits) <= most:
            return int(digits)
        raise argparse.ArgumentTypeError(f"{text!r} is no whole number from {least} to {most}")

    return convert


positive_int = int_range(1, COUNT_MAX)
seq = int_range(0, SEQ_MAX)


def durability(text: str) -> tuple[str, float | None]:
    """Policy and, for "interval:50ms", its interval in seconds."""
    name, _, interval = text.partition(":")
    if name not in ("sync", "group", "interval", "none") or (interval and name != "interval"):
        raise argparse.ArgumentTypeError(
            f"{text!r} is no durability; use sync, group, interval, interval:50ms or none"
        )
    return name, duration(interval) if interval else None


def _mode(text: str) -> int:
    if re.fullmatch(r"0?[0-7]{3}", text, re.ASCII) is None:
        raise argparse.ArgumentTypeError(f"{text!r} is no octal mode like 0660")
    return int(text, 8)


def _codec(text: str) -> str:
    from mpqueue.codecs.registry import name_of

    try:
        return name_of(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _path(text: str) -> str:
    if not text:
        raise argparse.ArgumentTypeError("an empty path is no directory of a queue")
    return text


def _or_none(convert: Callable[[str], Any]) -> Callable[[str], Any]:
    def optional(text: str) -> Any:
        return None if text == "none" else convert(text)

    return optional


OPTIONS: Mapping[str, tuple[Callable[[str], Any], str]] = {
    "segment_size": (size, "bytes of a segment, a multiple of 4096 from 64K to 1G"),
    "max_segments": (positive_int, "how many segments may exist, 4 to 8192"),
    "keep_segments": (int_range(0, COUNT_MAX), "freed segments kept for reuse, 0 to 64"),
    "capacity": (_or_none(positive_int), "how many items the queue may hold, 1 or more, or none"),
    "max_bytes": (_or_none(size), "how many bytes of frames it may hold, 64 or more, or none"),
    "max_item": (size, "bytes of the largest item, 1 to 2G"),
    "durability": (durability, "sync, group, interval[:50ms] or none"),
    "interval_items": (positive_int, "items that may be unsynced under interval, 1 to 4294967295"),
    "interval": (duration, "time that items may be unsynced under interval, above 0"),
    "ack_window": (
        positive_int,
        "seqs above the floor in which acks are remembered, a multiple of 64 from 64 to 4194304",
    ),
    "ack_linger": (duration, "time after which acks are durable"),
    "max_members": (positive_int, "entries of the member table, 1 to 65536"),
    "key_window": (
        _or_none(positive_int),
        "how many items put with a key are remembered, 1 to 4194304, or none",
    ),
    "retain": (duration, "how long acked segments are kept"),
    "lease_timeout": (
        _or_none(duration),
        "time after which an item in hand is ready again, above 0, or none",
    ),
    "max_attempts": (
        _or_none(positive_int),
        "hand-outs after which an item is a dead letter, 1 to 65535, or none",
    ),
    "backoff": (delays, "how long an item waits after each failure: 1m,5m,15m, or none"),
    "backoff_jitter": (fraction, "random part by which each of these delays is shorter, 0 to 1"),
    "dead_retain": (
        _or_none(duration),
        "age at which a sweep drops dead letters, above 0, or none",
    ),
    "codec": (_codec, "name of what Python makes items with: json, msgpack, ..."),
    "mode": (_mode, "file mode, octal: 0600, 0660 or 0666"),
}
"""Options by name: how their text is read, and what they mean."""

FIXED_OPTIONS = ("segment_size", "ack_window", "max_members", "key_window", "codec", "mode")
"""Those that `set` cannot change."""


def option_values(given: Mapping[str, Any]) -> dict[str, Any]:
    """Keyword arguments for Queue or set(): durability's interval becomes its own option."""
    values = {}
    for name, value in given.items():
        if name == "durability":
            values["durability"], interval = value
            if interval is not None:
                values["interval"] = interval
        else:
            values[name] = value
    return values


def environment_options() -> dict[str, Any]:
    """Options from MPQUEUE_DURABILITY, MPQUEUE_SEGMENT_SIZE and so on."""
    given = {}
    for name, (convert, _) in OPTIONS.items():
        text = os.environ.get("MPQUEUE_" + name.upper())
        if text:
            try:
                given[name] = convert(text)
            except (argparse.ArgumentTypeError, ValueError) as error:
                raise UsageError(f"MPQUEUE_{name.upper()}: {error}") from None
    return given


# ---- the queue ----------------------------------------------------------------------------------


def suggest(action: argparse.Action, *words: str) -> None:
    """What completion offers where `choices` would refuse all else."""
    vars(action)["suggested"] = words


def add_path(parser: argparse.ArgumentParser) -> None:
    """The PATH argument; MPQUEUE_PATH stands in for it."""
    default = os.environ.get("MPQUEUE_PATH")
    parser.add_argument(
        "path",
        metavar="PATH",
        nargs="?" if default else None,
        default=default,
        type=_path,
        help="directory of the queue (default: MPQUEUE_PATH)",
    )


def add_paths(parser: argparse.ArgumentParser) -> None:
    """One PATH or more, as `paths`; MPQUEUE_PATH stands in for the one."""
    default = os.environ.get("MPQUEUE_PATH")
    parser.add_argument(
        "paths",
        metavar="PATH",
        nargs="*" if default else "+",
        default=[default] if default else None,
        type=_path,
        help="directories of queues (default: MPQUEUE_PATH)",
    )


def add_wait(
    parser: argparse.ArgumentParser, what: str = "wait while another process is the consumer"
) -> None:
    """The --wait option, of whoever takes a role that one process has at a time."""
    parser.add_argument(
        "--wait",
        metavar="S",
        type=duration,
        default=0.0,
        help=f"how long to {what} (default: not at all)",
    )


def open_queue(path: str) -> mpqueue.Queue:
    """Opens an existing queue, whose items are bytes here whatever its codec.

    Raises NotAQueue and everything that opening raises.
    """
    return mpqueue.Queue(path, create=False, raw=True)


def create_queue(
    path: str, given: Mapping[str, Any], codec: Codec[Any] | None = None
) -> mpqueue.Queue[Any]:
    """Create or open a queue, and report ignored options; `given` is as for `option_values`.

    codec: for one that is encrypted; without it items are bytes, whatever the queue's codec.

    Raises UsageError for an option that cannot be, and everything that opening raises.
    """
    try:
        values = option_values(given)
        with warnings.catch_warnings(action="always", category=RuntimeWarning):
            warnings.showwarning = lambda message, *_, **__: report(f"warning: {message}")
            if codec is not None:
                return mpqueue.Queue(path, **{**values, "codec": codec})
            return mpqueue.Queue(path, raw=True, **values)
    except mpqueue.MpqueueError:
        raise
    except (TypeError, ValueError) as error:
        raise UsageError(str(error)) from None
