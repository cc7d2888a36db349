"""Gather the observations on which `_model.forwarding.reconciliation.decide()` bases its decision.

A probe opens the sink and reads its offset. A position is an offset (epoch and sequence number)
packed into one integer. A receipt is a value in which the sink describes its own state. The
forwarder saves it, and the sink uses it later to detect that it has lost data.

A base is a range of early records that count as sent, although the sink does not store them under
this queue's UUID and name. There are three kinds, and every check covers the first two:

- This queue was restored from a backup, and the original queue sent the records under its UUID.
- The records were sent under a former name, and the name was changed with `--acked skip`.
- The records were sent to another sink, and the operator chose not to send them to this one.

A receipt describes one particular table, stream or file. The forwarder gives a receipt back to the
sink only when the sink is opened with the same queue UUID and name as before. Even so, the address
may now lead to another table or stream. The sink must therefore check that the receipt describes
the table or stream that it has opened.

A question is a possible loss that stops the forwarder until the operator passes --acked. In the
code, `problem` is usually the one-line summary that identifies a question.
`_model.forwarding.questions` has the rules that determine which questions --acked answers.
"""

import socket
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from copy import copy
from functools import partial
from typing import Any

from mpqueue._core.forward_state import name_of
from mpqueue._core.ledger_recovery import possibly_sent
from mpqueue._model.forwarding import messages, reconciliation
from mpqueue._model.forwarding.bases import (
    Base,
    Bases,
    Departures,
    Watch,
    check_bases,
    checked,
    depart,
    end_of,
    places,
    skip_until,
    without_skips,
)
from mpqueue._model.forwarding.destination import Plan, Switch, after_restore, unconfirmed
from mpqueue._model.forwarding.forward_file import ALL_NAMES, NAME, LastReceipt, State, scope_of
from mpqueue._model.forwarding.ledger import (
    NO_EVIDENCE,
    Kind,
    Ledger,
    Position,
    Span,
    count_possible,
    invalidated,
    offset_of,
    position_of,
)
from mpqueue._model.forwarding.messages import Doubt, Problem, Reason
from mpqueue._model.forwarding.originals import Originals
from mpqueue._model.forwarding.questions import Questions
from mpqueue._model.forwarding.reconciliation import Facts, Probe, Range
from mpqueue._model.offset import Offset
from mpqueue._util import descriptors
from mpqueue.codecs.encrypted import is_encrypted
from mpqueue.forward import history
from mpqueue.forward.omissions import NO_END, OmissionList, count_received, load_omissions
from mpqueue.forward.record import Record, Source
from mpqueue.forward.run import Run, address_of
from mpqueue.forward.sink import SinkChanged, SinkError, SinkRefused, SinkUnavailable

_Rewind = Callable[[Callable[[Iterator[Offset]], Position], Iterator[Record]], Position]


class Prober:
    """Open the sink under each of the queue's UUIDs and names, and handle its callbacks.

    This class writes to the state file only in `save_doubt()` and for `Source.annotate`.

    With --acked resend, some sinks reset their offset as soon as they are opened, which cannot be
    undone. This class therefore first calls `require_resendable` with the position after which the
    records will be resent. With --strict, that function raises SinkLost if any of those records is
    gone from the queue.
    """

    def __init__(
        self, run: Run, omissions: OmissionList, require_resendable: Callable[[Position], object]
    ) -> None:
        self._run, self._queue, self._sink, self._file = run, run.queue, run.sink, run.file
        self._ledger = run.file.ledger
        self._omissions, self._require_resendable = omissions, require_resendable
        self._questions = Questions(skippable=run.file.questions if run.file.name == NAME else None)
        # The range of positions that the queue sent under the UUID and name with which the sink is
        # now open. A loss that the sink reports concerns only this range. The range is empty while
        # the state file still describes a different sink address or queue name.
        self._sent_range = (0, 0)
        # The one-line summary of the last possible loss that the open sink has reported.
        self._sink_problem = ""
        # Whether this run's sink is known to be a different database from the last run's.
        self._is_elsewhere = False
        self._opened_at: Position | None = None  # The sink offset when it was opened, if known.
        # The number of records that the sink deleted before its readers had processed them, and
        # that are not yet counted as lost. Each key is a UUID and a name that the queue has used.
        self._removed_unread: dict[tuple[str, str], int] = {}
        # The ranges of positions that the queue sent under a former UUID or name and that count as
        # missing, although the sink may still have some of their records.
        self._inexact_gaps: set[Range] = set()
        self.limit: Callable[[], AbstractContextManager[object]] = nullcontext
        """Returns a context manager, such as a time limit, that surrounds opening the sink."""
        self.originals: Originals | None = None
        """What the last probe learned about the records that were sent after a backup."""
        self.unverified: dict[str, None] = {}
        """Phrases that describe what the sink could not verify. The dict is an ordered set."""

    @property
    def target(self) -> tuple[str, str]:
        """This run's destination: the hash of the sink's address, and the queue's name there."""
        name = self._run.name or self._file.state.name or name_of(self._queue.path)
        return address_of(self._sink), name

    @property
    def questions(self) -> Questions:
        """The value of --acked, and the data that decides which possible losses it applies to."""
        return self._questions._replace(acked=self._run.acked(), target=self.target)

    @questions.setter
    def questions(self, questions: Questions) -> None:
        self._questions = questions

    @property
    def facts(self) -> Facts:
        """The ledger and the other data from the state file that `reconciliation.decide()` uses."""
        file, unlisted = self._file, partial(possibly_sent, self._queue)
        facts = Facts(file.state, file.ledger, unlisted, file.bases, file.bases_lost)
        return facts._replace(
            is_logd=file.name != NAME,
            retracted=file.retracted,
            has_departures=bool(file.departures),
        )

    @property
    def known_watches(self) -> list[Watch]:
        """The saved watches, and any that the last probe has found after a restore."""
        saved = self._file.watches
        return self.originals.added_to(saved, self._file.state) if self.originals else saved

    def probe(self) -> Probe:
        """Open the sink and read its offset, without changing the ledger."""
        self.questions = self.questions._replace(doubt=0, renaming=False)
        self._omissions.clear()
        self._inexact_gaps.clear()
        self.originals = None
        self.unverified, self._removed_unread, self._is_elsewhere = {}, {}, False
        queue, found = self._queue, self._destination()
        originals = self.originals = self._find_originals(found.state)
        if found.unused and self.questions.acked is None:
            # The new destination has none of this queue's records. The records that it should have
            # depend on --acked, which was not passed, so there is nothing more to check.
            return found
        state = own = found.state
        watches = [*self._file.watches, *(watch for watch, _ in found.watched)]
        watches += self._watch_forgotten(state)
        watches = originals.absorb(watches)
        later = [*filter(self._is_dismissed, watches)]
        watched = [self._check_watch(found, watch) for watch in watches if watch not in later]
        saved, bases, gaps = self._check_bases(state, found.bases)
        # Check these after the bases, for which --acked skip may have accepted a replaced table.
        watched += [self._check_watch(found, watch._replace(receipt=0)) for watch in later]
        self._check_early_receipt(originals, state)
        watched += originals.check(found.bases, partial(self._check_watch, found))
        # If --acked skip has just told the forwarder to stop checking one of the queue's former
        # names, also drop every `Watch` (another kind of checked range) under that name.
        abandoned = places(found.bases) - places(saved)
        watched = [(each, end) for each, end in watched if (each.uuid, each.name) not in abandoned]
        if not (has_sent := position_of(state.offset) > end_of(saved)):
            own = state._replace(epoch=0, seq=0, receipt=invalidated(state.receipt))
        last = self._open(queue.uuid, own, (end_of(saved), NO_END))
        ends = {until for _, until in gaps}
        gone = [base for base in saved if base.name and base.position in ends]
        if last and saved and not saved[-1].uuid and position_of(last) <= end_of(saved):
            # An earlier run switched from sink A to sink B, and --acked skip declared that B does
            # not need the items sent so far. The open sink ends with one of those early items, so
            # the forwarder must have returned to a sink like A. Such a sink should have the early
            # items, so check it again as if they had not been skipped.
            _, bases, gaps = self._check_bases(state, without_skips(saved))
            last = self._open(queue.uuid, own, (end_of(bases), NO_END))
        stats = queue._counter_stats()
        found = found._replace(
            bases=bases,
            last=last,
            last_differs=self._differs(position_of(last)),
            gaps=gaps,
            inexact_gaps=sorted(self._inexact_gaps),
            gone=[reconciliation.gone(base, queue.uuid) for base in gone],
            has_sent=has_sent,
            next_put=(stats.epoch, stats.next_seq),
            epoch_first_seq=self._run.offsets.epoch_first_seq,
            resolved=self._newest_resolved(),
            restored=self._file.state.origin < state.origin and bool(bases and bases[-1].uuid),
            removed=tuple(self._removed_unread.values()),
            omitted=sorted(self._omissions.ranges),
            diverged=sorted(self._omissions.diverged),
            counted=self._omissions.saved.lost,
            forgotten=self._omissions.count_forgotten(),
            watched=[(each, position_of(last) if end is None else end) for each, end in watched],
        )
        if not reconciliation.is_foreign(self.facts, found):
            # The remaining fields are slow to read from the queue. They are needed only if the sink
            # ends with an item that this queue is not known to have sent.
            return found
        delayed = history.is_delayed(queue, position_of(last))
        return found._replace(oldest_queued=history.oldest_queued(queue), last_is_delayed=delayed)

    def _differs(self, position: Position) -> bool:
        """Return whether the sink's last record, at `position`, is not the item that was sent.

        The offset alone does not identify the item. If a virtual machine is reverted to a snapshot
        that includes its memory, the queue keeps its epoch. It then gives new items the offsets of
        items that it sent before the revert. Even a confirmed offset is ambiguous, because the sink
        may since have been restored from a backup that has the old item at that offset.

        The result is False if the queue's files no longer have the item.
        """
        # Do not compare a confirmed item of an encrypted queue. An earlier run may have sent the
        # decrypted body, whereas this run may have no key, so the same item would appear to differ.
        encrypted = is_encrypted(self._queue.options.codec)
        if not position or (encrypted and position <= self._ledger.confirmed):
            return False
        expected = self._records_between(position - 1, position)
        unlisted = position > self._ledger.confirmed and not self._ledger.was_sent(position)
        if unlisted and history.is_delayed(self._queue, position):
            # is_foreign() accepts a queued, delayed item as the sink's last record even if the
            # ledger does not list it. Build a ledger with only that item, so that it is compared
            # too.
            ledger = Ledger(position)
            ledger.sink, ledger.spans = position - 1, [Span(position, position, 1)]
            expected = history.missing_records(self._queue, ledger, 0)
        with self.limit():
            return self._sink._ends_with_other_item(expected)

    def _newest_resolved(self) -> Position:
        needed = not self._file.state.sink and self._opened_at is not None
        return history.newest_resolved(self._queue) if needed else 0

    def _check_watch(self, found: Probe, watch: Watch) -> tuple[Watch, Position | None]:
        """Check that the sink still has records that the queue sent under a former name or UUID.

        `watch` describes the range of those records. Return a pair: `watch` updated with the sink's
        current receipt, and the position up to which the sink has the records. That position has
        two special values:

        - None: The range is stored together with the records of the current UUID and name, so the
          caller must use the current sink offset.
        - 0: All of the records count as gone, for example because the sink suspects a loss. The
          forwarder does not stop to ask for --acked in that case.

        Raises:
            SinkUnavailable: The records cannot be checked now. With --acked skip, they count as
                gone instead.
        """

        def answer(doubt: Doubt = Doubt.UNREAD, *_: object) -> str | None:
            # The sink calls this function to report a possible loss. Normally return None, so that
            # the sink refuses and the range counts as gone. The exception is the question whether
            # to use a server that may be a former primary. That concerns the whole server and not
            # only this range, so --acked answers it as usual.
            if doubt is Doubt.FORMER_PRIMARY:
                return self._answer_sink(watch.uuid, watch.name, 0, doubt)
            return "skip" if self._is_dismissed(watch) else None

        state = found.state
        if watch.is_skipped(found.bases) and watch.sink != state.sink:
            # The records were sent to another address, and --acked skip has declared that a new
            # sink does not need them. Report them as present, unless only the address is new.
            if not self._has_followed(watch, state):
                return watch, watch.until
            watch = watch._replace(sink=state.sink)
        if (watch.uuid, watch.name) == (self._queue.uuid, state.name) or (
            self._sink._shared_with_backups
        ):
            return watch, None
        epoch, seq = offset_of(watch.until)
        inherited = unconfirmed(state)._replace(epoch=epoch, seq=seq, receipt=watch.receipt)
        unknown = Ledger(watch.until)  # Tell the sink that it may have any of the earlier items.
        unknown.spans = [Span(1, watch.until, seq, Kind.SUMMARY)]
        sent = partial(unknown.between_seqs, 0, watch.until)
        fields = {"sent": sent, "notes": self._file.notes, "inherited": True, "in_doubt": False}
        # If the sink has deleted unread records, make it raise SinkRefused even with --allow-weak,
        # so that the watched range counts as gone.
        fields["write_off"] = lambda _: False
        try:
            last = self._open(watch.uuid, inherited, (0, 0), watch.name, acked=answer, **fields)
        except SinkUnavailable as error:
            if not _is_deleted(error):
                error.args = (f"{error} ({messages.WATCHED.format(watch.name, watch.uuid)})",)
                self._require_skip(error, state, messages.UNWATCHED.format(watch.name, watch.uuid))
            return watch, 0
        except SinkRefused:
            return watch, 0
        return watch._replace(receipt=self._sink.receipt or 0), position_of(last)

    def _has_followed(self, watch: Watch, state: State) -> bool:
        """Return whether the sink with the original queue's records has just got a new address."""
        before, uuid = self._file.state, self._queue.uuid
        if not watch.shared_until or before.sink == state.sink:
            return False
        # The watched records may all be lost, so also accept the queue's own records as evidence.
        is_unknown = watch.sink == before.sink and state.target not in self._file.departures
        with suppress(SinkRefused):
            has_watched = self._look_up(watch.uuid, state, watch.name, highest=True) > watch.after
            return has_watched or (is_unknown and self._look_up(uuid, state) > 0)
        return False

    def _check_early_receipt(self, originals: Originals, state: State) -> None:
        """Let the sink report a loss since a backup that was taken before any confirmed record.

        No `Base` has the receipt of such a backup.
        """
        if place := originals.early_place:
            inherited = unconfirmed(state)._replace(receipt=self._file.state.receipt)
            try:
                self._open(place[0], inherited, (0, 0), place[1], inherited=True)
            except SinkError as error:
                if error._problem or (
                    isinstance(error, SinkUnavailable) and not _is_deleted(error)
                ):
                    raise

    def _require_skip(self, error: SinkError, state: State, problem: str) -> None:
        """Raise `error`, unless --acked skip applies to it.

        `error` occurred when the sink was opened under one of the queue's former names or UUIDs.
        `problem` is a one-line summary of it. The state file records that summary, so that --acked
        skip can dismiss the error in the next run. If the sink has reported a possible loss of its
        own (`error._problem`), the error is always raised.
        """
        if error._problem:
            raise error
        # Open the sink under the queue's current name too. If that also fails, the whole sink is
        # down. Let that second error propagate, so that --acked skip does not mistake an outage for
        # a missing former name and stop checking that name.
        self._open(self._queue.uuid, unconfirmed(state))
        error._problem = problem
        if self.questions.acked != "skip" or not self._choice(problem):
            raise error

    def _check_bases(self, state: State, saved: Bases) -> tuple[Bases, Bases, list[Range]]:
        """Check the ranges of records that were sent under the queue's former names or UUIDs.

        `saved` lists those ranges. Return three values:

        - `saved` without the ranges that --acked skip has abandoned.
        - The parts of the remaining ranges that the sink has.
        - The parts that the sink has lost.

        If all records of a former name are gone or unreadable, --acked skip abandons that name, so
        that it is no longer checked. The exception is a run that changes --name to an unused name.
        In that run, "skip" only means that the acked items need not be sent under the new name. If
        they are also gone from the former name, they count as missing.
        """
        abandoned: list[Base] = []
        renaming = self.questions.renaming

        def examine(base: Base) -> tuple[Position, int]:
            epoch, seq = offset_of(base.position)
            if self._sink._shared_with_backups and not base.name:
                # The original queue and this restored one write to the same file. Make the file
                # sink look for the newest record that either queue has had confirmed, and not only
                # for the original's last one. If that newest record is missing, the original's
                # records may be missing too.
                epoch, seq = state.epoch, state.seq
            inherited = unconfirmed(state)._replace(epoch=epoch, seq=seq, receipt=base.receipt)
            share = end_of(saved[: saved.index(base)]), base.position
            try:
                position = position_of(self._open(base.uuid, inherited, share, base.name))
            except SinkError as error:
                if not base.name:
                    raise
                if error._problem:  # The sink's message already says which --acked values apply.
                    advice = messages.BEFORE_RENAMING if renaming else messages.FORMER_NAME
                elif isinstance(error, SinkUnavailable) and not _is_deleted(error):
                    # The error may be temporary, so do not advise giving up on the former name.
                    advice = messages.FORMER_NAME
                else:
                    advice = messages.ABANDON_NAME
                error.args = (f"{error} ({advice.format(base.name, self._file.state.name)})",)
                self._require_skip(error, state, messages.UNREADABLE.format(base.name))
                abandoned.append(base)
                return 0, base.receipt
            if position < base.position and not self._sink._offset_is_exact:
                self._inexact_gaps.add((max(share[0], position), base.position))
            may_skip = base.name and not (position or renaming) and self.questions.acked == "skip"
            if may_skip and self._choice(reconciliation.gone(base, self._queue.uuid).summary):
                abandoned.append(base)
            return position, base.receipt if self._sink.receipt is None else self._sink.receipt

        bases, gaps = check_bases(saved, examine)
        if abandoned:
            base = abandoned[0]
            if base != checked(saved)[0]:
                # Drop only this former name's range, so that the earlier ranges are still checked.
                return self._check_bases(state, tuple(each for each in saved if each != base))
            return self._check_bases(state, skip_until(saved, base.position, self._queue.uuid))
        return saved, bases, gaps

    def _destination(self) -> Probe:
        """Return the initial `Probe` for this run's sink address, queue name and queue UUID.

        Its `state` is a copy of the state file's header, updated for that destination. Its `bases`
        are the ranges of records that were sent to a former sink or under a former name or UUID.
        The caller must still check that the sink has those ranges.
        """
        before, bases, confirmed = self._file.state, self._file.bases, self._ledger.confirmed
        (address, name), offsets = self.target, self._run.offsets
        state = before._replace(sink=address, name=name, origin=offsets.first_epoch)
        if not confirmed:
            return Probe(state, ())
        plan = Plan(state, bases)
        plan = after_restore(before.origin, plan, confirmed, before.receipt, offsets.ancestors)
        return Probe.of(plan) if before.target == state.target else self._switch(plan)

    def _switch(self, plan: Plan) -> Probe:
        """Return the initial `Probe` after the sink's address or the queue's name has changed.

        Look for this queue's records at the new destination, and choose where to resume. If it has
        none, --acked decides whether the acked items are resent or skipped.
        """
        before, state, rejects = self._file.state, plan.state, self._sink._rejects_receipt
        self.questions = self.questions._replace(switching=bool(before.sink))
        switch = Switch.begin(before, plan, self._ledger, self._queue.uuid)
        found, starts = {}, {}
        for uuid in switch.uuids:
            found[uuid], starts[uuid] = self._look_up(uuid, state), self._omissions.saved.start
        switch = switch.observing(found)
        # If the sink does not recognize the last run's receipt, the sink is a different database.
        # That test is valid only if the queue's name and UUID are unchanged, because a receipt also
        # depends on those two values.
        if before.name == state.name and not plan.bases and before.receipt > 0:
            self._is_elsewhere = rejects(before.receipt)
        if any(found.values()):
            last = self._file.last_receipts.get(self._key(state.target))
            start = starts[switch.uuid]
            return Probe.of(switch.resume(found, start, self._departures(), last, rejects))
        self.questions = self.questions._replace(renaming=switch.keeps_address)
        if (acked := self.questions.acked) is None and not switch.keeps_address:
            return Probe(state, (), unused=True)
        if acked:
            self._run.on_choice(reconciliation.unused_sink(before, state).summary)
        if acked == "resend":
            return Probe.of(switch.resend())
        plan = switch.skip(history.next_to_send(self._queue, state.rejected), self._has_records)
        if acked == "skip":
            return Probe.of(plan)
        # The run will stop and ask for --acked. First check the records under the queue's former
        # name, so that the error can also report any of them that the sink has lost.
        return Probe(state, (), gaps=self._check_bases(plan.state, plan.bases)[2], unused=True)

    def _look_up(self, uuid: str, state: State, name: str = "", highest: bool = False) -> Position:
        """Return the position of the sink's last record under the queue UUID `uuid`, or 0.

        A nonempty `name` replaces `state.name`. A missing stream or table is an error only for the
        queue's current UUID. With `highest`, records from before a rewind of the offset count too.
        """
        try:
            last = position_of(self._open(uuid, unconfirmed(state), former_name=name))
            old = position_of(self._sink._offset_before_rewind()) if highest else 0
            is_counted = any(after < old <= until for after, until in self._file.retracted)
            return last if is_counted else max(last, old)
        except SinkUnavailable as error:
            if uuid == self._queue.uuid or not _is_deleted(error):
                raise
            return 0

    def _watch_forgotten(self, state: State) -> list[Watch]:
        """Return a watch for records sent under the former name that the ledger does not list.

        If the queue's disk is rolled back to a snapshot, the ledger no longer lists the records
        that were sent after the snapshot, and the sink may have the only copies. The result is
        empty if `--name` has not changed or there are no such records.
        """
        before, uuid, after = self._file.state, self._queue.uuid, self._ledger.end
        if before.name in ("", state.name):
            return []
        try:
            last = position_of(self._open(uuid, unconfirmed(state), former_name=before.name))
        except SinkError as error:
            # Handle only a temporary error here. A missing stream or denied access is reported by
            # `_check_bases()`, when it checks the records that the ledger lists under the former
            # name.
            temporary = isinstance(error, SinkUnavailable) and not _is_deleted(error)
            if temporary and before.sink == state.sink:
                error.args = (f"{error} ({messages.FORMER_NAME.format(before.name)})",)
                self._require_skip(error, state, messages.UNREADABLE.format(before.name))
            return []
        # Rolling back the queue's disk begins a new epoch, so the forgotten records cannot have the
        # queue's current epoch. If the sink's last record has it, that record must come from
        # another writer.
        epoch, current = offset_of(last)[0], self._queue._counter_stats().epoch
        if last <= after or epoch == current:
            return []
        records = count_possible(possibly_sent(self._queue, after, last))
        if epoch > current:
            # The rollback has returned the queue to a lower epoch than that of the sink's last
            # record. Start the range in the record's epoch, so that it excludes the queue's new
            # items.
            after = position_of((epoch, offset_of(after)[1]))
        return [Watch(after, last, records, state.sink, uuid, before.name)]

    def _find_originals(self, state: State) -> Originals:
        """After a restore, look for the records that were sent since the backup."""
        before = self._file.state
        originals = Originals(before, state, self._ledger.confirmed, self._run.offsets.ancestors)
        if not self._sink._shared_with_backups:
            for uuid, name in originals.places:
                # `_check_bases()` reports a refusal if the original is known to have used the sink.
                with suppress(SinkRefused):
                    originals.note_last(uuid, name, self._look_up(uuid, state, name, highest=True))
        return originals

    def _departures(self) -> Departures:
        """Return the saved `Base` ranges of each destination used so far, including the last run's.

        A base is a range of sent records that a destination does not store under the queue's
        current UUID and name.
        """
        return depart(self._file.departures, *self._file.state.target, self._file.bases)

    def leave(self) -> None:
        """Remember the previous destination's `Base` ranges and receipt, before switching from it.

        They are needed if the forwarder returns to that destination. The caller must save the state
        file.
        """
        file, before = self._file, self._file.state
        file.set_departures(self._departures())
        if before.receipt and before.origin == self._run.offsets.first_epoch:
            receipt = NO_EVIDENCE if before.in_doubt or before.missing else before.receipt
            file.leave(LastReceipt(self._key(before.target), receipt, position_of(before.offset)))

    def save_doubt(self) -> int:
        """After the sink is refused, make the next run remember any possible loss that it reported.

        Return the value that the caller must merge into `State.in_doubt`, the field of the state
        file that makes the next run require --acked:

        - If the sink has reported no possible loss, return 0.
        - If this run's sink is known to be a different database from the last run's, return 0,
          because `State.in_doubt` describes the last run's sink. Instead, durably erase the saved
          receipt of this run's sink, so that the next run that uses it requires --acked again.
        - Otherwise, return a value that identifies which of the queue's UUIDs and names the
          possible loss affects.
        """
        if not (self._is_elsewhere and self.questions.doubt):
            return self.questions.doubt
        self._file.leave(LastReceipt(self._key(self.target), NO_EVIDENCE))
        self._file.save(self._file.state)
        self._file.sync_or_discard_journal()
        return 0

    def _key(self, target: tuple[str, str]) -> str:
        """Return the key under which the state file saves the receipt of a former destination.

        `target` is the hash of the sink's address and the queue's name in that sink.
        """
        return " ".join([*target, self._queue.uuid])

    def _has_records(self, state: State, base: Base) -> bool:
        with suppress(SinkError):
            return bool(self._open(base.uuid, unconfirmed(state), former_name=base.name))
        self._open(self._queue.uuid, unconfirmed(state))  # This raises if the whole sink is down.
        return False

    def _choice(self, problem: str) -> str | None:
        """Return the value of --acked if it applies to a possible loss, or else None.

        `problem` is the summary of that loss. "resend" applies to every possible loss. "skip"
        applies to those that earlier runs have reported. If they have reported none and the
        destination is unchanged, "skip" applies to the first one that this run finds.
        """
        self.questions, choice = self.questions.ask(problem)
        if choice:
            self._run.on_choice(problem)
        return choice

    def _answer_sink(
        self,
        uuid: str,
        name: str,
        after: Position,
        doubt: Doubt = Doubt.UNREAD,
        extent: str = "",
        rewind: _Rewind | None = None,
    ) -> str | None:
        """Implement `Source.acked`: note a possible loss, and return the value of --acked or None.

        The loss concerns the records after the position `after` that were sent under `uuid` and
        `name`. Only a built-in sink passes the last three arguments. `doubt` is the kind of loss.

        `extent` describes which items may be lost. --acked skip does not apply if this text differs
        from the one that an earlier run reported. A sink should therefore choose a text that does
        not change while programs read from the sink.

        A sink passes the function `rewind` if it resets its offset as soon as this method returns
        "resend". `rewind(verify, records)` returns the position up to which the sink's records do
        not need to be resent. Its arguments are:

        - `verify`: A function that computes that position from the offsets of the sink's records,
          in ascending order.
        - `records`: The sent records that the queue still stores, which the sink can compare with
          its own copies.
        """
        has_ledger = bool(self._file.state.sink) and not self._file.bases_lost
        self._sink_problem = doubt.summary(name, uuid, extent)
        self.questions, choice = self.questions.ask_for_sink(doubt, uuid, name, has_ledger, extent)
        # The sink resets its offset as soon as this method returns "resend". If --strict forbids
        # the resend because the queue no longer has some of the items, raise before that happens.
        if choice == "resend" and rewind:
            verify = partial(history.verified_until, self._queue, self._ledger)
            records = self._records_between(0, self._ledger.confirmed)
            self._require_resendable(max(after, rewind(verify, records)))
        # A file's checkpoint keeps the evidence of the original's later records, so a file sink
        # needs no `Watch` for them until they are to be counted as lost.
        is_pending = self._sink._shared_with_backups and choice != "resend"
        if self.originals and doubt is not Doubt.FORMER_PRIMARY and not is_pending:
            self.originals.note_doubt(uuid, name, doubt, self._sink._count_after_receipt(), choice)
        if choice:
            self._run.on_choice(self._sink_problem)
        return choice

    def accept(self) -> None:
        """Make `count_missing_after()` count the records under the queue's current name and UUID.

        Call this method after the state file has been updated to describe the open sink.
        """
        self._sent_range = end_of(self._file.bases), NO_END

    def take_removed(self) -> int:
        """Return how many records the sink deleted before its readers had processed them.

        The call resets that number, so the caller must count those records as lost.
        """
        removed, self._removed_unread = self._removed_unread, {}
        return sum(removed.values())

    def count_missing_after(self, error: SinkError) -> int:
        """Return how many confirmed records the sink lacks, according to the offset in `error`.

        Return 0 if `error` has no offset, or if the sink has every record that the queue sent under
        the UUID and name with which the sink was opened.
        """
        position = max(position_of(error._kept), self._sent_range[0])
        concerned = error._kept and position < self._sent_range[1]
        return self._ledger.count_missing(position) if concerned else 0

    def questions_in(self, error: SinkError) -> set[int]:
        """Return the hashes of the possible losses that --acked skip may dismiss in the next run.

        The result includes the possible loss that caused `error`. If the ledger is missing, the
        result also includes the possible losses that the missing ledger causes, and this method
        adds their summaries to the error's message. The operator thus sees everything that "skip"
        will dismiss. If "skip" cannot dismiss `error`, the result is empty.
        """
        questions, state = self.questions, self._file.state
        # If the sink reports a loss in a run that changes --name to a name that the sink has no
        # records for, --acked skip never dismisses that loss.
        if not error._problem or (questions.renaming and questions.doubt):
            return set()
        if questions.acked and not questions.answer(error._problem):
            error.args = (f"{error}. {messages.NOT_ANSWERED}",)
        also = [reconciliation.ledger_problem(self.facts, self._opened_at, self._newest_resolved())]
        if state.missing and not state.sink:
            also.append(Problem.counting(Reason.HIDDEN, state.missing))
        others = [each.summary for each in also if each and each.summary != error._problem]
        for summary in others:
            error.args = (f"{error}. {messages.ALSO_SKIPPED}: {summary}",)
        return {*questions.hashes_for(error._problem), *map(questions.hash_of, others)}

    def _open(
        self, uuid: str, state: State, share: Range = (0, 0), former_name: str = "", **fields: Any
    ) -> Offset | None:
        """Open the sink for the queue with this UUID, and return its sink offset.

        Args:
            uuid: The queue UUID under which the records were sent.
            state: Supplies the name, offset and receipt to pass to the sink.
            share: The range (after, until] of the positions that were sent under this UUID and
                name. The sink sees only that part of the ledger. If it is omitted, the call only
                looks up the offset, and the sink gets neither the ledger nor `Source.notes`.
            former_name: A name to use in place of `state.name`.
            fields: Values that override fields of the `Source`.
        """
        queue = self._queue
        renamed = not former_name and self._file.state.name not in ("", state.name)
        name, host = former_name or state.name, socket.gethostname()
        source = Source(
            uuid, name, host, state.offset, queue._files_uuid, state.receipt, renamed
        )._replace(
            acked=partial(self._answer_sink, uuid, name, share[0]),
            in_doubt=self._is_in_doubt(uuid, name) and bool(state.receipt),
            heartbeat=self._run.heartbeat,
            notes=self._file.notes if any(share) else "",
            annotate=self._annotate,
            # If this call only looks up the sink offset, ignore the sink's reports that it deleted
            # unread records. Such a call passes no `Source.notes`, where the sink keeps track of
            # the deletions that it has already reported, so the sink would report those again.
            write_off=partial(self._note_removed, (uuid, name)) if any(share) else lambda _: True,
            offered=(state.offered_epoch, state.offered_seq),
            sent=partial(self._ledger.between_seqs, *share),
            count_received=partial(count_received, queue, self._sink, self._ledger),
            read_body=self._read_body,
            inherited=0 < share[1] < NO_END,
            new_epoch=0 < state.epoch < queue._counter_stats().epoch,
            sends_as=(state.name, queue.uuid),
            from_backup=bool(self.originals and (uuid, name) in self.originals.places),
        )
        source = source._replace(**fields)
        if queue._encode is not None:
            source = source._replace(decrypted_from=queue.options.codec)
        saved = self._file.state
        # Set `sent_until`, an upper bound on the sequence numbers sent so far. The state file
        # normally has that bound in `offered`, but a loss, rejection or write conflict resets
        # `offered` to zero. In that case, assume that every item in the queue may have been sent.
        if not source.inherited:
            sent_until = (
                saved.offered[1] if saved.offered_seq else queue._counter_stats().next_seq - 1
            )
            source = source._replace(sent_until=sent_until)
        self._sent_range = share if saved.target == state.target else (0, 0)
        descriptors.reserve_standard_streams()
        self._sink_problem = ""
        try:
            with self.limit():
                if not self._sink._is_file:
                    self._sink.close()
                self._sink.open(source)
                last = self._sink.last_offset()
                omissions = load_omissions(self._sink)
        except SinkError as error:
            error._problem = self._sink_problem
            self._opened_at = position_of(error._kept) if error._kept else None
            raise
        self._opened_at = position_of(last)
        self.unverified.update(dict.fromkeys(self._sink.unverified))
        self._omissions.load(omissions, share, position_of(last))
        return last

    def _is_dismissed(self, watch: Watch) -> bool:
        """Return whether --acked skip answers a question about the original queue's records."""
        asked = watch.shared_until and self._is_in_doubt(watch.uuid, watch.name)
        return bool(asked) and self.questions.acked == "skip"

    def _is_in_doubt(self, uuid: str, name: str) -> bool:
        return self._file.state.in_doubt in (ALL_NAMES, scope_of(uuid, name))

    def _read_body(self, offset: Offset) -> bytes | None:
        """Return the body of the sent record at `offset`, or None if the queue no longer has it."""
        position = position_of(offset)
        return next((record.body for record in self._records_between(position - 1, position)), None)

    def _records_between(self, after: Position, until: Position) -> Iterator[Record]:
        """Return the sent records in (after, until] that the queue's files still contain."""
        part = copy(self._ledger)
        part.sink, part.confirmed = after, until
        return history.missing_records(self._queue, part, self._file.state.offered_time)

    def _note_removed(self, key: tuple[str, str], records: int) -> bool:
        """Note that the sink deleted `records` unread records, and return whether it may continue.

        This implements `Source.write_off`. `key` is the queue UUID and name with which the sink is
        open. With --strict, nothing is noted and the result is False.
        """
        if not self._run.strict:
            self._removed_unread[key] = records
        return not self._run.strict

    def _annotate(self, change: Callable[[str], str]) -> bool:
        self._file.annotate(change(self._file.notes))
        self._file.save(self._file.state)
        self._file.sync()
        return self._file.is_saved


def _is_deleted(error: SinkError) -> bool:
    """Return whether the sink has answered that the stream or table does not exist."""
    return error._kept == (0, 0) and not isinstance(error, SinkChanged)
