"""Inbox and Outbox reject database settings under which a power cut can undo a commit.

The tests cover every SQLite journal mode and synchronous level, and each relevant PostgreSQL
setting.
"""

import pickle
import sqlite3
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from databases import Backend
from instruments import exhaustive
from mpqueue._sinks.sql.sqlite import Sqlite
from mpqueue.inbox import Inbox, WeakDurability
from mpqueue.outbox import Outbox, Relay

LEVELS = {"off": 0, "normal": 1, "full": 2, "extra": 3}
STRONG = {
    *(("wal", level) for level in ("full", "extra")),
    *(("truncate", level) for level in ("full", "extra")),
    *(("persist", level) for level in ("full", "extra")),
    ("delete", "extra"),
}


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    return open_queue(durability="none")


def _check_durability(connection: Any, consumer: mpqueue.Consumer, strong: bool) -> dict[str, str]:
    """Return the settings that Inbox and Outbox report, checking that both reject weak ones."""
    if not strong:
        for make in (lambda: Inbox(connection, consumer), lambda: Outbox(connection)):
            with pytest.raises(WeakDurability, match="in a power cut") as caught:
                make()
            copy = pickle.loads(pickle.dumps(caught.value))
            assert (str(copy), copy.settings) == (str(caught.value), caught.value.settings)
        assert caught.value.settings
    box = Outbox(connection, allow_weak=not strong)
    inbox = Inbox(connection, consumer, allow_weak=not strong)
    assert box.durability() == inbox.durability()
    return inbox.durability()


@pytest.mark.parametrize("journal", ["delete", "truncate", "persist", "memory", "off", "wal"])
def test_only_durable_sqlite_settings_are_accepted(
    tmp_path: Path, q: mpqueue.Queue, journal: str
) -> None:
    with q.consumer() as c:
        for level, number in LEVELS.items():
            path = tmp_path / f"{journal}-{level}"
            connection = sqlite3.connect(path)
            connection.execute(f"PRAGMA journal_mode={journal}").fetchall()
            connection.execute(f"PRAGMA synchronous={number}")
            found = _check_durability(connection, c, (journal, level) in STRONG)
            assert found == {"file": str(path), "journal_mode": journal, "synchronous": level}
            connection.close()


@pytest.mark.parametrize("name", [":memory:", ""])
def test_in_memory_and_temporary_databases_are_rejected(q: mpqueue.Queue, name: str) -> None:
    with q.consumer() as c:
        connection = sqlite3.connect(name)
        assert _check_durability(connection, c, False)["file"] == ""
        connection.close()


@pytest.mark.parametrize(
    "value", ["on", "off", *exhaustive("local", "remote_write", "remote_apply")]
)
def test_synchronous_commit_must_not_be_off(
    postgres: Backend, q: mpqueue.Queue, value: str
) -> None:
    connection = postgres.connect(autocommit=True)
    connection.execute(f"SET synchronous_commit = {value}")
    with q.consumer() as c:
        found = _check_durability(connection, c, value != "off")
    assert found == {"synchronous_commit": value, "fsync": "on", "full_page_writes": "on"}


def test_settings_that_are_weakened_later_are_refused(backend: Backend, q: mpqueue.Queue) -> None:
    connection = backend.connect()
    q.put(b"1")
    with q.consumer() as c, Inbox(connection, c) as inbox:
        sqlite = backend.kind == "sqlite"
        connection.execute("PRAGMA synchronous = OFF" if sqlite else "SET synchronous_commit = off")
        connection.commit()
        with pytest.raises(WeakDurability, match="synchronous"), inbox.once(c.reserve()):
            pass
    assert (len(q), backend.count("mpqueue_inbox")) == (1, 0)


def test_an_outbox_refuses_settings_that_are_weakened_later(backend: Backend) -> None:
    box, sqlite = Outbox(connection := backend.connect()), backend.kind == "sqlite"
    connection.execute("PRAGMA synchronous = OFF" if sqlite else "SET synchronous_commit = off")
    with pytest.raises(WeakDurability, match="synchronous"):
        box.add(b"result")
    connection.commit()
    assert backend.count("mpqueue_outbox") == 0


def test_a_relay_does_not_risk_corrupting_the_database(sqlite: Backend, q: mpqueue.Queue) -> None:
    with (connection := sqlite.connect()), Relay(connection, q) as relay:
        Outbox(connection).add(b"result")
        connection.executescript("PRAGMA synchronous = OFF")
        with pytest.raises(WeakDurability, match="corrupt"):
            relay.step()
        connection.execute("PRAGMA synchronous = NORMAL")
        assert (len(q), relay.step(), len(q)) == (0, 1, 1)


@pytest.mark.parametrize("kind", ["UNLOGGED", "TEMPORARY"])
def test_unlogged_and_temporary_tables_are_rejected(
    postgres: Backend, q: mpqueue.Queue, kind: str
) -> None:
    connection = postgres.connect(autocommit=True)
    connection.execute(f"CREATE {kind} TABLE marks (id TEXT)")
    with q.consumer() as c:
        for make in (
            lambda: Inbox(connection, c, table="marks"),
            lambda: Outbox(connection, table="marks"),
        ):
            with pytest.raises(WeakDurability, match="a crash would empty it"):
                make()


@pytest.mark.parametrize("name", ["fsync", "full_page_writes"])
def test_unsafe_postgres_server_settings_are_rejected(
    postgres: Backend, q: mpqueue.Queue, name: str
) -> None:
    connection = postgres.connect(autocommit=True)

    def switch(value: str) -> None:
        connection.execute(f"ALTER SYSTEM SET {name} = {value}")
        connection.execute("SELECT pg_reload_conf()")
        while connection.execute(f"SHOW {name}").fetchone()[0] != value:
            pass

    switch("off")
    try:
        with q.consumer() as c:
            assert _check_durability(connection, c, False)[name] == "off"
    finally:
        switch("on")


@pytest.mark.parametrize(
    ("sql", "refused"),
    [
        ("INSERT INTO scratch VALUES (1)", True),
        ("INSERT INTO scratch SELECT count(*) FROM kept; CREATE TEMP TABLE t AS SELECT 1", True),
        ("INSERT INTO split VALUES (1)", True),
        ("INSERT INTO scratch VALUES (1); INSERT INTO kept TABLE scratch", False),
        ("INSERT INTO scratch VALUES (1); INSERT INTO split TABLE scratch LIMIT 0", False),
        ("CREATE TEMP TABLE t AS TABLE scratch", False),
        ("DELETE FROM scratch", False),
        (
            "CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS "
            "'BEGIN INSERT INTO kept VALUES (1); RETURN NULL; END'; "
            "CREATE CONSTRAINT TRIGGER keep AFTER INSERT ON scratch INITIALLY DEFERRED "
            "FOR EACH ROW EXECUTE FUNCTION keep(); INSERT INTO scratch VALUES (1)",
            False,
        ),
    ],
)
def test_an_effect_that_is_only_in_unlogged_tables_is_refused(
    postgres: Backend, open_queue: OpenQueue, sql: str, refused: bool
) -> None:
    connection, q = postgres.connect(autocommit=True), open_queue()
    q.put_many([b"1", b"2", b"3"])
    with q.consumer() as c, Inbox(connection, c) as inbox:
        connection.execute(
            "CREATE TABLE kept (n int); CREATE UNLOGGED TABLE scratch (n int); "
            "CREATE TABLE split (n int) PARTITION BY LIST (n); "
            "CREATE UNLOGGED TABLE part PARTITION OF split DEFAULT"
        )
        with Inbox(connection, c, allow_weak=True).once(c.reserve()):
            connection.execute("INSERT INTO scratch VALUES (0)")
        with inbox.once(c.reserve()):
            connection.execute("INSERT INTO kept VALUES (0)")
        outcome = pytest.raises(WeakDurability, match="only UNLOGGED") if refused else nullcontext()
        with outcome, inbox.once(c.reserve()):
            connection.execute(sql)
    assert len(q) == refused


@pytest.mark.parametrize("large", [False, True])
@pytest.mark.parametrize(
    "change", ["CREATE UNLOGGED TABLE new (n int)", "ALTER TABLE new SET UNLOGGED"]
)
def test_a_new_unlogged_table_is_noticed_at_once(
    postgres: Backend,
    open_queue: OpenQueue,
    monkeypatch: pytest.MonkeyPatch,
    change: str,
    large: bool,
) -> None:
    if large:
        monkeypatch.setattr("mpqueue._sinks.sql.unlogged_tables._SHOULD_READ_LOCKS", "SELECT 1")
    connection, q = postgres.connect(autocommit=True), open_queue()
    q.put_many([b"1", b"2"])
    if "ALTER" in change:
        connection.execute("CREATE TABLE new (n int)")
    with q.consumer() as c, Inbox(connection, c) as inbox:
        with inbox.once(c.reserve()):
            connection.execute("INSERT INTO effects VALUES (1)")
        connection.execute(change)
        with pytest.raises(WeakDurability, match="only UNLOGGED"), inbox.once(c.reserve()):
            connection.execute("INSERT INTO new VALUES (2)")
    assert (len(q), postgres.count("new")) == (1, 0)


@pytest.mark.parametrize("target", ["pg_locks", "FUNCTION pg_lock_status()"])
def test_a_write_to_an_unlogged_table_is_refused_if_it_cannot_be_checked(
    postgres: Backend, open_queue: OpenQueue, target: str
) -> None:
    connection, q = postgres.connect(autocommit=True), open_queue()
    q.put_many([b"1", b"2"])
    [(name,)] = connection.execute("SELECT current_schema()")
    with q.consumer() as c, Inbox(connection, c) as inbox:
        connection.execute(
            "CREATE TABLE kept (n int); CREATE UNLOGGED TABLE scratch (n int); "
            f"CREATE ROLE {name}; GRANT USAGE ON SCHEMA {name} TO {name}; "
            f"GRANT ALL ON ALL TABLES IN SCHEMA {name} TO {name}; "
            f"REVOKE ALL ON {target} FROM PUBLIC; SET ROLE {name}"
        )
        try:
            with inbox.once(c.reserve()):
                connection.execute("INSERT INTO kept VALUES (1)")
            with pytest.raises(WeakDurability, match="pg_locks"), inbox.once(c.reserve()):
                connection.execute("INSERT INTO scratch VALUES (1)")
        finally:
            privilege = "SELECT" if target == "pg_locks" else "EXECUTE"
            connection.execute(f"RESET ROLE; GRANT {privilege} ON {target} TO PUBLIC")
    assert len(q) == 1


def _attach(tmp_path: Path, main: str, attached: str, level: str = "extra") -> sqlite3.Connection:
    connection = sqlite3.connect(tmp_path / "main.db")
    connection.execute("ATTACH ? AS other", [str(tmp_path / "other.db")])
    connection.executescript(
        f"PRAGMA main.journal_mode={main}; PRAGMA main.synchronous=extra;"
        f"PRAGMA other.journal_mode={attached}; PRAGMA other.synchronous={level};"
        "CREATE TABLE other.effects (n)"
    )
    return connection


@pytest.mark.parametrize(
    ("main", "attached", "level", "atomic"),
    [
        ("wal", "wal", "extra", False),
        ("wal", "delete", "extra", False),
        ("delete", "wal", "extra", False),
        ("delete", "delete", "off", False),
        ("delete", "delete", "extra", True),
    ],
)
def test_an_attached_database_may_be_written_only_if_the_commit_is_atomic(
    tmp_path: Path, q: mpqueue.Queue, main: str, attached: str, level: str, atomic: bool
) -> None:
    connection = _attach(tmp_path, main, attached, level)
    q.put_many([b"read", b"write"])
    with closing(connection), q.consumer() as c:
        with Inbox(connection, c) as inbox:
            with inbox.once(c.reserve()):
                connection.execute("SELECT * FROM other.effects").fetchall()
            refusal = pytest.raises(WeakDurability, match="attached database 'other'")
            with nullcontext() if atomic else refusal, inbox.once(c.reserve()):
                connection.execute("INSERT INTO other.effects VALUES (1)")
        rows = connection.execute("SELECT * FROM other.effects").fetchall()
    assert (rows, len(q)) == (([(1,)], 0) if atomic else ([], 1))


def test_a_transaction_with_an_attached_database_begins_with_the_write_lock(tmp_path: Path) -> None:
    other = sqlite3.connect(tmp_path / "main.db", timeout=0)
    connection = _attach(tmp_path, "wal", "wal")
    with (
        closing(other),
        closing(connection),
        Sqlite(connection).transaction(),
        pytest.raises(sqlite3.OperationalError, match="locked"),
    ):
        other.execute("BEGIN IMMEDIATE")


def test_an_outbox_row_is_not_committed_without_a_change_to_an_attached_database(
    tmp_path: Path,
) -> None:
    with closing(_attach(tmp_path, "wal", "wal")) as connection:
        outbox = Outbox(connection)
        connection.execute("SELECT * FROM other.effects").fetchall()
        outbox.add(b"accepted")
        connection.execute("INSERT INTO other.effects VALUES (1)")
        with pytest.raises(WeakDurability, match="attached database 'other'"):
            outbox.add(b"refused")


def test_a_lock_on_an_unused_attached_database_does_not_block_the_inbox(
    tmp_path: Path, q: mpqueue.Queue
) -> None:
    connection, loader = _attach(tmp_path, "wal", "delete"), sqlite3.connect(tmp_path / "other.db")
    q.put(b"")
    with closing(connection), q.consumer() as c, Inbox(connection, c) as inbox:
        loader.execute("BEGIN EXCLUSIVE")
        with inbox.once(c.reserve()):
            pass
        loader.close()
    assert len(q) == 0


@pytest.mark.parametrize("main", ["wal", "delete"])
@pytest.mark.parametrize("autocommit", [None, False])
def test_a_lock_on_an_attached_database_does_not_block_the_relay(
    tmp_path: Path, q: mpqueue.Queue, main: str, autocommit: bool | None
) -> None:
    connection, loader = _attach(tmp_path, main, "delete"), sqlite3.connect(tmp_path / "other.db")
    with closing(connection), closing(loader):
        Outbox(connection).add(b"row")
        connection.commit()
        if autocommit is not None:
            connection.autocommit = autocommit
        loader.execute("BEGIN EXCLUSIVE")
        with Relay(connection, q) as relay:
            relay.run(until_empty=True, stall_timeout=0)
            assert (relay.pending(), len(q)) == (0, 1)
