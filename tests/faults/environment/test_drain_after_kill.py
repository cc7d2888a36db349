"""Non-blocking reserves find every ready item after a producer is killed during a put.

With "sync" and "group" durability, the consumer reads only up to the durable watermark. A killed
producer can leave an unpublished or unflushed frame there, which must not hide later items.
"""

from pathlib import Path

import pytest

import mpqueue
from rig import Child

SCRIPT = """
q = mpqueue.Queue(args[0], segment_size=1 << 20, durability=args[1].decode())
while True:
    send(q.put(bytes(100_000)))
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("durability", ["group", "sync"])
def test_drain_continues_past_the_claims_of_dead_producers(tmp_path: Path, durability: str) -> None:
    path = tmp_path / "spool"
    mpqueue.Queue(path, segment_size=1 << 20, durability=durability).close()
    for round_ in range(10):
        with Child(SCRIPT, path, durability) as child:
            for _ in range(round_ % 5 + 1):
                accepted = int(child.receive())
            child.kill()
            assert child.process.stdout is not None
            for line in child.process.stdout.read().splitlines():
                accepted = int(line)
        with mpqueue.Queue(path) as q:
            after = q.put(b"after")
            with q.consumer() as c:
                seqs = []
                while (item := c.reserve(timeout=0)) is not None:
                    seqs.append(item.seq)
                    item.ack()
            assert accepted in seqs
            assert seqs[-1] == after
            assert len(q) == 0
            assert q.stats().lost_items == 0
