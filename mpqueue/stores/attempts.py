"""The delivery attempts of the items in a StoreQueue.

The attempt count is stored before the application receives the item. An attempt is "attributed" if
the item itself is to blame for the attempt's failure. That is normally the case when the item is
nacked or its lease expires. If an item is alone in flight on its last attempt, that attempt is
stored as attributed before it begins. If the consumer then crashes, no other item can be the cause,
and it would be too late to record the blame.

If the consumer crashes during any other attempt, the attempt stays unattributed (see ready.py). An
item that reaches `max_attempts` with an unattributed attempt is called a suspect (see
isolation.py).
"""

import random
from collections.abc import Iterable
from typing import Any

from mpqueue import stores
from mpqueue._model import extension, layout
from mpqueue.stores.base import Op
from mpqueue.stores.entry import ATTEMPTS, ITEMS, Entry, checked_size, key_of, scan

# Once items that fail together have had this many attempts, their retry delays are randomized, so
# that they are retried at different times.
SEPARATE_FROM = 3
# This bit is set in a stored attempt count if a failure of the latest attempt cannot be blamed on
# the item, as when the consumer crashes with several items in flight.
_UNATTRIBUTED = 1 << 31


def load(queue: stores.StoreQueue[Any]) -> tuple[dict[int, int], set[int]]:
    """Return the stored attempt counts by sequence number, and the set of unattributed items.

    An item is unattributed if it is not known to have caused the failure of its latest attempt.
    """
    values = scan(queue.store, ATTEMPTS) if queue._prefix == ITEMS else ()
    words = {
        seq: int.from_bytes(checked_size(queue.store, value, 4), "little") for seq, value in values
    }
    # Delete the attempt counts of items that no longer exist, because new items may reuse their
    # sequence numbers. A count is left behind if one thread stores it while another acks the item.
    if orphans := {seq for seq in words if queue.store.get(key_of(ITEMS, seq)) is None}:
        queue.store.commit([(key_of(ATTEMPTS, seq), None) for seq in orphans], False)
        words = {seq: word for seq, word in words.items() if seq not in orphans}
    counts = {seq: word & ~_UNATTRIBUTED for seq, word in words.items()}
    return counts, {seq for seq, word in words.items() if word & _UNATTRIBUTED}


def count_of(queue: stores.StoreQueue[Any], seq: int, entry: Entry) -> int:
    """Return the number of attempts that an item has had so far."""
    count = queue._counts.get(seq)
    if count is None and entry.extension and queue._prefix == ITEMS:
        count = extension.integer(extension.unpack(entry.extension), layout.EXT_ATTEMPTS)
    return count or 0


def writes(queue: stores.StoreQueue[Any], seqs: Iterable[int]) -> list[Op]:
    """Return the operations that store the attempt counts of the given items.

    The list is empty for the dead-letter queue, which stores no attempts. The caller holds the
    queue's state lock.
    """
    ops: list[Op] = []
    for seq in seqs if queue._prefix == ITEMS else ():
        word = queue._counts[seq] | (_UNATTRIBUTED if seq in queue._unattributed else 0)
        # A count of 0 is normally deleted. However, an item that was released with a delay can also
        # have a count of 0. Store that count, so that the next consumer can distinguish such an
        # item from one that was never delivered.
        stored = word.to_bytes(4, "little") if word or seq in queue._postponements else None
        ops.append((key_of(ATTEMPTS, seq), stored))
    return ops


def carry_over(queue: stores.StoreQueue[Any], count: int) -> dict[int, bytes]:
    """Return the metadata that stores the attempt count of a requeued or unparked item.

    The count is lowered if necessary, so that the item gets at least one more attempt.
    """
    if queue.max_attempts is not None:
        count = min(count, queue.max_attempts - 1)
    return {layout.EXT_ATTEMPTS: extension.pack_attempts(count)}


def exhausted(queue: stores.StoreQueue[Any], count: int) -> bool:
    """Return whether an item with `count` attempts has reached `max_attempts`."""
    return queue.max_attempts is not None and count >= queue.max_attempts


def may_reorder(queue: stores.StoreQueue[Any]) -> bool:
    """Return whether newer items may be delivered before an item that keeps failing.

    A `backoff` option that is empty or ends with 0 requests strict order, so the result is then
    false. The dead-letter queue is always in strict order.
    """
    return queue._prefix == ITEMS and any(queue.backoff[-1:])


def failed_repeatedly(queue: stores.StoreQueue[Any], count: int) -> bool:
    """Return whether an item with `count` failed attempts must wait behind other ready items."""
    return count >= 2 and may_reorder(queue)


def backoff(queue: stores.StoreQueue[Any], attempts: int) -> float:
    """Return the seconds to wait before retrying an item that has failed `attempts` times."""
    # Do not delay an item that has no attempts left, so that it can be dead-lettered at once.
    if not queue.backoff or exhausted(queue, attempts):
        return 0.0
    step = queue.backoff[min(attempts, len(queue.backoff)) - 1]
    return step * (1 - queue.backoff_jitter * random.random())


def separate_backoff(queue: stores.StoreQueue[Any], attempts: int) -> float:
    """Return the retry delay, in seconds, of an item whose failure another item may have caused.

    If the item has had at least SEPARATE_FROM attempts, the delay is randomly shortened by up to
    half, so that items that failed together are retried at different times.
    """
    return backoff(queue, attempts) * (random.uniform(0.5, 1) if attempts >= SEPARATE_FROM else 1)


def expiry_backoff(queue: stores.StoreQueue[Any], attempts: int) -> float:
    """Return the retry delay, in seconds, of an item whose lease expired together with others.

    `attempts` includes the expired attempt. If it is below SEPARATE_FROM, the delay is 0. Otherwise
    the delay is the backoff, limited to `lease_timeout` and randomly shortened by up to half.
    """
    limit = min(backoff(queue, attempts), queue.lease_timeout or 0.0)
    return limit * random.uniform(0.5, 1) if attempts >= SEPARATE_FROM else 0.0
