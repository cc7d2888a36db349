"""Keep the ledger, the queue and a sink consistent. See `mpqueue._model.ledger` for the invariant.

The reconciler turns each event into a transition of the ledger, and saves the result before the
forwarder acts on it:

- On every connection, it reads the sink offset. It refuses the sink if the offset cannot have come
  from this queue and would cause queued items to be skipped.
- If it cannot tell whether the sink should have items that are already acked, it stops until the
  operator chooses to resend or to skip them.
- Before each write, it adds the batch to the ledger. If the sink has lost earlier records that were
  not resent, it counts them as lost, because the batch moves the sink offset past them.
- After each write, it records the confirmation. Only then may the items be acked.

A position is an offset (epoch and sequence number) packed into one integer. A receipt is a value
that the sink returns for its last record, and uses later to detect that it has lost data.

A base is a range of early records that count as sent, although the sink does not store them under
this queue's UUID and name. If this queue was restored from a backup, the original queue sent them
under its own UUID. If the name was changed with `--acked skip`, they were sent under the former
name. Both kinds are checked on every connection. If the operator skipped records that this sink
does not have at all, there is nothing to check.

Evidence about one storage never applies to another. The reconciler passes a receipt only with the
UUID and name for which it was issued. An address does not identify storage, so the sink must ignore
a receipt that describes another table or stream.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from operator import attrgetter, itemgetter
from typing import Any, NoReturn

from mpqueue import _native
from mpqueue._core.forward_state import StateFile, name_of
from mpqueue._core.queue import Queue
from mpqueue._model.forward_file import NAME, State
from mpqueue._model.ledger import (
    NO_EVIDENCE,
    Base,
    Bases,
    Change,
    Kind,
    Position,
    at_new_address,
    check_bases,
    end_of,
    invalidated,
    offset_of,
    position_of,
    relative_to,
    resume,
    skip_until,
    spans_of,
)
from mpqueue._model.offset import Offset
from mpqueue._sinks.offsets import Offsets
from mpqueue._util import descriptors
from mpqueue._util.plural import count
from mpqueue.exceptions import CodecError, KeyMismatch
from mpqueue.forward import history
from mpqueue.forward.probe import Probe
from mpqueue.forward.record import Record, Source
from mpqueue.forward.sink import Sink, SinkError, SinkLost, SinkRefused, SinkUnavailable

_LOOKAHEAD = 1 << 16
"""The maximum number of items after the current batch that can be sent without another sync.

Before an item is sent, the state file must durably record that the item may have been sent. Each
sync records this for later items too, so that most batches need no sync.
"""

_START_OVER = (
    "Forward under another --name, or to another file for a file sink. Add --acked resend to send "
    "the acked items there too, or --acked skip to send only the queued items"
)

_SINK_IS_UNSURE = "items are gone from the sink, and it cannot tell whether readers removed them"
_FORMER_NAME = "this concerns the former name {}; if its items were all read, pass --acked skip"
_FOREIGN = "the sink has a record that is not in the ledger"
_RETAIN = "increase the queue's retain option to keep acked items for resending"
_NOT_IN_BACKUP = (
    "this queue was restored from a backup, which omits acked items even if retain is set; the "
    "original queue may still be able to resend them"
)
_NO_LEDGER = (
    "the `forward` file was deleted or is corrupt, so the items that were sent under a former name "
    "or before a restore, if any, can no longer be checked"
)
_RESTORED = (
    "the queue was restored from a backup, so it does not know whether the original queue later "
    "found that the sink had lost acked items, or may have lost them"
)

_NO_END: Position = 1 << 128
_OFFSET, _ENQUEUED_AT = itemgetter(0), attrgetter("enqueued_at")


def address_of(sink: Sink) -> str:
    """Return the value that identifies a sink in the state file."""
    destination = getattr(sink, "address", sink.name)
    return f"{_native.xxh64(destination.encode(errors='surrogateescape')):016x}"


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
        acked: Callable[[], str | None],
        on_choice: Callable[[str], object],
        trust_backup: bool,
        warn: Callable[[str], object],
    ) -> None:
        self._queue = queue
        self._offsets = offsets
        self._sink = sink
        self._file = file
        self._name = name
        self._strict = strict
        self._acked = acked
        self._on_choice = on_choice
        self._trust_backup = trust_backup
        self._warn = warn
        # The state file on disk already says that items up to this offset may have been sent, so
        # this run can send them without syncing that file again.
        self._permitted: Offset = (0, 0)
        # The positions that were sent under the UUID and name with which the sink is now open. A
        # loss that the sink reports concerns only this range. It is empty for a new destination.
        self._sent_range = (0, 0)
        self._exact = True
        self._advice = _RETAIN  # How to prevent the loss that is reported next.
        self._skips_missing = False  # Whether --acked skip has given up records that were missing.
        self._sink_is_new = False  # Whether the missing records may have gone elsewhere.
        self.exact = not file.state.unreported
        """Whether `unreported` in the state file is known to be exact, and not an upper bound."""
        self.has_connected = False
        """Whether the state file is known to describe this sink."""
        self.limit: Callable[[], AbstractContextManager[object]] = nullcontext
        """Returns a context that limits the time to open the sink and read its offset."""
        self.ledger = file.ledger
        if file.corrupt:
            warn(f"{queue.path}: the `{file.name}` file is corrupt, so the ledger is lost")
        if file.incomplete:
            change, confirmed = history.reconstruct(queue, self.ledger, file.state)
            file.apply(change)
            self._advance(confirmed)  # The receipt may now be older than the confirmed record.
        # Reset the obsolete field `since`, which only earlier versions of mpqueue set. The state
        # file's header has a fixed size, and leaves only one digit for this field.
        file.state = file.state._replace(since=0)

    # ---- Connecting

    def probe(self) -> Probe:
        """Open the sink and validate its offset, without changing the ledger or the state file.

        Raises:
            SinkRefused: The sink has records that this queue did not send, or it is not known
                whether the sink should have the acked items that it lacks.
        """
        state, saved = self._destination()
        saved, bases, gaps = self._check_bases(state, saved)
        has_sent = position_of(state.offset) > end_of(saved)
        own = state
        if not has_sent:
            own = state._replace(epoch=0, seq=0, receipt=invalidated(state.receipt))
        last = self._open(self._queue.uuid, own, (end_of(saved), _NO_END))
        if last is not None:
            explained = self._explains(last, state)
            self._validate(last, explained)
            if has_sent and not explained and self._choice(_FOREIGN) != "skip":
                # This queue did not send the sink's last record, so a copy of the queue may have.
                # If the sink had lost records before that, its offset no longer shows the loss.
                raise SinkRefused(
                    f"{self._queue.path}: the sink has a record {last[0]}:{last[1]}, which is not "
                    "in the ledger, so a copy of this queue may have used the sink and hidden a "
                    "loss. Forward with --acked resend under another "
                    "--name, or to another file for a file sink. If the sink has all acked items, "
                    "pass --acked skip instead"
                )
            if saved and not saved[-1].uuid and position_of(last) <= end_of(saved):
                # The operator once passed --acked skip for a sink that lacked the early items. This
                # sink has some of those items, so it must be a different sink that the queue used
                # before. The choice to skip does not apply to it.
                _, bases, gaps = self._check_bases(state, _without_skips(saved))
                last = self._open(self._queue.uuid, own, (end_of(bases), _NO_END))
            else:
                self._refuse_loss_under_former_name(saved, {until for _, until in gaps})
        unrecorded = 0
        restored = self._file.state.origin < state.origin and bool(bases and bases[-1].uuid)
        if not self._file.state.sink:
            resolved = history.newest_resolved(self._queue)
            if offset_of(resolved)[1] > offset_of(position_of(last))[1]:
                choice = self._require_choice(
                    "the queue has acked items that the sink lacks, and no record of whether they "
                    "were forwarded (this is the first run, or the `forward` file was deleted or "
                    "is corrupt)"
                )
                unrecorded = resolved if choice == "resend" else 0
                if last and self._file.name == NAME:
                    self._on_choice(_NO_LEDGER)
            elif last and self._file.name == NAME and self._choice(_NO_LEDGER) != "skip":
                raise SinkRefused(
                    f"{self._queue.path}: {_NO_LEDGER}. If the sink has lost no acked items, pass "
                    "--acked skip. Otherwise, forward with --acked resend under another --name, "
                    "or to another file for a file sink"
                )
        return Probe(state, bases, last, gaps, unrecorded, restored)

    def _refuse_loss_under_former_name(self, saved: Bases, damaged: set[Position]) -> None:
        """Require a choice if a base that ends at a position in `damaged` has a former name.

        The current name has later records, so the lost ones can be resent only under another name.
        """
        for base in saved:
            problem = f"items that were sent under the former name {base.name} are gone"
            if base.name and base.position in damaged and self._choice(problem) is None:
                raise SinkRefused(
                    f"{self._queue.path}: {problem}. To send them again, pass --acked resend with "
                    "that --name or a new one. With the current name, --acked resend counts them "
                    "as lost. If you deleted all of them on purpose, pass --acked skip"
                )

    def _check_bases(
        self, state: State, saved: Bases
    ) -> tuple[Bases, Bases, list[tuple[Position, Position]]]:
        """Return the bases that apply, the parts of them that the sink has, and the lost ranges.

        If a former name has no records or cannot be read, `--acked skip` ends the checks of it.
        """
        verified: dict[Base, Base] = {}  # The intact bases, with their current receipts.
        abandoned: list[Base] = []

        def offset_under(base: Base) -> Position:
            epoch, seq = offset_of(base.position)
            inherited = _unconfirmed(state)._replace(epoch=epoch, seq=seq, receipt=base.receipt)
            may_abandon = base.name and self._acked() == "skip"
            share = end_of(saved[: saved.index(base)]), base.position
            try:
                position = position_of(self._open(base.uuid, inherited, share, base.name))
            except SinkError as error:
                if base.name:
                    # An outage is not specific to the former name, and must not end its checks.
                    self._open(self._queue.uuid, _unconfirmed(state))
                    error.args = (f"{error} ({_FORMER_NAME.format(base.name)})",)
                if not may_abandon:
                    raise
                position = 0
            if position >= base.position:
                verified[base] = base._replace(receipt=getattr(self._sink, "receipt", base.receipt))
            elif may_abandon and not position:
                abandoned.append(base)
            return position

        bases, gaps = check_bases(saved, offset_under)
        if abandoned:
            base = abandoned[-1]
            self._on_choice(f"no items can be found under the former name {base.name}")
            return self._check_bases(state, skip_until(saved, base.position, self._queue.uuid))
        return saved, tuple(verified.get(base, base) for base in bases), gaps

    def _destination(self) -> tuple[State, Bases]:
        """Return the state and the bases to use with the current sink, queue name and queue UUID.

        If the sink's address or the queue's name has changed, open the sink to look for the queue's
        records. If the sink has none, although records were confirmed earlier, `acked` decides
        whether they are resent or skipped. Raise SinkRefused if `acked` is None in that case.
        """
        before, bases, confirmed = self._file.state, self._file.bases, self.ledger.confirmed
        name = self._name or before.name or name_of(self._queue.path)
        address = address_of(self._sink)
        state = before._replace(sink=address, name=name, origin=self._offsets.first_epoch)
        if not confirmed:
            return state, ()
        if before.origin < state.origin:
            # A restored backup has a new UUID. Its earlier records are under the original's UUID.
            state = state._replace(receipt=NO_EVIDENCE)
            if confirmed > end_of(bases):
                uuids = (uuid for uuid, epoch in self._offsets.ancestors if epoch >= before.origin)
                bases += (Base(confirmed, next(uuids), before.receipt),)
        if (before.sink, before.name) == (address, name):
            return state, bases
        return self._switch(state, bases)

    def _switch(self, state: State, bases: Bases) -> tuple[State, Bases]:
        """Return the result of `_destination()` if the address or the name has changed."""
        before, confirmed = self._file.state, self.ledger.confirmed
        uuid, name = self._queue.uuid, state.name
        sent = (*bases, Base(confirmed, uuid, state.receipt))
        sent = tuple(base._replace(name=base.name or before.name) for base in sent)
        found = {
            each: position_of(self._open(each, _unconfirmed(state)))
            for each in dict.fromkeys(base.uuid for base in _without_skips(sent))
        }
        if before.sink != state.sink:
            # The records under other names are looked up later, by _check_bases().
            sent = tuple(
                at_new_address(base, found.get(base.uuid, 0) if base.name == name else confirmed)
                for base in sent
            )
        if stored := max(found.values()):
            # A choice to skip acked items applied only to the previous destination.
            bases, receipt = resume(_without_skips(sent), uuid, name, stored)
            return state._replace(receipt=receipt), bases
        choice = self._require_choice(
            f"the {'name' if before.name != name else 'address'} has changed, and the sink has "
            "no items from this queue, so it is either a new sink or one that has lost them"
        )
        if choice == "resend":
            return state._replace(receipt=NO_EVIDENCE), ()
        skipped = min(confirmed, history.next_to_send(self._queue, state.rejected) - 1)
        epoch, seq = offset_of(skipped if offset_of(skipped)[1] else 0)
        state = state._replace(epoch=epoch, seq=seq, receipt=0, offered_epoch=0, offered_seq=0)
        if not (skipped := position_of(state.offset)):
            return state, ()
        bases = tuple(base for base in sent[:-1] if base.position <= skipped)
        if skipped > end_of(bases):
            bases += (sent[-1]._replace(position=skipped),)
        if bases[-1].name == name:  # The sink has no records under this name.
            bases = skip_until(bases, skipped, uuid)
        return state, relative_to(bases, name)

    def _choice(self, problem: str) -> str | None:
        """Return the operator's choice, and report that it was used to resolve `problem`."""
        self._on_choice(problem)
        return self._acked()

    def _require_choice(self, problem: str) -> str:
        if (choice := self._choice(problem)) is None:
            raise SinkRefused(
                f"{self._queue.path}: {problem}. Pass --acked resend to "
                "send the acked items again and count those that are no longer stored as lost, or "
                "--acked skip to send only the queued items"
            )
        return choice

    def count_missing(self, found: Probe) -> int:
        """Return an upper bound on the number of acked items that a probed sink lacks."""
        ranges = [*found.overtaken, (found.position, position_of(found.state.offset))]
        unrecorded = history.possibly_sent(self._queue, found.position, found.unrecorded)
        return sum(span.records for span in unrecorded) + self.ledger.write_off_ranges(ranges).lost

    def check(self) -> tuple[Probe, int]:
        """Probe the sink, and return the result and the number of acked items that the sink lacks.

        The state file describes the sink of the last run, so it is updated only for that address
        and name. The next run then knows of a loss even if it uses another sink, or if other
        clients have hidden the evidence.
        """
        saved = self._file.state
        current = saved.sink == address_of(self._sink) and self._name in (None, saved.name)
        with self.saving_evidence() if current else nullcontext():
            found = self.probe()
        missing = self.count_missing(found)
        if current:
            behind = found.position < position_of(saved.offset)
            receipt = invalidated(saved.receipt) if behind else saved.receipt
            if found.last and found.last == saved.offset and not missing:
                # As in verify(), the next run must compare the sink with this check.
                receipt = getattr(self._sink, "receipt", 0) or receipt
            self._file.save(saved._replace(missing=missing, receipt=receipt))
        return found, missing

    def _distrust_backup(self, found: Probe) -> Probe:
        """Treat every record from before the backup as possibly lost, if the operator agrees.

        After the backup, the original queue may have counted records as lost and sent later ones.
        The sink offset does not show this, even if it equals the one in the backup.
        """
        # "skip" is a statement about the sink, so it does not answer this question. If it did, an
        # operator who had only read the original's log would also dismiss the sink's own doubts.
        if self._acked() != "resend":
            raise SinkRefused(
                f"{self._queue.path}: {_RESTORED}. If the original's "
                "forwarder neither counted a loss nor stopped with exit status 7 after the backup, "
                "add --trust-backup. Otherwise, pass --acked resend to send the acked items again "
                "and count those that are no longer stored as lost"
            )
        self._on_choice(_RESTORED)
        bases, _ = check_bases(found.bases, lambda base: 0)
        after, until = end_of(bases), position_of(found.state.offset)
        # The sink may still have these records. Record that in the ledger, so that their loss is
        # reported as an upper bound even if a later run counts it.
        spans = [
            span._replace(kind=Kind.PRESUMED) if span.kind == Kind.SENT else span
            for span in self.ledger.between(after, until)
        ]
        self._file.apply(Change(after, until, spans))
        return found._replace(bases=bases, gaps=[(after, until)])

    def connect(self) -> None:
        """Open the sink, and durably record its offset.

        If the sink is unavailable or refused, the saved state is unchanged. The sink may have lost
        records that belong to a base (see the module docstring). Those that cannot be resent are
        counted as lost, or SinkLost is raised if `strict` is set.
        """
        found = self.probe()
        if found.restored and not self._trust_backup:
            found = self._distrust_backup(found)
        ledger, file = self.ledger, self._file
        # Take the loss counts from the state file again, because logd's sink can increase them
        # during probe().
        state = found.state._replace(lost=file.state.lost, unreported=file.state.unreported)
        position = found.position
        self._sink_is_new &= ledger.sink < ledger.confirmed
        overtaken = ledger.write_off_ranges(found.overtaken)
        if (file.state.sink, file.state.name) != (state.sink, state.name):
            self._sink_is_new = True
            overtaken = overtaken._replace(exact=False)  # The records may be in another sink.
            if found.bases and not found.bases[-1].uuid:
                # The operator chose to skip the acked items, so the records that the previous sink
                # is known to lack will not be resent.
                overtaken = overtaken._replace(lost=overtaken.lost + file.state.missing)
                self._skips_missing = bool(file.state.missing)
            elif (hidden := file.state.missing - self.count_missing(found)) > 0:
                # This sink's offset is beyond the missing records. It may have started after them.
                problem = f"the previous sink lacked up to {count(hidden, 'acked item')}"
                if (choice := self._choice(problem)) is None:
                    raise SinkRefused(
                        f"{self._queue.path}: {problem}, which this sink may never have received. "
                        "To resend them, forward to the previous sink first. Otherwise, pass "
                        "--acked skip if this sink has them, or --acked resend to count a loss"
                    )
                if choice == "resend":
                    overtaken = overtaken._replace(lost=overtaken.lost + hidden)
        if overtaken.lost and self._strict:
            overtaken = self._diagnose(overtaken)
            raise SinkLost(self._describe_loss(overtaken.lost, overtaken.exact))
        foreign = found.last is not None and not self._explains(found.last, state)
        confirmed = position_of(state.offset)
        if foreign or file.state.origin < state.origin or confirmed < ledger.confirmed:
            file.apply(Change(confirmed, ledger.end))
        ledger.confirmed = confirmed
        # The ledger does not cover two ranges: the items up to a sink record that this queue did
        # not send, and the acked items up to `unrecorded`. Add both as possibly sent.
        for until in (position if foreign else 0, found.unrecorded):
            if until > ledger.confirmed:
                after = ledger.confirmed
                file.apply(Change(after, until, history.possibly_sent(self._queue, after, until)))
                ledger.confirmed = until
        file.rebase(found.bases)
        file.state = state
        self._advance(position, getattr(self._sink, "receipt", 0))
        if overtaken.lost:
            self._apply(overtaken)
        file.save(file.state)
        file.sync()
        self.has_connected, self._sent_range = True, (end_of(file.bases), _NO_END)

    def verify(self) -> None:
        """Run the sink's checks, compare its offset with the ledger, and save the receipt.

        Raises:
            SinkUnavailable: The sink has changed. The next connection resends what it has lost.
        """
        self.verify_bases()
        file = self._file
        position = position_of(self._sink.last_offset()) or end_of(file.bases)
        if position != self.ledger.sink:
            self._reconnect(self.ledger.count_missing(position))
        receipt = getattr(self._sink, "receipt", 0)
        if receipt and receipt != file.state.receipt:
            file.save(file.state._replace(receipt=receipt))

    def save_missing(self, position: Position | None = None) -> None:
        """Save the number of records that a changed sink lacks, in case the run ends now.

        `position` defaults to the sink offset. If that cannot be read, any record may be missing.
        """
        file = self._file
        try:
            if position is None:
                with suppress(SinkUnavailable):
                    position = position_of(self._sink.last_offset()) or end_of(file.bases)
        finally:
            file.save(file.state._replace(missing=self.ledger.count_missing(position or 0)))

    def verify_bases(self) -> None:
        """Check that the sink still has the records of a former name or of the original queue.

        The check is needed only until the sink has a record under this queue's own UUID and name.
        Before then, neither the sink offset nor a write would reveal that the sink has lost data.

        Raises:
            SinkUnavailable: The sink has changed. The next connection resends what it has lost.
        """
        file = self._file
        if file.bases and file.bases[-1].uuid and self.ledger.sink <= end_of(file.bases):
            found = self.probe()
            if found.gaps or found.position != self.ledger.sink:
                self._reconnect(self.count_missing(found))
            if found.bases != file.bases:  # A receipt has changed.
                file.rebase(found.bases)
                file.save(file.state)

    def _reconnect(self, missing: int) -> NoReturn:
        """Save the number of missing records, because the next connection may never succeed."""
        self._file.save(self._file.state._replace(missing=missing))
        raise SinkUnavailable("the sink no longer ends with the last record it confirmed")

    @contextmanager
    def saving_evidence(self) -> Iterator[None]:
        """Save any evidence of a loss that comes with an error of the sink."""
        try:
            yield
        except SinkError as error:
            file, distrust = self._file, error._distrust
            position = max(position_of(error._kept), self._sent_range[0])
            missing = self.ledger.count_missing(position) if position < self._sent_range[1] else 0
            if error._kept and missing > file.state.missing:
                file.save(file.state._replace(missing=missing))
            if distrust is None:
                raise
            bases = tuple(base._replace(receipt=distrust(base.receipt)) for base in file.bases)
            state = file.state._replace(receipt=distrust(file.state.receipt))
            if (bases, state) != (file.bases, file.state):
                file.rebase(bases)
                file.save(state)
                file.sync()
            raise

    def sync(self) -> None:
        """Make the saved confirmations durable."""
        self._file.sync()

    def _open(
        self, uuid: str, state: State, share: tuple[int, int] = (0, 0), former_name: str = ""
    ) -> Offset | None:
        """Open the sink for the queue with this UUID, and return its sink offset.

        `share` is the range (after, until] of the positions that belong to this UUID and name.
        """
        queue = self._queue
        renamed = not former_name and self._file.state.name not in ("", state.name)
        name, host = former_name or state.name, socket.gethostname()
        source = Source(
            uuid, name, host, state.offset, queue._files_uuid, state.receipt, renamed
        )._replace(
            acked=partial(self._choice, _SINK_IS_UNSURE),
            offered=(state.offered_epoch, state.offered_seq),
            sent=partial(self.ledger.between_seqs, *share),
        )
        if queue._encode is not None:
            source = source._replace(decrypted_from=queue.options.codec)
        saved = self._file.state
        self._sent_range = share if (saved.sink, saved.name) == (state.sink, state.name) else (0, 0)
        descriptors.reserve_standard_streams()
        with self.limit():
            self._sink.close()
            self._sink.open(source)
            return self._sink.last_offset()

    def _explains(self, last: Offset, state: State) -> bool:
        position = position_of(last)
        if position <= self.ledger.confirmed:
            return state.offset is not None
        # Do not trust unconfirmed ledger entries that were restored from a backup. The original
        # queue may have dead-lettered those items instead of sending them.
        if self._file.state.origin != state.origin:
            return False
        # A reconstructed ledger omits the delayed items that are still queued. One of them may have
        # been sent in place before a power cut undid its ack.
        return self.ledger.explains(position) or (
            last <= state.offered and history.is_delayed(self._queue, position)
        )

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
            f"{self._queue.path}: the sink has a record {last[0]}:{last[1]}, which is {reason}. "
            f"{_START_OVER}"
        )

    def _never_sent(self, offset: Offset) -> SinkRefused:
        return SinkRefused(
            f"{self._queue.path}: the sink has a record {offset[0]}:{offset[1]}, but this queue "
            "never sent that item. The queue was replaced by an older copy, or its `forward` file "
            f"was deleted. The items stay queued. {_START_OVER}"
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
        """Record that these records are about to be sent.

        If the sink has lost earlier records that were not resent, this batch moves the sink offset
        past them for good. They are therefore counted as lost, or SinkLost is raised if `strict` is
        set.
        """
        file, ledger = self._file, self.ledger
        resending = ledger.sink < ledger.confirmed
        spans = spans_of(list(map(_OFFSET, records)))
        fills_gap = any(
            sum(known.records for known in ledger.between(part.first - 1, part.last)) < part.records
            for span in spans
            for part in span.clip(ledger.confirmed, ledger.end)
        )
        self._apply(ledger.offer(spans))
        if fills_gap:  # The journal on disk says that one of these records was not sent.
            file.save(file.state)
            file.sync_or_discard_journal()
        state, (epoch, seq) = file.state, records[-1].offset
        latest = max(map(_ENQUEUED_AT, records))
        if resending or ((epoch, seq) <= self._permitted and latest <= state.offered_time):
            file.save(state)
            return
        # Save `offered`, the offset of the last item that may have been sent. Set it ahead of this
        # batch, so that later batches need no sync, but not beyond the newest existing item.
        # Otherwise a restored copy of the queue would treat its own new items as possibly sent.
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

    def confirm_interrupted(self, found: Probe) -> None:
        """Record the outcome of an interrupted write, which a restored backup could not infer."""
        unconfirmed = found.position > self.ledger.confirmed and not found.gaps
        if found.last and unconfirmed and self.ledger.was_sent(found.position):
            self.confirm(found.last)

    def withdraw(self, offset: Offset) -> None:
        """Remove an unconfirmed record from the ledger, because the sink has rejected it."""
        self._file.apply(Change(position_of(offset) - 1, position_of(offset)))
        self._file.save(self._file.state)

    def note_rejected(self, seq: int) -> None:
        """Durably record that the sink rejected the item `seq`, and that the item is still queued.

        Later items will be sent and acked while this one remains unacked.
        """
        self._file.save(self._file.state._replace(rejected=max(self._file.state.rejected, seq)))
        self._file.sync()

    def _advance(self, position: Position, receipt: int | None = None) -> None:
        ledger, state = self.ledger, self._file.state
        if receipt is not None:  # The position comes from the sink, and not from the queue's acks.
            # If the sink has lost confirmed records, save that fact by marking the receipt as
            # invalid. The sink might not detect the loss again after other clients write to it.
            receipt = invalidated(receipt) if position < ledger.confirmed else receipt
            state = state._replace(receipt=receipt, missing=ledger.count_missing(position))
        sent = state.sent + ledger.advance(position)
        epoch, seq = offset_of(ledger.confirmed)
        self._file.state = state._replace(epoch=epoch, seq=seq, sent=sent)

    # ---- Records that the sink has lost

    def missing_records(self, count_all: Callable[[Iterator[Record]], int]) -> Iterator[Record]:
        """Return the lost records that can be resent. `count_all` counts them for `strict`.

        Raises:
            SinkLost: `strict` is set, and some lost records cannot be resent.
        """
        arguments = self._queue, self.ledger, self._file.state.offered_time, self._note_undecodable
        if self._strict:
            change = self._diagnose(self.ledger.write_off())
            available = count_all(history.missing_records(*arguments))
            if change.lost > available:
                raise SinkLost(self._describe_loss(change.lost - available, change.exact))
        return history.missing_records(*arguments)

    def _note_undecodable(self, error: CodecError) -> None:
        cause = error.__cause__  # The message of any other error could quote the item.
        reason = cause if isinstance(cause, KeyMismatch) else type(cause).__name__
        self._advice = (
            f"item {error.id} cannot be decoded ({reason}); keep an encryption key for as long as "
            "its acked items may have to be resent"
        )

    def write_off(self) -> None:
        """Count the records that the sink is still missing as lost."""
        if self.ledger.sink < self.ledger.confirmed:
            self._apply(self.ledger.write_off())
            self.confirm(offset_of(self.ledger.sink))

    @property
    def offset_is_exact(self) -> bool:
        """False if the sink may have stored records after the offset that it last reported."""
        return getattr(self._sink, "_offset_is_exact", True)

    def report_resent(self, resent: int) -> None:
        """Warn that `resent` records were sent again."""
        why = "lost" if self.offset_is_exact else "possibly lost"
        why = "missing from the sink" if self._sink_is_new else why
        self._warn(f"{self._sink.name}: {count(resent, 'record', 'were')} {why} and sent again")

    def report_loss(self, lost: int) -> None:
        """Warn that `lost` records were counted as lost since the previous warning."""
        self.exact &= self.offset_is_exact
        self._warn(self._describe_loss(lost, self._exact))
        self._exact, self._skips_missing, self._advice = True, False, _RETAIN

    def _diagnose(self, change: Change) -> Change:
        """Select the advice for a loss in a restored queue, and mark its count as an upper bound.

        The original queue may have sent the same items, and the sink may still have those copies.
        """
        if not change.lost or not self._offsets.ancestors:
            return change
        restored_at = position_of((self._offsets.first_epoch, 0))
        inherited = self.ledger.between(change.after, min(change.until, restored_at))
        if inherited and self._advice == _RETAIN:
            self._advice = _NOT_IN_BACKUP
        return change._replace(exact=False)

    def _apply(self, change: Change) -> None:
        change = self._diagnose(change)
        if change.lost and self._strict:
            raise SinkLost(self._describe_loss(change.lost, change.exact))
        file = self._file
        file.apply(change)
        # A record that was only presumed sent may be rejected when it is resent. A later change
        # then counts it as lost, although the sink may never have had it.
        self._exact &= change.exact or not (change.lost or change.spans)
        if change.lost:
            self.exact &= self._exact
            state, (epoch, seq) = file.state, offset_of(self.ledger.confirmed)
            lost, unreported = state.lost + change.lost, state.unreported + change.lost
            # Reset `offered`, the offset of the last item that may have been sent. After a power
            # cut, the ledger is reconstructed up to that offset. Without the reset, the lost
            # records would reappear in the ledger and be counted as lost a second time.
            self._permitted = (0, 0)
            missing = self.ledger.count_missing(self.ledger.sink)
            state = state._replace(offered_epoch=0, offered_seq=0, missing=missing)
            file.save(state._replace(epoch=epoch, seq=seq, lost=lost, unreported=unreported))
            file.sync()

    def _describe_loss(self, lost: int, exact: bool) -> str:
        if self._skips_missing:
            return (
                f"{self._sink.name}: --acked skip loses at most {count(lost, 'record')} that the "
                "previous sink lacked"
            )
        exact &= self.offset_is_exact
        verb = "lacks" if self._sink_is_new else "lost"
        return (
            f"{self._sink.name}: the sink {verb} {'' if exact else 'at most '}"
            f"{count(lost, 'record')} that could not be resent; {self._advice}"
        )


def _unconfirmed(state: State) -> State:
    return state._replace(epoch=0, seq=0, receipt=0, offered_epoch=0, offered_seq=0)


def _without_skips(bases: Bases) -> Bases:
    return tuple(base for base in bases if base.uuid)
