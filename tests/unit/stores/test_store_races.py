"""Calls that overlap with a commit, or follow a failed one, keep a StoreQueue consistent."""

import errno
import os
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from mpqueue import FlushFailed, Full, LockTimeout, NoSpace, Poisoned, StaleItem
from mpqueue.stores import MemoryStore, Op, RocksdbStore, StoreQueue, entry

Start = Callable[[StoreQueue, Callable[[], Any]], Future[Any]]


class HookedStore(MemoryStore):
    """A store that removes and calls the first of its `hooks` before each commit."""

    def __init__(self) -> None:
        super().__init__()
        self.hooks: list[Callable[[], object]] = []

    def commit(self, ops: Sequence[Op], durable: bool) -> None:
        if self.hooks:
            self.hooks.pop(0)()
        super().commit(ops, durable)


@pytest.fixture
def start() -> Iterator[Start]:
    """Run a function in another thread, until it returns or waits inside the queue."""

    def run(q: StoreQueue, function: Callable[[], Any]) -> Future[Any]:
        puts, future = len(q._waiting), pool.submit(function)
        while not (future.done() or q._items._waiters or len(q._waiting) > puts):
            time.sleep(0.001)
        return future

    with ThreadPoolExecutor(2) as pool:
        yield run


def test_accepted_excludes_the_part_that_failed() -> None:
    with StoreQueue(MemoryStore(), capacity=2) as q:
        with pytest.raises(Full) as caught:
            q.put_many([b"x"] * 5, atomic=False, block=False)
        assert caught.value.accepted == len(q) == 2
        assert caught.value.__notes__ == ["2 of 5 items were already put"]


def test_puts_that_share_a_failed_commit_report_their_own_progress(start: Start) -> None:
    puts: list[Any] = []
    with StoreQueue(store := HookedStore()) as q:
        store.hooks += [
            lambda: puts.extend(start(q, lambda: q.put_many([b"x"], atomic=False)) for _ in "ab"),
            mock.Mock(side_effect=NoSpace(errno.ENOSPC, "full")),
        ]
        q.put(b"first")
        errors = [put.exception() for put in puts]
        assert [(error.errno, error.accepted) for error in errors] == [(errno.ENOSPC, 0)] * 2


@pytest.mark.parametrize("second", ["nack", "release", "dead_letter"])
def test_only_the_first_of_two_threads_settles_an_item(start: Start, second: str) -> None:
    calls = []
    with StoreQueue(store := HookedStore()) as q, q.consumer() as c:
        q.put(b"job")
        [item] = c.reserve_many(1)
        store.hooks.append(lambda: calls.append(start(q, getattr(item, second))))
        item.ack()
        assert isinstance(calls[0].exception(), StaleItem)
        assert (len(q), len(q.dead)) == (0, 0)


@pytest.mark.parametrize("ack", [lambda c, item: c.ack_many([item]), lambda c, item: item.ack()])
def test_an_item_that_is_being_nacked_is_not_acked(start: Start, ack: Any) -> None:
    calls = []
    with StoreQueue(store := HookedStore()) as q, q.consumer() as c:
        q.put(b"job")
        [item] = c.reserve_many(1)
        store.hooks.append(lambda: calls.append(start(q, lambda: ack(c, item))))
        item.nack()
        calls[0].exception()
        assert [each.body for each in c.peek_many(2)] == [b"job"]


def test_the_next_consumer_waits_for_a_running_ack(start: Start) -> None:
    def take_over() -> object:
        c.close()
        with q.consumer() as successor:
            return successor.take(0)

    calls = []
    with StoreQueue(store := HookedStore()) as q, q.consumer() as c:
        q.put(b"job")
        [item] = c.reserve_many(1)
        store.hooks.append(lambda: calls.append(start(q, take_over)))
        item.ack()
        assert (calls[0].result(), len(q)) == (None, 0)


def test_a_new_item_does_not_inherit_the_attempts_of_an_acked_one(start: Start) -> None:
    with StoreQueue(store := HookedStore(), max_attempts=1) as q, q.consumer() as c:
        q.put_many([b"a", b"b"])
        [first] = c.reserve_many(1)
        store.hooks.append(lambda: start(q, first.ack))
        c.take()
    with StoreQueue(store) as q, q.consumer() as c:
        q.put(b"new")
        assert c.peek_many(1)[0].attempts == 0
        assert not list(entry.scan(store, entry.ATTEMPTS))


def test_rewind_skips_a_batch_that_is_being_collected(start: Start) -> None:
    with StoreQueue(MemoryStore()) as q, q.consumer() as c:
        q.put(b"a")
        batch = start(q, lambda: c.reserve_many(2, linger=600))
        c.rewind()
        q.put(b"b")
        assert [item.body for item in batch.result()] == [b"a", b"b"]
        c.ack_many(batch.result())


def test_max_bytes_applies_to_an_item_that_arrives_during_linger(start: Start) -> None:
    with StoreQueue(MemoryStore()) as q, q.consumer() as c:
        q.put(b"a")
        batch = start(q, lambda: c.reserve_many(2, max_bytes=4, linger=600))
        q.put(b"too large")
        c.ack_many(batch.result())
        assert [item.body for item in batch.result()] == [b"a"]


def test_a_locked_store_does_not_strand_an_exhausted_item() -> None:
    with StoreQueue(store := HookedStore(), max_attempts=1) as q, q.consumer() as c:
        q.put(b"job")
        [item] = c.reserve_many(1)
        store.hooks += [lambda: None, mock.Mock(side_effect=LockTimeout(errno.ETIMEDOUT, "busy"))]
        with pytest.raises(LockTimeout):
            item.nack()
        assert c.reserve(0) is None
        assert (len(q), len(q.dead)) == (0, 1)


def test_a_failed_dead_letter_commit_poisons_the_queue() -> None:
    with StoreQueue(store := HookedStore()) as q, q.consumer() as c:
        q.put(b"job")
        [item] = c.reserve_many(1)
        store.hooks.append(mock.Mock(side_effect=OSError(errno.EIO, "I/O error")))
        with pytest.raises(FlushFailed):
            item.dead_letter()
        with pytest.raises(Poisoned):
            q.put(b"next")


def test_a_put_that_waited_for_a_failed_commit_does_not_succeed(start: Start) -> None:
    puts = []

    def fail() -> None:
        puts.append(start(q, lambda: q.put(b"second")))
        raise OSError(errno.EIO, "I/O error")

    with StoreQueue(store := HookedStore()) as q:
        store.hooks.append(fail)
        with pytest.raises(FlushFailed):
            q.put(b"first")
        assert isinstance(puts[0].exception(), FlushFailed)


@pytest.mark.parametrize("call", ["flush", "seal", "ack"])
def test_a_durable_call_fails_if_a_concurrent_commit_has_failed(call: str) -> None:
    with StoreQueue(store := HookedStore()) as q, q.consumer() as c, ThreadPoolExecutor(1) as pool:
        q.put_many([b"a", b"b"])
        first, second = c.reserve_many(2)
        store.hooks += [
            lambda: pool.submit(first.ack, durable=True).exception(),
            mock.Mock(side_effect=OSError(errno.EIO, "I/O error")),
        ]
        with pytest.raises(FlushFailed):
            second.ack(durable=True) if call == "ack" else getattr(q, call)()


def test_a_poisoned_queue_refuses_sync_acks_but_accepts_nacks() -> None:
    with StoreQueue(store := HookedStore(), durability="sync", backoff=[60]) as q:
        q.put(b"job")
        with q.consumer() as c:
            [item] = c.reserve_many(1)
            store.hooks.append(mock.Mock(side_effect=OSError(errno.EIO, "I/O error")))
            for expected in (FlushFailed, Poisoned):
                with pytest.raises(expected) as raised:
                    item.ack()
                assert raised.type is expected
            item.nack()
        assert q.stats().delayed_items == 1


@pytest.mark.parametrize("method", ["ack", "nack"])
def test_the_wrong_consumer_does_not_strand_an_item(method: str) -> None:
    with StoreQueue(MemoryStore()) as q, q.consumer() as c, StoreQueue(MemoryStore()) as other:
        q.put(b"job")
        with pytest.raises(StaleItem), c.reserve_many(1)[0] as item:
            getattr(other.consumer(), method)(item)
        assert q.qsize() == 1


def test_rocksdb_does_not_mistake_a_corrupt_block_for_the_end(spool: Path) -> None:
    pytest.importorskip("rocksdict")
    with StoreQueue(store := RocksdbStore(spool)) as q:
        q.put_many(bodies := [os.urandom(5000) for _ in range(10)])
    store.close()
    [table] = spool.glob("*.sst")
    table.write_bytes(table.read_bytes().replace(bodies[-1][2000:2016], bytes(16)))
    store = RocksdbStore(spool)
    with pytest.raises(Exception, match="Corruption"):
        StoreQueue(store)
    store.close()


def test_a_closing_consumer_does_not_restore_an_item_that_the_next_one_acked(start: Start) -> None:
    calls = []
    with StoreQueue(store := HookedStore()) as q, q.consumer() as c:
        q.put(b"job")
        c.reserve_many(1)[0].nack(1e-6)
        c.reserve_many(1)[0].release()  # close() now rewrites the item without its due time.
        store.hooks.append(lambda: calls.append(start(q, lambda: q.consumer().take())))
        c.close()
        assert calls[0].result().body == b"job"
        assert not list(entry.scan(store, entry.ITEMS))


def test_a_durable_ack_flushes_an_earlier_ack() -> None:
    with StoreQueue(store := MemoryStore()) as q, q.consumer() as consumer:
        q.put(b"x")
        (item := consumer.reserve()).ack()
        with mock.patch.object(store, "commit", wraps=store.commit) as commit:
            item.ack(durable=True)
        commit.assert_called_once_with(mock.ANY, True)
