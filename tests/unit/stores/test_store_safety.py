"""Reused buffers and failed calls must not lose or alter items."""

import io

from mpqueue.stores import MemoryStore, StoreQueue


def test_put_many_copies_a_reused_buffer() -> None:
    source, buffer = io.BytesIO(b"aabbcc"), bytearray(2)
    with StoreQueue[bytearray](MemoryStore()) as q, q.consumer() as c:
        q.put_many(buffer for _ in range(3) if source.readinto(buffer))
        assert [item.body for item in c.peek_many(3)] == [b"aa", b"bb", b"cc"]
