"""The check for uncommitted writes finds new connections, and tolerates shared ones."""

import contextlib
import functools
import sqlite3
import sys
import threading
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


def test_the_ack_waits_for_another_thread_to_end_its_transaction(
    postgres: Backend, open_queue: OpenQueue, other_thread: ThreadPoolExecutor
) -> None:
    def commit(_: float) -> None:
        other_thread.submit(db.commit).result()

    (q := open_queue()).put(b"job")
    clock = types.SimpleNamespace(monotonic=lambda: 0, sleep=commit)
    other_thread.submit(threading.get_ident).result()
    with postgres.connect() as db, mock.patch.object(late_commit, "time", clock):
        with q.consumer() as consumer, consumer.reserve():
            db.execute(INSERT)
            db.commit()
            other_thread.submit(db.execute, INSERT).result()
        assert (len(q), postgres.effects()) == (0, [1, 1])


def test_the_query_of_a_psycopg2_connection_does_not_switch_greenlets() -> None:
    """Another greenlet would block the whole thread on the connection's mutex."""
    callbacks: list[Any] = [switch := object()]
    extensions = types.SimpleNamespace(
        get_wait_callback=lambda: callbacks[-1], set_wait_callback=callbacks.append
    )
    connection, during = mock.MagicMock(closed=False), []
    connection.info = types.SimpleNamespace(transaction_status=2)
    cursor = connection.cursor().__enter__()
    cursor.rowcount, cursor.execute = 1, lambda _: during.append(callbacks[-1])
    with mock.patch.dict(sys.modules, {"psycopg2.extensions": extensions}):
        assert late_commit.has_postgres_writes(connection)
    assert (during, callbacks[-1]) == ([None], switch)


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
