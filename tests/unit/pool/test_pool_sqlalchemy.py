"""The uncommitted SQLAlchemy changes of a job are neither acked nor committed by the next job."""

import asyncio
import gc
import sqlite3
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import forked
import mpqueue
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


@pytest.mark.parametrize("how", ["function", "driver", "thread"])
def test_a_failure_does_not_roll_back_the_changes_of_an_acked_job(
    rig: Rig, table: Table, how: str
) -> None:
    import sqlalchemy as sa

    shared = table.new_session()

    def handle(number: int) -> None:
        insert = "INSERT INTO rows (number) VALUES (0)"
        if number == 0 and how == "function":
            driver = shared.connection().connection
            driver.create_function("save", 0, lambda: driver.execute(insert).rowcount)
            shared.scalar(sa.text("SELECT save()"))
        elif number == 0 and how == "driver":
            shared.connection().connection.execute(insert)
        elif number == 0:
            (thread := threading.Thread(target=shared.execute, args=[sa.text(insert)])).start()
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
