"""Decide where to resume after the sink's address, or the queue's name or UUID, has changed.

A *destination* is a sink's address together with the queue's name in that sink. The functions in
this module perform no I/O. Each result is a `Plan`, whose ranges `mpqueue.forward.probe` then
checks in the sink.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from mpqueue._model.forwarding.bases import (
    Base,
    Bases,
    Departures,
    Watch,
    at_new_address,
    checked,
    end_of,
    recall,
    relative_to,
    resume,
    skip_until,
    watches_for,
    without_skips,
)
from mpqueue._model.forwarding.forward_file import LastReceipt, State
from mpqueue._model.forwarding.ledger import (
    NO_EVIDENCE,
    Ledger,
    Position,
    invalidated,
    offset_of,
    position_of,
)


class Plan(NamedTuple):
    """The records that a destination (a sink address and a queue name) is expected to have.

    `state` is the state file's header, adapted to the destination. `bases` has the ranges that
    count as sent although they are not stored under the queue's current UUID and name. `unused` is
    true if the destination is new and has no records from this queue. `watches` has further ranges
    to keep checking under the queue's former names.
    """

    state: State
    bases: Bases
    unused: bool = False
    watches: Sequence[Watch] = ()


def unconfirmed(state: State) -> State:
    """Return a copy of `state` with its confirmed offset, offered offset and receipt set to 0.

    The result describes a destination to which nothing has been sent yet.
    """
    return state._replace(epoch=0, seq=0, receipt=0, offered_epoch=0, offered_seq=0)


def after_restore(
    origin: int, plan: Plan, confirmed: Position, receipt: int, ancestors: Iterable[tuple[str, int]]
) -> Plan:
    """Adapt `plan` if the queue was restored from a backup, and therefore has a new UUID.

    The records up to `confirmed` are then stored under the UUID of the original queue. `origin` and
    `receipt` are `State.origin` and `State.receipt` from the backup's state file. `ancestors` has
    the UUID and last epoch of each queue from which this one descends through restores.
    """
    state, bases = plan.state, plan.bases
    if origin >= state.origin:
        return plan
    if confirmed > end_of(bases):
        uuid = next(uuid for uuid, epoch in ancestors if epoch >= origin)
        bases += (Base(confirmed, uuid, receipt),)
    return Plan(state._replace(receipt=NO_EVIDENCE), bases)


class Switch(NamedTuple):
    """A change of the sink's address, the queue's name in the sink, or both.

    `before` is the state file's header from the last run. `state` is the same header with the new
    address and name.
    """

    before: State
    state: State
    ledger: Ledger
    uuid: str  # The queue's current UUID.
    # All ranges of records that the queue has sent so far, each with the queue UUID and name under
    # which it was sent.
    sent: Bases

    @classmethod
    def begin(cls, before: State, plan: Plan, ledger: Ledger, uuid: str) -> Switch:
        """Return the `Switch` from the last run's destination to the one in `plan.state`.

        `before` is the header that the last run saved, and `uuid` is the queue's current UUID.
        """
        sent = (*plan.bases, Base(ledger.confirmed, uuid, plan.state.receipt))
        sent = tuple(base._replace(name=base.name or before.name) for base in sent)
        return cls(before, plan.state, ledger, uuid, sent)

    @property
    def uuids(self) -> list[str]:
        """The queue's current and former UUIDs, under which the destination may have records."""
        return list(dict.fromkeys(base.uuid for base in without_skips(self.sent)))

    @property
    def keeps_address(self) -> bool:
        """Whether the sink's address stays the same, so that only the queue's name changes."""
        return self.before.sink == self.state.sink

    def observing(self, found: Mapping[str, Position]) -> Switch:
        """Return a copy that flags the ranges in `sent` that the new sink address may lack.

        `found` maps each of the queue's UUIDs to the position of its last record at the new
        destination. `at_new_address()` flags a range by invalidating its receipt. If only the
        queue's name changes, this object is returned unchanged.
        """
        if self.keeps_address:
            return self
        # `found` covers only the queue's new name. Assume that the ranges that were sent under
        # other names are complete, because the caller checks them later.
        name, confirmed = self.state.name, self.ledger.confirmed
        ends = (found.get(base.uuid, 0) if base.name == name else confirmed for base in self.sent)
        return self._replace(sent=tuple(map(at_new_address, self.sent, ends, strict=True)))

    def resume(
        self,
        found: Mapping[str, Position],
        start: Position,
        departures: Departures,
        last: LastReceipt | None,
        is_rejected: Callable[[int], bool],
    ) -> Plan:
        """Return the plan for a destination that already has some of the queue's records.

        Args:
            found: The position of the destination's last record for each of the queue's UUIDs.
            start: The destination's `Omissions.start` for the queue's current UUID.
            departures: The bases of every destination that has been used.
            last: The receipt that was saved when the forwarder last left this destination.
            is_rejected: Returns whether a receipt belongs to another table, stream or file.
        """
        state, uuid, stored = self.state, self.uuid, max(found.values())
        # --acked skip applies only to the destination for which it was passed. Two signs together
        # show that the new address leads to that same destination: it has the last confirmed
        # record, and it reports that it never received the skipped ones (`start`).
        skipped = max((base.position for base in self.sent if not base.uuid), default=0)
        is_same = skipped <= start and found[uuid] >= self.ledger.confirmed > skipped
        keeps_skips = is_same and self.before.name == state.name
        sent = self.sent if keeps_skips else without_skips(self.sent)
        bases, receipt = resume(sent, uuid, state.name, stored)
        if is_rejected(receipt):
            # `receipt` describes another table, stream or file. Use `last`, the receipt saved when
            # the forwarder left this destination, but only if the destination has no records after
            # `last.position`. Such records could have arrived through another address of the same
            # sink, and the older receipt could not reveal their loss.
            covers = last and found[uuid] <= last.position
            receipt = invalidated(last.receipt) if last and covers else NO_EVIDENCE
        bases = recall(departures, state.sink, bases, Base(stored, uuid, name=state.name))
        return self._resending(receipt, bases, stored)

    def resend(self) -> Plan:
        """Return the plan for --acked resend, if the destination has none of the records."""
        return self._resending(NO_EVIDENCE, (), 0)

    def skip(self, next_to_send: Position, has_records: Callable[[State, Base], bool]) -> Plan:
        """Return the plan for --acked skip, with which the destination gets only the queued items.

        `next_to_send` is the position of the first queued item that must be sent.
        `has_records(state, base)` returns whether the new sink has any record under the queue UUID
        and name in `base`.
        """
        sent, name = self.sent, self.state.name
        skipped = min(self.ledger.confirmed, next_to_send - 1)
        epoch, seq = offset_of(skipped if offset_of(skipped)[1] else 0)
        state = unconfirmed(self.state)._replace(epoch=epoch, seq=seq)
        if not (skipped := position_of(state.offset)):
            return Plan(state, (), unused=True)
        bases = tuple(base for base in sent[:-1] if base.position <= skipped)
        if skipped > end_of(bases):
            bases += (sent[-1]._replace(position=skipped),)
        # Mark the earlier records as skipped, so that later connections do not look for them. In
        # two cases, the sink is expected to have those records, so they stay unmarked:
        # - Only the name has changed, so this same sink received them.
        # - The last range was sent under a former name, and the new address has some of them.
        found = (has_records(state, base) for base in checked(bases))
        if not self.keeps_address and (bases[-1].name == name or not any(found)):
            bases = skip_until(bases, skipped, self.uuid)
        return Plan(state, relative_to(bases, name), unused=True)

    def _resending(self, receipt: int, bases: Bases, stored: Position) -> Plan:
        """Return the plan for a destination that must receive the records after `stored`.

        `bases` has the earlier ranges that still count as sent. The result has a `Watch` for each
        range after `stored` that was sent under another name of the queue, so that later checks
        notice if the sink loses the records under that name.
        """
        # Clear the receipts (the sink's data for detecting a loss), so that the sink creates new
        # ones when the ranges are checked. An old receipt could make the sink repeat an earlier
        # report of a possible loss, and records that it still has would then count as gone.
        sent = tuple(base._replace(receipt=0) for base in self.sent)
        watches = watches_for(self.ledger, sent, stored, self.state.sink)
        watches = [each for each in watches if each.name != self.state.name]
        return Plan(self.state._replace(receipt=receipt), bases, not stored, watches)
