"""The forwarder that `mpqueue logd` runs, which writes each item as text to a rotating file.

It differs from other forwarders in how it resolves an ambiguous state. A repeated line is harmless
compared with a stopped log, so it never refuses a file. If the ledger does not explain the file's
position, it writes every queued item.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Sequence
from itertools import takewhile
from operator import attrgetter, itemgetter
from types import SimpleNamespace
from typing import Any

from mpqueue._core.consumer import Item
from mpqueue._core.forward_state import StateFile
from mpqueue._core.queue import Queue
from mpqueue._model.ledger import offset_of, position_of
from mpqueue._model.offset import Offset
from mpqueue._sinks.offsets import Offsets
from mpqueue._sinks.rotating_file import RotatingFile
from mpqueue.exceptions import CodecError
from mpqueue.forward.feed import Feed
from mpqueue.forward.forwarder import Forwarder
from mpqueue.forward.reconcile import Reconciler, address_of
from mpqueue.forward.record import Record, Records, Source
from mpqueue.forward.sink import RecordRefused, SinkRefused, SinkUnavailable
from mpqueue.pipeline import ONCE_ID

_ENTRY, _BODY = itemgetter(0, 1), attrgetter("body")


class LogFile:
    """A `Sink` that appends the bodies of records to a file. It stays open until `release()`."""

    state: StateFile

    def __init__(self, path: str, uuid: str, **options: Any) -> None:
        """Prepare to open the file. `options` are passed to `RotatingFile`."""
        self.name = path
        self._uuid = uuid
        self._options = options
        self._file: RotatingFile | None = None
        self._inherited: Source | None = None

    def open(self, source: Source) -> None:
        """Implement `Sink.open`."""
        # The file has one position, so the lines of a queue's original are considered rotated.
        self._inherited = source if source.uuid != self._uuid else None
        if self._inherited:
            return
        if self._file is None:
            self._file = RotatingFile(self.name, self._uuid, rewind=self._rewind, **self._options)
        if not self._is_own(position_of(self._file.position)):
            # This must be durable before the ledger grows, or the ledger could explain it later.
            self._file.move_to(source.confirmed)

    def _is_own(self, position: int) -> bool:
        """Return whether the ledger shows that this queue left the file at `position`."""
        ledger = self.state.ledger
        if position >= ledger.confirmed:
            return ledger.kind_at(position) is not None
        # If the queue has used another destination since, the file has not lost the later records.
        return self._same_file and position > 0 and bool(ledger.between(position - 1, position + 1))

    @property
    def _same_file(self) -> bool:
        return self.state.state.sink == address_of(self)

    def _rewind(self, last: Offset, lines: int) -> Offset:
        if not self._same_file:
            return last
        ledger, position = self.state.ledger, position_of(last)
        if not self._is_own(position):  # A copy of the queue wrote some of the lost lines.
            position = ledger.confirmed
        # Each record has at least one line, so no more than `lines` records were lost.
        return offset_of(ledger.rewind(position, lines))

    def last_offset(self) -> Offset | None:
        """Implement `Sink.last_offset`."""
        if self._inherited:
            return self._inherited.confirmed
        assert self._file is not None
        self._file.refresh()
        return self._file.position

    def write(self, batch: Sequence[Record]) -> int:
        """Implement `Sink.write`. An OSError such as a full disk is not retried."""
        assert self._file is not None
        entries = list(map(_ENTRY, takewhile(_BODY, batch)))
        if not entries:
            raise RecordRefused("cannot be decoded")
        before = self._file.position
        try:
            self._file.write(entries)
        except OSError as error:
            if error.errno == errno.ESTALE and self._file.position != before:
                raise SinkUnavailable(error.strerror) from error
            raise
        return len(entries)

    def close(self) -> None:
        """Implement `Sink.close`. The file stays locked between connections."""

    def release(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()


class _Lines(Records):
    """Convert items to records whose bodies are lines, or are empty if decoding fails."""

    def __init__(self, offsets: Offsets, line: Callable[[Any], bytes]) -> None:
        super().__init__(offsets)
        self.line = line

    def of(self, items: Sequence[Item[Any]]) -> list[Record]:
        first, last = self._offsets.of(items[0])[0], self._offsets.of(items[-1])[0]
        records = []
        for item in items:
            try:
                body = self.line(item)
            except CodecError:
                body = b""
            offset = (first, item.seq) if first == last else self._offsets.of(item)
            records.append(tuple.__new__(Record, (offset, body, {}, item.enqueued_at)))
        return records


class LogWriter(Forwarder):
    """Forward a queue with any codec to a `LogFile`. `line` formats an item."""

    undecodable = False
    """Whether an item could not be decoded."""

    _needs_bytes = False
    _offset_is_exact = False

    def __init__(
        self, queue: Queue[Any], file: LogFile, line: Callable[[Any], bytes], **options: Any
    ) -> None:
        super().__init__(queue, file, linger=0, acked="skip", **options)
        self._file = file
        self._line = line
        self._records = _Lines(self._offsets, line)
        self._start_over = False

    def run(self, **options: Any) -> None:
        """Run the forwarder, and start over with an empty ledger if it refuses the file."""
        try:
            try:
                super().run(**options)
            except SinkRefused:
                self._warn(
                    f"{self._queue.path}: the queue was replaced by an older copy, so all queued "
                    "records are written and some may be repeated"
                )
                self._start_over = True
                super().run(**options)
        finally:
            self._file.release()
        # Items that an earlier run could not dead-letter are dead-lettered without being decoded.
        self.undecodable |= bool(self.dead and self._file.state.state.rejected)

    def _open_state(self) -> StateFile:
        state = self._file.state = super()._open_state()
        if self._start_over:
            state.clear()
        return state

    def _missing(self, reconciler: Reconciler) -> Iterable[Record]:
        for record in super()._missing(reconciler):
            (epoch, seq), value, headers, enqueued_at = record
            name = headers.get(ONCE_ID, f"{self._queue.uuid}:{epoch}:{seq}")
            item = SimpleNamespace(id=name, value=value, enqueued_at=enqueued_at)
            yield record._replace(body=self._line(item))

    def _reject(self, feed: Feed, reconciler: Reconciler, item: Item[Any]) -> None:
        self.undecodable, dead = True, self.dead
        super()._reject(feed, reconciler, item)
        outcome = "was dead-lettered" if self.dead > dead else "stays queued"
        self._warn(f"item {item.id} cannot be decoded and {outcome}")
