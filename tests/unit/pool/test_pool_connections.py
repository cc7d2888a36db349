"""The database connection of a failed job does not make the worker's other jobs fail."""

import asyncio
import functools
import gc
import os
import sqlite3
import sys
import threading
import warnings
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import mpqueue
from databases import Backend
from mpqueue._pool.connections import was_unusable
from mpqueue.outbox import Outbox
from pool_rig import Rig
from pool_rig import rig as rig


@pytest.mark.extended
@pytest.mark.parametrize(
    ("failure", "workers"), [("flush", 2), ("disconnect", 2), ("leak", 1), ("statement", 2)]
)
def test_only_the_bad_job_fails(rig: Rig, tmp_path: Path, failure: str, workers: int) -> None:
    import sqlalchemy as sa  # The import is too slow for the collection of tests.
    from sqlalchemy import orm

    class Row(orm.declarative_base()):
        __tablename__ = "rows"
        number = sa.Column(sa.Integer, primary_key=True)
        pid = sa.Column(sa.Integer)

    engine = sa.create_engine(f"sqlite:///{tmp_path}/db?timeout=0", poolclass=sa.NullPool)
    Row.metadata.create_all(engine)
    shared = orm.Session(engine)

    def handle(number: int) -> None:
        gc.disable()  # A chance collection would hide a leak.
        session = orm.Session(engine) if failure == "leak" else shared
        if number != 10:
            session.add(Row(number=number, pid=os.getpid()))
        elif failure == "flush":
            session.add(Row(number=0))
        elif failure == "disconnect":
            session.connection().connection.driver_connection.close()
            session.execute(sa.select(Row))
        else:
            session.execute(sa.insert(Row).values(number=0))
        session.commit()

    rig.q.put_many(range(15))
    summary = rig.run(handle, processes=1, start_method="fork", max_attempts=1)
    assert (summary.done, summary.failed, summary.unclean_exits) == (14, 1, 0)
    with shared:
        pids = shared.scalars(sa.select(Row.pid)).all()
    assert (len(pids), len(set(pids))) == (14, workers)


@pytest.mark.parametrize(
    "pragma", ["journal_mode = DELETE", "journal_mode = WAL", "locking_mode = EXCLUSIVE"]
)
@pytest.mark.parametrize(("style", "workers"), [("shared", 2), ("discarded", 1), ("rollback", 1)])
def test_a_failed_job_does_not_leave_its_sqlite_transaction_open(
    rig: Rig, tmp_path: Path, pragma: str, style: str, workers: int
) -> None:
    connect = functools.partial(sqlite3.connect, tmp_path / "db", timeout=0)
    shared = None
    with closing(connect()) as db:
        db.executescript("CREATE TABLE effects (number, pid)")

    def initialize() -> None:
        nonlocal shared
        shared = connect()

    def handle(number: int) -> None:
        gc.disable()  # A chance collection would hide a leak.
        warnings.simplefilter("ignore", ResourceWarning)
        db = connect() if style == "discarded" else shared
        shared.execute("SELECT 1")
        db.execute(f"PRAGMA {pragma}")
        db.execute("INSERT INTO effects VALUES (?, ?)", (number, os.getpid()))
        if number == 2:
            if style == "rollback":
                db.rollback()
            raise mpqueue.Reject("invalid")
        db.commit()
        if style == "discarded":
            db.close()

    rig.q.put_many(range(5))
    summary = rig.run(handle, processes=1, start_method="fork", initializer=initialize)
    assert (summary.done, summary.failed, summary.unclean_exits) == (4, 0, 0)
    with closing(connect()) as db:
        numbers, pids = zip(*db.execute("SELECT * FROM effects"), strict=True)
    assert (sorted(numbers), len(set(pids))) == ([0, 1, 3, 4], workers)


@pytest.mark.parametrize("has_getter", [False, True])
def test_a_connection_that_the_first_job_opens_is_checked_and_rolled_back(
    rig: Rig, backend: Backend, has_getter: bool
) -> None:
    db: Any = None

    def get_db() -> Any:
        nonlocal db
        db = db or backend.connect()
        return db

    def use_variable(number: int) -> None:
        get_db()
        db.execute(f"INSERT INTO effects VALUES ({number})")
        if number:
            db.commit()

    def use_getter(number: int) -> None:
        connection = get_db()
        connection.execute(f"INSERT INTO effects VALUES ({number})")
        if number:
            connection.commit()

    rig.q.put_many(range(3))
    handle = use_getter if has_getter else use_variable
    summary = rig.run(handle, processes=1, start_method="fork", max_attempts=1)
    assert (summary.done, backend.effects()) == (2, [1, 2])


def test_a_worker_is_kept_if_its_connection_was_hidden_from_the_check(
    rig: Rig, backend: Backend
) -> None:
    db: Any = None
    connect = functools.cache(backend.connect)

    def handle(number: int) -> None:
        nonlocal db
        db = connect()
        if number == 1:
            raise mpqueue.Reject("invalid")
        db.execute(f"INSERT INTO effects VALUES ({number})")
        if number == 2:
            db.commit()
        db = None

    rig.q.put_many(range(3))
    assert rig.run(handle, processes=1, start_method="fork").done == 2
    assert backend.effects() == [0, 2]


def test_the_transaction_of_a_background_task_does_not_fail_a_job(
    rig: Rig, backend: Backend
) -> None:
    db: Any = None
    requests: asyncio.Queue[asyncio.Event] = asyncio.Queue()
    tasks = []

    async def write() -> None:
        while begun := await requests.get():
            db.execute("INSERT INTO effects VALUES (9)")
            begun.set()
            for _ in range(20):  # The job ends after fewer iterations of the loop.
                await asyncio.sleep(0)
            db.commit()

    async def start() -> None:
        nonlocal db
        db = backend.connect()
        tasks.append(asyncio.create_task(write()))

    async def handle(number: int) -> None:
        db.execute(f"INSERT INTO effects VALUES ({number})")
        db.commit()
        requests.put_nowait(begun := asyncio.Event())
        await begun.wait()

    rig.q.put_many(range(2))
    summary = rig.run(handle, processes=1, start_method="fork", initializer=start, max_attempts=1)
    assert (summary.done, backend.effects()) == (2, [0, 1, 9, 9])


def test_a_worker_is_kept_if_its_transaction_may_contain_acked_jobs(
    rig: Rig, tmp_path: Path
) -> None:
    """A thread could share the connection during the first job, so that job is not checked."""
    db, stop = None, threading.Event()
    thread = threading.Thread(target=stop.wait)

    def handle(number: int) -> None:
        nonlocal db
        if number == 0:
            db = sqlite3.connect(tmp_path / "db", check_same_thread=False)
            thread.start()
        if number == 1:
            stop.set()
            thread.join()
            raise mpqueue.Reject("invalid")
        db.execute("CREATE TABLE IF NOT EXISTS effects (number)")
        db.execute("INSERT INTO effects VALUES (?)", [number])
        if number == 2:
            db.commit()

    rig.q.put_many(range(3))
    assert rig.run(handle, processes=1, start_method="fork").done == 2
    with closing(sqlite3.connect(tmp_path / "db")) as reader:
        assert reader.execute("SELECT * FROM effects").fetchall() == [(0,), (2,)]


@pytest.mark.extended
def test_the_writes_of_a_failed_job_are_not_committed(rig: Rig, postgres: Backend) -> None:
    db = None

    def connect() -> None:
        nonlocal db
        db = postgres.connect()
        threading.Thread(target=threading.Event().wait, daemon=True).start()  # As libraries do.

    def handle(number: int) -> None:
        db.execute("INSERT INTO effects VALUES (%s)", [number])
        if number == 2:
            raise mpqueue.Reject("invalid")
        if number != 4:
            db.commit()

    rig.q.put_many(range(5))
    summary = rig.run(handle, processes=1, start_method="fork", initializer=connect, max_attempts=1)
    assert (summary.done, sorted(postgres.effects())) == (3, [0, 1, 3])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("statement", "autocommit", "workers"),
    [
        ("SELECT 1 / 0", False, 2),
        ("SELECT 1 / 0", True, 1),
        ("SELECT pg_terminate_backend(pg_backend_pid())", True, 2),
    ],
)
def test_a_worker_is_replaced_if_its_postgres_connection_is_unusable(
    rig: Rig, postgres: Backend, statement: str, autocommit: bool, workers: int
) -> None:
    shared = functools.cache(lambda: postgres.connect(autocommit=autocommit))

    def handle(number: int) -> None:
        shared().execute(statement if number == 3 else f"INSERT INTO effects SELECT {os.getpid()}")
        shared().commit()

    rig.q.put_many(range(8))
    summary = rig.run(handle, processes=1, start_method="fork", max_attempts=1)
    assert (summary.done, summary.failed) == (7, 1)
    assert len(set(postgres.effects())) == workers


@pytest.mark.extended
@pytest.mark.parametrize("shares_cursor", [False, True])
def test_each_message_for_a_closed_connection_is_recognized(
    postgres: Backend, shares_cursor: bool
) -> None:
    recognized = []
    with closing(postgres.connect()) as shared:
        cursor = functools.cache(shared.cursor) if shares_cursor else shared.cursor
        for _ in range(2):
            with pytest.raises(shared.Error) as caught:
                cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")
            recognized.append(was_unusable(caught.value))
    assert recognized == [False, True]


@pytest.mark.extended
def test_a_worker_that_reconnects_is_not_replaced(rig: Rig, postgres: Backend) -> None:
    shared = functools.cache(lambda: postgres.connect(autocommit=True))

    def handle(number: int) -> None:
        if shared().closed:
            shared.cache_clear()
        try:
            if number % 2:
                shared().execute("SELECT pg_terminate_backend(pg_backend_pid())")
        finally:
            shared().execute(f"INSERT INTO effects SELECT {os.getpid()}")

    rig.q.put_many(range(5))
    summary = rig.run(handle, processes=1, start_method="fork", max_attempts=1)
    assert (summary.done, summary.failed, len(set(postgres.effects()))) == (3, 2, 1)


@pytest.mark.extended
def test_a_job_that_closes_its_connection_runs_out_of_attempts(rig: Rig, postgres: Backend) -> None:
    def handle(_: int) -> None:
        connection = postgres.connect()
        connection.close()
        connection.execute("SELECT 1")

    rig.q.put_many(range(2))
    assert rig.run(handle, processes=1, start_method="fork", max_attempts=1).failed == 2


@pytest.mark.extended
def test_a_shared_session_does_not_cause_a_collection_after_each_failure(rig: Rig) -> None:
    from sqlalchemy import orm

    shared, collections = orm.Session(), set()

    def handle(number: int) -> None:
        gc.disable()
        collections.add(gc.get_stats()[-1]["collections"])
        if number == 0:
            shared.begin()
        if number < 3:
            raise mpqueue.Reject("invalid")
        assert len(collections) <= 2

    rig.q.put_many(range(4))
    assert rig.run(handle, processes=1, start_method="fork", max_attempts=1).done == 1


@pytest.mark.extended
def test_a_job_can_return_an_unbound_flask_proxy(rig: Rig) -> None:
    import flask

    rig.q.put(1)
    assert rig.run(lambda _: flask.g, processes=1, start_method="fork", max_attempts=1).done == 1


@pytest.mark.extended
@pytest.mark.extended
def test_a_worker_is_replaced_if_its_executor_is_broken(rig: Rig) -> None:
    executor = functools.cache(lambda: ProcessPoolExecutor(1))

    def handle(number: int) -> None:
        executor().submit(os._exit if number == 1 else abs, number).result()

    rig.q.put_many(range(5))
    summary = rig.run(handle, processes=1, start_method="fork", max_attempts=1)
    assert (summary.done, summary.failed) == (4, 1)


def test_an_aborted_duckdb_transaction_is_recognized(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "duckdb", SimpleNamespace(Error=LookupError))
    aborted = "TransactionContext Error: Current transaction is aborted (please ROLLBACK)"
    assert was_unusable(LookupError(aborted))
    assert not was_unusable(LookupError("Constraint Error: CHECK constraint failed"))


def test_a_wrapped_error_is_recognized() -> None:
    from psycopg import errors

    refusal, wrapper = errors.InFailedSqlTransaction(), RuntimeError()
    wrapper.__cause__ = refusal  # A retry decorator raises its error outside the `except` clause.
    assert was_unusable(wrapper)
    refusal.__context__ = group = ExceptionGroup("tasks", [ValueError(), refusal])
    assert was_unusable(group)
    # In this case, another task of the same job has aborted the transaction.
    assert not was_unusable(ExceptionGroup("tasks", [errors.DivisionByZero(), refusal]))


@pytest.mark.extended
@pytest.mark.parametrize("rolls_back", [False, True])
def test_the_next_job_does_not_commit_the_outbox_row_of_a_failed_job(
    rig: Rig, backend: Backend, rolls_back: bool
) -> None:
    db: Any = None
    outbox: Any = None

    def initialize() -> None:
        nonlocal db, outbox
        outbox = Outbox(db := backend.connect())

    def handle(number: int) -> None:
        outbox.add(b"%d" % os.getpid())
        if number == 1:
            if rolls_back:
                db.rollback()
            raise mpqueue.Reject("declined")
        db.commit()

    rig.q.put_many(range(3))
    summary = rig.run(handle, processes=1, start_method="fork", initializer=initialize)
    pids = backend.admin.execute("SELECT body FROM mpqueue_outbox").fetchall()
    assert (summary.done, len(pids), len(set(pids))) == (2, 2, 1 if rolls_back else 2)
