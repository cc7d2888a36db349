"""An inbox raises DatabaseRolledBack if, and only if, its database has lost commits."""

import errno
import random
import re
import shutil
import sqlite3
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue
from databases import Backend, Server
from instruments import size
from mpqueue.inbox import DatabaseRolledBack, Inbox

COUNTERS = "mpqueue_inbox_commit_counters"
TABLES = ["mpqueue_inbox", COUNTERS]
EVENTS = [
    *("commit", "overlap", "crash", "power cut", "retry", "dead letter", "plain", "purge"),
    *("prune", "reopen", "back up", "restore"),
]


def _process(inbox: Inbox, consumer: Any, items: int = 1) -> None:
    consumer.queue.put_many([b"job"] * items)
    with inbox.once_many(consumer.reserve_many(items)):
        pass


def _dump(backend: Backend) -> list[Any]:
    rows = [
        (name, row) for name in TABLES for row in backend.admin.execute(f"SELECT * FROM {name}")
    ]
    backend.admin.rollback()
    return rows


def _restore(backend: Backend, rows: list[Any]) -> None:
    for name in TABLES:
        backend.admin.execute(f"DELETE FROM {name}")
    for name, row in rows:
        values = ", ".join(["?" if backend.kind == "sqlite" else "%s"] * len(row))
        backend.admin.execute(f"INSERT INTO {name} VALUES ({values})", row)
    backend.admin.commit()


def _administer(backend: Backend, sql: str) -> None:
    backend.admin.execute(sql)
    backend.admin.commit()


def _create_role(postgres: Backend) -> str:
    """Return a role that can use the existing tables, but cannot create any."""
    [(name,)] = postgres.admin.execute("SELECT current_schema()")
    _administer(
        postgres,
        f"CREATE ROLE {name}; GRANT USAGE ON SCHEMA {name} TO {name}; "
        f"GRANT ALL ON ALL TABLES IN SCHEMA {name} TO {name}",
    )
    return str(name)


def _accept(error: Exception) -> None:
    Path(re.findall(r"deleting (\S+),", str(error))[0]).unlink()


@pytest.mark.extended
def test_random_histories(backend: Backend, open_queue: OpenQueue, seed: int) -> None:
    """Compare the commits that the database has with those that the queue has recorded."""
    rng, q = random.Random(seed), open_queue()
    connection, other = backend.connect(), backend.connect()
    stored: set[int] = set()
    recorded: set[int] = set()
    backups: list[tuple[list[Any], set[int]]] = [([], set())]
    resets = 0  # Each loss of the copies begins a new branch of both counters.
    with q.consumer() as c:
        inbox = Inbox(connection, c)
        for step, event in enumerate(rng.choices(EVENTS, k=size(150, full=3000))):
            q.put(b"job", delay=rng.choice([0, 1e-6]))
            if event in ("commit", "overlap"):
                with inbox.once(c.reserve()):
                    if event == "overlap" and backend.kind == "postgres":
                        _process(Inbox(other, c), c)
                stored.add(step)
                recorded.add(step)
            elif event == "crash":  # The commit is recorded only when its item is redelivered.
                crash = mock.patch("os.pwrite", side_effect=LookupError)
                with suppress(LookupError), crash, inbox.once(c.reserve()):
                    pass
                with inbox.once(c.reserve()):
                    pass
                stored.add(step)
                recorded.add(step)
            elif event == "power cut":
                for file in Path(q.path).glob("inbox-*"):
                    file.write_bytes(rng.choice([b"", bytes(512), file.read_bytes()[:100]]))
                recorded, resets = set(stored), resets + 1
            elif event == "retry":
                with suppress(LookupError), inbox.once(c.reserve()):
                    raise LookupError
            elif event == "dead letter":
                c.reserve().dead_letter()
            elif event == "plain":
                c.take()
            elif event == "purge":
                c._discard_until(c.peek().seq + 1)
            elif event == "prune":
                inbox.prune()
            elif event == "reopen":
                inbox = Inbox(connection, c)
            elif event == "back up":
                backups.append((_dump(backend), set(stored)))
            else:
                rows, commits = rng.choice(backups[-3:])
                _restore(backend, rows)
                stored = set(commits)
                if recorded - stored:
                    with pytest.raises(DatabaseRolledBack) as caught:
                        Inbox(connection, c)
                    _accept(caught.value)
                    recorded, resets = set(stored), resets + 1
            Inbox(connection, c)
    assert backend.count(COUNTERS) <= 2 * (1 + resets)


@pytest.mark.extended
def test_the_counter_table_grows_by_one_row_per_reboot(
    backend: Backend, spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = backend.connect()
    for boot in "aabb":
        monkeypatch.setenv("MPQ_BOOT_ID", boot)
        with mpqueue.Queue(spool) as q, q.consumer() as c:
            _process(Inbox(connection, c), c)
    assert backend.count(COUNTERS) == 2
    monkeypatch.setenv("MPQ_BOOT_ID", "c")
    full = mock.patch("os.pwrite", side_effect=OSError(errno.ENOSPC, "full"))
    with mpqueue.Queue(spool) as q, q.consumer() as c, full:
        for _ in range(3):
            _process(Inbox(connection, c), c)
    assert backend.count(COUNTERS) == 3


@pytest.mark.extended
@pytest.mark.parametrize("commits", [0, 2])
def test_an_unreadable_copy_is_not_overwritten(
    sqlite: Backend, open_queue: OpenQueue, commits: int
) -> None:
    error = OSError(errno.EIO, "read error")
    with open_queue().consumer() as c:
        _process(inbox := Inbox(sqlite.connect(), c), c)
        rows = _dump(sqlite)
        _process(inbox, c, 3)
        _restore(sqlite, rows)
        with mock.patch("mpqueue._sinks.sql.commit_counters.read_file", side_effect=error):
            inbox.prune()
            for _ in range(commits):
                _process(inbox, c)
        assert sqlite.count(COUNTERS) == 1
        with pytest.raises(DatabaseRolledBack, match="3 items"):
            _process(inbox, c)


@pytest.mark.extended
def test_an_uncommitted_counter_is_not_copied(sqlite: Backend, open_queue: OpenQueue) -> None:
    with open_queue().consumer() as c, Inbox(connection := sqlite.connect(), c) as inbox:
        c.queue.put(b"job")
        with suppress(LookupError), inbox.once(c.reserve()):
            Inbox(connection, c)
            raise LookupError


@pytest.mark.extended
@pytest.mark.parametrize("kept", [0, 2])
def test_a_running_inbox_stops_until_the_loss_is_accepted(
    backend: Backend, open_queue: OpenQueue, kept: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue.inbox.time", clock := mock.Mock(time=time.time))
    q = open_queue()
    with q.consumer() as c, Inbox(backend.connect(), c) as inbox:
        for _ in range(kept):
            _process(inbox, c)
        rows = _dump(backend)
        with mock.patch("time.time_ns", return_value=10**9):  # The clock is set back.
            _process(inbox, c, 3)
        _restore(backend, rows)
        q.put(b"job")
        attempts = set()
        for _ in range(3):
            attempts.add((item := c.reserve(0)).attempts)
            with pytest.raises(DatabaseRolledBack, match="least 3 items"), item, inbox.once(item):
                pytest.fail("the block ran")
        assert len(attempts) == len(q) == 1
        assert clock.sleep.call_count == 2  # A loop that catches the error does not spin.
        with pytest.raises(DatabaseRolledBack, match="least 3 items") as caught:
            inbox.close()
        _accept(caught.value)
        _process(inbox, c)


def test_a_backup_at_another_path_is_recognized(
    sqlite: Backend, open_queue: OpenQueue, tmp_path: Path
) -> None:
    with open_queue().consumer() as c, closing(sqlite3.connect(tmp_path / "copy")) as copy:
        _process(inbox := Inbox(sqlite.connect(), c), c)
        sqlite.admin.backup(copy)
        _process(inbox, c)
        with pytest.raises(DatabaseRolledBack, match="1 item processed between"):
            Inbox(copy, c)
        sqlite.admin.backup(copy)
        _process(Inbox(copy, c), c)


@pytest.mark.exhaustive
def test_a_promoted_standby_is_recognized(
    postgres: Backend, server: Server, open_queue: OpenQueue
) -> None:
    import psycopg

    with open_queue().consumer() as c, ExitStack() as stack:
        _process(inbox := Inbox(postgres.connect(), c), c)
        stack.callback((standby := Server(server._bin_dir, primary=server)).stop)
        place = postgres.place.replace(server.conninfo, standby.conninfo)
        promoted = stack.enter_context(psycopg.connect(place, autocommit=True))
        promoted.execute("SELECT pg_promote()")
        Inbox(promoted, c)
        _process(inbox, c, 2)
        with pytest.raises(DatabaseRolledBack, match="2 items"):
            Inbox(promoted, c)


@pytest.mark.parametrize("database_too", [False, True])
def test_a_restored_queue_is_accepted(sqlite: Backend, spool: Path, database_too: bool) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as c, Inbox(sqlite.connect(), c) as inbox:
        _process(inbox, c)
        mpqueue.backup(spool, backup := spool.with_name("backup"))
        rows = _dump(sqlite)
        _process(inbox, c)
    shutil.copytree(backup, spool, dirs_exist_ok=True)
    if database_too:
        _restore(sqlite, rows)
    with mpqueue.Queue(spool) as q, q.consumer() as c, Inbox(sqlite.connect(), c) as inbox:
        _process(inbox, c)
    mpqueue.destroy(spool)
    assert not list(spool.glob("inbox-*"))


@pytest.mark.parametrize("level", ["repeatable read", "serializable"])
def test_concurrent_transactions_do_not_conflict(
    postgres: Backend, open_queue: OpenQueue, level: str
) -> None:
    connections = [postgres.connect(autocommit=True) for _ in range(2)]
    for connection in connections:
        connection.execute(f"SET default_transaction_isolation = '{level}'")
    with open_queue().consumer() as c:
        first, second = (Inbox(connection, c) for connection in connections)
        for _ in range(2):
            c.queue.put(b"job")
            with first.once(c.reserve()):
                _process(second, c)


def test_an_open_snapshot_does_not_slow_down_the_counter(
    postgres: Backend, open_queue: OpenQueue
) -> None:
    """While a snapshot is open, a lookup visits every row version that has had the same key."""
    postgres.connect(autocommit=True).execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
    connection, visited = postgres.connect(autocommit=True), []
    sql = f"SELECT pg_stat_get_xact_tuples_returned('{COUNTERS}_pkey'::regclass)"
    with open_queue().consumer() as c, Inbox(connection, c) as inbox:
        c.queue.put_many([b"job"] * 20)
        for item in c.drain():
            [(before,)] = connection.execute(sql)
            with inbox.once(item):
                [(after,)] = connection.execute(sql)
            visited.append(after - before)
    assert max(visited) < 5


def test_deleting_old_rows_is_not_a_rollback(sqlite: Backend, open_queue: OpenQueue) -> None:
    with open_queue().consumer() as c, Inbox(sqlite.connect(), c) as inbox:
        _process(inbox, c)
        sqlite.admin.execute("DELETE FROM mpqueue_inbox WHERE marked_at < ?", [time.time()])
        sqlite.admin.commit()
        _process(inbox, c)


def test_an_old_snapshot_is_not_a_rollback(sqlite: Backend, open_queue: OpenQueue) -> None:
    with open_queue().consumer() as c, Inbox(sqlite.connect(), c) as inbox:
        unfinished = sqlite.admin.execute("SELECT * FROM sqlite_master")
        with closing(unfinished):
            _process(inbox, c)
            Inbox(sqlite.admin, c)
            sqlite.admin.execute("BEGIN")
            Inbox(sqlite.admin, c)


def test_a_transaction_needs_no_flush_or_free_space_in_the_queue(
    sqlite: Backend, open_queue: OpenQueue, caplog: pytest.LogCaptureFixture
) -> None:
    q = open_queue()
    with q.consumer() as c, Inbox(sqlite.connect(), c) as inbox:
        with mock.patch.multiple("os", fsync=None, fdatasync=None):
            _process(inbox, c)
        with mock.patch("os.pwrite", side_effect=OSError(errno.ENOSPC, "full")):
            _process(inbox, c)
    assert len(q) == 0
    assert "may not detect a rollback" in caplog.text


def test_a_rollback_of_one_of_two_databases_keeps_the_item_queued(
    sqlite: Backend, postgres: Backend, open_queue: OpenQueue
) -> None:
    with open_queue().consumer() as c:
        outer, inner = Inbox(postgres.connect(), c), Inbox(sqlite.connect(), c)
        _process(inner, c)
        _restore(sqlite, [])
        c.queue.put(b"job")
        with pytest.raises(DatabaseRolledBack), outer.once(item := c.reserve()), inner.once(item):
            pass
        with outer.once(c.reserve(0)) as fresh:
            assert fresh


def test_a_partitioned_inbox_table_gets_a_counter_table_in_its_schema(
    postgres: Backend, open_queue: OpenQueue
) -> None:
    q, name = open_queue(), "N" * 31
    _administer(
        postgres,
        f'CREATE TABLE "{name}" (queue TEXT, id TEXT, seq BIGINT, marked_at FLOAT8, '
        "settled_below BIGINT, PRIMARY KEY (queue, id)) PARTITION BY LIST (queue); "
        f"CREATE TABLE part PARTITION OF \"{name}\" FOR VALUES IN ('{q.uuid}')",
    )
    connection = postgres.connect(autocommit=True)
    with q.consumer() as c, Inbox(connection, c, table=name) as inbox:
        connection.execute("SET search_path = public")
        _process(inbox, c)
        _process(inbox, c)
    assert postgres.count(f'"{name}_commit_counters"') == 1


@pytest.mark.each_value
@pytest.mark.parametrize("first_call", ["Inbox", "once", "prune"])
@pytest.mark.parametrize("limit", ["SELECT", "INSERT", "UPDATE", "DELETE", "policy"])
@pytest.mark.extended
def test_a_role_with_limited_access_works_without_detection(
    postgres: Backend,
    open_queue: OpenQueue,
    caplog: pytest.LogCaptureFixture,
    limit: str,
    first_call: str,
) -> None:
    connection = postgres.connect(autocommit=True)
    with open_queue().consumer() as c:
        _process(inbox := Inbox(connection, c), c)
        connection.execute(f"SET ROLE {(role := _create_role(postgres))}")
        if limit == "policy":
            _administer(postgres, f"ALTER TABLE {COUNTERS} ENABLE ROW LEVEL SECURITY")
        else:
            _administer(postgres, f"REVOKE {limit} ON {COUNTERS} FROM {role}")
        if first_call == "Inbox":
            with connection.transaction():
                inbox = Inbox(connection, c)
                connection.execute("SELECT 1")  # The transaction was not aborted.
        elif first_call == "prune":
            inbox.prune()
        _process(inbox, c)
        inbox.close()
        _process(Inbox(connection, c), c)
        _process(Inbox(postgres.admin, c), c)
        assert len(c.queue) == 0
    [warning] = caplog.messages
    assert "will not detect a rollback" in warning


def test_a_role_that_cannot_create_the_counter_table(
    postgres: Backend, open_queue: OpenQueue, caplog: pytest.LogCaptureFixture
) -> None:
    connection = postgres.connect(autocommit=True)
    with open_queue().consumer() as c:
        Inbox(connection, c)
        _administer(postgres, f"DROP TABLE {COUNTERS}")
        connection.execute(f"SET ROLE {(role := _create_role(postgres))}")
        with Inbox(connection, c) as inbox:
            _process(inbox, c)
        [warning] = caplog.messages
        _administer(postgres, f"{warning.split('`')[1]}; GRANT ALL ON {COUNTERS} TO {role}")
        _process(Inbox(connection, c), c)
        _administer(postgres, f"DROP TABLE {COUNTERS}")
        with pytest.raises(DatabaseRolledBack, match="1 item"):
            Inbox(connection, c)


def test_a_restore_to_before_the_counter_table_existed(
    backend: Backend, open_queue: OpenQueue, caplog: pytest.LogCaptureFixture
) -> None:
    connection = backend.connect()
    with open_queue().consumer() as c:
        Inbox(connection, c)
        _administer(backend, f"DROP TABLE {COUNTERS}")
        connection.execute("INSERT INTO effects VALUES (1)")
        inbox = Inbox(connection, c)  # An open transaction only postpones the table's creation.
        assert backend.effects() == []
        connection.commit()
        assert backend.effects() == [1]
        _process(inbox, c, 2)
        _administer(backend, f"DROP TABLE {COUNTERS}")
        with pytest.raises(DatabaseRolledBack, match="2 items"):
            Inbox(connection, c)
        with pytest.raises(DatabaseRolledBack, match="2 items") as caught:
            _process(inbox, c)
        _accept(caught.value)
        _process(inbox, c)
    assert backend.count(COUNTERS) == 1
    assert not caplog.messages
