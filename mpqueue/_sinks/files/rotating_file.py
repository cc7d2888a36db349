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

In synced mode, F is flushed after step 2 and the checkpoint after step 3. Otherwise a power cut may
lose or duplicate entries of F. Rotated files are flushed in both modes, before the checkpoint stops
describing them, because a loss in those files would go unnoticed.

Other programs, such as logrotate, may move, truncate, replace or append to F. `RotatingFile`
detects that before each batch, and continues at the end of whichever file is then named F. Its two
subclasses also find out which entries are missing, and rewind P so that those are written again:

- `audited_file.AuditedFile` is for entries that contain their positions (the file sink).
- `text_log.TextLog` is for entries that do not (`mpqueue logd`).
"""

import contextlib
import errno
import os
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Self

from mpqueue import _native
from mpqueue._sinks.files import line_files, rotated_copies, rotated_names
from mpqueue._sinks.files.checkpoint import Checkpoint, CheckpointFile
from mpqueue._sinks.files.line_audit import checksum
from mpqueue._sinks.files.line_files import TAIL, Head, Position, bytes_before, head_of, read_head
from mpqueue._sinks.files.rotated_copies import CopySearch, Fate
from mpqueue._util import descriptors, signals
from mpqueue._util.linux import boot_id, inode_generation
from mpqueue._util.plural import count
from mpqueue._util.queue_files import refuse_queue_file


class RotatingFile:
    """Append each item to a file once, even across crashes. Only one process can open the file."""

    # Returns the position in a line, or None if the line is not a complete entry. The attribute
    # itself is None if entries do not contain their positions.
    _position_of: Callable[[bytes], Position | None] | None = None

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
        resume: Callable[[str, Position], Position] | None = None,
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
            resume: Receives the UUID and the position in the checkpoint, or "" and (0, 0) if there
                is none, and returns the position to use. It runs under the lock, before any write.
            on_warning: Receives warnings for the operator.

        Raises:
            BlockingIOError: Another process is writing the file.
            OSError: The file, its checkpoint or its directory cannot be opened.
        """
        self.path = os.path.realpath(path)
        self._queue, self._synced, self._max_bytes = queue, synced, max_bytes
        self._backups, self._dated, self._rotated = backups, dated, 0
        self._mode = 0o600 if private else 0o666
        self._warn = on_warning
        self._boot = f"{checksum(boot_id()):x}"
        self._position: Position = (0, 0)
        # The (epoch, seq) after which items are written again if the file is emptied.
        self._start: Position = (0, 0)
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
        rotated_names.require_listable(self.path)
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

        A subclass rewinds `position` if the file has lost its last entries. Nothing happens if the
        descriptors were closed or an interrupted batch must be resumed. A missing file is recreated
        only if it was deleted (not renamed) or with `create`.

        Raises:
            OSError: `stale` is true, and the file's directory exists. The errno is ESTALE.
        """
        if os.path.isdir(os.path.dirname(self.path)):
            self._require_checkpoint()
        rotated_copies.note_name(self._file)
        ready = not (self._resuming or self._lost)
        if ready and (create or os.path.exists(self.path) or self.was_deleted()):
            self._follow()

    def start_syncing(self) -> None:
        """Flush the file now, and after every later batch."""
        self._synced = True
        if not self._lost:
            self._flush(self._fd)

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
        self._commit(self._with_preceding_lines(data), last)
        return True

    def _with_preceding_lines(self, data: bytes) -> bytes:
        """Return the bytes to commit after the batch `data` has been appended."""
        return data

    def _warn_missed_rotation(self) -> None:
        self._warn(
            f"{self.path}: the file was rotated during a write, so some lines may appear twice"
        )

    def _commit(self, data: bytes, last: Position) -> None:
        self._note_entries(data, last)
        self._size += len(data)
        self._tail = (self._tail + data[-TAIL:])[-TAIL:]
        self._position = last
        if self._size == len(data):
            # Hash `data` instead of reading the file, which log rotation may already have emptied.
            self._head = head_of(data)
        self._write_checkpoint()

    def _note_entries(self, data: bytes, last: Position) -> None:
        """Count the entries in `data`, which end at `last`, just before they are committed."""

    def _write_all(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            rest = rest[os.write(self._fd, rest) :]

    def _flush(self, fd: int) -> None:
        if self._synced:
            os.fdatasync(fd)

    def _flush_directory(self) -> None:
        with descriptors.directory(os.path.dirname(self.path)) as fd:
            os.fsync(fd)

    def _flush_with_name(self, fd: int) -> None:
        """Flush a file and its directory, in case an earlier writer did not."""
        os.fdatasync(fd)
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

    # ---- Changes by other programs

    def _follow(self) -> None:
        """If another program has moved or changed the file, recheck it and save a checkpoint."""
        named = rotated_copies.stat_output(self.path)
        if named is None or named.st_ino != self._inode:
            self._open()
        elif self._was_modified(named):
            self._check_changes()
            self._adopt(os.fstat(self._fd).st_size, same_inode=True)
        else:
            return
        self._write_checkpoint()

    def _was_modified(self, status: os.stat_result) -> bool:
        """Return whether another program has changed the open file, which has this status."""
        return status.st_size != self._size

    def _open(self) -> None:
        """Open or create the file at `path`, keeping its contents."""
        if self._file is not None and not self._file.closed:
            model: os.stat_result | None = os.fstat(self._fd)
            if not self._synced:
                os.fdatasync(self._fd)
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
            self._check_altered_copy(size, is_copy)

    def _check_altered_copy(self, size: int, is_copy: bool) -> None:
        """Rewind `position` for the open file, which was changed and renamed and has `size` bytes.

        `is_copy` is true if the file still has its first line.
        """

    def _check_changes(self) -> None:
        """Find the lines that were written to the file, and arrange to rewrite any missing ones.

        For example, logrotate's copytruncate copies the file and then empties it. The lines that
        were written between those two steps are in neither file.
        """
        undecided, self._undecided = self._undecided, False
        if not self._head.start:  # The file had no lines.
            self._check_new_file()
            return
        match self._copy_search().find(self._file):
            case Fate.IN_PLACE:
                pass  # _adopt() or _check_previous_file() checks if the file lost its last lines.
            case Fate.ROTATED:
                self._check_new_file()
                self._lines, self._head = 0, Head()
            case line_files.Contents() as incomplete_copy:
                self._rewind_to_copy(incomplete_copy)
                self._lines, self._head = 0, Head()
            case Fate.DELETED | Fate.NOT_FOUND as fate if self.position:
                known_loss = undecided or fate is Fate.DELETED
                files = self._file, self._checkpoints.file
                erased = known_loss or rotated_copies.was_emptied(self.path, *files)
                self._handle_missing_copy(erased=erased, known_loss=known_loss)

    def _copy_search(self) -> CopySearch:
        written_ns = self._saved.mtime if self._saved else 0
        saved = *self._end, self._lines, self._checkpoints.modified_ns(), written_ns
        return CopySearch(self.path, self._head, *saved, self._position_of, self._flush_with_name)

    def _check_new_file(self) -> None:
        """Rewind `position` if the file at `path`, which should be new, is an older copy."""

    def _rewind_to_copy(self, copy: line_files.Contents) -> None:
        """Rewind `position` to the last entry of an incomplete rotated copy."""

    def _handle_missing_copy(self, *, erased: bool, known_loss: bool) -> None:
        """Handle lines that are in no file. They were erased, or were rotated to another place.

        `known_loss` is true if the file was deleted, or if the operator has yet to decide on an
        earlier loss. `erased` is true in those cases, and also if the file was emptied.
        """

    def _has_vanished(self) -> bool:
        """Return whether the file had lines, and this writer has not seen it under a new name."""
        renamed = self._file and not self._file.closed and not self.was_deleted()
        return bool(self._lines) and not renamed

    def _warn_assumed_rotation(self, last_step: str) -> None:
        self._warn(
            f"{self.path}: the previous file and its {count(self._lines, 'line')} cannot be "
            "found, so a rotation is assumed. If the lines are lost, you can have all retained "
            "items written again: stop this command, delete the checkpoint file (.mark) and "
            + last_step
        )

    def _rewind_to(self, position: Position) -> None:
        if position < self._position:
            self._position, self._start = position, (0, 0)

    def _adopt(self, size: int, same_inode: bool) -> None:
        """Take over a new or changed file of `size` bytes, and arrange to rewrite any lost items.

        `same_inode` is false if the file was replaced.
        """
        self._continue_after(size, *self._read_ends(size))

    def _read_ends(self, size: int) -> tuple[Head, bytes]:
        """Return the hashes of the first line, and the last bytes, of a file of `size` bytes.

        Call this before scanning the file, because the file can be emptied during the scan.
        """
        return read_head(self._fd) if size else Head(), bytes_before(self._fd, size)

    def _was_replaced(self) -> bool:
        """Return whether the open file is not the one that the checkpoint describes."""
        return self._saved is None or self._saved.is_replaced_by(self._fd)

    def _continue_after(self, size: int, head: Head, tail: bytes) -> None:
        """Commit the first `size` bytes of the open file. A partial last line gets a newline."""
        self._size, self._head, self._tail = size, head, tail
        if tail and not tail.endswith(b"\n"):
            self._write_all(b"\n")
            self._size += 1
            self._tail = (tail + b"\n")[-TAIL:]
            if not head.line:  # The newline has completed the first line.
                self._head = read_head(self._fd)
        self._flush(self._fd)

    # ---- The checkpoint file

    def _recover(self) -> None:
        saved, changed = self._checkpoints.read(self._warn), None
        queue, position = (saved.queue, (saved.epoch, saved.seq)) if saved else ("", (0, 0))
        saved = self._load(saved)
        if self._choose_position is not None:
            self._position = self._choose_position(queue, position)
        elif queue == self._queue:
            self._position = position
        if saved is not None:
            self._turn, self._undecided = saved.turn, not saved.inode
            if saved.queue != self._queue:
                self._warn(f"{self.path}: the file contains items from another queue, {queue}")
            self._head, self._end = Head(saved.head, saved.line), (saved.size, saved.tail)
            self._saved, self._rotated, self._lines = saved, saved.rotated, saved.lines
            moved = self._position != position
            self._start = (0, 0) if moved else (saved.start_epoch, saved.start_seq)
            changed = self._find_interrupted_batch(saved)
            self._resuming = self._resuming and queue == self._queue and not self._has_gap()
        try:
            if not self._resuming:
                self._open()
        finally:
            if changed:  # Warn after _open()'s checks, because stderr may be this same file.
                cause = "either another program changed the file, or a power cut undid those writes"
                self._warn(f"{changed}: the last lines written are now missing or altered; {cause}")
        if saved is None:
            self._find_position()
        # Write both slots, because the previous run may have stored another `synced` value.
        self._write_both_slots()

    def _load(self, saved: Checkpoint | None) -> Checkpoint | None:
        """Restore a subclass's state from `saved`, and return the checkpoint to recover from."""
        return saved

    def _has_gap(self) -> bool:
        """Return whether entries are known to be missing from the file's start or middle."""
        return False

    def _find_position(self) -> None:
        """Set `position` from the contents of the files, because there is no checkpoint."""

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
                    "be duplicated or missing; to prevent this, use a durability other than none"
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
        saved = self._complete(saved)
        self._end, self._saved = (saved.size, saved.tail), saved
        self._require_checkpoint()
        self._checkpoints.write(saved, flush=self._synced and not intent)
        if not intent:
            self._turn = saved.turn

    def _complete(self, saved: Checkpoint) -> Checkpoint:
        """Return a copy of the checkpoint `saved` with a subclass's state added."""
        return saved
