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
        self._known: dict[_File, tuple[str, int]] = {}  # The path and size of each open file.
        for descriptor, device, inode, size in appended_files():
            self._known[device, inode] = _path_of(descriptor), size
        self._reported: set[_File] = set()  # The open files that changed() has yielded.
        self.closed: list[str] = []
        """The paths of the files that were closed before the last call of `changed()`."""

    def changed(self) -> Iterator[tuple[int, str, bool]]:
        """Yield the descriptor and path of each changed file, and whether it is new to the caller.

        If the caller stops the iteration, the remaining files still count as changed.
        """
        current = {(device, inode): (fd, size) for fd, device, inode, size in appended_files()}
        self.closed = [self._known.pop(file)[0] for file in self._known.keys() - current.keys()]
        self._reported &= current.keys()
        for file, (descriptor, size) in current.items():
            old_path, old_size = self._known.get(file, ("", -1))
            if size != old_size and (path := _path_of(descriptor)):
                # A smaller file may be a new one that reuses the inode number.
                is_new = file not in self._reported or path != old_path or size < old_size
                self._known[file] = path, size
                self._reported.add(file)
                yield descriptor, path, is_new


def _path_of(descriptor: int) -> str:
    with suppress(FileNotFoundError):  # Another thread may have closed the file.
        return linux.descriptor_path(descriptor)
    return ""
