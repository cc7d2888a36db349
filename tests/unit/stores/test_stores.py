"""Tests of the Store interface and of StoreQueue persistence, locking and error handling."""

import contextlib
import errno
import os
import re
import resource
import shutil
import sqlite3
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import forked
import mpqueue
from conftest import OpenQueue, RunPython
from faulty import FaultyStore
from mpqueue.stores import LmdbStore, MemoryStore, RocksdbStore, SqliteStore, StoreQueue
from test_contract import STORES

ON_DISK = {"sqlite": SqliteStore, "lmdb": LmdbStore, "rocksdb": RocksdbStore}


@pytest.mark.parametrize("kind", STORES)
def test_keys_are_ordered_and_commit_applies_every_operation(kind: str, tmp_path: Path) -> None:
    store = STORES[kind](tmp_path / "store")
    assert store.seek(b"") is store.seek_back(b"\xff") is store.get(b"a") is None
    keys = [b"\1" + number.to_bytes(8, "big") for number in (1, 255, 256, 1 << 40)]
    store.commit([(key, key * 100) for key in reversed(keys)], True)
    store.commit([(b"a", b""), (keys[1], None), (b"none", None), (keys[0], b"new")], False)
    assert store.get(b"a") == b""
    assert store.get(keys[0]) == b"new"
    assert store.get(keys[1]) is None
    assert store.seek(b"\1") == (keys[0], b"new")
    assert store.seek(keys[1])[0] == store.seek(keys[2])[0] == keys[2]
    assert store.seek_back(keys[1])[0] == store.seek_back(keys[0])[0] == keys[0]
    assert store.seek_back(b"\1" + b"\xff" * 8) == (keys[3], keys[3] * 100)
    assert store.seek(b"b") is None
    assert store.seek_back(b"\0") is None
    store.close()
    store.close()


@pytest.mark.parametrize("kind", ON_DISK)
def test_a_deleted_store_refuses_puts(kind: str, tmp_path: Path) -> None:
    (directory := tmp_path / "data").mkdir()
    store = STORES[kind](directory / "store")
    q = StoreQueue(store)
    q.put(b"1")
    shutil.rmtree(directory)
    with pytest.raises(mpqueue.QueueRemoved, match="deleted"):
        q.put(b"2")
    assert len(q) == 1
    with pytest.raises(mpqueue.QueueRemoved):
        q.close()
    assert q.closed
    with contextlib.suppress(Exception):  # RocksDB also reports its missing files.
        store.close()


def test_one_string_is_not_split_into_keys() -> None:
    with StoreQueue(MemoryStore(), key_window=10) as q:
        with pytest.raises(TypeError, match="not one key"):
            q.put_many([b"1", b"2"], keys="aa")
        assert len(q) == 0


@pytest.mark.parametrize("kind", ON_DISK)
def test_killed_process_loses_no_data_and_releases_the_lock(kind: str, tmp_path: Path) -> None:
    if kind == "rocksdb":
        pytest.importorskip("rocksdict")
    code = """
        import os, signal, sys
        from mpqueue import stores
        store = getattr(stores, sys.argv[1])(sys.argv[2])
        queue = stores.StoreQueue(store, durability="none", max_attempts=9)
        queue.put_many([b"a", b"b", b"c"])
        with queue.consumer() as consumer:
            consumer.reserve().ack()
            held = consumer.reserve()
            print("ready", flush=True)
            sys.stdin.read(1)
            os.kill(os.getpid(), signal.SIGKILL)
    """
    path, name = tmp_path / "store", ON_DISK[kind].__name__
    command = [sys.executable, "-P", "-c", "if 1:" + code, name, str(path)]
    with forked.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        assert child.stdout.readline() == b"ready\n"
        with pytest.raises(mpqueue.QueueInUse):
            ON_DISK[kind](path)
        child.communicate(b"!")
    store = ON_DISK[kind](path)
    with StoreQueue(store, max_attempts=9) as queue, queue.consumer() as consumer:
        assert [(item.body, item.attempts) for item in consumer.drain(ack="on_read")] == [
            (b"b", 2),
            (b"c", 1),
        ]
    store.close()


@pytest.mark.parametrize("kind", ["lmdb", "sqlite"])
def test_full_store_rejects_the_put_and_stays_usable(tmp_path: Path, kind: str) -> None:
    if kind == "lmdb":
        store = LmdbStore(tmp_path / "store", map_size=1 << 18)
    else:
        store = SqliteStore(tmp_path / "store")
        store._writer.execute("PRAGMA max_page_count = 64")
    with StoreQueue(store) as queue:
        count = 0
        with pytest.raises(mpqueue.NoSpace, match=r"map_size|is full"):
            while True:
                queue.put(bytes(20000))
                count += 1
        assert len(queue) == count > 3
        with queue.consumer() as consumer:
            consumer.ack_many(consumer.reserve_many(count))
        assert queue.put(b"fits") > count
        assert len(queue) == 1
    store.close()


def test_memory_and_sqlite_need_nothing_installed(run_python: RunPython, tmp_path: Path) -> None:
    output = run_python(
        """
        import sys
        for name in ("lmdb", "rocksdict"):
            sys.modules[name] = None
        from mpqueue import stores
        for store in (stores.MemoryStore(), stores.SqliteStore(sys.argv[1])):
            print(stores.StoreQueue(store).put(b"x"))
        for kind in (stores.LmdbStore, stores.RocksdbStore):
            try:
                kind(sys.argv[1])
            except ImportError as error:
                print(error)
        """,
        tmp_path / "store",
    )
    assert output.startswith("1\n1\n")
    assert "mpqueue[lmdb]" in output
    assert "mpqueue[rocksdb]" in output


def test_store_with_unrelated_or_newer_data_is_rejected(tmp_path: Path) -> None:
    store: Any = SqliteStore(tmp_path / "store")
    store.commit([(b"a", b"b")], True)
    with pytest.raises(mpqueue.FormatError, match="not a queue"):
        StoreQueue(store)
    store.commit([(b"a", None), (b"\0", b"\3" + bytes(31))], True)
    with pytest.raises(mpqueue.FormatError, match="newer"):
        StoreQueue(store)
    store.close()


def test_options_are_checked() -> None:
    store = STORES["memory"](Path("options"))
    for name, value in {
        "durability": "interval",
        "capacity": 0,
        "max_item": 0,
        "lease_timeout": 0,
        "max_attempts": 0,
    }.items():
        with pytest.raises(ValueError, match=name):
            StoreQueue(store, **{name: value})
    with StoreQueue(store, max_item=3) as queue:
        with pytest.raises(mpqueue.TooLarge):
            queue.put(b"1234")
        with pytest.raises(mpqueue.OptionsMismatch), queue.batch() as batch:
            batch.append(b"", key="k")


def test_features_missing_from_store_queue_are_documented(open_queue: OpenQueue) -> None:
    def names(queue: Any) -> set[str]:
        queue.put(b"")
        with queue, queue.consumer() as consumer, consumer.reserve() as item:
            return {
                name for each in (queue, consumer, item) for name in dir(each) if name[0] != "_"
            }

    page = (Path(__file__).resolve().parents[3] / "docs/howto/stores.md").read_text()
    named = re.findall(r"`(\w+)", page.partition("## Differences from Queue")[2].partition("##")[0])
    assert names(open_queue()) - names(StoreQueue(MemoryStore())) <= set(named)


def test_purging_dead_letters_preserves_the_seal() -> None:
    store = FaultyStore()
    with StoreQueue(store) as queue:
        queue.seal()
        queue.dead.purge()
        assert StoreQueue(store.survivor(0)).stats().sealed


def test_a_second_queue_over_one_store_is_refused() -> None:
    store = MemoryStore()
    with StoreQueue(store), pytest.raises(mpqueue.QueueInUse):
        StoreQueue(store)


def test_a_new_item_does_not_inherit_the_attempts_of_its_seq() -> None:
    store = MemoryStore()
    with StoreQueue(store, max_attempts=1) as queue:
        queue.put(b"old")
        queue.get()
    with StoreQueue(store) as queue:
        queue.get()
        queue.task_done()
    with StoreQueue(store, max_attempts=1) as queue:
        queue.put(b"new")
        assert queue.get_nowait() == b"new"


@pytest.mark.parametrize("method", ["ack", "dead_letter"])
def test_item_is_not_redelivered_during_the_commit_that_settles_it(method: str) -> None:
    class Slow(MemoryStore):
        def commit(self, ops: Any, durable: bool) -> None:
            if any(value is None for _, value in ops):  # Simulate another thread during the commit.
                item.extend_lease(0)
                consumer.rewind()
            super().commit(ops, durable)

    with StoreQueue(Slow(), lease_timeout=3600) as queue, queue.consumer() as consumer:
        queue.put(b"1")
        item = consumer.reserve()
        getattr(item, method)()
        assert len(queue) == 0


@pytest.mark.parametrize("kind", ON_DISK)
def test_open_store_cannot_be_opened_again_through_a_symlink(kind: str, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("store")
    store = ON_DISK[kind](tmp_path / "store")
    with pytest.raises(mpqueue.QueueInUse):
        ON_DISK[kind](tmp_path / "link")
    store.close()


def test_a_full_lmdb_can_be_opened_and_drained_in_every_way(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path / "store", map_size=1 << 17)
    with StoreQueue(store) as queue:
        for batch_size in (20, 1):
            with pytest.raises(mpqueue.NoSpace):
                while True:
                    queue.put_many([bytes(500)] * batch_size)
    with StoreQueue(store, max_attempts=5) as queue, queue.consumer() as consumer:
        items = consumer.reserve_many(len(queue))
        items.pop().dead_letter()
        items.pop().nack(3600)
        consumer.requeue(items.pop())
        consumer.ack_many(items[::2])  # Acking every other item makes LMDB copy every page.
        consumer.ack_many(items[1::2])
        queue.put(b"fits")
        assert (len(queue), len(queue.dead)) == (3, 1)
    store.close()


def test_locked_database_rejects_writes_and_stays_usable(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "store")
    store._writer.execute("PRAGMA busy_timeout = 0")
    other = sqlite3.connect(store.path, isolation_level=None)
    with StoreQueue(store, key_window=9, max_attempts=9) as queue, queue.consumer() as consumer:
        queue.put_many([b"1", b"2"])
        item = consumer.reserve()
        other.execute("BEGIN IMMEDIATE")
        calls = (
            item.ack,
            item.dead_letter,
            item.release,
            consumer.reserve,
            queue.flush,
            queue.seal,
        )
        for call in (lambda: queue.put(b"no", key="k"), *calls):
            with pytest.raises(mpqueue.LockTimeout, match="nothing was written"):
                call()
        other.close()
        item.release()
        queue.put(b"3", key="k")
        found = [(item.body, item.attempts) for item in consumer.drain(ack="on_read")]
        assert found == [(b"1", 1), (b"2", 1), (b"3", 1)]
        assert len(queue) == len(queue.dead) == 0
    store.close()


@pytest.mark.parametrize(
    "cause", [OSError(errno.EDQUOT, "quota"), Exception(f"commit: {os.strerror(errno.EDQUOT)}")]
)
def test_failed_commit_reports_its_errno(cause: Exception) -> None:
    store = MemoryStore()
    with StoreQueue(store) as queue, mock.patch.object(store, "commit", side_effect=cause):
        for expected in (mpqueue.FlushFailed, mpqueue.Poisoned):
            with pytest.raises(expected) as raised:
                queue.put(b"item")
            assert raised.value.errno == errno.EDQUOT


def test_rocksdb_diagnostic_logs_do_not_accumulate(tmp_path: Path) -> None:
    for _ in range(4):
        RocksdbStore(tmp_path / "store").close()
    assert len(list(tmp_path.glob("store/LOG*"))) <= 2


@pytest.mark.parametrize("kind", ON_DISK)
def test_reopening_the_store_recovers_from_a_failed_commit(kind: str, tmp_path: Path) -> None:
    with StoreQueue(store := ON_DISK[kind](tmp_path / "store")) as queue:
        queue.put(b"kept")
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (1, limits[1]))
        try:
            with pytest.raises(mpqueue.FlushFailed):
                queue.put(b"unknown")
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        with pytest.raises(mpqueue.Poisoned, match="reopen the queue and its store"):
            queue.put(b"refused")
    store.close()
    with contextlib.closing(ON_DISK[kind](tmp_path / "store")) as store, StoreQueue(store) as queue:
        queue.put(b"next")
        with queue.consumer() as consumer:
            assert [item.body for item in consumer.drain(ack="on_read")] == [b"kept", b"next"]
