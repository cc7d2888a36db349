"""A rotating file whose lines contain their positions. The file sink writes one.

The terms F and P are defined in `rotating_file`. If another program has changed F, the positions in
the remaining lines show which entries are missing:

- If F has lost its last entries, P becomes the position of the last entry that remains.
- If F still has its first line but no complete entry, P returns to its value from before that line.
- If F was erased, or `line_audit` finds that earlier entries are gone, the operator decides whether
  all entries are written again.
"""

import os
from collections.abc import Callable, Sequence
from typing import Any, override

from mpqueue._sinks.files import line_files
from mpqueue._sinks.files.checkpoint import Checkpoint
from mpqueue._sinks.files.line_audit import Audit, FileVanished
from mpqueue._sinks.files.line_files import Position
from mpqueue._sinks.files.rotating_file import RotatingFile


class AuditedFile(RotatingFile):
    """A `RotatingFile` that compares a changed file with the forwarder's ledger."""

    _position_of: Callable[[bytes], Position | None]

    def __init__(
        self,
        path: str,
        queue: str,
        audit: Audit,
        on_missing: Callable[[bool], bool],
        **options: Any,
    ) -> None:
        """Open the file. `path`, `queue` and `options` are passed to `RotatingFile`.

        `on_missing` runs if entries are missing. It receives whether the file still has any
        entries, and returns whether to write all entries again. It can raise an exception to
        postpone that decision.
        """
        self._audit, self._position_of, self._on_missing = audit, audit.position_of, on_missing
        super().__init__(path, queue, **options)

    def start_over(self) -> None:
        """Forget which items were written, so that all of them can be written again."""
        self._rewind_to((0, 0))
        self._resuming, self._lines = False, 0
        self._write_both_slots()

    def skip(self, positions: Sequence[Position]) -> None:
        """Advance `position` past entries that `Audit.survivors()` has found in the files."""
        self._require_checkpoint()
        last, self._resuming = self._position, False
        self._follow()
        self._require_position(last)
        self._lines += self._audit.count_survivors(positions)
        self._position = positions[-1]
        self._write_checkpoint()

    @override
    def _write_all(self, data: bytes) -> None:
        super()._write_all(data)
        self._audit.mtime = os.fstat(self._fd).st_mtime_ns

    @override
    def _note_entries(self, data: bytes, last: Position) -> None:
        if not self._lines:
            self._audit.first = (self._position_of(data[: data.find(b"\n")]) or last)[1]
        self._lines += data.count(b"\n")

    # ---- Changes by other programs

    @override
    def _was_modified(self, status: os.stat_result) -> bool:
        return super()._was_modified(status) or status.st_mtime_ns != self._audit.mtime

    @override
    def _check_changes(self) -> None:
        super()._check_changes()
        if self._has_gap():
            self._decide(gap=True)

    @override
    def _has_gap(self) -> bool:
        if not (self._saved and self._saved.lines and self.position):
            return False
        fd = self._fd if self._file is not None and not self._file.closed else None
        return self._audit.has_gap(self._saved, self._position[1], fd)

    @override
    def _check_altered_copy(self, size: int, is_copy: bool) -> None:
        self._rewind_to_last_entry(size, is_copy)

    @override
    def _rewind_to_copy(self, copy: line_files.Contents) -> None:
        self._position = min(self._position, copy.last or self._start)

    @override
    def _handle_missing_copy(self, *, erased: bool, known_loss: bool) -> None:
        found = line_files.read(self.path, lambda x: line_files.summarize(x, self._position_of))
        before, has_entries = self._position, bool(found and found.last)
        overwritten = self._lines and found and found.size and not has_entries
        if erased and not known_loss and self._audit.was_copied_empty():
            # copytruncate copied the file while it was still empty, so rewrite all its entries.
            self._position = min(self._position, self._start)
        elif erased or overwritten or line_files.has_corrupt_successor(self.path):
            self._decide(gap=has_entries)
            return
        if self._position == before and not has_entries and self._has_vanished():
            if self._audit.checking:
                raise FileVanished(self._position)
            self._warn_assumed_rotation("pass --acked resend")

    def _decide(self, *, gap: bool) -> None:
        """Record that entries are missing, and ask whether to write all entries again."""
        if self._saved is not None:
            self._audit.distrust()
            # Save an inode of 0, which means that lines are missing and the operator has not yet
            # chosen what to do. Otherwise, a rotation before the next run would hide the loss.
            saved = self._saved._replace(turn=self._turn + 1, inode=0, stamp=self._audit.stamp)
            self._saved, self._undecided = saved, True
            self._require_checkpoint()
            if error := self._checkpoints.record_loss(saved, self._warn):
                raise error
            self._turn += 1
        if self._on_missing(gap):
            self._position = (0, 0)
        self._undecided = False

    @override
    def _adopt(self, size: int, same_inode: bool) -> None:
        head, tail = self._read_ends(size)
        is_copy, before, replaced = self._head.matches(head), self._position, self._was_replaced()
        older = self._saved and line_files.is_backdated(os.fstat(self._fd), self._saved.mtime)
        self._continue_after(size, head, tail)
        found = self._rewind_to_last_entry(self._size, is_copy)
        if not (found and is_copy):
            self._start = (0, 0) if found else self._position
        if older or (found and (replaced or self._position < before)):
            self._audit.distrust()
        if not self._audit.is_unchanged(self._fd, self._saved):
            self._lines = self._audit.adopt(self._fd, self._position[1], self._saved)

    def _rewind_to_last_entry(self, size: int, is_copy: bool) -> bool:
        """Rewind `position` to the last item in the open file. Return whether it has any item.

        `is_copy` is true if the file is a copy of the data file, judging by its first line. If the
        copy contains no complete item, writing resumes at the first item of the original file.
        """
        if self.position is None:
            return False
        last = line_files.last_position(self._fd, size, self._position_of)
        # After skip(), the entry at `position` can be in a rotated file. If the file is unchanged,
        # it has therefore lost nothing, even if it ends with an earlier entry.
        if not (
            last and self._audit.is_unchanged(self._fd, self._saved) and self._has_tail(self._fd)
        ):
            fallback = self._start if is_copy else self._position
            self._position = min(self._position, last or fallback)
        return last is not None

    # ---- The checkpoint file

    @override
    def _load(self, saved: Checkpoint | None) -> Checkpoint | None:
        self._audit.load(self._checkpoints.file.fileno(), saved)
        return saved

    @override
    def _find_position(self) -> None:
        last = line_files.last_position(self._fd, self._size, self._position_of)
        if last is None:
            self._start = line_files.newest_position(self.path, self._position_of) or (0, 0)
        self._position = last or self._start
        if self.position:
            self._audit.distrust()
            self._lines = self._audit.adopt(self._fd, self._position[1], self._saved)

    @override
    def _complete(self, saved: Checkpoint) -> Checkpoint:
        return self._audit.recorded_in(saved)
