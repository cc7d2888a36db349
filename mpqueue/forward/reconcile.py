"""Keep the ledger, the queue and a sink consistent. See `mpqueue._model.ledger` for the invariant.

The reconciler turns each event into a transition of the ledger, and saves the result before the
forwarder acts on it:

- On every connection, it reads the sink offset. It refuses the sink if the offset is beyond the
  newest item that was put in this queue. It also refuses the sink if the offset identifies an item
  that this queue never sent, and that item or an earlier one is still queued. The second check
  does not apply if the offset is below the last offset that the sink confirmed.
- If it cannot tell whether the sink should have items that are already acked, it stops until the
  operator chooses to resend or to skip them. If the sink itself reported a possible loss, the
  reconciler saves that report, because the sink may be unable to detect the loss again later.
- Before each write, it adds the batch to the ledger. If the sink has lost earlier records that were
  not resent, it counts them as lost, because the batch moves the sink offset past them. The
  sink is told which lost or dead-lettered items the batch omits.
- After each write, it records the confirmation. Only then may the items be acked.

`mpqueue.forward.probe` defines the terms probe, position, receipt, base and question.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from copy import copy
from operator import attrgetter, itemgetter
from typing import Any

from mpqueue._core import ledger_recovery
from mpqueue._core.forward_state import StateFile
from mpqueue._core.queue import Queue
from mpqueue._model.forward_file import NAME, Resend, join_scopes
from mpqueue._model.ledger import (
    MAX_OMISSIONS,
    Change,
    Kind,
    Ledger,
    Omissions,
    Position,
    Span,
    check_bases,
    end_of,
    invalidated,
    offset_of,
    position_of,
    spans_of,
)
from mpqueue._model.offset import Offset
from mpqueue._sinks.offsets import Offsets
from mpqueue._util.plural import count
from mpqueue.exceptions import CodecError, KeyMismatch, MpqueueError
from mpqueue.forward import history
from mpqueue.forward.probe import NO_END, Probe, Prober
from mpqueue.forward.record import Record
from mpqueue.forward.sink import BaseSink, SinkError, SinkLost, SinkRefused, SinkUnavailable

_LOOKAHEAD = 1 << 16
"""The maximum number of items after the current batch that can be sent without another sync.

Before an item is sent, the state file must durably record that the item may have been sent. Each
sync records this for later items too, so that most batches need no sync.
"""

_MOVED = "the sink no longer ends with the last item it confirmed"
_RETAIN = "set the queue's retain option to keep acked items for resending"
_NOT_RETAINED = (
    "the queue no longer stores the items although retain is {:g} seconds; check that this period "
    "covers the sink's losses, and that max_segments and the disk have room for the retained items"
)
_NOT_IN_BACKUP = (
    "this queue was restored from a backup, which omits acked items even if retain is set; the "
    "original queue may still be able to resend them"
)
_ROLLED_BACK = "the loss was found before the queue was rolled back to a snapshot"
_RESEND = (
    "if the snapshot retains the items, pass --acked resend with another --name to send them again"
)
_RESTORED = (
    "the queue was restored from a backup, so it does not know whether the original queue later "
    "found that the sink had lost acked items, or may have lost them"
)
_NOT_ANSWERED = (
    "This run did not apply --acked skip to this problem, because no earlier run had reported it"
)
_ALSO_SKIPPED = "In the next run, --acked skip also dismisses this problem"

_NO_FAILURES = (0, 0, 0, 0)
_OFFSET, _ENQUEUED_AT = itemgetter(0), attrgetter("enqueued_at")


def at_most(loss: str) -> str:
    """Mark a phrase that begins with a number of lost items as an upper bound."""
    return f"at most {loss} (the exact number is unknown)"


def _describe_hidden(missing: int) -> str:
    return f"the previous sink lacked up to {count(missing, 'acked item')}"


class Reconciler(Prober):
    """Track what a sink has stored during one run. The caller must hold the consumer role."""

    def __init__(
        self,
        queue: Queue[Any],
        offsets: Offsets,
        sink: BaseSink,
        file: StateFile,
        *,
        name: str | None,
        strict: bool,
        acked: Callable[[], str | None],
        on_choice: Callable[[str], object],
        on_removed: Callable[[int], object],
        trust_backup: bool,
        warn: Callable[[str], object],
        heartbeat: Callable[[], object],
        count_all: Callable[[Iterator[Record]], int],
    ) -> None:
        super().__init__(queue, offsets, sink, file, name, acked, on_choice)
        self._strict = strict
        self._trust_backup = trust_backup
        self._warn, self._heartbeat, self._on_removed = warn, heartbeat, on_removed
        self._count_all = count_all  # Counts records, and sends heartbeats meanwhile.
        # The state file on disk already says that items up to this offset may have been sent, so
        # this run can send them without syncing that file again.
        self._permitted: Offset = (0, 0)
        # Another consumer may have acked any of the items before this sequence number.
        self._backlog_end = queue.stats().next_seq
        # `_failures` is a snapshot of the counters of lost, rejected, dead-lettered and corrupt
        # items. All such items so far are assumed to have sequence numbers below `_failures_end`.
        # _note_omissions() therefore does not tell the sink about numbers skipped beyond that
        # point.
        self._failures, self._failures_end = _NO_FAILURES, 0
        self._exact = file.resent.exact
        self._resends_by_choice = False  # Whether a resend is due only to --acked resend.
        self._advice = _RETAIN  # How to prevent the loss that is reported next.
        self._rejected_resends = 0  # The number of resent records that this connection rejected.
        # Whether --acked skip has abandoned records that the previous sink had lost.
        self._skips_missing = False
        self._sink_is_new = False  # Whether the sink's address or the queue's name has changed.
        self.exact = not file.state.unreported
        """Whether the saved count of unreported lost items is exact, and not an upper bound."""
        self.has_connected = False
        """Whether the state file is known to describe this sink."""
        if file.corrupt:
            warn(
                f"{queue.path}: the `{file.name}` file is corrupt, so it is no longer known "
                "exactly which items were sent; queued items are not affected"
            )
        ledger_recovery.complete(queue, file)

    # ---- Connecting

    def check(self, *, renew: bool) -> tuple[Probe, int]:
        """Probe the sink, and return the result and the number of acked items that the sink lacks.

        If the last run used the same address and name, also save that number in the state file. The
        next run then knows of the loss even if it uses another sink, or if writes by other clients
        have hidden the loss. With `renew`, a check of that same sink also saves the sink's new
        receipt, provided that nothing is missing.
        """
        saved = self._file.state
        current = (saved.sink, saved.name) == self._target
        with self.saving_evidence() if current else nullcontext():
            found = self.probe()
        missing = self.count_missing(found) + self._count_forgotten()
        if current:
            self._note_lost_lines(found.position)
            behind = found.position < position_of(saved.offset)
            receipt = invalidated(saved.receipt) if behind else saved.receipt
            if renew and found.last and found.last == saved.offset and not missing:
                # Save the new receipt, so that the next run detects changes since this check.
                receipt = self._sink.receipt or receipt
                self._copy_notes()
            self._file.save(saved._replace(missing=missing, receipt=receipt))
        return found, missing

    def _distrust_backup(self, found: Probe) -> Probe:
        """With --acked resend, treat all records from before the backup as lost. Otherwise raise.

        After the backup, the original queue may have counted records as lost and sent later ones.
        The restored queue cannot detect such a loss from the sink offset, even if that offset
        equals the one that the backup recorded.
        """
        # Refuse --acked skip here. It ignores every loss, including one that the sink shows now.
        # --trust-backup is safer, because it assumes only that the original queue lost nothing.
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
        self._set_presumed(after, until)
        return found._replace(bases=bases, gaps=[(after, until)])

    def _set_presumed(self, after: Position, until: Position) -> None:
        """Record a range as only presumed sent, so that a loss in it is reported as "at most N"."""
        spans = [
            span._replace(kind=Kind.PRESUMED) if span.kind == Kind.SENT else span
            for span in self.ledger.between(after, until)
        ]
        self._file.apply(Change(after, until, spans))

    def _find_omitted(self, found: Probe) -> Iterator[tuple[Position, Position]]:
        """Yield the ranges of queued items that the sink may lack although it has later ones.

        For example, an item is dead-lettered, later items are sent, and the queue's disk is then
        rolled back to a snapshot. A rollback begins a new epoch, so only earlier epochs are
        checked.

        A sink that keeps its own list of such items needs no check. For other sinks, the records
        are read back if possible. Every item that is not found is included, even if the ledger
        lists it as confirmed, because the sink may have lost it after the snapshot.
        """
        if self._stores_omissions or not found.last:
            return
        until = min(found.position, position_of((self._queue.stats().epoch, 0)))
        first = history.next_to_send(self._queue, found.state.rejected, until)
        if (end := max(first - 1, end_of(found.bases))) >= until:
            return
        if latest := found.state.offered_time:
            # An item that was put after the last send cannot have been sent. If the ledger lists
            # its position anyway, the queue was rolled back and has reused that position. Refuse
            # the sink now. count_stored() makes the same check later, but would miss an item that
            # had been moved to the tail in the meantime.
            for position in history.queued_until(self._queue, until, latest):
                if position <= self.ledger.confirmed and self.ledger.was_sent(position):
                    raise self._never_sent(offset_of(position))
        # The sink offset normally proves that the record at that offset was stored. It does not if
        # `_offset_is_exact` is false, because the sink may be repeating the forwarder's own value.
        stored = {found.position} if self._sink._offset_is_exact else set()
        for offset in self._sink._read_back(offset_of(end + 1)):
            stored.add(position_of(offset))
            self._heartbeat()
        for position in sorted({*stored, until + 1}):
            if end < (last := min(position - 1, until)):
                yield end, last
            end = max(end, position)

    def connect(self) -> None:
        """Open the sink, and durably record the offset of its last record.

        If the sink is unavailable or refused, the saved offset is unchanged. The sink may have lost
        records that were sent under the queue's former name or UUID. Those that cannot be resent
        are counted as lost, or SinkLost is raised if `strict` is set.
        """
        self._rejected_resends, before = 0, self._omissions
        found = self.probe()
        # A second failover can bring back records that were counted as lost. Keep the count, but
        # report it as an upper bound. The ledger no longer lists those records, so the forwarder
        # would not notice if the sink lost them again.
        if self._file.state.unreported and self._omissions.lost < before.lost:
            stored = 0, found.position
            self.exact &= self._omissions.between(*stored) == before.between(*stored)
        omitted = list(self._find_omitted(found))
        if found.restored and not self._trust_backup:
            found = self._distrust_backup(found)
        ledger, file = self.ledger, self._file
        self._resends_by_choice = bool(self._sink_asked) and self._acked() == "resend"
        asked, self._sink_asked = self._sink_asked, 0
        # Report any loss under --acked resend as an upper bound if the sink may still have the
        # records, either because it only suspected a loss or because they are under a former name.
        renamed = self._renaming and self._acked() == "resend"
        for after, until in *found.overtaken, (found.position, ledger.confirmed):
            if (self._resends_by_choice or renamed) and after < until:
                self._set_presumed(after, until)
        # Take the loss counts from the state file again, because logd's sink can increase them
        # during probe().
        state = found.state._replace(lost=file.state.lost, unreported=file.state.unreported)
        position = found.position
        self._sink_is_new &= ledger.sink < ledger.confirmed
        overtaken = ledger.write_off_ranges(found.overtaken)
        if switched := (file.state.sink, file.state.name) != (state.sink, state.name):
            self._sink_is_new = True
            lost = overtaken.lost + self._count_left_behind(found, asked)
            # The count is only an upper bound, because another sink may have the records.
            overtaken = overtaken._replace(lost=lost, exact=False)
        if forgotten := self._count_forgotten():
            overtaken = overtaken._replace(lost=overtaken.lost + forgotten, exact=False)
            self._advice = f"{_ROLLED_BACK}; {_RESEND}" if file.name == NAME else _ROLLED_BACK
        self._enforce_strict(overtaken)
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
                spans = ledger_recovery.possibly_sent(self._queue, after, until)
                file.apply(Change(after, until, spans))
                ledger.confirmed = until
        # Record these ranges as only partly sent, so that their queued items are sent again.
        for after, until in omitted:
            if spans := [span._replace(kind=Kind.SUMMARY) for span in ledger.between(after, until)]:
                file.apply(Change(after, until, spans))
        if switched:
            file.set_departures(self._departures())
        file.rebase(found.bases)
        file.bases_lost = False
        file.set_questions(frozenset())
        # After a rollback of the queue, the sink has a higher count of lost items than the queue.
        # Adopt the sink's count, so that the next run does not report the same loss again.
        # `forgotten` is subtracted here because _apply() adds it below.
        if self._omissions.lost > state.lost:
            state = state._replace(lost=self._omissions.lost - forgotten)
            for after, until in self._omitted:
                self._set_presumed(after, until)
        file.state, self._failures = state._replace(in_doubt=0), _NO_FAILURES
        self._copy_notes()
        self._advance(position)
        if overtaken.lost:
            self._apply(overtaken)
        file.save(file.state)
        file.sync()
        self._note_lost_lines(position)
        self.has_connected, self._sent_range = True, (end_of(file.bases), NO_END)

    def _count_left_behind(self, found: Probe, asked: int) -> int:
        """Count the records that the previous destination lacked and the new one will not get.

        `asked` is nonzero if the new destination has reported a possible loss.
        """
        before = self._file.state
        missing, skips = before.missing, bool(found.bases) and not found.bases[-1].uuid
        if before.in_doubt and (skips or (before.sink != found.state.sink and not asked)):
            # The previous sink reported a possible loss, which can no longer be checked.
            missing = max(missing, self.ledger.count_missing(0))
        if skips:  # The operator chose to skip the acked items.
            self._skips_missing = bool(missing)
            return missing
        if (hidden := missing - self.count_missing(found)) <= 0:
            return 0
        # The new sink has later records, but that does not prove that it has the missing ones.
        if (choice := self._choice(problem := _describe_hidden(hidden))) is None:
            raise self._refusal(
                problem,
                f"{problem}, which this sink may never have received. To resend them, forward to "
                "the previous sink first. If this sink already has them, pass --acked skip. To "
                "continue without them, pass --acked resend, which counts the items that it cannot "
                "resend as lost",
            )
        return hidden if choice == "resend" else 0

    def verify(self) -> None:
        """Run the sink's checks, and verify that its last item is the one that the ledger expects.

        Then save the sink's receipt, a value that the sink uses to detect a later loss.

        Raises:
            SinkUnavailable: The sink has changed. The next connection resends what it has lost.
        """
        self.verify_bases()
        file = self._file
        position = position_of(self._sink.last_offset()) or end_of(file.bases)
        self._note_lost_lines(position)
        if position != self.ledger.sink:
            self.save_missing(position)
            raise SinkUnavailable(_MOVED)
        receipt = self._sink.receipt
        if receipt and (self._copy_notes() or receipt != file.state.receipt):
            file.save(file.state._replace(receipt=receipt))

    def _copy_notes(self) -> bool:
        """Copy the observations of the sink's last check into the state that is saved next.

        Also count the unread records that the check found to be removed, because no later check
        finds them again. Return whether anything has changed.
        """
        file, before = self._file, self._file.notes
        if (notes := self._sink._notes) is not None:
            file.annotate(notes)
        if removed := sum(self._removed_unread.values()):
            lost, unreported = file.state.lost + removed, file.state.unreported + removed
            file.state = file.state._replace(lost=lost, unreported=unreported)
            self._removed_unread = {}
            self._on_removed(removed)
        return bool(removed) or file.notes != before

    def save_missing(self, position: Position | None = None) -> None:
        """Save the number of records that a changed sink lacks, in case the run ends now.

        `position` is the sink offset. If it is omitted, the sink is asked for it. If the sink does
        not answer, all confirmed records are counted as missing.
        """
        file = self._file
        try:
            if position is None:
                with suppress(SinkUnavailable):
                    position = position_of(self._sink.last_offset()) or end_of(file.bases)
        finally:
            state = file.state._replace(missing=self.ledger.count_missing(position or 0))
            # Record the loss in the saved receipt, because the sink might not detect it again.
            if position is not None and state.missing:
                state = state._replace(receipt=invalidated(state.receipt))
            file.save(state)

    def verify_bases(self) -> None:
        """Check that the sink still has the records of a former name or of the original queue.

        The check is needed only until the sink has a record under this queue's own UUID and name.
        Until that record exists, the sink reports no offset for this queue whether or not it has
        lost data, so neither the offset nor a write would reveal a loss.

        Raises:
            SinkUnavailable: The sink has changed. The next connection resends what it has lost.
        """
        file = self._file
        if file.bases and file.bases[-1].uuid and self.ledger.sink <= end_of(file.bases):
            found = self.probe()
            if found.gaps or found.position != self.ledger.sink:
                # Save the count, because the next connection may never succeed.
                file.save(file.state._replace(missing=self.count_missing(found)))
                raise SinkUnavailable(_MOVED)
            counted = self._removed_unread and self._copy_notes()
            if counted or found.bases != file.bases:  # A receipt has changed.
                file.rebase(found.bases)
                file.save(file.state)

    @contextmanager
    def saving_evidence(self) -> Iterator[None]:
        """If the block raises SinkError, save the error's findings for the next run.

        They include the number of missing records and the problems that require --acked.
        """
        try:
            yield
        except SinkError as error:
            file, distrust = self._file, error._distrust or (lambda receipt: receipt)
            position = max(position_of(error._kept), self._sent_range[0])
            missing = self.ledger.count_missing(position) if position < self._sent_range[1] else 0
            if error._kept and missing > file.state.missing:
                file.save(file.state._replace(missing=missing))
            bases = tuple(base._replace(receipt=distrust(base.receipt)) for base in file.bases)
            state = file.state._replace(receipt=distrust(file.state.receipt))
            if self._sink_asked and isinstance(error, (SinkRefused, SinkLost)):
                state = state._replace(in_doubt=join_scopes(state.in_doubt, self._sink_asked))
            questions = file.questions
            # Save the problem, so that --acked skip can dismiss it in the next run. The exception
            # is a loss that the sink reports during a change of name (I3 in probe.py).
            if error._problem and not (self._renaming and self._sink_asked):
                question = self._question(error._problem)
                questions |= {question}
                if self._acked() == "skip" and question not in self._skippable:
                    error.args = (f"{error}. {_NOT_ANSWERED}",)
                # Also report a missing ledger, so that one --acked skip dismisses both problems (I4
                # in probe.py).
                others = [self._ledger_problem()]
                if state.missing and not state.sink:
                    others.append(_describe_hidden(state.missing))
                for problem in others:
                    if problem not in ("", error._problem):
                        questions |= {self._question(problem)}
                        error.args = (f"{error}. {_ALSO_SKIPPED}: {problem}",)
            if (bases, state, questions) != (file.bases, file.state, file.questions):
                file.set_questions(questions)
                if error._annotate:
                    file.annotate(error._annotate(file.notes))
                file.rebase(bases)
                file.save(state)
                file.sync()
            raise

    def sync(self) -> None:
        """Flush the state file, which records the items that the sink has confirmed."""
        self._file.sync()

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
        ends = zip([ledger.sink, *(span.last for span in spans)], spans, strict=False)
        limit = position_of((self._permitted[0], self._backlog_end))
        skips = any(ledger.end < end + 1 < min(span.first, limit) for end, span in ends)
        self._note_lost_lines(ledger.sink)
        self._apply(ledger.offer(spans))
        # After a power cut, the unsynced part of the ledger is reconstructed by assuming that
        # consecutive items were sent. Sync now if this batch breaks that assumption. With
        # `fills_gap`, the batch has an item that was passed over earlier, which would appear
        # unsent. With `skips`, it passes over an item that another consumer may have acked, which
        # would appear sent.
        if fills_gap or (skips and any(self._permitted)):
            file.save(file.state)
            file.sync_or_discard_journal()
        if self._stores_omissions:
            self._note_omissions(spans)
        state, (epoch, seq) = file.state, records[-1].offset
        latest = max(map(_ENQUEUED_AT, records))
        if resending or ((epoch, seq) <= self._permitted and latest <= state.offered_time):
            file.save(state)
            return
        # Save `offered`, the offset of the last item that may have been sent. Set it ahead of this
        # batch, so that later batches need no sync, but not beyond the newest existing item.
        # Otherwise a restored copy of the queue would treat its own new items as possibly sent.
        stats = self._queue.stats()
        end = stats.next_seq if epoch == stats.epoch else history.recovered_end(self._queue)
        seq = max(seq, min(seq + _LOOKAHEAD, end - 1))
        latest = max(latest, state.offered_time, time.time())
        file.save(
            state._replace(
                offered_epoch=epoch, offered_seq=seq, offered_time=latest, running=stats.epoch
            )
        )
        file.sync()
        self._permitted = epoch, seq

    def _note_omissions(self, spans: Sequence[Span]) -> None:
        """Tell the sink which items the next batch skips, if they may be lost or dead-lettered.

        `spans` has the ranges of the batch's items. Most skipped sequence numbers are harmless:
        recovery leaves numbers unused, and a delayed item is sent under a new number. Reporting
        them could cost an extra request per batch. Skipped ranges are therefore reported only after
        a loss or a rejection, and only for the next `_LOOKAHEAD` sequence numbers at most.
        """
        sink, state, saved = self.ledger.sink, self._file.state, self._omissions.ranges
        ends = zip([sink, *(span.last for span in spans)], spans, strict=False)
        if ranges := [(end, span.first - 1) for end, span in ends if end < span.first - 1]:
            stats = self._queue.stats()
            failures = state.lost, state.rejected, stats.dead_items, stats.loss_events
            if failures != self._failures:
                self._failures = failures
                self._failures_end = min(stats.next_seq, offset_of(self.ledger.end)[1] + _LOOKAHEAD)
            ranges = [each for each in ranges if offset_of(each[0])[1] < self._failures_end]
        if ranges or (saved and saved[-1][1] > sink):
            # If the sink's list of omitted items is too long, extended() merges the oldest ranges.
            # For example, items 3 and 7 become 3 to 7, although the sink has 4 to 6. If a power cut
            # then undid the acks of 4 to 6, they would be sent twice, so make the acks durable
            # first. Skip that step during a resend, because checkpoint() could reclaim the items
            # that are still to be resent.
            if len(saved) > MAX_OMISSIONS and sink >= self.ledger.confirmed:
                with suppress(MpqueueError):
                    self._queue.checkpoint()
            self._save_omissions(self._omissions.extended(sink, ranges, state.lost))

    def _note_lost_lines(self, position: Position) -> None:
        """If logd has counted a new loss, list every record up to `position` as possibly missing.

        Lines have no IDs, so logd can count lost lines without knowing which records they were.
        """
        if self._file.name != NAME and (lost := self._file.state.lost) > self._omissions.lost:
            self._save_omissions(Omissions(lost, [(0, position)]))

    def _save_omissions(self, omissions: Omissions) -> None:
        self._omissions = omissions
        self._sink._save_omissions(json.dumps(omissions))

    def confirm(self, last: Offset) -> None:
        """Record that the sink has stored the offered records up to `last`."""
        self._advance(position_of(last))
        self._file.save(self._file.state)

    def confirm_interrupted(self, found: Probe) -> None:
        """Confirm the records that the sink stored during an interrupted write.

        The next run of this queue would confirm them too. However, a queue that is restored from a
        backup made before that run would not, because it distrusts unconfirmed ledger entries.
        """
        unconfirmed = found.position > self.ledger.confirmed and not found.gaps
        if found.last and unconfirmed and self.ledger.was_sent(found.position):
            self._copy_notes()
            self.confirm(found.last)

    def withdraw(self, offset: Offset) -> None:
        """Durably remove an unconfirmed record from the ledger, because the sink has rejected it.

        Dead-lettering the item also acks it. If the ledger still listed the item after a power cut,
        the next run would take that ack as proof that the sink had stored the item.
        """
        file, state, position = self._file, self._file.state, position_of(offset)
        file.apply(Change(position - 1, position))
        if self.ledger.end < position:
            # After a power cut, all items up to the offset `offered` are presumed sent, which would
            # put this record back in the ledger. Reset `offered` to zero. Lowering it to the
            # ledger's end would be wrong, because later records may have been sent and lost.
            state, self._permitted = state._replace(offered_epoch=0, offered_seq=0), (0, 0)
        file.save(state)
        file.sync()

    def withdraw_after(self, position: Position) -> None:
        """Remove the records after `position` from the ledger, because none of them was stored."""
        if position < self.ledger.end:
            self._file.apply(Change(position, self.ledger.end))
            self._file.save(self._file.state)
            self._file.sync_or_discard_journal()

    def note_rejected(self, seq: int) -> None:
        """Durably record that the sink rejected the item `seq`, and that the item is still queued.

        Later items will be sent and acked while this one remains unacked.
        """
        self._file.save(self._file.state._replace(rejected=max(self._file.state.rejected, seq)))
        self._file.sync()

    def _advance(self, position: Position) -> None:
        ledger, state, receipt = self.ledger, self._file.state, self._sink.receipt or 0
        # If the sink has lost confirmed records, save that fact by invalidating the receipt.
        # The sink might not detect the loss again after other clients write to it.
        receipt = invalidated(receipt) if position < ledger.confirmed else receipt
        state = state._replace(receipt=receipt, missing=ledger.count_missing(position))
        sent = state.sent + ledger.advance(position)
        epoch, seq = offset_of(ledger.confirmed)
        self._file.state = state._replace(epoch=epoch, seq=seq, sent=sent)

    # ---- Records that the sink has lost

    def missing_records(self) -> Iterator[Record]:
        """Return the lost records that can be resent.

        Raises:
            SinkLost: `strict` is set, and some lost records cannot be resent.
        """
        self._require_resendable(self.ledger.sink)
        return self._resendable(self.ledger)

    def _resendable(self, ledger: Ledger) -> Iterator[Record]:
        latest = self._file.state.offered_time
        return history.missing_records(self._queue, ledger, latest, self._note_undecodable)

    def _require_resendable(self, after: Position) -> None:
        if not self._strict:
            return
        ledger = copy(self.ledger)
        ledger.sink = after
        change = self._diagnose(ledger.write_off())
        if (lost := change.lost - self._count_all(self._resendable(ledger))) > 0:
            exact = change.exact and not self._sink_asked
            error = SinkLost(self._describe_loss(lost, exact, change.lost - lost))
            raise error._with_offset(offset_of(after))

    def _note_undecodable(self, error: CodecError) -> None:
        # Show the cause's message only for KeyMismatch. Other messages could quote the item.
        cause = error.__cause__
        reason = cause if isinstance(cause, KeyMismatch) else type(cause).__name__
        self._advice = (
            f"item {error.id} cannot be decoded ({reason}); keep an encryption key for as long as "
            "its acked items may have to be resent"
        )

    @property
    def resent_ns(self) -> int:
        """The `time.time_ns()` of the latest resend by any run, or 0."""
        return self._file.resent.time_ns

    def note_resend(self, now_ns: int) -> None:
        """Save the time of a resend, and whether the count of missing records is exact."""
        # A resend changes ledger entries from "probably sent" to "sent". Save the uncertainty
        # first, or a run that resumes after a kill would report an upper bound as an exact count.
        resent = self._file.resent
        self._file.set_resent(Resend(now_ns, resent.exact and self.ledger.write_off().exact))
        self._file.save(self._file.state)

    def note_rejected_resend(self) -> None:
        """Note that the sink rejected a resent record.

        The next `offer()` or `write_off()` counts it as lost, unless `strict` is set.
        """
        self._rejected_resends += 1

    def write_off(self) -> None:
        """Count the records that the sink is still missing as lost."""
        if self.ledger.sink < self.ledger.confirmed:
            self._apply(self.ledger.write_off())
            self.confirm(offset_of(self.ledger.sink))
        if not (file := self._file).resent.exact:
            file.set_resent(Resend(file.resent.time_ns))
            file.save(file.state)

    @property
    def offset_is_exact(self) -> bool:
        """False if the sink may have stored records after the offset that it last reported."""
        return self._sink._offset_is_exact and not self._resends_by_choice

    def report_resent(self, resent: int) -> None:
        """Warn that `resent` records were sent again."""
        certain = self.offset_is_exact or self._sink_is_new
        why = "missing from the sink" if certain else "possibly missing from the sink"
        self._warn(f"{self._sink.name}: {count(resent, 'item', 'were')} {why} and sent again")

    def report_loss(self, lost: int) -> None:
        """Warn that `lost` records were counted as lost since the previous warning."""
        self.exact &= self.offset_is_exact
        self._warn(self._describe_loss(lost, self._exact))
        self._exact, self._skips_missing, self._advice = True, False, _RETAIN

    def _diagnose(self, change: Change) -> Change:
        """Select the advice for a loss in a restored queue, and make its count an upper bound.

        The original queue may have sent the same items, and the sink may still have those copies.
        """
        if not change.lost or not self._offsets.ancestors:
            return change
        restored_at = position_of((self._offsets.first_epoch, 0))
        inherited = self.ledger.between(change.after, min(change.until, restored_at))
        if inherited and self._advice == _RETAIN:
            self._advice = _NOT_IN_BACKUP
        return change._replace(exact=False)

    def _enforce_strict(self, change: Change) -> None:
        if change.lost and self._strict:
            raise SinkLost(self._describe_loss(change.lost, self._diagnose(change).exact))

    def _apply(self, change: Change) -> None:
        self._enforce_strict(change)
        change, file = self._diagnose(change), self._file
        file.apply(change)
        # If `change.exact` is false, the sink may never have had some of these records. Report the
        # next loss as an upper bound even if this change only resends them, because a resent record
        # that the sink rejects is counted as lost.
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

    def _describe_loss(self, lost: int, exact: bool, resendable: int = 0) -> str:
        if self._skips_missing:
            return (
                f"{self._sink.name}: --acked skip loses at most {count(lost, 'item')} that the "
                "previous sink lacked"
            )
        exact &= self.offset_is_exact
        verb = "lacks" if self._sink_is_new else "lost"
        advice = self._advice
        if advice == _RETAIN and (retain := self._queue.options.retain):
            advice = _NOT_RETAINED.format(retain)
        if rejected := min(lost, self._rejected_resends):
            remedy = (
                "change the sink's constraint or limit, and run the forwarder again"
                if self._strict
                else "use --strict to stop before a rejected item is counted as lost"
            )
            others = f". For the other items: {advice}" if lost > rejected else ""
            advice = f"it rejected {count(rejected, 'resent item')}; {remedy}{others}"
        if resendable:
            advice = (
                f"the other {resendable} of the {lost + resendable} missing items can still be "
                f"resent by a run without --strict; {advice}"
            )
        items = f"{count(lost, 'item')} that could not be resent"
        return f"{self._sink.name}: the sink {verb} {items if exact else at_most(items)}; {advice}"
