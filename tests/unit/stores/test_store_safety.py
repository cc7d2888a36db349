"""Reused buffers and failed calls must not lose or alter items."""

import asyncio
import errno
import io
import os
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from conftest import OpenQueue, RunPython
from mpqueue import NoSpace, NotAQueue, OptionsMismatch, QueueRemoved, pipeline, stores
from mpqueue.aio import AsyncQueue
from mpqueue.stores import MemoryStore, StoreQueue
from mpqueue.stores.headroom import Headroom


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


@pytest.mark.extended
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


@pytest.mark.extended
def test_rocksdb_is_refused_in_a_child_that_lacks_its_threads(
    spool: Path, run_python: RunPython
) -> None:
    pytest.importorskip("rocksdict")
    run_python(
        f"""
        import os, mpqueue.stores
        mpqueue.stores.RocksdbStore({str(spool)!r}).close()
        if os.fork() == 0:
            try:
                store = mpqueue.stores.RocksdbStore({str(spool)!r})
            except mpqueue.MpqueueError as error:
                os._exit("fork" not in str(error))
            os._exit(1)
        assert os.wait()[1] == 0
        mpqueue.stores.RocksdbStore({str(spool)!r}).close()
        """
    )


@pytest.mark.parametrize("item", [{"key": 1}, "text", b"bytes", bytearray(b"bytes")])
def test_put_many_refuses_a_single_item_in_every_api(open_queue: OpenQueue, item: Any) -> None:
    native = open_queue(codec="json")

    async def put_async(items: Any) -> None:
        async with AsyncQueue(native) as q:
            await q.put_many(items)

    with StoreQueue(MemoryStore(), codec="json") as stored:
        for put in (native.put_many, stored.put_many, lambda items: asyncio.run(put_async(items))):
            with pytest.raises(TypeError, match="not one item"):
                put(item)


@pytest.mark.parametrize(
    ("kind", "library"), [("Sqlite", "sqlite3"), ("Lmdb", "lmdb"), ("Rocksdb", "rocksdict")]
)
def test_a_new_store_is_private(tmp_path: Path, kind: str, library: str) -> None:
    pytest.importorskip(library)
    umask = os.umask(0o022)
    try:
        with StoreQueue(getattr(stores, f"{kind}Store")(tmp_path / "store")) as q:
            q.put(b"secret")
            assert {path.stat().st_mode & 0o077 for path in tmp_path.iterdir()} == {0}
    finally:
        os.umask(umask)


@pytest.mark.parametrize("outer", ["put", "ack"])
@pytest.mark.parametrize("inner", ["put", "flush", "seal", "close", "ack"])
def test_a_signal_handler_cannot_deadlock_a_commit(outer: str, inner: str) -> None:
    with StoreQueue(MemoryStore()) as q, q.consumer() as c:
        q.put_many([b"a", b"b"])
        items, commit = c.reserve_many(2), q.store.commit

        def call(name: str) -> None:
            calls = {"put": lambda: q.put(b"c"), "ack": lambda: items.pop().ack()}
            (calls.get(name) or getattr(q, name))()

        def interrupted(*args: Any) -> None:
            with pytest.raises(RuntimeError, match="reentrant"):
                call(inner)
            commit(*args)

        items, kept = list(items), list(items)
        with mock.patch.object(q.store, "commit", interrupted):
            call(outer)
        assert len(q) == (3 if outer == "put" else 1)
        c.ack_many([item for item in kept if not item.settled])


def test_a_foreign_file_with_the_lock_files_name_is_kept(tmp_path: Path) -> None:
    (tmp_path / "jobs-lock").write_text("not ours")
    with pytest.raises(NotAQueue, match="lock file"):
        stores.SqliteStore(tmp_path / "jobs")
    assert (tmp_path / "jobs-lock").read_text() == "not ours"


@pytest.mark.parametrize(
    "content",
    [
        b"x",
        b"not a database",
        "CREATE TABLE users (name)",
        "PRAGMA journal_mode = WAL; CREATE TABLE pairs (key, value)",
    ],
)
def test_sqlite_store_leaves_a_foreign_file_unchanged(tmp_path: Path, content: bytes | str) -> None:
    path = tmp_path / "file"
    if isinstance(content, bytes):
        path.write_bytes(content)
    else:
        with closing(sqlite3.connect(path)) as connection:
            connection.executescript(content)
    before = path.read_bytes()
    with pytest.raises(NotAQueue, match="nothing was changed"):
        stores.SqliteStore(path)
    assert (list(tmp_path.iterdir()), path.read_bytes()) == ([path], before)


def create_foreign_database(path: Path, kind: str) -> Any:
    """Create another application's database, and return the store class for its library."""
    if kind.startswith("lmdb"):
        with pytest.importorskip("lmdb").open(str(path), max_dbs=1) as env:
            table = env.open_db(b"users" if kind == "lmdb-named" else None)
            with env.begin(table, write=True) as transaction:
                transaction.put(b"\0", b"not ours")
        (path / "lock.mdb").unlink()
        return stores.LmdbStore
    rocks = pytest.importorskip("rocksdict")
    options = rocks.Options(raw_mode=kind != "rocksdb-typed")
    with closing(rocks.Rdict(str(path), options)) as database:
        if kind == "rocksdb-named":
            database.create_column_family("users", options)[b"a"] = b"not ours"
        elif kind == "rocksdb":
            database[b"a"] = b"not ours"
    return stores.RocksdbStore


@pytest.mark.parametrize(
    "kind", ["lmdb", "lmdb-named", "rocksdb", "rocksdb-named", "rocksdb-typed"]
)
def test_a_foreign_database_directory_is_unchanged(tmp_path: Path, kind: str) -> None:
    def snapshot() -> dict[Path, object]:
        return {
            path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes())
            for path in tmp_path.rglob("*")
        }

    store_class = create_foreign_database(tmp_path / "app", kind)
    before = snapshot()
    with pytest.raises(NotAQueue, match=r"(other data|another application).*nothing was changed"):
        store_class(tmp_path / "app")
    assert snapshot() == before


@pytest.mark.parametrize(("name", "library"), [("Lmdb", "lmdb"), ("Rocksdb", "rocksdict")])
def test_a_store_without_its_headroom_file_opens(tmp_path: Path, name: str, library: str) -> None:
    pytest.importorskip(library)
    store_class, path = getattr(stores, f"{name}Store"), tmp_path / "store"
    store_class(path).close()
    for count in range(2):
        (path / "mpqueue-headroom").unlink()
        with closing(store_class(path)) as store, StoreQueue(store) as q:
            assert len(q) == count
            q.put(b"job")


def test_sqlite_refuses_puts_after_its_log_is_deleted(tmp_path: Path) -> None:
    with closing(stores.SqliteStore(tmp_path / "jobs.db")) as store:
        (tmp_path / "jobs.db-wal").unlink()
        with pytest.raises(QueueRemoved, match="write-ahead log"):
            store.commit([(b"key", b"")], True)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_files_created_by_root_belong_to_the_owner_of_the_store(tmp_path: Path) -> None:
    (tmp_path / "jobs.db").touch()
    os.chown(tmp_path / "jobs.db", 65534, 65534)
    with closing(stores.SqliteStore(tmp_path / "jobs.db")) as store, StoreQueue(store) as q:
        q.put(b"job")
    assert {file.stat().st_uid for file in tmp_path.iterdir()} == {65534}


@pytest.mark.parametrize(("name", "files"), [("Lmdb", "data.mdb"), ("Rocksdb", "*.log")])
def test_commits_to_a_deleted_file_are_refused(tmp_path: Path, name: str, files: str) -> None:
    with closing(getattr(stores, f"{name}Store")(tmp_path / "store")) as store:
        for _ in range(3):  # RocksDB replaces its log after 4 MiB.
            store.commit([(b"key", bytes(3 << 20))], False)
        for file in (tmp_path / "store").glob(files):
            file.unlink(missing_ok=True)
        with pytest.raises(QueueRemoved, match="deleted"):
            store.commit([(b"key", b"")], True)


def test_an_item_above_a_lowered_max_item_can_become_a_dead_letter() -> None:
    store = MemoryStore()
    with StoreQueue(store) as q:
        q.put_many([bytes(100), b"next"])
    with StoreQueue(store, max_item=10, max_attempts=1) as q, q.consumer() as c:
        c.reserve(0).nack()
        assert c.take(0).body == b"next"
        assert [letter.body for letter in q.dead.letters()] == [bytes(100)]


@pytest.mark.parametrize("failing", ["c", "cd", "cdefg"])
def test_a_failed_put_leaves_the_deduplication_window_unchanged(failing: str) -> None:
    with StoreQueue(store := MemoryStore(), key_window=2) as q:
        seqs = [q.put(b"", key=key) for key in "ab"]
        full = mock.patch.object(store, "commit", side_effect=NoSpace(errno.ENOSPC, "full"))
        with full, pytest.raises(NoSpace):
            q.put_many([b""] * len(failing), keys=list(failing))
        assert [q.put(b"", key=key) for key in "ab"] == seqs
        q.put(b"", key="c")
        assert (q.put(b"", key="b"), len(q)) == (seqs[1], 3)


def test_a_dead_letter_cannot_be_dead_lettered_again() -> None:
    with StoreQueue(MemoryStore()) as q, q.dead.queue.consumer() as c:
        q.dead.queue.put(b"x")
        with pytest.raises(ValueError, match="no dead-letter queue"), c.reserve() as item:
            item.dead_letter()
        assert len(q.dead) == 1


def test_the_dead_letter_queue_cannot_seal_or_close_the_main_queue() -> None:
    with StoreQueue(MemoryStore()) as q, q.consumer() as consumer:
        with q.dead.queue as dead, pytest.raises(ValueError, match="main queue"):
            dead.seal()
        q.put(b"job")
        consumer.reserve().dead_letter()
        assert len(q.dead) == 1


def test_rocksdb_pauses_compactions_that_may_not_fit(tmp_path: Path) -> None:
    with closing(stores.RocksdbStore(tmp_path / "store")) as store:
        store.commit([(b"key", os.urandom(2 << 20))], False)
        store._db.flush()
        for free, paused in ((17 << 20, "true"), (19 << 20, "false")):
            with mock.patch.object(store._headroom, "free_bytes", return_value=free):
                store.commit([(b"key", None)], False)
            options = max((tmp_path / "store").glob("OPTIONS-*")).read_text()
            assert f"disable_auto_compactions={paused}" in options


def test_a_failed_resize_closes_the_headroom_file(tmp_path: Path) -> None:
    with mock.patch("os.ftruncate", side_effect=OSError(errno.EIO, "failed")) as truncate:
        Headroom(str(tmp_path), str(path := tmp_path / "headroom"), 4096).create()
    assert Path(f"/proc/self/fd/{truncate.call_args.args[0]}").resolve() != path


def test_a_pipeline_refuses_a_store_without_advice_about_asyncio() -> None:
    with StoreQueue(MemoryStore()) as q, q.consumer() as c:
        q.put(b"job")
        with c.reserve() as item, pytest.raises(TypeError, match=r"Queue, not StoreQueue$"):
            pipeline.forward(item, q, b"result")


def test_a_failed_purge_keeps_the_deduplication_keys() -> None:
    with stores.StoreQueue(stores.MemoryStore(), key_window=10) as q:
        seq = q.put(b"item", key="key")
        full = mock.patch.object(q.store, "commit", side_effect=NoSpace(errno.ENOSPC, "full"))
        with full, pytest.raises(NoSpace):
            q.purge()
        assert (q.put(b"item", key="key"), len(q)) == (seq, 1)
        assert q.purge() == 1
        assert q.put(b"item", key="key") != seq


def test_an_item_can_be_moved_after_max_item_is_lowered() -> None:
    store = stores.MemoryStore()
    with stores.StoreQueue(store) as q:
        q.put(b"large")
    with stores.StoreQueue(store, max_item=1) as q, q.consumer() as consumer:
        consumer.requeue(consumer.reserve_many(1)[0])
        consumer.reserve_many(1)[0].dead_letter()
        assert q.dead.redrive() == 1
        with consumer.reserve_many(1)[0] as item:
            assert item.value == b"large"


@pytest.mark.parametrize("name", ["work-journal", "work-wal", "work/LOG"])
def test_a_new_store_does_not_delete_a_file_with_a_reserved_name(tmp_path: Path, name: str) -> None:
    (notes := tmp_path / name).parent.mkdir(exist_ok=True)
    notes.write_text("my notes")
    kind = stores.SqliteStore
    if name.endswith("LOG"):
        pytest.importorskip("rocksdict")
        kind = stores.RocksdbStore
    with pytest.raises(NotAQueue, match=notes.name):
        kind(tmp_path / "work")
    assert notes.read_text() == "my notes"


def test_closing_a_store_keeps_the_locks_of_the_applications_connection(
    tmp_path: Path, run_python: RunPython
) -> None:
    def open_files() -> list[Path]:
        found = (each.resolve() for each in Path("/proc/self/fd").iterdir())
        return [each for each in found if each.parent == tmp_path]

    script = """
        import sqlite3, sys
        db = sqlite3.connect(sys.argv[1])
        print(db.execute("SELECT count(*) FROM mine").fetchone()[0])
        db.close()  # The last connection deletes the write-ahead log.
    """
    store = stores.SqliteStore(path := tmp_path / "db")
    with closing(sqlite3.connect(path, autocommit=True)) as db:
        db.execute("CREATE TABLE mine (x)")
        store.close()
        before = len(open_files())
        for rows in range(3):
            assert int(run_python(script, path)) == rows
            db.execute("INSERT INTO mine VALUES (1)")
            stores.SqliteStore(path).close()
        assert len(open_files()) == before
    stores.SqliteStore(path).close()
    assert open_files() == []


@pytest.mark.parametrize(
    ("name", "setup"),
    [
        ("{}", ""),
        ("file:{}?mode=rw", ""),
        (":memory:", "attach"),
        pytest.param("{}", "gevent", marks=pytest.mark.extended),
        pytest.param("{}", "busy", marks=pytest.mark.extended),
    ],
)
def test_a_forked_child_does_not_rely_on_the_locks_of_its_parents_store(
    tmp_path: Path, run_python: RunPython, name: str, setup: str
) -> None:
    script = """
        import sys
        if sys.argv[3] == "gevent":
            from gevent import monkey
            monkey.patch_all()
        import os, sqlite3, threading, warnings
        from mpqueue.stores import SqliteStore

        store, to_parent, to_child = SqliteStore(sys.argv[1]), os.pipe(), os.pipe()
        if sys.argv[3] == "busy":  # An operation is running when the fork begins.
            warnings.simplefilter("ignore", DeprecationWarning)
            (lock := store._writer.lock).acquire()
            os.register_at_fork(before=threading.Timer(0.05, lock.release).start)
        if not (child := os.fork()):
            try:
                db = sqlite3.connect(sys.argv[2], uri=True, autocommit=True)
                if sys.argv[3] == "attach":
                    db.execute("ATTACH ? AS store", sys.argv[1:2])
                db.execute(f"CREATE TABLE {'store' if sys.argv[3] == 'attach' else 'main'}.mine(x)")
                os.write(to_parent[1], b"x"), os.read(to_child[0], 1)
                db.execute("INSERT INTO mine VALUES (1)")
                db.close()
            finally:
                os._exit(0)
        os.close(to_parent[1])
        os.read(to_parent[0], 1), store.close(), os.write(to_child[1], b"x"), os.waitpid(child, 0)
        db = sqlite3.connect(sys.argv[1])
        print(db.execute("SELECT count(*) FROM mine").fetchone()[0])
        db.close()
    """
    path = tmp_path / "db"
    assert int(run_python(script, path, name.format(path), setup)) == 1


def test_a_child_that_cannot_close_its_parents_store_can_use_other_databases(
    tmp_path: Path, run_python: RunPython
) -> None:
    script = """
        import os, sqlite3, sys
        import mpqueue
        from mpqueue._util import linux
        from mpqueue.stores import SqliteStore

        linux.drop_descriptor_table = lambda: False  # Simulate a kernel older than 5.9.
        store = SqliteStore(sys.argv[1])
        if not os.fork():
            for path in ":memory:", sys.argv[1], ":memory:":
                try:
                    sqlite3.connect(path).close()
                    print("connected", flush=True)
                except mpqueue.Closed:
                    print("refused", flush=True)
            os._exit(0)
        os.wait()
    """
    assert run_python(script, tmp_path / "db").split() == ["connected", "refused", "connected"]
