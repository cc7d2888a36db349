"""Notice that an output file was deleted, even if its disk is too full to record that at once.

A deletion can be told from a rotation only through an open descriptor. On a full copy-on-write
filesystem such as btrfs, the checkpoint cannot be overwritten until that descriptor is closed and
the file's space is freed. The deletion must therefore be remembered in memory in between.
"""

from __future__ import annotations

import os
from collections.abc import Callable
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
        """Start watching a writer's data file. Call this before closing the writer."""
        if file is not None:
            with suppress(OSError):  # Other code has closed the descriptor.
                # Open the file again, because dup() would share and overwrite the descriptor's tag.
                self._open(path, descriptor_link(file.fileno()))

    def watch_path(self, path: str) -> None:
        """Start watching the file at `path`, unless it is missing or a file is already watched."""
        if self._file is None:
            with suppress(OSError):
                self._open(path, path)

    def _open(self, path: str, source: str) -> None:
        fd = os.open(source, os.O_RDONLY | os.O_CLOEXEC)
        self._path, self._file = path, Descriptor(fd, path)

    def record(self) -> None:
        """If the file was deleted, record that in its checkpoint. Its writer must be closed.

        The next writer then treats the file's lines as lost. If OSError is raised, call this method
        again before opening a writer.
        """
        file = self._file
        if file is not None and not file.lost and not (found := os.fstat(file.fileno())).st_nlink:
            if was_unlinked(self._path, file):  # Otherwise the file was rotated first.
                self._deleted_inode = found.st_ino
            self.release()
        if self._deleted_inode and os.path.exists(f"{self._path}.mark"):
            checkpoints = CheckpointFile(self._path, 0o600)
            with closing(checkpoints.file):
                checkpoints.lock()
                saved = read_newest(checkpoints.file.fileno())
                if saved and saved.inode == self._deleted_inode:
                    checkpoints.write(saved._replace(turn=saved.turn + 1, inode=0), flush=True)
        self._deleted_inode = 0

    def finish(self, warn: Callable[[str], object]) -> None:
        """Record any deletion and stop watching. Call `warn` if a deletion cannot be recorded."""
        try:
            self.record()
        except OSError as error:
            if self._deleted_inode:
                warn(
                    f"{self._path}: the file was deleted without being renamed first, so its lines "
                    f"may be lost. This cannot be recorded ({error.strerror}); delete the .mark "
                    "file to have all retained items written again"
                )
        self.release()

    def release(self) -> None:
        """Stop watching the file."""
        if self._file is not None:
            self._file.close()
            self._file = None
