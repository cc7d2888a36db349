"""The state of a put that is waiting for its commit."""

from mpqueue.stores.base import Op


class Put:
    """The items of one put or atomic batch, their store operations and the commit's result."""

    def __init__(self, first: int, count: int) -> None:
        self.first, self.count = first, count
        self.ops: list[Op] = []
        # The due time of each new item in Unix nanoseconds, or 0 if the item has no delay.
        self.due_times: list[int] = []
        self.done = count == 0
        self.error: BaseException | None = None
        self.digests: list[bytes] = []  # The hashes of the new deduplication keys.
        # If the put has deduplication keys, the sequence number of each item, including duplicates.
        self.seqs: list[int] = []
        # Maps the index of a duplicate in this put to the earlier put that has the same
        # deduplication key, if that earlier put is not committed yet.
        self.before: dict[int, Put] = {}

    @property
    def span(self) -> range:
        """The sequence numbers of the new items."""
        return range(self.first, self.first + self.count)
