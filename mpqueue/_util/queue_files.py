"""Recognize the files of a queue by their names, and open them safely for reading."""

import errno
import os
import re
import stat
from pathlib import Path

from mpqueue._util import descriptors
from mpqueue.exceptions import FormatError

SEGMENT_NAME = re.compile(r"segment-([0-9]{12})")
QUEUE_FILE_NAME = re.compile(
    r"meta|forward|progress|logd|listener|(control|cursor|keys)(-new)?|segment-[0-9]{12}"
    r"|(making|inbox|relay)-[0-9a-f]{16}|preparing(-(0|[1-9][0-9]*)){2}"
)


def open_file(path: Path) -> int:
    """Open a regular file for reading and return its descriptor.

    Raises:
        FormatError: The file is not a regular file. A FIFO could block, and a symbolic link could
            lead outside the queue.
        OSError: The file cannot be opened.
    """
    descriptors.reserve_standard_streams()
    flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
    try:
        descriptor = os.open(path, flags)
        mode = os.fstat(descriptor).st_mode
    except PermissionError as error:
        raise PermissionError(
            error.errno,
            "this user may not read the queue; check the owner and mode of the directory and its "
            "files (`mpqueue init --mode`), or run as their owner",
            str(path),
        ) from None
    except OSError as error:
        if error.errno not in (errno.ELOOP, errno.ENXIO, errno.ENODEV):
            raise
        raise _irregular(path, os.lstat(path).st_mode) from None
    if not stat.S_ISREG(mode):
        os.close(descriptor)
        raise _irregular(path, mode)
    return descriptor


def _irregular(path: Path, mode: int) -> FormatError:
    found = _KINDS.get(stat.S_IFMT(mode), "a special file")
    return FormatError(
        f"{path}: this is {found}, but queue files must be regular files; restore the original "
        "file or remove this one; nothing was changed"
    )


_KINDS = {
    stat.S_IFLNK: "a symbolic link",
    stat.S_IFIFO: "a FIFO",
    stat.S_IFSOCK: "a socket",
    stat.S_IFDIR: "a directory",
    stat.S_IFCHR: "a device",
    stat.S_IFBLK: "a device",
}


def read_file(path: Path, limit: int = -1) -> bytes:
    """Return the contents of a regular file, up to `limit` bytes if that is not negative."""
    with open(open_file(path), "rb", buffering=0) as file:
        return file.read(limit)


def has_queue(directory: str | os.PathLike[str]) -> bool:
    """Return whether a directory appears to contain a queue, without reading any of its files.

    The directory must have either the file `meta`, or a segment and no file named `destroyed`.
    """
    return os.path.lexists(os.path.join(directory, "meta")) or has_segments(directory)


def has_segments(directory: str | os.PathLike[str]) -> bool:
    """Return whether a directory has a segment file and is not being destroyed."""
    try:
        names = os.listdir(directory)
    except FileNotFoundError, NotADirectoryError:
        return False
    return "destroyed" not in names and any(map(SEGMENT_NAME.fullmatch, names))


def refuse_queue_file(path: str) -> None:
    """Raise FileExistsError if `path` is in a queue directory and has a name that queues use.

    The file itself need not exist.
    """
    directory, name = os.path.split(os.path.realpath(path))
    reserved = name in ("corrupt", "dead", "destroyed") or QUEUE_FILE_NAME.fullmatch(name)
    if reserved and os.path.isfile(os.path.join(directory, "meta")):
        text = "this name belongs to the queue in that directory; choose another output file"
        raise FileExistsError(errno.EEXIST, text, path)


def is_dead_letter_queue(path: str) -> bool:
    """Return whether `path` is the `dead` directory inside a queue."""
    parent, name = os.path.split(path)
    return name == "dead" and os.path.isfile(os.path.join(parent, "meta"))
