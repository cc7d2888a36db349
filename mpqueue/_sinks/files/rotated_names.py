"""The two ways to name rotated files.

Numbered names are conventional for logs. Rotation finds the first unused name F.N. It renames F.N-1
to F.N, continues downward, and finally renames F to F.1. N never exceeds `backups`, so the oldest
file is overwritten at that limit. An interrupted rotation leaves an unused name, which the next
rotation fills.

Dated names are for files that are all kept, or that a reader processes and then deletes by name.
Each file is renamed once, to F.YYYYMMDD-HHMMSS-MICROSECONDS in UTC. The writer saves the time in
its checkpoint before the rename, so the names increase even if the clock is set back.
"""

import contextlib
import os
import time
from collections.abc import Iterator

from mpqueue._sinks.files.line_files import DATED, names_of
from mpqueue._util.paths import lexists


def require_listable(path: str) -> None:
    """Raise PermissionError if this process cannot search for the rotated files of `path`."""
    try:
        os.scandir(directory := os.path.dirname(path)).close()
    except PermissionError as error:
        text = (
            "cannot list the output file's directory, which is necessary to find rotated files and "
            "to sync their names; give this user read permission for the directory"
        )
        raise PermissionError(error.errno, text, directory) from None
    except FileNotFoundError, NotADirectoryError:
        pass  # Opening the file reports this error.


def shifts(path: str, backups: int | None) -> Iterator[tuple[str, str]]:
    """Yield the old and the new name for each step of a rotation with numbered names."""
    free = 1
    while free != backups and lexists(f"{path}.{free}"):
        free += 1
    for number in range(free, 0, -1):
        yield f"{path}.{number - 1}" if number > 1 else path, f"{path}.{number}"


def next_dated(path: str, previous: int) -> tuple[int, str]:
    """Return the time and the path for the next rotated file with a dated name.

    The time is the Unix time in microseconds, raised if necessary so that it is after `previous`
    and the path does not exist yet.
    """
    now = max(time.time_ns() // 1000, previous + 1)
    name = f"{path}.{time.strftime('%Y%m%d-%H%M%S', time.gmtime(now // 10**6))}-{now % 10**6:06}"
    return next_dated(path, now) if lexists(name) else (now, name)


def prune_dated(path: str, backups: int) -> None:
    """Delete all files with dated names except the newest `backups`."""
    dated = sorted(name for name in names_of(path) if DATED.fullmatch(name.removeprefix(path)))
    for name in dated[:-backups]:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name)
