"""Peek at the items that follow a repeatedly failed item, without changing the delivery order.

A peek normally advances the consumer's read position, and adds the items that it passes to the
ready list. There they would sort ahead of any demoted item (one that keeps failing; see ready.py).
The items that are to be delivered after a demoted item are therefore read directly from the store,
without advancing the read position. native/consumer/peek.c has the same rule.
"""

from collections.abc import Iterator
from itertools import chain, takewhile
from typing import Any

from mpqueue import stores
from mpqueue.stores import attempts
from mpqueue.stores import entry as entries
from mpqueue.stores.item import StoreItem


def peek_after_retry(consumer: stores.role.Role[Any], seq: int) -> Iterator[StoreItem[Any]] | None:
    """Return the items that a peek should show after `seq`, without advancing the read position.

    Return None, so that the caller continues to peek in the normal way, unless both of these hold:

    - Item `seq` was placed later in the delivery order, for example because it keeps failing.
    - The ready list is now empty, apart from items that may have caused a crash and were placed
      last until their turn comes (deferred items).

    The caller holds the reserve lock and has just taken `seq` from the ready list.
    """
    ready = consumer._returned
    with consumer._lock:
        if not ready.has_rank(seq) or len(ready) > ready.count_deferred():
            return None
        deferred = [] if consumer._isolation.has_other_suspect() else list(ready)
    return _remaining(consumer, deferred)


def _remaining(consumer: stores.role.Role[Any], deferred: list[int]) -> Iterator[StoreItem[Any]]:
    queue = consumer.queue
    stored = entries.scan(queue.store, queue._prefix, consumer._read_seq)
    unread = takewhile(lambda row: row[0] < queue._written, stored)
    last = ((seq, queue.store.get(entries.key_of(queue._prefix, seq))) for seq in deferred)
    for seq, value in chain(unread, last):
        if value is not None and seq not in queue._delays:
            entry = entries.unpack(value)
            count = attempts.count_of(queue, seq, entry)
            if seq in queue._unattributed or not attempts.exhausted(queue, count):
                yield StoreItem(consumer, seq, entry, count, None)
