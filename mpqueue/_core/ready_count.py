"""Keep qsize() and get_nowait() in agreement, so that `while not q.empty():` loops work.

qsize() counts an item as soon as its put begins. However, the item can be delivered only after it
is written and, by default, flushed, and until then it blocks all later items. get_nowait() could
thus raise Empty although qsize() was positive.

qsize() cannot simply count the deliverable items. If the put of item 5 is unfinished, that count
would omit item 6 although the put of item 6 has returned. Instead, a non-blocking get() waits
briefly for the items that qsize() has counted.
"""

from typing import Any

from mpqueue._util.deadlines import monotonic

# How long a non-blocking get() waits for an unfinished put. This is far longer than a put takes,
# unless its producer has been suspended.
_WAIT_SECONDS = 1.0
_POLL_SECONDS = 0.02
_LAST_WAIT_SECONDS = 0.002


class ReadyCount:
    """Remembers which items a handle's qsize() has counted, so that get_nowait() waits for them."""

    # qsize() has counted the items below this sequence number, so get_nowait() waits for them. The
    # value 0 means that there is nothing to wait for.
    _end = 0
    # The sequence number of the next unread item when the last wait timed out. reserve() does not
    # wait again until the consumer has read past that item.
    _stuck_at = 0

    def count(self, queue: Any) -> int:
        """Return the number of ready items, excluding the puts that dead producers abandoned.

        Also remember which items were counted, so that reserve() waits for them.
        """
        stats = queue._complete_stats()
        if not stats["ready_items"]:
            return 0
        self._end = end = stats["next_seq"]
        return max(0, int(stats["ready_items"] - queue._abandoned_items(end)))

    def reserve(self, queue: Any, consumer: Any) -> Any:
        """Wait for an item that qsize() has counted but whose put has not finished.

        Return the reserved item, or None if there is no such item or the wait times out.
        """
        if not (end := self._end):
            return None
        deadline = monotonic() + _WAIT_SECONDS
        while True:
            stats = queue._stats()
            if not stats["ready_items"] or not self._stuck_at < stats["read_seq"] < end:
                break
            unflushed = stats["unsynced_items"] and queue.options.durability in ("group", "sync")
            if not (unflushed or stats["blocked_on_claim_pid"]):
                # No unfinished put is visible, but one may be just completing, so try once more.
                return consumer.reserve(_LAST_WAIT_SECONDS)
            if (item := consumer.reserve(_POLL_SECONDS)) is not None:
                return item
            if monotonic() >= deadline:
                self._stuck_at = stats["read_seq"]
        if self._end == end:
            self._end = 0
        return None
