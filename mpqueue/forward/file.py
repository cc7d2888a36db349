"""A file: `file:/PATH?max_bytes=100000000&backups=9`, a line of JSON for each record.

How it has each record once, through deaths and rotations, is told in `mpqueue.logging.marked`.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl, unquote, urlsplit

from mpqueue.forward.lines import line
from mpqueue.forward.sink import SinkRefused, SinkUnavailable
from mpqueue.logging.marked import MarkedFile, written_from

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mpqueue._marks import Mark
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
            if os.path.exists(self._path) and not os.path.isfile(self._path):
                raise SinkRefused("is no regular file, which alone can be marked")
            if written_from(self._path) not in (None, self._queue):
                raise SinkRefused("has the items of another queue")
            self._file = MarkedFile(
                self._path,
                self._queue,
                synced=True,
                max_bytes=self._max_bytes,
                backups=self._backups,
                say=self._say,
            )
        except OSError as error:
            raise SinkUnavailable(str(error)) from error

    def high_water(self) -> Mark | None:
        """See Sink."""
        assert self._file is not None
        return self._file.position

    def write(self, batch: Sequence[Record]) -> int:
        """See Sink."""
        assert self._file is not None
        try:
            self._file.write((record.mark, line(self._queue, record)) for record in batch)
        except OSError as error:
            raise SinkUnavailable(str(error)) from error
        return len(batch)

    def close(self) -> None:
        """See Sink."""
        if self._file is not None:
            self._file.close()
            self._file = None


make = LinesFile
