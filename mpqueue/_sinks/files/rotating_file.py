"""A rotating file that records which queue items it contains, so that each is written once.

An entry is the text of one item. A position is an item's (epoch, sequence number), and positions
increase in queue order. The file F has a companion, F.mark, which stores a checkpoint: the inode of
F, its committed size S, and the position P of the last entry.

A batch is written in four steps: (1) the checkpoint is flagged as appending, (2) the entries are
appended, (3) the checkpoint is advanced, and (4) the caller acks the items. Termination signals are
deferred until step 3 ends: if F is compressed later, an interrupted batch cannot be resumed.

I1  Bytes after S come from an interrupted batch or from another program. Recovery never removes
    them. It compares them with the redelivered entries, keeps each entry that is already there, and
    completes a torn one. At the first difference it continues at the end of the file.
I2  Redelivered items up to P are already in the files, and are acked without being written.
I3  F is rotated only when S is the full size of F, so an interrupted batch is always in one file.
I4  F.mark has two checksummed slots, which batches use alternately. A batch writes the same slot in
    steps 1 and 3. If that write is torn, the other slot still covers every acked item.
I5  Entries are committed only if F still names the file after they were appended. Otherwise another
    program has rotated the file, and may already have read it to the end in order to compress it.
    The compressed copy could then lack the entries, so they are written again to the new F.
I6  F.mark is verified before each batch, refresh and checkpoint. If it is not the file that this
    writer last wrote, the state in memory is obsolete, and the caller must open F again. A restore
    or a deletion thus has the same result whether or not the writer is running.

See `rotated_names` for rotation. A new F or F.mark gets the mode, owner and group of the last F.

In synced mode, F is flushed after step 2, the checkpoint after step 3, and the directory after each
rename. Otherwise a power cut may lose or duplicate entries.

Other programs, such as logrotate, may move, truncate, replace or append to F. This is detected
before each batch, by a change of the inode or the size. Entries that they remove are normally not
written again. The exception is that F loses its last entries, for example because it is replaced by
an older copy. P is then rewound, so that those entries can be written again:

- If entries contain their positions, P becomes the position of the last entry that remains. If F
  still has its first line but no complete entry, P returns to its value from before that line. If
  `line_audit` finds that earlier entries are gone, the caller decides whether to reset P.
- If entries do not contain their positions, the loss is detected because F has the same first line
  as before but fewer lines, or other bytes before S. The caller computes P from what remains.

See `rotated_copies` for the checks that follow a rotation by another program.
"""

import contextlib
import errno
import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Self

from mpqueue import _native
from mpqueue._sinks.files import line_files, rotated_copies, rotated_names
from mpqueue._sinks.files.checkpoint import Checkpoint, CheckpointFile, describe
from mpqueue._sinks.files.line_audit import Audit, FileVanished, checksum
from mpqueue._sinks.files.line_files import TAIL, Head, Position, bytes_before, head_of, read_head
from mpqueue._sinks.files.rotated_copies import CopySearch, Fate
from mpqueue._util import descriptors, signals
from mpqueue._util.linux import boot_id, inode_generation
from mpqueue._util.plural import count
from mpqueue._util.queue_files import refuse_queue_file

Rewind = Callable[[Position, line_files.Delta], Position]


class RotatingFile:
    """Append each item to a file once, even across crashes. Only one process can open the file."""

    def __init__(
        self,
        path: str | os.PathLike[str],
        queue: str,
        *,
        synced: bool,
        max_bytes: int | None = None,
        backups: int | None = None,
        dated: bool = False,
        private: bool = False,
        position_of: Callable[[bytes], Position | None] | None = None,
        rewind: Rewind | None = None,
        locate: Callable[[Position, bytes, bool], Position | None] | None = None,
        recognize: Callable[[Position], Position] = lambda last: last,
        resume: Callable[[str, Position], Position] | None = None,
        audit: Audit | None = None,
        on_missing: Callable[[bool], bool] | None = None,
        on_warning: Callable[[str], object] = lambda text: None,
    ) -> None:
        """Open or create the file and load its checkpoint.

        Args:
            path: The file to append to.
            queue: The queue's UUID. If the checkpoint was written for another queue, its position
                is ignored, unless `resume` decides otherwise.
            synced: Whether each batch is flushed to disk.
            max_bytes: Rotate before an entry that would make the file larger than this, unless the
                file is empty. None disables rotation.
            backups: The number of rotated files to keep, or None to keep all.
            dated: Whether rotated files get dated names instead of numbered ones.
            private: Whether a new file gets mode 0600 if there is no earlier file to copy a mode
                from.
            position_of: Returns the position in a line, or None if the line is not a complete
                entry. It is needed to detect that the file was replaced by an older copy.
            rewind: Used instead of `position_of` if entries lack positions. If the file loses
                lines, it receives the last position and a `Delta`, and returns the new position.
            locate: With `rewind`, runs if the file was replaced and no rotated copy is found. It
                receives the last position, the replacement's last bytes, and whether its mtime is
                backdated. It returns the position to resume after, or None if the file is new.
            recognize: With `rewind`, checks whether a file that should be new is really a restored
                older copy. It receives the last position, and returns the position to resume after.
            resume: Receives the UUID and the position in the checkpoint, or "" and (0, 0) if there
                is none, and returns the position to use. It runs under the lock, before any write.
            audit: Compares a changed file with the ledger. It requires `on_missing`.
            on_missing: With `position_of`, runs if entries are missing. It receives whether the
                file still has any entries, and returns whether to write all entries again. It can
                raise an exception to postpone that decision.
            on_warning: Receives warnings for the operator.

        Raises:
            BlockingIOError: Another process is writing the file.
            OSError: The file or its checkpoint cannot be opened.
        """
        self.path = os.path.realpath(path)
        self._queue, self._synced, self._max_bytes = queue, synced, max_bytes
        self._backups, self._dated, self._rotated = backups, dated, 0
        self._audit = audit
        self.was_restored = False  # Whether the file at `path` was replaced by a copy of itself.
        self._mode = 0o600 if private else 0o666
        self._position_of, self._on_missing, self._warn = position_of, on_missing, on_warning
        self._boot = f"{checksum(boot_id()):x}"
        self._position: Position = (0, 0)
        # The (epoch, seq) after which items are written again if the file is emptied.
        self._start: Position = (0, 0)
        self._rewind, self._locate, self._recognize = rewind, locate, recognize
        self._choose_position = resume
        self._lines, self._head = 0, Head()
        self._saved: Checkpoint | None = None
        self._end = (0, 0)  # The file's size and the hash of its last 64 bytes, as last saved.
        self._resuming = False  # Whether an interrupted batch may need to be completed.
        self._turn = 0
        self._undecided = False  # Lines are lost, and the operator must choose to resend or skip.
        self._file: descriptors.Descriptor | None = None
        self._inode = self._generation = self._size = 0
        self._tail = b""
        refuse_queue_file(self.path)
        self._attach()

    def _attach(self) -> None:
        """Open and lock the checkpoint file, restore the saved state and open the data file."""
        self._checkpoints = CheckpointFile(self.path, self._mode)
        try:
            self._checkpoints.lock()
            # Make a killed writer's last checkpoint durable before overwriting the older one (I4).
            self._flush_with_name(self._checkpoints.file.fileno())
            self._recover()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the file and release its lock."""
        if self._file is not None:
            self._file.close()
        self._checkpoints.file.close()

    @property
    def _fd(self) -> int:
        assert self._file is not None
        return self._file.fileno()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def position(self) -> Position | None:
        """The (epoch, seq) of the last item that was written, or None if there is none."""
        return self._position if self._position != (0, 0) else None

    def refresh(self, *, create: bool = False) -> None:
        """Pick up changes that another program has made to the file.

        `position` is rewound if the file has lost its last entries, and `position_of` or `rewind`
        was given. Nothing happens if the descriptors were closed or an interrupted batch must be
        resumed. A missing file is recreated only if it was deleted (not renamed) or with `create`.

        Raises:
            OSError: `stale` is true, and the file's directory exists. The errno is ESTALE.
        """
        if os.path.isdir(os.path.dirname(self.path)):
            self._require_checkpoint()
        elif not self._on_missing:
            return  # The directory may be created again, so do not stop logd with an error.
        rotated_copies.note_name(self._file)
        ready = not (self._resuming or self._lost)
        if ready and (create or os.path.exists(self.path) or self.was_deleted()):
            self._follow()

    def start_syncing(self) -> None:
        """Flush every batch from now on. The next batch also flushes the earlier entries."""
        self._synced = True
        self._flush_directory()

    def start_over(self) -> None:
        """Forget which items were written, so that all of them can be written again."""
        self._rewind_to((0, 0))
        self._resuming, self._lines = False, 0
        self._write_both_slots()

    @property
    def stale(self) -> bool:
        """Whether another program has changed, replaced or deleted the checkpoint file."""
        return not self._lost and self._checkpoints.is_stale()

    def was_deleted(self) -> bool:
        """Return whether the open file was deleted from `path`, and `path` is missing or empty."""
        return rotated_copies.was_deleted(self.path, self._file)

    def _require_checkpoint(self) -> None:
        if self.stale:
            text = "another program has changed, replaced or deleted the checkpoint file"
            raise OSError(errno.ESTALE, text, f"{self.path}.mark")

    @property
    def _lost(self) -> bool:
        return self._checkpoints.file.lost or (self._file is not None and self._file.lost)

    def write(self, entries: Iterable[tuple[Position, bytes]]) -> None:
        """Append entries in position order. The caller may ack their items on return.

        An entry is never split across files. After an OSError, the caller can retry the entries
        that follow `position`. If `stale` is true, the caller must first open the file again.
        """
        if self._lost:
            # The application closed these descriptors, typically by daemonizing, which released the
            # lock. Reload the checkpoint, because another writer may have advanced it since.
            self.close()
            self._resuming = False
            self._attach()
        self._checkpoints.file.fileno()  # Raises if the file is closed.
        self._require_checkpoint()
        if self._resuming and not (entries := self._resume(deque(entries))):
            return
        last = self._position
        self._follow()
        self._require_position(last)
        lines: list[bytes] = []
        size, limit = self._size, self._max_bytes
        for position, data in entries:
            if limit is not None and size and size + len(data) > limit:
                self._append(lines, last)
                if self._size <= limit:  # Record when the size limit is first reached.
                    self._rotated = max(self._rotated, time.time_ns() // 1000)
                postponed = line_files.may_be_truncated(self.path, self._fd, self._rotated)
                self._follow()  # Detect changes by other programs before a rotation hides them.
                self._require_position(last)
                if postponed:
                    limit = None
                elif self._size and self._size + len(data) > limit:
                    self._rotate()
                self._require_position(last)
                lines, size = [], self._size
            lines.append(data)
            size += len(data)
            last = position
        self._append(lines, last)

    def skip(self, positions: Sequence[Position]) -> None:
        """Advance `position` past entries that `Audit.survivors()` has found in the files."""
        assert self._audit is not None
        self._require_checkpoint()
        last, self._resuming = self._position, False
        self._follow()
        self._require_position(last)
        self._lines += self._audit.count_survivors(positions)
        self._position = positions[-1]
        self._write_checkpoint()

    def _require_position(self, last: Position) -> None:
        """Raise OSError if the file has lost lines and no longer ends with the item `last`.

        Writing later items would advance `position` past the lost ones, which would then never be
        rewritten.
        """
        if self._position != last:
            text = (
                "another program has rotated or changed the file; any lines that it removed will "
                "be written again if the queue still stores them"
            )
            raise OSError(errno.ESTALE, text, self.path)

    # ---- The data file

    def _resume(self, entries: deque[tuple[Position, bytes]]) -> deque[tuple[Position, bytes]]:
        """Skip the leading entries that an interrupted batch already wrote, and return the rest.

        A partly written entry is completed, and the checkpoint is advanced past the skipped
        entries. Bytes that match no entry are kept and cause a warning. If another program has
        rotated the file, no entry is skipped.
        """
        matched, everything = bytearray(), entries.copy()
        present, last = 0, self._position
        while entries:
            position, data = entries[0]
            found = os.pread(self._fd, len(data), self._size + len(matched))
            if not found or not line_files.is_partial_write(found, data):
                break
            matched += data
            present, last = present + len(found), position
            entries.popleft()
        if matched:
            # The interrupted batch may not be on disk. Writing it again replaces any zeros that a
            # power cut left, and ensures that the next flush includes it.
            descriptors.overwrite(self._fd, self._size, bytes(matched[:present]))
            self._write_all(bytes(matched[present:]))
            if not rotated_copies.is_current(self.path, self._file):
                self._warn_missed_rotation()
                self._resuming = False
                return everything
            self._flush(self._fd)
            self._commit(bytes(matched), last)
        unmatched = os.fstat(self._fd).st_size - self._size
        if entries and unmatched > 0:
            self._warn(
                f"{self.path}: the file ends with {unmatched} unrecognized bytes, which were kept; "
                "the items that were being written before the interruption may appear twice"
            )
        if entries or unmatched <= 0:
            self._resuming = False
            self._write_checkpoint()
        return entries

    def _append(self, lines: list[bytes], last: Position) -> None:
        if not lines:
            return
        data = b"".join(lines)
        while not signals.call_uninterrupted(lambda: self._try_append(data, last)):
            self._warn_missed_rotation()
            before = self._position
            self._follow()
            self._require_position(before)

    def _has_tail(self, fd: int) -> bool:
        """Return whether the last 64 committed bytes are still at the same offset in a file."""
        return _native.xxh64(bytes_before(fd, self._end[0])) == self._end[1]

    def _try_append(self, data: bytes, last: Position) -> bool:
        """Append, flush and commit `data`. Return False if another program has rotated the file."""
        self._write_checkpoint(intent=True)
        try:
            self._write_all(data)
            # Check for a rotation now, and not after the slow flush. A rotation during the flush is
            # harmless, because the rotated file already contains the data.
            if not rotated_copies.is_current(self.path, self._file):
                return False
            self._flush(self._fd)
        except OSError as error:
            self._resuming = True
            with contextlib.suppress(OSError):
                found = os.pread(self._fd, len(data) + 1, self._size)
                # Undo the partial write, unless another program has appended to the file.
                if found and data.startswith(found):
                    os.ftruncate(self._fd, self._size)
            raise OSError(error.errno, error.strerror, self.path) from error
        if self._rewind is not None:
            # If another program appended lines just before this batch, commit them with the batch.
            extra = os.lseek(self._fd, 0, os.SEEK_CUR) - len(data) - self._size
            if extra > 0 and self._has_tail(self._fd):
                data = os.pread(self._fd, extra, self._size) + data
        self._commit(data, last)
        return True

    def _warn_missed_rotation(self) -> None:
        self._warn(
            f"{self.path}: the file was rotated during a write, so some lines may appear twice"
        )

    def _commit(self, data: bytes, last: Position) -> None:
        self._size += len(data)
        self._tail = (self._tail + data[-TAIL:])[-TAIL:]
        self._position = last
        if self._size == len(data):
            # Hash `data` instead of reading the file, which log rotation may already have emptied.
            self._head = head_of(data)
        if self._audit and self._position_of and not self._lines:
            self._audit.first = (self._position_of(data[: data.find(b"\n")]) or last)[1]
        if self._audit or (self._rewind and (self._lines or self._size == len(data))):
            self._lines += data.count(b"\n")
        self._write_checkpoint()

    def _write_all(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            rest = rest[os.write(self._fd, rest) :]
        if self._audit:
            self._audit.mtime = os.fstat(self._fd).st_mtime_ns

    def _flush(self, fd: int) -> None:
        if self._synced:
            os.fdatasync(fd)

    def _flush_directory(self) -> None:
        if self._synced:
            with descriptors.directory(os.path.dirname(self.path)) as fd:
                os.fsync(fd)

    def _flush_with_name(self, fd: int) -> None:
        """If `synced`, flush a file and its directory, in case an earlier writer did not."""
        self._flush(fd)
        self._flush_directory()

    def _rotate(self) -> None:
        """Rotate the files. The current file must have no bytes after the committed size."""
        if self._dated:
            self._rotated, name = rotated_names.next_dated(self.path, self._rotated)
            self._write_checkpoint()
            steps = [(self.path, name)]
        else:
            steps = list(rotated_names.shifts(self.path, self._backups))
        for old, new in steps:
            os.replace(old, new)
            self._flush_directory()
        self._open()
        self._write_checkpoint()
        if self._dated and self._backups:
            rotated_names.prune_dated(self.path, self._backups)

    def _follow(self) -> None:
        """If another program has moved or changed the file, recheck it and save a checkpoint."""
        named = rotated_copies.stat_output(self.path)
        if named is None or named.st_ino != self._inode:
            self._open()
        elif (
            named.st_size != self._size
            or (self._audit and self._audit.mtime != named.st_mtime_ns)
            or (self._rewind and not self._has_tail(self._fd))
        ):
            self._check_changes()
            self._adopt(os.fstat(self._fd).st_size, same_inode=True)
        else:
            return
        self._write_checkpoint()

    def _open(self) -> None:
        """Open or create the file at `path`, keeping its contents."""
        if self._file is not None and not self._file.closed:
            model: os.stat_result | None = os.fstat(self._fd)
            self._check_previous_file()
        else:
            model = descriptors.stat_first(f"{self.path}.1", f"{self.path}.mark")
        self._check_changes()
        flags = os.O_RDWR | os.O_APPEND | os.O_CLOEXEC
        fd = descriptors.open_or_create(self.path, flags, model, self._mode)
        if self._file is not None:
            self._file.close()
        self._file = descriptors.Descriptor(fd, self.path)
        found = os.fstat(fd)
        same_inode, self._inode = self._inode == found.st_ino, found.st_ino
        self._generation = inode_generation(fd)
        self._adopt(found.st_size, same_inode)
        self._flush_directory()

    def _check_previous_file(self) -> None:
        """If the open file lost its last lines and was then rotated, rewind to rewrite them."""
        if self._inode and bytes_before(self._fd, self._size) == self._tail:
            return
        if not rotated_copies.is_current(self.path, self._file):  # Otherwise _adopt() does this.
            size, is_copy = os.fstat(self._fd).st_size, self._head.matches(read_head(self._fd))
            if self._rewind is not None and is_copy:
                self._count_lines(self._fd, size, False, self._rewind)
            self._rewind_to_last_entry(self._fd, size, is_copy)

    def _check_changes(self) -> None:
        self._check_rotated_copy()
        if self._has_gap():
            self._decide(gap=True)

    def _check_rotated_copy(self) -> None:
        """Find the lines that were written to the file, and arrange to rewrite any missing ones.

        For example, logrotate's copytruncate copies the file and then empties it. The lines that
        were written between those two steps are in neither file.
        """
        undecided, self._undecided = self._undecided, False
        if not self._head.start:  # The file had no lines.
            self._rewind_to(self._recognize(self._position))
            return
        match self._copy_search().find(self._file):
            case Fate.IN_PLACE:
                pass  # _adopt() or _check_previous_file() checks if the file lost its last lines.
            case Fate.ROTATED:
                self._rewind_to(self._recognize(self._position))
                self._forget_lines()
            case line_files.Contents() as incomplete_copy:
                self._rewind_to_copy(incomplete_copy)
                self._forget_lines()
            case Fate.DELETED | Fate.NOT_FOUND as fate:
                self._handle_missing_copy(known_loss=undecided or fate is Fate.DELETED)

    def _copy_search(self) -> CopySearch:
        saved = *self._end, self._lines, self._checkpoints.modified_ns()
        return CopySearch(self.path, self._head, *saved, self._position_of, self._flush_with_name)

    def _forget_lines(self) -> None:
        """Reset the output file's line count and first-line hashes, so that it counts as new."""
        self._lines, self._head = 0, Head()

    def _rewind_to_copy(self, copy: line_files.Contents) -> None:
        """Rewind `position` to the last entry of an incomplete rotated copy."""
        if self._position_of is not None:
            self._position = min(self._position, copy.last or self._start)
        elif self._rewind is not None and self._lines:
            if (missing := self._lines - copy.lines) > 0:
                self._warn(
                    f"{self.path}: the rotated copy ends {count(missing, 'line')} early, which is "
                    "normal with logrotate's copytruncate; restoring the rest from the queue"
                )
            size = self._end[0] - copy.size
            copied = rotated_copies.is_current(self.path, self._file)
            delta = line_files.Delta(self._head, self._lines, missing, size, copy.ending, copied)
            self._rewind_to(self._rewind(self._position, delta))

    def _handle_missing_copy(self, *, known_loss: bool) -> None:
        """Decide whether lines that are in no file were erased or were rotated to another place.

        Erased lines are rewritten, or the operator is asked whether to rewrite them. `known_loss`
        is true if the file was deleted, or if the operator has yet to decide on an earlier loss.
        """
        if (before := self.position) is None:
            return
        path = self.path
        erased = known_loss or rotated_copies.was_emptied(path, self._file, self._checkpoints.file)
        current = line_files.read(path, lambda file: line_files.summarize(file, self._position_of))
        ending, has_entries = (current.ending, bool(current.last)) if current else (b"", False)

        if self._rewind is not None:  # logd rewrites lines without asking the operator.
            # If a new file with data has replaced a deleted one, let _locate() examine it first.
            if erased := erased and not (known_loss and ending):
                self._rewind_emptied(self._rewind)
            if ending and self._locate is not None:  # The file may be a restored older log.
                found, saved_ns = descriptors.stat_first(path), self._checkpoints.modified_ns()
                older = found is not None and line_files.is_backdated(found, saved_ns)
                if (located := self._locate(self._position, ending, older)) is not None:
                    self._rewind_to(located)
                elif not erased and (known_loss or rotated_copies.was_unlinked(path, self._file)):
                    self._rewind_emptied(self._rewind)
        elif erased and not known_loss and self._audit and self._audit.was_copied_empty():
            # copytruncate copied the file while it was still empty, so rewrite all its entries.
            self._position = min(self._position, self._start)
        elif self._on_missing and self._position_of:
            overwritten = self._lines and ending and not has_entries
            if erased or overwritten or line_files.has_corrupt_successor(path):
                self._decide(gap=has_entries)
                return

        renamed = self._file and not self._file.closed and not self.was_deleted()
        if self._lines and self._position == before and not (renamed or has_entries):
            self._assume_rotation()

    def _assume_rotation(self) -> None:
        """Warn that the file has vanished, or raise FileVanished during `forward --check`."""
        if self._audit and self._audit.checking:
            raise FileVanished(self._position)
        step = "pass --acked resend" if self._audit else "move the remaining logs away"
        self._warn(
            f"{self.path}: the previous file and its {count(self._lines, 'line')} cannot be "
            "found, so a rotation is assumed. If the lines are lost, you can have all retained "
            f"items written again: stop this command, delete the checkpoint file (.mark) and {step}"
        )

    def _decide(self, *, gap: bool) -> None:
        if self._audit and self._saved is not None:
            self._audit.distrust()
            # Save an inode of 0, which means that lines are missing and the operator has not yet
            # chosen what to do. Otherwise, a rotation before the next run would hide the loss.
            saved = self._saved._replace(turn=self._turn + 1, inode=0, stamp=self._audit.stamp)
            self._saved, self._undecided = saved, True
            self._require_checkpoint()
            if error := self._checkpoints.record_loss(saved, self._warn):
                raise error
            self._turn += 1
        if self._on_missing and self._on_missing(gap):
            self._position = (0, 0)
        self._undecided = False

    def _has_gap(self) -> bool:
        """Return whether another program has removed items from the file's start or middle."""
        if not (self._audit and self._saved and self._saved.lines and self.position):
            return False
        fd = self._fd if self._file is not None and not self._file.closed else None
        return self._audit.has_gap(self._saved, self._position[1], fd)

    def _rewind_emptied(self, rewind: Rewind) -> None:
        """Rewind `position` to rewrite an emptied file's lines, but no line more than once."""
        self._warn(
            f"{self.path}: the file was emptied or deleted and its directory has no readable copy, "
            "so its lines count as missing; to prevent this, rotate the file by renaming it"
        )
        last, repeated = self._position, self._start
        self._handle_damage(0, 0, b"", rewind, repeated)
        self._start = max(last, repeated)

    def _rewind_to(self, position: Position) -> None:
        if position < self._position:
            self._position, self._start = position, (0, 0)

    def _adopt(self, size: int, same_inode: bool) -> None:
        """Take over a new or changed file of `size` bytes, and arrange to rewrite any lost items.

        A partial last line gets a newline. `same_inode` is false if the file was replaced.
        """
        # Read the first line and last bytes now, because the file can be emptied during the scan.
        head, tail = read_head(self._fd) if size else Head(), bytes_before(self._fd, size)
        is_copy, before = self._head.matches(head), self._position
        replaced = self._saved is None or self._saved.is_replaced_by(self._fd)
        older = self._saved and line_files.is_backdated(os.fstat(self._fd), self._saved.mtime)
        self.was_restored |= replaced and is_copy
        if self._rewind and not self._count_lines(self._fd, size, same_inode, self._rewind):
            return  # The file was emptied. Keep its old hashes, so that its copy can be found.
        self._size, self._head, self._tail = size, head, tail
        if self._tail and not self._tail.endswith(b"\n"):
            self._write_all(b"\n")
            self._size += 1
            if self._rewind is not None:
                self._lines += 1
            self._tail = (self._tail + b"\n")[-TAIL:]
            if not head.line:  # The newline has completed the first line.
                self._head = read_head(self._fd)
        self._flush(self._fd)
        found = self._rewind_to_last_entry(self._fd, self._size, is_copy)
        if self._position_of is not None and not (found and is_copy):
            self._start = (0, 0) if found else self._position
        if self._audit and (older or (found and (replaced or self._position < before))):
            self._audit.distrust()
        if self._audit and not self._audit.is_unchanged(self._fd, self._saved):
            self._lines = self._audit.adopt(self._fd, self._position[1], self._saved)

    def _rewind_to_last_entry(self, fd: int, size: int, is_copy: bool) -> bool:
        """Rewind `position` to the last item in a file. Return whether it has any item.

        `is_copy` is true if the file is a copy of the data file, judging by its first line. If the
        copy contains no complete item, writing resumes at the first item of the original file.
        """
        if self._position_of is None or self.position is None:
            return False
        last = line_files.last_position(fd, size, self._position_of)
        self._position = min(self._position, last or (self._start if is_copy else self._position))
        return last is not None

    def _count_lines(self, fd: int, size: int, same_inode: bool, rewind: Rewind) -> bool:
        """Count the lines and rewind `position` if some are lost. Return False if emptied."""
        intact = same_inode and self._lines and bytes_before(fd, self._size) == self._tail
        start, lines = (self._size, self._lines) if intact and size >= self._size else (0, 0)
        lines += line_files.count_newlines(fd, start, size)
        ending = bytes_before(fd, size, line_files.CHUNK)
        changed = lines < self._lines or not (start or self._has_tail(fd))
        head = read_head(fd)  # Read the first line last, to detect a truncation meanwhile.
        if same_inode and self._lines and self.position and not self._head.matches(head):
            return False
        if changed and self._head.matches(head):
            self._handle_damage(lines, size, ending, rewind)
        self._lines, self._head = lines, head
        return True

    def _handle_damage(
        self, lines: int, size: int, ending: bytes, rewind: Rewind, repeated: Position = (0, 0)
    ) -> None:
        """Rewind `position` to rewrite the lines lost from a file that now has `lines` lines."""
        if (lost := self._lines - lines) > 0:
            self._warn(f"{self.path}: the file has lost {count(lost, 'line')}")
        tail = _native.xxh64(ending[-TAIL:])
        if self._lines:
            delta = line_files.Delta(self._head, self._lines, lost, self._end[0] - size, ending)
            delta = delta._replace(repeated=repeated, same_tail=tail == self._end[1])
            self._rewind_to(rewind(self._position, delta))
        self._lines, self._end = lines, (size, tail)

    # ---- The checkpoint file

    def _recover(self) -> None:
        saved, changed = self._checkpoints.read(self._warn), None
        if self._audit:
            self._audit.load(self._checkpoints.file.fileno(), saved)
        queue, position = (saved.queue, (saved.epoch, saved.seq)) if saved else ("", (0, 0))
        if saved is None and self._choose_position and not self._position_of:
            saved = describe(self.path, self._queue)  # The file may change while `resume` runs.
        if self._choose_position is not None:
            self._position = self._choose_position(queue, position)
        elif queue == self._queue:
            self._position = position
        if saved is not None:
            self._turn, self._undecided = saved.turn, not saved.inode
            if saved.queue != self._queue:
                self._warn(f"{self.path}: the file contains items from another queue, {queue}")
            self._head, self._end = Head(saved.head, saved.line), (saved.size, saved.tail)
            self._start, self._saved = (saved.start_epoch, saved.start_seq), saved
            self._rotated = saved.rotated
            self._lines = saved.lines if self._rewind or self._audit else 0
            if self._rewind is not None and self._position != position:
                self._start = (0, 0)
            changed = self._find_interrupted_batch(saved)
            self._resuming = self._resuming and queue == self._queue and not self._has_gap()
        try:
            if not self._resuming:
                self._open()
        finally:
            if changed:  # Warn after _open()'s checks, because stderr may be this same file.
                cause = "either another program changed the file, or a power cut undid those writes"
                self._warn(f"{changed}: the last lines written are now missing or altered; {cause}")
        if saved is None and self._position_of is not None:
            last = line_files.last_position(self._fd, self._size, self._position_of)
            if last is None:
                self._start = line_files.newest_position(self.path, self._position_of) or (0, 0)
            self._position = last or self._start
            if self._audit and self.position:
                self._audit.distrust()
                self._lines = self._audit.adopt(self._fd, self._position[1], self._saved)
        # Write both slots, because the previous run may have stored another `synced` value.
        self._write_both_slots()

    def _write_both_slots(self) -> None:
        self._write_checkpoint()
        self._write_checkpoint()
        os.fdatasync(self._checkpoints.file.fileno())

    def _find_interrupted_batch(self, saved: Checkpoint) -> str | None:
        """Open the data file that `saved` describes, and check for an interrupted batch.

        Set `_resuming` if the bytes after the saved size may belong to such a batch. If the
        committed bytes have changed and no complete rotated copy exists, return the file's path.
        """
        if (path := line_files.find_inode(self.path, saved.inode)) is None:
            return None
        # If the file was rotated and made read-only, write the batch again to the new file.
        writable = path == self.path or os.access(path, os.R_OK | os.W_OK, effective_ids=True)
        if not (writable or os.access(path, os.R_OK, effective_ids=True)):
            return None
        fd = os.open(path, (os.O_RDWR | os.O_APPEND if writable else os.O_RDONLY) | os.O_CLOEXEC)
        self._generation = inode_generation(fd)
        if saved.generation and self._generation not in (0, saved.generation):
            os.close(fd)  # The file was deleted, and a new one has reused its inode number.
            return None
        self._file = descriptors.Descriptor(fd, path)
        self._flush(fd)  # The previous writer may not have flushed its batches.
        self._inode, self._size, self._tail = saved.inode, saved.size, bytes_before(fd, saved.size)
        size = os.fstat(fd).st_size
        rebooted = saved.boot not in (self._boot, boot_id())
        if size < saved.size or _native.xxh64(self._tail) != saved.tail:
            self._inode = 0  # Make _count_lines() treat this file as new and recount it.
            return None if self._copy_search().has_complete_copy() else path
        if size > saved.size:
            if rebooted and not saved.synced:
                self._warn(
                    f"{path}: the system restarted and logd had not flushed the file, so lines may "
                    "be duplicated or missing; set the queue's durability to group to prevent this"
                )
            else:
                # After a reboot, resume even if `appending` is false, because that flag is not
                # flushed and a power cut may have lost it. Also resume if the file has an entry
                # after the checkpoint's position, as when an old checkpoint file was restored.
                last = self._position_of and line_files.last_position(fd, size, self._position_of)
                outdated = last is not None and last > self._position
                self._resuming = writable and (saved.appending or rebooted or outdated)
        return None

    def _write_checkpoint(self, *, intent: bool = False) -> None:
        """Write the checkpoint to the next slot of the checkpoint file.

        If `intent` is true, only record that an append is starting, and do not flush. The next call
        then overwrites the same slot, so the other slot keeps the last complete checkpoint.
        """
        saved = Checkpoint(
            self._turn + 1,
            self._queue,
            *self._position,
            self._inode,
            self._size,
            _native.xxh64(self._tail),
            self._synced,
            self._boot,
            appending=intent or self._resuming,
            lines=self._lines,
            head=self._head.start,
            line=self._head.line,
            start_epoch=self._start[0],
            start_seq=self._start[1],
            generation=self._generation,
            rotated=self._rotated,
        )
        if self._audit:
            saved = self._audit.recorded_in(saved)
        self._end, self._saved = (saved.size, saved.tail), saved
        self._require_checkpoint()
        self._checkpoints.write(saved, flush=self._synced and not intent)
        if not intent:
            self._turn = saved.turn
