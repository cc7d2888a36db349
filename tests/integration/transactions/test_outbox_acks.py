"""An item is not acked while an outbox row that its processing added is uncommitted."""

import gc
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from databases import Backend
from mpqueue.inbox import Inbox
from mpqueue.outbox import Outbox, Relay

pytestmark = pytest.mark.extended


@pytest.fixture
def consumer(open_queue: OpenQueue) -> Iterator[Any]:
    q = open_queue()
    q.put(b"job")
    with q.consumer() as consumer:
        yield consumer


def test_a_block_requires_the_commit(backend: Backend, consumer: Any) -> None:
    box = Outbox(connection := backend.connect())
    for _ in range(2):  # The second row is not the first one of its transaction.
        with pytest.raises(mpqueue.UnsettledItem, match="Outbox"), consumer.reserve(0):
            box.add(b"result")
    connection.rollback()
    with consumer.reserve():  # The second failure has delayed the item.
        box.add(b"result")
        connection.commit()
        connection.close()
    assert (len(consumer.queue), backend.count("mpqueue_outbox")) == (0, 1)


def test_a_savepoint_does_not_hide_an_earlier_row(backend: Backend, consumer: Any) -> None:
    box = Outbox(connection := backend.connect())
    run = connection.execute  # The check for uncommitted SQL would refuse the block first.
    with pytest.raises(mpqueue.UnsettledItem, match="Outbox"), consumer.reserve(0):
        box.add(b"result")
        run("SAVEPOINT optional")
        box.add(b"optional result")
        run("ROLLBACK TO optional")
    connection.rollback()


def test_task_done_requires_the_commit(backend: Backend, open_queue: OpenQueue) -> None:
    q, box = open_queue(), Outbox(connection := backend.connect())
    q.put(b"job")
    box.add(q.get())
    with pytest.raises(mpqueue.UnsettledItem, match="Outbox"):
        q.task_done()
    assert len(q) == 1
    connection.commit()
    q.task_done()
    assert len(q) == 0


@pytest.mark.parametrize("end", ["commit", "rollback", "relay"])
@pytest.mark.parametrize("adds", [False, True])
def test_a_later_transaction_does_not_prevent_the_ack(
    backend: Backend, consumer: Any, end: str, adds: bool
) -> None:
    options = {"check_same_thread": False} if backend.kind == "sqlite" else {}
    box = Outbox(connection := backend.connect(**options))
    with ThreadPoolExecutor(1) as other, consumer.reserve():
        box.add(b"result")
        connection.rollback() if end == "rollback" else connection.commit()
        if end == "relay":
            backend.admin.execute("DELETE FROM mpqueue_outbox")
            backend.admin.commit()
        connection.execute("INSERT INTO effects VALUES (1)")
        if adds:
            other.submit(box.add, b"result").result()
    assert (len(consumer.queue), backend.effects()) == (0, [])
    connection.commit()
    assert backend.effects() == [1]


def test_the_transaction_of_an_inbox_is_exempt(backend: Backend, consumer: Any) -> None:
    box = Outbox(connection := backend.connect())
    with consumer.reserve() as item, Inbox(connection, consumer).once(item):
        box.add(b"result")
    assert (len(consumer.queue), backend.count("mpqueue_outbox")) == (0, 1)


def test_a_temporary_outbox_is_checked(backend: Backend, consumer: Any) -> None:
    connection = backend.connect()
    with pytest.raises(mpqueue.UnsettledItem, match="Outbox"), consumer.reserve():
        Outbox(connection).add(b"result")
        gc.collect()


@pytest.mark.filterwarnings("ignore:unclosed database:ResourceWarning")
def test_a_dropped_connection_releases_its_write_lock(sqlite: Backend) -> None:
    Outbox(sqlite3.connect(sqlite.place)).add(b"result")
    gc.collect()
    sqlite.admin.execute("BEGIN IMMEDIATE")


@pytest.mark.parametrize("autocommit", [False, True])
def test_pipeline_mode_is_checked(postgres: Backend, consumer: Any, autocommit: bool) -> None:
    box = Outbox(connection := postgres.connect(autocommit=autocommit))
    with connection.pipeline():
        with connection.transaction():
            for _ in range(2):
                with pytest.raises(mpqueue.UnsettledItem, match="Outbox"), consumer.reserve(0):
                    box.add(b"result")
        with consumer.reserve():  # The second failure has delayed the item.
            with connection.transaction():
                box.add(b"result")
            connection.execute("INSERT INTO effects VALUES (1)")
        for _ in range(2):  # With autocommit, these must not commit the implicit transaction.
            box.add(b"uncommitted")
        assert (len(consumer.queue), postgres.count("mpqueue_outbox")) == (0, 3)


def test_a_server_that_cannot_report_the_commit_is_refused(
    postgres: Backend, open_queue: OpenQueue
) -> None:
    connection = postgres.connect(autocommit=True)
    # Imitate PostgreSQL 13 with a function that hides the built-in one.
    connection.execute(
        "CREATE FUNCTION current_setting(text) RETURNS text LANGUAGE sql RETURN "
        "CASE $1 WHEN 'server_version_num' THEN '130022' ELSE pg_catalog.current_setting($1) END"
    )
    connection.execute("SELECT set_config('search_path', current_schema || ',pg_catalog', false)")
    with pytest.raises(ValueError, match="PostgreSQL 13; upgrade"):
        Outbox(connection)
    with pytest.raises(ValueError, match="PostgreSQL 13; upgrade"):
        Relay(connection, open_queue())
    assert connection.execute("SELECT to_regclass('mpqueue_outbox')").fetchall() == [(None,)]


def test_the_ack_does_not_use_a_sqlite_connection_that_another_thread_may_have(
    open_queue: OpenQueue, sqlite: Backend
) -> None:
    connection, statements = sqlite.connect(check_same_thread=False), list[str]()
    add, queue = Outbox(connection).add, open_queue()
    queue.put(b"input")

    def lend() -> None:
        connection.rollback()
        connection.execute("INSERT INTO effects VALUES (1)")
        connection.set_trace_callback(statements.append)

    with ThreadPoolExecutor(1) as thread, queue.consumer() as consumer, consumer.reserve():
        add(b"output")
        thread.submit(lend).result()
    assert statements == []
