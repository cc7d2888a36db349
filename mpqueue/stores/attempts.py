"""The delivery attempts of the items in a StoreQueue. They are stored only with max_attempts.

An item's last attempt is stored as unconfirmed while other items are in flight, because any of them
could crash the process. An item that has such an attempt when the queue is opened is a suspect.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable
from typing import Any

from mpqueue import stores
from mpqueue._model import extension, layout
from mpqueue.stores.base import Op
from mpqueue.stores.entry import ATTEMPTS, ITEMS, Entry, key_of

_UNCONFIRMED = 1 << 31  # A flag in the stored count.


def count_of(queue: stores.StoreQueue[Any], seq: int, entry: Entry) -> int:
    """Return the number of earlier deliveries of an item."""
    count = queue._counts.get(seq)
    if count is None and queue.max_attempts is not None:
        value = queue.store.get(key_of(ATTEMPTS, seq))
        count = None if value is None else int.from_bytes(value, "little")
        if count is not None and count & _UNCONFIRMED:
            count = queue._suspects[seq] = count ^ _UNCONFIRMED
    if count is None and entry.extension and queue._prefix == ITEMS:
        count = extension.integer(extension.unpack(entry.extension), layout.EXT_ATTEMPTS)
    return count or 0


def is_suspect(queue: stores.StoreQueue[Any], seq: int, count: int) -> bool:
    """Return whether an item with `count` attempts still has to be retried in isolation."""
    return queue._suspects.get(seq) == count


def writes(
    queue: stores.StoreQueue[Any], counts: Iterable[tuple[int, int]], confirmed: bool = True
) -> list[Op]:
    """Return the operations that store the given pairs of a seq and its attempts."""
    if queue.max_attempts is None:
        return []
    ops: list[Op] = []
    for seq, count in counts:
        flag = _UNCONFIRMED if not confirmed or is_suspect(queue, seq, count) else 0
        ops.append((key_of(ATTEMPTS, seq), (count | flag).to_bytes(4, "little")))
    return ops


def backoff(queue: stores.StoreQueue[Any], attempts: int) -> float:
    """Return the seconds to wait before retrying an item that has failed `attempts` times."""
    # Do not delay an item that has no attempts left, so that the next reserve dead-letters it.
    if not queue.backoff or attempts >= (queue.max_attempts or math.inf):
        return 0.0
    step = queue.backoff[min(attempts, len(queue.backoff)) - 1]
    return step * (1 - queue.backoff_jitter * random.random())
