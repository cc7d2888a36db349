"""Keep the ledger, the queue and a sink consistent.

The ledger is the list of the items that were sent to the sink. The reconciler updates it at each of
the steps below, and saves the result before the forwarder continues. The decisions themselves are
made in the package `_model.forwarding`, whose module `ledger` states the invariant.

- On every connection, it reads the sink offset. It refuses the sink if the offset is beyond the
  newest item that was put in this queue. It also refuses the sink if the offset identifies an item
  that this queue never sent, and that item or an earlier one is still queued. The second check
  does not apply if the offset is below the last offset that the sink confirmed.
- If it cannot tell whether the sink should have items that are already acked, it refuses the sink
  until the operator passes `--acked resend` or `--acked skip`. If the sink itself reported a
  possible loss, the reconciler saves that report, because the sink may not detect the loss again.
- Before each write, it adds the batch to the ledger. If the sink has lost earlier records that were
  not resent, it counts them as lost, because the batch moves the sink offset past them. The
  sink is told which items the batch passes over. See `mpqueue.forward.omissions`.
- After each write, it records the confirmation. Only then may the items be acked.

`mpqueue.forward.probe` defines the terms probe, position, receipt and base.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from copy import copy
from functools import partial

from mpqueue._core import ledger_recovery
from mpqueue._model.forwarding import reconciliation
from mpqueue._model.forwarding.bases import checked, end_of
from mpqueue._model.forwarding.forward_file import Resend, join_scopes
from mpqueue._model.forwarding.ledger import (
    Change,
    Kind,
    Ledger,
    Position,
    Span,
    invalidated,
    offset_of,
    position_of,
    spans_of,
)
from mpqueue._model.forwarding.messages import Problem, Reason, Report
from mpqueue._model.forwarding.reconciliation import Action, Options, Outcome, Probe
from mpqueue._model.offset import Offset
from mpqueue._util.plural import count
from mpqueue.exceptions import CodecError, KeyMismatch
from mpqueue.forward import history
from mpqueue.forward.feed import Batch
from mpqueue.forward.omissions import OmissionList
from mpqueue.forward.probe import Prober
from mpqueue.forward.queue_rollback import QueueRollback
from mpqueue.forward.record import PlainRecords, Record, latest_time
from mpqueue.forward.run import Run
from mpqueue.forward.sink import SinkError, SinkLost, SinkRefused, SinkUnavailable

_LOOKAHEAD = 1 << 16
"""The maximum number of items after the current batch that can be sent without another sync.

Before an item is sent, the state file must durably record that the item may have been sent. Each
sync records this for later items too, so that most batches need no sync.
"""

_MOVED = "the items in the sink have changed since the last write"


class Reconciler:
    """Track what a sink has stored during one run. The caller must hold the consumer role."""

    def __init__(self, run: Run) -> None:
        queue, file = run.queue, run.file
        self._run, self._queue, self._sink, self._file = run, queue, run.sink, file
        self._possibly_sent = partial(ledger_recovery.possibly_sent, queue)
        self._omissions = OmissionList(queue, run.sink, file)
        self.prober = Prober(run, self._omissions, self._require_resendable)
        self._rollback = QueueRollback(run, self._omissions)
        self.ledger = file.ledger
        self.report = Report(exact=file.resent.exact, total_exact=not file.state.unreported)
        # Whether connect() has succeeded, so that the state file describes this run's sink.
        self.has_connected = False
        # The state file on disk already says that items up to this offset may have been sent, so
        # this run can send them without syncing that file again.
        self._permitted: Offset = (0, 0)
        # The items before this sequence number were put before this run began, so another consumer
        # may have acked any of them.
        self._backlog_end = queue._counter_stats().next_seq
        self._checked_seq = 0  # The queue's next sequence number before the last check of the sink.
        if file.corrupt:
            run.warn(
                f"{queue.path}: the `{file.name}` file is corrupt, so it is no longer known "
                "exactly which items were written; queued items are not affected"
            )
        ledger_recovery.complete(queue, file)

    # ---- Connecting

    def connect(self) -> None:
        """Open the sink, and durably record the offset of its last record.

        If the sink is unavailable or refused, the saved offset is unchanged.

        A lost record cannot be resent if the sink has a later one. For example, the sink may have
        lost the records of a former name but still have those of the current name. Count such
        records as lost, or raise SinkLost if `strict` is set.
        """
        file, ledger = self._file, self.ledger
        self._queue._check_path()  # Items to resend are read through the queue's path.
        self._checked_seq = self._queue._counter_stats().next_seq
        outcome = self._decide(observed := self._observe(), checking=False)
        found, unproven = outcome.found, list(self._rollback.find_unproven(observed))
        # Forget any possible loss that the sink has reported (`doubt`). The operator has answered
        # that report with --acked, because `_decide()` would otherwise have raised.
        self.prober.questions = outcome.questions._replace(doubt=0)
        for each in outcome.doubted:
            self._retract(ledger.between(*each))  # `_apply()` ignores the weakened spans.
            file.apply(ledger.weaken(*each, Kind.PRESUMED))
        self._enforce_strict(outcome.loss)
        found = self._rollback.mark_server(found)
        changes, confirmed, state = reconciliation.adopt(self.prober.facts, found, unproven)
        for change in changes:
            file.apply(change)
        if file.state.target != state.target:
            self.prober.leave()
        file.rebase(found.bases)
        file.set_watches(list(outcome.watches))
        file.set_questions(frozenset())
        file.state, file.bases_lost, ledger.confirmed = state, False, confirmed
        self._omissions.restart()
        self._copy_notes()
        self._advance(found.position)
        if outcome.action is Action.COUNT_LOSS:
            self._apply(outcome.loss)
        file.save(file.state)
        file.sync()
        self._omissions.note_lost_lines(found.position)
        self.prober.accept()
        self.has_connected = True

    def _decide(self, found: Probe, *, checking: bool = True) -> Outcome:
        """Decide how to proceed, given the result `found` of a probe of the sink.

        Return the outcome of `reconciliation.decide()`, or raise SinkRefused if it refuses the
        sink.

        `checking` is true if the sink is only being checked, and nothing will be sent.
        """
        options = Options(self.prober.questions, self._run.trust_backup, checking)
        outcome = reconciliation.decide(self.prober.facts, found, options, self.report)
        self.report, self.prober.questions = outcome.report, outcome.questions
        for problem in outcome.answered:
            self._run.on_choice(problem.summary)
        if outcome.refusal:
            raise self._run.refusal(outcome.refusal, outcome.is_question)
        return outcome

    def _observe(self) -> Probe:
        """Probe the sink, and note whether a failover has made the loss count inexact."""
        self.report, before = self.report._replace(rejected=0), self._omissions.saved
        found = self.prober.probe()
        # The sink stores a copy of the forwarder's count of lost records. If that copy has
        # decreased, the broker has switched to an older server, which may still have records that
        # were counted as lost. Do not lower the count, because the ledger no longer lists those
        # records and a second loss of them would go unnoticed. Instead, report the count as an
        # upper bound, unless both servers list the same omitted items.
        if self._file.state.unreported and found.counted < before.lost:
            omitted = self._omissions.saved.between(0, found.position)
            self.report = self.report.bounded(omitted == before.between(0, found.position))
        return found

    def check(self, *, renew: bool) -> tuple[Probe, int]:
        """Probe the sink, and return the `Probe` and the number of acked items that the sink lacks.

        If the last run used the same sink address and queue name, also update the state file:

        - Save the number of missing items. The next run then knows of the loss even if it uses
          another sink, or if other clients have since written to the sink and so hidden the loss.
        - If `renew` is true and nothing is missing, save the sink's current receipts. There is one
          for each name and UUID under which the queue has sent records.
        """
        current = self._file.state.target == self.prober.target
        with self.saving_evidence() if current else nullcontext():
            found = self._decide(self.prober.probe()).found
        missing = found.count_missing(self.ledger, self._possibly_sent) + found.forgotten
        if current:
            self._file.set_watches(self.prober.known_watches)
            # Read `State` only now, because logd can count more lost records during the probe.
            saved = self._file.state
            self._omissions.note_lost_lines(found.position)
            behind = found.position < position_of(saved.offset)
            receipt = invalidated(saved.receipt) if behind else saved.receipt
            if renew and not (missing or behind or found.gaps):
                # Save the sink's new receipts for the queue's former names and UUIDs, so that the
                # next run detects changes since this check.
                self._file.rebase(found.bases)
                self._file.set_watches(found.review_watches(self.ledger)[1])
                if found.position == position_of(saved.offset):
                    receipt = (found.last and self._sink.receipt) or receipt
                    self._copy_notes()
            self._file.save(saved._replace(missing=missing, receipt=receipt))
        return found, missing

    def verify(self) -> None:
        """Run the sink's checks, and verify that its last item is the one that the ledger expects.

        Then save the sink's receipt, a value that the sink uses to detect a later loss.

        The check covers every name and UUID under which the sink has this queue's records. A sink
        can detect some losses only for a short time, so a former name or UUID must be checked as
        often as the current one.

        Raises:
            SinkUnavailable: The sink has changed. The next connection resends what it has lost.
        """
        # Check the open connection first, because checking the queue's former names replaces it.
        # The open connection has seen the server earlier, so it can notice changes that a new one
        # cannot.
        self._verify_connection()
        if checked(self._file.bases) or self._file.watches:
            self._verify_all_names()

    def verify_new_offsets(self, batch: Batch) -> None:
        """Before a write, check that the sink has no other items under the batch's offsets.

        If the queue's virtual machine is reverted to a snapshot that includes its memory, the queue
        gives new items the offsets of items that it has already sent. If the next write then
        failed, the forwarder would find those offsets in the sink and assume that it had succeeded.

        The extra check is normally unnecessary, because a broker stores the enqueue time of its
        last item, and a different time reveals a reused offset. That does not work for a moved or
        imported item, which keeps its original enqueue time, or for a file sink, which stores no
        time to compare. This method checks the sink only in those cases, and only if the batch's
        last item was put after the previous check.
        """
        if batch.items[-1].seq < self._checked_seq:
            return
        plain = isinstance(batch.records, PlainRecords)
        if self._sink._is_file or not (plain or all(map(self._run.offsets.is_own, batch.items))):
            self._verify_connection()

    def _verify_connection(self) -> None:
        file = self._file
        self._checked_seq = self._queue._counter_stats().next_seq
        position = position_of(self._sink.last_offset()) or end_of(file.bases)
        self._omissions.note_lost_lines(position)
        if position != self.ledger.sink:
            self.save_missing(position)
            raise SinkUnavailable(_MOVED)
        receipt = self._sink.receipt
        if receipt and (self._copy_notes() or receipt != file.state.receipt):
            file.save(file.state._replace(receipt=receipt))

    def _copy_notes(self) -> bool:
        """Copy the text that the sink keeps for detecting a loss (`_notes`) to the `StateFile`.

        The sink's last check may also have found that records were deleted before its readers had
        processed them. Count those records as lost now, because no later check finds them again.

        Return whether the text or the count has changed. The caller must save the state file.
        """
        file, before = self._file, self._file.notes
        if (notes := self._sink._notes) is not None:
            file.annotate(notes)
        if removed := self.prober.take_removed():
            file.state = file.state.losing(removed)
            self._run.on_removed(removed)
        return bool(removed) or file.notes != before

    def save_missing(self, position: Position | None = None) -> None:
        """Save in the state file an upper bound on the confirmed records that the sink lacks.

        Call this method if the sink no longer matches what was written to it, for example because
        of a failover. The saved number lets the forwarder report the loss even if the run ends
        before it can reconnect.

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
            # Flag the saved receipt to say that the sink has lost confirmed records. The sink gets
            # that receipt at the next connection, and might not detect the loss again without the
            # flag.
            if position is not None and state.missing:
                state = state._replace(receipt=invalidated(state.receipt))
            file.save(state)

    def verify_bases(self) -> None:
        """Before a write, check that the sink still has the records of a former name or UUID.

        A write normally reveals a loss, because it fails if the sink offset has moved back.
        However, the sink has no offset under the queue's current UUID and name until it has stored
        a first record under them. This method does nothing once that record exists.

        Raises:
            SinkUnavailable: The sink has changed. The next connection resends what it has lost.
        """
        if checked(bases := self._file.bases) and self.ledger.sink <= end_of(bases):
            self._verify_all_names()

    def _verify_all_names(self) -> None:
        """Check the sink under each name and UUID that the queue has used, and save its receipts.

        Raise SinkUnavailable if records are missing, or if the sink offset has changed.
        """
        file, found = self._file, self._decide(self.prober.probe()).found
        lost, watches = found.review_watches(self.ledger)
        if lost or found.forgotten or found.gaps or found.position != self.ledger.sink:
            # Save the count, because the next connection may never succeed.
            missing = found.count_missing(self.ledger, self._possibly_sent) + found.forgotten
            file.save(file.state._replace(missing=missing))
            raise SinkUnavailable(_MOVED)
        # The probe has reconnected, possibly to a server that does not yet store the epoch of the
        # queue's last reboot. Store that epoch in the server.
        if self._omissions.predates(file.state.reboot):
            self._omissions.record_reboot(file.state.reboot)
        receipts = found.bases, watches, self._sink.receipt or file.state.receipt
        if self._copy_notes() or receipts != (file.bases, file.watches, file.state.receipt):
            file.rebase(found.bases)
            file.set_watches(watches)
            file.save(file.state._replace(receipt=receipts[-1]))

    @contextmanager
    def saving_evidence(self) -> Iterator[None]:
        """If the block raises SinkError, save any sign of a loss in the state file, and re-raise.

        The next run needs the number of missing records, the possible losses that `--acked skip`
        may dismiss, and whether the saved receipts can still be trusted.
        """
        try:
            yield
        except SinkError as error:
            file, distrust = self._file, error._distrust or (lambda receipt: receipt)
            if (missing := self.prober.count_missing_after(error)) > file.state.missing:
                file.save(file.state._replace(missing=missing))
            bases = tuple(base._replace(receipt=distrust(base.receipt)) for base in file.bases)
            watches = [x._replace(receipt=distrust(x.receipt)) for x in self.prober.known_watches]
            state = file.state._replace(receipt=distrust(file.state.receipt))
            if isinstance(error, (SinkRefused, SinkLost)):
                doubt = join_scopes(state.in_doubt, self.prober.save_doubt())
                state = state._replace(in_doubt=doubt)
            questions = file.questions | self.prober.questions_in(error)
            if (bases, watches, state, questions) != (
                file.bases,
                file.watches,
                file.state,
                file.questions,
            ):
                file.set_questions(questions)
                if error._annotate:
                    file.annotate(error._annotate(file.notes))
                distrusted = bases != file.bases
                file.rebase(bases)
                file.set_watches(watches)
                file.save(state)
                # The receipts in `bases` were just marked as untrusted. If the disk is too full to
                # append that change to the state file's journal, discard the journal. Otherwise,
                # the next run would read the old receipts from it and trust them.
                if distrusted:
                    file.sync_or_discard_journal()
                file.sync()
            raise

    def sync(self) -> None:
        """Flush the state file, which records the items that the sink has confirmed."""
        self._file.sync()

    # ---- Sending

    def is_stored(self, offset: Offset) -> bool:
        """Return whether a sink that has reached `offset` has the item at that offset.

        The sink has the item if the ledger lists it as sent, and the sink does not list it as
        omitted.
        """
        position = position_of(offset)
        return self.ledger.was_sent(position) and position not in self._omissions

    def count_stored(self, records: Sequence[Record]) -> int:
        """Return the number of leading records that the sink already has.

        Raises:
            SinkRefused: A record is at or below the sink offset, but was never sent.
        """
        latest = self._file.state.offered_time
        # Use an index, because iterating over `PlainRecords` builds a `Record` for every item.
        for number in range(len(records)):
            position = position_of((record := records[number]).offset)
            if position > self.ledger.sink:
                return number
            # If the queue's segments were rolled back to a snapshot but the forwarder's state file
            # was not, new items reuse positions that the ledger lists as sent. Only their enqueue
            # times show that they were never sent.
            if not self.ledger.was_sent(position) or record.enqueued_at > latest > 0:
                raise self._run.refusal(Problem(Reason.NEVER_SENT, record.offset))
        return len(records)

    def is_continuation(self, records: Sequence[Record]) -> bool:
        """Return whether the records follow the sink's last one without a gap.

        If they do, `offer()` can add them to the ledger without counting a loss or sending a
        request to the sink. It is then safe to call `offer()` while a write is in progress.
        """
        ledger, (span, *others) = self.ledger, _spans(records)
        follows = ledger.sink == ledger.end == span.first - 1
        return follows and not others and not self._omissions.is_outdated

    def needs_acks(self, records: Sequence[Record]) -> bool:
        """Return whether the confirmed items must be acked before `offer()` is called.

        The sink keeps a list of the ranges of items that it lacks. If that list is full, `offer()`
        merges its oldest ranges, and the merged range can include items that the sink has
        confirmed. If those items were still queued after a crash, they would be sent twice.
        """
        return self._omissions.is_full and not self.is_continuation(records)

    def offer(self, records: Sequence[Record]) -> None:
        """Add the records to the ledger and save it, because they are about to be sent.

        If the sink has lost earlier records that were not resent, this batch moves the sink offset
        past them for good. They are therefore counted as lost, or SinkLost is raised if `strict` is
        set.
        """
        file, ledger = self._file, self.ledger
        resending = ledger.sink < ledger.confirmed
        spans = _spans(records)
        fills_gap, skipped = ledger.fills_gap(spans), ledger.passed_over(spans)
        limit = position_of((self._permitted[0], self._backlog_end))
        skips = any(ledger.end < after + 1 < limit for after, _ in skipped)
        self._omissions.note_lost_lines(ledger.sink)
        retracts = self._apply(ledger.offer(spans))
        # Save in `passed` the highest sequence number that this batch skips. A server may store the
        # batch even if the write fails, so the skipped items must never be sent under their current
        # offsets.
        passed = max([file.state.passed, *(offset_of(until)[1] for _, until in skipped)])
        passes, file.state = passed > file.state.passed, file.state._replace(passed=passed)
        # After a power cut, the unsynced part of the ledger is reconstructed by assuming that
        # consecutive items were sent. Sync now if this batch breaks that assumption:
        #
        # - `fills_gap`: The batch has an item that was withdrawn from the ledger earlier. The
        #   reconstruction would list that item as unsent.
        # - `skips`: The batch leaves out an item that another consumer may have acked. The
        #   reconstruction would list that item as sent.
        # - `retracts`: An item was just removed from the ledger. The reconstruction would list that
        #   item as sent again.
        if fills_gap or (retracts and not resending) or (skips and any(self._permitted)):
            file.save(file.state)
            file.sync_or_discard_journal()
        if self._omissions.is_kept:
            self._omissions.note_skipped(skipped, _LOOKAHEAD)
        state, (epoch, seq) = file.state, records[-1].offset
        latest = latest_time(records)
        if resending or ((epoch, seq) <= self._permitted and latest <= state.offered_time):
            file.save(state)
            if passes:
                file.sync()
            return
        # Save `offered`, the offset of the last item that may have been sent. Set it ahead of this
        # batch, so that later batches need no sync. Do not set it beyond the newest existing item,
        # because a queue restored from a backup would then treat its own new items as possibly
        # sent.
        stats = self._queue._counter_stats()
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

    def confirm(self, last: Offset, *, save: bool = True) -> None:
        """Record that the sink has stored the offered records up to `last`.

        If `save` is false, call `offer()` or `save()` before acking the items.
        """
        self._advance(position_of(last))
        if save:
            self.save()

    def save(self) -> None:
        """Write the state file, including any confirmation left by `confirm(save=False)`."""
        self._file.save(self._file.state)

    def confirm_interrupted(self, found: Probe) -> None:
        """Confirm the records that the sink stored during an interrupted write.

        The next run of this queue would confirm them anyway. However, a backup may be made before
        that run. A queue that is restored from the backup distrusts unconfirmed ledger entries, and
        so would not recognize those records as its own.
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
            # `offered` is the offset of the last item that may have been sent. After a power cut,
            # all items up to it are presumed sent, which would put this record back in the ledger.
            # Reset `offered` to zero, which means that it is unknown. Setting it to the ledger's
            # end would claim that nothing later was ever sent, but the sink may have lost later
            # records.
            state, self._permitted = state._replace(offered_epoch=0, offered_seq=0), (0, 0)
        file.save(state)
        file.sync()

    @property
    def extent(self) -> tuple[Position, int]:
        """The two values that `withdraw_batch()` needs in order to undo a call of `offer()`.

        They are the position of the ledger's last item, and the highest sequence number that a
        batch has passed over. Read them before calling `offer()`.
        """
        return self.ledger.end, self._file.state.passed

    def withdraw_batch(self, end: Position, passed: int) -> None:
        """Undo `offer()` for a batch that no server has stored.

        `end` and `passed` are the value that `extent` had before the call of `offer()`.
        """
        if end < self.ledger.end:
            self._file.apply(Change(end, self.ledger.end))
            # Reset `offered`, the offset of the last item that may have been sent, to zero
            # (unknown). If a power cut or a full disk leaves the ledger incomplete, the next run
            # presumes that all items up to `offered` were sent, which would include this batch.
            state, self._permitted = self._file.state._replace(passed=passed), (0, 0)
            self._file.save(state._replace(offered_epoch=0, offered_seq=0))
            self._file.sync_or_discard_journal()

    def note_rejected(self, seq: int) -> None:
        """Durably record that the sink rejected the item with the sequence number `seq`.

        The item stays queued and unacked while later items are sent and acked.
        """
        self._file.save(self._file.state._replace(rejected=max(self._file.state.rejected, seq)))
        self._file.sync()

    def _advance(self, position: Position) -> None:
        file, receipt = self._file, self._sink.receipt or 0
        state = reconciliation.confirm(file.state, self.ledger, position, receipt)
        self.ledger.advance(position)
        file.state = state

    # ---- Records that the sink has lost

    def missing_records(self) -> Iterator[Record]:
        """Return the confirmed records after the sink offset that the queue or the sink still has.

        Raises:
            SinkLost: `strict` is set, and some lost records cannot be resent.
        """
        self._require_resendable(self.ledger.sink)
        return self._resendable(self.ledger)

    def _resendable(self, ledger: Ledger) -> Iterator[Record]:
        latest = self._file.state.offered_time
        records = history.missing_records(self._queue, ledger, latest, self._note_undecodable)
        return history.with_placeholders(records, ledger, self._sink)

    def _require_resendable(self, after: Position) -> None:
        if not self._run.strict:
            return
        ledger = copy(self.ledger)
        ledger.sink = after
        change = self._diagnose(ledger.write_off())
        if (lost := change.lost - self._run.count_all(self._resendable(ledger))) > 0:
            exact = change.exact and not self.prober.questions.doubt
            writes = history.without_stored(self._resendable(ledger), ledger, self._sink)
            resendable = self._run.count_all(writes)
            error = SinkLost(self._describe_loss(lost, exact, resendable))
            raise error._with_offset(offset_of(after))

    def _note_undecodable(self, error: CodecError) -> None:
        # Quote the underlying exception only if it is KeyMismatch, because the message of any other
        # exception could contain the item's data.
        cause = error.__cause__
        reason = cause if isinstance(cause, KeyMismatch) else type(cause).__name__
        advice = (
            f"item {error.id} cannot be decoded ({reason}); keep an encryption key for as long as "
            "its acked items may have to be resent"
        )
        self.report = self.report._replace(advice=advice)

    @property
    def resent_ns(self) -> int:
        """The `time.time_ns()` of the latest resend by any run, or 0."""
        return self._file.resent.time_ns

    def note_resend(self, now_ns: int) -> None:
        """Save the time of a resend, and whether the count of missing records is exact."""
        # A resend changes ledger entries from "probably sent" to "sent", after which the count of
        # missing records looks exact. Save now whether it really is exact, so that a run that
        # resumes after a crash does not report an upper bound as an exact count.
        resent = self._file.resent
        self._file.set_resent(Resend(now_ns, resent.exact and self.ledger.write_off().exact))
        self._file.save(self._file.state)

    def note_rejected_resend(self) -> None:
        """Note that the sink rejected a resent record.

        The next `offer()` or `write_off()` counts it as lost, unless `strict` is set.
        """
        self.report = self.report._replace(rejected=self.report.rejected + 1)

    def write_off(self) -> None:
        """Count the records that the sink is still missing as lost."""
        if self.ledger.sink < self.ledger.confirmed:
            self._apply(self.ledger.write_off())
            self.confirm(offset_of(self.ledger.sink))
        if not (file := self._file).resent.exact:
            file.set_resent(Resend(file.resent.time_ns))
            file.save(file.state)

    @property
    def _offset_is_exact(self) -> bool:
        """False if the sink may have stored records after the offset that it last reported."""
        return self._sink._offset_is_exact and not self.report.by_choice

    def report_resent(self, resent: int) -> None:
        """Warn that `resent` records were sent again."""
        certain = self._offset_is_exact or self.report.new_sink
        why = "missing from the sink" if certain else "possibly missing from the sink"
        self._run.warn(f"{self._sink.name}: {count(resent, 'item', 'were')} {why} and sent again")

    def report_loss(self, lost: int) -> None:
        """Warn that `lost` records were counted as lost since the previous warning."""
        self._run.warn(self._describe_loss(lost, self.report.exact))
        self.report = self.report.bounded(self._offset_is_exact).warned()

    def _diagnose(self, change: Change) -> Change:
        """Return `change`, with its loss count marked as inexact if the queue was restored.

        If this queue was restored from a backup, the original queue may have sent the same items,
        and the sink may still have those copies. The count is then only an upper bound. If some of
        the lost items predate the restore, also note that in `self.report`, which adapts the next
        warning.
        """
        if not change.lost or not self._run.offsets.ancestors:
            return change
        restored_at = position_of((self._run.offsets.first_epoch, 0))
        if self.ledger.between(change.after, min(change.until, restored_at)):
            self.report = self.report.restored()
        return change._replace(exact=False)

    def _enforce_strict(self, change: Change) -> None:
        if change.lost and self._run.strict:
            raise SinkLost(self._describe_loss(change.lost, self._diagnose(change).exact))

    def _apply(self, change: Change) -> bool:
        """Apply a change to the ledger, and add `change.lost` to the total of lost records.

        Return whether the change removes any record that the ledger listed as certainly sent.
        """
        self._enforce_strict(change)
        change, file = self._diagnose(change), self._file
        retracted = self._retract(self.ledger.removed_by(change))
        file.apply(change)
        self.report = self.report.counting(change)
        if change.lost:
            self._permitted = (0, 0)
            file.save(reconciliation.count_lost(file.state, self.ledger, change.lost))
            file.sync()
        return retracted

    def _retract(self, spans: Sequence[Span]) -> bool:
        """Remember which of `spans` were certainly sent, and return whether there are any."""
        # Omit the other kinds, because a copy of this queue may have sent those records.
        ranges = [(span.first - 1, span.last) for span in spans if span.kind == Kind.SENT]
        self._file.retract(ranges)
        return bool(ranges)

    def _describe_loss(self, lost: int, exact: bool, resendable: int = 0) -> str:
        exact &= self._offset_is_exact
        options = self._run.strict, self._queue.options.retain
        return f"{self._sink.name}: {self.report.describe(lost, exact, resendable, *options)}"


def _spans(records: Sequence[Record]) -> list[Span]:
    """Group records into ranges. If they are consecutive, read only the first and the last."""
    first, last = position_of(records[0].offset), position_of(records[-1].offset)
    if last - first + 1 == len(records):
        return [Span(first, last, len(records))]
    return spans_of([record.offset for record in records])
