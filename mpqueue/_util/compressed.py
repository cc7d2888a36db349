"""Detect writes to compressed files and archives, which are incomplete until they are closed."""

import math
from typing import Any

_FORMATS = {
    ("gzip", "GzipFile"): "gzip",
    ("compression", "ZstdFile"): "zstd",
    ("bz2", "BZ2File"): "bzip2",
    ("lzma", "LZMAFile"): "xz",
    ("zipfile", "ZipFile"): "zip",
    ("tarfile", "_Stream"): "tar",
}
_Z_SYNC_FLUSH = 2  # This constant is from zlib, which Python may have been built without.


def format_of(kind: type) -> str:
    """Return the name of the file format that the class `kind` writes, or "" if it is unknown."""
    names = ((str(base.__module__).partition(".")[0], base.__name__) for base in kind.__mro__)
    return next((_FORMATS[name] for name in names if name in _FORMATS), "")


def descriptor_of(file: Any) -> int | None:
    """Return the descriptor that a compressed file or archive writes to, or else None."""
    form = format_of(type(file))
    try:
        if form == "zip":
            return None if file.mode == "r" else int(file.fp.fileno())
        if form == "tar" and file.mode == "w" and not file.closed:
            return int(getattr(file.fileobj, "fd", None) or file.fileobj.fileno())
        return int(file.fileno()) if form and file.writable() else None
    except AttributeError, OSError, ValueError:  # The file is closed or in memory.
        return None


def was_opened_by_path(file: Any) -> bool:
    """Return whether a compressed file or archive has opened its underlying file itself."""
    # The attributes belong to gzip, to bz2 and lzma, to zstd, to zipfile, and to a tar stream.
    owns = any(getattr(file, name, None) for name in ("myfileobj", "_closefp", "_close_fp"))
    return owns or not all(getattr(file, name, True) for name in ("_filePassed", "_extfileobj"))


def position(file: Any) -> float:
    """Return a number that is 0 for an unmodified compressed file and changes with every write."""
    # While a member of a zip file is open for writing, its size is unknown. Return NaN then. NaN is
    # unequal to every value, so the file counts as changed.
    if format_of(type(file)) == "zip":
        return math.nan if file._writing else int(file._didModify and len(file.filelist))
    return int(file.tell())


def flushed_position(file: Any) -> float | None:
    """Return position() if a reader could decompress everything written so far, or else None.

    Only gzip and zstd files can be flushed. The flush() methods of the other formats do nothing.
    """
    form = format_of(type(file))
    if form not in ("gzip", "zstd") or file.closed:
        return None
    end = position(file)  # This also passes the data in gzip's own buffer to the compressor.
    if form == "zstd":
        return None if file._compressor.last_mode == file._compressor.CONTINUE else end
    # If nothing was written since the last flush, flushing a copy of the compressor has no output.
    return None if file.compress.copy().flush(_Z_SYNC_FLUSH) else end
