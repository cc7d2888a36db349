"""Find and read the files that `mpqueue._sinks.rotating_file` writes, without changing them."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterator

from mpqueue import _native
from mpqueue._util import descriptors

Position = tuple[int, int]

TAIL = 64
CHUNK = 1 << 16
DECOMPRESSORS = {".gz": "gzip", ".bz2": "bz2", ".xz": "lzma", ".zst": "compression.zstd"}


def names_of(current: str) -> list[str]:
    """Return the paths of the current file and the rotated files, newest first."""
    directory, base = os.path.split(current)
    stem, extension = map(re.escape, os.path.splitext(base))
    # For example, app.log.1, app.log-20260101.gz or app.1.log.
    rotated = re.compile(rf"{stem}({extension}[._-]\d[\d._-]*|[._-]\d[\d._-]*{extension})")
    found = []
    for name in os.listdir(directory):
        plain, suffix = os.path.splitext(name)
        if rotated.fullmatch(plain if suffix in DECOMPRESSORS else name):
            path = os.path.join(directory, name)
            with contextlib.suppress(FileNotFoundError):
                found.append((-os.lstat(path).st_mtime_ns, len(path), path))
    return [current, *(path for _, _, path in sorted(found))]


def has_data(path: str) -> bool:
    """Return whether the file or one of its rotated files exists and is not empty."""
    return any(found.st_size for found in map(descriptors.stat_first, names_of(path)) if found)


def bytes_before(fd: int, size: int, length: int = TAIL) -> bytes:
    """Return the last `length` of the first `size` bytes of a file."""
    start = max(0, size - length)
    return os.pread(fd, size - start, start)


def hash_head(fd: int) -> int:
    """Return a hash of the start of a file's first line."""
    return hash_first_line(os.pread(fd, TAIL, 0))


def hash_first_line(data: bytes) -> int:
    """Return the result of `hash_head()` for a file that starts with `data`."""
    line, newline, _ = data[:TAIL].partition(b"\n")
    return _native.xxh64(line + newline)


def _lines_backward(fd: int, size: int) -> Iterator[bytes]:
    """Yield the lines in the first `size` bytes of a file, beginning with the last one."""
    parts: list[bytes] = []  # The parts of the current line, in reverse order.
    for end in range(size, 0, -CHUNK):
        start = max(0, end - CHUNK)
        first, *others = os.pread(fd, end - start, start).split(b"\n")
        for line in reversed(others):
            yield b"".join([line, *reversed(parts)])
            parts = []
        parts.append(first)
    yield b"".join(reversed(parts))


def last_position(
    fd: int, size: int, position_of: Callable[[bytes], Position | None]
) -> Position | None:
    """Return the position of the last entry in the first `size` bytes of a file, or None."""
    return next(filter(None, map(position_of, _lines_backward(fd, size))), None)


def has_entries(path: str, position_of: Callable[[bytes], Position | None]) -> bool:
    """Return whether the file exists and has a line for which `position_of` returns a position."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return False
    with descriptors.closing(fd):
        return last_position(fd, os.fstat(fd).st_size, position_of) is not None
