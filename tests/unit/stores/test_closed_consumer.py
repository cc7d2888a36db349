"""An item of a closed consumer can neither be settled nor change an inbox's database."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

import mpqueue
from mpqueue.inbox import Inbox
from mpqueue.stores import StoreQueue
from mpqueue.stores.sqlite import SqliteStore


@pytest.mark.parametrize("store", [False, True])
def test_an_inbox_does_not_repeat_the_next_consumers_work(tmp_path: Path, store: bool) -> None:
    path = tmp_path / "queue"
    with (
        StoreQueue(SqliteStore(path)) if store else mpqueue.Queue(path) as q,
        closing(sqlite3.connect(tmp_path / "app")) as db,
    ):
        db.execute("PRAGMA journal_mode = WAL")
        q.put(b"x")
        with q.consumer() as consumer:
            old_inbox, old_item = Inbox(db, consumer), consumer.reserve()
        with q.consumer() as consumer, Inbox(db, consumer) as inbox, inbox.once(consumer.reserve()):
            pass
        with pytest.raises(mpqueue.ConsumerGone), old_inbox.once(old_item) as fresh:
            assert not fresh


def test_an_expired_lease_does_not_hide_that_the_consumer_is_closed(tmp_path: Path) -> None:
    with StoreQueue(SqliteStore(tmp_path / "queue"), lease_timeout=0.01) as q:
        q.put(b"x")
        with q.consumer() as consumer:
            expired, _redelivered = consumer.reserve(), consumer.reserve()
        with pytest.raises(mpqueue.ConsumerGone):
            expired.nack()
