"""Distinguish a partition that was replaced from partitions that were added or dropped.

Only two changes are known to be safe: adding new tables as partitions, and dropping one partition
without adding another with the same bounds. Any other change counts as a replacement.

A partition is identified by the OID of its file, which changes if the partition is truncated or
rewritten.

The receipt has no room for a list of partitions, so it holds the highest OID and three sums: of the
OIDs, of the hashes of the bounds, and of a checksum of both. If one partition is dropped, the sums
decrease by its three values, and the checksum confirms that nothing else has changed. The summary
keeps the dropped bounds until the next drop, because a check can take place between the two steps
of a restore.
"""

from __future__ import annotations

import struct

from mpqueue import _native

_SUMMARY = struct.Struct(">I4H")  # The highest OID, the dropped bounds and the three sums.
_MODULUS = 1 << 16


def compare_partitions(summary: int, listing: bytes, drained: bool) -> tuple[int, bool]:
    """Return a new 96-bit summary, and whether a replaced partition may have lost unread rows.

    `listing` has a line for each partition, with the OIDs of the table and its file, and the
    bounds. `drained` is true if the queue had no rows when `summary` was made. The summary of a
    table without partitions is 0.
    """
    highest, dropped, *before = _SUMMARY.unpack(summary.to_bytes(_SUMMARY.size))
    lines = [line.split() for line in listing.splitlines()]
    hashes = {int(file): _native.xxh64(bounds) % (_MODULUS - 1) + 1 for _, file, bounds in lines}
    kept = {oid: bounds for oid, bounds in hashes.items() if oid <= highest}
    added = {bounds for oid, bounds in hashes.items() if oid > highest}
    gone = [(old - new) % _MODULUS for old, new in zip(before, _sums(kept), strict=True)]
    # Ignore `drained` here, because the earlier drop may have removed the queue's last unread rows.
    replaced = dropped in added
    if any(gone) and not drained:
        oid, dropped, _ = gone
        rewritten = any(int(table) <= highest < int(file) for table, file, _ in lines)
        replaced |= rewritten or gone != _sums({oid: dropped}) or dropped in added
    packed = _SUMMARY.pack(max(hashes, default=0), 0 if replaced else dropped, *_sums(hashes))
    return int.from_bytes(packed), replaced


def _sums(hashes: dict[int, int]) -> list[int]:
    checks = (_native.xxh64(b"%d %d" % (oid % _MODULUS, bounds)) for oid, bounds in hashes.items())
    return [sum(values) % _MODULUS for values in (hashes, hashes.values(), checks)]
