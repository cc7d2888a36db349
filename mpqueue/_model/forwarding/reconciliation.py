"""Decide how to continue, and how to update the ledger, when the forwarder connects to a sink.

The ledger is the list of the items that were sent to the sink. The module `ledger` states the
invariant that these decisions keep. The functions in this module do not change their arguments.
They perform no I/O, except by calling the `PossiblySent` function that the caller supplies.
`mpqueue.forward.probe` examines a sink and returns a `Probe`. `mpqueue.forward.reconcile` passes
the `Probe` through these steps, and saves the results:

1. `decide()` chooses whether to continue, resend, count a loss or refuse the sink. With --strict, a
   loss stops the run here.
2. `adopt()` edits the ledger so that it describes the sink.
3. `confirm()` records the sink offset. If the sink had confirmed later records, it has lost them,
   and the forwarder resends them. `count_lost()` counts the records that could not be resent, and
   those from step 1.
"""

import enum
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from mpqueue._model.forwarding.bases import Base, Bases, Watch, check_bases, end_of, watches_for
from mpqueue._model.forwarding.destination import Plan
from mpqueue._model.forwarding.forward_file import State
from mpqueue._model.forwarding.ledger import (
    Change,
    Kind,
    Ledger,
    Position,
    Span,
    count_possible,
    invalidated,
    offset_of,
    position_of,
)
from mpqueue._model.forwarding.messages import Problem, Reason, Report
from mpqueue._model.forwarding.questions import Questions
from mpqueue._model.offset import Offset

Range = tuple[Position, Position]
"""The positions in (after, until]."""
PossiblySent = Callable[[Position, Position], list[Span]]
"""A function that returns ledger entries that mark every item in a range as possibly sent."""

_EITHER = "skip", "resend"


class Facts(NamedTuple):
    """The contents of the forwarder's state file before it connects. `before` is the header."""

    before: State
    ledger: Ledger
    possibly_sent: PossiblySent
    bases: Bases = ()
    # Whether the state file has lost its list of the ranges sent under former UUIDs or names.
    bases_lost: bool = False
    is_logd: bool = False
    retracted: Sequence[Range] = ()  # Records that were sent, but later removed from the ledger.
    # Whether the state file has saved the bases of an earlier destination (`Departures`).
    has_departures: bool = False

    @property
    def has_split_history(self) -> bool:
        """Whether some destination may have this queue's later records without the earlier ones.

        That can happen only after a change of destination with `--acked skip`, or after the queue
        was restored from a backup. Both events add a `Base`. The result is also true if the state
        file has lost its `Base` ranges or names no sink, because either event may then have
        happened.
        """
        return bool(self.bases or self.has_departures or self.bases_lost or not self.before.sink)


class Probe(NamedTuple):
    """The results of examining the sink and the queue, on which `decide()` bases its decision."""

    # The state file's header, adapted to this run's sink and to the queue's current name and UUID.
    state: State
    # The ranges that count as sent although they are not stored under the queue's current UUID and
    # name. Any records that the sink has lost were removed from them, and are listed in `gaps`.
    bases: Bases
    last: Offset | None = None  # The offset of the sink's last record under this queue's UUID.
    # The ranges that were sent under a former UUID or name of the queue, and that the sink has
    # lost.
    gaps: Sequence[Range] = ()
    # The ranges in `gaps` for which the sink reported only the first missing record. The sink may
    # still have the later records of such a range.
    inexact_gaps: Sequence[Range] = ()
    # For each former name of the queue under which the sink has lost records (see `gaps`), the
    # error that reports this loss.
    gone: Sequence[Problem] = ()
    # Whether the sink's address or the queue's name has changed, and the new destination has no
    # records from this queue.
    unused: bool = False
    # Whether the sink has ever confirmed a record under the queue's current UUID and name.
    has_sent: bool = False
    next_put: Offset = (0, 0)  # The offset that the queue's next item will get.
    # The first sequence number of the queue's current epoch, or 0 if it is unknown.
    epoch_first_seq: int = 0
    # The next two fields are set only if this queue is not known to have sent the sink's last
    # record (see `is_foreign()`).
    oldest_queued: Position = 0  # A lower bound on the positions of the queued items.
    # Whether the item at the offset `last` is still queued, and was put with a delay.
    last_is_delayed: bool = False
    # Whether the sink's record at `last` differs from the queue's item at that offset.
    last_differs: bool = False
    # If the queue has no ledger, an upper bound on the positions of the acked items. Otherwise 0.
    resolved: Position = 0
    # An upper bound on the positions of the acked items that must be resent although the ledger
    # does not list them, or 0. `decide()` copies it from `resolved` if --acked resend was passed.
    unrecorded: Position = 0
    # Whether this is the first run of a queue that was restored from a backup, and the original
    # queue had sent records.
    restored: bool = False
    # The numbers of records that were removed from the sink before any reader had processed them.
    # There is one number for each UUID and name of the queue under which that happened.
    removed: Sequence[int] = ()
    omitted: Sequence[Range] = ()  # The items that the sink lists as lost or dead-lettered.
    # The items that the sink's server may lack although it has later ones. The forwarder last wrote
    # to that server before the queue's machine rebooted, and the reboot may have rolled the queue's
    # disk back. See `omissions.Reboots`.
    diverged: Sequence[Range] = ()
    # The sink's copy of `State.lost`, the total of records that the forwarder has counted as lost.
    counted: int = 0
    # The number of records that an earlier run counted as lost, but that `State.lost` no longer
    # includes because the queue was rolled back to a snapshot. It is an upper bound.
    forgotten: int = 0
    # Each range of records that is still checked under a former name or UUID of the queue (a
    # `Watch`), and the position up to which the sink still has the records of that range.
    watched: Sequence[tuple[Watch, Position]] = ()

    @classmethod
    def of(cls, plan: Plan) -> Probe:
        """Return the probe that describes `plan` before the sink has been checked."""
        watched = [(each, each.until) for each in plan.watches]
        return cls(plan.state, plan.bases, unused=plan.unused, watched=watched)

    @property
    def position(self) -> Position:
        """The position after which sending resumes."""
        return position_of(self.last) or end_of(self.bases)

    @property
    def overtaken(self) -> list[Range]:
        """The ranges of lost records that cannot be resent, because the sink has later records."""
        end = self.position
        return [(after, min(until, end)) for after, until in self.gaps if after < end]

    def count_missing(self, ledger: Ledger, possibly_sent: PossiblySent) -> int:
        """Return an upper bound on the number of acked items that the sink lacks."""
        ranges = [*self.overtaken, (self.position, position_of(self.state.offset))]
        unrecorded = count_possible(possibly_sent(self.position, self.unrecorded))
        watched, _ = self.review_watches(ledger)
        return ledger.write_off_ranges(ranges).lost + sum(self.removed) + unrecorded + watched

    def review_watches(self, ledger: Ledger) -> tuple[int, list[Watch]]:
        """Count the records that have disappeared from the ranges in `watched`.

        Those ranges were sent under a former name or UUID. Records that are in the ledger are not
        counted, because they were or will be resent under the current name and UUID.

        Return an upper bound on the count, and the parts of the ranges that must still be checked.
        """
        lost, watches = 0, []
        for watch, stored in self.watched:
            stored = max(watch.after, min(stored, watch.until))
            unlisted = partial(watch.unlisted, ledger, self.position)
            total = unlisted(watch.after, watch.until)
            lost += min(total, unlisted(stored, watch.until))
            if watch.after < stored and (total or self.position < stored):
                # The sink has lost the records after `stored`, and they were just added to `lost`.
                # Remove them from both the range and its `records` count. Otherwise, the next check
                # would count them as lost again.
                listed = count_possible(ledger.between(watch.after, stored))
                records = min(watch.records, listed + min(total, unlisted(watch.after, stored)))
                watches.append(watch._replace(until=stored, records=records))
        return lost, watches


class Options(NamedTuple):
    """The options that apply to one connection: --acked, --trust-backup and --check."""

    questions: Questions
    trust_backup: bool = False
    checking: bool = False  # Whether the forwarder only checks the sink, and will send nothing.


class Action(enum.Enum):
    """What the forwarder does with a sink that it has probed."""

    CONTINUE = enum.auto()
    # Resend the records after the sink offset. Those that the queue no longer stores count as lost.
    RESEND = enum.auto()
    # Apply `Outcome.loss`, which counts records as lost, and then resend any other missing records.
    COUNT_LOSS = enum.auto()
    REFUSE = enum.auto()


class Outcome(NamedTuple):
    """The result of `decide()`."""

    # The `Probe` that was passed to `decide()`. With --acked resend, this copy can treat more
    # records as missing, so that they are resent.
    found: Probe
    questions: Questions
    report: Report
    refusal: Problem | None = None
    # Whether `refusal` is a possible loss, which the operator can dismiss by passing --acked skip
    # in the next run.
    is_question: bool = False
    answered: tuple[Problem, ...] = ()  # The possible losses that --acked has answered.
    # The ranges that are treated as missing although the sink may have them. The caller marks them
    # as `Kind.PRESUMED`, so that their loss is reported as an upper bound.
    doubted: tuple[Range, ...] = ()
    loss: Change = Change(0, 0)  # The ledger edit that counts unrecoverable records as lost.
    # The ranges of records that later connections must keep checking under the queue's former names
    # or UUIDs.
    watches: Sequence[Watch] = ()

    @property
    def action(self) -> Action:
        if self.refusal or self.loss.lost:
            return Action.REFUSE if self.refusal else Action.COUNT_LOSS
        end = max(position_of(self.found.state.offset), self.found.unrecorded)
        return Action.RESEND if self.found.position < end else Action.CONTINUE

    def asking(self, problem: Problem, allowed: Sequence[str]) -> Outcome:
        """Return a copy of this outcome that lists `problem` as answered or as the refusal.

        `problem` is a possible loss. It is added to `answered` if --acked applies to it and the
        option's value is in `allowed`. Otherwise, it becomes the `refusal`, which stops the run.
        """
        questions, choice = self.questions.ask(problem.summary)
        if choice in allowed:
            return self._replace(questions=questions, answered=(*self.answered, problem))
        return self._replace(questions=questions, refusal=problem, is_question=True)


def decide(facts: Facts, found: Probe, options: Options, report: Report) -> Outcome:
    """Decide whether to continue with a sink, resend records, count a loss or refuse the sink.

    `facts` comes from the state file, and `found` from examining the sink. `report` determines the
    wording of warnings about lost records. The result has an updated copy of it.
    """
    questions, acked = options.questions, options.questions.acked
    outcome = Outcome(found, questions, report, _mismatch(facts, found, acked))
    for problem, allowed in _ambiguities(facts, found):
        outcome = outcome if outcome.refusal else outcome.asking(problem, allowed)
        if acked == "resend" and problem.reason in (Reason.UNRECORDED, Reason.PARTLY_UNRECORDED):
            found = found._replace(unrecorded=found.resolved)
    if outcome.refusal or options.checking:
        return outcome._replace(found=found)

    doubted = list(found.inexact_gaps)
    _, watches = found.review_watches(facts.ledger)
    if found.restored and not options.trust_backup:
        # After the backup, the original queue may have counted records as lost and sent later ones.
        # The sink offset does not reveal such a loss, so require "resend" and treat every record
        # from before the backup as missing. Do not accept "skip", which would also ignore a loss
        # that the sink shows now. An operator who knows that the original queue found no loss can
        # pass --trust-backup instead.
        if acked != "resend":
            return outcome._replace(refusal=Problem(Reason.RESTORED))
        outcome = outcome._replace(answered=(*outcome.answered, Problem(Reason.RESTORED)))
        named = tuple(base._replace(name=base.name or found.state.name) for base in found.bases)
        watches += watches_for(facts.ledger, named, 0, found.state.sink)
        bases, _ = check_bases(found.bases, lambda base: (0, 0))
        doubted.append(gap := (end_of(bases), position_of(found.state.offset)))
        found = found._replace(bases=bases, gaps=(gap,))
    renamed = questions.renaming or (
        questions.switching and facts.before.name != found.state.name and not found.last
    )
    if acked == "resend" and (questions.doubt or renamed):
        # These records will be resent although the sink may still have them: either the sink only
        # suspected a loss, or it stores them under the queue's former name. If some cannot be
        # resent, report their number as an upper bound.
        doubted += *found.overtaken, (found.position, facts.ledger.confirmed)
    doubted = [(after, until) for after, until in doubted if after < until]
    facts = facts._replace(ledger=facts.ledger.copy())
    for each in doubted:
        facts.ledger.apply(facts.ledger.weaken(*each, Kind.PRESUMED))

    loss, hidden, report = _assess(facts, found, questions, report)
    outcome = outcome._replace(found=found, report=report, doubted=tuple(doubted), loss=loss)
    outcome = outcome._replace(watches=watches)
    if not hidden:
        return outcome
    # One question remains: the new sink may lack `hidden` records that the previous sink lacked.
    # First clear `doubt`, the flag for a possible loss that the current sink has reported, because
    # --acked has already answered that report.
    outcome = outcome._replace(questions=outcome.questions._replace(doubt=0))
    return outcome.asking(Problem.counting(Reason.HIDDEN, hidden), _EITHER)


def _mismatch(facts: Facts, found: Probe, acked: str | None) -> Problem | None:
    """Return a reason to refuse the sink because of its offset, or None.

    For example, the sink ends with an item that this queue never sent, or it is a new, empty
    destination and --acked was not passed.
    """
    if found.unused and acked is None:
        if lost := facts.ledger.write_off_ranges(found.gaps).lost:
            return Problem.counting(Reason.RENAMED_AFTER_LOSS, lost)
        return unused_sink(facts.before, found.state)
    if (last := found.last) is None:
        return None
    if last >= found.next_put:
        later = last[0] > found.next_put[0]
        return Problem(Reason.LATER_EPOCH if later else Reason.BEYOND_NEWEST, last)
    if found.last_differs:
        return Problem(Reason.NEVER_SENT, last)
    # If this queue did not send the sink's last record, resuming after that record could skip
    # queued items. There is no such risk if the record is older than the last confirmed one,
    # because the ledger shows which of the items up to the confirmed one still have to be sent.
    is_older = found.has_sent and last < (found.state.epoch, found.state.seq)
    if is_foreign(facts, found) and not is_older and found.oldest_queued <= position_of(last):
        return Problem(Reason.NEVER_SENT, last)
    if not facts.is_logd and _reuses_numbers(facts.ledger, found, last):
        return Problem(Reason.REUSED, last)
    return None


def _reuses_numbers(ledger: Ledger, found: Probe, last: Offset) -> bool:
    """Return whether a later epoch of the queue starts at or below the sequence number in `last`.

    `last` is the offset of the sink's last record.

    Sequence numbers are not reused after a power cut, but they can be after the queue's disk is
    rolled back to a snapshot. A sink finds lost records by their sequence numbers, so an old record
    500 would hide the loss of a new record 500. logd counts lines instead, and is not affected.
    """
    starts = [offset_of(span.first) for span in ledger.spans]
    if found.epoch_first_seq:
        starts.append((found.next_put[0], found.epoch_first_seq))
    return any(epoch > last[0] and 0 < seq <= last[1] for epoch, seq in starts)


def _ambiguities(facts: Facts, found: Probe) -> Iterator[tuple[Problem, Sequence[str]]]:
    """Yield each possible loss that requires --acked, and the --acked values that can answer it.

    Some losses accept only "skip". They concern records before the sink's last one (`found.last`),
    which cannot be resent because a sink accepts records only in order.
    """
    if found.last:
        # Another copy of this queue may have written the sink's last record. If the sink had lost
        # records of this queue before that write, its offset no longer reveals the loss.
        if found.has_sent and is_foreign(facts, found):
            yield Problem(Reason.FOREIGN, found.last), ["skip"]
        yield from ((problem, _EITHER) for problem in found.gone)
    confirmed = [(after, min(until, facts.ledger.confirmed)) for after, until in found.diverged]
    if doubted := sum(count_possible(facts.ledger.between(*each)) for each in confirmed):
        yield Problem.counting(Reason.DIVERGED, doubted), ["skip"]
    if problem := ledger_problem(facts, position_of(found.last), found.resolved):
        yield problem, ["skip"] if found.last and problem.reason is Reason.NO_LEDGER else _EITHER


def unused_sink(before: State, state: State) -> Problem:
    """Return the error for a new sink address or queue name that has no records of this queue."""
    return Problem(Reason.UNUSED, ("name" if before.name != state.name else "address",))


def gone(base: Base, uuid: str) -> Problem:
    """Return the error that says that the records sent under the name `base.name` are gone.

    `uuid` is the queue's current UUID. If `base.uuid` differs, the error adds that the records were
    sent before the queue was restored from a backup.
    """
    return Problem(Reason.GONE if base.uuid == uuid else Reason.GONE_BEFORE_RESTORE, (base.name,))


def ledger_problem(facts: Facts, position: Position | None, resolved: Position) -> Problem | None:
    """Return why a missing or outdated ledger requires --acked, or None if it does not.

    `position` is the sink offset, or None if it is unknown. If the queue has no ledger, `resolved`
    is an upper bound on the positions of the acked items.
    """
    if facts.before.sink:
        missing = facts.bases_lost
    elif position is None:
        missing = bool(facts.before.sent)
    elif offset_of(resolved)[1] > offset_of(position)[1]:
        return Problem(Reason.PARTLY_UNRECORDED if position else Reason.UNRECORDED)
    else:
        missing = bool(position) and not facts.is_logd
    return Problem(Reason.NO_LEDGER) if missing else None


def is_foreign(facts: Facts, found: Probe) -> bool:
    """Return whether the sink ends with an item that this queue is not known to have sent."""
    if found.last is None:
        return False
    ledger, state, position = facts.ledger, found.state, position_of(found.last)
    if facts.before.origin == state.origin and any(a < position <= b for a, b in facts.retracted):
        # This queue did send the record, and later removed it from the ledger, for example as lost.
        # A failover has brought it back.
        return False
    if position <= ledger.confirmed:
        # Even below the confirmed offset, the ledger may show that this queue never sent the item.
        # A copy of the queue may then have sent it. Skip this test for logd, whose offset is only
        # estimated by counting lines.
        own = end_of(facts.bases) < position < ledger.confirmed and not facts.is_logd
        return state.offset is None or (own and ledger.may_be_foreign(position))
    # Do not trust unconfirmed ledger entries that were restored from a backup. The original queue
    # may have dead-lettered those items instead of sending them.
    if facts.before.origin != state.origin:
        return True
    # A delayed item that is still queued may be this queue's own although the ledger lacks it.
    # Suppose that the item was sent and acked, and a power cut then undid both the ack and the
    # ledger entry. The reconstructed ledger does not list delayed items that are still queued.
    delayed = found.last_is_delayed and found.last <= state.offered
    return not (delayed or ledger.explains(position))


def _assess(
    facts: Facts, found: Probe, questions: Questions, report: Report
) -> tuple[Change, int, Report]:
    """Count the records that the sink lacks and that can no longer be resent.

    Return three values:

    - The ledger change that counts those records as lost.
    - The number of records that the previous sink lacked and the new one may lack too. If it is
      nonzero, the forwarder continues only with --acked.
    - The updated `report`.
    """
    before, ledger = facts.before, facts.ledger
    in_doubt, resend = bool(questions.doubt), questions.acked == "resend"
    loss, hidden = ledger.write_off_ranges(found.overtaken), 0
    switched = before.target != found.state.target
    new_sink = switched or (report.new_sink and ledger.sink < ledger.confirmed)
    report = report._replace(new_sink=new_sink, by_choice=in_doubt and resend)
    if loss.lost and not found.restored:
        report = report.overtaken()
    # The destination has changed. Also count the records that the previous sink lacked, if the new
    # one will not receive them.
    if switched:
        missing, skips = before.missing, bool(found.bases) and not found.bases[-1].uuid
        if before.in_doubt and (skips or (before.sink != found.state.sink and not in_doubt)):
            # The previous sink reported a possible loss, and the forwarder can no longer find out
            # which records were affected. Assume that all confirmed records were.
            missing = max(missing, ledger.count_missing(0))
        if skips:  # The operator chose to skip the acked items.
            report = report._replace(skips=bool(missing))
        elif not (facts.has_split_history or before.in_doubt):
            # No sink can have later records without the earlier ones, so the new sink's offset
            # shows exactly which records must be resent.
            missing = 0
        else:  # The new sink may have later records and still lack those that the old one lacked.
            hidden = max(0, missing - found.count_missing(ledger, facts.possibly_sent))
            missing = hidden if resend else 0
            report = report.overtaken() if missing else report
        # `missing` is only an upper bound on the loss, because another sink may have those records.
        loss = loss._replace(lost=loss.lost + missing, exact=False)
    if watched := found.review_watches(ledger)[0]:
        loss, report = loss._replace(lost=loss.lost + watched, exact=False), report.recounted()
    if found.forgotten:
        loss = loss._replace(lost=loss.lost + found.forgotten, exact=False)
        report = report.rolled_back(facts.is_logd)
    return loss, hidden, report


def adopt(
    facts: Facts, found: Probe, unproven: Sequence[Range]
) -> tuple[list[Change], Position, State]:
    """Work out how to update the ledger and the state file's header to match the open sink.

    Return the changes to the ledger, its new confirmed position, and the new header.

    `unproven` has the ranges of queued items that the sink may lack although it has later ones.
    """

    def apply(change: Change) -> None:
        changes.append(change)
        ledger.apply(change)

    changes: list[Change] = []
    before, ledger, possibly_sent = facts.before, facts.ledger.copy(), facts.possibly_sent
    foreign = is_foreign(facts, found)
    # Take `lost` and `unreported` from `before`. logd can increase these counts while its output
    # file is being examined, and `found.state` was copied before that.
    state = found.state._replace(lost=before.lost, unreported=before.unreported, in_doubt=0)
    # The queue was just restored, so no batch has passed over an item under its new UUID.
    if before.origin < state.origin:
        state = state._replace(passed=0)
    confirmed = position_of(state.offset)
    if foreign or before.origin < state.origin or confirmed < ledger.confirmed:
        apply(Change(confirmed, ledger.end))
    ledger.confirmed = confirmed
    # The ledger does not cover two ranges: the items up to a sink record that this queue did not
    # send, and the acked items up to `unrecorded`. Add both as possibly sent.
    for until in (found.position if foreign else 0, found.unrecorded):
        if until > ledger.confirmed:
            apply(Change(ledger.confirmed, until, possibly_sent(ledger.confirmed, until)))
            ledger.confirmed = until
    # The sink may lack the queued items in `unproven`. Mark those ranges as only partly sent, so
    # that the forwarder does not ack the items on the assumption that the sink has them.
    for each in unproven:
        if (change := ledger.weaken(*each, Kind.SUMMARY)).spans:
            apply(change)
    # The sink stores a copy of the count of lost items (`found.counted`). After a rollback of the
    # queue, that copy is higher than `state.lost`. Raise `state.lost` to match, so that the next
    # run does not report the same loss again. Subtract `found.forgotten`, because the caller adds
    # that number when it applies `Outcome.loss`.
    if found.counted > state.lost or found.forgotten:
        state = state._replace(lost=max(state.lost, found.counted - found.forgotten))
        # The sink lists the items in `found.omitted` as missing. Change their ledger entries to
        # `Kind.SUMMARY` (not known to be sent), so that the next run does not count them as lost
        # again. `Kind.PRESUMED` is enough for logd, which compares only the totals of lost items.
        for each in found.omitted:
            apply(ledger.weaken(*each, Kind.PRESUMED if facts.is_logd else Kind.SUMMARY))
    return changes, ledger.confirmed, state


def confirm(state: State, ledger: Ledger, position: Position, receipt: int) -> State:
    """Return the state file's new header, given that the sink's last record is at `position`.

    `receipt` is the sink's current value for detecting a loss. Call this function before
    `ledger.advance()`, because this function needs the old confirmed position.
    """
    # If the sink has lost confirmed records, flag the receipt so that the next run knows of the
    # loss. Writes by other clients could raise the sink offset again and hide the loss.
    receipt = invalidated(receipt) if position < ledger.confirmed else receipt
    sent = state.sent + count_possible(ledger.between(ledger.confirmed, position))
    epoch, seq = offset_of(max(ledger.confirmed, position))
    missing = ledger.count_missing(position)
    return state._replace(epoch=epoch, seq=seq, sent=sent, receipt=receipt, missing=missing)


def count_lost(state: State, ledger: Ledger, lost: int) -> State:
    """Return a copy of the header `state` that counts `lost` more records as lost.

    The caller must already have removed those records from `ledger`.
    """
    epoch, seq = offset_of(ledger.confirmed)
    state = state._replace(epoch=epoch, seq=seq, missing=ledger.count_missing(ledger.sink))
    # Reset `offered`, the offset of the last item that may have been sent. After a power cut, the
    # ledger is reconstructed up to that offset. Without the reset, the lost records would reappear
    # in the ledger and be counted as lost a second time.
    return state.losing(lost)._replace(offered_epoch=0, offered_seq=0)
