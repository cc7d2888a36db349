"""Optional files in a queue's directory that keep a restarted program from repeating work.

If such a file is lost, the program may repeat work, but it loses no item. save() therefore does not
flush the file or raise errors.

The format is a JSON list, compressed with zlib. The zlib checksum detects a torn write. Any bytes
after the compressed data are ignored.
"""

import contextlib
import errno
import json
import os
import stat
import zlib
from pathlib import Path
from typing import Any, BinaryIO

from mpqueue._util.descriptors import inherit_access
from mpqueue._util.queue_files import read_file
from mpqueue.exceptions import MpqueueError


def load(path: Path) -> list[Any]:
    """Return the list that save() wrote, or an empty list if the file is missing or unreadable."""
    try:
        return list(json.loads(zlib.decompress(read_file(path))))
    except MpqueueError, OSError, ValueError, zlib.error:
        return []


def reserve(path: Path, size: int) -> None:
    """Allocate `size` bytes for the file, so that save() works on a full disk.

    Raise OSError if the disk is already too full for that. Other errors are ignored.
    """
    try:
        with _open(path) as file:
            if os.fstat(file.fileno()).st_size < size:
                os.posix_fallocate(file.fileno(), 0, size)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise OSError(error.errno, error.strerror, str(path)) from None


def save(path: Path, rows: list[Any]) -> None:
    """Overwrite the file in place with the list `rows`. Delete the file if the write fails."""
    with contextlib.suppress(OSError):
        with _open(path) as file:
            file.write(zlib.compress(json.dumps(rows).encode()))
        return
    with contextlib.suppress(OSError):
        path.unlink()


def _open(path: Path) -> BinaryIO:
    """Open the file for writing. Replace it if it is unwritable, a link or a special file."""
    with contextlib.suppress(OSError):
        descriptor = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        status = os.fstat(descriptor)
        if stat.S_ISREG(status.st_mode) and status.st_nlink == 1:
            return open(descriptor, "wb")
        os.close(descriptor)
    path.unlink(missing_ok=True)
    with path.open("xb") as file:
        inherit_access(file.fileno(), path.with_name("meta").stat())
        return open(os.dup(file.fileno()), "wb")
