"""The state of a put that is waiting for its commit."""

from __future__ import annotations

from mpqueue.stores.base import Op


class Put:
    """Items that are written together."""

    def __init__(self, first: int, count: int) -> None:
        self.first, self.count = first, count
        self.ops: list[Op] = []
        self.due_times: list[int] = []  # The due time of each new item, or 0.
        self.done = count == 0
        self.error: BaseException | None = None
        self.digests: list[bytes] = []  # The hashes of the new deduplication keys.
        # If the put has deduplication keys, the sequence number of each item, including duplicates.
        self.seqs: list[int] = []
        # For each duplicate whose original item is not committed yet, the put of that original. The
        # key is the duplicate's index in this put.
        self.before: dict[int, Put] = {}

    @property
    def span(self) -> range:
        """The sequence numbers of the new items."""
        return range(self.first, self.first + self.count)
