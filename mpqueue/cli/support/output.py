"""Output helpers. Data goes to stdout and diagnostics go to stderr."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import tempfile
from collections.abc import Iterator
from typing import Any, TextIO

from mpqueue.cli.support.exit_codes import UsageError


def printable(text: str) -> str:
    """Text that a terminal shows and does not obey: paths may hold any byte but two."""
    return "".join(c if c.isprintable() else _escape(ord(c)) for c in text)


def _escape(code: int) -> str:
    if 0xDC80 <= code <= 0xDCFF:  # a byte that is no text, as os.fsdecode() keeps it
        code -= 0xDC00
    return f"\\x{code:02x}" if code < 0x100 else f"\\u{code:04x}"


def report(text: str) -> None:
    """One line of talk on stderr; silent when nobody listens there."""
    with contextlib.suppress(OSError):
        print(f"mpqueue: {printable(text)}", file=sys.stderr, flush=True)


def describe_error(error: BaseException) -> str:
    """What to say of an error. One of the system that names no file is of stdout: others do."""
    text = str(error) or type(error).__name__
    if isinstance(error, OSError) and error.errno is not None and error.filename is None:
        bare = os.strerror(error.errno)
        if error.strerror == bare:  # those of the core say more
            return f"stdout: {bare}"
    return text


@contextlib.contextmanager
def attribute_errors_to(name: str) -> Iterator[None]:
    """Errors of the system in here are those of `name`, whatever file they were met at."""
    try:
        yield
    except OSError as error:
        raise OSError(error.errno, error.strerror, name) from error


def replace_file(path: str, text: str) -> None:
    """Writes beside the file and renames: a reader has the old text or the new, never a part."""
    from mpqueue.reader.segment import refuse_queue_file

    refuse_queue_file(path)
    if os.path.exists(path) and not os.path.isfile(path):  # root would replace even /dev/null
        raise UsageError(f"{path} is no regular file, which alone can be replaced")
    directory, name = os.path.split(path)
    # Its name does not end in .prom, so that node_exporter does not take it for a second file.
    with attribute_errors_to(path):
        descriptor, beside = tempfile.mkstemp(
            prefix=f".{name}.", suffix=".tmp", dir=directory or "."
        )
    try:
        with attribute_errors_to(path):
            with open(descriptor, "w", encoding="utf-8", errors="strict") as file:
                os.fchmod(descriptor, 0o644)  # read by another user
                file.write(text)
            os.replace(beside, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(beside)
        raise


def print_json(value: Any) -> None:
    """One JSON document on stdout."""
    print(json.dumps(value, indent=2, default=str))


def supports_ansi(stream: TextIO) -> bool:
    """Whether it is a terminal that knows escape sequences."""
    return stream.isatty() and os.environ.get("TERM", "dumb") not in ("dumb", "")


def color(text: str, code: str) -> str:
    """`text` in an ANSI colour where stdout is a terminal that has them and NO_COLOR is not set."""
    if os.environ.get("NO_COLOR") or not supports_ansi(sys.stdout):
        return text
    return f"\x1b[{code}m{text}\x1b[0m"


def print_table(rows: list[tuple[str, Any]]) -> None:
    """Names and values in two columns on stdout."""
    width = max((len(name) for name, _ in rows), default=0)
    for name, value in rows:
        print(f"{name:<{width}}  {value}")


def human_bytes(value: float) -> str:
    """Bytes for people."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if value < 1024 or unit == "GiB":
            return f"{value:.0f} {unit}" if unit == "B" else f"{value:.1f} {unit}"
        value /= 1024
    raise AssertionError


def item_name(identity: str) -> str:
    """Of an item, for people: the seq that it was put with, the end of its id. That stays the same
    through retries, moves and dead letters, each of which gives it another seq."""
    return identity.rpartition(":")[2]


def human_time(seconds: float) -> str:
    """A duration for people."""
    if seconds < 1e-3:
        return f"{seconds * 1e6:.0f} us"
    if seconds < 1:
        return f"{seconds * 1e3:.1f} ms"
    if seconds < 120:
        return f"{seconds:.1f} s"
    if seconds < 7200:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.1f} h"
