"""The order in which a StoreConsumer delivers its ready items.

The rules are the same as for `mpqueue.Queue` (see docs/explanation/flow.md). The caller holds the
queue's state lock.

Items are normally delivered in sequence order. An "unread" item is one that the consumer has not
reached yet. A "failing" item is one that has had at least two unsuccessful attempts. An attempt
that ended in a crash of the consumer counts as unsuccessful. To "postpone" an item is to release it
with a delay. An item that was postponed twice or more is treated as a failing item. An "inherited"
item is a retry that an earlier consumer left in the queue. A "round" of retries ends when every
retry that was ready at its start has been delivered.

The following rules let other items go before failing items. They do not apply in the
dead-letter queue, or if the queue's `backoff` is empty or ends with a delay of 0.

I1  Each of these events lets up to OTHERS_PER_FAILURE unread items go before all failing items:
    - An item fails for the second or a later time. For a crash, see I2 instead.
    - An item is postponed for the second or a later time. This counts only once per round.
    - A new consumer reads a failing item that is due.
    - A new consumer reads a postponed item that became due after the oldest unread item was put.
I2  If the consumer crashed during an item's second or later attempt, all unread items that are
    already queued go before that item. With `max_attempts`, the item keeps its place instead.
I3  Failing items do not starve each other: they are delivered in the order in which they became
    due. An inherited item may have no due time, as after a crash. Inherited items therefore form
    two groups. Items with a due time are sorted by that time, and items without one by their
    attempts, fewest first. Each consumer picks the first group at random.
I4  A pass (one call of drain()) delivers failing items last, so an application that always leaves
    its loop early would never reach them. To prevent that, failing items become "overdue" once
    OTHERS_PER_FAILURE items have overtaken them, and the next pass delivers them before any unread
    item. If the last item of a pass fails, the count of overtaking items restarts at 0.

The consumer also delivers two other kinds of items late. One is an item that the application keeps
releasing. The other is a "deferred" item, which may have crashed the consumer. The consumer places
a deferred item behind all other ready items until it is that item's turn to be retried (see
isolation.py).
"""

import bisect
import os
from collections.abc import Callable, Iterable, Iterator

OTHERS_PER_FAILURE = 1000
# Ready items are delivered in the order of their ranks, lowest first; see ReadyItems. These values
# exceed any time in nanoseconds, because rank_inherited() uses due times as ranks.
_SECOND_GROUP_RANK = 1 << 64
_FIRST_RETRY_RANK = 2 << 64
_DEFERRED_RANK = 3 << 64


class ReadyItems:
    """The ready items that the consumer has already read, in delivery order.

    The items are sorted by a number called the rank, and then by sequence number. From first to
    last, the order is:

    - Ordinary items, which have rank 0.
    - Items that were deferred until end_deferral() was called, which have rank 1.
    - Failing items that an earlier consumer left, in two groups (I3).
    - Other failing items.
    - Deferred items, which may have caused a crash and are waiting for their turn.
    """

    def __init__(self, inherited_turn: int) -> None:
        self._sorted: list[tuple[int, int]] = []
        # The entries of `_sorted` before this index are no longer ready. They are deleted in bulk,
        # because deleting them one by one would shift the whole list for each delivery.
        self._head = 0
        # The sort key (rank) of each item that was moved back in the delivery order, by sequence
        # number. The rank is kept until the item is delivered, so that peeking does not change the
        # order.
        self._ranks: dict[int, int] = {}
        self._next_retry_rank = _FIRST_RETRY_RANK
        # The value of `_next_retry_rank` when the current drain() began. A failing item with this
        # or a higher rank became ready during this drain(), and is left for the next one.
        self._pass_end = 0
        # The current drain() delivers the unread items below this sequence number, then the failing
        # items, and then the other unread items. If it is 0, the failing items go last (I4).
        self._pass_turn = 0
        self._next_pass_turn = inherited_turn
        self.shared_turn = inherited_turn
        """The sequence number that limits how many unread items overtake failing items (I1).

        The value is saved in the store. The next consumer delivers the unread items below this
        sequence number before the failing items. If it is 0, that consumer computes its own limit.
        """
        self._pass_seq = 0  # The seq of the item that drain() delivered most recently.
        self._pass_failed = False  # Whether the item `_pass_seq` has failed since that delivery.
        # Unread items below this sequence number go before items that have failed repeatedly (I1).
        self._others_end = 0
        # The retries that an earlier consumer left form two groups: those with a delay and those
        # without. Choose at random which group is delivered first, so that neither is starved if
        # the consumer keeps restarting (I3). Do not use the `random` module, because an application
        # that seeds it would get the same choice after every restart.
        self._undelayed_first = os.urandom(1)[0] < 128

    def __len__(self) -> int:
        return len(self._sorted) - self._head

    def __iter__(self) -> Iterator[int]:
        return (seq for _, seq in self._sorted[self._head :])

    def __contains__(self, seq: int) -> bool:
        key = (self._ranks.get(seq, 0), seq)
        index = self._find(key)
        return self._sorted[index : index + 1] == [key]

    def _find(self, key: tuple[int, int]) -> int:
        return bisect.bisect_left(self._sorted, key, self._head)

    def _take(self, index: int) -> int:
        """Remove the entry at an index of `_sorted`, and return its sequence number."""
        seq = self._sorted[index][1]
        if index == self._head:
            self._head += 1
        else:
            del self._sorted[index]
        if self._head > len(self):
            del self._sorted[: self._head]
            self._head = 0
        return seq

    def add(self, seq: int) -> None:
        """Insert an item at its place in the delivery order."""
        bisect.insort(self._sorted, (self._ranks.get(seq, 0), seq), self._head)

    def remove(self, seqs: Iterable[int]) -> None:
        """Remove the items `seqs` from the ready items, ignoring any that are not among them."""
        for seq in seqs:
            if seq in self:
                self._take(self._find((self._ranks.get(seq, 0), seq)))

    def rank_retry(self, seq: int) -> None:
        """Order a repeatedly failed item after all ready items except the deferred ones.

        Call this before add().
        """
        self._ranks[seq] = self._next_retry_rank
        self._next_retry_rank += 1

    def rank_inherited(self, seq: int, attempts: int, due_ns: int) -> None:
        """Place an item that an earlier consumer failed or postponed behind the ordinary items.

        Such items are sorted by their due time, `due_ns`. Those without a due time have a `due_ns`
        of 0, and form a separate group that is sorted by `attempts` (I3). Call this before add().
        """
        group = 0 if (due_ns == 0) == self._undelayed_first else _SECOND_GROUP_RANK
        self._ranks[seq] = group + (due_ns or attempts)

    def rank_deferred(self, seq: int) -> None:
        """Defer item `seq`, which may have caused a crash.

        A deferred item is placed behind all ready items that are not deferred. It stays there until
        end_deferral() or pop_deferred() is called. Call this method before add().
        """
        self._ranks[seq] = _DEFERRED_RANK

    def is_deferred(self, seq: int) -> bool:
        """Return whether item `seq` is deferred. See rank_deferred()."""
        return self._ranks.get(seq) == _DEFERRED_RANK

    def count_deferred(self) -> int:
        """Return the number of ready items that are deferred."""
        return len(self._sorted) - self._find((_DEFERRED_RANK, 0))

    def end_deferral(self) -> None:
        """End the deferral of all deferred items that are ready.

        These items get rank 1, which places them after the ordinary items and before the failing
        items in the delivery order.
        """
        for _ in range(self.count_deferred()):
            seq = self._sorted.pop()[1]
            self._ranks[seq] = 1
            self.add(seq)

    def pop_deferred(self) -> int | None:
        """Remove the first deferred item and return its seq. Return None if there is none."""
        count = self.count_deferred()
        return self._sorted.pop(-count)[1] if count else None

    def has_rank(self, seq: int) -> bool:
        """Return whether item `seq` has a rank other than the default rank of ordinary items."""
        return seq in self._ranks

    def clear_rank(self, seq: int) -> None:
        """Reset the rank of item `seq` to 0, which is the rank of ordinary items."""
        self._ranks.pop(seq, None)

    def let_others_go_first(self, end: int) -> None:
        """Deliver the unread items below the seq `end` before items that failed repeatedly."""
        self._others_end = max(self._others_end, end)

    def pop(self, read: Callable[[int], int | None], end: int) -> int | None:
        """Remove and return the next seq to deliver, or return None if there is none.

        This method never returns a deferred item.

        Args:
            read: Advances the consumer's read position, and returns the seq of the next unread item
                that is not delayed. It returns None if there is no such seq below its argument.
            end: The first sequence number whose put has not finished.
        """
        if not self or self._sorted[self._head][0] == _DEFERRED_RANK:
            return read(end)
        if self._sorted[self._head][0] and (seq := read(self._others_end)) is not None:
            return seq
        return self._take(self._head)

    def begin_pass(self, read_seq: int) -> None:
        """Prepare for a call of drain(). `read_seq` is the lowest unread sequence number."""
        self.end_pass()
        self._pass_end = self._next_retry_rank
        self._pass_turn = self._next_pass_turn
        if not self._next_pass_turn and self._find((1, 0)) < len(self._sorted):
            self._next_pass_turn = read_seq + OTHERS_PER_FAILURE

    def end_pass(self) -> None:
        """Finish a call of drain().

        Items that keep failing normally move to the front of a later drain() once
        OTHERS_PER_FAILURE items have overtaken them. If the last item of this drain() has failed,
        restart the count of overtaking items, so that the failing items go last in the next drain()
        (I4).
        """
        if self._pass_failed:
            self._next_pass_turn = self.shared_turn = 0

    def note_pass_delivery(self, seq: int, was_unread: bool) -> None:
        """Record that drain() has delivered an item.

        After drain() delivers an unread item, failing items go last for the rest of that call.
        """
        self._pass_seq, self._pass_failed = seq, False
        if was_unread:
            self._pass_turn = 0

    def note_failure(self, seq: int) -> None:
        """Record that item `seq` has failed, if it is the item that drain() delivered last.

        If drain() delivers no further item, end_pass() makes the failing items go last in the next
        drain() (I4).
        """
        self._pass_failed |= seq == self._pass_seq

    def pop_in_pass(self, read: Callable[[int], int | None], seqs: range) -> int | None:
        """Like pop(), but for a pass, which is one call of drain().

        `seqs` is the range of sequence numbers that the pass has not visited yet. Failing items
        come at the end of the pass, unless OTHERS_PER_FAILURE items have already overtaken them
        (I4). Deferred items are skipped, and so are failing items that became ready after the pass
        began.
        """
        index = self._find((0, seqs.start))
        if index < len(self._sorted) and self._sorted[index] < (0, seqs.stop):
            return self._take(index)
        if (seq := read(min(self._pass_turn or seqs.stop, seqs.stop))) is not None:
            return seq
        self._next_pass_turn = self.shared_turn = 0
        index = self._find((1, 0))
        if index < len(self._sorted) and self._sorted[index][0] < self._pass_end:
            return self._take(index)
        return read(seqs.stop)
