"""Notice that an output file was deleted, even if its disk is too full to record that at once.

A deletion can be told from a rotation only through an open descriptor. On a full copy-on-write
filesystem such as btrfs, the checkpoint cannot be overwritten until that descriptor is closed and
the file's space is freed. The deletion must therefore be remembered in memory in between.
"""

from __future__ import annotations

import os
from contextlib import closing, suppress

from mpqueue._sinks.files.checkpoint import CheckpointFile, read_newest
from mpqueue._sinks.files.rotated_copies import was_unlinked
from mpqueue._util.descriptors import Descriptor
from mpqueue._util.linux import descriptor_link


class DeletionWatch:
    """Keep an output file open while its writer is closed, and record the file's deletion."""

    def __init__(self) -> None:
        self._file: Descriptor | None = None
        self._path = ""
        self._deleted_inode = 0

    def watch(self, path: str, file: Descriptor | None) -> None:
        """Start watching the open data file at `path`. Call this before closing its writer."""
        if file is not None:
            with suppress(OSError):  # Other code has closed the descriptor.
                # Open the file again, because dup() would share and overwrite the descriptor's tag.
                fd = os.open(descriptor_link(file.fileno()), os.O_RDONLY | os.O_CLOEXEC)
                self._path, self._file = path, Descriptor(fd, path)

    def record(self) -> None:
        """If the file was deleted, record that in its checkpoint. Its writer must be closed.

        The next writer then treats the file's lines as lost. If OSError is raised, call this method
        again before opening a writer.
        """
        if self._file is not None and not self._file.lost and was_unlinked(self._path, self._file):
            self._deleted_inode = os.fstat(self._file.fileno()).st_ino
            self.release()
        if self._deleted_inode and os.path.exists(f"{self._path}.mark"):
            checkpoints = CheckpointFile(self._path, 0o600)
            with closing(checkpoints.file):
                checkpoints.lock()
                saved = read_newest(checkpoints.file.fileno())
                if saved and saved.inode == self._deleted_inode:
                    checkpoints.write(saved._replace(turn=saved.turn + 1, inode=0), flush=True)
        self._deleted_inode = 0

    def release(self) -> None:
        """Stop watching the file."""
        if self._file is not None:
            self._file.close()
            self._file = None
