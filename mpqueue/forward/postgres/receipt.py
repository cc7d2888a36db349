"""Detect that the table mpq_message was replaced or rewritten between two checks.

Readers delete the rows that they have processed, so a missing row does not indicate a loss. The
sink therefore watches the table itself. Each check produces a *receipt*: an integer that identifies
the table and its data files. The forwarder saves the receipt in its state file.

At the next check, `renew()` compares the saved receipt with the current table:

- If it is a different table, for example one restored from a dump, rows may have been lost.
- If it is the same table with different files, for example after TRUNCATE, `postgres.partitions`
  decides whether rows may have been lost.

A promoted standby has the same table and files as its primary. The rows that a failover loses are
detected separately, because the offset in mpq_source is rolled back with them.

This module performs no I/O.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import NamedTuple

from mpqueue import _native
from mpqueue.forward.postgres.partitions import compare_partitions, has_added, has_rewritten

ROWS_LIMIT = 1 << 20
"""The most rows that the sink counts. Any count that a receipt stores is below this limit."""
# A receipt stores a sequence number modulo this value. The sink writes far fewer items than that
# between two checks, so the difference between two stored numbers is unambiguous.
_SEQ_MODULUS = 1 << 27


class Receipt(NamedTuple):
    """A description of the table mpq_message, which is saved in order to detect a loss later.

    `pack()` stores the fields in one integer, starting at its lowest bit.
    """

    table: int
    """A nonzero 32-bit hash that identifies mpq_message."""
    checked: int = 0
    """The sequence number of the newest stored item at the last check, modulo _SEQ_MODULUS."""
    default_rows: int = 0
    """The number of the queue's rows in default partitions, up to the item `checked`.

    Readers only delete rows, and the sink adds only later items, so an increase shows that rows
    were restored from a dump or copied from another partition.
    """
    occupied: int = 0
    """1 if the table had rows of the queue at the last check or received any since, else 0."""
    timeline: int = 0
    """The server's timeline, capped at 65,535, or 0 if it is unknown.

    The timeline is a number that every promotion of a standby increases.
    """
    partitions: int = 0
    """A 96-bit digest of the table's partitions, which reveals if one is added or replaced."""

    def pack(self) -> int:
        """Return the receipt as one integer."""
        rows = self.checked | self.default_rows << 27 | self.occupied << 47
        return self.table | rows << 32 | self.timeline << 80 | self.partitions << 96

    @classmethod
    def unpack(cls, receipt: int) -> Receipt:
        """Return the fields of a receipt, even if `ledger.invalidated()` has inverted its bits."""
        rest, table = divmod(max(receipt, ~receipt), 1 << 32)
        rest, checked = divmod(rest, _SEQ_MODULUS)
        rest, default_rows = divmod(rest, ROWS_LIMIT)
        rest, occupied = divmod(rest, 2)
        partitions, timeline = divmod(rest, 1 << 16)
        return cls(table, checked, default_rows, occupied, timeline, partitions)


def renew(
    previous: int,
    identity: bytes,
    listing: bytes,
    seq: int,
    empty: bool,
    timeline: int = 0,
    count_rows: Callable[[list[int] | None, int], int] = lambda partitions, until: 0,
    incomplete: Callable[[int], object] = lambda highest: None,
    from_backup: bool = False,
) -> tuple[int, bool]:
    """Return a new receipt, and whether unprocessed rows may have been lost since `previous`.

    Args:
        previous: The last receipt. If it is 0, no loss is reported.
        identity: A value that changes if the table is replaced.
        listing: The table's partitions. See `compare_partitions()`.
        seq: The sequence number of the sink offset.
        empty: Whether the table has none of the queue's rows.
        timeline: The server's timeline, or 0 if it is unknown.
        count_rows: Counts the queue's rows in the partitions with the given OIDs, up to the given
            sequence number. None in place of the OIDs selects the default partitions.
        incomplete: Reports whether a hash partition is missing. See `compare_partitions()`.
        from_backup: Whether `previous` comes from a backup of the queue.
    """
    saved, table = Receipt.unpack(previous), _native.xxh64(identity) >> 32 or 1
    if foreign := saved.table != table:
        saved = Receipt(table)
    advance, rows = (seq - saved.checked) % _SEQ_MODULUS, count_rows(None, seq)

    def has_copies(added: list[int], just_dropped: bool) -> bool:
        # Look for rows that another program has copied into a default partition or a new one. In
        # the default partitions, ignore the items that were sent since the last check, because the
        # sink itself may have written them there. However, count those items too if a partition was
        # just dropped and the default partitions had none of the queue's rows before. The rows may
        # then be copies from the dropped partition.
        until = seq if just_dropped and not saved.default_rows else seq - advance
        grown = rows > saved.default_rows and count_rows(None, until) > saved.default_rows
        return grown or bool(added and count_rows(added, seq))

    # The table is drained if readers had deleted all of the queue's rows, so that replacing a
    # partition loses nothing. That is so only if it had none of the queue's rows at the last check,
    # received none since, and still has none. Rows that reappear come from a restore.
    drained = previous > 0 and empty and not (saved.occupied or advance)
    used = bool(saved.default_rows or advance)
    partitions, replaced = compare_partitions(
        saved.partitions, listing, drained, used, has_copies, incomplete
    )
    # A new partition is normally checked before it receives rows, so an earlier TRUNCATE is
    # harmless. After a backup, however, the original queue may have written to it.
    replaced |= bool(from_backup and advance) and has_rewritten(saved.partitions, listing)
    counts = seq % _SEQ_MODULUS, min(rows, ROWS_LIMIT - 1), not empty
    receipt = Receipt(table, *counts, min(timeline, 0xFFFF), partitions)
    return receipt.pack(), bool(previous) and (foreign or replaced)


def describe_storage(table: bytes, location: bytes) -> str:
    """Return a phrase that changes whenever the table is replaced, truncated or rewritten."""
    files = location.rpartition(b" ")[0]  # Omit the server's start time.
    return f"mpq_message has new storage (fingerprint {_native.xxh64(table + files) >> 32:08x})"


def is_former_primary(previous: int, receipt: int, cluster_timeline: int) -> bool:
    """Return whether the server is an old primary, given the last and the current receipt.

    A server is an old primary if it has the same table or cluster as before, but a lower timeline.
    The timeline is a number that every promotion of a standby increases. `cluster_timeline` is the
    timeline that this server's cluster had at the last check, or 0 if that is unknown.

    Comparing only the tables would miss some old primaries. Answering a possible loss with --acked
    changes the table's identity on the promoted server, but not on the old primary.
    """
    before, now = Receipt.unpack(previous), Receipt.unpack(receipt)
    return 0 < now.timeline < max(cluster_timeline, before.timeline * (now.table == before.table))


def has_new_partition(previous: int, receipt: int) -> bool:
    """Return whether a partition was added between the last and the current receipt."""
    return has_added(Receipt.unpack(previous).partitions, Receipt.unpack(receipt).partitions)


@lru_cache(maxsize=1)  # Cache the result, because `receipt` rarely changes between batches.
def after_write(receipt: int) -> int:
    """Return `receipt` with `occupied` set, because the table may now have rows of the queue."""
    return Receipt.unpack(receipt)._replace(occupied=1).pack()
