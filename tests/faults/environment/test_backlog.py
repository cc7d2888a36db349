"""Opening a queue with a million items uses little memory and scans them only after a reboot.

A child process measures its peak and anonymous resident memory before and after opening the queue.
"""

from pathlib import Path

import pytest

import mpqueue
from rig import run

ITEMS = 1_000_000
OPEN = """
def resident():
    with open("/proc/self/status") as status:
        return [int(line.split()[1]) for line in status if line.startswith(("VmHWM", "RssAnon"))]
mpqueue.Queue(args[0] + b"-empty", segment_size=65536).close()
before = resident()
with mpqueue.Queue(args[0]) as q, q.consumer() as c:
    q.put(b"next")
    c.take()
    send(len(q), *((now - then) * 1024 for now, then in zip(resident(), before)))
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("reboot", [False, True])
def test_memory_used_by_open_does_not_grow_with_the_backlog(spool: Path, reboot: bool) -> None:
    with mpqueue.Queue(spool, durability="none", segment_size=4 << 20) as q:
        for _ in range(ITEMS // 1000):
            q.put_many([b"item"] * 1000)
        q.checkpoint()
        backlog = sum(file.stat().st_size for file in spool.glob("segment-*"))
    (output,) = run(OPEN, spool, env={"MPQ_BOOT_ID": "another"} if reboot else {})
    depth, peak, own = map(int, output.split())
    assert depth == ITEMS
    assert own < 4 * ITEMS
    assert reboot or peak < backlog / 3
