"""The relay delivers every committed outbox row, even a late one, and no rolled-back row.

The tests use real databases, overlapping transactions, and relays that fail between putting an item
and deleting its row.
"""

import contextlib
import json
import logging
import random
import sqlite3
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue
from databases import Backend, require_sqlite
from mpqueue._core import stall
from mpqueue._sinks.sql.postgres import Postgres
from mpqueue._sinks.sql.sqlite import Sqlite
from mpqueue.inbox import Inbox
from mpqueue.outbox import Outbox, Relay, TransactionError


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    """Return a queue whose puts do not wait for a flush."""
    return open_queue(durability="none")


def _taken(q: mpqueue.Queue) -> list[bytes]:
    with q.consumer() as c:
        return [item.body for item in c.drain(ack="on_read")]


def _relayed(backend: Backend, q: mpqueue.Queue, **options: Any) -> list[bytes]:
    with Relay(backend.connect(), q, **options) as relay:
        relay.run(until_empty=True)
    assert backend.count("mpqueue_outbox") == 0
    return _taken(q)


def test_only_committed_rows_are_relayed(backend: Backend, q: mpqueue.Queue) -> None:
    connection = backend.connect()
    box = Outbox(connection)
    box.add(b"aborted")
    connection.rollback()
    box.add(b"one")
    box.add(bytearray(b""))
    box.add(b"\0\xff", {"kind": "x"})
    with Relay(backend.connect(), q) as relay:
        assert relay.step() == 0
        connection.commit()
        assert relay.step() == 3
        assert q.stats().unsynced_items == 0, "rows were deleted before their items were durable"
        assert relay.step() == 0
        assert (relay.relayed, relay.skipped, relay.refused) == (3, 0, 0)
    with q.consumer() as c:
        items = c.reserve_many(9)
        assert [item.body for item in items] == [b"one", b"", b"\0\xff"]
        headers = [dict(item.headers) for item in items]
        assert len({found.pop("once-id") for found in headers}) == 3
        assert all(found.pop("once-check") for found in headers)
        assert headers == [{}, {}, {"kind": "x"}]


def test_add_outside_a_transaction_is_rejected_with_sqlite(sqlite: Backend) -> None:
    modes: list[dict[str, Any]] = [{"isolation_level": None}, {"autocommit": True}]
    for mode in modes:
        connection = sqlite.connect(**mode)
        box = Outbox(connection)
        with pytest.raises(TransactionError, match="not in a transaction"):
            box.add(b"x")
        connection.execute("BEGIN")
        box.add(b"x")
        connection.execute("ROLLBACK")
    assert sqlite.count("mpqueue_outbox") == 0


def test_add_outside_a_transaction_is_rejected_with_postgres(postgres: Backend) -> None:
    connection = postgres.connect(autocommit=True)
    box = Outbox(connection)
    with pytest.raises(TransactionError, match="not in a transaction"):
        box.add(b"x")
    with connection.transaction():
        box.add(b"x")
    assert postgres.count("mpqueue_outbox") == 1


def test_relay_sees_new_commits_with_autocommit_disabled(sqlite: Backend, q: mpqueue.Queue) -> None:
    """Such a connection is always in a transaction, so it could keep reading an old snapshot."""
    writer = sqlite.connect(autocommit=False)
    box = Outbox(writer)
    with Relay(sqlite.connect(autocommit=False), q) as relay:
        for body in (b"1", b"2"):
            assert relay.step() == 0
            box.add(body)
            writer.commit()
            assert relay.step() == 1
    assert _taken(q) == [b"1", b"2"]


def test_sqlite_rows_are_relayed_in_commit_order(sqlite: Backend, q: mpqueue.Queue) -> None:
    connections = [sqlite.connect() for _ in range(3)]
    boxes = [Outbox(connection) for connection in connections]
    wanted = []
    for number in range(12):
        connection, box = connections[number % 3], boxes[number % 3]
        box.add(b"%d" % number)
        if number % 4 == 3:
            connection.rollback()
        else:
            connection.commit()
            wanted.append(b"%d" % number)
    assert _relayed(sqlite, q, batch=2) == wanted


def test_a_lower_id_that_is_committed_later_is_not_lost(
    postgres: Backend, q: mpqueue.Queue
) -> None:
    early, late = postgres.connect(), postgres.connect()
    first, second = Outbox(early), Outbox(late)
    first.add(b"lower id")
    second.add(b"higher id")
    late.commit()
    with Relay(postgres.connect(), q) as relay:
        assert relay.step() == 1
        early.commit()
        assert relay.step() == 1
    assert _taken(q) == [b"higher id", b"lower id"]


def test_rows_that_were_put_but_not_deleted_are_deduplicated(
    backend: Backend, q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same relay skips the rows. If a new relay puts them again, the inbox skips them."""
    writer, connection = backend.connect(), backend.connect()
    box = Outbox(writer)
    box.add(b"1")
    box.add(b"2")
    writer.commit()
    kind = Sqlite if backend.kind == "sqlite" else Postgres

    def fail(*_: object) -> None:
        raise ConnectionError

    relay = Relay(connection, q)
    with monkeypatch.context() as patched:
        patched.setattr(kind, "run_many", fail)
        for _ in range(2):
            with pytest.raises(ConnectionError):
                relay.step()
    assert (relay.relayed, relay.skipped, relay.pending()) == (2, 2, 2)
    relay.close()
    relay._put_path.unlink()  # A crash can prevent this file from being written.
    with Relay(backend.connect(), q) as again:  # This relay is unaware of the earlier puts.
        assert again.step() == 2
        assert again.relayed == 2
    assert relay.step() == 0
    reader = backend.connect()
    with q.consumer() as c, Inbox(reader, c) as inbox:
        seen = []
        for item in c.drain():
            with inbox.once(item) as fresh:
                seen.append((item.body, fresh))
    assert seen == [(b"1", True), (b"2", True), (b"1", False), (b"2", False)]


def test_oversized_row_does_not_block_other_rows(
    backend: Backend, open_queue: OpenQueue, caplog: pytest.LogCaptureFixture
) -> None:
    q = open_queue(durability="none", max_item=10)
    writer = backend.connect()
    box = Outbox(writer)
    box.add(b"x" * 11)
    headers = json.dumps({"long": "x" * 70000})  # add() would reject these headers.
    writer.execute(f"INSERT INTO mpqueue_outbox (body, headers) VALUES ('1', '{headers}')")
    box.add(b"2")
    writer.commit()
    with Relay(backend.connect(), q) as relay, caplog.at_level(logging.WARNING, "mpqueue"):
        relay.run(until_empty=True)
        assert (relay.relayed, relay.refused, relay.pending()) == (1, 2, 0)
    assert _taken(q) == [b"2"]
    assert [record.levelname for record in caplog.records] == ["WARNING"] * 2
    rows = backend.admin.execute("SELECT refused FROM mpqueue_outbox ORDER BY id").fetchall()
    assert "max_item" in rows[0][0]
    assert "61,440" in rows[1][0]


def test_the_cost_of_polling_does_not_depend_on_refused_rows(
    sqlite: Backend, q: mpqueue.Queue
) -> None:
    Outbox(connection := sqlite.connect())
    instructions = mock.Mock(return_value=0)
    with Relay(connection, q) as relay:
        with connection:
            sql = "INSERT INTO mpqueue_outbox (body, refused) VALUES (?, 'too large')"
            connection.executemany(sql, [[b"x"]] * 1000)
        connection.set_progress_handler(instructions, 1)
        assert relay.step() == 0
    assert instructions.call_count < 1000


def test_relay_stops_when_nothing_frees_space(
    sqlite: Backend, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Relay.step, "__defaults__", (0,))
    monkeypatch.setattr(stall, "NO_CONSUMER_S", 0.0)
    q = open_queue(durability="none", capacity=2)
    writer = sqlite.connect()
    box = Outbox(writer)
    for number in range(5):
        box.add(b"%d" % number)
    writer.commit()
    steps = iter(range(1000))
    with Relay(sqlite.connect(), q) as relay:
        with pytest.raises(mpqueue.Full, match=r"no consumer .*; 3 rows are left"):
            relay.run(interval=0, stop=lambda: next(steps) < 0)
        with q.consumer() as c:
            with pytest.raises(mpqueue.Full, match="the consumer has removed no item"):
                relay.run(  # Requeuing acks an item, but frees no space.
                    interval=0.001,
                    stall_timeout=0.005,
                    stop=lambda: c.requeue(c.reserve()) or next(steps) < 0,
                )
            relay.run(interval=0, stop=lambda: c.take() and not relay.pending())
        assert relay.relayed == 5


def test_relay_resumes_when_a_full_queue_has_capacity(
    sqlite: Backend, open_queue: OpenQueue, caplog: pytest.LogCaptureFixture
) -> None:
    q = open_queue(durability="none", capacity=2)
    writer = sqlite.connect()
    box = Outbox(writer)
    for number in range(5):
        box.add(b"%d" % number)
    writer.commit()
    got = []
    with Relay(sqlite.connect(), q) as relay, q.consumer() as c:
        while relay.pending():
            assert relay.step(timeout=0) <= 2
            got += [item.body for item in c.drain(ack="on_read")]
    assert got == [b"0", b"1", b"2", b"3", b"4"]
    (warning,) = caplog.records  # The queue was full twice, but the relay warns only once.
    assert warning.levelname == "WARNING"
    assert "rows stay in the table" in warning.message and "capacity" in warning.message


def test_relay_warns_again_if_the_queue_fills_after_it_has_caught_up(
    sqlite: Backend, open_queue: OpenQueue, caplog: pytest.LogCaptureFixture
) -> None:
    q, writer = open_queue(capacity=1), sqlite.connect()
    box = Outbox(writer)
    with Relay(sqlite.connect(), q) as relay, q.consumer() as c:
        for _ in range(2):
            box.add(b"fits")
            box.add(b"waits")
            writer.commit()
            while relay.step(timeout=0):
                c.reserve().ack()
    assert len(caplog.records) == 2


def test_sealed_queue_stops_the_relay_without_losing_rows(
    sqlite: Backend, q: mpqueue.Queue
) -> None:
    writer = sqlite.connect()
    Outbox(writer).add(b"1")
    writer.commit()
    q.seal()
    with Relay(sqlite.connect(), q) as relay, pytest.raises(mpqueue.Sealed):
        relay.run()
    q.unseal()
    assert _relayed(sqlite, q) == [b"1"]


def test_one_relay_at_a_time(backend: Backend, q: mpqueue.Queue) -> None:
    with Relay(backend.connect(), q) as first:
        with pytest.raises(BlockingIOError, match="another relay"):
            Relay(backend.connect(), q)
        Relay(backend.connect(), q, table="another").close()
        first.close()
        with Relay(backend.connect(), q, wait=1):
            first.close()
            with pytest.raises(BlockingIOError, match="another relay"):
                Relay(backend.connect(), q)


def test_run_returns_when_the_stop_callback_is_true(sqlite: Backend, q: mpqueue.Queue) -> None:
    asked = []
    with Relay(sqlite.connect(), q) as relay:
        relay.run(interval=0, stop=lambda: asked.append(1) or len(asked) == 3)
    assert len(asked) == 3


def test_watch_captures_changes_from_other_connections(backend: Backend, q: mpqueue.Queue) -> None:
    connection = backend.connect()
    blob = "BLOB" if backend.kind == "sqlite" else "BYTEA"
    connection.execute(f"CREATE TABLE orders (id BIGINT PRIMARY KEY, name TEXT, raw {blob})")
    connection.commit()
    box = Outbox(connection)
    for _ in range(2):  # watch() is idempotent.
        box.watch("orders")
    other = backend.connect()
    for statement in (
        "INSERT INTO orders VALUES (1, 'it''s', NULL)",
        "UPDATE orders SET name = 'b' WHERE id = 1",
        "DELETE FROM orders",
    ):
        other.execute(statement)
        other.commit()
        other.execute("INSERT INTO orders VALUES (2, 'aborted', NULL)")
        other.rollback()
    bodies = [json.loads(body) for body in _relayed(backend, q)]
    assert [(body["op"], body["table"], body["row"]) for body in bodies] == [
        ("insert", "orders", {"id": 1, "name": "it's", "raw": None}),
        ("update", "orders", {"id": 1, "name": "b", "raw": None}),
        ("delete", "orders", {"id": 1, "name": "b", "raw": None}),
    ]


def test_watch_handles_quoted_column_names_and_blobs(sqlite: Backend, q: mpqueue.Queue) -> None:
    connection = sqlite.connect()
    connection.execute("""CREATE TABLE odd ("a ""b'" BLOB)""")
    connection.commit()
    box = Outbox(connection)
    box.watch("odd")
    connection.execute("INSERT INTO odd VALUES (x'00ff')")
    connection.commit()
    (body,) = _relayed(sqlite, q)
    assert json.loads(body)["row"] == {"a \"b'": "00FF"}
    with pytest.raises(ValueError, match="no table nothing"):
        box.watch("nothing")


def test_a_trigger_finds_the_outbox_from_any_schema(postgres: Backend, q: mpqueue.Queue) -> None:
    connection = postgres.connect()
    box = Outbox(connection)
    box.watch("effects")
    schema = connection.execute("SELECT current_schema()").fetchone()[0]
    connection.execute("SET search_path = public")
    connection.execute(f"INSERT INTO {schema}.effects VALUES (3)")
    connection.commit()
    (body,) = _relayed(postgres, q)
    assert json.loads(body) == {"op": "insert", "table": "effects", "row": {"n": 3}}


@pytest.mark.parametrize("bad", [-1, float("nan")])
def test_invalid_durations_are_rejected(sqlite: Backend, q: mpqueue.Queue, bad: float) -> None:
    """NaN must not cause an endless wait, and an invalid timeout must not mark rows as refused."""
    connection = sqlite.connect()
    Outbox(connection).add(b"row")
    connection.commit()
    with pytest.raises(ValueError, match="wait must be"):
        Relay(sqlite.connect(), q, wait=bad)
    with Relay(sqlite.connect(), q) as relay:
        with pytest.raises(ValueError, match="interval must be"):
            relay.run(interval=bad, until_empty=True)
        with pytest.raises(ValueError, match="timeout must be"):
            relay.step(bad)
        assert (relay.refused, relay.step()) == (0, 1)


def test_invalid_arguments_are_rejected(sqlite: Backend, q: mpqueue.Queue, spool: Any) -> None:
    connection = sqlite.connect()
    with pytest.raises(ValueError, match="batch"):
        Relay(connection, q, batch=0)
    with pytest.raises(ValueError, match="invalid table name"):
        Outbox(connection, table="a b")
    box = Outbox(connection)
    with pytest.raises(TypeError):
        box.add("text")  # type: ignore[arg-type]
    connection.rollback()
    other = spool.with_name("typed")
    with mpqueue.Queue(other, codec="json", segment_size=1 << 20, durability="none") as typed:
        with pytest.raises(ValueError, match="raw=True"):
            Relay(connection, typed)
        box.add(b'{"a": 1}')
        connection.commit()
        with mpqueue.Queue(other, raw=True) as raw, Relay(sqlite.connect(), raw) as relay:
            relay.run(until_empty=True)
        assert typed.get() == {"a": 1}
    mpqueue.destroy(other)


def test_manually_inserted_rows_are_relayed_if_their_headers_are_valid(
    sqlite: Backend, q: mpqueue.Queue
) -> None:
    Outbox(sqlite.connect())
    manual = sqlite3.connect(sqlite.place)
    manual.execute("INSERT INTO mpqueue_outbox (body, headers) VALUES ('text', 'no json')")
    manual.execute("INSERT INTO mpqueue_outbox (body, headers) VALUES ('text', '{\"a\": \"b\"}')")
    manual.commit()
    manual.close()
    with Relay(sqlite.connect(), q) as relay:
        relay.run(until_empty=True)
        assert (relay.relayed, relay.refused) == (1, 1)
    assert _taken(q) == [b"text"]


def test_header_names_that_collide_as_strings_are_refused(sqlite: Backend) -> None:
    outbox = Outbox(sqlite.connect())
    with pytest.raises(ValueError, match="both become '1'"):
        outbox.add(b"body", {1: "a", "1": "b"})


def test_a_shared_connection_relays_no_uncommitted_rows(backend: Backend, q: mpqueue.Queue) -> None:
    connection = backend.connect()
    with Relay(connection, q) as relay:
        Outbox(connection).add(b"rolled back")
        with pytest.raises(TransactionError):
            relay.step()
        connection.rollback()
    assert _taken(q) == []


def test_watch_reports_truncate(postgres: Backend, q: mpqueue.Queue) -> None:
    connection = postgres.connect(autocommit=True)
    for _ in range(2):
        Outbox(connection).watch("effects")
    connection.execute("TRUNCATE effects")
    with Relay(connection, q) as relay:
        relay.step()
    assert list(map(json.loads, _taken(q))) == [{"op": "truncate", "table": "effects", "row": None}]


def test_watch_reports_truncate_of_a_partition(postgres: Backend, q: mpqueue.Queue) -> None:
    connection = postgres.connect(autocommit=True)
    connection.execute("CREATE TABLE t (a INTEGER) PARTITION BY LIST (a)")
    connection.execute('CREATE TABLE "Rest" PARTITION OF t DEFAULT')
    Outbox(connection).watch("t")
    connection.execute('INSERT INTO t VALUES (1); TRUNCATE "Rest"')
    changes = [(each["op"], each["table"]) for each in map(json.loads, _relayed(postgres, q))]
    assert changes == [("insert", "Rest"), ("truncate", "Rest")]


def test_the_relay_only_warns_about_a_new_partition(
    postgres: Backend, q: mpqueue.Queue, caplog: pytest.LogCaptureFixture
) -> None:
    connection = postgres.connect(autocommit=True)
    connection.execute("CREATE TABLE t (a INTEGER) PARTITION BY LIST (a)")
    for change in "CREATE TABLE rest PARTITION OF t DEFAULT", "SELECT 1":
        Outbox(connection).watch("t")
        connection.execute(change)
        _relayed(postgres, q)
        assert caplog.text.count("call Outbox.watch() again") == 1


@pytest.mark.parametrize("until_empty", [False, True])
def test_the_relay_fails_until_a_recreated_table_is_watched_again(
    backend: Backend, q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch, until_empty: bool
) -> None:
    connection, create = backend.connect(), "CREATE TABLE t (a INTEGER)"
    connection.execute(create)
    connection.commit()
    Outbox(connection).watch("t")
    for statement in "INSERT INTO t VALUES (1)", "DROP TABLE t", create:
        connection.execute(statement)
    connection.commit()
    monkeypatch.setattr("mpqueue.outbox._WATCH_CHECK_S", 0)
    with Relay(backend.connect(), q) as relay:
        assert relay.step() == 1  # The migration may be about to call watch().
        if not until_empty:
            monkeypatch.setattr("mpqueue.outbox._MIGRATION_S", 0)
        with pytest.raises(mpqueue.MpqueueError, match="table t has no triggers"):
            relay.run(until_empty=until_empty, stop=lambda: True)
        Outbox(connection).watch("t")
        relay.run(until_empty=True)


@pytest.mark.parametrize(
    "change",
    [
        "DROP TABLE t; CREATE TABLE t (a INTEGER)",
        "ALTER TABLE t RENAME TO earlier; CREATE TABLE t (LIKE earlier INCLUDING ALL)",
        "CREATE TABLE child () INHERITS (t)",
    ],
    ids=["recreated", "swapped", "child"],
)
def test_the_relay_fails_for_a_new_postgres_table(
    postgres: Backend, q: mpqueue.Queue, caplog: pytest.LogCaptureFixture, change: str
) -> None:
    connection = postgres.connect(autocommit=True)
    connection.execute("CREATE TABLE t (a INTEGER)")
    outbox = Outbox(connection)
    outbox.watch("t")
    outbox.watch("effects")
    connection.execute(change)
    with pytest.raises(mpqueue.MpqueueError, match="has no triggers"):
        _relayed(postgres, q)
    assert caplog.text.count("call Outbox.watch() again") == 1
    outbox.watch("t")
    connection.execute("INSERT INTO t VALUES (1)")
    assert len(_relayed(postgres, q)) == 1
    assert caplog.text.count("call Outbox.watch() again") == 1
    outbox.watch("t")
    assert caplog.text.count("changes may have been missed") == 1


def test_changes_to_inheritance_children_are_captured_once(
    postgres: Backend, q: mpqueue.Queue, caplog: pytest.LogCaptureFixture
) -> None:
    connection = postgres.connect(autocommit=True)
    connection.execute("CREATE TABLE child () INHERITS (effects)")
    connection.execute('CREATE TABLE "Leaf" () INHERITS (child, effects)')
    outbox = Outbox(connection)
    for table in ("effects", "child", "effects"):
        outbox.watch(table)
    connection.execute('INSERT INTO "Leaf" VALUES (1); UPDATE effects SET n = 2; TRUNCATE "Leaf"')
    changes = [(each["op"], each["table"]) for each in map(json.loads, _relayed(postgres, q))]
    assert changes == [("insert", "Leaf"), ("update", "Leaf"), ("truncate", "Leaf")]
    assert not caplog.text


@pytest.mark.parametrize("change", ["ALTER TABLE t ADD b", "CREATE UNIQUE INDEX u ON t (a)"])
def test_sqlite_refuses_writes_that_outdated_triggers_would_misreport(change: str) -> None:
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        connection.execute("CREATE TABLE t (a DEFAULT 'x')")
        outbox = Outbox(connection, allow_weak=True)
        outbox.watch("t")
        connection.executescript("CREATE INDEX i ON t (a); VACUUM; INSERT INTO t VALUES (1)")
        connection.execute(change)
        writes = "INSERT INTO t (a) VALUES (2)", "UPDATE t SET a = -a", "DELETE FROM t"
        for write in writes:
            with pytest.raises(sqlite3.IntegrityError, match=r'watch\("t"\) again'):
                connection.execute(write)
        outbox.watch("t")
        connection.executescript(";".join(writes))
        assert connection.execute("SELECT count(*) FROM mpqueue_outbox").fetchone() == (6,)


def test_watch_reports_the_old_primary_key(backend: Backend, q: mpqueue.Queue) -> None:
    connection = backend.connect()
    connection.execute("CREATE TABLE t (id INTEGER PRIMARY KEY)")
    connection.execute("INSERT INTO t VALUES (1)")
    connection.commit()
    Outbox(connection).watch("t")
    connection.execute("UPDATE t SET id = 2")
    connection.commit()
    (body,) = _relayed(backend, q)
    assert json.loads(body) == {"op": "update", "table": "t", "row": {"id": 2}, "old": {"id": 1}}


@pytest.mark.parametrize("recursive", [0, 1])
@pytest.mark.parametrize(
    "schema",
    [
        "(a INTEGER PRIMARY KEY, b COLLATE NOCASE UNIQUE, c TEXT UNIQUE)",
        "(a, b, c UNIQUE, PRIMARY KEY (a, b COLLATE NOCASE)) WITHOUT ROWID",
        "(a, b, c); CREATE UNIQUE INDEX [(] ON t (lower(b) DESC, /* ) */ max(a, 2)) WHERE t.c > 1",
        # The expression raises for excluded rows. The clause depends on affinity and collation.
        "(a, b COLLATE NOCASE, c TEXT); CREATE UNIQUE INDEX i ON t "
        "(json(CASE WHEN lower(b) = 'x' AND c > '1' THEN a ELSE '?' END)) WHERE b = 'x' AND c > 1",
    ],
)
def test_watched_changes_reproduce_the_table(sqlite: Backend, schema: str, recursive: int) -> None:
    connection = sqlite.connect()
    connection.executescript(f"PRAGMA recursive_triggers = {recursive}; CREATE TABLE t {schema}")
    Outbox(connection).watch("t")
    # Before SQLite 3.35, DO UPDATE must name the conflicting columns.
    action = "UPDATE SET c = c" if sqlite3.sqlite_version_info >= (3, 35) else "NOTHING"
    statements = [
        "REPLACE INTO t VALUES (?, ?, ?)",
        "INSERT OR IGNORE INTO t VALUES (?, ?, ?)",
        f"INSERT INTO t VALUES (?, ?, ?) ON CONFLICT DO {action}",
        "UPDATE OR REPLACE t SET a = ?, b = ? WHERE c = ?",
        "UPDATE OR IGNORE t SET a = ?, b = ? WHERE c = ?",
        "DELETE FROM t WHERE a = ? AND b > ? AND c > ?",
    ]
    pick = random.Random(1).choice
    for _ in range(500):
        statement = pick(statements)
        try:
            connection.execute(statement, (pick(range(5)), pick("xXyYz"), pick(range(5))))
        except sqlite3.IntegrityError:
            # SQLite 3.40 can abort this statement if it fires any delete trigger.
            assert recursive and statement.startswith("UPDATE OR REPLACE")
    replica: list[tuple[Any, ...]] = []
    for (body,) in connection.execute("SELECT body FROM mpqueue_outbox ORDER BY id"):
        change = json.loads(body)
        if change["op"] != "insert":
            replica.remove(tuple(change.get("old", change["row"]).values()))
        if change["op"] != "delete":
            replica.append(tuple(change["row"].values()))
    assert sorted(replica) == sorted(connection.execute("SELECT * FROM t"))


def test_pending_changes_are_not_committed(sqlite: Backend, q: mpqueue.Queue) -> None:
    connection = sqlite.connect(autocommit=False)
    with q.consumer() as c:
        for create in (lambda: Outbox(connection), lambda: Inbox(connection, c)):
            connection.execute("INSERT INTO effects VALUES (1)")
            with pytest.raises(TransactionError):
                create()
            connection.rollback()
            create()
            connection.execute("INSERT INTO effects VALUES (2)")
            create()  # The table exists now.
            assert connection.execute("SELECT * FROM effects").fetchall() == [(2,)]
            connection.rollback()
    assert sqlite.effects() == []


def test_the_tables_do_not_depend_on_the_search_path(postgres: Backend, q: mpqueue.Queue) -> None:
    connection = postgres.connect()
    box = Outbox(connection)
    q.put(b"request")
    with q.consumer() as c, Inbox(connection, c) as inbox, inbox.once(c.reserve()):
        connection.execute("SET LOCAL search_path = tenant")
        box.add(b"reply")
    assert _relayed(postgres, q) == [b"reply"]


def test_a_relay_with_another_search_path_creates_no_second_table(
    postgres: Backend, q: mpqueue.Queue
) -> None:
    writer, other = postgres.connect(), postgres.connect(autocommit=True)
    Outbox(writer).add(b"item")
    (schema,) = writer.execute("SELECT current_schema()").fetchone()
    writer.commit()
    other.execute(f"CREATE SCHEMA {schema}_other; SET search_path = {schema}_other")
    try:
        with pytest.raises(ValueError, match=f"name the table {schema}.mpqueue_outbox"):
            Relay(other, q)
        assert other.execute("SELECT to_regclass('mpqueue_outbox')").fetchone() == (None,)
        for place, rows in ((f"{schema}_other", 0), (schema, 1)):
            with Relay(other, q, table=f"{place}.mpqueue_outbox") as relay:
                assert relay.step() == rows
    finally:
        other.execute(f"DROP SCHEMA {schema}_other CASCADE")


def test_a_renamed_table_reports_each_change_once_and_in_full(
    backend: Backend, q: mpqueue.Queue
) -> None:
    connection = backend.connect()
    outbox = Outbox(connection)
    outbox.watch("effects")
    connection.execute("ALTER TABLE effects RENAME TO sales")
    connection.execute("ALTER TABLE sales ADD COLUMN cents INTEGER")
    connection.commit()
    insert = "INSERT INTO sales VALUES (1, 999)"
    if isinstance(connection, sqlite3.Connection):
        with pytest.raises(sqlite3.IntegrityError, match="has changed"), connection:
            connection.execute(insert)
        outbox.watch("sales")
    connection.execute(insert)
    connection.commit()
    outbox.watch("sales")
    connection.execute(insert)
    connection.commit()
    change = {"op": "insert", "table": "sales", "row": {"n": 1, "cents": 999}}
    assert list(map(json.loads, _relayed(backend, q))) == [change] * 2


def test_the_guide_drops_a_column_without_missing_a_change(tmp_path: Path) -> None:
    require_sqlite(3, 35)  # DROP COLUMN
    guide = (Path(__file__).parents[3] / "docs/howto/transactions.md").read_text()
    (script,) = (part for part in guide.split("```") if "DROP COLUMN note" in part)
    writes = "INSERT INTO orders VALUES (2)", "UPDATE orders SET id = -id", "DELETE FROM orders"
    with contextlib.closing(sqlite3.connect(tmp_path / "db", isolation_level=None)) as connection:
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY, note)")
        (outbox := Outbox(connection)).watch("orders")
        connection.execute("INSERT INTO orders VALUES (1, 'old')")
        connection.executescript(script.removeprefix("sql"))
        for write in writes:
            with pytest.raises(sqlite3.IntegrityError, match="watch"):
                connection.execute(write)
        outbox.watch("orders")
        connection.execute(writes[0])
        bodies = connection.execute("SELECT body FROM mpqueue_outbox").fetchall()
    assert [json.loads(body)["row"] for (body,) in bodies] == [{"id": 1, "note": "old"}, {"id": 2}]


def test_add_rejects_a_header_that_the_relay_would_refuse(sqlite: Backend) -> None:
    headers: Any = {"order": 17}
    with pytest.raises(TypeError, match="header 'order'"):
        Outbox(sqlite.connect()).add(b"body", headers)
    with pytest.raises(ValueError, match="exceeds the limit"):  # The relay adds two headers.
        Outbox(sqlite.connect()).add(b"body", {"long": "x" * 61_400})


def test_rows_with_the_same_key_are_all_relayed(sqlite: Backend, q: mpqueue.Queue) -> None:
    Outbox(connection := sqlite.connect())
    connection.execute("INSERT INTO mpqueue_outbox (key, body) VALUES ('k', 'a'), ('k', 'b')")
    connection.commit()
    assert _relayed(sqlite, q) == [b"a", b"b"]


def test_ctrl_c_during_begin_releases_the_write_lock(sqlite: Backend) -> None:
    class Interrupted(Sqlite):
        def run(self, sql: str, arguments: Any = ()) -> int:
            changed = super().run(sql, arguments)
            if sql.startswith("BEGIN"):
                raise KeyboardInterrupt
            return changed

    connection = sqlite.connect()
    with pytest.raises(KeyboardInterrupt), Interrupted(connection).transaction():
        pass
    assert not connection.in_transaction


def test_a_change_precedes_those_of_its_triggers(postgres: Backend, q: mpqueue.Queue) -> None:
    Outbox(postgres.admin).watch("effects")
    postgres.admin.execute(
        "CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql AS "
        "'BEGIN UPDATE effects SET n = 9; RETURN NULL; END'; "
        'CREATE TRIGGER "00_fill" AFTER INSERT ON effects FOR EACH ROW EXECUTE FUNCTION fill(); '
        "INSERT INTO effects VALUES (0)"
    )
    postgres.admin.commit()
    assert [json.loads(body)["op"] for body in _relayed(postgres, q)] == ["insert", "update"]


def test_invalid_sqlite_text_does_not_block_the_relay(q: mpqueue.Queue, tmp_path: Path) -> None:
    connection = sqlite3.connect(tmp_path / "invalid.db")
    with Relay(connection, q) as relay:
        connection.executescript(
            "INSERT INTO mpqueue_outbox (key, body) VALUES (x'ff' || 'k', 'a'), ('k', x'ff' || 'b')"
        )
        relay.run(until_empty=True)
    assert (relay.refused, connection.text_factory) == (1, str)
    connection.close()
    with mpqueue.inspect(q.path) as view:
        assert [record.body for record in view.items()] == [b"\xffb"]


def test_tables_with_long_names_can_be_watched(backend: Backend, q: mpqueue.Queue) -> None:
    connection = backend.connect()
    box = Outbox(connection)
    names = ["t" * 62 + last for last in "ab"]
    for name in names:
        connection.execute(f"CREATE TABLE {name} (n INTEGER)")
    connection.commit()
    for name in names * 2:
        box.watch(name)
    for name in names:
        connection.execute(f"INSERT INTO {name} VALUES (1)")
    connection.commit()
    assert [json.loads(body)["table"] for body in _relayed(backend, q)] == names
    with pytest.raises(ValueError, match="up to 63"):
        box.watch(names[0] + "x")
    with pytest.raises(ValueError, match="up to 31"):
        Outbox(connection, table="t" * 32)
