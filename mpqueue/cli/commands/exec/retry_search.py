"""Find the items that make a batch exit with status 75, so that the other items can proceed.

A batch is "refused" if its command exits with status 75 (try again later). The cause may be one
item, or an outage that affects all items. To find out, a "search" splits the batch in half, runs
the command on each half, and splits each refused half again.

During an outage, a complete search would run two commands per item, so the number of splits is
limited by a budget. The budget is enough to single out one refused item (10 splits for 1,000
items), and each successful command restores two splits. When the search ends, the refused parts are
delayed together, so that they form one batch again.
"""

import random

from mpqueue._pool.deliveries import Items

# A "refusal" is a run of the command that exits with status 75. A batch is split after this many
# refusals, if the budget of splits is not used up.
_SEARCH_AFTER = 3
# The budget of splits is fully restored when one batch has had this many refusals.
_REFILL_AFTER = 20


class RetrySearch:
    """Bisects one batch at a time. The caller must run the batch's parts one after another."""

    def __init__(self, batch_size: int) -> None:
        self._budget = self._depth = (batch_size - 1).bit_length()
        # How many times each delayed batch has exited with status 75, by the ID of its first item.
        self._refusals: dict[str, int] = {}
        self.batch: Items = ()
        """The whole batch that is being bisected, or () if no search is running."""
        self.parts: list[Items] = []
        """The parts that have not run yet. The last one is next."""
        self.refused: Items = ()
        """The items of refused parts that cannot be split, to postpone when the search ends."""

    def record(self, items: Items, succeeded: bool) -> int:
        """Record that a command on `items` has ended, and return their number of earlier refusals.

        This method forgets that number. If the items were refused again, the caller must pass the
        number plus one to `begin`. If the command succeeded, two splits are restored to the budget,
        up to its initial size.
        """
        self._budget = min(self._depth, self._budget + 2 * succeeded)
        return max(self._refusals.pop(item.id, 0) for item in items) if self._refusals else 0

    def begin(self, items: Items, refusals: int) -> bool:
        """Start bisecting a batch that exited with status 75, if it qualifies. Return True if so.

        `refusals` is how often the batch has exited with that status, including this time. A batch
        of several items qualifies after _SEARCH_AFTER refusals, if the budget has a split left and
        no other search is running. If the result is False, the caller must retry the whole batch
        later.
        """
        if len(items) > 1 and not self.batch:
            if refusals >= _REFILL_AFTER:
                self._budget = self._depth
            if refusals >= _SEARCH_AFTER and self._budget:
                self.batch = items
                return True
        if self._depth:
            self._refusals[items[0].id] = refusals
        return False

    def split(self, items: Items) -> None:
        """Halve a part that exited with status 75, or add it to `refused` if it cannot be split.

        A part cannot be split if it has only one item, or if the budget of splits is used up.
        """
        if len(items) > 1 and self._budget:
            self._budget -= 1
            halves = [items[len(items) // 2 :], items[: len(items) // 2]]
            # Try the halves in random order. The number of splits is limited, so with a fixed
            # order, every search could use them all on the first half and never split the second.
            self.parts += random.sample(halves, 2)
        else:
            self.refused = [*self.refused, *items]

    def end(self) -> Items:
        """End the search. Return the items in `refused` and `parts`, in their original order."""
        remaining = set(self.refused).union(*self.parts)
        items = [item for item in self.batch if item in remaining]
        self.batch, self.parts, self.refused = (), [], ()
        if items:
            self._refusals[items[0].id] = _SEARCH_AFTER
        return items
