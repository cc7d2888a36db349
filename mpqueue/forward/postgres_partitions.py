"""Distinguish a partition that was replaced from partitions that were added or dropped.

Only two changes are known to be safe: adding new tables as partitions, and dropping one partition.
Any other change counts as a replacement. After a drop, so does a new partition that may take the
place of a dropped one:

- It already has rows of the queue. The sink writes only to partitions that it has checked, so
  another program has copied those rows.
- It has the bounds of the last dropped partition, or its range precedes that of an older partition.
  This detects a restore that has not loaded its rows yet. Only the start of a range is compared.

A partition is identified by the OID of its file, which changes if the partition is truncated or
rewritten. An unpartitioned table counts as its own only partition.

The receipt has no room for a list of partitions, so it holds the highest OID and three sums: of the
OIDs, of the hashes of the bounds, and of a checksum of both. If one partition is dropped, the sums
decrease by its three values, and the checksum confirms that nothing else has changed. The summary
keeps the dropped bounds until the next drop, because a check can take place between the two steps
of a restore. Those bounds also show that the table may be empty only because of the drop, and not
because readers have deleted its rows.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable

from mpqueue import _native

_SUMMARY = struct.Struct(">I4H")  # The highest OID, the dropped bounds and the three sums.
_MODULUS = 1 << 16


def has_dropped_rows(summary: int) -> bool:
    """Return whether a partition that may have had rows was dropped since the last replacement."""
    return bool(_SUMMARY.unpack(summary.to_bytes(_SUMMARY.size))[1])


def compare_partitions(
    summary: int, listing: bytes, drained: bool, has_rows: Callable[[int], bool]
) -> tuple[int, bool]:
    """Return a new 96-bit summary, and whether a replaced partition may have lost unread rows.

    `listing` has a line for each partition, with the OIDs of the table, its file and its parent,
    and the bounds. `drained` is true if readers had deleted all of the queue's rows when `summary`
    was made. `has_rows` returns whether the table with a given OID has rows of the queue.
    """
    highest, dropped, *before = _SUMMARY.unpack(summary.to_bytes(_SUMMARY.size))
    fields = (line.partition(b") TO (")[0].split(maxsplit=3) for line in listing.splitlines())
    lines = [(int(table), int(file), parent, bounds) for table, file, parent, bounds in fields]
    hashes = {file: _native.xxh64(bounds) % (_MODULUS - 1) + 1 for _, file, _, bounds in lines}
    kept = {oid: bounds for oid, bounds in hashes.items() if oid <= highest}
    added = {bounds for oid, bounds in hashes.items() if oid > highest}
    gone = [(old - new) % _MODULUS for old, new in zip(before, _sums(kept), strict=True)]
    replaced = dropped in added
    if any(gone) and not drained:
        oid, dropped, _ = gone
        rewritten = any(table <= highest < file for table, file, _, _ in lines)
        replaced |= rewritten or gone != _sums({oid: dropped}) or dropped in added
    if dropped and added and not replaced:
        old = sorted((parent, _start(bounds)) for _, file, parent, bounds in lines if file in kept)
        last = dict(old)  # The start of each parent's last range.
        replaced = any(
            () < _start(bounds) < last.get(parent, ()) or has_rows(table)
            for table, file, parent, bounds in lines
            if file not in kept
        )
    if replaced or drained:
        highest = dropped = 0
    # Otherwise keep the highest OID even if its partition was dropped, so that a table that was
    # created before that partition is not mistaken for a new one.
    packed = _SUMMARY.pack(max([highest, *hashes]), dropped, *_sums(hashes))
    return int.from_bytes(packed), replaced


def _start(bounds: bytes) -> tuple[float, ...]:
    """Return a sort key for the start of a range of integers or times, or () for other bounds."""
    if not re.fullmatch(rb'"FOR VALUES FROM \(([-+\d:., \']|MINVALUE)+', bounds):
        return ()
    numbers = re.findall(rb"MINVALUE|(?<!\d)-?\d+(?:\.\d+)?", bounds)
    return tuple(float(number.replace(b"MINVALUE", b"-inf")) for number in numbers)


def _sums(hashes: dict[int, int]) -> list[int]:
    checks = (_native.xxh64(b"%d %d" % (oid % _MODULUS, bounds)) for oid, bounds in hashes.items())
    return [sum(values) % _MODULUS for values in (hashes, hashes.values(), checks)]
