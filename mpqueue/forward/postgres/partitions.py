"""Distinguish a partition that was replaced from partitions that were added or dropped.

Only two changes are known to be safe: adding new tables as partitions, and dropping one partition.
Any other change counts as a replacement, which may have lost rows that readers have not processed.
The exception is a *drained* table, from which readers had already deleted all of the queue's rows.

Default and hash partitions receive rows of any age, so dropping one does not suggest that readers
have finished with its rows. Dropping a default partition is therefore safe only if it had none of
the queue's rows. Dropping a hash partition is safe only if the table was drained.

Restoring a partition from an old dump can lose rows, but looks like two safe changes: one partition
is dropped, and another is added. After a drop that may have removed rows, any of these signs
therefore also counts as a replacement:

- A new partition already has rows of the queue. The sink checks a new partition before writing to
  it, so another program must have copied those rows there.
- The default partitions have gained more rows of the queue than the sink can have written there.
- A new partition has the bounds of the last dropped one, or its range starts before that of an
  older partition. This detects a restore that has not loaded its rows yet. Two range partitions
  count as having the same bounds if their lower bounds are equal.

A partition is identified by its filenode (see pg_relation_filenode()), an OID that changes if the
partition is truncated or rewritten. An unpartitioned table counts as its own only partition.

The receipt has no room for a list of partitions, so it holds a summary: the highest filenode and
three sums over all partitions. Each partition adds its filenode to the first sum, a hash of its
bounds to the second, and a checksum of those two values to the third. If exactly one partition is
dropped, the decrease in the third sum is therefore the checksum of the decreases in the other two.
If several are dropped, that is almost never the case.

The summary also keeps the hash of the dropped bounds until the next drop, because a check can take
place after a restore has dropped a partition and before it has recreated that partition.
"""

import re
import struct
from collections.abc import Callable
from typing import Any

from mpqueue import _native
from mpqueue.forward.sink import SinkRefused

# The summary of the partitions that a receipt stores. Its fields are the highest filenode, the hash
# of the last dropped partition's bounds (or 0), and the three sums that the module's docstring
# describes.
_SUMMARY = struct.Struct(">I4H")
_MODULUS = 1 << 16
# This query finds the hash-partitioned tables that lack a partition. Each partition accepts
# 1/modulus of all values, so the fractions of a complete set add up to 1.
_INCOMPLETE = (
    "SELECT relid FROM pg_partition_tree('mpq_message') "
    "JOIN pg_partitioned_table ON partrelid = relid, LATERAL "
    "(SELECT round(sum(1.0 / substring(pg_get_expr(relpartbound, oid) FROM '[0-9]+')::int), 12) "
    "FROM pg_inherits JOIN pg_class ON oid = inhrelid WHERE inhparent = relid AND partstrat = 'h' "
    "AND oid <= %(highest)s::oid) AS shares (total) "
    "WHERE partstrat = 'h' AND coalesce(total <> 1, partrelid <= %(highest)s::oid)"
)


def find_incomplete(session: Any, highest: int = (1 << 32) - 1) -> Any:
    """Return the name of a hash-partitioned table that lacks one of its partitions, or None.

    Only mpq_message and its partitions are examined. Those with an OID above `highest` are treated
    as if they had not been created yet.
    """
    found = session.execute(_INCOMPLETE, {"highest": highest}).fetchone()
    return found and found[0]


def check_hash_partitions(session: Any) -> None:
    """Raise SinkRefused if mpq_message or one of its partitions lacks a hash partition.

    Only `forward --check` calls this function. A running forwarder retries a rejected write
    instead, because the operator may be creating the partitions one at a time.
    """
    if table := find_incomplete(session):
        raise SinkRefused(
            f"{table} lacks a hash partition, so writes can fail; create a partition for every "
            "remainder, or pass --allow-weak"
        )


def compare_partitions(
    summary: int,
    listing: bytes,
    drained: bool,
    default_used: bool,
    has_copies: Callable[[list[int], bool], bool],
    incomplete: Callable[[int], object],
) -> tuple[int, bool]:
    """Compare the table's partitions with `summary`, their 96-bit digest from the last check.

    Return the new digest, and whether a replaced partition may have lost rows that readers have not
    processed.

    Args:
        summary: The digest that the last check returned.
        listing: One line for each partition, with the OIDs of the partition, its file and its
            parent, followed by its bounds.
        drained: Whether the table has had no rows of the queue since the last check.
        default_used: Whether a default partition may have had rows of the queue in that time.
        has_copies: Returns whether another program may have inserted rows of the queue. Its
            arguments are the OIDs of the new partitions, and whether a partition was dropped since
            the last check.
        incomplete: Takes an OID, and returns a true value if a hash partition is missing among the
            tables up to that OID. See `find_incomplete()`.
    """
    highest, dropped, *before = _SUMMARY.unpack(summary.to_bytes(_SUMMARY.size))
    fields = (line.partition(b") TO (")[0].split(maxsplit=3) for line in listing.splitlines())
    lines = [(int(table), int(file), parent, bounds) for table, file, parent, bounds in fields]
    hashes = {file: _hash(bounds) for _, file, _, bounds in lines}
    kept = {oid: bounds for oid, bounds in hashes.items() if oid <= highest}
    # Find the new partitions. A partition normally counts as new if it has a new file, as it does
    # after TRUNCATE. If the table had no rows of the queue (`drained`), TRUNCATE lost nothing, so
    # only a newly created partition counts.
    added = {file: table for table, file, _, _ in lines if (table if drained else file) > highest}
    gone = [(old - new) % _MODULUS for old, new in zip(before, _sums(kept), strict=True)]
    replaced = dropped in map(hashes.get, added)
    if just_dropped := any(gone) and not drained:
        oid, dropped, _ = gone
        rewritten = any(table <= highest for table in added.values())
        replaced |= rewritten or gone != _sums({oid: dropped}) or dropped in map(hashes.get, added)
        replaced |= default_used and dropped == _hash(b'"DEFAULT"')
        replaced |= bool(incomplete(highest))
    if dropped and not replaced:
        starts = sorted((parent, _start(bounds), file) for _, file, parent, bounds in lines)
        last = {parent: start for parent, start, file in starts if file not in added}
        gained = [-each % _MODULUS for each in gone]
        replaced = (
            any(() < at < last.get(parent, ()) for parent, at, file in starts if file in added)
            or gained == _sums({gained[0]: gained[1]})  # One existing table was attached.
            or has_copies(list(added.values()), just_dropped)
        )
    if replaced or (drained and not dropped):
        highest = dropped = 0
    # A partition counts as new if its filenode is above `highest`. Do not lower that value just
    # because the newest partition was dropped, or an older table that is attached later could count
    # as new.
    packed = _SUMMARY.pack(max([highest, *hashes]), dropped, *_sums(hashes))
    return int.from_bytes(packed), replaced


def has_dropped(summary: int) -> bool:
    """Return whether a partition that may have had unprocessed rows was dropped.

    `summary` is a digest of the partitions from `compare_partitions()`.
    """
    return bool(_SUMMARY.unpack(summary.to_bytes(_SUMMARY.size))[1])


def has_rewritten(summary: int, listing: bytes) -> bool:
    """Return whether a partition got a new file after `summary` was made, as TRUNCATE gives it.

    A partition's first file has the same OID as the partition itself.
    """
    highest = _SUMMARY.unpack(summary.to_bytes(_SUMMARY.size))[0]
    oids = (map(int, line.split()[:2]) for line in listing.splitlines())
    return any(table != file > highest for table, file in oids)


def has_added(before: int, summary: int) -> bool:
    """Return whether a partition was added between two checks.

    `before` and `summary` are the older and the newer digest from `compare_partitions()`.
    """
    old, new = (_SUMMARY.unpack(each.to_bytes(_SUMMARY.size))[0] for each in (before, summary))
    return bool(new > old)


def _hash(bounds: bytes) -> int:
    return _native.xxh64(bounds) % (_MODULUS - 1) + 1


def _start(bounds: bytes) -> tuple[float, ...]:
    """Return a sort key for the start of a range of integers or times, or () for other bounds."""
    if not re.fullmatch(rb'"FOR VALUES FROM \(([-+\d:., \']|MINVALUE)+', bounds):
        return ()
    numbers = re.findall(rb"MINVALUE|(?<!\d)-?\d+(?:\.\d+)?", bounds)
    return tuple(float(number.replace(b"MINVALUE", b"-inf")) for number in numbers)


def _sums(hashes: dict[int, int]) -> list[int]:
    checks = (_native.xxh64(b"%d %d" % (oid % _MODULUS, bounds)) for oid, bounds in hashes.items())
    return [sum(values) % _MODULUS for values in (hashes, hashes.values(), checks)]
