"""Read and update the list of the items that a sink lacks although it has later ones.

The list is stored in the sink. See `_model.forwarding.omissions.Omissions`.

For example, a batch of items 5 and 6 is added to the ledger. The sink rejects item 5, which is
dead-lettered, and a second batch with only item 6 *passes over* item 5. If the queue is then rolled
back to a snapshot from before the rejection, item 5 is queued again and the ledger lists it as
sent. Only the sink's list shows that the sink lacks it.

Every item that a batch passes over must therefore be added to the list before that batch is stored.
Only delayed items are exempt, because the forwarder never acks one as already sent (see
`Sequencer._admit`). Delayed items are common, and listing them would cost a request per batch.

A range that a batch passes over is known to consist of delayed items if all of the following are
true:

- When the forwarder connected, no consumer had resolved, held or passed over any item in or after
  the range. This covers every way in which an item can leave the queue between connections.
- Since then, the sink has rejected no item that may be in the range.
- If an item in the range has left the queue since then, either the forwarder itself acked it, or it
  was moved to the end of the queue.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from mpqueue._core.forward_state import StateFile
from mpqueue._core.queue import Queue
from mpqueue._model.forwarding import messages
from mpqueue._model.forwarding.bases import end_of
from mpqueue._model.forwarding.forward_file import NAME
from mpqueue._model.forwarding.ledger import (
    Kind,
    Ledger,
    Position,
    Span,
    count_certain,
    count_possible,
    offset_of,
    position_of,
)
from mpqueue._model.forwarding.omissions import MAX_OMISSIONS, Omissions
from mpqueue._model.forwarding.reconciliation import Range
from mpqueue._model.stats import Stats
from mpqueue.exceptions import MpqueueError
from mpqueue.forward import history
from mpqueue.forward.sink import BaseSink, SinkRefused

NO_END: Position = 1 << 128  # A position after every item.


class OmissionList:
    """An in-memory copy of a sink's list of the items that it lacks despite having later ones."""

    def __init__(self, queue: Queue[Any], sink: BaseSink, file: StateFile) -> None:
        self._queue, self._sink, self._file = queue, sink, file
        self.is_kept = False  # Whether the open sink can store a list of omitted items.
        # The sink's list for the queue UUID and queue name with which the sink is now open.
        self.saved = Omissions()
        # The ranges of items that the sink lists as omitted. A sink has one list for each UUID and
        # name that this queue has used, and this set combines the lists that were read.
        self.ranges: set[Range] = set()
        # The ranges of items that the sink's current server may lack although it has later ones.
        # These items were unconfirmed when the queue's machine rebooted, and the forwarder has not
        # written to this server since then. Like `ranges`, this covers every UUID and name that the
        # queue has used. Each value is the queue's epoch at the forwarder's last write to the
        # server.
        self.diverged: dict[Range, int] = {}
        # The part of `ranges` that the sink certainly lacks. It excludes any old ranges that were
        # merged to save space, because a merged range can include items that the sink has.
        self._exact: set[Range] = set()
        self._is_unused = False  # Whether the sink had no record when it was opened.
        self._written = 0  # The queue's epoch at the forwarder's last known write to the open sink.
        # The last result of `_count_removals()`: counters that change whenever an item is rejected,
        # dead-lettered, or removed from the queue without an ack.
        self._removals: tuple[int, ...] = ()
        # From this sequence number on, every item that a batch passes over is a delayed item, and
        # need not be added to the sink's list.
        self._exempt_from = 0

    def __contains__(self, position: Position) -> bool:
        return any(after < position <= until for after, until in self.ranges)

    @property
    def is_outdated(self) -> bool:
        """Whether the sink's list of omitted items must be saved again before the next write.

        That is so if the list's starting position (`Omissions.start`) has changed, or if one of the
        list's ranges extends above the sink offset.
        """
        ahead = bool(self.saved.ranges) and self.saved.ranges[-1][1] > self._file.ledger.sink
        return ahead or (self.is_kept and self.saved.start != self._start)

    @property
    def _start(self) -> Position:
        """The position after which the sink's list of omitted items begins (`Omissions.start`).

        The sink may lack any item up to this position, although the list does not name that item.
        """
        return end_of(self._file.bases) if self._is_unused else self.saved.start

    @property
    def is_full(self) -> bool:
        """Whether the sink's list of omitted items is so long that old ranges may be merged."""
        return len(self.saved.ranges) > MAX_OMISSIONS

    def clear(self) -> None:
        """Forget the ranges of omitted items that `load()` has collected, before a new probe."""
        self.ranges, self.diverged, self._exact = set(), {}, set()

    def load(self, saved: Omissions | None, share: Range, last: Position) -> None:
        """Remember `saved`, the list of omitted items that was read from a newly opened sink.

        `saved` is None if the sink keeps no list. The sink was opened with one of the queue's UUIDs
        and names, and `share` is the range of positions that the queue sent under that UUID and
        name. `last` is the sink offset, as a position.
        """
        self.is_kept, self.saved = saved is not None, saved or Omissions()
        after, until = share[0], min(share[1], last)
        self.ranges.update(self.saved.between(after, until))
        if after < (start := min(self.saved.start, until)):
            self.ranges.add((after, start))
        self._is_unused = not last
        # `_exact` holds only items that the sink certainly lacks, so leave out logd's list. If logd
        # cannot identify the lost lines, it lists every record that it has written as omitted.
        # `records_reboots` is false for logd.
        if self.records_reboots:
            exact = self.saved.ranges[self.is_full :]
            self._exact.update(Omissions(0, exact).between(after, until))
        self._written = max(self.saved.epoch, offset_of(last)[0])
        after, until = self._file.reboots.unproven(self._written, after, until)
        in_doubt = self.records_reboots and after < until and not self._sink._found_every_record
        if in_doubt and not self._has_all(after, until):
            self.diverged[after, until] = self._written

    def _has_all(self, after: Position, until: Position) -> bool:
        """Return whether the sink can read back each record that the ledger lists in a range."""
        ledger = self._file.ledger
        if not (expected := count_possible(ledger.between(after, until))):
            return False
        stored = set(map(position_of, self._sink._read_back(offset_of(after + 1))))
        return expected <= sum(each <= until and ledger.was_sent(each) for each in stored)

    @property
    def records_reboots(self) -> bool:
        """Whether the sink stores the epoch that began at the last reboot of the queue's machine.

        The sink stores that epoch with its list of omitted items, in `Omissions.epoch`. The epoch
        is needed only if a failover can replace the sink with a server that has received other
        items.
        """
        return self.is_kept and self._sink._can_fail_back

    def predates(self, epoch: int) -> bool:
        """Return whether the forwarder last wrote to the sink before the queue's epoch `epoch`.

        The caller must then call `record_reboot(epoch)`. The result is always False if the sink
        does not record reboots (see `records_reboots`).
        """
        return self.records_reboots and self._written < epoch

    def record_reboot(self, epoch: int) -> None:
        """Store the queue's `epoch` in the sink, to show that the forwarder has used this server.

        `epoch` began with a reboot of the queue's machine, which may have rolled the queue's disk
        back. Until a server stores that epoch, the forwarder does not trust it to have the items
        that were unconfirmed at the reboot.
        """
        self._save(self.saved._replace(epoch=epoch))

    def restart(self) -> None:
        """On a new connection, work out which items the sink must list if a batch passes over them.

        The sink's list of omitted items must include any such item that a consumer may already have
        resolved, held, passed over or rejected. Set `_exempt_from` to a sequence number above all
        of those items.
        """
        if self.is_kept:
            state = self._file.state
            self._removals = self._count_removals(self._queue._counter_stats())
            untouched = history.untouched_from(self._queue)
            self._exempt_from = max(untouched, state.passed + 1, state.rejected + 1)

    def _count_removals(self, stats: Stats) -> tuple[int, ...]:
        # Items that were resolved without an ack. A dead-lettered item counts as acked.
        unacked = stats.items_resolved - stats.items_acked
        return unacked, stats.dead_items, stats.loss_events, self._file.state.rejected

    def count_forgotten(self) -> int:
        """Return an upper bound on the lost items that a rollback erased from the queue's count.

        Rolling the queue back to a snapshot also rolls back its count of lost items, but not the
        sink's copy of that count. The result is the larger of two estimates:

        - The sink's count minus the queue's count. For example, if the sink has 5 and the queue has
          2, then 3 losses were erased. This estimate is capped at the number of acked items that
          are in both the ledger and the sink's list. It is too low if the queue's count has since
          grown because of losses on another server.
        - The number of acked items that the ledger lists as sent or presumed sent, but that the
          sink certainly lacks according to its list. This estimate is capped at the sink's count.
        """
        ledger, counted = self._file.ledger, self.saved.lost
        listed = [span for each in self.ranges for span in ledger.between(*each)]
        exact = [span for each in self._exact for span in ledger.between(*each)]
        sent = [span for span in exact if span.kind != Kind.SUMMARY]
        forgotten = self._count_acked(listed, counted - self._file.state.lost)
        return max(forgotten, self._count_acked(sent, counted))

    def _count_acked(self, spans: list[Span], limit: int) -> int:
        """Return the number of records in `spans` that are no longer queued, at most `limit`."""
        if limit <= 0 or not spans:
            return 0
        part = Ledger()
        part.spans = sorted(spans)
        queued = sum(map(part.was_sent, history.queued_until(self._queue, part.end)))
        return min(limit, count_possible(spans) - queued)

    def note_skipped(self, ranges: list[Range], lookahead: int) -> None:
        """Add the items that the next batch passes over to the sink's list, and save the list.

        `ranges` has the positions of those items. A range that is known to have only delayed items
        is left out. Nothing is saved if no range remains and the list is up to date.

        `lookahead` is the number of items beyond the end of the ledger that the forwarder may
        presume to have been sent after a power cut.
        """
        ledger = self._file.ledger
        if ranges:
            stats = self._queue._counter_stats()
            if (removals := self._count_removals(stats)) != self._removals:
                end = min(stats.next_seq, offset_of(ledger.end)[1] + lookahead)
                self._removals = removals
                self._exempt_from = max(self._exempt_from, stats.read_seq, end)
            ranges = [each for each in ranges if not self._is_exempt(each, stats)]
        if ranges or self.is_outdated:
            # If the list is too long, extended() merges the oldest ranges. For example, items 3 and
            # 7 become 3 to 7, although the sink has 4 to 6. If a power cut then undid the acks of 4
            # to 6, they would be sent twice, so make the acks durable first. Skip that step during
            # a resend, because checkpoint() could reclaim the items that are still to be resent.
            if self.is_full and ledger.sink >= ledger.confirmed:
                with suppress(MpqueueError):
                    self._queue.checkpoint()
            extended = self.saved.extended(ledger.sink, ranges, self._file.state.lost)
            self._save(extended._replace(start=self._start))

    def _is_exempt(self, skipped: Range, stats: Stats) -> bool:
        (epoch, seq), (last_epoch, last_seq) = map(offset_of, skipped)
        # A range must be listed if recovery may have removed items from it, because those were not
        # necessarily delayed items. Recovery removes incomplete items at the end of an epoch, which
        # affects a range that spans two epochs. If the queue has reported corruption, recovery may
        # also have removed items anywhere before the current epoch.
        recovered = epoch < (stats.epoch if stats.loss_events else last_epoch)
        return not last_seq or (seq + 1 >= self._exempt_from and not recovered)

    def note_lost_lines(self, position: Position) -> None:
        """If logd has counted a new loss, list every record up to `position` as possibly missing.

        The records are saved in the log's list of omitted items. All of them are listed because
        lines have no IDs, so logd can count lost lines without knowing which records they were.
        """
        if self._file.name != NAME and (lost := self._file.state.lost) > self.saved.lost:
            self._save(Omissions(lost, [(0, position)], start=self.saved.start))

    def _save(self, omissions: Omissions) -> None:
        self.saved = omissions
        self._sink._save_omissions(json.dumps(omissions))


def load_omissions(sink: BaseSink) -> Omissions | None:
    """Return the sink's list of lost and dead-lettered items, or None if it keeps none."""
    if (text := sink._load_omissions()) is None:
        return None
    try:
        return Omissions.parse(text) if text else Omissions()
    except ValueError, TypeError:
        raise SinkRefused(
            f"the sink's list of lost and dead-lettered items is malformed ({text!r:.60}), so "
            f"another program may have changed it. {messages.START_OVER}"
        ) from None


def count_received(queue: Queue[Any], sink: BaseSink, ledger: Ledger, spans: Sequence[Span]) -> int:
    """Return a lower bound on the items in the ledger entries `spans` that the sink has."""
    if (omissions := load_omissions(sink)) is None:
        # Count only the items that were certainly sent. An item that is only presumed sent may
        # have been dead-lettered instead, and this sink keeps no list that would show it.
        return count_certain(spans)
    presumed = history.presumed_items(queue, spans)
    stored = sum(not omissions.between(each - 1, each) for each in presumed)
    # After the queue is rolled back to a snapshot, the ledger can list an unconfirmed item that
    # the sink later rejected. Subtract the unconfirmed items that the sink lists as omitted.
    # Never subtract confirmed items, because a merged range in that list can include items that
    # the sink has.
    omitted = omissions.between(ledger.confirmed, NO_END)
    rejected = (part for span in spans for each in omitted for part in span.clip(*each))
    return stored + count_certain(spans) - count_certain(rejected)
