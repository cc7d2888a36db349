"""The receipt, which the Redis sink saves in order to detect that entries may have been lost.

A stream's last id shows whether its newest entries are missing, but says nothing about older ones.
Redis 7 also counts the entries that were ever added to a stream. Trimming does not change that
count, and replication and dump files preserve it. A count that is too low therefore shows that the
stream was rebuilt without some of its entries. This module performs no I/O.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import NamedTuple

from mpqueue._model.ledger import Kind, Span, offset_of

Sent = Callable[[int, int], Sequence[Span]]
"""A function that returns the ranges of sent items between two sequence numbers."""

DELETED_MODULUS = 1 << 16

_TAG = b"rd3"  # Distinguishes this receipt from the receipts of other sinks.
_FIELD_BYTES = 6, 5, 6, 2, 2
_LAYOUT = struct.Struct("".join(f"{size}s" for size in (len(_TAG), *_FIELD_BYTES)))


class Receipt(NamedTuple):
    """The counters of a stream at one time."""

    seq: int = 0
    """The sequence number of the last item that was added."""
    added: int = 0
    """The number of entries that were ever added, or 0 if the server does not count them."""
    trimmed: int = 0
    """The sequence number before the first entry. Removals up to this number have been checked."""
    deleted: int = 0
    """The highest sequence number that XDEL has removed, modulo DELETED_MODULUS."""
    server: int = 0
    """A nonzero hash of the server's run ID if this stream replaced a damaged one, or else 0. A
    failover or a restart can restore the damaged stream, whose counters may be the same."""

    def pack(self) -> int:
        """Return the receipt as one integer."""
        return int.from_bytes(_LAYOUT.pack(_TAG, *map(int.to_bytes, self, _FIELD_BYTES)))

    @classmethod
    def unpack(cls, receipt: int) -> Receipt:
        """Return the fields of a receipt or its complement, or zeros if another sink issued it."""
        tag, *fields = _LAYOUT.unpack(max(receipt, ~receipt).to_bytes(_LAYOUT.size))
        return cls(*map(int.from_bytes, fields)) if tag == _TAG else cls()

    def count_omitted(self, now: Receipt, sent: Sent) -> int:
        """Return a lower bound on the sent entries that were never added to the current stream.

        `self` and `now` are the earlier and the current counters. The result is positive if, for
        example, the stream was replaced by an incomplete copy.
        """
        if not now.added and not (now.seq and self.added):
            return 0
        change = now.seq - self.seq  # A rollback removes at most one entry per sequence number.
        if change > 0:
            change = max(1, count_certain(sent(self.seq, now.seq))) if self.added else 1
        elif (undone := sent(now.seq, self.seq)) and offset_of(undone[-1].last)[1] == self.seq:
            change = max(change, -sum(span.records for span in undone))
        return max(0, self.added + change - now.added)


def count_certain(spans: Sequence[Span]) -> int:
    """Return a lower bound on the number of records that were sent."""
    return sum(span.records for span in spans if span.kind == Kind.SENT)
