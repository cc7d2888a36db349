"""Read and write F.mark, the checkpoint file of `mpqueue._sinks.files.rotating_file`.

A checkpoint records how far the data file F has been written. The checkpoint file has two slots,
each of which stores one checkpoint.

The slots may be followed by the omissions, which list the items that F lacks because they were lost
or dead-lettered (see `_model.forwarding.omissions`). Each version of that list is appended with a
checksum, and the last valid version is current.
"""

import errno
import os
import time
from collections.abc import Callable
from typing import BinaryIO, NamedTuple

from mpqueue._model.forwarding.forward_file import journal_line
from mpqueue._native import xxh64
from mpqueue._sinks.files import line_files
from mpqueue._util import descriptors, sector_record
from mpqueue._util.deadlines import monotonic
from mpqueue._util.linux import boot_id, inode_generation

SLOT = sector_record.SIZE
# Precedes each version of the omissions list, which is stored after the two slots.
_SEPARATOR = b"\x1e"

# A killed writer may release the lock on the checkpoint file slightly later than it releases the
# queue's consumer role, so the next writer waits this long for the lock.
_LOCK_WAIT_S = 5.0


class Checkpoint(NamedTuple):
    """The contents of one slot of the checkpoint file. The field names are stored on disk."""

    turn: int  # A serial number. The slot with the higher number has the current checkpoint.
    queue: str
    epoch: int
    seq: int
    # The inode of the data file. It is 0 if lines are missing from that file and the operator has
    # not yet chosen whether to write them again. It is also 0 if another program deleted that file
    # while logd or the file sink had it open.
    inode: int
    size: int
    # A hash of the data file's last 64 bytes before `size`, to detect a new file with the same
    # inode.
    tail: int
    synced: bool
    boot: str  # A checksum of the boot ID. Earlier versions stored the whole ID.
    enqueued_at: float = 0.0  # Only earlier versions set this field.
    # Whether an unfinished write may have left bytes after `size` in the data file.
    appending: bool = True
    # The number of lines or entries in the first `size` bytes of the data file, or 0 if unknown.
    lines: int = 0
    head: int = 0  # A hash of the data file's first line, limited to its first 64 bytes.
    # If the data file is emptied, the items after this epoch and sequence number are written again.
    # For the file sink, this is the position just before the file's first item. For `mpqueue logd`,
    # it is the last item that had been written when the file was previously emptied, so that logd
    # rewrites no line more than once.
    start_epoch: int = 0
    start_seq: int = 0
    # The data file's inode generation, which tells apart files that reuse an inode number. It is 0
    # if unknown.
    generation: int = 0
    line: int = 0  # A hash of the data file's whole first line, or 0 if it is unknown.
    # For the file sink, the sequence number of the first entry that the data file must hold. For
    # `mpqueue logd`, a lower bound on the sequence numbers in the file, or 0 if none is known.
    first: int = 0
    mtime: int = 0  # The data file's modification time when it was last written or scanned.
    # The Unix time in microseconds at which the data file last reached its size limit. After a
    # rotation to a dated name, this is the time in that name.
    rotated: int = 0
    # A random number that is replaced whenever the files may have been restored from a backup. A
    # change makes the sink check that the files still contain every item that was sent.
    stamp: int = 0
    # The highest sequence number known to have been written, minus `seq`. It is normally 0. If
    # items up to 10 were written and `seq` was then set back to 7 to rewrite lost lines, it is 3.
    owed: int = 0

    def is_replaced_by(self, fd: int) -> bool:
        """Return whether `fd` is another file than the data file that this checkpoint describes."""
        reused = self.generation != 0 and inode_generation(fd) not in (0, self.generation)
        return reused or os.fstat(fd).st_ino != self.inode


class CheckpointFile:
    """The open checkpoint file of the data file `path`."""

    def __init__(self, path: str, mode: int) -> None:
        self._data_path, self._path = path, f"{path}.mark"
        flags = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW
        try:
            model = descriptors.stat_first(path, f"{path}.1")
            fd = descriptors.open_or_create(self._path, flags, model, mode)
        except (FileNotFoundError, NotADirectoryError) as error:
            # Name the data file in the error, because that is the path that the user gave.
            raise OSError(error.errno, error.strerror, path) from error
        self.file = descriptors.Descriptor(fd, self._path)
        self._written: dict[int, bytes] = {}  # The contents of each written slot, by its offset.

    def lock(self) -> None:
        """Lock the file, or raise BlockingIOError if it is still in use after `_LOCK_WAIT_S`."""
        end = monotonic() + _LOCK_WAIT_S
        while not self.file.lock():
            if monotonic() >= end:
                text = (
                    "another process is writing this file; stop that process, or choose another "
                    "output file"
                )
                raise BlockingIOError(errno.EAGAIN, text, self._data_path)
            time.sleep(0.01)

    def is_stale(self) -> bool:
        """Return whether the checkpoint file was changed, replaced or deleted since `write()`."""
        if not self._written:
            return False
        fd, named = self.file.fileno(), descriptors.stat_first(self._path)
        if named is None or not os.path.samestat(named, os.fstat(fd)):
            return True
        # Compare both slots with what this object wrote. Each batch overwrites only one slot, so a
        # copy of the file from one batch earlier differs in only that slot.
        found = os.pread(fd, 2 * SLOT, 0)
        return not all(found.startswith(slot, offset) for offset, slot in self._written.items())

    def modified_ns(self) -> int:
        """Return the checkpoint file's modification time in nanoseconds."""
        return os.fstat(self.file.fileno()).st_mtime_ns

    def read(self, warn: Callable[[str], object]) -> Checkpoint | None:
        """Return the current checkpoint, or None if the file is empty or corrupt.

        Call `warn` if the file is corrupt. Raise FileExistsError if it does not look like a
        checkpoint file at all.
        """
        saved = read_newest(self.file.fileno())
        if saved is None and (data := os.pread(self.file.fileno(), 2 * SLOT + 1, 0)):
            if not is_corrupt_checkpoint(data):
                text = (
                    "cannot create the checkpoint file (.mark), because an unrelated file has its "
                    "name; move the existing file away"
                )
                raise FileExistsError(errno.EEXIST, text, self._path)
            warn(
                f"the checkpoint file {self._path} is corrupt; the last lines of the output file "
                "may be written twice"
            )
        return saved

    def write(self, saved: Checkpoint, *, flush: bool) -> None:
        """Write a checkpoint to the first slot if its `turn` is even, or else to the second."""
        defaults = saved._field_defaults  # Omit default values to save space in the slot.
        values = {key: each for key, each in saved._asdict().items() if each != defaults.get(key)}
        offset, slot = SLOT * (saved.turn % 2), sector_record.pack(values)
        try:
            # Remove the slot from `_written` before writing it, because a failed write can change
            # part of the slot, and is_stale() would blame another program for that.
            fd = self.file.fileno()
            self._written.pop(offset, None)
            self._written[offset] = slot[: os.pwrite(fd, slot, offset)]
            if flush:
                os.fdatasync(fd)
        except OSError as error:
            raise OSError(error.errno, error.strerror, self._path) from error

    def record_loss(self, saved: Checkpoint, warn: Callable[[str], object]) -> OSError | None:
        """Durably write the checkpoint `saved`, which records that the data file has lost lines.

        Return None on success. If the write fails, delete the checkpoint file, call `warn` and
        return the error. The caller must then close `self.file`.

        The deletion is a fallback that needs no free space. If the old checkpoint remained, the
        next writer could assume that the missing lines had merely been rotated away.
        """
        try:
            self.write(saved, flush=True)
        except OSError as error:
            os.unlink(self._path)
            warn(
                f"{self._data_path}: this output file has lost lines, or another program deleted "
                "it without renaming it first. mpqueue could not record the loss in the checkpoint "
                f"file {self._path} ({error.strerror}), so mpqueue removed the checkpoint file "
                "instead. Items that are not in the remaining output files now count as missing"
            )
            with descriptors.directory(os.path.dirname(self._path)) as fd:
                os.fsync(fd)
            return error
        return None

    def read_omissions(self) -> str:
        """Return the saved JSON list of the items that the data file lacks.

        Return "" if no list is saved.
        """
        fd = self.file.fileno()
        for entry in reversed(os.pread(fd, os.fstat(fd).st_size, 2 * SLOT).split(_SEPARATOR)):
            if entry.startswith(journal_line(text := entry[17:].partition(b"\n")[0])):
                return text.decode()
        return ""

    def write_omissions(self, text: str) -> None:
        """Durably append the list of the items that the data file lacks.

        Afterward, if the older versions of the list take up enough space, overwrite them with the
        new list and shorten the file.

        Write nothing if another program has changed the checkpoint file (see `is_stale()`). The
        list is not needed in that case, because the next batch will fail too.
        """
        if self.is_stale():
            return
        fd, entry = self.file.fileno(), _SEPARATOR + journal_line(text.encode())
        try:
            end = max(2 * SLOT, os.fstat(fd).st_size)
            for offset in (end, 2 * SLOT) if 2 * SLOT + len(entry) <= end else (end,):
                if os.pwrite(fd, entry, offset) < len(entry):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                os.fdatasync(fd)
            os.ftruncate(fd, offset + len(entry))
        except OSError as error:
            raise OSError(error.errno, error.strerror, self._path) from error


def describe(path: str, queue: str) -> Checkpoint | None:
    """Build a checkpoint from the contents of a data file, or return None if it is unreadable.

    The checkpoint's epoch and sequence number are 0, because the file's last item is not known.
    """

    def scan(file: BinaryIO) -> Checkpoint:
        head, inode = line_files.read_head(file.fileno()), os.fstat(file.fileno()).st_ino
        found = line_files.summarize(file)
        tail = xxh64(found.ending[-line_files.TAIL :])
        saved = Checkpoint(0, queue, 0, 0, inode, found.size, tail, synced=True, boot=boot_id())
        return saved._replace(appending=False, lines=found.lines, head=head.start, line=head.line)

    return line_files.read(path, scan)


def is_corrupt_checkpoint(data: bytes) -> bool:
    """Return whether `data`, which has no valid slot, still looks like a checkpoint file."""
    start = b'{"turn"'
    torn = len(data) < 2 * SLOT and start.startswith(data.strip(b"\0")[: len(start)])
    return torn or len(data) == 2 * SLOT or data.startswith(_SEPARATOR, 2 * SLOT)


def source_uuid(path: str | os.PathLike[str]) -> str | None:
    """Return the UUID of the queue whose items were written to the output file `path`.

    Return None if the output file has no valid checkpoint.
    """
    try:
        fd = os.open(os.path.realpath(path) + ".mark", os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    with descriptors.closing(fd):
        saved = read_newest(fd)
    return None if saved is None else saved.queue


def read_rotated(path: str) -> Checkpoint | None:
    """Return the checkpoint in the newest rotated copy of `path`'s checkpoint file, or None."""
    for name in line_files.names_of(f"{path}.mark")[1:]:
        return _newest(line_files.read(name, lambda file: file.read(2 * SLOT)) or b"")
    return None


def read_newest(fd: int) -> Checkpoint | None:
    """Return the current checkpoint in an open checkpoint file, or None if no slot is valid."""
    return _newest(os.pread(fd, 2 * SLOT, 0))


def _newest(data: bytes) -> Checkpoint | None:
    slots = data[:SLOT], data[SLOT:]
    decoded = (sector_record.unpack(slot, Checkpoint) for slot in slots)
    valid = [saved for saved in decoded if saved is not None]
    # The invalid slot may be the newer one, and may have recorded that an append had begun. Assume
    # that it did, so that the writer looks for an interrupted batch.
    if len(valid) == 1:
        return valid[0]._replace(appending=True)
    return max(valid, default=None)
