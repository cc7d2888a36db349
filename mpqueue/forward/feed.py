"""The forwarder's side of the queue: batches of reserved items with their records, in order.

I1  An item stays in hand for as long as the sink takes: `lease_timeout` is for handlers, and one
    that ran out here would make a dead letter of an item for an outage.
I2  What is given back has had no attempt.
I3  At most one batch is reserved ahead of the one that is being sent.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, NamedTuple

from mpqueue._sinks.offsets import in_order
from mpqueue.exceptions import MpqueueError, StaleItem

if TYPE_CHECKING:
    from collections.abc import Iterable

    from mpqueue._core.consumer import Consumer, Item
    from mpqueue.forward.record import Record, Records

_LEASE_S = 86_400.0


class Batch(NamedTuple):
    """Items in hand, and the record of each."""

    items: list[Item[Any]]
    records: list[Record]


class Feed:
    """See the module."""

    def __init__(
        self, consumer: Consumer[Any], records: Records, most: int, most_bytes: int
    ) -> None:
        """most, most_bytes: the items of a batch, and their bodies together."""
        self.consumer = consumer
        self._records = records
        self._most = most
        self._most_bytes = most_bytes
        self._current: Batch | None = None
        self._ahead: Batch | Exception | None = None

    def take(self, linger: float, timeout: float | None) -> Batch | None:
        """The next batch, once the one before is settled; None when nothing came in time.

        Times are seconds. Raises what reserve_many() does, CodecError, OSError.
        """
        ahead, self._ahead, self._current = self._ahead, None, None
        if isinstance(ahead, Exception):
            raise ahead
        self._current = ahead or self._reserve(linger, timeout)
        return self._current

    def look_ahead(self) -> None:
        """Makes the next batch, where a full one tells of a backlog. Its errors wait for take()."""
        if self._ahead is None and self._current and len(self._current.items) == self._most:
            try:
                self._ahead = self._reserve(0, 0)
            except (MpqueueError, OSError) as error:
                self._ahead = error

    def give_back(self) -> None:
        """All that is not settled is ready again."""
        if self._current is not None:
            _give_back(self._current.items)
            self._current = None
        if isinstance(self._ahead, Batch):
            _give_back(self._ahead.items)
            self._ahead = None

    def _reserve(self, linger: float, timeout: float | None) -> Batch | None:
        most = self._most
        while True:
            lease_s = self.consumer.queue._options()["lease_timeout_ns"] / 1e9
            items = self.consumer.reserve_many(
                most,
                max_bytes=self._most_bytes,
                linger=min(linger, lease_s / 4) if lease_s else linger,
                timeout=timeout,
            )
            if not items:
                return None
            try:
                for item in items if lease_s else ():
                    item.extend_lease(_LEASE_S)
                if items := in_order(self.consumer, items):
                    return Batch(items, self._records.of(items))
            except StaleItem:  # the lease was too short even to collect so many
                _give_back(items)
                most = max(1, most // 2)
            except BaseException:
                _give_back(items)
                raise


def _give_back(items: Iterable[Item[Any]]) -> None:
    for item in items:
        with contextlib.suppress(MpqueueError):  # whatever has ended the work is the one to tell
            if not item.settled:
                item._unreserve()
