"""Keep the ledger, the queue and a sink consistent. See `mpqueue._model.ledger` for the invariant.

The reconciler turns each event into a transition of the ledger, and saves the result before the
forwarder acts on it:

- On every connection, it reads the sink offset. It refuses the sink if the offset cannot have come
  from this queue and would cause queued items to be skipped.
- Before each write, it records the batch and counts the lost records that the batch overtakes.
- After each write, it records the confirmation. Only then may the items be acked.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter, itemgetter
from typing import Any

from mpqueue import _native
from mpqueue._core.forward_state import State, StateFile, name_of
from mpqueue._core.queue import Queue
from mpqueue._model.ledger import Change, Kind, Position, Span, offset_of, position_of, spans_of
from mpqueue._model.offset import Offset
from mpqueue._sinks.offsets import Offsets
from mpqueue._util import descriptors
from mpqueue._util.plural import count
from mpqueue.forward import history
from mpqueue.forward.record import Record, Source
from mpqueue.forward.sink import Sink, SinkLost, SinkRefused

_LOOKAHEAD = 1 << 16
"""The number of queued items beyond a batch that one sync of the state file permits sending."""

_OFFSET, _ENQUEUED_AT = itemgetter(0), attrgetter("enqueued_at")


class Reconciler:
    """Track what a sink has stored during one run. The caller must hold the consumer role."""

    def __init__(
        self,
        queue: Queue[Any],
        offsets: Offsets,
        sink: Sink,
        file: StateFile,
        *,
        name: str | None,
        strict: bool,
        warn: Callable[[str], object],
    ) -> None:
        self._queue = queue
        self._offsets = offsets
        self._sink = sink
        self._file = file
        self._name = name
        self._strict = strict
        self._warn = warn
        self._permitted: Offset = (0, 0)  # The `offered` offset that this run has synced.
        self._exact = True
        self.ledger = file.ledger
        if file.incomplete:
            change, confirmed = history.reconstruct(queue, self.ledger, file.state)
            file.apply(change)
            self._advance(confirmed)

    # ---- Connecting

    def probe(self) -> tuple[State, Position, Offset | None]:
        """Open the sink and validate its offset, without changing any state.

        Returns:
            The state for this sink, the position up to which records went to a different
            destination and are not expected in this one, and the sink offset.

        Raises:
            SinkRefused: The sink has records that this queue did not send.
        """
        before = self._file.state
        name = self._name or before.name or name_of(self._queue.path)
        address = f"{_native.xxh64(self._sink.name.encode()):016x}"
        state = before._replace(sink=address, name=name, origin=self._offsets.first_epoch)
        elsewhere = self._sent_elsewhere(before, state)
        if elsewhere >= self.ledger.confirmed > 0:
            state = _unconfirmed(state)
        elif before.origin < state.origin:
            state = state._replace(receipt=-1)
        last = self._open(self._queue.uuid, state)
        if last is not None:
            self._validate(last, explained=self._explains(last, state))
        return state, elsewhere, last

    def connect(self) -> None:
        """Open the sink and record its offset. A failure leaves the saved state unchanged."""
        state, elsewhere, last = self.probe()
        ledger, file = self.ledger, self._file
        before, position = file.state, position_of(last)
        foreign = last is not None and not self._explains(last, state)
        if foreign or before.origin < state.origin:
            file.apply(Change(ledger.confirmed, ledger.end))
        if elsewhere:
            file.apply(Change(0, elsewhere))
            state = state._replace(since=offset_of(elsewhere)[1])
        ledger.confirmed = confirmed = position_of(state.offset)
        if foreign:
            # No queued item is affected, but it is not known which earlier items the sink has.
            unknown = Span(confirmed + 1, position, offset_of(position)[1], Kind.SUMMARY)
            file.apply(Change(confirmed, position, unknown.clip(confirmed, position)))
            ledger.confirmed = position
        # If the sink has lost the confirmed record, save a receipt of -1 now. Later writes by other
        # clients could make the loss undetectable.
        file.state = state._replace(receipt=-1) if position < ledger.confirmed else state
        self._advance(position, getattr(self._sink, "receipt", 0))
        file.save(file.state)
        file.sync()

    def _sent_elsewhere(self, before: State, state: State) -> Position:
        """Return the position up to which the confirmed records belong to another destination."""
        confirmed = self.ledger.confirmed
        if not confirmed or before.name != state.name:
            return confirmed
        # A restored backup has a new UUID. Its earlier records were sent under the original's UUID.
        restored = before.origin < state.origin
        ancestors = (uuid for uuid, epoch in self._offsets.ancestors if epoch >= before.origin)
        uuid = next(ancestors, self._queue.uuid)
        # A sink at a new address is treated as a replica if it has records from this queue.
        new_address = before.sink != state.sink and not self._strict
        if new_address and self._open(uuid, _unconfirmed(state)) is None:
            self._warn(
                f"{self._sink.name}: no records from this queue were found, so this is treated as "
                f"a new sink; items up to {before.seq} went to the previous sink and are not "
                "resent without --strict"
            )
            return confirmed
        return min(confirmed, position_of(self._open(uuid, state))) if restored else 0

    def _open(self, uuid: str, state: State) -> Offset | None:
        """Open the sink for the queue with this UUID, and return its sink offset."""
        queue = self._queue
        renamed = self._file.state.name not in ("", state.name)
        host = socket.gethostname()
        source = Source(
            uuid, state.name, host, state.offset, queue._files_uuid, state.receipt, renamed
        )
        if queue._encode is not None:
            source = source._replace(decrypted_from=queue.options.codec)
        descriptors.reserve_standard_streams()
        self._sink.close()
        self._sink.open(source)
        return self._sink.last_offset()

    def _explains(self, last: Offset, state: State) -> bool:
        position = position_of(last)
        if position <= self.ledger.confirmed:
            return state.offset is not None
        # The original of a restored backup may have dead-lettered an unconfirmed record.
        return self._file.state.origin == state.origin and self.ledger.explains(position)

    def _validate(self, last: Offset, explained: bool) -> None:
        stats = self._queue.stats()
        if last[0] > stats.epoch:
            reason = (
                "from a later epoch (a copy of this queue uses the sink, or this is an old copy)"
            )
        elif last >= (stats.epoch, stats.next_seq):
            reason = "beyond the newest item of this queue"
        elif not explained and history.oldest_queued(self._queue) <= position_of(last):
            raise self._never_sent(last)
        else:
            return
        raise SinkRefused(
            f"{self._queue.path}: the sink has a record {last[0]}:{last[1]}, which is {reason}; "
            "nothing was sent or acked. Forward under another --name, or to another file if the "
            "sink is a file"
        )

    def _never_sent(self, offset: Offset) -> SinkRefused:
        return SinkRefused(
            f"{self._queue.path}: the sink has a record {offset[0]}:{offset[1]}, but this queue "
            "never sent that item. The queue was replaced by an older copy, or its `forward` file "
            "was deleted. The items stay queued. Forward under another --name, or to another file "
            "if the sink is a file"
        )

    # ---- Sending

    def count_stored(self, records: Sequence[Record]) -> int:
        """Return the number of leading records that the sink already has.

        Raises:
            SinkRefused: A record is not above the sink offset, but was never sent.
        """
        latest = self._file.state.offered_time
        for number, record in enumerate(records):
            position = position_of(record.offset)
            if position > self.ledger.sink:
                return number
            # If the queue's data was rolled back but its state file was not, new items reuse old
            # positions. Only their enqueue times show that they were never sent.
            if not self.ledger.was_sent(position) or record.enqueued_at > latest > 0:
                raise self._never_sent(record.offset)
        return len(records)

    def offer(self, records: Sequence[Record]) -> None:
        """Record that these records are about to be sent."""
        file, ledger = self._file, self.ledger
        resending = ledger.sink < ledger.confirmed
        self._apply(ledger.offer(spans_of(list(map(_OFFSET, records)))))
        state, (epoch, seq) = file.state, records[-1].offset
        latest = max(map(_ENQUEUED_AT, records))
        if resending or ((epoch, seq) <= self._permitted and latest <= state.offered_time):
            file.save(state)
            return
        # Raise `offered` only as far as the items that exist. A copy of this file then never covers
        # an item that is put after the copy is restored.
        stats = self._queue.stats()
        seq = max(seq, min(seq + _LOOKAHEAD, stats.next_seq - 1))
        latest = max(latest, state.offered_time, time.time())
        file.save(
            state._replace(
                offered_epoch=epoch, offered_seq=seq, offered_time=latest, running=stats.epoch
            )
        )
        file.sync()
        self._permitted = epoch, seq

    def confirm(self, last: Offset) -> None:
        """Record that the sink has stored the offered records up to `last`."""
        self._advance(position_of(last), getattr(self._sink, "receipt", 0))
        self._file.save(self._file.state)

    def withdraw(self, offset: Offset) -> None:
        """Remove an unconfirmed record that the sink has rejected."""
        self._file.apply(Change(position_of(offset) - 1, position_of(offset)))
        self._file.save(self._file.state)

    def note_rejected(self, seq: int) -> None:
        """Record that later items will overtake a rejected item that is still queued."""
        self._file.save(self._file.state._replace(rejected=max(self._file.state.rejected, seq)))
        self._file.sync()

    def _advance(self, position: Position, receipt: int | None = None) -> None:
        ledger, state = self.ledger, self._file.state
        if receipt is None or position < ledger.confirmed:
            receipt = state.receipt
        sent = state.sent + ledger.advance(position)
        epoch, seq = offset_of(ledger.confirmed)
        self._file.state = state._replace(epoch=epoch, seq=seq, sent=sent, receipt=receipt)

    # ---- Records that the sink has lost

    def missing_records(self) -> Iterator[Record]:
        """Return the lost records that can be resent.

        Raises:
            SinkLost: `strict` is set, and some lost records cannot be resent.
        """
        arguments = self._queue, self.ledger, self._file.state.offered_time
        if self._strict:
            change = self.ledger.write_off()
            available = sum(1 for _ in history.missing_records(*arguments))
            if change.lost > available:
                raise SinkLost(self._describe_loss(change.lost - available, change.exact))
        return history.missing_records(*arguments)

    def write_off(self) -> None:
        """Count the records that the sink is still missing as lost."""
        if self.ledger.sink < self.ledger.confirmed:
            self._apply(self.ledger.write_off())
            self.confirm(offset_of(self.ledger.sink))

    def report_loss(self, lost: int) -> None:
        """Warn that `lost` records were counted as lost since the previous warning."""
        self._warn(self._describe_loss(lost, self._exact))
        self._exact = True

    def _apply(self, change: Change) -> None:
        if change.lost and self._strict:
            raise SinkLost(self._describe_loss(change.lost, change.exact))
        file = self._file
        file.apply(change)
        if change.lost:
            self._exact &= change.exact
            state, (epoch, seq) = file.state, offset_of(self.ledger.confirmed)
            lost, unreported = state.lost + change.lost, state.unreported + change.lost
            # Reset `offered`. Otherwise, this loss would be counted again after a power cut.
            self._permitted = (0, 0)
            state = state._replace(offered_epoch=0, offered_seq=0)
            file.save(state._replace(epoch=epoch, seq=seq, lost=lost, unreported=unreported))
            file.sync()

    def _describe_loss(self, lost: int, exact: bool) -> str:
        return (
            f"{self._sink.name}: the sink lost {'' if exact else 'at most '}"
            f"{count(lost, 'record')} that could not be resent; increase the queue's retain option "
            "to keep acked items for resending"
        )


def _unconfirmed(state: State) -> State:
    return state._replace(epoch=0, seq=0, receipt=0)
