"""The format of F.mark, the checkpoint file of `mpqueue._sinks.rotating_file`."""

from __future__ import annotations

import os
from typing import NamedTuple

from mpqueue._sinks import line_files
from mpqueue._util import sector_record

SLOT = sector_record.SIZE


class Checkpoint(NamedTuple):
    """The contents of one slot of the checkpoint file. The field names are stored on disk."""

    turn: int  # The slot with the higher value is current.
    queue: str
    epoch: int
    seq: int
    inode: int  # 0 if the file was emptied and the caller has postponed its decision.
    size: int
    tail: int  # A hash of the 64 bytes before `size`, which detects a reused inode.
    synced: bool
    boot: str
    enqueued_at: float = 0.0  # Only earlier versions set this field.
    appending: bool = True  # Whether part of a batch may follow `size`.
    lines: int = 0  # The number of lines before `size`, or 0 if they were not counted.
    head: int = 0  # A hash of the start of the first line.
    # With `start_seq`, a queue position that precedes the first entry of the file. If the file
    # loses all its entries, writing resumes from this position. If entries do not contain their
    # positions, it is the position at which the file was last emptied.
    start_epoch: int = 0
    start_seq: int = 0
    generation: int = 0  # The generation of the inode, or 0 if it is unknown.
    line: int = 0  # A hash of the whole first line, or 0 if it is unknown.


def is_corrupt_checkpoint(data: bytes) -> bool:
    """Return whether a file without a valid slot still looks like a checkpoint file."""
    start = b'{"turn"'
    torn = len(data) < 2 * SLOT and start.startswith(data.strip(b"\0")[: len(start)])
    return torn or len(data) == 2 * SLOT


def source_uuid(path: str | os.PathLike[str]) -> str | None:
    """Return the UUID of the queue that wrote the file, or None if it has no valid checkpoint."""
    try:
        fd = os.open(os.path.realpath(path) + ".mark", os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    try:
        saved = read_newest(fd)
    finally:
        os.close(fd)
    return None if saved is None else saved.queue


def read_rotated(path: str) -> Checkpoint | None:
    """Return the checkpoint in the newest rotated copy of the mark of `path`, or None."""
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
    if len(valid) == 1:  # The torn slot may have recorded that an append was in progress.
        return valid[0]._replace(appending=True)
    return max(valid, default=None)
