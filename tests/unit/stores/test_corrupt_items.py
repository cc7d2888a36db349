"""A corrupt item is reported and never delivered, even if the store has no checksums."""

import errno
from contextlib import closing
from pathlib import Path

import pytest

import mpqueue
from mpqueue.stores import LmdbStore, MemoryStore, SqliteStore, StoreQueue
from mpqueue.stores.entry import ITEMS, QUARANTINE, key_of


def test_opening_reports_and_saves_corrupt_items_once(spool: Path) -> None:
    with closing(SqliteStore(spool)) as store, StoreQueue(store, key_window=8) as queue:
        for body in b"dead victim", b"first", b"victim", b"last":
            queue.put(body, key=body.hex())
        with queue.consumer() as consumer:
            consumer.reserve().dead_letter()
    spool.write_bytes(spool.read_bytes().replace(b"victim", b"vandal"))
    with closing(SqliteStore(spool)) as store:
        with pytest.raises(mpqueue.Corrupt) as raised:
            StoreQueue(store, key_window=8)
        assert raised.value.lost_items == 2
        assert store.seek(b"\5")[1].endswith(b"vandal")
        with StoreQueue(store, key_window=8) as queue, queue.consumer() as consumer:
            queue.put(b"again", key=b"victim".hex())
            bodies = [item.body for item in consumer.drain(ack="on_read")]
            assert (bodies, len(queue.dead)) == ([b"first", b"last", b"again"], 0)


@pytest.mark.parametrize("full", [False, True])
def test_a_requeued_corrupt_item_is_removed_with_its_key(full: bool) -> None:
    class Store(MemoryStore):
        def commit(self, ops, durable):
            if full and any(key.startswith(QUARANTINE) for key, _ in ops):
                raise mpqueue.NoSpace(errno.ENOSPC, "the disk is full")
            super().commit(ops, durable)

    store = Store()
    with StoreQueue(store, key_window=8) as queue, queue.consumer() as consumer:
        queue.put_many([b"victim", b"intact"], keys=["a", "b"])
        consumer.requeue(consumer.reserve())
    key = key_of(ITEMS, 3)
    store.commit([(key, store.get(key).replace(b"victim", b"vandal"))], False)
    with pytest.raises(mpqueue.Corrupt, match="not saved" if full else "and saved"):
        StoreQueue(store, key_window=8)
    with StoreQueue(store, key_window=8) as queue, queue.consumer() as consumer:
        queue.put_many([b"again", b"duplicate"], keys=["a", "b"])
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"intact", b"again"]


def test_corruption_at_every_offset_of_an_open_queue() -> None:
    store, key = MemoryStore(), key_of(ITEMS, 1)
    with StoreQueue(store) as queue, queue.consumer() as consumer:
        queue.put(b"body", headers={"to": "mary"})
        value = store.get(key)
        for at, byte in enumerate(value):
            head, tail = value[:at], value[at + 1 :]
            flipped = (head + bytes([byte ^ 1 << bit]) + tail for bit in range(8))
            zeroed = head.ljust(len(value), b"\0"), tail.rjust(len(value), b"\0")
            for corrupt in {head, *flipped, *zeroed} - {value}:
                store.commit([(key, corrupt)], False)
                with pytest.raises(mpqueue.FormatError, match="corrupt"):
                    consumer.reserve(timeout=0)


@pytest.mark.parametrize(("kind", "name"), [(SqliteStore, ""), (LmdbStore, "data.mdb")])
def test_a_corrupt_key_is_reported(
    spool: Path, caplog: pytest.LogCaptureFixture, kind: type, name: str
) -> None:
    with closing(kind(spool)) as store, StoreQueue(store) as queue:
        queue.put_many([b"item"] * 8)
    assert "index is corrupt" not in caplog.text
    file = spool / name
    file.write_bytes(file.read_bytes().replace(key_of(ITEMS, 3), key_of(ITEMS, 67)))
    with closing(kind(spool)) as store, StoreQueue(store):
        assert "index is corrupt" in caplog.text
