"""The inbox and the outbox respect the isolation level of the application's transactions."""

import contextlib
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from conftest import OpenQueue
from databases import Backend
from mpqueue.inbox import Inbox
from mpqueue.outbox import Outbox, Relay

Connect = Callable[[], Any]
PREDICATE_LOCKS = "SELECT relation::regclass::text FROM pg_locks WHERE mode = 'SIReadLock'"


@pytest.fixture(params=["repeatable read", "serializable"])
def level(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(params=["default", "attribute", "default-autocommit", "attribute-autocommit"])
def connect(request: pytest.FixtureRequest, postgres: Backend, level: str) -> Connect:
    """Return a function that opens a connection with the isolation level `level`."""
    import psycopg

    def connect() -> Any:
        connection = postgres.connect(autocommit="autocommit" in request.param)
        if "attribute" in request.param:
            connection.isolation_level = psycopg.IsolationLevel[level.upper().replace(" ", "_")]
        else:
            connection.execute(f"SET default_transaction_isolation = '{level}'")
            connection.commit()
        return connection

    return connect


def test_only_the_block_runs_at_the_level_of_the_connection(
    postgres: Backend, connect: Connect, level: str, open_queue: OpenQueue
) -> None:
    with open_queue().consumer() as c, Inbox(connection := connect(), c) as inbox:
        postgres.admin.execute("""
            CREATE TABLE levels (name TEXT);
            CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                INSERT INTO levels VALUES (current_setting('transaction_isolation')); RETURN NULL;
            END $$;
            CREATE TRIGGER record AFTER DELETE ON mpqueue_inbox EXECUTE FUNCTION record()
        """)
        postgres.admin.commit()
        for _ in range(2):
            c.queue.put(b"job")
            with inbox.once(c.reserve()):
                assert connection.execute("SHOW transaction_isolation").fetchall() == [(level,)]
            inbox.prune()
    assert set(postgres.admin.execute("TABLE levels")) == {("read committed",)}


def test_the_relay_does_not_conflict_with_a_producer(
    postgres: Backend, connect: Connect, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another transaction changes a row after the relay's transaction has taken its snapshot."""
    outbox = Outbox(producer := connect())
    with producer.transaction():
        outbox.add(b"job")
    lock_rows = Relay._lock_rows

    def interleaved(relay: Relay, ids: set[int]) -> set[int]:
        relay._database.read("SELECT 1")
        with producer.transaction():
            producer.execute("UPDATE mpqueue_outbox SET refused = NULL")
        return lock_rows(relay, ids)

    monkeypatch.setattr(Relay, "_lock_rows", interleaved)
    with Relay(connect(), q := open_queue()) as relay:
        relay.run(until_empty=True)
    assert (len(q), postgres.count("mpqueue_outbox")) == (1, 0)


@pytest.mark.parametrize("case", ["plain", "inside-with-item", "old-copies"])
def test_interleaved_inboxes_do_not_conflict(
    postgres: Backend, connect: Connect, open_queue: OpenQueue, case: str
) -> None:
    # PostgreSQL keeps the predicate locks of a transaction while an overlapping one is open.
    observer = postgres.connect(autocommit=True)
    observer.execute("BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT 1")
    with open_queue().consumer() as c:
        connections = [connect(), connect()]
        inboxes = [Inbox(connection, c) for connection in connections]
        copies: dict[Path, bytes] = {}
        for _ in range(3):
            c.queue.put_many([b"job"] * 2)
            with contextlib.ExitStack() as stack:
                for connection, inbox in zip(connections, inboxes, strict=True):
                    item = c.reserve()
                    if case == "inside-with-item":
                        stack.enter_context(item)
                    assert stack.enter_context(inbox.once(item))
                    connection.execute("INSERT INTO effects VALUES (%s)", [item.seq])
            if case == "old-copies":  # Simulate a crash between each commit and its copy.
                for path in Path(c.queue.path).glob("inbox-*"):
                    path.write_bytes(copies.setdefault(path, path.read_bytes()))
        for inbox in inboxes:
            inbox.close()
        assert (len(c.queue), len(postgres.effects())) == (0, 6)
    assert observer.execute(PREDICATE_LOCKS).fetchall() == []


def test_a_read_keeps_the_prepared_statements(postgres: Backend) -> None:
    connection = postgres.connect(autocommit=True)
    connection.execute("SELECT 1", prepare=True)
    Outbox(connection)
    assert len(connection.execute("TABLE pg_prepared_statements").fetchall()) == 1


def test_a_counter_that_cannot_be_updated_is_disabled(
    sqlite: Backend, open_queue: OpenQueue, caplog: pytest.LogCaptureFixture
) -> None:
    with open_queue().consumer() as c, Inbox(sqlite.connect(), c) as inbox:
        sqlite.admin.execute(
            "CREATE TRIGGER skip BEFORE UPDATE ON mpqueue_inbox_commit_counters "
            "BEGIN SELECT RAISE(IGNORE); END"
        )
        c.queue.put_many([b"job"] * 2)
        for item in c.drain():
            with inbox.once(item) as fresh:
                assert fresh
    assert "the database ignored an update" in caplog.text


def test_the_error_after_a_role_change_gives_a_remedy_that_works(
    postgres: Backend, open_queue: OpenQueue
) -> None:
    (q := open_queue()).put(b"1")
    with q.consumer() as c, Inbox(connection := postgres.connect(), c) as inbox:
        refused = pytest.raises(connection.ProgrammingError, match="SET LOCAL ROLE NONE")
        with refused, inbox.once(c.reserve()):
            connection.execute("SET LOCAL ROLE pg_monitor")
        with inbox.once(c.reserve()):
            connection.execute("SET LOCAL ROLE pg_monitor")
            connection.execute("SET LOCAL ROLE NONE")
    assert len(q) == 0


def test_constructing_an_outbox_keeps_the_snapshot_of_a_sqlite_transaction(tmp_path: Path) -> None:
    with (
        contextlib.closing(sqlite3.connect(tmp_path / "db", autocommit=True)) as other,
        contextlib.closing(sqlite3.connect(tmp_path / "db", autocommit=False)) as db,
    ):
        other.executescript("PRAGMA journal_mode=WAL; CREATE TABLE account AS SELECT 0 AS balance")
        Outbox(other)
        [(balance,)] = db.execute("SELECT balance FROM account")
        Outbox(db)
        other.execute("UPDATE account SET balance = balance + 1")
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            db.execute("UPDATE account SET balance = ?", [balance + 1])
