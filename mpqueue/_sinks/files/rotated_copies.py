"""Find out what became of an output file that another program may have rotated.

If the file was renamed, the writer can still read it through its open descriptor. If it was copied,
as by logrotate's copytruncate, the copy must be searched for. The copy is named like the file with
a number or date added, and may be compressed. It is recognized by its first line, and is complete
if it also has the last 64 bytes that were written (the "tail") at the same offset.

This module changes no file. `audited_file` and `text_log` decide which entries to write again. As
in `rotating_file`, F is the output file and P is the position of its last entry.

A rotated file is checked for lost entries in the same way as F. Even if the rotated file is
complete, P is rewound if the new F ends with an entry before P. That can happen if an operator
renames F and then restores an older copy in its place. If no rotated file is found, the outcome
depends on the state of F:

- F was emptied, or was deleted while the writer had it open. F also counts as emptied if it was
  empty when it was rotated, or if an empty file was restored in its place. If entries contain their
  positions (the file sink), the caller decides whether to reset P. Otherwise (logd), P is rewound,
  so that the lines of F are written again. A line that is erased a second time is reported as lost
  instead.
- F has other data, so it may be a copy from before a rotation. P is rewound to its last entry. If
  entries do not contain their positions, the caller finds that entry from the last bytes of F.
- F is missing or is a new, empty file. P is kept. The writer logs a warning, unless it has seen
  that the previous F was renamed.
"""

import errno
import os
from collections.abc import Callable, Iterator
from enum import Enum, auto
from typing import BinaryIO, NamedTuple

from mpqueue import _native
from mpqueue._sinks.files import line_files
from mpqueue._sinks.files.line_files import TAIL, Contents, Head, Position, head_of, read_head
from mpqueue._util.descriptors import Descriptor, stat_first
from mpqueue._util.linux import descriptor_path, is_mount_point

COPY_WINDOW_S = 30.0
"""The longest expected time between the end of logrotate's copy and its truncation of the file.

logrotate syncs the copy in between. The truncation erases any lines that were appended to the
output file meanwhile, so the queue must keep those items for this long.
"""


class Fate(Enum):
    """What became of the lines that were written to the output file."""

    # The output's first line is still in the open file, or in the file now at the output path.
    IN_PLACE = auto()
    ROTATED = auto()  # A rotated file has all the lines.
    DELETED = auto()  # The file was deleted while it had its original name, and there is no copy.
    NOT_FOUND = auto()  # No file starts with the first line that was written to the output file.


class CopySearch(NamedTuple):
    """A search for the lines that were written to the output file `path`.

    `head`, `size`, `tail_hash` and `lines` describe that file as the checkpoint recorded it.
    """

    path: str
    head: Head
    size: int
    tail_hash: int
    lines: int
    saved_ns: int  # The modification time of the checkpoint file.
    written_ns: int  # The modification time of the output file at its last write, or 0.
    position_of: Callable[[bytes], Position | None] | None
    # Flushes a rotated copy, given its descriptor, before the writer treats its lines as stored.
    flush: Callable[[int], None]

    def find(self, file: Descriptor | None) -> Fate | Contents:
        """Find out where the lines that were written to the open `file` are now.

        If they are in a rotated copy that lacks the last lines, return a summary of that copy.
        Otherwise, return a `Fate`.
        """
        has_start, has_all = self._examine(file)
        if has_all and is_current(self.path, file):
            return Fate.IN_PLACE
        if was_deleted(self.path, file):
            return self._search_directory() or Fate.DELETED
        if has_start:
            return Fate.ROTATED if has_all or self.has_complete_copy() else Fate.IN_PLACE
        return self._search_directory(emptied=is_current(self.path, file)) or Fate.NOT_FOUND

    def has_complete_copy(self) -> bool:
        """Return whether a rotated file has the output's first line and last 64 written bytes."""
        return any(line_files.read(name, self._is_complete) for name in self._recent_names())

    def _recent_names(self) -> Iterator[str]:
        """Yield the rotated files that are recent enough to have the last lines that were written.

        If lines have no positions, an earlier log can have the same text as the output file. The
        newest file is always included, because a program that copied it may have rounded its mtime.
        """
        for index, name in enumerate(line_files.names_of(self.path)[1:]):
            status = stat_first(name) if index and not self.position_of else None
            if status and status.st_mtime_ns < self.written_ns:
                return
            yield name

    def _examine(self, file: Descriptor | None) -> tuple[bool, bool]:
        """Return a pair: whether `file` has the expected first line, and whether it is complete.

        It is complete if it has both that line and, at their original offset, the last 64 bytes
        that were written. Both results are false if the file is closed or deleted.
        """
        if file is None or file.closed or line_files.is_deleted(file.fileno()):
            return False, False
        if not self.head.matches(read_head(file.fileno())):
            return False, False
        tail = line_files.bytes_before(file.fileno(), self.size)
        return True, _native.xxh64(tail) == self.tail_hash

    def _search_directory(self, *, emptied: bool = False) -> Fate | Contents | None:
        """Search the file at `path` and the rotated files for the lines that were written.

        Return the first result that applies:

        - `Fate.ROTATED` if a rotated file has all the lines.
        - `Fate.IN_PLACE` if the file at `path` has the first line.
        - A summary of the newest rotated file that seems to be an incomplete copy.
        - None.

        `emptied` is true if the original file is still at `path` but has lost its first line.
        """
        for _ in range(2):  # Search twice, in case a copy is renamed or compressed meanwhile.
            if self.has_complete_copy():
                return Fate.ROTATED
            recent = set(self._recent_names())
            for name in line_files.names_of(self.path):
                if (found := line_files.read(name, self._summarize_copy)) is None:
                    continue
                if name == self.path:
                    return Fate.IN_PLACE
                # This file has the right first line, but not the last bytes that were written. If
                # lines include sequence numbers, the first line proves that it is a copy. Otherwise
                # it could be an unrelated file, so require one more sign: the file is shorter than
                # the original, it is newer than the checkpoint, or it is recent and the original
                # was emptied.
                shorter = found.size < self.size or found.lines < self.lines
                newer = (status := stat_first(name)) and status.st_mtime_ns >= self.saved_ns
                if self.position_of or shorter or newer or (emptied and name in recent):
                    return found
        return None

    def _is_complete(self, file: BinaryIO) -> bool:
        if not self.head.matches(head_of(file.readline())):
            return False
        start = file.seek(max(0, self.size - TAIL))
        if _native.xxh64(file.read(min(TAIL, self.size - start))) != self.tail_hash:
            return False
        self.flush(file.fileno())
        return True

    def _summarize_copy(self, file: BinaryIO) -> Contents | None:
        if not self.head.matches(head_of(file.readline())):
            return None
        found = line_files.summarize(file, self.position_of)
        self.flush(file.fileno())
        return found


def stat_output(path: str) -> os.stat_result | None:
    """Return the status of the output file, or None if it is missing.

    Raise OSError if `path` is a bind mount of a file that was deleted. Writes to such a file
    succeed, but are discarded when it is unmounted.
    """
    if (found := stat_first(path)) and not found.st_nlink and is_mount_point(path):
        text = (
            "the file was deleted, but is still mounted at this path; mount its directory instead "
            "of the file"
        )
        raise OSError(errno.ENOENT, text, path)
    return found


def is_current(path: str, file: Descriptor | None) -> bool:
    """Return whether `path` still names the open file."""
    if file is None or file.closed or (named := stat_output(path)) is None:
        return False
    return os.path.samestat(os.fstat(file.fileno()), named)


def note_name(file: Descriptor | None) -> None:
    """Store the current name of an open file in `file.path`, unless the file was deleted."""
    if file is not None and not (file.closed or file.lost):
        name = descriptor_path(fd := file.fileno())
        if name != file.path and not line_files.is_deleted(fd):
            file.path = name


def was_unlinked(path: str, file: Descriptor | None) -> bool:
    """Return whether the open file was deleted or replaced while its name was `path`.

    NFS does not reveal a deleted file's last name. On NFS, the result is therefore True for a file
    that was deleted from the directory of `path`, unless `note_name()` last saw another name.
    """
    if file is None or file.closed or not line_files.is_deleted(fd := file.fileno()):
        return False
    renamed = os.fstat(fd).st_nlink and file.path != path
    return not renamed and line_files.may_be_deleted_from(path, fd)


def was_deleted(path: str, file: Descriptor | None) -> bool:
    """Return whether the open file was deleted from `path`, and `path` is missing or empty.

    The result is false if the file was renamed first, as in a rotation, and deleted later.
    """
    # Exclude a new file at `path` that has data, because the writer checks that file for lost lines
    # when opening it.
    successor = stat_first(path)
    return was_unlinked(path, file) and not (successor and successor.st_size)


def was_emptied(path: str, file: Descriptor | None, checkpoint_file: Descriptor) -> bool:
    """Return whether the output file was emptied rather than rotated.

    Call this only if no copy of the file was found.
    """
    # The file was emptied if it is still at `path` or is blank, even if a reader has since deleted
    # it. If it is under another name and has data, draw no conclusion: the file was found by its
    # inode number, which an unrelated file may have reused.
    if is_current(path, file) or (file and not file.closed and _has_lost_all_lines(file.fileno())):
        return True
    return line_files.has_empty_successor(path, os.fstat(checkpoint_file.fileno()).st_mtime_ns)


def _has_lost_all_lines(fd: int) -> bool:
    # A reader may delete the file with `shred -u`, which truncates it and renames it to "0" first.
    is_shredded = descriptor_path(fd).endswith("/0 (deleted)")
    return not is_shredded and os.pread(fd, 2, 0) in line_files.BLANK
