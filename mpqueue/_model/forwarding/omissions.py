"""Keep a rollback of the queue's disk from making the forwarder assume that items were stored.

The forwarder assumes that the sink has every record that the ledger lists up to the sink offset.
Rolling the queue's disk back to a snapshot breaks that invariant. The older ledger still lists the
records that were removed from it later, because they were lost or left the queue unsent, and the
sink does not have those records. The queue cannot distinguish such a rollback from a power cut, so
the forwarder also stores a list of the removed records in the sink. See `Omissions`.

A rollback also makes the queue forget which items it has passed over (`State.passed`). It can then
send item 6 to one server, although another server has item 7 without item 6. The first connection
to each server after a reboot therefore stores the queue's new epoch on that server. A server
without that epoch is trusted only for the records that were confirmed before the reboot. See
`Reboots`.
"""

import json
import operator
from collections.abc import Sequence
from typing import NamedTuple

from mpqueue._model.forwarding.ledger import Position

MAX_OMISSIONS = 64
"""The number of newest ranges in `Omissions` that are kept separate. Older ones are merged."""


class Omissions(NamedTuple):
    """The items that a sink lacks although it has stored later ones, such as dead letters.

    This list is stored in the sink. For example, if item 5 is dead-lettered, the forwarder adds 5
    to the list before it sends item 6. Any replica or backup that has item 6 therefore shows that
    item 5 is missing. Programs that consume the sink's records do not change the list.

    The forwarder assumes that the sink lacks a listed item, even if the ledger says that the item
    was sent. Listing an item that the sink does have can cause a duplicate, but no loss.
    """

    lost: int = 0
    """The queue's total of lost records when this list was saved.

    The total (`State.lost`) never decreases. If the queue now has a lower total than this copy, the
    queue was restored from a snapshot or backup.
    """
    ranges: Sequence[tuple[Position, Position]] = ()
    """The missing items, as ascending pairs of positions.

    Each pair (after, until) is a range that excludes `after` and includes `until`.
    """
    epoch: int = 0
    """The epoch that the queue began at the latest reboot that this server knows of, or 0.

    A reboot of the queue's machine may have rolled the queue's disk back. The first connection to
    each server after the reboot stores the queue's new epoch here. A lower value therefore shows
    that the server may lack items that the rollback has queued again. See `Reboots`.
    """
    start: Position = 0
    """The position after which the list begins. The sink may lack any item up to this one.

    For example, a destination that was started with `--acked skip` lacks the earlier items. Those
    items are not listed in `ranges`, because their absence does not indicate a loss.
    """

    @classmethod
    def parse(cls, text: str) -> Omissions:
        """Decode an `Omissions` from JSON. Raise ValueError or TypeError if it is malformed."""
        lost, ranges, *rest = json.loads(text)
        bounds = [operator.index(each) for after, until in ranges for each in (after, until)]
        if bounds != sorted(bounds):
            raise ValueError("the ranges are not in ascending order")
        return cls(operator.index(lost), ranges, *map(operator.index, rest))

    def between(self, after: Position, until: Position) -> list[tuple[Position, Position]]:
        """Return the ranges of omitted items whose positions are in (after, until]."""
        clipped = ((max(after, low), min(until, high)) for low, high in self.ranges)
        return [(low, high) for low, high in clipped if low < high]

    def extended(
        self, sink: Position, ranges: Sequence[tuple[Position, Position]], lost: int
    ) -> Omissions:
        """Return a copy with more ranges of unsent items, and `lost` as the total of lost items.

        `sink` is the position of the sink's last record. `ranges` replaces any existing ranges
        after that position. The oldest ranges are merged to limit the size.
        """
        kept = self.between(0, sink)
        if len(kept) > MAX_OMISSIONS:
            kept[:-MAX_OMISSIONS] = [(kept[0][0], kept[-MAX_OMISSIONS - 1][1])]
        return self._replace(lost=lost, ranges=[*kept, *ranges])


class Reboots(NamedTuple):
    """The reboots of the queue's machine at which items were still queued.

    Each pair in `confirmed` has the epoch after a reboot, and the position of the last record that
    the sink had confirmed before that reboot.

    Any reboot may be a rollback of the queue's disk. Suppose that after the snapshot, the forwarder
    passed over item 6 and sent item 7 to server X, and that the rollback then queued item 6 again.
    If X later becomes the broker's leader, its offset of 7 wrongly implies that it has item 6.

    Before it acks an item after such a reboot, the forwarder therefore stores the queue's new epoch
    in the sink (`Omissions.epoch`). If a server has neither that epoch nor a record from that
    epoch, the forwarder last wrote to it before the reboot. The server's offset then does not prove
    that it has the items that were unconfirmed at the reboot.
    """

    confirmed: Sequence[tuple[int, Position]] = ()

    def unproven(self, epoch: int, after: Position, until: Position) -> tuple[Position, Position]:
        """Return the part of (after, until] that a server may lack although it has later items.

        `epoch` is the epoch that the queue had when the forwarder last wrote to that server. The
        result begins after the last record that was confirmed before the next reboot. It is empty
        if no later reboot is listed.
        """
        later = (position for reboot, position in self.confirmed if reboot > epoch)
        return max(after, min(later, default=until)), until

    def trusting(self, epoch: int, until: Position) -> Reboots:
        """Return a copy that treats the items up to `until` as confirmed before each later reboot.

        A later reboot is one that came after the queue's epoch `epoch`. For a server that was last
        written in `epoch`, `unproven()` then no longer includes those items.
        """
        return Reboots([(at, max(end, until) if at > epoch else end) for at, end in self.confirmed])
