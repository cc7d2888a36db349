"""The order in which a StoreConsumer delivers its ready items.

The rules are the same as for `mpqueue.Queue` (see docs/explanation/flow.md). The caller holds the
queue's state lock. Items are delivered in sequence order, except for repeated failures:

I1  After a repeated failure, up to OTHERS_PER_FAILURE waiting items go before the next one.
I2  All waiting items go before an item that has repeatedly crashed the consumer.
I3  Repeated failures do not starve each other. Retries are delivered in the order in which they
    became due, and items that crashed the consumer in the order of their attempts.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Callable, Iterable, Iterator

OTHERS_PER_FAILURE = 1000
_FIRST_RETRY_RANK = 1 << 32  # Higher than any number of attempts.


class ReadyItems:
    """The ready items that the consumer's read position has passed, sorted by rank and seq.

    The rank of an ordinary item is 0. An item that crashed the consumer is ranked by its attempts,
    and the retries of repeated failures have the highest ranks.
    """

    def __init__(self) -> None:
        self._sorted: list[tuple[int, int]] = []
        self._ranks: dict[int, int] = {}  # Kept until delivery, so that a peek changes nothing.
        self._retry_ranks = itertools.count(_FIRST_RETRY_RANK)
        self._others_end = 0  # Unread items below this seq go before the items with a rank.

    def __len__(self) -> int:
        return len(self._sorted)

    def __iter__(self) -> Iterator[int]:
        return (seq for _, seq in self._sorted)

    def add(self, seq: int) -> None:
        """Add an item with its current rank."""
        bisect.insort(self._sorted, (self._ranks.get(seq, 0), seq))

    def remove(self, seqs: Iterable[int]) -> None:
        """Remove those of the given items that are present."""
        for seq in seqs:
            key = (self._ranks.get(seq, 0), seq)
            index = bisect.bisect_left(self._sorted, key)
            if self._sorted[index : index + 1] == [key]:
                del self._sorted[index]

    def rank_retry(self, seq: int) -> None:
        """Rank a repeated failure that is about to be added after all others."""
        self._ranks[seq] = next(self._retry_ranks)

    def rank_crashed(self, seq: int, attempts: int) -> None:
        """Rank an item that crashed the consumer and is about to be added."""
        self._ranks[seq] = attempts

    def has_rank(self, seq: int) -> bool:
        """Return whether an item has been ranked since its last delivery."""
        return seq in self._ranks

    def clear_rank(self, seq: int) -> None:
        """Forget the rank of an item that has been delivered or deleted."""
        self._ranks.pop(seq, None)

    def let_others_go_first(self, end: int) -> None:
        """Deliver the unread items below the seq `end` before the items with a rank."""
        self._others_end = max(self._others_end, end)

    def pop(self, read: Callable[[int], int | None], end: int) -> int | None:
        """Remove and return the next seq to deliver, or return None.

        Args:
            read: Advances the read position, and returns the next ready seq below its argument.
            end: The end of the readable sequence numbers.
        """
        if not self._sorted:
            return read(end)
        if self._sorted[0][0] and (seq := read(self._others_end)) is not None:
            return seq
        return self._sorted.pop(0)[1]

    def pop_in_pass(self, read: Callable[[int], int | None], seqs: range) -> int | None:
        """Like `pop`, for a single pass over the queue that still has to visit `seqs`.

        A pass delivers each item once, so retries cannot starve other items and return to their
        positions. Items that crashed the consumer go last.
        """
        while seqs.start == 0 and self._sorted and self._sorted[-1][0] >= _FIRST_RETRY_RANK:
            retry = self._sorted.pop()[1]
            self.clear_rank(retry)
            self.add(retry)
        index = bisect.bisect_left(self._sorted, (0, seqs.start))
        if index < len(self._sorted) and self._sorted[index] < (0, seqs.stop):
            return self._sorted.pop(index)[1]
        if (seq := read(seqs.stop)) is not None:
            return seq
        index = bisect.bisect_left(self._sorted, (1, 0))
        if index < len(self._sorted) and self._sorted[index][0] < _FIRST_RETRY_RANK:
            return self._sorted.pop(index)[1]
        return None
