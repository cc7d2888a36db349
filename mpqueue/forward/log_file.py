"""The sink of `mpqueue logd`. `log_writer` is the forwarder that writes to it."""

import errno
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import takewhile
from operator import attrgetter, itemgetter
from typing import Any

from mpqueue._model.offset import Offset
from mpqueue._sinks.files.deletion import DeletionWatch
from mpqueue._sinks.files.rotated_copies import COPY_WINDOW_S
from mpqueue._sinks.files.text_log import Matcher, TextLog
from mpqueue.forward.record import Record, Source
from mpqueue.forward.sink import BaseSink, RecordRefused, SinkChanged, WriteConflict

_OFFSET_AND_BODY, _BODY = itemgetter(0, 1), attrgetter("body")


class LogFile(BaseSink):
    """A `Sink` that appends the bodies of records to a file. It stays open until `release()`."""

    # Lines have no IDs, so after a loss the offset is an estimate. The log may have later records.
    _offset_is_exact = False
    _can_fail_back = False
    _min_retain_s = COPY_WINDOW_S
    _is_file = True

    def __init__(self, path: str, uuid: str, **options: Any) -> None:
        """Prepare to open the file. `options` are passed to `TextLog`."""
        self.name = path
        # Identify the log by its real path, because a symbolic link's target can change.
        self.address: str = os.path.realpath(path)
        self._uuid = uuid
        self._options = options
        self._file: TextLog | None = None

    @property
    def stale(self) -> bool:
        """Whether the log must be reopened, because another program changed its checkpoint file."""
        return self._file is not None and self._file.stale

    def attach(self, resume: Callable[[str, Offset], Offset], matcher: Matcher) -> TextLog:
        """Open and lock the log file. The arguments are passed to `TextLog`."""
        self.release()
        with self._naming_errors():
            self._file = TextLog(self.address, self._uuid, matcher, resume=resume, **self._options)
        return self._file

    @contextmanager
    def _naming_errors(self) -> Iterator[None]:
        """Add the log's path to the error of a system call that received only a descriptor."""
        try:
            yield
        except OSError as error:
            if error.filename is None and error.strerror == os.strerror(error.errno or 0):
                error.filename = self.name
            raise

    def open(self, source: Source) -> None:
        """Implement `Sink.open`. The file was already opened by `attach()`."""

    def last_offset(self) -> Offset | None:
        """Implement `Sink.last_offset`."""
        assert self._file is not None
        try:
            with self._naming_errors():
                self._file.refresh()
        except OSError as error:
            if error.errno == errno.ESTALE and self.stale:
                raise SinkChanged(error.strerror) from error
            raise
        return self._file.position

    def write(self, batch: Sequence[Record]) -> int:
        """Implement `Sink.write`. An OSError such as a full disk is not retried."""
        assert self._file is not None
        try:
            self._file._require_checkpoint()
        except OSError as error:
            # WriteConflict tells the forwarder that nothing was written. The checkpoint's position
            # cannot show that: if the machine was reverted to a snapshot of its memory, the
            # checkpoint can describe other records that have this batch's offsets.
            raise WriteConflict(error.strerror) from error
        # An empty body marks an item that could not be decoded. Write only the records before it.
        entries = list(map(_OFFSET_AND_BODY, takewhile(_BODY, batch)))
        if not entries:
            raise RecordRefused("cannot be decoded")
        before = self._file.position
        try:
            with self._naming_errors():
                self._file.write(entries)
        except OSError as error:
            if error.errno == errno.ESTALE and (self.stale or self._file.position != before):
                raise SinkChanged(error.strerror) from error
            raise
        return len(entries)

    def _load_omissions(self) -> str:
        assert self._file is not None
        return self._file._checkpoints.read_omissions()

    def _save_omissions(self, text: str) -> None:
        assert self._file is not None
        self._file._checkpoints.write_omissions(text)

    def close(self) -> None:
        """Implement `Sink.close`. The file stays locked between connections."""

    def release(self) -> None:
        if (log := self._file) is not None:
            # Check whether the log was deleted or rotated. That can be determined only while its
            # descriptor is open.
            deletion = DeletionWatch(log._warn)
            with suppress(OSError):
                deletion.watch(log.path, None if log.stale else log._file)
            self._file = None
            # Keep the lock until any deletion is recorded in the checkpoint file. Otherwise, a
            # waiting logd could take over and mistake the deletion for a rotation.
            with log:
                if log._file is not None:
                    log._file.close()
                deletion.finish(None if log._lost else log._checkpoints)
