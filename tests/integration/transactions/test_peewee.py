"""An item is not acked while its rows are in an open `atomic()` block of peewee."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import peewee
import pytest

import mpqueue
from conftest import OpenQueue

db = peewee.DatabaseProxy()


def insert() -> None:
    db.execute_sql("INSERT INTO effects VALUES (1)")


def around(queue: mpqueue.Queue) -> None:
    with queue.consumer() as consumer, db.atomic():
        for item in consumer.drain():
            with item:
                insert()


def decorated(queue: mpqueue.Queue) -> None:
    @db.atomic()
    def consume(item: Any) -> None:
        with item:
            insert()

    with queue.consumer() as consumer:
        consume(consumer.reserve())


def decorated_task(queue: mpqueue.Queue) -> None:
    @db.atomic()
    def consume() -> None:
        queue.get()
        insert()
        queue.task_done()

    consume()


def inside(queue: mpqueue.Queue) -> None:
    with queue.consumer() as consumer, consumer.reserve(), db.atomic():
        insert()


def in_autocommit_mode(queue: mpqueue.Queue) -> None:
    with queue.consumer() as consumer, db.connection_context(), consumer.reserve():
        insert()


@pytest.fixture
def queue(open_queue: OpenQueue, tmp_path: Path) -> Iterator[mpqueue.Queue]:
    db.initialize(peewee.SqliteDatabase(tmp_path / "db"))
    db.execute_sql("CREATE TABLE effects (n)")
    (queue := open_queue()).put(b"item")
    yield queue
    db.close()


@pytest.mark.parametrize("consume", [around, decorated, decorated_task])
def test_an_ack_before_the_commit_is_refused(queue: mpqueue.Queue, consume: Any) -> None:
    with pytest.raises(mpqueue.UnsettledItem, match="uncommitted"):
        consume(queue)
    assert len(queue) == 1


@pytest.mark.parametrize("consume", [inside, in_autocommit_mode])
def test_an_ack_after_the_commit_is_allowed(queue: mpqueue.Queue, consume: Any) -> None:
    consume(queue)
    assert (len(queue), db.execute_sql("SELECT * FROM effects").fetchall()) == (0, [(1,)])
