"""A file: `file:/PATH?max_bytes=100000000&backups=9`, a line of JSON for each record.

How it has each record once, through deaths and rotations, is told in `mpqueue._sinks.rotating_file`.
"""

from __future__ import annotations

import errno
import os
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl, unquote, urlsplit

from mpqueue._sinks.rotating_file import MarkedFile, written_from
from mpqueue.forward.jsonl import line
from mpqueue.forward.sink import SinkRefused, SinkUnavailable

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mpqueue._sinks.offsets import Mark
    from mpqueue.forward.record import Record, Source
    from mpqueue.forward.sink import Terms


class LinesFile:
    """A `Sink`. See the module."""

    def __init__(self, url: str, terms: Terms) -> None:
        """Raises ValueError for a URL that cannot be."""
        parts = urlsplit(url)
        self._path = unquote(parts.path)
        if parts.netloc or not self._path or "\0" in self._path:
            raise ValueError(f"{url!r} names no file of this machine: file:/PATH")
        given = dict(parse_qsl(parts.query, keep_blank_values=True))
        if given.keys() - {"max_bytes", "backups"} or not all(map(str.isdecimal, given.values())):
            raise ValueError(f"{url!r}: behind ? go max_bytes=N and backups=N, whole numbers")
        self._max_bytes = int(given["max_bytes"]) if "max_bytes" in given else None
        self._backups = int(given["backups"]) if "backups" in given else None
        self.name = f"file {os.path.abspath(self._path)}"
        self._say = terms.say
        self._file: MarkedFile | None = None
        self._queue = ""

    def open(self, source: Source) -> None:
        """See Sink."""
        self.close()
        self._queue = source.line or source.uuid  # one file goes on with the backup of its queue
        try:
            if self._is_marked():
                if source.renamed:
                    raise SinkRefused(
                        "has one mark, whatever the name: forward to another file to begin anew, "
                        "or without --name to go on"
                    )
                self._take()
            else:  # it is left alone until there is a record for it: this may be a mere check
                _check_writable(os.path.realpath(self._path))
        except OSError as error:
            raise SinkUnavailable(str(error)) from error

    def _is_marked(self) -> bool:
        """As this queue's. Raises SinkRefused where it cannot become that, OSError."""
        if os.path.exists(self._path) and not os.path.isfile(self._path):
            raise SinkRefused("is no regular file, which alone can be marked")
        queue = written_from(self._path)
        if queue not in (None, self._queue):
            raise SinkRefused("has the items of another queue")
        return queue is not None

    def _take(self) -> MarkedFile:
        self._file = MarkedFile(
            self._path,
            self._queue,
            synced=True,
            max_bytes=self._max_bytes,
            backups=self._backups,
            say=self._say,
        )
        return self._file

    def high_water(self) -> Mark | None:
        """See Sink."""
        return None if self._file is None else self._file.position

    def write(self, batch: Sequence[Record]) -> int:
        """See Sink."""
        try:
            if self._file is None and self._is_marked():
                raise SinkUnavailable("a copy of this queue has written there meanwhile")
            file = self._file or self._take()
            file.write((record.mark, line(self._queue, record)) for record in batch)
        except OSError as error:
            raise SinkUnavailable(str(error)) from error
        return len(batch)

    def close(self) -> None:
        """See Sink."""
        if self._file is not None:
            self._file.close()
            self._file = None


def _check_writable(path: str) -> None:
    """Raises OSError unless the file, and its mark beside it, can be written or made."""
    for name in (path, f"{path}.mark"):
        try:
            os.close(os.open(name, os.O_RDWR | os.O_CLOEXEC))
        except FileNotFoundError:
            directory = os.path.dirname(path)
            if not os.path.isdir(directory):
                raise
            if not os.access(directory, os.W_OK, effective_ids=True):
                raise OSError(errno.EACCES, os.strerror(errno.EACCES), name) from None


make = LinesFile
