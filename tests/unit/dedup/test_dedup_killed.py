"""Producers that are killed repeatedly and restart from the beginning enqueue each key once."""

import random
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

import forked
import mpqueue
from mpqueue._model import layout

NAMES = ("a", "b", "c")
ITEMS, KILLS = 150, 8

CHILD = """
import sys

import mpqueue

path, name, items = sys.argv[1], sys.argv[2], int(sys.argv[3])
with mpqueue.Queue(path) as queue:
    for n in range(0, items, 5):
        if n % 2:
            seqs = [queue.put(b"x" * (n * 997 % 30000), key=f"{name}:{n + i}") for i in range(5)]
        else:
            keys = [f"{name}:{n + i}" for i in range(5)]
            seqs = queue.put_many([b"y" * (n * 131 % 5000)] * 5, keys=keys)
        print(*seqs, flush=True)
    print(flush=True)
    sys.stdin.read()  # Stay alive, so that a slow parent can still kill this process.
"""


@pytest.mark.crash
@pytest.mark.parametrize("durability", ["none", "group"])
@pytest.mark.exhaustive
def test_each_key_is_enqueued_exactly_once(spool: Path, durability: str, seed: int) -> None:
    rng = random.Random(seed)
    seen: Counter[bytes | None] = Counter()
    reported: dict[tuple[str, int], list[int]] = {}

    def start(name: str) -> subprocess.Popen[str]:
        return forked.Popen(
            [sys.executable, "-P", "-c", CHILD, str(spool), name, str(ITEMS)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def take(consumer: mpqueue.Consumer) -> None:
        while (item := consumer.reserve(0)) is not None:
            seen[item.key] += 1
            item.ack()

    with mpqueue.Queue(
        spool,
        key_window=len(NAMES) * ITEMS + 100,
        segment_size=1 << 17,
        keep_segments=1,
        max_segments=64,
        durability=durability,
    ) as queue:
        with queue.consumer() as consumer:
            children = {name: start(name) for name in NAMES}
            left = dict.fromkeys(NAMES, KILLS)
            line = dict.fromkeys(NAMES, 0)
            while children:
                name = rng.choice(list(children))
                child = children[name]
                assert child.stdout is not None
                text = child.stdout.readline().strip()
                seqs = [int(word) for word in text.split()]
                if text:
                    assert reported.setdefault((name, line[name]), seqs) == seqs
                    line[name] += 1
                if rng.random() < 0.3:
                    take(consumer)
                if text and (left[name] == 0 or rng.random() < 0.9):
                    continue
                if text:
                    child.kill()
                child.communicate()
                assert child.returncode == (-signal.SIGKILL if text else 0)
                if not text:
                    del children[name]
                else:
                    left[name] -= 1
                    line[name] = 0
                    children[name] = start(name)
            take(consumer)
            consumer.checkpoint()
        assert sum(left.values()) < KILLS * len(NAMES)
        stats = queue.stats()
        assert stats.depth == 0
        assert stats.items_duplicate > 0
    wanted = {f"{name}:{n}".encode() for name in NAMES for n in range(ITEMS)}
    assert seen.keys() == wanted
    assert set(seen.values()) == {1}


@pytest.mark.parametrize("corruption", [b"", b"\xff"], ids=["intact", "corrupt"])
def test_batch_with_a_duplicate_and_the_key_of_a_dead_producer(
    spool: Path, corruption: bytes
) -> None:
    with mpqueue.Queue(spool, key_window=16, durability="none") as queue:
        first = queue.put(b"a", key="a")
        queue.put(b"unfinished", key="b")
        # Make the second frame look claimed, but not published, by a dead producer.
        with open(spool / layout.segment_name(1), "r+b") as segment:
            segment.seek(layout.SEGMENT_FIRST + layout.frame_extent(8, 1))
            segment.write((999 << 8 | layout.CLAIMED).to_bytes(8, "little") + corruption)

        seqs = queue.put_many([b"a", b"b"], keys=["a", "b"])

        with queue.consumer(on_loss=lambda _: None) as consumer:
            delivered = [(item.seq, item.body) for item in consumer.drain(ack="on_read")]
        assert delivered == [(first, b"a"), (seqs[1], b"b")]
