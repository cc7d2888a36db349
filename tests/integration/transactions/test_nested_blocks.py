"""Only the outermost block acks an item, so a failure after an inner block causes a retry."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue.inbox import Inbox, TransactionError
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["queue", "store"])
def consumer(request: pytest.FixtureRequest, spool: Path) -> Iterator[Any]:
    q: Any = mpqueue.Queue(spool) if request.param == "queue" else StoreQueue(MemoryStore())
    with q, q.consumer() as consumer:
        q.put(b"job")
        yield consumer


@pytest.fixture
def inbox(consumer: Any, tmp_path: Path) -> Iterator[Inbox[bytes]]:
    with closing(sqlite3.connect(tmp_path / "db")) as db:
        db.execute("PRAGMA journal_mode=WAL")
        yield Inbox(db, consumer)


@pytest.mark.parametrize("nesting", ["item item", "item once", "once item"])
def test_a_failure_after_the_inner_block_is_retried(
    consumer: Any, inbox: Any, nesting: str
) -> None:
    for fails in True, False:
        item = consumer.reserve(0)
        outer, inner = (item if word == "item" else inbox.once(item) for word in nesting.split())
        with suppress(ConnectionError), outer:
            with inner:
                pass
            if fails:
                raise ConnectionError
        inbox.prune()
        assert len(consumer.queue) == fails
    assert inbox.fresh == inbox.pruned == ("once" in nesting)


def test_a_dead_letter_keeps_the_row_of_its_committed_effect(consumer: Any, inbox: Any) -> None:
    with consumer.reserve(0) as item:
        with inbox.once(item):
            pass
        item.dead_letter()
    inbox.prune()
    consumer.queue.dead.redrive()
    with inbox.once(consumer.reserve(0)) as fresh:
        assert not fresh


def test_a_second_block_for_the_same_table_is_refused(consumer: Any, inbox: Any) -> None:
    for _ in range(2):  # The first block of the retry is not fresh.
        with pytest.raises(TransactionError, match="own table"), consumer.reserve(0) as item:
            for _ in range(2):
                with inbox.once(item):
                    pass
    assert (len(consumer.queue), inbox.fresh) == (1, 1)


def test_one_delivery_can_use_two_databases(consumer: Any, inbox: Any, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "other")) as db, consumer.reserve(0) as item:
        db.execute("PRAGMA journal_mode=WAL")
        for each in inbox, Inbox(db, consumer):
            with each.once(item) as fresh:
                assert fresh
    assert len(consumer.queue) == 0


@pytest.mark.parametrize("method", ["ack", "ack_many"])
def test_an_ack_before_the_commit_is_refused(consumer: Any, inbox: Any, method: str) -> None:
    consumer.queue.put_many([b"a", b"b", b"c"])

    def ack(item: Any) -> None:
        getattr(consumer, method)({"ack": item, "ack_many": [item]}[method])

    unrelated, *items = consumer.reserve_many(4)
    with pytest.raises(mpqueue.UnsettledItem, match="cannot ack"), inbox.once_many(items):
        ack(unrelated)
        ack(items[0])
        raise ConnectionError
    with inbox.once_many(consumer.reserve_many(3)) as fresh:
        assert [item.body for item in fresh] == [b"a", b"b", b"c"]
    assert inbox.fresh == 3


def test_a_row_expires_only_after_its_duplicate_is_acked(
    consumer: Any, inbox: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    consumer.reserve(0).ack()
    for _ in range(2):
        consumer.queue.put(b"job", headers={"once-id": "same"})
    for number in range(2):
        with consumer.reserve(0) as item, inbox.once(item):
            pass
        monkeypatch.setattr("time.time", lambda: 1e10)
        inbox.prune()
        assert (inbox.fresh, inbox.pruned) == (1, number)
