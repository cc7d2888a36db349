"""Build the `Stats` of a StoreQueue.

Counters are not stored, so they start at zero each time the queue is opened. Byte counts are always
zero, and so are the fields that apply only to `mpqueue.Queue`, such as the segment and member
counts.
"""

import time
from bisect import bisect_left
from collections import defaultdict
from typing import Any

from mpqueue import stores
from mpqueue._model.options import DURABILITIES
from mpqueue._model.stats import SYNC_BOUNDS, Stats, from_native
from mpqueue.stores import entry as entries


class Counters(defaultdict[str, int]):
    """Counters with the same names as in the C extension. Callers hold the queue's lock."""

    def __init__(self) -> None:
        super().__init__(int)
        self._flushes = [0] * (len(SYNC_BOUNDS) + 1)

    def flushed(self, seconds: float) -> None:
        """Record the duration of a durable commit."""
        self._flushes[bisect_left(SYNC_BOUNDS, seconds)] += 1
        self["flushes"] += 1
        self["flush_ns"] += int(seconds * 1e9)

    def snapshot(self) -> dict[str, Any]:
        """Return a copy of the counters, in which missing names default to zero."""
        return defaultdict(int, self, flush_histogram=tuple(self._flushes))


def _oldest_age(queue: stores.StoreQueue[Any], found: tuple[int, bytes] | None) -> int:
    """Return the age in nanoseconds of the first item that is not delayed, or 0 if there is none.

    The search starts at `found`, which is an item's sequence number and store value. If the item
    has a due time, its age is measured from that time.
    """
    while found is not None:
        seq, value = found
        with queue._state_lock:
            while seq in queue._delays:
                seq += 1
        if seq == found[0]:
            # unpack() also verifies the item's checksum, which due_of() does not.
            enqueued_at = entries.unpack(value).enqueued_at
            return max(0, time.time_ns() - (entries.due_of(value) or enqueued_at))
        found = next(entries.scan(queue.store, queue._prefix, seq), None)
    return 0


def stats_of(queue: stores.StoreQueue[Any], oldest: tuple[int, bytes] | None) -> Stats:
    """Return a snapshot of the statistics.

    `oldest` is the sequence number and store value of the first item. Unless it is None, this
    function searches for the oldest item that is not delayed, which can take linear time.
    """
    with queue._state_lock:
        now = queue._counters.snapshot()
        role = queue._own_consumer()
        now.update(
            durability=DURABILITIES.index(queue.durability),
            epoch=queue.epoch,
            next_seq=queue._next,
            floor=queue._next,
            depth=queue._depth,
            keys_remembered=len(queue._dedup),
            sealed=queue._sealed,
            poison_errno=queue._poison[0].errno if queue._poison else 0,
            consumer_attached=role is not None,
            consumer_pid=0 if role is None else role._pid,
            reserved_items=0 if role is None else len(role._in_flight),
            delayed_items=queue._count_delayed(),
            read_seq=queue._oldest if role is None else role._read_seq,
        )
        start = 0
        # Start the search for the oldest non-delayed item at the first item that is in flight,
        # ready for redelivery or unread. All earlier items are delayed, and skipping them one by
        # one could take a store lookup for each.
        if role is not None and oldest is not None and oldest[0] in queue._delays:
            start = min([*role._in_flight, *role._returned, role._read_seq])
    if oldest is not None:
        now["floor"] = oldest[0]
        if now["depth"] > now["delayed_items"]:
            if start:
                oldest = next(entries.scan(queue.store, queue._prefix, start), None)
            now["oldest_age_ns"] = _oldest_age(queue, oldest)
    now["ready_items"] = max(0, now["depth"] - now["reserved_items"] - now["delayed_items"])
    now["floor_lag_items"] = now["next_seq"] - now["floor"]
    now["resolved_items"] = now["acked_items"] + now["skipped_items"]
    return from_native(now)
