"""The consumer's fast path for plain items gives the same results as the general scan.

Leases disable the fast path for both reserves and acks. The same random workload, which includes
corruption, therefore runs once without leases and once with leases that are too long to expire.
"""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from instruments import exhaustive

LENGTHS = (0, 16, 16, 16, 100, 512, 513, 2111, 3000)


def _flip_bit(path: Path, body: bytes, at: int) -> None:
    """Flip one bit at offset `at` from the start of `body` in the segment files."""
    for segment in sorted(path.glob("segment-*"), reverse=True):  # Old files may be reclaimed.
        if (start := (data := segment.read_bytes()).find(body)) >= 0:
            with segment.open("r+b") as file:
                file.seek(start + at)
                file.write(bytes([data[start + at] ^ 4]))
            return


def _put(q: mpqueue.Queue, rng: random.Random) -> None:
    length = rng.choice(LENGTHS)
    bodies = [rng.randbytes(length) for _ in range(rng.randint(1, 90 if length < 200 else 4))]
    q.put_many(bodies)
    if rng.random() < 0.2:
        q.put(rng.randbytes(length), headers={"of": "its own"})
    if length and rng.random() < 0.4:
        _flip_bit(Path(q.path), rng.choice(bodies), rng.randrange(-40, 16))


def _records(c: mpqueue.Consumer, count: int) -> bytes | None:
    # reserve_array() nacks an item of another length. After a second failure, the order of delivery
    # would depend on the clock, so leave the items that have already failed to the other calls.
    try:
        if (first := c.peek()) is not None and first.attempts:
            return None
    except mpqueue.Corrupt:
        return None
    try:
        with c.reserve_array(count, "V16", timeout=0) as records:
            return bytes(records.array.tobytes())
    except ValueError:  # The next item has a different length.
        return None


def _program(q: mpqueue.Queue, seed: int) -> Iterator[object]:
    """Run a seeded random workload and yield every observable result."""
    rng = random.Random(seed)
    losses: list[mpqueue.Corrupt] = []
    for _ in range(4):
        with q.consumer(on_loss=losses.append) as c:
            held: list[Any] = []
            for _ in range(25):
                _put(q, rng)
                yield _records(c, rng.randint(1, 150))
                max_bytes = rng.choice((None, None, 16, 160, 5000))
                held += c.reserve_many(rng.randint(1, 40), max_bytes=max_bytes, timeout=0)
                held += filter(None, (c.reserve(0) for _ in range(rng.randint(0, 5))))
                yield [(item.seq, item.body, item.attempts, item.headers) for item in held]
                assert all(abs(item.enqueued_at - held[0].enqueued_at) < 1e4 for item in held)
                if rng.random() < 0.3:
                    rng.shuffle(held)
                # After a second failure, the order of delivery would depend on the clock.
                if held and rng.random() < 0.2 and held[-1].attempts == 1:
                    held.pop().nack()
                kept = rng.choice((0, 0, 1, 3))
                c.ack_many(held[kept:])
                del held[kept:]
                now = q.stats()
                yield len(q), len(losses), now.lost_items, now.reserved_bytes, now.backlog_bytes


@pytest.mark.parametrize("seed", [0, 1, *exhaustive(*range(2, 8))])
def test_fast_path_matches_the_general_scan(tmp_path: Path, seed: int) -> None:
    seen = []
    for lease in (None, 1e6):
        options = {"segment_size": 1 << 16, "lease_timeout": lease}
        with mpqueue.Queue(tmp_path / "spool", durability="none", **options) as q:
            seen.append([*_program(q, seed)])
        mpqueue.destroy(tmp_path / "spool")
    for fast, scan in zip(*seen, strict=True):
        assert fast == scan


@pytest.mark.parametrize("length", [0, 10, 4999, 5000, 5001])
def test_bytes_of_a_corrupt_item_do_not_leak_into_the_next_body(
    open_queue: OpenQueue, spool: Path, length: int
) -> None:
    q = open_queue(durability="none")
    q.put_many([b"first", b"d" * 5000, b"n" * length])
    _flip_bit(spool, b"d" * 5000, 4000)
    losses: list[mpqueue.Corrupt] = []
    with q.consumer(on_loss=losses.append) as c:
        assert [c.take(0).body, c.take(0).body] == [b"first", b"n" * length]
    assert [loss.lost_items for loss in losses] == [1]
