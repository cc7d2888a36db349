"""Find the queued items that a sink lacks because the queue's own disk was rolled back.

A sink normally has every item up to its offset. After a rollback, such as a revert to a snapshot,
the queue can again contain an item that the forwarder had passed over. That item must not be acked
as already sent. Every rollback involves a reboot, and therefore begins a new epoch of the queue.
"""

from collections.abc import Iterator

from mpqueue._model.forwarding.bases import end_of
from mpqueue._model.forwarding.ledger import (
    Change,
    offset_of,
    position_of,
    spans_of,
)
from mpqueue._model.forwarding.messages import Problem, Reason
from mpqueue._model.forwarding.omissions import Reboots
from mpqueue._model.forwarding.reconciliation import Probe, Range
from mpqueue.forward import history
from mpqueue.forward.omissions import OmissionList
from mpqueue.forward.run import Run


class QueueRollback:
    """The steps of `Reconciler.connect()` that allow for a rollback of the queue's disk."""

    def __init__(self, run: Run, omissions: OmissionList) -> None:
        self._run, self._queue, self._sink, self._file = run, run.queue, run.sink, run.file
        self._ledger, self._omissions = run.file.ledger, omissions

    def mark_server(self, found: Probe) -> Probe:
        """After a reboot of the queue's machine, store the queue's new epoch in the sink.

        A reboot may have rolled the queue's disk back. For example, the forwarder passed over item
        6 and sent item 7 to this server, and the rollback has queued item 6 again. The server's
        offset, 7, then wrongly implies that the server has item 6.

        This method first arranges for such queued items to be sent under new offsets. It then
        stores the epoch in the server, so that later connections to this server do not repeat that
        work. `_model.forwarding.omissions.Reboots` explains the rule.

        Return a copy of `found` whose `state` is the one to save in the state file.
        """
        file, state, epoch = self._file, found.state, self._queue._counter_stats().epoch
        reboots = file.reboots
        for (_, until), written in self._omissions.diverged.items():
            # The server may lack the items in this range, which end at `until`. Storing the queue's
            # epoch in the server ends that doubt only for the queue's current name and UUID. If the
            # range was sent under a former name or UUID, record in the state file instead that the
            # range needs no further check.
            if until <= end_of(found.bases):
                reboots = reboots.trusting(written, until)
        if state.reboot < epoch and offset_of(history.oldest_queued(self._queue))[0] < epoch:
            reboots = Reboots([*reboots.confirmed, (epoch, position_of(state.offset))])
            state = state._replace(reboot=epoch)
        if self._omissions.predates(state.reboot):
            self._withdraw_queued([*found.omitted, *found.diverged])
            self._omissions.record_reboot(state.reboot)
        file.set_reboots(reboots)
        return found._replace(state=state._replace(passed=file.state.passed))

    def _withdraw_queued(self, ranges: list[Range]) -> None:
        """Durably remove from the ledger the items in `ranges` that are still queued.

        The open sink may lack these items although it has later ones. The forwarder will move them
        to the end of the queue and send them under new offsets, even if another server already has
        them.
        """
        file, end = self._file, max((until for _, until in ranges), default=0)
        offsets = [
            offset_of(position)
            for position in history.queued_until(self._queue, end)
            if self._ledger.kind_at(position) is not None
            and any(after < position <= until for after, until in ranges)
        ]
        if offsets:
            withdrawn = [(span.first - 1, span.last) for span in spans_of(offsets)]
            for each in withdrawn:
                file.apply(Change(*each))
            file.retract(withdrawn)
            file.save(file.state._replace(passed=max(file.state.passed, offsets[-1][1])))
            file.sync_or_discard_journal()

    def find_unproven(self, found: Probe) -> Iterator[Range]:
        """Yield the ranges of queued items that the sink may lack although it has later ones.

        For example, item 5 is dead-lettered and item 6 is sent. The queue's disk is then rolled
        back to a snapshot in which item 5 is still queued, and the sink offset wrongly implies that
        the sink has item 5. A rollback begins a new epoch, so only earlier epochs are checked.

        This method reads back the offsets of the sink's records, if the sink supports that, and
        yields the items that are not among them. The items that are checked depend on the sink:

        - If the sink does not store `Omissions`, even confirmed items are checked, because the sink
          may have lost them after the snapshot.
        - If the sink stores `Omissions` and its table has gained a partition, only unconfirmed
          items are checked. The new partition may have received and lost them after the snapshot.
        - If the sink stores `Omissions` and has gained no partition, nothing is checked.
        """
        has_list = self._omissions.is_kept
        if not found.last or (has_list and not self._sink._has_outgrown(found.state.receipt)):
            return
        proven = max(end_of(found.bases), position_of(found.state.offset) if has_list else 0)
        until = min(found.position, position_of((self._queue._counter_stats().epoch, 0)))
        first = history.next_to_send(self._queue, found.state.rejected, until)
        if (end := max(first - 1, proven)) >= until:
            return
        if latest := found.state.offered_time:
            # An item that was put after the last send cannot have been sent. If the ledger lists
            # its position anyway, the queue was rolled back and has reused that position. Refuse
            # the sink now. `Reconciler.count_stored()` makes the same check later, but would miss
            # an item that had been moved to the tail in the meantime.
            for position in history.queued_until(self._queue, until, latest):
                if position <= self._ledger.confirmed and self._ledger.was_sent(position):
                    raise self._run.refusal(Problem(Reason.NEVER_SENT, offset_of(position)))
        # The sink offset normally proves that the sink has the record at that offset. There are two
        # exceptions. If `_offset_is_exact` is false, the sink may only be repeating the offset that
        # the forwarder gave it. If the sink stores a list of omitted items (`has_list`), this code
        # runs only because the table has a new partition, and that partition may have lost the
        # record.
        stored = {found.position} if self._sink._offset_is_exact and not has_list else set()
        for offset in self._sink._read_back(offset_of(end + 1)):
            stored.add(position_of(offset))
            self._run.heartbeat()
        for position in sorted({*stored, until + 1}):
            if end < (last := min(position - 1, until)):
                yield end, last
            end = max(end, position)
