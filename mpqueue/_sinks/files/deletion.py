"""Notice that an output file was deleted, even if its disk is too full to record that at once.

A writer can tell a deletion from a rotation only while it has the output file open. However, the
space of a deleted file is not freed until the file is closed. On a full copy-on-write filesystem
such as btrfs, the checkpoint cannot be overwritten without that space. `DeletionWatch` therefore
remembers the deletion in memory, closes the output file, and only then updates the checkpoint.

The disk can also stay full, for example because a snapshot keeps the output file's data.
`DeletionWatch` then deletes the checkpoint file, which needs no free space. A writer that finds no
checkpoint cannot assume a rotation, and treats every item after the last remaining line as missing.
"""

import os
from collections.abc import Callable
from contextlib import closing, suppress

from mpqueue._sinks.files.checkpoint import CheckpointFile, read_newest
from mpqueue._sinks.files.line_files import is_deleted
from mpqueue._sinks.files.rotated_copies import note_name, was_unlinked
from mpqueue._util.descriptors import Descriptor
from mpqueue._util.linux import descriptor_link


class DeletionWatch:
    """Keep an output file open while its writer is closed, and record the file's deletion."""

    def __init__(self, warn: Callable[[str], object]) -> None:
        self._warn = warn
        self._file: Descriptor | None = None
        self._path = ""
        self._deleted_inode = 0

    def watch(self, path: str, file: Descriptor | None) -> None:
        """Start watching a writer's data file. Call this before closing the writer."""
        if file is not None:
            # An OSError can mean that other code has closed the descriptor. Nothing is watched
            # then.
            with suppress(OSError):
                # Open the file again instead of calling dup(). `Descriptor` tags each open file
                # with a number, to detect that other code has closed it. A duplicate would share
                # the tag with `file` and overwrite it, so `file` would appear to be closed.
                self._open(path, descriptor_link(file.fileno()), os.fspath(file.path))

    def watch_path(self, path: str) -> None:
        """Start watching the file at `path`, unless it is missing or a file is already watched."""
        if self._file is None:
            with suppress(OSError):
                self._open(path, path, path)

    def _open(self, path: str, source: str, last_name: str) -> None:
        fd = os.open(source, os.O_RDONLY | os.O_CLOEXEC)
        self._path, self._file = path, Descriptor(fd, last_name)

    def record(self, locked: CheckpointFile | None = None) -> None:
        """If the watched file was deleted, record that in its checkpoint.

        The next writer then treats the file's lines as lost. The previous writer must already have
        closed the output file. If this method raises OSError, call it again before opening a
        writer. If the caller already holds the lock on the checkpoint file, pass that file as
        `locked`.
        """
        file = self._file
        note_name(file)
        if file is not None and not file.lost and is_deleted(file.fileno()):
            # A file that was renamed before its deletion was rotated, so its lines are not lost.
            if was_unlinked(self._path, file):
                self._deleted_inode = os.fstat(file.fileno()).st_ino
            self.release()
        if self._deleted_inode and locked:
            self._invalidate(locked)
        elif self._deleted_inode and os.path.exists(f"{self._path}.mark"):
            checkpoints = CheckpointFile(self._path, 0o600)
            with closing(checkpoints.file):
                checkpoints.lock()
                self._invalidate(checkpoints)
        self._deleted_inode = 0

    def _invalidate(self, checkpoints: CheckpointFile) -> None:
        saved = read_newest(checkpoints.file.fileno())
        if saved and saved.inode == self._deleted_inode:
            checkpoints.record_loss(saved._replace(turn=saved.turn + 1, inode=0), self._warn)

    def finish(self, locked: CheckpointFile | None = None) -> None:
        """Record a deletion of the watched file in its checkpoint, and stop watching the file.

        Warn if the deletion cannot be recorded.
        """
        try:
            self.record(locked)
        except OSError as error:
            if self._deleted_inode:
                self._warn(
                    f"{self._path}: another program deleted this output file without renaming it "
                    "first, so its lines may be lost. mpqueue could not record the loss in the "
                    f"checkpoint file {self._path}.mark ({error.strerror}). To have all retained "
                    "items written again, delete the checkpoint file"
                )
        self.release()

    def release(self) -> None:
        """Stop watching the file."""
        if self._file is not None:
            self._file.close()
            self._file = None
