"""The check for uncommitted writes finds new connections, and tolerates shared ones."""

import contextlib
import functools
import sqlite3
import sys
import types
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue, RunPython
from databases import Backend
from mpqueue._checks import late_commit

INSERT = "INSERT INTO effects VALUES (1)"
LAZY = """
import contextlib, mpqueue, {driver}
db = None

def save():
    global db
    if db is None:
        db = {driver}.connect({place!r})
    db.cursor().execute("INSERT INTO effects VALUES (1)")
    if {commits}:
        db.commit()

def blocks(q):
    with q.consumer() as consumer:
        for item in consumer.drain():
            with item:
                save()

def tasks(q):
    for _ in range(2):
        q.get()
        save()
        q.task_done()

with mpqueue.Queue({path!r}) as q:
    q.put_many([b"1", b"2"])
    with contextlib.suppress(mpqueue.UnsettledItem):
        {consume}(q)
    print(len(q))
db.close()
"""


@pytest.mark.parametrize("consume", ["blocks", "tasks"])
@pytest.mark.parametrize(("commits", "left"), [(False, 2), (True, 0)])
def test_a_connection_that_the_work_opens_is_checked(
    backend: Backend, run_python: RunPython, tmp_path: Path, consume: str, commits: bool, left: int
) -> None:
    driver = "sqlite3" if backend.kind == "sqlite" else "psycopg"
    names = {"driver": driver, "place": backend.place, "path": str(tmp_path / "q")}
    (script := tmp_path / "program.py").write_text(
        LAZY.format(consume=consume, commits=commits, **names)
    )
    code = "import runpy, warnings; warnings.simplefilter('ignore', RuntimeWarning)\n"
    assert run_python(code + f"runpy.run_path({str(script)!r})") == f"{left}\n"


@pytest.mark.parametrize(
    ("statement", "refused"),
    [
        ("TRUNCATE effects", True),
        ("CREATE TABLE report AS SELECT 1", True),
        ("CREATE INDEX ON effects (n)", True),
        ("REFRESH MATERIALIZED VIEW totals", True),
        ("CREATE TEMPORARY TABLE scratch (n text PRIMARY KEY); TRUNCATE scratch", False),
        ("SELECT txid_current() FROM totals", False),
        ("LOCK TABLE effects", False),
    ],
)
def test_uncommitted_changes_to_a_postgres_schema_prevent_the_ack(
    postgres: Backend, open_queue: OpenQueue, statement: str, refused: bool
) -> None:
    (q := open_queue()).put(b"job")
    db = postgres.connect()
    db.execute("CREATE MATERIALIZED VIEW totals AS SELECT count(*) FROM effects")
    db.commit()
    with q.consumer() as consumer, contextlib.suppress(mpqueue.UnsettledItem):
        item = consumer.reserve()
        with db.transaction(), item:
            db.execute(statement)
    assert len(q) == refused


@pytest.fixture
def other_thread() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as executor:
        yield executor


@pytest.mark.parametrize(("action", "left"), [("commit", 0), ("rollback", 1), ("stay busy", 1)])
def test_the_ack_waits_for_another_thread_to_commit(
    postgres: Backend,
    open_queue: OpenQueue,
    other_thread: ThreadPoolExecutor,
    action: str,
    left: int,
) -> None:
    def sleep(_: float) -> None:
        clock.now += 1
        other_thread.submit(db.lock.acquire if busy else getattr(db, action)).result()

    (q := open_queue()).put(b"job")
    busy, clock = action == "stay busy", types.SimpleNamespace(now=0, sleep=sleep)
    clock.monotonic = lambda: clock.now
    with postgres.connect() as db, mock.patch.object(late_commit, "time", clock):
        other_thread.submit(db.execute, INSERT).result()
        with q.consumer() as consumer:
            item = consumer.reserve()
            with contextlib.suppress(mpqueue.UnsettledItem), item:
                db.execute("SELECT 1")
        if busy:
            other_thread.submit(db.lock.release).result()
    assert (len(q), clock.now) == (left, 1)


@pytest.mark.parametrize("has_tasks", [False, True])
def test_psycopg2_is_not_queried_if_the_query_could_switch_greenlets(has_tasks: bool) -> None:
    """Another greenlet would block the whole thread on the connection's mutex."""
    connection = mock.MagicMock(closed=False, info=types.SimpleNamespace(transaction_status=2))
    connection.cursor().__enter__().rowcount = 1
    with (
        mock.patch.dict(sys.modules, {"psycopg2.extensions": mock.Mock()}),
        mock.patch.object(late_commit, "_runs_tasks", return_value=has_tasks),
    ):
        assert late_commit._has_postgres_writes(connection) != has_tasks


def test_a_duplicate_that_a_new_connection_ignores_needs_no_commit(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    def process(item: Any) -> None:
        with item:
            db = connect()
            if db.execute("INSERT OR IGNORE INTO effects VALUES (1)").rowcount:
                db.commit()

    connect = functools.cache(lambda: sqlite3.connect(tmp_path / "db"))
    connect().execute("CREATE TABLE effects (n UNIQUE)")
    (q := open_queue()).put_many([b"job"] * 3)
    with q.consumer() as consumer, mock.patch.object(late_commit, "_runs_tasks", bool):
        list(map(process, consumer.reserve_many(3)))
    connect().close()
    assert len(q) == 0


def test_a_retry_is_not_acked_on_the_refused_rows_of_a_new_connection(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    connect = functools.cache(lambda: sqlite3.connect(tmp_path / "db"))
    connect().execute("CREATE TABLE effects (n UNIQUE)")
    (q := open_queue()).put(b"job")
    with q.consumer() as consumer, mock.patch.object(late_commit, "_runs_tasks", bool):
        for _ in range(2):
            with pytest.raises(mpqueue.UnsettledItem), consumer.reserve():
                db = connect()
                db.execute("INSERT OR IGNORE INTO effects VALUES (1)")
    connect().close()
