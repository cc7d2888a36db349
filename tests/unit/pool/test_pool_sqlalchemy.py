"""The uncommitted SQLAlchemy changes of a job are neither acked nor committed by the next job."""

import asyncio
import gc
import sqlite3
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

import forked
import mpqueue
from databases import Backend
from pool_rig import Rig
from pool_rig import rig as rig

pytestmark = pytest.mark.extended


class Table:
    """A SQLite table of numbers, with an engine and a mapped class."""

    def __init__(self, path: Path) -> None:
        import sqlalchemy as sa  # The import is too slow for the collection of tests.
        from sqlalchemy import orm

        class Row(orm.declarative_base()):
            __tablename__ = "rows"
            id = sa.Column(sa.Integer, primary_key=True)
            number = sa.Column(sa.Integer)

        self.path, self.row, self.insert = path, Row, sa.insert(Row)
        self.select = sa.select(sa.func.max(Row.id))
        self.engine = sa.create_engine(f"sqlite:///{path}", poolclass=sa.NullPool)
        self.new_session = orm.sessionmaker(self.engine, expire_on_commit=False)
        Row.metadata.create_all(self.engine)

    def numbers(self) -> list[int]:
        with closing(sqlite3.connect(self.path)) as db:
            return sorted(number for (number,) in db.execute("SELECT number FROM rows"))


@pytest.fixture
def table(tmp_path: Path) -> Table:
    return Table(tmp_path / "db")


@pytest.mark.parametrize("how", ["add", "flush", "connection", "coroutine"])
def test_only_the_changes_of_acked_jobs_are_committed(rig: Rig, table: Table, how: str) -> None:
    shared: Any = None

    async def connect() -> None:
        nonlocal shared
        shared = table.engine.connect() if how == "connection" else table.new_session()
        shared.begin()
        threading.Thread(target=threading.Event().wait, daemon=True).start()  # As libraries do.

    def handle(number: int) -> None:
        if how == "connection":
            shared.execute(table.insert.values(number=number))
        else:
            shared.add(table.row(number=number))
        if how == "flush":
            shared.flush()
        if number in (0, 2):
            raise mpqueue.Reject("invalid")
        if number != 4:
            shared.commit()
            shared.scalar(table.select)  # This begins a transaction that the next job continues.

    async def handle_later(number: int) -> None:
        handle(number)

    rig.q.put_many(range(6))
    handler = handle_later if how == "coroutine" else handle
    summary = rig.run(
        handler, processes=1, start_method="fork", initializer=connect, max_attempts=1
    )
    assert (summary.done, table.numbers()) == (3, [1, 3, 5])


def test_a_write_that_changes_nothing_does_not_hide_an_earlier_one(rig: Rig, table: Table) -> None:
    shared = table.new_session()

    def handle(number: int) -> None:
        shared.execute(table.insert.values(number=number))
        shared.query(table.row).filter_by(number=-1).delete()

    rig.q.put(1)
    assert rig.run(handle, start_method="fork", max_attempts=1).done == 0


@pytest.mark.parametrize("how", ["savepoint", "no rows", "autocommit", "memory", "read"])
def test_a_job_need_not_commit_if_nothing_would_be_lost(rig: Rig, table: Table, how: str) -> None:
    import sqlalchemy as sa

    engines = {
        "autocommit": table.engine.execution_options(isolation_level="AUTOCOMMIT"),
        "memory": sa.create_engine("sqlite://"),
    }
    engine = engines.get(how, table.engine)
    shared = engine.connect() if how == "read" else table.new_session(bind=engine)

    def handle(_: int) -> None:
        if how == "savepoint":
            savepoint = shared.begin_nested()
            shared.execute(table.insert)
            savepoint.rollback()
        elif how == "no rows":
            shared.query(table.row).delete()
        elif how == "memory":
            shared.add(table.row())
        else:
            shared.execute(table.insert)
        if how == "read":
            shared.commit()
            shared.execute(sa.text("BEGIN IMMEDIATE"))

    rig.q.put(1)
    assert rig.run(handle, start_method="fork", max_attempts=1).done == 1


def test_a_failure_does_not_roll_back_the_changes_of_an_acked_job(rig: Rig, table: Table) -> None:
    shared = table.new_session()

    def handle(number: int) -> None:
        if number == 0:
            insert = table.insert.values(number=0)
            (thread := threading.Thread(target=shared.execute, args=[insert])).start()
            thread.join()
        elif number == 1:
            shared.query(table.row).filter_by(number=-1).delete()
            raise mpqueue.Reject("invalid")
        else:
            shared.commit()

    rig.q.put_many(range(3))
    summary = rig.run(handle, processes=1, start_method="fork", max_attempts=1)
    assert (summary.done, table.numbers()) == (2, [0])


@pytest.mark.parametrize(("level", "numbers"), [("SERIALIZABLE", [1]), ("AUTOCOMMIT", [0, 1, 2])])
def test_an_asynchronous_driver_has_failed_jobs_rolled_back(
    rig: Rig, table: Table, caplog: pytest.LogCaptureFixture, level: str, numbers: list[int]
) -> None:
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    url = f"sqlite+aiosqlite:///{table.path}"
    shared = AsyncSession(create_async_engine(url, isolation_level=level))

    async def handle(number: int) -> None:
        await shared.execute(table.insert.values(number=number))
        if number == 0:
            raise mpqueue.Reject("invalid")
        if number == 1:
            await shared.commit()

    rig.q.put_many(range(numbers[-1] + 1))
    summary = rig.run(handle, processes=1, start_method="fork", max_attempts=1)
    assert (summary.done, table.numbers()) == (numbers[-1], numbers)
    assert ("replacing worker" in caplog.text) == (level != "AUTOCOMMIT")


def test_a_modified_object_counts_as_a_change(rig: Rig, table: Table) -> None:
    with table.new_session() as shared:
        shared.add(row := table.row(number=0))
        shared.commit()
        rig.q.put(1)
        summary = rig.run(
            lambda number: setattr(row, "number", number), start_method="fork", max_attempts=1
        )
    assert (summary.done, summary.failed) == (0, 1)


def test_a_session_that_the_first_job_imports_is_checked(tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text("""
def run(_):
    global session
    import sqlalchemy as sa, sqlalchemy.orm
    session = sa.orm.Session(sa.create_engine("sqlite:///db"))
    session.execute(sa.text("CREATE TABLE rows (number)"))
    session.execute(sa.text("INSERT INTO rows VALUES (1)"))
""")
    with mpqueue.Queue(tmp_path / "q") as queue:
        queue.put(b"job")
        work = f"{forked.MPQUEUE} work q jobs:run -j1 --until-empty --max-attempts 1"
        done = forked.shell(f"{work} --start-method spawn", cwd=tmp_path, capture_output=True)
        assert (len(queue.dead), b"SQLAlchemy session" in done.stderr) == (1, True)


@pytest.mark.parametrize("owner", ["parent", "thread", "task", "nobody"])
def test_changes_that_no_job_can_commit_fail_no_job(rig: Rig, table: Table, owner: str) -> None:
    other = table.new_session()
    tasks, started, added = [], asyncio.Event(), asyncio.Event()

    def add() -> None:
        other.add(table.row(number=1))

    async def add_during_a_job() -> None:
        await started.wait()
        add()
        added.set()

    async def start() -> None:
        gc.disable()  # A chance collection would hide a discarded session.
        tasks.append(asyncio.create_task(add_during_a_job()))

    async def handle(_: int) -> None:
        if owner == "thread":
            (thread := threading.Thread(target=add)).start()
            thread.join()
        elif owner == "task":
            started.set()
            await added.wait()
        elif owner == "nobody":
            table.new_session().add(table.row(number=1))

    if owner == "parent":
        add()
    rig.q.put_many(range(2))
    summary = rig.run(handle, processes=1, start_method="fork", initializer=start, max_attempts=1)
    assert (summary.done, summary.failed) == (2, 0)


@pytest.mark.parametrize("flush", [False, True])
@pytest.mark.parametrize("how", ["submit", "nested", "run_in_executor", "to_thread"])
def test_the_executor_calls_of_a_job_are_part_of_it(
    rig: Rig, table: Table, how: str, flush: bool
) -> None:
    shared, executor = table.new_session(), ThreadPoolExecutor(2)

    def work(number: int) -> None:
        shared.add(table.row(number=number))
        if flush:
            shared.flush()
        if number in (0, 2):
            raise mpqueue.Reject("invalid")
        if number != 4:
            shared.commit()

    def submit(number: int) -> None:
        executor.submit(work, number).result()

    async def run_in_executor(number: int) -> None:
        await asyncio.get_running_loop().run_in_executor(None, work, number)

    handlers = {
        "submit": submit,
        "nested": lambda number: executor.submit(submit, number).result(),
        "run_in_executor": run_in_executor,
        "to_thread": lambda number: asyncio.to_thread(work, number),
    }
    rig.q.put_many(range(6))
    summary = rig.run(handlers[how], processes=1, start_method="fork", max_attempts=1)
    assert (summary.done, table.numbers()) == (3, [1, 3, 5])


@pytest.mark.parametrize("how", ["add", "execute", "driver"])
def test_a_background_executor_can_commit_its_own_session_later(
    rig: Rig, table: Table, how: str
) -> None:
    own, executor, written = table.new_session(), ThreadPoolExecutor(1), threading.Semaphore(0)

    def record(number: int) -> None:
        if how == "add":
            own.add(table.row(number=number))
        elif how == "execute":
            own.execute(table.insert.values(number=number))
        else:
            own.connection().connection.execute("INSERT INTO rows (number) VALUES (?)", [number])
        if number == 2:
            own.commit()

    def handle(number: int) -> None:
        executor.submit(record, number)
        executor.submit(written.release)
        written.acquire()
        if number == 1:
            raise mpqueue.Reject("invalid")

    rig.q.put_many(range(3))
    summary = rig.run(handle, processes=1, start_method="fork", max_attempts=1)
    assert (summary.done, table.numbers()) == (2, [0, 1, 2])


def run_writes(rig: Rig, shared: Any, write: Callable[[int], object]) -> int:
    """Run jobs of which only 1, 3 and 5 commit, and return the number of acked jobs.

    Job 0 and job 4 return without a commit, job 2 fails, and job 6 only reads.
    """
    import sqlalchemy as sa

    def handle(number: int) -> None:
        if number != 6:
            write(number)
        if number == 2:
            raise mpqueue.Reject("invalid")
        if number % 2:
            shared.commit()
        shared.scalar(sa.text("SELECT 1"))  # The next job continues this transaction.

    rig.q.put_many(range(7))
    return rig.run(handle, processes=1, start_method="fork", max_attempts=1).done


@pytest.mark.parametrize("how", ["cursor", "function", "with"])
def test_every_kind_of_sqlite_write_must_be_committed(rig: Rig, table: Table, how: str) -> None:
    import sqlalchemy as sa

    shared = table.new_session()

    def write(number: int) -> None:
        driver, insert = (
            shared.connection().connection,
            f"INSERT INTO rows (number) SELECT {number}",
        )
        if how == "cursor":
            driver.cursor().execute(insert)
        elif how == "function":
            driver.create_function(f"save{number}", 0, lambda: driver.execute(insert).rowcount)
            shared.scalar(sa.text(f"SELECT save{number}()"))
        else:
            shared.execute(sa.text("BEGIN"))  # sqlite3 does not begin a transaction for WITH.
            shared.execute(sa.text(f"WITH unused AS (SELECT 1) {insert}"))

    assert (run_writes(rig, shared, write), table.numbers()) == (4, [1, 3, 5])


@pytest.mark.parametrize("how", ["copy", "cursor", "with"])
def test_every_kind_of_postgres_write_must_be_committed(
    rig: Rig, postgres: Backend, how: str
) -> None:
    import sqlalchemy as sa
    from sqlalchemy import orm

    engine = sa.create_engine("postgresql+psycopg://", creator=postgres.connect)
    shared = orm.Session(engine)

    def copy(number: int) -> None:
        with shared.connection().connection.cursor().copy("COPY effects FROM STDIN") as rows:
            rows.write_row([number])

    insert = "INSERT INTO effects SELECT {}".format
    writes = {
        "copy": copy,
        "cursor": lambda number: shared.connection().connection.cursor().execute(insert(number)),
        "with": lambda number: shared.execute(sa.text(f"WITH x AS (SELECT 1) {insert(number)}")),
    }
    assert (run_writes(rig, shared, writes[how]), postgres.effects()) == (4, [1, 3, 5])


def test_with_insert_is_a_write_for_a_driver_that_cannot_be_queried(rig: Rig, table: Table) -> None:
    import sqlalchemy as sa
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    shared = AsyncSession(create_async_engine(f"sqlite+aiosqlite:///{table.path}"))

    async def handle(number: int) -> None:
        insert = f"WITH x AS (SELECT {number}) INSERT INTO rows (number) SELECT * FROM x"
        with suppress(sa.exc.OperationalError):  # The previous job's transaction may be open.
            await shared.execute(sa.text("BEGIN"))
        await shared.execute(sa.text(insert))
        if number == 0:
            raise mpqueue.Reject("invalid")
        await shared.commit()

    rig.q.put_many(range(2))
    summary = rig.run(handle, processes=1, start_method="fork", max_attempts=1)
    assert (summary.done, table.numbers()) == (1, [1])


def test_a_failed_statement_does_not_keep_the_write_lock(rig: Rig, table: Table) -> None:
    shared = table.new_session()

    def handle(number: int) -> None:
        if number < 2:
            shared.execute(table.insert.values(id=1, number=number))  # The second one fails.
            shared.commit()
        else:
            with closing(sqlite3.connect(table.path, timeout=0)) as db, db:
                db.execute("INSERT INTO rows (number) VALUES (2)")

    rig.q.put_many(range(3))
    summary = rig.run(handle, processes=1, start_method="fork", max_attempts=1)
    assert (summary.done, table.numbers()) == (2, [0, 2])


def test_a_lost_connection_prevents_the_ack_of_its_writes(rig: Rig, postgres: Backend) -> None:
    import sqlalchemy as sa
    from sqlalchemy.orm import Session

    postgres.admin.execute(
        "CREATE FUNCTION save() RETURNS void LANGUAGE sql AS 'INSERT INTO effects VALUES (1)'"
    )
    postgres.admin.commit()
    engine = sa.create_engine("postgresql+psycopg://", creator=postgres.connect)
    shared = Session(engine)

    def handle(_: int) -> None:
        pid = shared.scalar(sa.text("SELECT pg_backend_pid(), save()"))
        with postgres.connect() as other:
            other.execute("SELECT pg_terminate_backend(%s, 60000)", [pid])

    rig.q.put(1)
    assert rig.run(handle, processes=1, start_method="fork", max_attempts=1).done == 0


def test_a_lost_connection_without_writes_fails_no_job(rig: Rig, postgres: Backend) -> None:
    import sqlalchemy as sa
    from sqlalchemy.orm import Session

    shared = Session(sa.create_engine("postgresql+psycopg://", creator=postgres.connect))
    pids = []

    def handle(number: int) -> None:
        if number == 0:
            pids.append(shared.scalar(sa.text("SELECT pg_backend_pid()")))
        elif number == 1:
            with postgres.connect() as other:
                other.execute("SELECT pg_terminate_backend(%s, 60000)", pids)

    rig.q.put_many(range(3))
    assert rig.run(handle, processes=1, start_method="fork", max_attempts=1).done == 3
