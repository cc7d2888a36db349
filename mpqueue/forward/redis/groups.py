"""A model of the entries that a stream's consumer groups may have acked. It performs no I/O.

A group's *position* is the sequence number of its last delivered entry. Redis does not report where
the group started. The group is therefore assumed to have read every entry up to its position,
unless a check has shown that it started later. The ranges that a group may have acked are called
*credited*. A removed entry is lost if some group has missed it and it is in no credited range.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

Range = tuple[int, int]
"""The sequence numbers that are above the first value and at most the second."""


class Group(NamedTuple):
    """The state of a consumer group at one check."""

    position: int
    """The sequence number of the group's last delivered ID."""
    used: bool
    """Whether the group has a consumer or any other sign of having read an entry."""
    counted: bool
    """False if Redis reports the group's count of read entries as unknown."""


class Missed(NamedTuple):
    """Evidence that a group did not ack at least `entries` removed entries in (after, until]."""

    after: int
    until: int
    entries: int


class History(NamedTuple):
    """The ranges that the groups may have read, as of one check."""

    term: int = 0
    """A number that changes at every restart and failover, or 0 if it is unknown."""
    current: Mapping[str, Range] = {}
    """The start and the position of each group."""
    former: Mapping[str, Sequence[Range]] = {}
    """The ranges of the groups that have been destroyed or moved."""

    def observe(self, groups: Mapping[str, Group], term: int, checked: int, last: int) -> History:
        """Return the history after another check of a stream that ends at `last`.

        Removed entries up to the sequence number `checked` have already been examined, so the
        ranges in `former` that end at or before it are dropped.
        """
        current, former = {}, dict(self.former)
        for name, (position, used, counted) in groups.items():
            start, end = self.current.get(name, (0, 0))
            # `placed` means that XGROUP CREATE or SETID put the group at its position, so it did
            # not get there by reading. One sign is a group at the last entry whose count of read
            # entries is unknown, because reading that entry always sets the count. This sign is
            # ignored after a restart or failover, which can erase the count.
            placed = not used or (position == last and not counted and 0 != term == self.term)
            if position < end or (position > end and placed):
                former[name] = merge([*former.get(name, ()), (start, end)])
                start = position if placed else 0
            elif position == start and used and counted:
                start = 0  # The group was moved back, and has read up to its old position.
            current[name] = start, position
        # A destroyed group may have read more entries after the last check. Assume that it read up
        # to the highest position at which a remaining group started.
        handover = max((start for start, _ in current.values()), default=0)
        for name in self.current.keys() - current.keys():
            start, end = self.current[name]
            former[name] = merge([*former.get(name, ()), (start, max(end, handover))])
        kept = {name: [each for each in former[name] if each[1] > checked] for name in former}
        return History(term, current, {name: ranges for name, ranges in kept.items() if ranges})

    def credited(
        self, skipped: Mapping[str, Missed], pending: Mapping[str, Sequence[Missed]]
    ) -> list[Range]:
        """Return the ranges that may have been acked, given the ranges that each group missed."""
        ranges: list[Range] = []
        for name, read in self.current.items():
            ranges += subtract(read, merge(each[:2] for each in (skipped[name], *pending[name])))
        for name, former in self.former.items():
            # If a group was moved, its pending (read but unacked) entries outside its current range
            # were read before the move. Exclude them from its former ranges.
            start, end = self.current.get(name, (0, 0))
            old = merge(each[:2] for each in pending.get(name, ()) if not start < each.until <= end)
            for read in former:
                ranges += subtract(read, old)
        return merge(ranges)


def count_lost(missed: Missed, credited: Sequence[Range], size: Callable[[int, int], int]) -> int:
    """Return a lower bound on the missed entries that are outside the credited ranges.

    `size` returns an upper bound on the number of entries in a range.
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
