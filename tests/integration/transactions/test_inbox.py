"""Inbox applies each item's effect once, and rejects usage that would break this guarantee.

The effect commits together with an inbox row, which records that the item was processed. The item
is acked afterward. The tests use real databases and check the results from a separate connection.
"""

import asyncio
import shutil
import sqlite3
import threading
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue, roll_back
from databases import Backend, require_sqlite
from mpqueue import inbox as module
from mpqueue.aio import AsyncQueue
from mpqueue.inbox import Inbox, TransactionError
from mpqueue.stores import MemoryStore, StoreQueue

SQLITE_MODES: list[dict[str, Any]] = [
    {},
    {"isolation_level": None},
    {"isolation_level": "EXCLUSIVE"},
    {"autocommit": True},
    {"autocommit": False},
]


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    """Return a queue whose puts do not wait for a flush."""
    return open_queue(durability="none")


def _effect(connection: Any, item: mpqueue.Item) -> None:
    connection.execute(f"INSERT INTO effects VALUES ({int(item.body)})")


def _drain(connection: Any, consumer: mpqueue.Consumer, inbox: Inbox) -> list[bool]:
    seen = []
    for item in consumer.drain():
        with inbox.once(item) as fresh:
            seen.append(fresh)
            if fresh:
                _effect(connection, item)
    return seen


def _put_twice(q: mpqueue.Queue) -> None:
    for body in (b"1", b"2", b"1"):
        q.put(body, headers={"once-id": f"key of {body.decode()}"})


def _check_deduplication(backend: Backend, q: mpqueue.Queue, connection: Any) -> None:
    _put_twice(q)
    with q.consumer() as c, Inbox(connection, c) as inbox:
        assert _drain(connection, c, inbox) == [True, True, False]
        assert (inbox.fresh, inbox.repeats) == (2, 1)
    assert backend.effects() == [1, 2]
    assert len(q) == 0


def test_a_block_that_ignores_the_yielded_value_does_not_apply_a_duplicate(
    backend: Backend, q: mpqueue.Queue
) -> None:
    connection = backend.connect()
    with q.consumer() as c, Inbox(connection, c) as inbox:
        for _ in range(3):
            _put_twice(q)
        for item in c.reserve_many(3):
            with inbox.once(item):
                _effect(connection, item)
        for item in c.reserve_many(3):
            with inbox.once(item) as unused:  # noqa: F841
                _effect(connection, item)
        with ExitStack() as stack:
            stack.enter_context(inbox.once_many(items := c.reserve_many(3)))
            _effect(connection, items[0])
    assert (backend.effects(), inbox.repeats, len(q)) == ([1, 2], 7, 0)


def test_a_block_that_is_told_of_a_duplicate_can_record_it(
    backend: Backend, q: mpqueue.Queue
) -> None:
    connection = backend.connect()
    _put_twice(q)
    with q.consumer() as c, Inbox(connection, c) as inbox:
        for item in c.drain():
            with inbox.once(item) as fresh:
                if not fresh:
                    _effect(connection, item)
    assert backend.effects() == [1]


def test_a_block_that_ignores_the_new_items_is_refused(sqlite: Backend, q: mpqueue.Queue) -> None:
    connection = sqlite.connect()
    _put_twice(q)
    with q.consumer() as c, Inbox(connection, c) as inbox:
        items = c.reserve_many(3)
        with pytest.raises(mpqueue.UnsettledItem, match="duplicates"), inbox.once_many(items):
            _effect(connection, items[0])
        items, refusal = c.reserve_many(3), pytest.raises(mpqueue.UnsettledItem, match="never used")
        with refusal, inbox.once_many(items) as new:
            map(partial(_effect, connection), new)
        items, refusal = c.reserve_many(3), pytest.raises(mpqueue.UnsettledItem, match="item 1 of")
        with refusal, inbox.once_many(items) as new:
            for item in reversed(new):
                _effect(connection, item)
                break
    assert (sqlite.effects(), len(q)) == ([], 3)


@pytest.mark.parametrize(
    "use",
    ["len(new)", "new[:]", "None in new", "[] + new", "new + []", "new.copy()", "new.pop()"],
)
def test_a_block_may_use_the_new_items_without_a_loop(
    sqlite: Backend, q: mpqueue.Queue, use: str
) -> None:
    _put_twice(q)
    with q.consumer() as c, Inbox(sqlite.connect(), c).once_many(c.reserve_many(3)) as new:
        eval(use, {"new": new})
    assert len(q) == 0


@pytest.mark.parametrize("mode", SQLITE_MODES, ids=str)
def test_inbox_works_in_every_sqlite3_transaction_mode(
    sqlite: Backend, q: mpqueue.Queue, mode: dict[str, Any]
) -> None:
    connection = sqlite.connect(**mode)
    connection.row_factory = sqlite3.Row
    connection.text_factory = bytes
    _check_deduplication(sqlite, q, connection)


@pytest.mark.parametrize("autocommit", [False, True])
def test_inbox_works_in_every_psycopg_transaction_mode(
    postgres: Backend, q: mpqueue.Queue, autocommit: bool
) -> None:
    import psycopg

    connection = postgres.connect(
        autocommit=autocommit,
        row_factory=psycopg.rows.dict_row,
        cursor_factory=psycopg.ClientCursor,
    )
    _check_deduplication(postgres, q, connection)


def test_exception_rolls_back_the_effect_and_nacks_the_item(
    backend: Backend, q: mpqueue.Queue
) -> None:
    connection = backend.connect()
    q.put(b"1")
    with q.consumer() as c, Inbox(connection, c) as inbox:
        item = c.reserve(0)
        assert item is not None
        with pytest.raises(ZeroDivisionError), inbox.once(item) as fresh:
            assert fresh
            _effect(connection, item)
            raise ZeroDivisionError
        assert backend.effects() == []
        assert _drain(connection, c, inbox) == [True]
    assert backend.effects() == [1]


def test_several_items_in_one_transaction(backend: Backend, q: mpqueue.Queue) -> None:
    connection = backend.connect()
    _put_twice(q)
    q.put(b"3")
    with q.consumer() as c, Inbox(connection, c) as inbox:
        with pytest.raises(ZeroDivisionError), inbox.once_many(c.reserve_many(4)) as fresh:
            _effect(connection, fresh[0])
            raise ZeroDivisionError
        assert q.stats().reserved_items == 0
        with inbox.once_many(c.reserve_many(4)) as fresh:
            assert [item.body for item in fresh] == [b"1", b"2", b"3"]
            for item in fresh:
                _effect(connection, item)
            assert backend.effects() == []
        assert len(q) == 0
    assert backend.effects() == [1, 2, 3]


def test_existing_transaction_is_rejected_and_left_open(backend: Backend, q: mpqueue.Queue) -> None:
    connection = backend.connect()
    q.put(b"1")
    with q.consumer() as c, Inbox(connection, c) as inbox:
        connection.execute("INSERT INTO effects VALUES (7)")
        with (
            pytest.raises(TransactionError, match="already in a transaction"),
            inbox.once(c.reserve(0)),
        ):
            pytest.fail("the block must not run")
        connection.commit()
        assert _drain(connection, c, inbox) == [True]
    assert backend.effects() == [1, 7]


def test_an_unfinished_statement_is_not_reported_as_a_commit(q: mpqueue.Queue) -> None:
    require_sqlite(3, 35)  # RETURNING
    q.put(b"1")
    connection = sqlite3.connect(":memory:")
    connection.execute("CREATE TABLE effects (n)")
    with q.consumer() as c, Inbox(connection, c, allow_weak=True) as inbox:
        with pytest.raises(sqlite3.OperationalError, match="in progress"), inbox.once(c.reserve(0)):
            cursor = connection.execute("INSERT INTO effects VALUES (1) RETURNING n")
        cursor.close()
    assert (len(q), connection.execute("SELECT * FROM effects").fetchall()) == (1, [])
    connection.close()


@pytest.mark.extended
@pytest.mark.parametrize("end", ["commit", "rollback", "ROLLBACK", "again"])
def test_ending_the_transaction_inside_the_block_is_detected(
    backend: Backend, q: mpqueue.Queue, end: str
) -> None:
    """Detection must work even if the block starts another transaction."""
    connection = backend.connect()
    q.put(b"1")
    with q.consumer() as c, Inbox(connection, c) as inbox:
        item = c.reserve(0)
        assert item is not None
        with pytest.raises(TransactionError, match="ended inside"), inbox.once(item):
            _effect(connection, item)
            if end == "ROLLBACK":
                connection.execute(end)
            else:
                getattr(connection, "commit" if end == "again" else end)()
            if end == "again":
                connection.execute("INSERT INTO effects VALUES (9)")
        committed = end in ("commit", "again")
        assert _drain(connection, c, inbox) == [not committed]
        assert backend.effects() == [1]
        assert q.dead.redrive() == committed, "a possibly partial effect is dead-lettered"
        assert _drain(connection, c, inbox) == [True] * committed


def test_settling_the_item_inside_the_block_is_detected(backend: Backend, q: mpqueue.Queue) -> None:
    connection = backend.connect()
    q.put(b"1")
    with q.consumer() as c, Inbox(connection, c) as inbox:
        item = c.reserve(0)
        assert item is not None
        with pytest.raises(mpqueue.UnsettledItem, match="Remove the ack"), inbox.once(item):
            _effect(connection, item)
            item.ack()
        assert (backend.effects(), len(q)) == ([], 1)
        with pytest.raises(TransactionError, match="already settled"), inbox.once(item):
            pytest.fail("the block must not run")


def test_swallowed_database_error_does_not_ack_the_item(
    postgres: Backend, q: mpqueue.Queue
) -> None:
    """PostgreSQL silently turns the commit of a failed transaction into a rollback."""
    import psycopg

    connection = postgres.connect()
    q.put(b"1")
    with q.consumer() as c, Inbox(connection, c) as inbox:
        item = c.reserve(0)
        assert item is not None
        with pytest.raises(psycopg.errors.InFailedSqlTransaction), inbox.once(item):
            _effect(connection, item)
            with pytest.raises(psycopg.errors.UndefinedTable):
                connection.execute("SELECT * FROM nothing")
        assert len(q) == 1
        assert _drain(connection, c, inbox) == [True]
    assert postgres.effects() == [1]


def test_item_delivered_to_two_threads_is_applied_once(backend: Backend, q: mpqueue.Queue) -> None:
    """The second delivery waits for the first transaction, which is rolled back."""
    q.put(b"1")
    seen: list[bool] = []
    with q.consumer() as c, Inbox(backend.connect(), c):  # This creates the table.

        def second() -> None:
            connection = backend.connect(**extra)
            inbox = Inbox(connection, c)
            entered.set()
            seen.extend(_drain(connection, c, inbox))

        extra = {"check_same_thread": False} if backend.kind == "sqlite" else {}
        entered = threading.Event()
        thread = threading.Thread(target=second)
        connection = backend.connect()
        first = Inbox(connection, c)
        item = c.reserve(0)
        assert item is not None
        with pytest.raises(TransactionError, match="rolled back"), first.once(item) as fresh:
            seen.append(fresh)
            if fresh:
                _effect(connection, item)
            c.rewind()
            thread.start()
            entered.wait()
        thread.join()
    assert seen == [True, True]
    assert backend.effects() == [1]
    assert len(q) == 0


def test_inbox_rows_are_pruned_after_all_items_queued_at_the_time_are_acked(
    backend: Backend, q: mpqueue.Queue
) -> None:
    connection = backend.connect()
    for body in (b"1", b"2", b"3", b"4"):
        q.put(body)
    with q.consumer() as c, Inbox(connection, c) as inbox:
        held = c.reserve(0)
        second = c.reserve(0)
        for item in (second, c.reserve(0)):
            assert item is not None
            with inbox.once(item):
                _effect(connection, item)
        inbox.prune()
        assert backend.count("mpqueue_inbox") == 2, "an earlier item is still unacked"
        assert held is not None
        held.ack()
        inbox.prune()
        assert backend.count("mpqueue_inbox") == 2, "a later item is still unacked"
        assert _drain(connection, c, inbox) == [True]
    assert backend.count("mpqueue_inbox") == 0
    assert inbox.pruned == 3


@pytest.mark.extended
def test_a_row_is_kept_while_a_copy_of_its_item_is_queued(backend: Backend, spool: Path) -> None:
    connection, snapshot = backend.connect(), spool.with_name("snapshot")
    with mpqueue.Queue(spool, segment_size=1 << 20) as q, q.consumer() as c:
        q.put(b"1")
        c.reserve().dead_letter()
    shutil.copytree(spool / "dead", snapshot)
    for _ in range(2):  # Simulate a crash before a redrive deletes the dead letter.
        with mpqueue.Queue(spool) as q:
            q.dead.redrive()
        roll_back(snapshot, spool / "dead")
    with mpqueue.Queue(spool) as q, q.consumer() as c, Inbox(connection, c) as inbox:
        q.dead.purge()
        with inbox.once(c.reserve()):
            pass
        with mock.patch("time.time", return_value=time.time() + 30 * 86400):
            inbox.prune()
        assert _drain(connection, c, inbox) == [False]


def test_repeating_an_interrupted_redrive_repeats_no_effect(backend: Backend, spool: Path) -> None:
    connection, snapshot = backend.connect(), spool.with_name("snapshot")
    with mpqueue.Queue(spool, segment_size=1 << 20) as q, q.consumer() as c:
        q.put(b"1")
        c.reserve().dead_letter()
    shutil.copytree(spool / "dead", snapshot)
    for fresh in True, False:
        roll_back(snapshot, spool / "dead")
        with mpqueue.Queue(spool) as q:
            q.dead.redrive()
        roll_back(snapshot, spool / "dead")  # The redrive crashed before it deleted the letter.
        with mpqueue.Queue(spool) as q, q.consumer() as c, Inbox(connection, c) as inbox:
            assert _drain(connection, c, inbox) == [fresh]


@pytest.mark.parametrize("closed", [False, True])
def test_a_delayed_item_does_not_keep_the_rows_of_earlier_runs(
    backend: Backend, q: mpqueue.Queue, closed: bool
) -> None:
    connection = backend.connect()
    q.put(b"0", delay=365 * 86400)
    q.put(b"1")
    with q.consumer() as c:
        inbox = Inbox(connection, c)
        assert _drain(connection, c, inbox) == [True]
        if closed:
            inbox.close()
        with mock.patch("time.time", return_value=time.time() + 30 * 86400):
            Inbox(connection, c).close()
    assert backend.count("mpqueue_inbox") == 0


def test_a_delayed_item_does_not_make_inbox_rows_accumulate(
    backend: Backend, q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 1e10
    monkeypatch.setattr(module.time, "time", lambda: now)
    connection = backend.connect()
    q.put(b"0", delay=3600)
    with q.consumer() as c, Inbox(connection, c, keep=100) as inbox:
        q.put(b"1")
        q.put(b"2", headers={"once-id": "two"})
        assert _drain(connection, c, inbox) == [True, True]
        inbox.prune()
        assert backend.count("mpqueue_inbox") == 1
        now += 101
    assert backend.count("mpqueue_inbox") == 0


def test_inbox_rows_are_kept_if_the_checkpoint_fails(
    sqlite: Backend, q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The acks are not durable, so the items could be redelivered after a power cut."""

    def fail(self: object) -> None:
        raise mpqueue.Poisoned(5, "no disk")

    connection = sqlite.connect()
    q.put(b"1")
    with q.consumer() as c:
        inbox = Inbox(connection, c)
        assert _drain(connection, c, inbox) == [True]
        with monkeypatch.context() as patched:
            patched.setattr(mpqueue.Consumer, "checkpoint", fail)
            with pytest.raises(mpqueue.Poisoned):
                inbox.prune()
        assert sqlite.count("mpqueue_inbox") == 1
        inbox.prune()
        assert sqlite.count("mpqueue_inbox") == 0


def test_poisoned_queue_can_be_drained_although_pruning_fails(
    sqlite: Backend, q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(self: object) -> None:
        raise mpqueue.Poisoned(5, "no disk")

    monkeypatch.setattr(module, "_PRUNE_EVERY", 1)
    q.put_many([b"1", b"2", b"3"])
    with q.consumer() as c:
        inbox = Inbox(sqlite.connect(), c)
        with monkeypatch.context() as patched:
            patched.setattr(mpqueue.Consumer, "checkpoint", fail)
            for item in c.drain():
                with inbox.once(item):
                    pass
        assert (len(q), sqlite.count("mpqueue_inbox")) == (0, 3)
        inbox.close()
    assert sqlite.count("mpqueue_inbox") == 0


def test_exception_from_the_block_propagates_even_if_the_nack_fails(
    sqlite: Backend, q: mpqueue.Queue
) -> None:
    q.put(b"1")
    c = q.consumer()
    inbox = Inbox(sqlite.connect(), c)
    item = c.reserve(0)
    assert item is not None
    with pytest.raises(ZeroDivisionError), inbox.once(item):
        c.close()
        raise ZeroDivisionError


def test_inbox_rows_that_may_still_be_needed_are_kept_for_the_keep_period(
    backend: Backend, q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The row for an explicit ID expires after `keep`. The row for an unacked item does not."""
    now = 1e10
    monkeypatch.setattr(module.time, "time", lambda: now)
    connection = backend.connect()
    q.put(b"1", headers={"once-id": "one"})
    q.put(b"2")
    with q.consumer() as c, Inbox(connection, c, keep=100) as inbox:
        first, second = c.reserve_many(2)
        with inbox.once(first):
            pass
        with monkeypatch.context() as patched:
            patched.setattr(mpqueue.Consumer, "ack", lambda *_: 1 / 0)
            with pytest.raises(ZeroDivisionError), inbox.once(second):
                pass
        now += 99
        inbox.prune()
        assert backend.count("mpqueue_inbox") == 2
        now += 2
        inbox.prune()
        assert backend.count("mpqueue_inbox") == 1, "the second item is still unacked"
        second.nack()
        assert _drain(connection, c, inbox) == [False]
    assert backend.count("mpqueue_inbox") == 0


@pytest.mark.parametrize("state", ["ready", "in flight", "moved"])
def test_a_row_does_not_expire_while_a_duplicate_is_queued(
    backend: Backend, q: mpqueue.Queue, state: str
) -> None:
    connection = backend.connect()
    for number in "121":
        q.put(number.encode(), headers={"once-id": number})
    with q.consumer() as c, Inbox(connection, c) as inbox:
        with inbox.once_many(c.reserve_many(2)):
            pass
        if state == "moved":
            c.requeue(c.reserve())
        duplicate = c.reserve() if state == "in flight" else None
        with mock.patch("time.time", return_value=time.time() + 30 * 86400):
            inbox.prune()
            assert backend.count("mpqueue_inbox") == 1
            with inbox.once(duplicate or c.reserve()) as fresh:
                assert not fresh
            inbox.prune()
        assert backend.count("mpqueue_inbox") == 0


def test_pruning_is_automatic(
    sqlite: Backend, q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_PRUNE_EVERY", 3)
    connection = sqlite.connect()
    with q.consumer() as c:
        inbox = Inbox(connection, c)
        for number in range(11):
            q.put(b"%d" % number)
            assert _drain(connection, c, inbox) == [True]
            assert 0 < sqlite.count("mpqueue_inbox") <= 6
    assert inbox.pruned >= 5
    assert sqlite.effects() == list(range(11))


@pytest.mark.extended
def test_inboxes_that_are_never_closed_remove_expired_rows(
    sqlite: Backend, q: mpqueue.Queue
) -> None:
    connection = sqlite.connect()
    with q.consumer() as c:
        for month in range(3):
            q.put_many([b"1"] * 600)
            with (
                mock.patch("time.time", return_value=time.time() + month * 30 * 86400),
                Inbox(connection, c).once_many(c.reserve_many(600)),
            ):
                pass
    assert sqlite.count("mpqueue_inbox") == 1200


def test_a_burst_of_expired_rows_is_removed_in_parts(
    backend: Backend, q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_EXPIRE_AT_ONCE", 2)
    connection, counts = backend.connect(), []
    q.put_many([b"1"] * 6)
    with q.consumer() as c:
        with Inbox(connection, c).once_many(c.reserve_many(6)):
            pass
        inbox = Inbox(connection, c)
        with mock.patch("time.time", return_value=time.time() + 30 * 86400):
            for _ in range(3):
                inbox.prune()
                counts.append(backend.count("mpqueue_inbox"))
    assert counts == [4, 2, 0]


def test_invalid_arguments_are_rejected(sqlite: Backend, q: mpqueue.Queue) -> None:
    connection = sqlite.connect()
    with q.consumer() as c:
        for table in ("a-b", "", "x" * 32, 'x"', "a.b", 5):
            with pytest.raises(ValueError, match="invalid table name"):
                Inbox(connection, c, table=table)  # type: ignore[arg-type]
        with pytest.raises(ValueError, match="keep"):
            Inbox(connection, c, keep=0)
        with pytest.raises(TypeError, match=r"must be a sqlite3\.Connection"):
            Inbox("database", c)  # type: ignore[arg-type]
        with pytest.raises(TypeError, match="must be a synchronous consumer, not Queue"):
            Inbox(connection, q)  # type: ignore[arg-type]
    assert sqlite.admin.execute("SELECT name FROM sqlite_master").fetchall() == [("effects",)]


def test_table_name_may_include_a_schema(postgres: Backend, q: mpqueue.Queue) -> None:
    connection = postgres.connect()
    schema = connection.execute("SELECT current_schema()").fetchone()[0]
    connection.rollback()
    q.put(b"1")
    with q.consumer() as c, Inbox(connection, c, table=f"{schema}.marks") as inbox:
        assert _drain(connection, c, inbox) == [True]
        assert postgres.count(f"{schema}.marks") == 1


@pytest.mark.extended
@pytest.mark.parametrize("how", ["nack", "release", "dead_letter", "park", "requeue"])
def test_rejecting_an_item_rolls_back(backend: Backend, q: mpqueue.Queue, how: str) -> None:
    connection = backend.connect()
    q.put_many([b"1", b"2"])
    with q.consumer() as c, Inbox(connection, c) as inbox:
        first, second = items = c.reserve_many(2)
        with pytest.raises(TransactionError, match="rolled back"), inbox.once_many(items):
            _effect(connection, first)
            getattr(second, how, lambda: getattr(c, how)(second))()
        assert backend.effects() == []
        q.dead.redrive()
        assert _drain(connection, c, inbox) == [True, True]
    assert backend.effects() == [1, 2]


def test_a_batch_with_an_ack_and_a_nack_loses_neither(backend: Backend, q: mpqueue.Queue) -> None:
    connection = backend.connect()
    q.put_many([b"1", b"2"])
    with q.consumer() as c, Inbox(connection, c) as inbox:
        first, second = items = c.reserve_many(2)
        with pytest.raises(mpqueue.UnsettledItem, match="cannot ack"), inbox.once_many(items):
            _effect(connection, first)
            second.nack()
            first.ack()
        assert _drain(connection, c, inbox) == [True, True]
    assert backend.effects() == [1, 2]


def test_an_id_reused_after_a_rollback_is_fresh(backend: Backend, spool: Path) -> None:
    connection, snapshot = backend.connect(), spool.with_name("snapshot")
    with mpqueue.Queue(spool, segment_size=1 << 20) as q, q.consumer() as c:
        q.put(b"0")  # Ids are reused only if the snapshot contains the current segment.
        c.take()
    shutil.copytree(spool, snapshot)
    for body in (b"1", b"2"):
        with mpqueue.Queue(spool) as q, q.consumer() as c:
            q.put(body)
            _drain(connection, c, Inbox(connection, c))
        roll_back(snapshot, spool)
    assert backend.effects() == [1, 2]


def test_redriven_item_that_was_already_applied_is_a_duplicate(
    backend: Backend, q: mpqueue.Queue
) -> None:
    connection = backend.connect()
    q.put(b"1")
    with q.consumer() as c, Inbox(connection, c) as inbox:
        with c.reserve() as item:
            with inbox.once(item):
                pass
            item.nack(0)
        c.reserve().nack(0.001)
        c.reserve().dead_letter()
        q.dead.redrive()
        assert _drain(connection, c, inbox) == [False]


@pytest.mark.parametrize("headers", [{}, {"once-id": "one"}])
@pytest.mark.parametrize("store", [False, True])
def test_a_row_does_not_expire_while_its_item_is_a_dead_letter(
    sqlite: Backend, q: Any, store: bool, headers: dict[str, str]
) -> None:
    q, connection = StoreQueue(MemoryStore()) if store else q, sqlite.connect()
    q.put(b"1", headers=headers)
    with q, q.consumer() as c, Inbox(connection, c) as inbox:
        with c.reserve() as item:
            with inbox.once(item):
                pass
            item.dead_letter()
        with mock.patch("time.time", return_value=time.time() + 30 * 86400):
            inbox.prune()
        q.dead.redrive()
        assert _drain(connection, c, inbox) == [False]


def test_an_inbox_can_consume_the_dead_letters_of_a_store(sqlite: Backend) -> None:
    connection = sqlite.connect()
    with StoreQueue(MemoryStore()) as q, q.consumer() as first, q.dead.queue.consumer() as c:
        q.put(b"1")
        first.reserve().dead_letter()
        with Inbox(connection, c) as inbox:
            assert _drain(connection, c, inbox) == [True]


def test_unreadable_dead_letters_keep_rows_but_do_not_stop_the_inbox(
    sqlite: Backend, q: mpqueue.Queue, caplog: pytest.LogCaptureFixture
) -> None:
    connection = sqlite.connect()
    q.put(b"1", headers={"once-id": "one"})
    with (
        q.consumer() as c,
        mock.patch.object(mpqueue.DeadLetters, "letters", side_effect=PermissionError),
    ):
        _drain(connection, c, inbox := Inbox(connection, c))
        with mock.patch("time.time", return_value=time.time() + 30 * 86400):
            inbox.prune()
    assert sqlite.count("mpqueue_inbox") == 1
    assert "keeps its expired rows" in caplog.text


def test_an_item_of_another_consumer_is_refused(sqlite: Backend, tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "a") as a, mpqueue.Queue(tmp_path / "b") as b:
        b.put(b"job")
        with a.consumer() as own, b.consumer() as other, other.reserve() as item:
            inbox = Inbox(sqlite.connect(), own)
            with pytest.raises(ValueError, match="another consumer"), inbox.once(item):
                pytest.fail("the block ran")


def test_retry_of_a_failed_block_explains_the_nack(sqlite: Backend, q: mpqueue.Queue) -> None:
    q.put(b"1")
    with q.consumer() as c, Inbox(sqlite.connect(), c) as inbox, c.reserve() as item:
        with pytest.raises(LookupError), inbox.once(item):
            raise LookupError
        with pytest.raises(TransactionError, match="already nacked"), inbox.once(item):
            pass


def test_dead_letter_after_a_database_error(backend: Backend, q: mpqueue.Queue) -> None:
    connection = backend.connect()
    q.put_many([b"1", b"2"])
    with q.consumer() as c, Inbox(connection, c) as inbox:
        with pytest.raises(connection.DatabaseError), inbox.once(item := c.reserve()):
            _effect(connection, item)
            try:
                connection.execute("SELECT * FROM missing")
            except connection.DatabaseError:
                item.dead_letter()
                raise
        _drain(connection, c, inbox)
    assert (backend.effects(), len(q), len(q.dead)) == ([2], 0, 1)


def test_an_incomplete_row_outlasts_the_keep_period(
    backend: Backend, q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = backend.connect()
    q.put(b"1")
    with q.consumer() as c, Inbox(connection, c) as inbox:
        with pytest.raises(TransactionError), inbox.once(c.reserve()):
            connection.execute("COMMIT")
        monkeypatch.setattr(module.time, "time", lambda: 1e10)
        inbox.prune()
        assert _drain(connection, c, inbox) == [False]
    assert len(q.dead) == 1


def test_only_the_task_in_the_block_is_refused_a_copy(sqlite: Backend, q: mpqueue.Queue) -> None:
    headers = {"once-id": "one"}

    async def produce() -> None:
        q.put(b"1", headers=headers)

    async def main() -> None:
        async with AsyncQueue(q) as queue, queue.consumer() as c:
            await produce()
            item = await c.reserve()
            unrelated = asyncio.create_task(produce())
            with Inbox(sqlite.connect(), c.consumer).once(item):
                with pytest.raises(ValueError, match="would discard the copy"):
                    await queue.put(item.body, headers=headers, delay=60)
                await unrelated
                after_the_block = asyncio.create_task(produce())
            await after_the_block

    asyncio.run(main())


@pytest.mark.parametrize("mode", SQLITE_MODES, ids=str)
def test_threads_get_the_sqlite_write_lock_in_order(
    sqlite: Backend, q: mpqueue.Queue, mode: dict[str, Any]
) -> None:
    def process(inbox: Inbox, item: mpqueue.Item) -> None:
        with inbox.once(item):
            order.append(item.body)

    def trace(sql: str) -> None:
        if sql.startswith(("BEGIN IMMEDIATE", "INSERT")):
            waiting.set()

    q.put_many([b"1", b"2", b"3"])
    order: list[bytes] = []
    waiting, other = threading.Event(), sqlite.connect(check_same_thread=False, **mode)
    with q.consumer() as c:
        inbox, items = Inbox(sqlite.connect(**mode), c), c.reserve_many(3)
        thread = threading.Thread(target=process, args=(Inbox(other, c), items[1]))
        other.set_trace_callback(trace)
        with inbox.once(items[0]):
            thread.start()
            waiting.wait()
        process(inbox, items[2])
        thread.join()
    assert order == [b"2", b"3"]


@pytest.mark.parametrize("mode", SQLITE_MODES, ids=str)
def test_a_lock_timeout_leaves_the_connection_unchanged(
    sqlite: Backend, q: mpqueue.Queue, mode: dict[str, Any]
) -> None:
    (connection := sqlite.connect(**mode)).execute("PRAGMA busy_timeout = 3")
    with q.consumer() as c, Inbox(connection, c) as inbox:
        sqlite.admin.execute("BEGIN IMMEDIATE")
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            inbox.prune()
        sqlite.admin.rollback()
        assert connection.in_transaction == (mode.get("autocommit") is False)
        assert connection.execute("PRAGMA busy_timeout").fetchone() == (3,)
