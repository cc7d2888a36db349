"""The loss of durable commits is reported once, and an intact store reports nothing."""

import os
import random
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

import mpqueue
from mpqueue.stores import LmdbStore, SqliteStore, StoreQueue
from mpqueue.stores.entry import TOTALS

PAGE = os.sysconf("SC_PAGESIZE")


@contextmanager
def opened(folder: Path, kind: type = SqliteStore, **options) -> Iterator[StoreQueue]:
    with closing(kind(folder / "jobs")) as store, StoreQueue(store, **options) as queue:
        yield queue


def state(folder: Path, kind: type = SqliteStore) -> tuple[int, int, int]:
    with opened(folder, kind) as queue:
        return len(queue), queue.stats().lost_items, queue.stats().loss_events


def snapshot(folder: Path, pattern: str = "*") -> dict[Path, bytes]:
    """Return the files as a kill at this point would leave them."""
    files = (file for file in folder.rglob(pattern) if "headroom" not in file.name)
    return {file: file.read_bytes() for file in files if file.is_file()}


def restore(files: dict[Path, bytes]) -> None:
    for file, data in files.items():
        file.write_bytes(data)


@pytest.mark.parametrize(
    ("kind", "durability", "lost"),
    [(SqliteStore, "group", 3), (SqliteStore, "none", 0), (LmdbStore, "none", 3)],
)
def test_only_durable_puts_are_reported(tmp_path: Path, caplog, kind, durability, lost) -> None:
    with opened(tmp_path, kind, durability=durability) as queue:
        queue.put(b"kept")
        files = snapshot(tmp_path)
        queue.put_many([b"lost"] * 3)
        with queue.consumer() as consumer:
            consumer.requeue(consumer.reserve())  # A moved item is not a new one.
            files |= snapshot(tmp_path, "*witness")
    restore(files)
    assert state(tmp_path, kind) == (1, lost, bool(lost))
    assert state(tmp_path, kind) == (1, 0, 0)
    assert caplog.text.count("3 items were lost") == bool(lost)


def test_a_lost_durable_ack_is_reported(tmp_path: Path) -> None:
    with opened(tmp_path) as queue, queue.consumer() as consumer:
        queue.put(b"item")
        consumer.reserve().ack(durable=True)
        files = snapshot(tmp_path)
    files[tmp_path / "jobs-wal"] = files[tmp_path / "jobs-wal"][:-1]
    restore(files)
    assert state(tmp_path) == (1, 0, 1)


@pytest.mark.parametrize("left", [0, 2])
@pytest.mark.parametrize("backup", [False, True])
def test_replacing_the_database_reports_only_unacked_items(tmp_path: Path, backup, left) -> None:
    state(tmp_path)
    files = snapshot(tmp_path, "jobs") if backup else {}
    with opened(tmp_path) as queue, queue.consumer() as consumer:
        queue.put_many([b"item"] * (1 + left))
        consumer.reserve().ack()
    (tmp_path / "jobs").unlink()
    restore(files)
    assert state(tmp_path) == (0, left, bool(left))


def test_a_copy_of_an_open_store_reports_nothing(tmp_path: Path) -> None:
    (copy := tmp_path / "copy").mkdir()
    with opened(tmp_path) as queue:
        for name in "jobs", "jobs-wal", "jobs-mpqueue-witness":
            queue.put(b"item")
            shutil.copy(tmp_path / name, copy)
    assert state(copy) == (2, 0, 0)


@pytest.mark.parametrize("lost", [0, 1])
def test_surviving_dead_letters_are_not_reported(tmp_path: Path, lost) -> None:
    def process(rejected: int) -> None:
        with opened(tmp_path) as queue, queue.consumer() as consumer:
            queue.put_many([b"item"] * (rejected + 1))
            consumer.reserve().ack()
            for _ in range(rejected):
                consumer.reserve().dead_letter()

    process(2)
    files = snapshot(tmp_path, "jobs")
    process(lost)
    restore(files)
    assert state(tmp_path) == (0, lost, lost)


def test_puts_that_outlive_their_flush_are_not_reported(tmp_path: Path) -> None:
    with opened(tmp_path, durability="none") as queue:
        queue.put(b"kept")
        files = snapshot(tmp_path)
        queue.put(b"lost")
        queue.flush()
        files |= snapshot(tmp_path, "*witness")
    restore(files)
    assert state(tmp_path) == (1, 1, 1)


def test_an_ack_does_not_wait_for_a_put(tmp_path: Path) -> None:
    with ThreadPoolExecutor() as pool, opened(tmp_path) as queue, queue.consumer() as consumer:

        def commit(ops, durable) -> None:
            del queue.store.commit
            pool.submit(lambda: consumer.reserve().ack()).result(30)
            queue.store.commit(ops, durable)

        queue.put(b"acked")
        queue.store.commit = commit
        queue.put(b"lost")
    (tmp_path / "jobs").unlink()
    assert state(tmp_path) == (0, 1, 1)


def test_corrupt_totals_are_not_reported_as_lost_items(tmp_path: Path) -> None:
    with opened(tmp_path) as queue:
        queue.put(b"item")
    with closing(SqliteStore(tmp_path / "jobs")) as store:
        store.commit([(TOTALS, bytes(len(store.get(TOTALS))))], True)
    assert state(tmp_path) == (1, 0, 0)


def test_an_unusable_witness_file_is_kept_and_reported(tmp_path: Path, caplog) -> None:
    (witness := tmp_path / "jobs-mpqueue-witness").mkdir()
    with opened(tmp_path) as queue:
        queue.put(b"item")
    witness.rmdir()
    witness.write_bytes(b"other data")
    assert state(tmp_path) == (1, 0, 0)
    assert witness.read_bytes() == b"other data"
    witness.write_bytes(bytes(48))  # A power cut can leave zeros, which are replaced silently.
    assert state(tmp_path) == (1, 0, 0)
    assert caplog.text.count("cannot use the witness file") == 2


@pytest.mark.parametrize("sizes", [(15, 2), (1, 1)])
def test_a_truncated_lmdb_file_is_refused(tmp_path: Path, sizes) -> None:
    with opened(tmp_path, LmdbStore) as queue:
        queue.put(bytes(20 * PAGE))
    for pages in sizes:
        os.truncate(tmp_path / "jobs/data.mdb", pages * PAGE)
        with pytest.raises(mpqueue.FormatError, match="truncated"):
            state(tmp_path, LmdbStore)
        (tmp_path / "jobs/mpqueue-headroom").unlink(missing_ok=True)


def test_an_lmdb_file_may_lack_free_pages(spool: Path) -> None:
    keys = [number.to_bytes(8) for number in range(300)]
    with closing(LmdbStore(spool)) as store:
        store.commit([(key, bytes(PAGE // 4)) for key in keys], True)
        random.Random(1).shuffle(keys)
        for key in keys[:3]:
            store.commit([(key, None)], True)
        store.commit([(key, None) for key in keys], True)
        assert (spool / "data.mdb").stat().st_size <= store._env.info()["last_pgno"] * PAGE
    LmdbStore(spool).close()
