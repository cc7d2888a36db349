"""The decisions that keep the invariant of `mpqueue._model.ledger` when the forwarder connects.

The ledger is the list of the items that were sent to the sink. The functions in this module do not
change their arguments. They perform no I/O, except by calling the `PossiblySent` function that the
caller supplies. `mpqueue.forward.probe` examines a sink and returns a `Probe`.
`mpqueue.forward.reconcile` passes the `Probe` through these steps, and saves the results:

1. `doubted()` finds the records that `--acked resend` treats as missing, although the sink may
   still have them.
2. `assess()` counts the records that can no longer be resent, and decides whether the count is
   exact and whether the operator must choose. With --strict, a loss stops the run here.
3. `adopt()` edits the ledger so that it describes the sink.
4. `confirm()` records the sink offset. If the sink had confirmed later records, it has lost them,
   and the forwarder resends them. `count_lost()` counts the records that could not be resent, and
   those from step 2.

A question is a possible loss that stops the forwarder until the operator answers it with `--acked
resend` or `--acked skip`. "resend" answers every question, because the items are then sent again or
counted as lost. "skip" can hide a loss, so its scope is limited:

I1  "skip" answers the questions that earlier runs have reported for this address and name since the
    last successful connection. `StateFile.questions` lists them.
I2  If the address or name has changed, "skip" also answers whether the new destination needs the
    acked items. If neither has changed and no question has been reported, "skip" answers the first
    question that arises.
I3  In a run that switches to an unused name, "skip" never dismisses a loss that the sink reports.
I4  If the ledger is missing, every error that asks for --acked reports that problem too, so that
    one "skip" can answer both questions.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from typing import NamedTuple

from mpqueue._model.forward_file import State
from mpqueue._model.ledger import (
    Bases,
    Change,
    Kind,
    Ledger,
    Position,
    Span,
    count_possible,
    end_of,
    invalidated,
    offset_of,
    position_of,
)
from mpqueue._model.offset import Offset
from mpqueue._util.plural import count

Range = tuple[Position, Position]
"""The positions in (after, until]."""
PossiblySent = Callable[[Position, Position], list[Span]]
"""A function that returns ledger entries that mark every item in a range as possibly sent."""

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


class Questions(NamedTuple):
    """The facts that determine which questions `--acked skip` may answer in this run (I1 to I3).

    A question is a possible loss that stops the forwarder until the operator passes --acked.
    """

    # The hashes of the questions that "skip" answers.
    skippable: frozenset[int]
    switching: bool = False  # Whether the address or name has changed since items were sent.
    # Whether the address is unchanged, but the name is new and the sink has no items under it.
    renaming: bool = False
    # Nonzero if the sink has reported a possible loss. The value identifies the affected name in
    # the same way as `State.in_doubt`.
    doubt: int = 0

    def asking(self, question: int) -> Questions:
        """Return a copy in which "skip" answers `question`, if rule I2 allows that.

        The rule allows it only for the run's first question, and only if earlier runs have reported
        none. It does not apply after a change of address or name, because "skip" then already
        answers whether the new destination needs the acked items.
        """
        return self if self.switching else self.reserving(question)

    def reserving(self, question: int) -> Questions:
        """Return a copy in which "skip" answers `question`, unless it already answers others."""
        return self._replace(skippable=self.skippable or frozenset({question}))


class Probe(NamedTuple):
    """What a connection has found out about a sink."""

    state: State  # The saved state, adapted to the current sink, name and UUID.
    bases: Bases  # The ranges sent under a former UUID or name, without the lost records.
    last: Offset | None  # The offset of the sink's last record under this queue's UUID.
    gaps: Sequence[Range] = ()  # The lost records that were sent under a former UUID or name.
    # If the ledger does not cover the acked items and --acked resend was passed, the position of
    # the last acked item. Otherwise 0.
    unrecorded: Position = 0
    # Whether this is the first run of a queue that was restored from a backup, and the original
    # queue had sent records.
    restored: bool = False
    in_doubt: bool = False  # Whether the sink has reported a possible loss.
    renaming: bool = False  # Whether the queue has a new, unused name at the same address.
    # For each UUID and name, the number of records that were removed from the sink before any
    # reader had processed them.
    removed: Sequence[int] = ()
    omitted: Sequence[Range] = ()  # The items that the sink lists as lost or dead-lettered.
    counted: int = 0  # The queue's total of lost records, as last stored in the sink.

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
        return ledger.write_off_ranges(ranges).lost + sum(self.removed) + unrecorded


class Facts(NamedTuple):
    """The inputs that `assess()` and `adopt()` have in common."""

    before: State  # The state that was saved for the previous connection.
    ledger: Ledger
    found: Probe
    # The number of lost records that `before.lost` no longer includes, because the queue was rolled
    # back to a snapshot.
    forgotten: int
    possibly_sent: PossiblySent


class Report(NamedTuple):
    """The details that the forwarder needs in order to describe lost records to the operator."""

    exact: bool = True  # Whether the count in the next warning is exact, and not an upper bound.
    total_exact: bool = True  # Whether the total of lost records in `State.unreported` is exact.
    # Whether records are resent because the operator answered a possible loss with --acked resend.
    # The sink may then still have them.
    by_choice: bool = False
    new_sink: bool = False  # Whether the sink's address or the queue's name has changed.
    skips: bool = False  # Whether --acked skip has abandoned records that the previous sink lost.
    rejected: int = 0  # The number of resent records that the sink rejected on this connection.
    advice: str = _RETAIN  # The remedy that the next warning recommends.

    def counting(self, change: Change) -> Report:
        """Return a copy whose counts become upper bounds if `change` has an inexact count."""
        # If `change.exact` is false, the sink may never have had some of these records. Report the
        # next loss as an upper bound even if this change only resends them, because a resent record
        # that the sink rejects is counted as lost.
        exact = self.exact and (change.exact or not (change.lost or change.spans))
        return self._replace(exact=exact).bounded(exact or not change.lost)

    def bounded(self, exact: bool) -> Report:
        """Return a copy that reports the total loss as an upper bound, unless `exact` is true."""
        return self._replace(total_exact=self.total_exact and exact)

    def restored(self) -> Report:
        """Return a copy with the advice for lost records that were sent before a backup was made.

        The default advice is to set `retain`. That would not help a restored queue, because a
        backup omits acked items.
        """
        return self._replace(advice=_NOT_IN_BACKUP) if self.advice == _RETAIN else self

    def warned(self) -> Report:
        """Return a copy for the next warning, after the losses so far have been reported."""
        return self._replace(exact=True, skips=False, advice=_RETAIN)

    def describe(self, lost: int, exact: bool, resendable: int, strict: bool, retain: float) -> str:
        """Return the message for `lost` records that cannot be resent.

        `resendable` is the number of other missing records, which can still be resent.
        """
        if self.skips:
            return f"--acked skip loses at most {count(lost, 'item')} that the previous sink lacked"
        advice = _NOT_RETAINED.format(retain) if self.advice == _RETAIN and retain else self.advice
        if rejected := min(lost, self.rejected):
            remedy = (
                "change the sink's constraint or limit, and run the forwarder again"
                if strict
                else "use --strict to stop before a rejected item is counted as lost"
            )
            others = f". For the other items: {advice}" if lost > rejected else ""
            advice = f"it rejected {count(rejected, 'resent item')}; {remedy}{others}"
        if resendable:
            advice = (
                f"the other {resendable} of the {lost + resendable} missing items can still be "
                f"resent by a run without --strict; {advice}"
            )
        verb = "lacks" if self.new_sink else "lost"
        items = f"{count(lost, 'item')} that could not be resent"
        return f"the sink {verb} {items if exact else at_most(items)}; {advice}"


def at_most(loss: str) -> str:
    """Mark a phrase that begins with a number of lost items as an upper bound."""
    return f"at most {loss} (the exact number is unknown)"


def doubted(ledger: Ledger, found: Probe, acked: str | None) -> list[Range]:
    """Return the ranges that --acked resend treats as missing, although the sink may have them.

    The sink may have the records if it only suspected a loss, or if it stores them under a former
    name. Any loss in these ranges is therefore reported as an upper bound.
    """
    if acked != "resend" or not (found.in_doubt or found.renaming):
        return []
    ranges = *found.overtaken, (found.position, ledger.confirmed)
    return [(after, until) for after, until in ranges if after < until]


def assess(
    facts: Facts, report: Report, acked: str | None, is_logd: bool
) -> tuple[Change, int, Report]:
    """Count the records that the sink lacks and that can no longer be resent.

    Returns:
        Three values. The first is the change that counts the records as lost. The second is the
        number of records that the previous sink lacked and the new one may lack too. If it is
        nonzero, the forwarder continues only with --acked. The third is the updated `report`.
    """
    before, ledger, found, forgotten, possibly_sent = facts
    loss, hidden = ledger.write_off_ranges(found.overtaken), 0
    switched = before.target != found.state.target
    new_sink = switched or (report.new_sink and ledger.sink < ledger.confirmed)
    report = report._replace(new_sink=new_sink, by_choice=found.in_doubt and acked == "resend")
    # The destination has changed. Also count the records that the previous sink lacked, if the new
    # one will not receive them.
    if switched:
        missing, skips = before.missing, bool(found.bases) and not found.bases[-1].uuid
        if before.in_doubt and (skips or (before.sink != found.state.sink and not found.in_doubt)):
            # The previous sink reported a possible loss, which can no longer be checked.
            missing = max(missing, ledger.count_missing(0))
        if skips:  # The operator chose to skip the acked items.
            report = report._replace(skips=bool(missing))
        else:  # The new sink has later records, but that does not prove that it has these.
            hidden = max(0, missing - found.count_missing(ledger, possibly_sent))
            missing = hidden if acked == "resend" else 0
        # The count is only an upper bound, because another sink may have the records.
        loss = loss._replace(lost=loss.lost + missing, exact=False)
    if forgotten:
        loss = loss._replace(lost=loss.lost + forgotten, exact=False)
        report = report._replace(advice=_ROLLED_BACK if is_logd else f"{_ROLLED_BACK}; {_RESEND}")
    return loss, hidden, report


def adopt(
    facts: Facts, foreign: bool, unproven: Sequence[Range]
) -> tuple[list[Change], Position, State]:
    """Work out how to update the ledger and the state so that they describe the open sink.

    Return the changes to the ledger, its new confirmed position, and the new state.

    `foreign` is true if this queue did not send the sink's last record. `unproven` has the ranges
    of queued items that the sink may lack although it has later ones.
    """

    def apply(change: Change) -> None:
        changes.append(change)
        ledger.apply(change)

    changes: list[Change] = []
    before, ledger, found, forgotten, possibly_sent = facts
    ledger = copy(ledger)
    ledger.spans = ledger.spans.copy()
    # Take the loss counts from `before`, because logd's sink can increase them during a probe.
    state = found.state._replace(lost=before.lost, unreported=before.unreported, in_doubt=0)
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
    # After a rollback of the queue, the sink has a higher count of lost items than the queue. Adopt
    # the sink's count, so that the next run does not report the same loss again. `forgotten` is
    # subtracted here because it is part of the loss from assess().
    if found.counted > state.lost:
        state = state._replace(lost=found.counted - forgotten)
        for each in found.omitted:
            apply(ledger.weaken(*each, Kind.PRESUMED))
    return changes, ledger.confirmed, state


def confirm(state: State, ledger: Ledger, position: Position, receipt: int) -> State:
    """Return the state to save for a sink whose last record is now at `position`.

    Call this function before `ledger.advance()`, because it needs the old confirmed position.
    """
    # If the sink has lost confirmed records, save that fact by invalidating the receipt. The sink
    # might not detect the loss again after other clients write to it.
    receipt = invalidated(receipt) if position < ledger.confirmed else receipt
    sent = state.sent + count_possible(ledger.between(ledger.confirmed, position))
    epoch, seq = offset_of(max(ledger.confirmed, position))
    missing = ledger.count_missing(position)
    return state._replace(epoch=epoch, seq=seq, sent=sent, receipt=receipt, missing=missing)


def count_lost(state: State, ledger: Ledger, lost: int) -> State:
    """Return the state after `lost` confirmed records were removed from the ledger."""
    epoch, seq = offset_of(ledger.confirmed)
    state = state._replace(epoch=epoch, seq=seq, missing=ledger.count_missing(ledger.sink))
    # Reset `offered`, the offset of the last item that may have been sent. After a power cut, the
    # ledger is reconstructed up to that offset. Without the reset, the lost records would reappear
    # in the ledger and be counted as lost a second time.
    return state.losing(lost)._replace(offered_epoch=0, offered_seq=0)
