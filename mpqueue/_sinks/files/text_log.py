"""A rotating file whose lines do not contain their positions. `mpqueue logd` writes one.

The terms F, P and S are defined in `rotating_file`. This module detects that F has lost lines: F
has the same first line as before, but it has fewer lines, or other bytes before S. It cannot tell
which entries are missing, so it describes the change in a `Delta`, and the caller computes P.
"""

import os
from collections.abc import Callable
from typing import Any, NamedTuple, override

from mpqueue import _native
from mpqueue._sinks.files import line_files, rotated_copies
from mpqueue._sinks.files.checkpoint import Checkpoint, describe
from mpqueue._sinks.files.line_files import CHUNK, TAIL, Head, Position, bytes_before, read_head
from mpqueue._sinks.files.rotating_file import RotatingFile
from mpqueue._util import descriptors
from mpqueue._util.plural import count


class Delta(NamedTuple):
    """How an output file, or a rotated copy of it, differs from what the checkpoint recorded.

    `lines` and `size` can be negative if another program has appended lines.
    """

    head: Head
    expected: int  # The number of lines that the file had according to the checkpoint.
    lines: int  # The net number of lines that the file has lost.
    size: int  # The net number of bytes that the file has lost.
    ending: bytes  # The last CHUNK bytes of the file.
    # No item with a lower sequence number was written to the file. It is 0 if that is unknown.
    first: int
    # Whether the compared file is a copy that logrotate's copytruncate made of the output file.
    copytruncate: bool = False
    # If the file was emptied, the items up to this epoch and sequence number are not written to it
    # again, because they were already rewritten after an earlier loss.
    repeated: Position = (0, 0)
    replaced: bool = False  # Whether the file has a different first line than before.
    same_tail: bool = False  # Whether the file's last 64 bytes match the hash in the checkpoint.


class Matcher(NamedTuple):
    """Functions that find the entries in a changed log.

    Each function receives the position of the last entry that was written, and returns the position
    after which writing resumes.
    """

    # Runs if the log has lost lines. It also receives a description of the change.
    rewind: Callable[[Position, Delta], Position]
    # Runs if the log was replaced and no rotated copy is found. It also receives a comparison with
    # the new file, and whether that file's mtime is backdated. It returns None for a new log.
    locate: Callable[[Position, Delta, bool], Position | None]
    # Runs if the log should be new, to check whether it is really a restored older copy.
    recognize: Callable[[Position], Position]


class TextLog(RotatingFile):
    """A `RotatingFile` that counts its lines, to detect that another program has removed some.

    Attributes:
        was_restored: Whether the file at `path` was replaced by a copy of itself.
    """

    def __init__(
        self, path: str | os.PathLike[str], queue: str, matcher: Matcher, **options: Any
    ) -> None:
        """Open the file. `path`, `queue` and `options` are passed to `RotatingFile`."""
        self._matcher, self.was_restored = matcher, False
        self._first = 0  # See `Delta.first`.
        self._written_ns = 0  # The file's modification time after the last write.
        self._keeps_first = False  # Whether the file that replaced the log has its entries.
        super().__init__(path, queue, **options)

    @override
    def refresh(self, *, create: bool = False) -> None:
        # A missing directory may be created again, so do not stop logd with an error.
        if os.path.isdir(os.path.dirname(self.path)):
            super().refresh(create=create)

    @override
    def _write_all(self, data: bytes) -> None:
        super()._write_all(data)
        self._written_ns = os.fstat(self._fd).st_mtime_ns

    @override
    def _with_preceding_lines(self, data: bytes) -> bytes:
        # If another program appended lines just before this batch, commit them with the batch.
        extra = os.lseek(self._fd, 0, os.SEEK_CUR) - len(data) - self._size
        if extra > 0 and self._has_tail(self._fd):
            return os.pread(self._fd, extra, self._size) + data
        return data

    @override
    def _note_entries(self, data: bytes, last: Position) -> None:
        after = self._position[1] + 1
        self._first = min(self._first or after, after)
        if self._lines or not self._size:
            self._lines += data.count(b"\n")

    # ---- Changes by other programs

    @override
    def _was_modified(self, status: os.stat_result) -> bool:
        return super()._was_modified(status) or not self._has_tail(self._fd)

    @override
    def _check_altered_copy(self, size: int, is_copy: bool) -> None:
        if is_copy:
            self._count_lines(size, same_inode=False)

    @override
    def _check_new_file(self) -> None:
        self._rewind_to(self._matcher.recognize(self._position))

    @override
    def _rewind_to_copy(self, copy: line_files.Contents) -> None:
        if not self._lines:
            return
        if (missing := self._lines - copy.lines) > 0:
            self._warn(
                f"{self.path}: the rotated copy ends {count(missing, 'line')} early, which is "
                "normal with logrotate's copytruncate; restoring the rest from the queue"
            )
        copied = rotated_copies.is_current(self.path, self._file)
        delta = self._delta(copy.lines, copy.size, copy.ending)._replace(copytruncate=copied)
        self._rewind_to(self._matcher.rewind(self._position, delta))

    @override
    def _handle_missing_copy(self, *, erased: bool, known_loss: bool) -> None:
        before, current = self._position, line_files.read(self.path, line_files.summarize)
        ending = current.ending if current else b""
        # If a new file with data has replaced a deleted one, let the matcher examine it first.
        if erased := erased and not (known_loss and ending):
            self._rewind_emptied()
        if current and ending:  # The file may be a restored older log.
            status, saved_ns = descriptors.stat_first(self.path), self._checkpoints.modified_ns()
            older = status is not None and line_files.is_backdated(status, saved_ns)
            delta = self._delta(current.lines, current.size, ending)._replace(replaced=True)
            if (located := self._matcher.locate(self._position, delta, older)) is not None:
                self._rewind_to(located)
                self._keeps_first = True
                return
            if not erased and (known_loss or rotated_copies.was_unlinked(self.path, self._file)):
                self._rewind_emptied()
        if self._position == before and self._has_vanished():
            self._warn_assumed_rotation("move the remaining logs away")

    def _rewind_emptied(self) -> None:
        """Rewind `position` to rewrite an emptied file's lines, but no line more than once."""
        self._warn(
            f"{self.path}: the file was emptied or deleted and its directory has no readable copy, "
            "so its lines count as missing; unless a power cut caused this, rotate the file by "
            "renaming it"
        )
        last, repeated = self._position, self._start
        self._handle_damage(0, 0, b"", repeated)
        self._start = max(last, repeated)

    @override
    def _adopt(self, size: int, same_inode: bool) -> None:
        head, tail = self._read_ends(size)
        self.was_restored |= self._was_replaced() and self._head.matches(head)
        # If the file was emptied meanwhile, keep its old hashes, so that its copy can be found.
        if self._count_lines(size, same_inode):
            self._continue_after(size, head, tail)
            self._lines += self._size > size  # A partial last line has received a newline.

    def _count_lines(self, size: int, same_inode: bool) -> bool:
        """Count the lines and rewind `position` if some are lost. Return False if emptied."""
        fd = self._fd
        intact = same_inode and self._lines and bytes_before(fd, self._size) == self._tail
        start, lines = (self._size, self._lines) if intact and size >= self._size else (0, 0)
        lines += line_files.count_newlines(fd, start, size)
        ending = bytes_before(fd, size, CHUNK)
        changed = lines < self._lines or not (start or self._has_tail(fd))
        head = read_head(fd)  # Read the first line last, to detect a truncation meanwhile.
        if same_inode and self._lines and self.position and not self._head.matches(head):
            return False
        if not self._head.matches(head):
            self._first, self._keeps_first = self._first if self._keeps_first else 0, False
        elif changed:
            self._handle_damage(lines, size, ending)
        self._lines, self._head = lines, head
        return True

    def _handle_damage(
        self, lines: int, size: int, ending: bytes, repeated: Position = (0, 0)
    ) -> None:
        """Rewind `position` to rewrite the lines lost from a file that now has `lines` lines."""
        if (lost := self._lines - lines) > 0:
            self._warn(f"{self.path}: the file has lost {count(lost, 'line')}")
        tail = _native.xxh64(ending[-TAIL:])
        if self._lines:
            delta = self._delta(lines, size, ending)
            delta = delta._replace(repeated=repeated, same_tail=tail == self._end[1])
            self._rewind_to(self._matcher.rewind(self._position, delta))
        self._lines, self._end = lines, (size, tail)

    def _delta(self, lines: int, size: int, ending: bytes) -> Delta:
        lost = self._lines - lines, self._end[0] - size
        return Delta(self._head, self._lines, *lost, ending, self._first)

    # ---- The checkpoint file

    @override
    def _load(self, saved: Checkpoint | None) -> Checkpoint | None:
        self._first, self._written_ns = (saved.first, saved.mtime) if saved else (0, 0)
        # Describe the file now, because it can change while the `resume` callback examines it.
        return saved or describe(self.path, self._queue)

    @override
    def _complete(self, saved: Checkpoint) -> Checkpoint:
        return saved._replace(first=self._first, mtime=self._written_ns)
