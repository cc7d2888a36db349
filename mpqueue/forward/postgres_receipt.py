"""The receipt, which the PostgreSQL sink saves in order to detect that rows may have been lost.

A receipt is evidence only about the table that it identifies. If the sink finds any other table, it
ignores the rest of the receipt and reports a possible loss. This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from mpqueue import _native
from mpqueue.forward.postgres_partitions import compare_partitions, has_dropped_rows


class Receipt(NamedTuple):
    """The fields of a receipt, starting at its lowest bit."""

    table: int
    """A nonzero 32-bit hash that identifies mpq_message."""
    drained: int = 0
    """The sequence number of the sink offset if the queue had no rows left, or else 0."""
    timeline: int = 0
    """The server's timeline, at most 65,535, or 0 if it is unknown."""
    partitions: int = 0
    """A summary of the table's files. See `postgres_partitions`."""

    def pack(self) -> int:
        """Return the receipt as one integer."""
        return self.table | self.drained << 32 | self.timeline << 80 | self.partitions << 96

    @classmethod
    def unpack(cls, receipt: int) -> Receipt:
        """Return the fields of a receipt or of its bitwise complement."""
        rest, table = divmod(max(receipt, ~receipt), 1 << 32)
        rest, drained = divmod(rest, 1 << 48)
        partitions, timeline = divmod(rest, 1 << 16)
        return cls(table, drained, timeline, partitions)


def renew(
    previous: int,
    identity: bytes,
    listing: bytes,
    seq: int,
    empty: bool,
    timeline: int = 0,
    has_rows: Callable[[int], bool] = lambda partition: False,
) -> tuple[int, bool]:
    """Return a new receipt, and whether unread rows may have been lost since the previous one.

    `listing` describes the partitions, `seq` is the sequence number of the sink offset, and `empty`
    is true if the table has none of the queue's rows. If `previous` is 0, nothing is checked.
    See `compare_partitions` for `has_rows`.
    """
    saved, table = Receipt.unpack(previous), _native.xxh64(identity) >> 32 or 1
    if foreign := saved.table != table:
        saved = Receipt(table)
    drained = previous > 0 and saved.drained == seq and not has_dropped_rows(saved.partitions)
    drained &= empty  # Rows that reappear in a drained table come from a restore.
    partitions, replaced = compare_partitions(saved.partitions, listing, drained, has_rows)
    receipt = Receipt(table, max(0, seq) if empty else 0, min(timeline, 0xFFFF), partitions)
    return receipt.pack(), bool(previous) and (foreign or replaced)


def is_former_primary(previous: int, receipt: int) -> bool:
    """Return whether `receipt` describes the same table as `previous` on an earlier timeline."""
    before, now = Receipt.unpack(previous), Receipt.unpack(receipt)
    return now.table == before.table and 0 < now.timeline < before.timeline


def after_write(receipt: int) -> int:
    """Return the receipt for the same table after rows have been added."""
    return Receipt.unpack(receipt)._replace(drained=0).pack()
