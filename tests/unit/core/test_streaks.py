"""Goal: the short way that plain items take to the consumer leaves what the walk would have left.

Method: under a lease every item goes by the walk, and every ack by itself. So the same random
program, with damage, runs on a queue without leases and on one whose leases never end.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue

LENGTHS = (0, 16, 16, 16, 100, 512, 513, 2111, 3000)


def _flip(path: Path, body: bytes, at: int) -> None:
    """One bit, so many bytes from where that body begins."""
    for segment in sorted(path.glob("segment-*"), reverse=True):  # older ones may go meanwhile
        if (start := (data := segment.read_bytes()).find(body)) >= 0:
            with segment.open("r+b") as file:
                file.seek(start + at)
                file.write(bytes([data[start + at] ^ 4]))
            return


def _put(q: mpqueue.Queue, dice: random.Random) -> None:
    length = dice.choice(LENGTHS)
    bodies = [dice.randbytes(length) for _ in range(dice.randint(1, 90 if length < 200 else 4))]
    q.put_many(bodies)
    if dice.random() < 0.2:
        q.put(dice.randbytes(length), headers={"of": "its own"})
    if length and dice.random() < 0.4:
        _flip(Path(q.path), dice.choice(bodies), dice.randrange(-40, 16))


def _records(c: mpqueue.Consumer, count: int) -> bytes | None:
    try:
        with c.reserve_array(count, "V16", timeout=0) as records:
            return bytes(records.array.tobytes())
    except ValueError:  # the next item has another length
        return None


def _program(q: mpqueue.Queue, seed: int) -> Iterator[object]:
    """Everything that it sees."""
    dice = random.Random(seed)
    losses: list[mpqueue.Corrupt] = []
    for _ in range(4):
        with q.consumer(on_loss=losses.append) as c:
            held: list[Any] = []
            for _ in range(25):
                _put(q, dice)
                yield _records(c, dice.randint(1, 150))
                most = dice.choice((None, None, 16, 160, 5000))
                held += c.reserve_many(dice.randint(1, 40), max_bytes=most, timeout=0)
                held += filter(None, (c.reserve(0) for _ in range(dice.randint(0, 5))))
                yield [(one.seq, one.body, one.attempts, one.headers) for one in held]
                assert all(abs(one.enqueued_at - held[0].enqueued_at) < 1e4 for one in held)
                if dice.random() < 0.3:
                    dice.shuffle(held)
                if held and dice.random() < 0.2:
                    held.pop().nack()
                kept = dice.choice((0, 0, 1, 3))
                c.ack_many(held[kept:])
                del held[kept:]
                now = q.stats()
                yield len(q), len(losses), now.lost_items, now.reserved_bytes, now.backlog_bytes


@pytest.mark.parametrize("seed", range(8))
def test_both_ways_show_the_same(tmp_path: Path, seed: int) -> None:
    seen = []
    for lease in (None, 1e6):
        options = {"segment_size": 1 << 16, "ack_window": 192, "lease_timeout": lease}
        with mpqueue.Queue(tmp_path / "spool", durability="none", **options) as q:
            seen.append([*_program(q, seed)])
        mpqueue.destroy(tmp_path / "spool")
    for streak, walk in zip(*seen, strict=True):
        assert streak == walk


@pytest.mark.parametrize("length", [0, 10, 4999, 5000, 5001])
def test_bytes_made_for_a_damaged_item_show_nothing_of_it(
    open_queue: OpenQueue, spool: Path, length: int
) -> None:
    q = open_queue(durability="none")
    q.put_many([b"first", b"d" * 5000, b"n" * length])
    _flip(spool, b"d" * 5000, 4000)
    losses: list[mpqueue.Corrupt] = []
    with q.consumer(on_loss=losses.append) as c:
        assert [c.take(0).body, c.take(0).body] == [b"first", b"n" * length]
    assert [loss.lost_items for loss in losses] == [1]
