"""Reused buffers and failed calls must not lose or alter items."""

import errno
import io
from typing import Any
from unittest import mock

import pytest

from mpqueue import NoSpace
from mpqueue.stores import MemoryStore, StoreQueue


def test_put_many_copies_a_reused_buffer() -> None:
    source, buffer = io.BytesIO(b"aabbcc"), bytearray(2)
    with StoreQueue[bytearray](MemoryStore()) as q, q.consumer() as c:
        q.put_many(buffer for _ in range(3) if source.readinto(buffer))
        assert [item.body for item in c.peek_many(3)] == [b"aa", b"bb", b"cc"]


@pytest.mark.parametrize(
    "reject",
    [
        lambda c, item: item.nack(60),
        lambda c, item: item.nack(-1),
        lambda c, item: item.release(60),
        lambda c, item: item.release(-1),
        lambda c, item: item.dead_letter(),
        lambda c, item: c.requeue(item),
        lambda c, item: c.park(item),
    ],
)
def test_failed_rejection_is_not_acked(reject: Any) -> None:
    with StoreQueue(MemoryStore()) as q, q.consumer() as c:
        q.put(b"job")
        full = mock.patch.object(q.store, "commit", side_effect=NoSpace(errno.ENOSPC, "full"))
        with c.reserve_many(1)[0] as item, full, pytest.raises((NoSpace, ValueError)):
            reject(c, item)
        assert [item.body for item in c.peek_many(2)] == [b"job"]
