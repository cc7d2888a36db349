"""Reused buffers and failed calls must not lose or alter items."""

import errno
import io
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from conftest import RunPython
from mpqueue import NoSpace, OptionsMismatch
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


@pytest.mark.parametrize(
    ("created", "opened"), [("json", "msgpack"), (None, "json"), ("unsafe-pickle", None)]
)
def test_a_different_codec_is_refused(created: Any, opened: Any) -> None:
    store = MemoryStore()
    StoreQueue(store, codec=created).close()
    with pytest.raises(OptionsMismatch):
        StoreQueue(store, codec=opened)
    StoreQueue(store, codec=created).close()


def test_the_recorded_codec_is_the_default() -> None:
    store = MemoryStore()
    with StoreQueue[int](store, codec="json") as q:
        q.put(1)
    with StoreQueue[int](store, auto_ack=True) as q:
        assert q.get() == 1


@pytest.mark.parametrize("action", ["pass", "store.close()"])
def test_a_forked_child_leaves_rocksdb_alone(
    spool: Path, run_python: RunPython, action: str
) -> None:
    pytest.importorskip("rocksdict")
    run_python(
        f"""
        import os, signal, sys, warnings
        from mpqueue.stores import RocksdbStore
        warnings.simplefilter("ignore", DeprecationWarning)
        store = RocksdbStore({str(spool)!r})
        store.commit([(b"key", b"value")], True)
        files = os.listdir(store.path)
        if os.fork() == 0:
            signal.alarm(20)
            {action}
            sys.exit()
        assert os.wait()[1] == 0
        assert os.listdir(store.path) == files
        store.close()
        """
    )
