"""Distinguish a partition that was restored from partitions that were added or dropped.

A restore drops a partition and creates another one with the same bounds and a higher OID. The
receipt has no room for a list of partitions, so it holds a summary from which the bounds of one
dropped partition can be computed. The summary keeps those bounds until the next drop, because a
check can take place between the two steps of a restore.
"""

from __future__ import annotations

from mpqueue import _native

_OIDS, _COUNTS, _HASHES = 1 << 32, 1 << 16, 1 << 24


def compare_partitions(summary: int, listing: bytes) -> tuple[int, bool]:
    """Return a new 96-bit summary, and whether a partition may have been replaced since `summary`.

    `listing` has a line with the OID and the bounds of each partition. The summary of a table
    without partitions is 0.
    """
    rest, highest = divmod(summary, _OIDS)
    rest, count = divmod(rest, _COUNTS)
    dropped, total = divmod(rest, _HASHES)
    lines = (line.partition(b" ") for line in listing.splitlines())
    hashes = {int(oid): _native.xxh64(bounds) % _HASHES for oid, _, bounds in lines}
    kept = [value for oid, value in hashes.items() if oid <= highest]
    added = {value for oid, value in hashes.items() if oid > highest}
    replaced = count - len(kept) > 1 or dropped in added
    if count - len(kept) == 1:
        dropped = (total - sum(kept)) % _HASHES
        replaced |= dropped in added
    rest = (0 if replaced else dropped) * _HASHES + sum(hashes.values()) % _HASHES
    return (rest * _COUNTS + len(hashes) % _COUNTS) * _OIDS + max(hashes, default=0), replaced
