"""Deterministic item bodies, which any process can recompute and verify.

A body has the form ``producer SPACE n SPACE filler``. It can contain any byte except a newline, so
it can also be sent through ``mpqueue put --lines``. The filler repeats SECRET at short intervals.
"""

import random

# One size distribution per kind of producer, as (cumulative percentage, size limit in bytes).
_SIZES = (
    ((60, 100), (90, 2_000), (98, 8_000), (100, 24_000)),  # mixed sizes
    # Tiny items in long batches, so that many frame headers are written under the header lock.
    ((100, 1),),
    ((50, 100), (100, 40_000)),  # Large items, which lengthen the time between claim and publish.
)
KINDS = len(_SIZES)
SHARED = 0  # the producer id of items that all producers put, with deduplication keys
OVERSIZED = 150_000  # exceeds the small segment size, so the item needs a dedicated segment
SECRET = "storm-secret"  # Also used in deduplication keys and failure reasons.
_NOISE = SECRET.encode().join(map(random.Random(0).randbytes, [256] * 4096)).replace(b"\n", b"\0")


def _mix(producer: int, n: int) -> int:
    x = (producer * 0x9E3779B97F4A7C15 + n * 0xBF58476D1CE4E5B9 + 1) & 0xFFFFFFFFFFFFFFFF
    x = (x ^ x >> 31) * 0x94D049BB133111EB & 0xFFFFFFFFFFFFFFFF
    return x ^ x >> 29


def make(producer: int, n: int) -> bytes:
    """Return the body of a producer's item `n`. Every 997th body is oversized.

    The filler is sliced from precomputed random bytes. This is fast, so the producer spends most of
    its time in `put` and is likely to be killed there.
    """
    draw = _mix(producer, n)
    size = OVERSIZED
    if n % 997 != 996:
        sizes = _SIZES[producer % KINDS]
        limit = next(limit for percent, limit in sizes if draw % 100 < percent)
        size = (draw >> 8) % limit
    start = (draw >> 24) % (len(_NOISE) - OVERSIZED)
    return b"%d %d " % (producer, n) + _NOISE[start : start + size]


def identify(body: bytes) -> tuple[int, int] | None:
    """Return (producer, n) for an intact body, or None for a corrupt one."""
    head = body.split(b" ", 2)
    if len(head) != 3 or not head[0].isdigit() or not head[1].isdigit() or len(body) > 1 << 20:
        return None
    producer, n = int(head[0]), int(head[1])
    return (producer, n) if make(producer, n) == body else None
