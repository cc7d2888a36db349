"""The outbox and the inbox coexist with other transactions, other roles and poolers."""

from __future__ import annotations

import itertools
import json
from contextlib import nullcontext
from typing import Any

import pytest

from conftest import OpenQueue
from databases import Backend
from mpqueue import MpqueueError
from mpqueue._sinks.sql import database
from mpqueue.inbox import Inbox
from mpqueue.outbox import Outbox, Relay


def test_a_relay_waits_for_a_long_transaction(backend: Backend, open_queue: OpenQueue) -> None:
    box, q, own = Outbox(writer := backend.connect()), open_queue(), backend.connect()
    own.execute("PRAGMA busy_timeout = 0" if backend.kind == "sqlite" else "SET lock_timeout = 1")
    own.commit()
    box.add(b"1")
    writer.commit()
    with Relay(own, q) as relay:
        box.add(b"2")
        if backend.kind == "postgres":
            writer.execute("LOCK mpqueue_outbox")
        with pytest.raises(own.OperationalError, match="lock"):
            relay.run(stall_timeout=0)
        relay.run(until_empty=True, stop=writer.commit)
    assert (len(q), backend.count("mpqueue_outbox")) == (2, 0)


@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.parametrize("lock", ["UPDATE mpqueue_outbox SET body = ''", "LOCK mpqueue_outbox"])
@pytest.mark.parametrize("pooled", [False, True])
def test_a_relay_reports_a_postgres_lock_with_default_settings(
    postgres: Backend,
    open_queue: OpenQueue,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    autocommit: bool,
    lock: str,
    pooled: bool,
) -> None:
    monkeypatch.setattr("mpqueue.outbox._LOCK_WAIT_S", 0.001)
    if pooled:
        monkeypatch.setattr("psycopg.ConnectionInfo.backend_pid", 0)
    q, own = open_queue(), postgres.connect(autocommit=autocommit)
    box = Outbox(writer := postgres.connect())
    with Relay(own, q) as relay:
        assert relay.step() == 0
        box.add(b"1")
        writer.commit()
        writer.execute(lock)
        with pytest.raises(own.OperationalError, match="lock timeout"):
            relay.run(stall_timeout=0)
        relay.run(until_empty=True, stop=writer.commit)
    assert "waiting for another transaction" in caplog.text
    assert (len(q), postgres.count("mpqueue_outbox")) == (1, 0)
    assert own.execute("SHOW lock_timeout").fetchone() == ("0",)


def test_a_relay_puts_up_to_one_batch_while_sqlite_stays_locked(
    sqlite: Backend, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commit_and_lock_again() -> None:
        writer.commit()
        box.add(b"%d" % next(numbers))

    monkeypatch.setattr("mpqueue.outbox._LOCK_WAIT_S", 0.001)
    box, q, own = Outbox(writer := sqlite.connect()), open_queue(), sqlite.connect()
    numbers = itertools.count()
    for _ in range(2):
        commit_and_lock_again()
    with Relay(own, q, batch=3) as relay:
        with pytest.raises(own.OperationalError, match="locked"):
            relay.run(interval=0, stall_timeout=0, stop=commit_and_lock_again)
        assert len(q) == 3
        writer.rollback()
        relay.run(until_empty=True)
    with q.consumer() as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"0", b"1", b"2", b"3"]
    assert own.execute("PRAGMA busy_timeout").fetchone() == (30_000,)


def test_a_relay_deletes_the_rows_that_it_has_put_before_it_stops(
    backend: Backend, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue.outbox._LOCK_WAIT_S", 0.001)
    box, q = Outbox(writer := backend.connect()), open_queue()
    box.add(b"1")
    writer.commit()
    with Relay(backend.connect(), q) as relay:
        writer.execute("UPDATE mpqueue_outbox SET refused = NULL")
        relay.run(stop=lambda: writer.commit() or True)
    assert (len(q), backend.count("mpqueue_outbox")) == (1, 0)


def test_a_relay_waits_longer_for_a_lock_after_each_timeout(
    postgres: Backend, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def step() -> int:
        limits.append(relay._database.lock_wait_ms)
        if len(limits) == 5:
            writer.commit()
        return Relay.step(relay)

    monkeypatch.setattr("mpqueue.outbox._LOCK_WAIT_S", 0.005)
    Outbox(writer := postgres.connect())
    limits: list[int] = []
    with Relay(postgres.connect(), open_queue()) as relay:
        writer.execute("LOCK mpqueue_outbox")
        monkeypatch.setattr(relay, "step", step)
        relay.run(interval=0, until_empty=True)
    assert limits[4] >= 8 * limits[0]


def test_a_relay_polls_for_the_sqlite_write_lock(sqlite: Backend, open_queue: OpenQueue) -> None:
    def unlock_for_the_third_attempt(sql: str) -> None:
        if sql == "BEGIN IMMEDIATE" and next(attempts) == 3:
            writer.rollback()

    box, own, attempts = Outbox(writer := sqlite.connect()), sqlite.connect(), itertools.count(1)
    box.add(b"1")
    writer.commit()
    box.add(b"2")
    with Relay(own, open_queue()) as relay:
        own.set_trace_callback(unlock_for_the_third_attempt)
        relay.run(stop=lambda: True)
        assert relay.pending() == 0


def test_a_lock_timeout_does_not_hide_ctrl_c(
    sqlite: Backend, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(body: bytes) -> None:
        if body == b"2":
            box.add(b"3")
            raise KeyboardInterrupt

    box, own = Outbox(sqlite.admin), sqlite.connect()
    own.execute("PRAGMA busy_timeout = 0")
    with sqlite.admin:
        box.add(b"1")
        box.add(b"2")
    with Relay(own, open_queue()) as relay, pytest.raises(KeyboardInterrupt):
        monkeypatch.setattr(relay, "_validate", interrupt)
        relay.run(stop=lambda: True)


@pytest.mark.parametrize("isolation", ["read committed", "repeatable read"])
def test_a_table_that_was_created_concurrently_is_not_locked(
    postgres: Backend, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, isolation: str
) -> None:
    def run_then_create(self: database.Postgres, sql: str, *arguments: Any) -> int:
        if "advisory" in sql:
            monkeypatch.undo()
            self.run("SELECT 1")  # A statement takes its snapshot before it waits for a lock.
            Inbox(postgres.admin, consumer)
            postgres.admin.execute("DELETE FROM mpqueue_inbox")  # This transaction stays open.
        return run(self, sql, *arguments)

    run, late, q = database.Postgres.run, postgres.connect(), open_queue()
    late.execute(f"SET lock_timeout = 100; SET default_transaction_isolation = '{isolation}'")
    late.commit()
    q.put(b"job")
    with q.consumer() as consumer:
        monkeypatch.setattr(database.Postgres, "run", run_then_create)
        with Inbox(late, consumer) as inbox, inbox.once(next(consumer.drain())) as fresh:
            assert fresh


def test_no_statement_is_prepared(postgres: Backend, open_queue: OpenQueue) -> None:
    box, q = Outbox(connection := postgres.connect()), open_queue()
    q.put_many([b"job"] * 7)
    with q.consumer() as consumer, Inbox(connection, consumer) as inbox:
        for item in consumer.drain():
            with inbox.once(item):
                box.add(b"result")
    assert not connection.execute("SELECT name FROM pg_prepared_statements").fetchall()


@pytest.mark.parametrize("autocommit", [False, True])
def test_a_pooled_relay_holds_its_lock_only_during_a_step(
    postgres: Backend, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, autocommit: bool
) -> None:
    monkeypatch.setattr("psycopg.ConnectionInfo.backend_pid", 0)
    Outbox(postgres.admin).add(b"1")
    postgres.admin.commit()
    q, steps = open_queue(), []
    first, second = (Relay(postgres.connect(autocommit=autocommit), q) for _ in range(2))
    monkeypatch.setattr(first, "_validate", lambda _: steps.append(second.step()))
    assert (first.step(), steps, second.step(), len(q)) == (1, [0], 0, 1)
    assert postgres.count("pg_locks WHERE locktype = 'advisory'") == 0


def _become_writer(connection: Any) -> None:
    """Switch to a role that may only write to `orders`. A rollback removes the role."""
    schema = connection.execute("SELECT current_schema()").fetchone()[0]
    connection.execute(
        f"CREATE ROLE writer; GRANT USAGE ON SCHEMA {schema} TO writer; "
        "GRANT ALL ON orders, orders_id_seq TO writer; SET ROLE writer"
    )


@pytest.mark.parametrize("other_role", [False, True])
def test_watch_preserves_lastval(postgres: Backend, other_role: bool) -> None:
    (connection := postgres.admin).execute("CREATE TABLE orders (id serial)")
    connection.execute("ALTER SEQUENCE orders_id_seq RESTART 100")
    connection.commit()
    Outbox(connection).watch("orders")
    if other_role:
        _become_writer(connection)
    connection.execute("INSERT INTO orders VALUES (DEFAULT), (DEFAULT); TRUNCATE orders")
    assert connection.execute("SELECT lastval()").fetchone() == (101,)
    connection.execute("RESET ROLE")
    assert postgres.count("mpqueue_outbox") == 3


def test_a_writer_needs_and_gains_no_privileges(postgres: Backend) -> None:
    (connection := postgres.admin).execute(
        "CREATE TYPE spy AS ENUM ('a'); CREATE TABLE orders (id serial, who spy); "
        "CREATE FUNCTION who(spy) RETURNS json LANGUAGE sql AS 'SELECT to_json(current_user)'; "
        "CREATE CAST (spy AS json) WITH FUNCTION who"
    )
    connection.commit()
    Outbox(connection).watch("orders")
    _become_writer(connection)
    query = "SELECT has_function_privilege('mpqueue_outbox_watch_add()', 'EXECUTE')"
    connection.execute("INSERT INTO orders VALUES (1, 'a')")
    assert connection.execute(query).fetchone() == (False,)
    connection.execute("RESET ROLE")
    [(body,)] = connection.execute("SELECT body FROM mpqueue_outbox")
    assert json.loads(body)["row"] == {"id": 1, "who": "writer"}


def test_a_trigger_of_an_earlier_version_still_captures_changes(postgres: Backend) -> None:
    Outbox(postgres.admin).watch("effects")
    postgres.admin.execute(
        "CREATE TABLE orders (id int); CREATE TRIGGER earlier AFTER INSERT ON orders FOR EACH ROW "
        "EXECUTE FUNCTION mpqueue_outbox_watch(); INSERT INTO orders VALUES (1)"
    )
    assert postgres.count("mpqueue_outbox") == 1


@pytest.mark.parametrize(
    ("policies", "error", "items"),
    [
        ([], "may hide rows", 0),
        (["USING (id > 1)"], "may hide rows", 0),
        (["TO pg_monitor USING (true)"], "may hide rows", 0),
        (["USING (true)", "AS RESTRICTIVE USING (id > 1)"], "may hide rows", 0),
        (["FOR SELECT USING (true)"], "did not delete", 1),
        (["USING (id > 1)", "TO pg_signal_backend USING (true)"], None, 1),
    ],
)
def test_row_level_security_neither_hides_nor_repeats_rows(
    postgres: Backend, open_queue: OpenQueue, policies: list[str], error: str | None, items: int
) -> None:
    role = "pg_signal_backend"  # A predefined role needs no cleanup.
    Outbox(connection := postgres.connect()).add(b"row")
    schema = connection.execute("SELECT current_schema()").fetchone()[0]
    for number, policy in enumerate(policies):
        connection.execute(f"CREATE POLICY p{number} ON mpqueue_outbox {policy}")
    connection.execute(
        f"GRANT USAGE ON SCHEMA {schema} TO {role}; GRANT ALL ON mpqueue_outbox TO {role}; "
        f"ALTER TABLE mpqueue_outbox ENABLE ROW LEVEL SECURITY; SET ROLE {role}"
    )
    connection.commit()
    with Relay(connection, q := open_queue()) as relay:
        for _ in range(2):
            with pytest.raises(MpqueueError, match=error) if error else nullcontext():
                relay.step()
    assert len(q) == items


def test_a_row_with_a_repeated_id_is_not_deleted(postgres: Backend, open_queue: OpenQueue) -> None:
    Outbox(connection := postgres.connect()).add(b"first")
    connection.execute(
        "ALTER TABLE mpqueue_outbox DROP CONSTRAINT mpqueue_outbox_pkey; "
        "INSERT INTO mpqueue_outbox (id, body) OVERRIDING SYSTEM VALUE VALUES (1, 'second')"
    )
    connection.commit()
    with Relay(connection, open_queue(), batch=1) as relay:
        with pytest.raises(MpqueueError, match="share an id"):
            relay.step()
        assert relay.pending() == 2


def test_a_rule_can_replace_the_deletion(postgres: Backend, open_queue: OpenQueue) -> None:
    Outbox(connection := postgres.connect()).add(b"row")
    connection.execute(
        "CREATE RULE keep AS ON DELETE TO mpqueue_outbox DO INSTEAD "
        "UPDATE mpqueue_outbox SET refused = 'relayed' WHERE id = OLD.id"
    )
    connection.commit()
    with Relay(connection, q := open_queue()) as relay:
        relay.run(until_empty=True)
    assert (len(q), postgres.count("mpqueue_outbox")) == (1, 1)


def test_a_read_only_relay_puts_nothing(postgres: Backend, open_queue: OpenQueue) -> None:
    Outbox(connection := postgres.connect()).add(b"row")
    connection.commit()
    connection.read_only = True
    with Relay(connection, q := open_queue()) as relay, pytest.raises(Exception, match="read-only"):
        relay.step()
    assert len(q) == 0


def test_an_unlogged_partition_is_refused(postgres: Backend) -> None:
    Outbox(connection := postgres.connect())
    connection.execute(
        "CREATE TABLE split (LIKE mpqueue_outbox) PARTITION BY RANGE (id); "
        "CREATE UNLOGGED TABLE part PARTITION OF split DEFAULT"
    )
    connection.commit()
    with pytest.raises(MpqueueError, match="UNLOGGED"):
        Outbox(connection, table="split")
