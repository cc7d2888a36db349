"""Argument types, shared arguments, and the queue options that the command line accepts."""

import argparse
import os
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

from mpqueue._model.options import DURABILITIES
from mpqueue.cli.support import exit_codes

DURATION_MAX = 1_000_000_000
SIZE_MAX = COUNT_MAX = (1 << 63) - 1
SEQ_MAX = (1 << 64) - 1

_SECONDS = {"ns": 1e-9, "us": 1e-6, "ms": 1e-3, "": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}
_BYTES = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}


def duration(text: str) -> float:
    """Parse "50ms", "10s", "5m", "1h" or a plain number into seconds."""
    match = re.fullmatch(r"(\d+(?:\.\d*)?|\.\d+)\s*(ns|us|ms|s|m|h|d|)", text.strip(), re.ASCII)
    if match is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration such as 50ms, 10s, 5m or 1h")
    seconds = float(match[1]) * _SECONDS[match[2]]
    if seconds > DURATION_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is more than {DURATION_MAX} seconds")
    return seconds


def positive_duration(text: str) -> float:
    """Like `duration`, but reject zero."""
    if seconds := duration(text):
        return seconds
    raise argparse.ArgumentTypeError(f"must be greater than zero, got {text!r}")


def retention(text: str) -> float:
    """Parse the age at which data is deleted. Unlike `duration`, require a unit except for zero."""
    seconds, number = duration(text), text.strip()
    if seconds and not number[-1].isalpha():
        raise argparse.ArgumentTypeError(
            f"{text!r} has no unit; write {number}d for days or {number}s for seconds"
        )
    return seconds


def delays(text: str) -> tuple[float, ...]:
    """Parse a list such as "1s,30s,5m" into seconds. "none" is the empty list."""
    return () if text.strip() == "none" else tuple(duration(each) for each in text.split(","))


def fraction(text: str) -> float:
    """Parse a number from 0 to 1."""
    if re.fullmatch(r"0?\.\d+|[01](\.0*)?", text.strip(), re.ASCII) is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from 0 to 1")
    return float(text)


def size(text: str) -> int:
    """Parse "64K", "16M", "1G" (powers of 1,024) or a plain number into bytes."""
    flags = re.IGNORECASE | re.ASCII
    match = re.fullmatch(r"(\d+(?:\.\d+)?)\s*([KMGT]?)(?:i?B)?", text.strip(), flags)
    if match is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a size such as 4096, 64K, 16M or 1G")
    value = float(match[1]) * _BYTES[match[2].upper()]
    if value > SIZE_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is more than {SIZE_MAX} bytes")
    return int(value)


def int_range(low: int, high: int) -> Callable[[str], int]:
    """Return an argument type for integers from `low` to `high`, inclusive."""

    def convert(text: str) -> int:
        digits = text.strip()
        if re.fullmatch(r"-?\d{1,20}", digits, re.ASCII) and low <= int(digits) <= high:
            return int(digits)
        raise argparse.ArgumentTypeError(f"{text!r} is not an integer from {low} to {high}")

    return convert


positive_int = int_range(1, COUNT_MAX)
seq = int_range(0, SEQ_MAX)


def durability(text: str) -> tuple[str, float | None]:
    """Parse a durability policy into its name and its interval in seconds.

    The interval is None unless the text gives one, as in "interval:50ms".
    """
    name, _, interval = text.partition(":")
    if name not in DURABILITIES or (interval and name != "interval"):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a durability policy; use sync, group, interval, interval:50ms or none"
        )
    return name, duration(interval) if interval else None


def _mode(text: str) -> int:
    if re.fullmatch(r"0?[0-7]{3}", text, re.ASCII) is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not an octal file mode such as 0660")
    return int(text, 8)


def _codec(text: str) -> str:
    from mpqueue.codecs.registry import name_of

    try:
        return name_of(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _or_none(convert: Callable[[str], Any]) -> Callable[[str], Any]:
    return lambda text: None if text == "none" else convert(text)


class Option(NamedTuple):
    """The command-line syntax of a queue option."""

    parse: Callable[[str], Any]
    help: str
    metavar: str
    default: str
    """The library's default, for display only."""


OPTIONS: Mapping[str, Option] = {
    "segment_size": Option(
        size, "size of each segment file, a multiple of 4096 from 64K to 1G", "SIZE", "16M"
    ),
    "max_segments": Option(positive_int, "maximum number of segments, 4 to 8192", "N", "64"),
    "keep_segments": Option(
        int_range(0, COUNT_MAX), "number of freed segments to keep for reuse, 0 to 64", "N", "4"
    ),
    "capacity": Option(
        _or_none(positive_int), "maximum number of queued items, 1 or more", "N", "none"
    ),
    "max_bytes": Option(
        _or_none(size),
        "maximum queued bytes including framing, 64 or more; sets the defaults of "
        "--segment-size and --max-segments",
        "SIZE",
        "none",
    ),
    "max_item": Option(size, "maximum size of one item, 1 to 2G", "SIZE", "64M"),
    "durability": Option(
        durability,
        "when puts are flushed to disk: sync (before each put returns), group (the same, but "
        "concurrent puts share a flush), interval[:TIME] (periodically) or none",
        "POLICY",
        "group",
    ),
    "interval_items": Option(
        positive_int,
        "with the interval policy, flush after this many items, 1 to 4294967295",
        "N",
        "1000",
    ),
    "interval": Option(
        duration, "with the interval policy, flush after this time (above 0)", "TIME", "100ms"
    ),
    "ack_linger": Option(duration, "how long acks are buffered before a flush", "TIME", "10ms"),
    "max_members": Option(
        positive_int,
        "number of open handles that `stats` and `top` can list, 1 to 65536",
        "N",
        "1024",
    ),
    "key_window": Option(
        _or_none(positive_int), "number of deduplication keys to keep, 1 to 4194304", "N", "none"
    ),
    "retain": Option(duration, "how long to keep fully acked segments on disk", "TIME", "0s"),
    "lease_timeout": Option(
        _or_none(duration),
        "redeliver an item after this much time in flight (above 0)",
        "TIME",
        "none",
    ),
    "max_attempts": Option(
        _or_none(positive_int), "dead-letter an item after N attempts, 1 to 65535", "N", "none"
    ),
    "backoff": Option(
        delays, "retry delays after each failure, or none", "TIME,...", "0s,1s,4s,16s,64s,256s"
    ),
    "backoff_jitter": Option(
        fraction,
        "shorten each retry delay at random by up to this fraction, 0 to 1",
        "FRACTION",
        "0",
    ),
    "dead_retain": Option(
        _or_none(retention), "age (above 0) after which dead letters can be deleted", "TIME", "none"
    ),
    "codec": Option(
        _codec, "codec that the Python API uses, such as json or msgpack", "NAME", "bytes"
    ),
    "mode": Option(_mode, "permissions of the queue's files: 0600, 0660 or 0666", "MODE", "0600"),
}


def option_values(given: Mapping[str, Any]) -> dict[str, Any]:
    """Convert parsed options to keyword arguments for Queue.

    A policy such as "interval:50ms" becomes two arguments, `durability` and `interval`.
    """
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
    """Parse queue options from MPQUEUE_DURABILITY, MPQUEUE_SEGMENT_SIZE and similar variables."""
    given = {}
    for name, option in OPTIONS.items():
        variable = f"MPQUEUE_{name.upper()}"
        if text := os.environ.get(variable):
            with exit_codes.as_usage_error(argparse.ArgumentTypeError, prefix=f"{variable}: "):
                given[name] = option.parse(text)
    return given


def suggest(action: argparse.Action, *words: str) -> None:
    """Offer `words` in shell completion without restricting the argument to them."""
    vars(action)["suggested"] = words


def add_path(parser: argparse.ArgumentParser, *, required: bool = False) -> None:
    """Add the PATH argument, which defaults to MPQUEUE_PATH unless it is `required`.

    A subcommand that deletes data requires PATH. Otherwise `mpqueue purge $Q` would purge the
    default queue if Q is unset.
    """
    default = None if required else os.environ.get("MPQUEUE_PATH")
    parser.add_argument(
        "path",
        metavar="PATH",
        nargs="?" if default else None,
        default=default,
        help="queue directory" + ("" if required else " (default: $MPQUEUE_PATH)"),
    )


def add_paths(parser: argparse.ArgumentParser) -> None:
    """Add one or more PATH arguments, which are optional if MPQUEUE_PATH is set."""
    default = os.environ.get("MPQUEUE_PATH")
    parser.add_argument(
        "paths",
        metavar="PATH",
        nargs="*" if default else "+",
        default=[default] if default else None,
        help="queue directories (default: $MPQUEUE_PATH)",
    )


def add_wait(
    parser: argparse.ArgumentParser, what: str = "wait while another process is the consumer"
) -> None:
    """Add --wait, which sets how long to wait for another process, by default the consumer.

    `what` completes the help text "how long to ...".
    """
    add_time(parser, "--wait", f"how long to {what}", default="0s")


def add_stall_timeout(parser: argparse.ArgumentParser) -> None:
    """Add --stall-timeout to a subcommand that waits for space in a full queue."""
    text = (
        "give up if the queue is full and no space is freed for this long (default: 5m, "
        "or 10s if no consumer can free space)"
    )
    add_time(parser, "--stall-timeout", text)


def add_start(parser: argparse.ArgumentParser) -> None:
    """Add --from to a subcommand that reads items directly from the files."""
    text = "start at this sequence number (default: the oldest item)"
    parser.add_argument("--from", dest="start", metavar="SEQ", type=seq, help=text)


def add_durability(parser: argparse.ArgumentParser) -> None:
    """Add --durability to a subcommand that creates a temporary queue."""
    text = "durability policy: sync, group, interval[:50ms] or none"
    add_option(parser, "--durability", text, type=durability, metavar="POLICY", default="group")


def add_option(parser: argparse.ArgumentParser, flag: str, text: str, **settings: Any) -> None:
    """Add an option whose help is `text`, followed by the default value if there is one.

    Pass `default` as a user would type it, for example "20ms". argparse converts a string default
    with the option's `type` function.
    """
    if settings.get("default") is not None:
        text += f" (default: {settings['default']})"
    parser.add_argument(flag, help=text, **settings)


add_time = partial(add_option, type=duration, metavar="TIME")
add_size = partial(add_option, type=size, metavar="SIZE")
add_count = partial(add_option, type=positive_int, metavar="N")
