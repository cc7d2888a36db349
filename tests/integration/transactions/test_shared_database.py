"""The outbox and the inbox coexist with other transactions, other roles and poolers."""

import itertools
import json
import shutil
import signal
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from conftest import OpenQueue, RunPython
from databases import Backend
from mpqueue import MpqueueError, Queue, destroy
from mpqueue._sinks.sql import database
from mpqueue._sinks.sql.postgres import Postgres
from mpqueue._util import state_file
from mpqueue.cli.commands.relay import _connection
from mpqueue.cli.support.exit_codes import Terminated
from mpqueue.inbox import Inbox
from mpqueue.outbox import Outbox, Relay

pytestmark = pytest.mark.extended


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
    bodies = [item.body for item in q.consumer().drain(ack="on_read")]
    assert bodies == ([b"1", b""] if lock.startswith("UPDATE") else [b"1"])
    assert postgres.count("mpqueue_outbox") == 0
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


def _wait_for_a_blocked_session(postgres: Backend) -> None:
    while not postgres.count("pg_locks WHERE NOT granted"):
        time.sleep(0.001)


@pytest.mark.parametrize("others", ["none", "wait", "take turns"])
def test_a_relay_waits_longer_after_each_timeout_only_if_others_take_turns(
    postgres: Backend, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, others: str
) -> None:
    def request_lock() -> None:
        session = postgres.connect()
        lockers.append((session, threads.submit(session.execute, "LOCK mpqueue_outbox")))

    def release_lock() -> None:
        lockers.pop(0)[0].commit()
        if lockers:
            lockers[0][1].result()

    def step() -> int:
        limits.append(relay._database.lock_wait_ms)
        if len(limits) == 2 and others == "take turns":
            release_lock()
            request_lock()
            _wait_for_a_blocked_session(postgres)
        while len(limits) == 5 and lockers:
            release_lock()
        return Relay.step(relay)

    monkeypatch.setattr("mpqueue.outbox._LOCK_WAIT_S", 0.005)
    limits: list[int] = []
    lockers: list[Any] = []
    with Relay(postgres.connect(), open_queue()) as relay, ThreadPoolExecutor(1) as threads:
        request_lock()
        lockers[0][1].result()
        if others != "none":
            request_lock()
            _wait_for_a_blocked_session(postgres)
        monkeypatch.setattr(relay, "step", step)
        relay.run(interval=0, until_empty=True)
    assert limits[4] >= 8 * limits[0] if others == "take turns" else limits[4] == limits[0]


@pytest.mark.parametrize("pooled", [False, True])
@pytest.mark.parametrize(("locked", "refused"), [(1, 0), (5, 0), (2, 2)])
def test_locked_rows_do_not_block_later_rows(
    postgres: Backend,
    open_queue: OpenQueue,
    monkeypatch: pytest.MonkeyPatch,
    pooled: bool,
    locked: int,
    refused: int,
) -> None:
    monkeypatch.setattr("mpqueue.outbox._LOCK_WAIT_S", 0.001)
    if pooled:
        monkeypatch.setattr("psycopg.ConnectionInfo.backend_pid", 0)
    box, q, steps = Outbox(writer := postgres.connect()), open_queue(), itertools.count()
    for number in range(9):
        box.add(b"%d" % number)
    writer.execute(f"UPDATE mpqueue_outbox SET headers = 'invalid' WHERE id <= {refused}")
    writer.commit()
    writer.execute(f"SELECT FROM mpqueue_outbox WHERE id <= {locked} FOR KEY SHARE")
    writer.execute(f"SELECT FROM mpqueue_outbox WHERE id <= {refused} FOR UPDATE")
    with Relay(postgres.connect(), q, batch=2) as relay:
        relay.run(interval=0, stop=lambda: next(steps) == 9)
        assert (len(q), relay.pending()) == (9 - refused, locked)
        writer.commit()
        relay.run(until_empty=True)
    with q.consumer() as consumer:
        assert [int(i.body) for i in consumer.drain(ack="on_read")] == list(range(refused, 9))


@pytest.mark.parametrize("corrupt", [False, True])
def test_a_relay_stops_during_a_lock_and_the_next_one_repeats_nothing(
    backend: Backend, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, corrupt: bool
) -> None:
    monkeypatch.setattr("mpqueue.outbox._LOCK_WAIT_S", 0.001)
    limits = mock.Mock(wraps=database.limiting_lock_waits)
    monkeypatch.setattr(database, "limiting_lock_waits", limits)
    box, q = Outbox(writer := backend.connect()), open_queue()
    for number in range(9):
        box.add(b"%d" % number)
    writer.commit()
    with Relay(backend.connect(), q, batch=2) as relay:
        writer.execute("UPDATE mpqueue_outbox SET refused = NULL WHERE id <= 2")
        relay.run(stop=lambda: True, stall_timeout=2)
    assert max(call.args[1] for call in limits.call_args_list) < 1
    writer.commit()
    (saved,) = Path(q.path).glob("relay-*")
    if corrupt:
        saved.write_bytes(saved.read_bytes().rstrip(b"\0")[:-1])
    with Relay(backend.connect(), q, batch=1) as relay:
        relay.run(until_empty=True)
    assert (len(q), state_file.load(saved)) == (9 + 2 * corrupt, [])


def test_a_relay_stops_while_a_reader_blocks_its_commit(
    sqlite: Backend, spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue.outbox._LOCK_WAIT_S", 0.001)
    monkeypatch.setattr("mpqueue.outbox._LOCK_POLL_S", 0.001)
    Outbox(sqlite.admin).add(b"1")
    sqlite.admin.executescript("PRAGMA journal_mode=TRUNCATE; BEGIN; SELECT * FROM mpqueue_outbox")
    own = sqlite3.connect(sqlite.place, timeout=3600)
    with closing(own), Queue(spool) as q, Relay(own, q) as relay:
        relay.run(stop=lambda: True)
        assert len(q) == relay.pending() == 1
    destroy(spool)
    assert not spool.exists()


def test_a_relay_works_without_the_update_privilege(
    postgres: Backend, open_queue: OpenQueue
) -> None:
    Outbox(own := postgres.connect()).add(b"1")
    role = own.execute("SELECT current_schema()").fetchone()[0]
    own.execute(
        f"CREATE ROLE {role}; GRANT USAGE ON SCHEMA {role} TO {role}; "
        f"GRANT SELECT, DELETE ON mpqueue_outbox TO {role}; SET ROLE {role}; COMMIT"
    )
    with Relay(own, open_queue()) as relay:
        assert relay.step() == 1


def test_an_interrupted_relay_can_be_restarted_during_a_lock(
    postgres: Backend, open_queue: OpenQueue
) -> None:
    def terminate(*_: object) -> None:
        raise Terminated

    def send() -> None:
        _wait_for_a_blocked_session(postgres)
        signal.raise_signal(signal.SIGUSR1)

    Outbox(writer := postgres.connect())
    q, previous = open_queue(), signal.signal(signal.SIGUSR1, terminate)
    try:
        with (
            pytest.raises(Terminated),
            _connection(mock.Mock(sqlite=None, postgres=postgres.place)) as own,
            Relay(own, q) as relay,
        ):
            writer.execute("LOCK mpqueue_outbox IN EXCLUSIVE MODE")
            threading.Thread(target=send).start()
            relay.step()
    finally:
        signal.signal(signal.SIGUSR1, previous)
    Relay(postgres.connect(), q, wait=30).close()


@pytest.mark.parametrize("lock", ["BEGIN EXCLUSIVE", "BEGIN; SELECT * FROM mpqueue_outbox"])
def test_ctrl_c_interrupts_a_wait_for_a_rollback_journal(
    sqlite: Backend, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, lock: str
) -> None:
    """The relay must sleep in Python, because SQLite's busy handler delays signal handlers."""
    Outbox(sqlite.admin).add(b"1")
    sqlite.admin.executescript("PRAGMA journal_mode = TRUNCATE")
    with closing(sqlite3.connect(sqlite.place)) as own, Relay(own, open_queue()) as relay:
        sqlite.admin.executescript(lock)
        with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):
            patched.setattr(time, "sleep", mock.Mock(side_effect=KeyboardInterrupt))
            relay.step()
        sqlite.admin.rollback()
        assert (relay.step(), relay.relayed) == (1, 1)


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
    def run_then_create(self: Postgres, sql: str, *arguments: Any) -> int:
        if "advisory" in sql:
            monkeypatch.undo()
            self.run("SELECT 1")  # A statement takes its snapshot before it waits for a lock.
            Inbox(postgres.admin, consumer)
            postgres.admin.execute("DELETE FROM mpqueue_inbox")  # This transaction stays open.
        return run(self, sql, *arguments)

    run, late, q = Postgres.run, postgres.connect(), open_queue()
    late.execute(f"SET lock_timeout = 100; SET default_transaction_isolation = '{isolation}'")
    late.commit()
    q.put(b"job")
    with q.consumer() as consumer:
        monkeypatch.setattr(Postgres, "run", run_then_create)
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


@pytest.mark.parametrize("change", ["body = x'32'", """headers = '{"a": "b"}'""", "restore"])
def test_the_next_relay_puts_a_row_that_the_queue_does_not_have(
    sqlite: Backend, spool: Path, tmp_path: Path, change: str
) -> None:
    Outbox(writer := sqlite.connect()).add(b"1")
    writer.commit()
    with Queue(spool) as q:
        q.put(b"earlier")
    shutil.copytree(spool, tmp_path / "copy")
    with closing(sqlite3.connect(sqlite.place, timeout=0)) as own:
        with Queue(spool) as q, Relay(own, q) as relay:
            writer.execute("BEGIN IMMEDIATE")
            relay.run(stop=lambda: True)
        if change == "restore":
            shutil.copytree(tmp_path / "copy", spool, dirs_exist_ok=True)
        else:
            writer.execute(f"UPDATE mpqueue_outbox SET {change}")
        writer.commit()
        with Queue(spool) as q, Relay(own, q) as relay:
            relay.run(until_empty=True)
            assert len(q) == (2 if change == "restore" else 3)


@pytest.mark.parametrize("written", [0, 1, 20])
def test_a_relay_that_is_killed_while_it_saves_its_state_loses_nothing(
    sqlite: Backend, open_queue: OpenQueue, run_python: RunPython, written: int
) -> None:
    script = """
        import mpqueue, os, resource, signal, sqlite3, sys
        from mpqueue.outbox import Relay, state_file
        def save(*args, save=state_file.save):
            # The kernel kills the process when the file reaches this size.
            resource.setrlimit(resource.RLIMIT_FSIZE, (int(sys.argv[3]),) * 2)
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
            save(*args)
        if os.fork():
            assert os.waitstatus_to_exitcode(os.wait()[1]) == -signal.SIGXFSZ
        else:
            state_file.save = save
            Relay(sqlite3.connect(sys.argv[2], timeout=0), mpqueue.Queue(sys.argv[1])).step()
        """
    box, q = Outbox(writer := sqlite.connect()), open_queue()
    box.add(b"1")
    box.add(b"2")
    writer.commit()
    box.add(b"3")  # This transaction keeps the relay from deleting the first two rows.
    run_python(script, q.path, sqlite.place, written)
    (saved,) = Path(q.path).glob("relay-*")
    assert state_file.load(saved) == []
    writer.commit()
    with Relay(sqlite.connect(), q) as relay:
        relay.run(until_empty=True)
    with q.consumer() as consumer:
        items = [(x.headers["once-id"], x.body) for x in consumer.drain(ack="on_read")]
    assert list(dict(items).values()) == [b"1", b"2", b"3"]
    assert (sqlite.count("mpqueue_outbox"), state_file.load(saved)) == (0, [])
