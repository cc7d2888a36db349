"""Temporary segment files of killed processes are removed while the queue remains open."""

from pathlib import Path

import mpqueue
from conftest import OpenQueue

UNUSED_INCARNATION = 1 << 54  # No member has this incarnation number.
UNUSED_SERIAL = 1 << 31  # The process numbers its own temporary files from 0.


def test_segment_creation_removes_only_the_temporary_files_of_dead_members(
    open_queue: OpenQueue, spool: Path
) -> None:
    queue = open_queue(segment_size=64 * 1024, durability="none")
    with mpqueue.inspect(spool) as view:
        (member,) = view.members
    dead = spool / f"preparing-{UNUSED_INCARNATION}-0"
    live = spool / f"preparing-{member.incarnation}-{UNUSED_SERIAL}"
    dead.write_bytes(bytes(64 * 1024))
    live.write_bytes(b"in preparation")
    for _ in range(5):
        queue.put(bytes(30_000))
    assert len(list(spool.glob("segment-*"))) > 1
    assert not dead.exists()
    assert live.exists()
