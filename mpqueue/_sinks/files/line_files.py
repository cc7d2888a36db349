"""Find and read the files that `rotating_file` writes, without changing them."""

import contextlib
import os
import re
import stat
import time
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import BinaryIO, NamedTuple

from mpqueue import _native
from mpqueue._util import descriptors, linux

Position = tuple[int, int]

TAIL = 64
BLANK = (b"", b"\n")  # The contents of an emptied file. `echo > FILE` leaves a newline.
CHUNK = 1 << 16
DECOMPRESSORS = {".gz": "gzip", ".bz2": "bz2", ".xz": "lzma", ".zst": "compression.zstd"}
DATED = re.compile(r"\.\d{8}-\d{6}-\d{6}")  # Matches the dated names that `rotated_names` creates.
# An NFS client does not delete an open file. It renames the file to `.nfsXXXX`, and deletes it when
# it is closed.
_NFS_DELETED = re.compile(r"(.*)/\.nfs[0-9a-f]+", re.DOTALL)
_TRUNCATE_WAIT_S = 300  # How long to postpone a rotation if logrotate may be copying the file.
_HEARTBEAT_BYTES = 16 << 20  # Parsing this many bytes of short lines takes about a second.
_MAGIC = (b"\x1f\x8b", b"BZh", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd")


def names_of(current: str, *, dated: bool = True) -> list[str]:
    """Return the paths of the current file and the rotated files, newest first.

    If `dated` is false, leave out the files that mpqueue itself has rotated to a name with a
    timestamp (see DATED).
    """
    directory, base = os.path.split(current)
    stem, extension = map(re.escape, os.path.splitext(base))
    # For example, app.log.1, app.log-20260101.gz, app.1.log, app.log.1.old or app.log.gz. A short
    # number needs a separator, because app2.log is likely to be another program's log.
    number = r"([._-]\d|\d{8}|\d{4}-\d\d-)[\d._-]*"
    rotated = re.compile(rf"{stem}({extension}{number}|{number}{extension})(\.old|\.bak)?")
    found = []
    for name in os.listdir(directory):
        if not dated and DATED.fullmatch(name, len(base)):
            continue
        plain, suffix = os.path.splitext(name)
        plain = plain if suffix in DECOMPRESSORS else name
        if plain == base != name or rotated.fullmatch(plain):
            path = os.path.join(directory, name)
            date = DATED.fullmatch(plain.removeprefix(base))
            age = -int(date[0][1:].replace("-", "")) if date else len(path)
            with contextlib.suppress(FileNotFoundError):
                found.append((-os.lstat(path).st_mtime_ns, age, path))
    return [current, *(path for _, _, path in sorted(found))]


def find_inode(path: str, inode: int) -> str | None:
    """Return the path of the current or rotated file that has this inode, or None."""
    for name in names_of(path):
        with contextlib.suppress(FileNotFoundError):
            if os.stat(name).st_ino == inode:
                return name
    return None


def is_deleted(fd: int) -> bool:
    """Return whether an open file has been deleted."""
    return not os.fstat(fd).st_nlink or bool(_NFS_DELETED.fullmatch(linux.descriptor_path(fd)))


def may_be_deleted_from(path: str, fd: int) -> bool:
    """Return whether an open file may have been deleted or replaced while its name was `path`.

    On a local filesystem, the result is exact, because Linux reports the file's last name.

    On NFS, a deleted file that is still open is renamed to `.nfsXXXX` in the same directory, so its
    last name is unknown. The result is then True if the file was deleted from the directory that
    contains `path`, even if it had another name at the time.
    """
    name = linux.descriptor_path(fd)
    hidden = _NFS_DELETED.fullmatch(name)
    return hidden[1] == path.rpartition("/")[0] if hidden else name == f"{path} (deleted)"


def count_newlines(fd: int, start: int, end: int) -> int:
    """Return the number of newlines between two byte offsets of an open file."""
    chunks = (os.pread(fd, min(CHUNK, end - at), at) for at in range(start, end, CHUNK))
    return sum(chunk.count(b"\n") for chunk in chunks)


def is_backdated(found: os.stat_result, since_ns: int) -> bool:
    """Return whether a file's ctime is at or after `since_ns`, but its mtime is before that.

    A file that was restored with its original modification time looks like this.
    """
    return found.st_mtime_ns < since_ns <= found.st_ctime_ns


def bytes_before(fd: int, size: int, length: int = TAIL) -> bytes:
    """Return up to `length` bytes of a file that end at the byte offset `size`."""
    start = max(0, size - length)
    return os.pread(fd, size - start, start)


class Head(NamedTuple):
    """Hashes of the first line of a file. Both are 0 if the file is empty."""

    # A hash of at most the first 64 bytes of the line, so different lines can have the same hash.
    start: int = 0
    line: int = 0  # A hash of the whole line, or 0 if the line is incomplete or was not hashed.

    def matches(self, other: Head) -> bool:
        """Return whether two files start with the same line, judging by these hashes.

        The hashes of the whole line are compared only if both files have one.
        """
        same_line = self.line == other.line or not (self.line and other.line)
        return self.start == other.start != 0 and same_line


def head_of(data: bytes) -> Head:
    """Return the hashes of the first line in `data`."""
    line = data[: data.find(b"\n") + 1]
    start = _native.xxh64((line or data)[:TAIL]) if data else 0
    return Head(start, _native.xxh64(line) if line else 0)


def read_head(fd: int) -> Head:
    """Return the hashes of the first line of an open file."""
    parts = [os.pread(fd, CHUNK, 0)]
    while len(parts[-1]) == CHUNK and b"\n" not in parts[-1]:
        parts.append(os.pread(fd, CHUNK, CHUNK * len(parts)))
    return head_of(b"".join(parts))


class Contents(NamedTuple):
    """A summary of the uncompressed contents of a file."""

    size: int
    lines: int
    ending: bytes  # The last CHUNK bytes of the file.
    last: Position | None  # The epoch and sequence number of the file's last item.


def read[T](name: str, function: Callable[[BinaryIO], T]) -> T | None:
    """Open the file `name`, pass it to `function`, and return the result.

    A compressed file is decompressed as it is read. Return None if the file is missing, may not be
    read, is not a regular file, or cannot be decompressed.
    """
    try:
        fd = os.open(name, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except FileNotFoundError, PermissionError:
        return None
    with descriptors.closing(fd):
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            return None
        with open(fd, "rb", closefd=False) as raw:
            module = DECOMPRESSORS.get(os.path.splitext(name)[1])
            # Check the first bytes as well as the suffix. The current file is never compressed,
            # even if its name ends in .gz.
            if module is None or not os.pread(fd, 6, 0).startswith(_MAGIC):
                return None if module and not os.fstat(fd).st_size else function(raw)
            try:
                with import_module(module).open(raw) as file:
                    return function(file)
            except Exception as error:
                if _is_decompression_error(error):
                    return None
                raise


def _is_decompression_error(error: Exception) -> bool:
    # Compare names, because Python may have been built without some of the modules.
    kind = type(error).__module__.lstrip("_").removeprefix("compression.")
    return kind in ("zlib", "lzma", "zstd") or isinstance(error, (OSError, EOFError, ImportError))


class LineReader:
    """Reads the lines of files, and calls `heartbeat` regularly during a long search."""

    def __init__(self, heartbeat: Callable[[], object]) -> None:
        self._heartbeat, self._unreported = heartbeat, 0

    def lines(self, file: BinaryIO) -> Iterator[bytes]:
        """Yield the remaining lines of `file`."""
        while lines := file.readlines(CHUNK):
            yield from lines
            self._unreported += sum(map(len, lines))
            if self._unreported >= _HEARTBEAT_BYTES:
                self._unreported = 0
                self._heartbeat()


def summarize(
    file: BinaryIO, position_of: Callable[[bytes], Position | None] | None = None
) -> Contents:
    """Return the size, line count and last bytes of a file, by reading all of it.

    If `position_of` is given, also find the epoch and sequence number of the file's last item.
    """
    size, lines, ending, last = 0, 0, b"", None
    file.seek(0)
    while chunk := file.read(CHUNK) + file.readline():
        size, lines = size + len(chunk), lines + chunk.count(b"\n")
        ending = (ending + chunk)[-CHUNK:]
        if position_of is not None:
            last = next(filter(None, map(position_of, reversed(chunk.splitlines()))), last)
    return Contents(size, lines, ending, last)


def endings(path: str) -> Iterator[bytes]:
    """Yield the last CHUNK bytes of `path` and of each rotated file, newest file first.

    Empty and unreadable files are skipped.
    """
    for name in names_of(path):
        if (found := read(name, summarize)) and found.size:
            yield found.ending


def may_be_truncated(path: str, fd: int, due_us: int) -> bool:
    """Return whether logrotate's copytruncate seems to be about to empty the file.

    If so, the caller must not rename the file, because a later truncation would go unnoticed.
    Either of these signs is enough:

    - A recent rotated file is an incomplete copy of the file.
    - Another process has the file open for writing. That process may never close it, so this sign
      counts only for five minutes after `due_us`, the Unix time in microseconds at which the file
      reached its size limit.

    Call this after the last append. A copy that logrotate starts later then has all the lines.
    """

    def is_incomplete_copy(file: BinaryIO) -> bool:
        found = os.fstat(copy := file.fileno())
        return (
            abs(time.time() - found.st_mtime) < _TRUNCATE_WAIT_S
            and found.st_size < os.fstat(fd).st_size
            and bytes_before(copy, found.st_size, CHUNK) == bytes_before(fd, found.st_size, CHUNK)
        )

    if abs(time.time_ns() / 1e9 - due_us / 1e6) < _TRUNCATE_WAIT_S and linux.has_other_writer(fd):
        return True
    # Check the two newest rotated files. logrotate's copy can have the same modification time as
    # the file that was rotated before it, so either one may be listed first.
    # A file with its own checkpoint, such as app-2.log beside app.log, belongs to another writer.
    names = [name for name in names_of(path, dated=False)[1:] if not os.path.exists(f"{name}.mark")]
    return any(read(name, is_incomplete_copy) for name in names[:2])


def has_corrupt_successor(path: str) -> bool:
    """Return whether the newest rotated file is compressed and cannot be read to its end."""
    for name in names_of(path)[1:2]:
        # .zst is left out, because an unreadable .zst file may only mean that this Python version
        # lacks zstd.
        if name.endswith((".gz", ".bz2", ".xz")):
            return read(name, summarize) is None and os.access(name, os.R_OK, effective_ids=True)
    return False


def has_empty_successor(path: str, since_ns: int) -> bool:
    """Return whether the output file seems to have been emptied, and not rotated, since `since_ns`.

    Return True in either of these cases:

    - `path` is empty, and its timestamps suggest that it was restored from a backup since then.
    - The first file that was rotated since then is blank. This case does not apply if the output
      file's lines could be in an older rotated file that is unreadable or may have been deleted.
    """
    current = descriptors.stat_first(path)
    if current and not current.st_size and is_backdated(current, since_ns):
        return True
    times = {name: descriptors.stat_first(name) for name in names_of(path)[1:]}
    newer = [name for name, found in times.items() if found and found.st_mtime_ns >= since_ns]
    # The next check examines the first file that was rotated after `since_ns`. Give up if there is
    # no such file. Also give up if there are several rotated files and none is older than
    # `since_ns`, because the first one may already have been deleted.
    if not newer or 1 < len(newer) == len(times):
        return False
    # The file was emptied if the first file rotated after `since_ns` is blank. The file rotated
    # before that one must be readable, because otherwise it might contain the missing lines.
    nearest = list(times)[len(newer) - 1 : len(newer) + 1]
    starts = [read(name, lambda file: file.read(2)) for name in nearest]
    return starts[0] in BLANK and None not in starts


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
    """Return the (epoch, seq) of the last item in the first `size` bytes of a file, or None."""
    return next(filter(None, map(position_of, _lines_backward(fd, size))), None)


def newest_position(path: str, position_of: Callable[[bytes], Position | None]) -> Position | None:
    """Return the (epoch, seq) of the last item in `path` or its rotated files, or None.

    The item is taken from the newest file that contains any item.
    """
    with contextlib.suppress(FileNotFoundError):  # The directory may be missing.
        for name in names_of(path):
            if (found := read(name, lambda file: summarize(file, position_of))) and found.last:
                return found.last
    return None


def is_partial_write(found: bytes, data: bytes) -> bool:
    """Return whether `found` is a prefix of `data`, apart from zeros left by a power cut."""
    return data.startswith(found) or all(a in (0, b) for a, b in zip(found, data, strict=False))
