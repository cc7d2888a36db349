"""A model of the entries that a stream's consumer groups have acked. It performs no I/O.

A group's *position* is the sequence number of its last delivered entry. When the position advances,
the group is assumed to have read the entries in between, unless a check shows that a command such
as XGROUP SETID moved it. Redis does not report where a group started, so a new group is assumed to
have started at 0.

An entry is *acked* once a check finds that a group has read it and that it is not pending. The sink
remembers the ack even if the group is moved, destroyed or rolled back. However, commands such as
XGROUP DELCONSUMER also clear pending entries, which the sink mistakes for acks. If an entry becomes
pending again in the same group, the sink therefore forgets that group's ack.

An entry is *uncertain* if it may have been acked at a time when no check could observe the ack. A
removed entry is lost if some group has missed it and it is neither acked nor uncertain.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

Range = tuple[int, int]
"""The sequence numbers that are above the first value and at most the second."""

# `History.term` has this value from when the sink finds that the stream has returned to an older
# state (a rollback, as after a failover) until it next lists the consumer groups.
_ROLLED_BACK = -1
# Each list of ranges in `History` keeps at most this many ranges of trimmed entries. Their acks are
# still needed, because a failover or restart can bring those entries back.
_REMOVED_MAX = 16


class Group(NamedTuple):
    """What XINFO GROUPS shows about one consumer group at one check of the stream."""

    position: int
    """The sequence number of the group's last delivered ID."""
    used: bool
    """Whether the group has a consumer or any other sign of having read an entry."""
    counted: bool
    """Whether Redis knows how many entries the group has read (`entries-read`)."""


class Missed(NamedTuple):
    """A range (after, until] in which at least `entries` entries were removed unprocessed.

    The count applies to one group, which either did not read those entries or did not ack them.
    """

    after: int
    until: int
    entries: int


class Progress(NamedTuple):
    """A consumer group's position, and the entries that it is known to have read and acked."""

    position: int = 0
    counted: bool = False
    read: Sequence[Range] = ()
    """The entries that the group has read. Each is either acked or pending (awaiting its ack)."""
    acked: Sequence[Range] = ()

    @property
    def start(self) -> int:
        """The sequence number at which the group's current unbroken run of reads began.

        For example, it is 30 if the group was created at entry 30 and has read entries 31 to 50.
        """
        starts = (after for after, until in self.read if after < self.position <= until)
        return next(starts, self.position)

    def advance(self, group: Group, last: int, continuous: bool) -> Progress:
        """Return a copy that is updated with `group`, the consumer group's state at a new check.

        `last` is the sequence number of the stream's last ID. `continuous` is false if a restart,
        failover or rollback may have happened since the last check. Those events can change the
        group's count of read entries and clear its list of pending entries.
        """
        position, used, counted = group
        if not used:
            return Progress(position, counted, (), self.acked)
        # Redis counts the entries that a group has read. After XGROUP CREATE or SETID, that count
        # is unknown until the group reads the first or last entry of the stream. For example, a
        # group is created at entry 10, so its count is unknown. If the next check finds it at entry
        # 10 with a known count, the group must have been rewound and have read entries 1 to 10.
        returned = position == self.position == self.start and not self.counted
        if counted and (returned or (continuous and position < self.position)):
            # The group was rewound, so assume that it has read every entry up to `position`.
            read = merge([*self.read, (0, position)])
        elif not continuous:
            read = clip([*self.read, (self.position, position)], 0, position)
        elif position == last and not counted:
            # A command such as XGROUP SETID moved the group to the last entry, without any reads.
            read = merge(self.read)
        else:
            read = merge([*self.read, (self.position, position)])
        return Progress(position, counted, read, self.acked)


class History(NamedTuple):
    """The entries of one stream that its consumer groups have read and acked, over all checks."""

    term: int = 0
    """A hash that changes at every restart and failover of the server, or 0 if it is unknown."""
    groups: Mapping[str, Progress] = {}
    former: Sequence[Range] = ()
    """The entries that were acked by groups that no longer exist."""
    uncertain: Sequence[Range] = ()
    original: bool = False
    """Whether this is known to be the queue's first stream, and not one that a resend created."""
    postponed: int | None = None
    """The sequence number after which removed entries have not been checked for missed reads.

    It is set if the Redis user may not run XINFO GROUPS, and is None otherwise.
    """
    unlisted: int | None = None
    """The sequence number after which removed entries have not been checked for missing acks.

    It is set if the Redis user may not run XPENDING, and is None otherwise.
    """

    @property
    def acked(self) -> list[Range]:
        """The entries that any group has acked."""
        return merge(chain(self.former, *(each.acked for each in self.groups.values())))

    @classmethod
    def load(cls, term: int, groups: Mapping[str, Any], *rest: Any) -> History:
        """Return the history whose fields were saved as JSON."""
        return cls(term, {name: Progress(*each) for name, each in groups.items()}, *rest)

    def pending_checked(self, checked: int) -> int:
        """Return the sequence number up to which removed entries were checked for missing acks.

        The sink checks both that a removed entry was read and that it was acked. `checked` is the
        sequence number that the first check has reached. The result equals `checked`, but is lower
        if an earlier check was not permitted to run XPENDING.
        """
        return checked if self.unlisted is None else min(checked, self.unlisted)

    def roll_back(self, last: int) -> History:
        """Return a copy that omits the entries after the sequence number `last`.

        Call this method if the stream has returned to an older state that ends at `last`, as after
        a failover.
        """
        groups = {
            name: Progress(min(position, last), counted, clip(read, 0, last), clip(acked, 0, last))
            for name, (position, counted, read, acked) in self.groups.items()
        }
        former, uncertain = clip(self.former, 0, last), clip(self.uncertain, 0, last)
        return self._replace(term=_ROLLED_BACK, groups=groups, former=former, uncertain=uncertain)

    def observe(self, groups: Mapping[str, Group], term: int, last: int) -> History:
        """Return the history, updated with `groups`, the current state of each consumer group.

        `term` is a hash that changes whenever the server restarts or fails over, and `last` is the
        sequence number of the stream's last id.
        """
        now = {
            name: self.groups.get(name, Progress()).advance(group, last, 0 != term == self.term)
            for name, group in groups.items()
        }
        gone = [each for name, each in self.groups.items() if name not in now]
        former = merge(chain(self.former, *(each.acked for each in gone)))
        history = self._replace(term=term, groups=now, former=former)
        # Any missing groups vanished in the stream's rollback, and were not destroyed by a reader.
        if self.term == _ROLLED_BACK:
            return history
        # A group that was destroyed may have acked more entries after the last check, and another
        # group may have continued from there. For example, a group that started at 0 is gone, and
        # the remaining groups started at 30 and 50. The entries 1 to 50 are then marked as possibly
        # acked.
        handover = max((each.start for each in now.values()), default=0)
        uncertain = merge([*self.uncertain, *((each.start, handover) for each in gone)])
        return history._replace(uncertain=uncertain)

    def credited(
        self, skipped: Mapping[str, Missed], pending: Mapping[str, Sequence[Missed]]
    ) -> list[Range]:
        """Return the entries that at least one group may have acked.

        For each group, `skipped` has the removed entries that the group never read, and `pending`
        has those that it read but did not ack.
        """
        ranges = [*self.former, *self.uncertain]
        for name, group in self.groups.items():
            read = exclude(group.read, [skipped[name][:2]])
            ranges += exclude([*group.acked, *read], (each[:2] for each in pending[name]))
        return merge(ranges)

    def record(
        self, acked: Mapping[str, Sequence[Range]], uncertain: Iterable[Range], trimmed: int
    ) -> History:
        """Return the history, updated with the acks that a check has found.

        `acked` maps a group's name to all of its acked ranges, and replaces the saved ones.
        `uncertain` is added to the saved uncertain ranges. To save space, each list keeps only the
        newest `_REMOVED_MAX` ranges of trimmed entries, which are those up to `trimmed`.
        """

        def compact(*ranges: Range) -> list[Range]:
            merged = merge(ranges)
            removed = bisect_right(merged, trimmed, key=lambda each: each[1])
            return merged[max(0, removed - _REMOVED_MAX) :]

        return self._replace(
            groups={
                name: g._replace(read=compact(*g.read), acked=compact(*acked.get(name, g.acked)))
                for name, g in self.groups.items()
            },
            former=compact(*self.former),
            uncertain=compact(*self.uncertain, *uncertain),
            postponed=None,
        )


def count_lost(missed: Missed, credited: Sequence[Range], size: Callable[[int, int], int]) -> int:
    """Return a lower bound on the entries that one group has missed and no group has acked.

    `credited` has the ranges that may have been acked. `size` returns an upper bound on the number
    of entries in a range.
    """
    if not (outside := list(subtract(missed[:2], credited))):
        return 0
    return max(0, missed.entries - sum(size(*each) for each in subtract(missed[:2], outside)))


def merge(ranges: Iterable[Range]) -> list[Range]:
    """Return the union of `ranges` as a sorted list of separate, nonempty ranges."""
    result: list[Range] = []
    for after, until in sorted(ranges, key=lambda each: each[0]):
        if result and after <= result[-1][1]:
            result[-1] = result[-1][0], max(result[-1][1], until)
        elif after < until:
            result.append((after, until))
    return result


def clip(ranges: Iterable[Range], after: int, until: int) -> list[Range]:
    """Return the union of the parts of `ranges` that are in (after, until]."""
    return merge((max(start, after), min(end, until)) for start, end in ranges)


def exclude(ranges: Iterable[Range], excluded: Iterable[Range]) -> list[Range]:
    """Return the union of the parts of `ranges` that are outside the `excluded` ranges."""
    merged = merge(excluded)
    return [part for each in merge(ranges) for part in subtract(each, merged)]


def subtract(whole: Range, ranges: Sequence[Range]) -> Iterator[Range]:
    """Yield the parts of `whole` that are outside `ranges`, which is a result of `merge()`."""
    after, until = whole
    for index in range(bisect_right(ranges, after, key=lambda each: each[1]), len(ranges)):
        start, end = ranges[index]
        if start >= until:
            break
        if after < start:
            yield after, start
        after = end
    if after < until:
        yield after, until
