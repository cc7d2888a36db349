"""Open and close files on which other code in this process may hold POSIX locks.

Closing any descriptor of a file releases all of the process's POSIX locks on that file. If a store
closed its descriptor of a SQLite database, the application's own connections would lose their
locks, and another process could delete their write-ahead log. See section 2.2 of
https://sqlite.org/howtocorrupt.html.

Like SQLite itself, this module therefore postpones the close while the process has other
descriptors of the file, and reuses the idle descriptor in the meantime.
"""

import contextlib
import os

from mpqueue._native import process_key
from mpqueue._util import linux
from mpqueue._util.descriptors import Descriptor

# The idle descriptors, by (process key, device, inode). A forked child neither reuses nor closes
# those of its parent, because it would share their locks with the parent.
_idle: dict[tuple[int, int, int], list[Descriptor]] = {}


def acquire(path: str) -> Descriptor:
    """Return a read-only descriptor of the file at `path`. Pass it to `release()` after use."""
    with contextlib.suppress(IndexError):
        while (file := _idle.get(_key(os.stat(path)), []).pop()).lost:
            pass
        return file
    return Descriptor(os.open(path, os.O_RDONLY), path)


def release(file: Descriptor) -> None:
    """Make `file` idle, so that it can be reused or closed by `close_unused()`."""
    _idle.setdefault(_key(os.fstat(file.fileno())), []).append(file)


def close_unused() -> None:
    """Close each idle descriptor, unless the process has another descriptor of the same file."""
    if not _idle:
        return
    idle = set()
    for each in [each for files in [*_idle.values()] for each in files]:
        with contextlib.suppress(OSError):  # Another thread or the application has closed it.
            idle.add(each.fileno())
    try:
        numbers = linux.open_descriptors() - idle
    except OSError:  # Without the list, it is not safe to close anything.
        return
    in_use = set()
    for number in numbers:
        with contextlib.suppress(OSError):
            in_use.add(_key(os.fstat(number)))
    for key in [*_idle]:
        if key[0] == process_key() and key not in in_use:
            for each in _idle.pop(key, ()):
                each.close()


def _key(status: os.stat_result) -> tuple[int, int, int]:
    return process_key(), status.st_dev, status.st_ino
