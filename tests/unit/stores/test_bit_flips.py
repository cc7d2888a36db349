"""Corruption of a store's files raises only the documented exceptions."""

import random
import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import pytest

import mpqueue
from mpqueue.stores import LmdbStore, RocksdbStore, SqliteStore, StoreQueue
from mpqueue.stores.entry import ATTEMPTS, CIPHERS, CODEC, ITEMS, META, key_of

BODIES = [b"item %d" % number for number in range(8)]


def fill(kind: type, path: Path) -> None:
    with closing(kind(path)) as store, StoreQueue(store) as queue:
        queue.put_many(BODIES)


def read(kind: type, path: Path) -> list[bytes]:
    with closing(kind(path)) as store, StoreQueue(store) as queue, queue.consumer() as consumer:
        queue.stats()
        return [item.body for item in consumer.drain(ack="on_read")]


@pytest.mark.parametrize(
    ("kind", "pattern", "offsets"),
    [
        (SqliteStore, "s", [*range(16), *range(100, 110), *range(4000, 4112)]),
        (SqliteStore, "s", range(12, 24)),  # This includes the format versions.
        # Only the magic number and the version, because other corruption can crash LMDB.
        (LmdbStore, "s/data.mdb", [*range(16, 24), *range(4112, 4120)]),
        (RocksdbStore, "s/*.sst", range(300)),
        (RocksdbStore, "s/CURRENT", range(16)),
    ],
)
def test_a_flipped_bit_raises_format_error(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    seed: int,
    kind: type,
    pattern: str,
    offsets: list[int],
) -> None:
    rng, original, messages = random.Random(seed), tmp_path / "original", []
    original.mkdir()
    fill(kind, original / "s")
    for offset in rng.sample(offsets, 12):
        copy = tmp_path / str(offset)
        shutil.copytree(original, copy, ignore=shutil.ignore_patterns("*headroom"))
        file = max(copy.glob(pattern))
        data = bytearray(file.read_bytes())
        data[offset] ^= 1 << rng.randrange(8)
        file.write_bytes(data)
        try:
            with suppress(mpqueue.Corrupt):
                caplog.clear()
                assert read(kind, copy / "s") == BODIES or "index is corrupt" in caplog.text
        except mpqueue.FormatError as error:
            messages.append(str(error))
    assert messages
    for message in messages:
        assert all(part in message for part in (str(tmp_path), "corrupt", "backup"))


@pytest.mark.parametrize(
    ("change", "key", "error"),
    [
        ("key = 7", META, mpqueue.FormatError),
        ("key = x'0100000000000000080f'", key_of(ITEMS, 8), mpqueue.FormatError),
        ("value = 7", META, mpqueue.FormatError),
        ("value = x'ff'", CODEC, mpqueue.FormatError),
        (f"key = x'{CIPHERS.hex()}'", CODEC, mpqueue.FormatError),
        (f"key = x'{key_of(ATTEMPTS, 1).hex()}'", CODEC, mpqueue.FormatError),
        ("value = NULL", key_of(ITEMS, 1), mpqueue.Corrupt),
    ],
)
def test_an_impossible_row(spool: Path, change: str, key: bytes, error: type[Exception]) -> None:
    fill(SqliteStore, spool)
    with closing(sqlite3.connect(spool)) as connection, connection:
        connection.execute(f"UPDATE pairs SET {change} WHERE key = ?", (key,))
    with pytest.raises(error, match="corrupt"):
        read(SqliteStore, spool)


def test_a_commit_that_finds_corruption_changes_nothing(spool: Path) -> None:
    with closing(SqliteStore(spool)) as store, StoreQueue(store) as queue:
        queue.put(b"item")
        with queue.consumer() as consumer, closing(sqlite3.connect(spool)) as connection:
            item = consumer.reserve()
            connection.execute("ALTER TABLE pairs RENAME TO pairz")
            for call in item.ack, lambda: queue.put(b"other"):
                with pytest.raises(mpqueue.FormatError, match="corrupt"):
                    call()
            connection.execute("ALTER TABLE pairz RENAME TO pairs")
        assert len(queue) == 1


def test_a_flipped_bit_in_the_lock_file_is_harmless(spool: Path) -> None:
    fill(SqliteStore, spool)
    lock = Path(f"{spool}-lock")
    lock.write_bytes(lock.read_bytes().replace(b"mpqueue", b"mpqqeue"))
    assert read(SqliteStore, spool) == BODIES
