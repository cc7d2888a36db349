"""Stricter versions of functions in `os.path`."""

import errno
import os
import stat
from pathlib import PurePath


def working_directory() -> str:
    """Like `os.getcwd()`, but explain the error if the directory no longer exists."""
    try:
        return os.getcwd()
    except FileNotFoundError as error:
        text = "the working directory was deleted; restart the program in a directory that exists"
        raise FileNotFoundError(error.errno, text) from None


def absolute(path: str | bytes | os.PathLike[str] | os.PathLike[bytes]) -> str:
    """Like `os.path.abspath()`, but resolve ".." as the kernel does.

    If `current` is a symbolic link, `current/../jobs` is next to the link's target and not next to
    the link. Links after the last ".." are not resolved, so the result keeps the caller's names.
    If a directory before a ".." does not exist, the ".." is kept, so that using the path fails.

    An empty path raises ValueError, because it usually comes from an unset variable.
    """
    if not os.fspath(path):
        raise ValueError("path must not be empty; use '.' for the current directory")
    parts = PurePath(os.fsdecode(path)).parts
    if not os.path.isabs(path):
        parts = (working_directory(), *parts)
    end = max((index + 1 for index, part in enumerate(parts) if part == ".."), default=0)
    if end and not os.path.isdir(PurePath(*parts[:end])):
        return os.path.join(*parts)
    start = os.path.realpath(PurePath(*parts[:end])) if end else ""
    return os.path.abspath(os.path.join(start, *parts[end:]))


def lexists(path: str | os.PathLike[str]) -> bool:
    """Return whether the path exists. Unlike `os.path.lexists()`, propagate I/O errors."""
    try:
        os.lstat(path)
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def file_type(path: str | os.PathLike[str]) -> int:
    """Return a file's type, such as `stat.S_IFREG`, or 0 if the path is missing or inaccessible.

    Symbolic links are followed. Unlike `os.path.exists()` and `isfile()`, propagate I/O errors.
    """
    try:
        return stat.S_IFMT(os.stat(path).st_mode)
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return 0
    except OSError as error:
        if error.errno not in (errno.ELOOP, errno.ENAMETOOLONG):
            raise
        return 0
