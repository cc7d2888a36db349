"""Notice which files have grown among those that the process has open in append mode.

A handler that passes its records to another logging library has no visible reference to that
library's files. Log files are normally opened in append mode, so the listener syncs those instead.
"""

from collections.abc import Iterator
from contextlib import suppress

from mpqueue._native import appended_files
from mpqueue._util import linux

type _File = tuple[int, int]  # A device and an inode number.


class AppendedFiles:
    """Compares the files that are open in append mode with their state at the previous look."""

    def __init__(self) -> None:
        self._sizes = {(device, inode): size for _, device, inode, size in appended_files()}
        self._paths: dict[_File, str] = {}  # The files that have changed so far.
        self.closed: list[str] = []
        """The paths of the earlier changed files that the last `changed()` found to be closed."""

    def changed(self) -> Iterator[tuple[int, str, bool]]:
        """Yield the descriptor and path of each changed file, and whether it is new to the caller.

        If the caller stops the iteration, the remaining files still count as changed.
        """
        current = {(device, inode): (fd, size) for fd, device, inode, size in appended_files()}
        self.closed = [self._paths.pop(file) for file in self._paths.keys() - current.keys()]
        self._sizes = {file: size for file, size in self._sizes.items() if file in current}
        for file, (descriptor, size) in current.items():
            if size == (previous := self._sizes.get(file, 0)):
                continue
            path = ""
            with suppress(FileNotFoundError):  # Another thread has closed the file.
                path = linux.descriptor_path(descriptor)
            # A smaller file may be a new one that reuses the inode number.
            is_new = self._paths.get(file) != path or size < previous
            self._sizes[file], self._paths[file] = size, path
            if path:
                yield descriptor, path, is_new
