"""The index of the delayed items in a StoreQueue. The caller holds the queue's state lock."""

import heapq
import math
import time
from collections.abc import Iterator

# If the offset between the wall clock and the monotonic clock changes by more than this, the system
# time was set.
_CLOCK_STEP_S = 0.001


class Delays:
    """The due times of all delayed items, on the monotonic clock.

    An item stays in the index until `pop_due` removes it, so all items with the same due time
    become ready together.
    """

    def __init__(self) -> None:
        self._due: dict[int, float] = {}
        # A heap of (due time, seq). It may also contain items that are no longer delayed.
        self._heap: list[tuple[float, int]] = []
        self._offset = 0.0  # The Unix time minus the monotonic time.

    def __len__(self) -> int:
        return len(self._due)

    def __contains__(self, seq: int) -> bool:
        return seq in self._due

    def __iter__(self) -> Iterator[int]:
        return iter(self._due)

    def add(self, seq: int, due: float) -> None:
        """Delay an item until the monotonic time `due`."""
        self._due[seq] = due
        heapq.heappush(self._heap, (due, seq))

    def add_stored(self, seq: int, due_ns: int) -> None:
        """Delay an item until the Unix time `due_ns`."""
        before, now, after = time.monotonic(), time.time_ns() / 1e9, time.monotonic()
        # Convert every due time with the same offset between the two clocks, unless the system time
        # was set. Each measurement of the offset differs slightly, which could reorder items.
        if not now - after - _CLOCK_STEP_S <= self._offset <= now - before + _CLOCK_STEP_S:
            self._offset = now - after
        self.add(seq, due_ns / 1e9 - self._offset)

    def discard(self, seq: int) -> None:
        """Remove an item, if it is delayed."""
        if self._due.pop(seq, None) is not None and not self._due:
            self._heap.clear()

    def next_due(self) -> float:
        """Return the earliest due time, or infinity if no item is delayed."""
        while self._heap and self._due.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else math.inf

    def pop_due(self) -> list[int]:
        """Remove the items that are due, and return their sequence numbers."""
        now, seqs = time.monotonic(), []
        while self.next_due() <= now:
            seqs.append(heapq.heappop(self._heap)[1])
            del self._due[seqs[-1]]
        return seqs
