"""The check for uncommitted writes covers asyncio programs and asynchronous connections."""

import asyncio
import contextlib
import gc
import os
import socket
import sqlite3
import threading
import time
import weakref
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiosqlite
import pytest

import mpqueue
from databases import Backend
from mpqueue._checks.call_stack import has_other_loop
from mpqueue.aio import AsyncQueue

INSERT = "INSERT INTO effects VALUES (1)"


async def connect(backend: Backend, **options: Any) -> Any:
    if backend.kind == "sqlite":
        return await aiosqlite.connect(backend.place, **options)
    import psycopg

    return await psycopg.AsyncConnection.connect(backend.place, **options)


def engine_for(backend: Backend) -> Any:
    from sqlalchemy.ext.asyncio import create_async_engine

    driver = "sqlite+aiosqlite:///x" if backend.kind == "sqlite" else "postgresql+psycopg://"
    return create_async_engine(driver, async_creator=lambda: connect(backend))


def remaining(path: Path, backend: Backend, consume: Any, *arguments: object) -> int:
    """Run `consume` on a queue with two items, and return the number of items that remain."""

    async def main() -> None:
        async with contextlib.AsyncExitStack() as stack:
            q = await stack.enter_async_context(AsyncQueue(mpqueue.Queue(path / "q")))
            db = await connect(backend)
            stack.push_async_callback(db.close)  # psycopg's `async with db:` would commit.
            await q.put_many([b"1", b"2"])
            await q.seal()
            with contextlib.suppress(mpqueue.UnsettledItem):
                await consume(q, db, *arguments)

    asyncio.run(main())
    with mpqueue.Queue(path / "q") as q:
        return len(q)


@contextlib.asynccontextmanager
async def background(work: Any = None) -> AsyncIterator[None]:
    """Run a second task, which awaits `work` and then stays alive until the block ends."""

    async def run() -> None:
        if work:
            await work
        started.set()
        await asyncio.Event().wait()

    started = asyncio.Event()
    task = asyncio.create_task(run())
    await started.wait()
    yield
    task.cancel()


async def only_task(q: Any, db: Any, _: Backend, statement: str, commits: bool) -> None:
    async with q.consumer() as consumer:
        async for item in consumer:
            with item:
                await db.execute(statement)
                if commits:
                    await db.commit()


async def task_done(q: Any, db: Any, _: Backend, statement: str, commits: bool) -> None:
    for _index in range(2):
        q.queue.get()
        await db.execute(statement)
        if commits:
            await db.commit()
        q.queue.task_done()


async def save(db: Any, statement: str, commits: bool) -> None:
    await db.execute(statement)
    if commits:
        await db.commit()


async def session(q: Any, _: Any, backend: Backend, statement: str, commits: bool) -> None:
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import AsyncSession

    engine = engine_for(backend)
    try:
        async with AsyncSession(engine) as db, q.consumer() as consumer:
            async for item in consumer:
                with item:
                    await save(db, text(statement), commits)
    finally:
        await engine.dispose()


@pytest.mark.filterwarnings("ignore:.*task_done:RuntimeWarning")
@pytest.mark.parametrize(
    "consume", [only_task, task_done, pytest.param(session, marks=pytest.mark.extended)]
)
@pytest.mark.parametrize(
    ("statement", "commits", "left"),
    [(INSERT, False, 2), (INSERT, True, 0), ("SELECT 1", False, 0)],
)
def test_only_uncommitted_writes_prevent_the_ack(
    backend: Backend, tmp_path: Path, consume: Any, statement: str, commits: bool, left: int
) -> None:
    assert remaining(tmp_path, backend, consume, backend, statement, commits) == left


def test_a_write_through_a_cursor_prevents_the_ack(backend: Backend, tmp_path: Path) -> None:
    async def consume(q: Any, db: Any) -> None:
        cursor = await db.cursor() if backend.kind == "sqlite" else db.cursor()
        await only_task(q, cursor, backend, INSERT, commits=False)

    assert remaining(tmp_path, backend, consume) == 2


def test_an_enclosing_transaction_is_checked_despite_other_tasks(
    postgres: Backend, tmp_path: Path
) -> None:
    async def consume(q: Any, db: Any) -> None:
        async with q.consumer() as consumer, background(), db.transaction():
            item = await consumer.reserve()
            with item:
                await db.execute(INSERT)

    assert remaining(tmp_path, postgres, consume) == 2


@pytest.mark.extended
def test_the_transaction_of_an_engine_is_checked_despite_other_tasks(
    backend: Backend, tmp_path: Path
) -> None:
    from sqlalchemy import text

    async def consume(q: Any, _: Any) -> None:
        engine = engine_for(backend)
        try:
            async with q.consumer() as consumer, background(), engine.begin() as db:
                item = await consumer.reserve()
                with item:
                    await db.execute(text(INSERT))
        finally:
            await engine.dispose()

    assert remaining(tmp_path, backend, consume) == 2


@pytest.mark.parametrize(("commits", "left"), [(False, 2), (True, 0)])
def test_a_private_connection_is_checked_despite_other_tasks(
    sqlite: Backend, tmp_path: Path, commits: bool, left: int
) -> None:
    async def consume(q: Any, _: Any) -> None:
        async with aiosqlite.connect(sqlite.place) as db, q.consumer() as consumer, background():
            async for item in consumer:
                with item:
                    await save(db, INSERT, commits)

    assert remaining(tmp_path, sqlite, consume) == left


def test_a_connection_that_another_task_was_given_is_not_private(
    sqlite: Backend, tmp_path: Path
) -> None:
    async def consume(q: Any, _: Any) -> None:
        async with aiosqlite.connect(sqlite.place) as db, q.consumer() as consumer:
            item = await consumer.reserve()
            work = save(db, INSERT, commits=False)
            with item:
                await db.execute("SELECT 1")
                async with contextlib.AsyncExitStack() as stack:
                    await stack.enter_async_context(background(work))
                    other = stack.pop_all()
            await other.aclose()

    assert remaining(tmp_path, sqlite, consume) == 1


def test_a_canceled_query_does_not_block_the_ack(sqlite: Backend, tmp_path: Path) -> None:
    started, acked = threading.Event(), threading.Event()

    async def consume(q: Any, db: Any) -> None:
        await db.create_function("slow", 0, lambda: started.set() or acked.wait())
        async with q.consumer() as consumer:
            item = await consumer.reserve()
            with item:
                query = asyncio.ensure_future(db.execute("SELECT slow()"))
                await asyncio.to_thread(started.wait)
                query.cancel()
                await asyncio.wait([query])
        acked.set()

    assert remaining(tmp_path, sqlite, consume) == 1


@pytest.mark.extended
def test_an_invalidated_session_does_not_prevent_the_ack(sqlite: Backend, tmp_path: Path) -> None:
    from sqlalchemy.ext.asyncio import AsyncSession

    async def consume(q: Any, _: Any) -> None:
        async with AsyncSession(engine_for(sqlite)) as db, q.consumer() as consumer:
            item = await consumer.reserve()
            with item:
                await (await db.connection()).invalidate()  # Canceling a query has this effect.

    assert remaining(tmp_path, sqlite, consume) == 1


def test_the_check_does_not_keep_a_connection_alive(sqlite: Backend, tmp_path: Path) -> None:
    """The thread of an unclosed connection would otherwise keep the program from exiting."""

    async def consume(q: Any, _: Any) -> None:
        references = [await aiosqlite.connect(sqlite.place)]
        await only_task(q, references[0], sqlite, "SELECT 1", commits=False)
        thread = references[0]._thread
        with pytest.warns(ResourceWarning, match="deleted before being closed"):
            references.clear()
        await asyncio.to_thread(thread.join)

    assert remaining(tmp_path, sqlite, consume) == 0


def test_the_search_for_event_loops_does_not_keep_its_callers_alive() -> None:
    def search() -> weakref.ref[Any]:
        local = threading.Event()
        has_other_loop()
        return weakref.ref(local)

    gc.collect()  # This makes a chance collection unlikely.
    assert search()() is None


def test_a_task_that_was_given_the_connection_may_own_the_writes(
    postgres: Backend, tmp_path: Path
) -> None:
    async def consume(q: Any, _: Any) -> None:
        db = await connect(postgres)
        async with db, q.consumer() as consumer, background(save(db, INSERT, commits=False)):
            async for item in consumer:
                with item:
                    await db.execute("SELECT 1")

    assert (remaining(tmp_path, postgres, consume), postgres.effects()) == (0, [1])


@pytest.mark.parametrize("other", ["task", "thread"])
def test_code_that_starts_during_the_block_may_own_the_writes(
    sqlite: Backend, tmp_path: Path, other: str
) -> None:
    written, acked = threading.Event(), threading.Event()

    async def write(db: Any) -> None:
        await db.execute(INSERT)
        written.set()
        await asyncio.to_thread(acked.wait)
        await db.commit()

    async def consume(q: Any, db: Any) -> None:
        loop = asyncio.get_running_loop()
        async with q.consumer() as consumer:
            item = await consumer.reserve()
            try:
                with item:
                    await db.execute("SELECT 1")
                    if other == "task":
                        writer: Any = asyncio.create_task(write(db))
                    else:
                        writer = loop.run_in_executor(None, asyncio.run, write(db))
                    await asyncio.to_thread(written.wait)
            finally:
                acked.set()
                await writer

    assert (remaining(tmp_path, sqlite, consume), sqlite.effects()) == (1, [1])


@pytest.mark.parametrize("how", ["duplicate", "committed", "temporary"])
def test_an_open_transaction_without_durable_changes_is_allowed(
    sqlite: Backend, tmp_path: Path, how: str
) -> None:
    # This process also holds the write lock of an unrelated database.
    unrelated = sqlite3.connect(tmp_path / "unrelated")
    unrelated.execute("BEGIN IMMEDIATE")
    sqlite.admin.executescript(f"CREATE UNIQUE INDEX once ON effects (n); {INSERT}")
    statements = {
        "duplicate": "INSERT OR IGNORE INTO effects VALUES (1)",
        "committed": "UPDATE effects SET n = n + 1",
        "temporary": "INSERT INTO scratch VALUES (1)",
    }

    async def consume(q: Any, _: Any) -> None:
        async with aiosqlite.connect(sqlite.place, autocommit=False) as db:
            await db.execute("CREATE TEMPORARY TABLE scratch (n)")
            await only_task(q, db, sqlite, statements[how], commits=how == "committed")

    with contextlib.closing(unrelated):
        assert remaining(tmp_path, sqlite, consume) == 0


def test_a_synchronous_connection_is_checked_in_an_event_loop(
    sqlite: Backend, tmp_path: Path
) -> None:
    async def consume(q: Any, _: Any) -> None:
        async with q.consumer() as consumer:
            item = await consumer.reserve()
            with item:
                sqlite.admin.execute(INSERT)

    assert remaining(tmp_path, sqlite, consume) == 2


@pytest.mark.parametrize("family", ["tcp", "unix"])
def test_a_tunnel_in_the_event_loop_causes_no_deadlock(
    postgres: Backend, tmp_path: Path, family: str
) -> None:
    info = postgres.admin.info
    is_unix = info.host.startswith("/")
    address = f"{info.host}/.s.PGSQL.{info.port}" if is_unix else (info.host, info.port)
    upstream = socket.socket(socket.AF_UNIX if is_unix else socket.AF_INET)
    upstream.connect(address)

    class Tunnel(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            loop = asyncio.get_running_loop()
            loop.add_reader(upstream, lambda: transport.write(upstream.recv(65536)))

        def data_received(self, data: bytes) -> None:
            upstream.sendall(data)

    async def consume(q: Any, _: Any) -> None:
        loop = asyncio.get_running_loop()
        if family == "tcp":
            server = await loop.create_server(Tunnel, "127.0.0.1")
            host, port = server.sockets[0].getsockname()
        else:
            host, port = f"@mpqueue-tunnel-{os.getpid()}", 1  # An abstract socket.
            server = await loop.create_unix_server(Tunnel, f"\0{host[1:]}/.s.PGSQL.1")
        db = await connect(postgres, host=host, port=port)
        await only_task(q, db, postgres, "SELECT 1", commits=False)
        loop.remove_reader(upstream)
        await db.close()
        server.close()
        server.abort_clients()

    with upstream:
        assert remaining(tmp_path, postgres, consume) == 0


def run_pool(path: Path, handle: Any, start: Any, *values: bytes) -> tuple[int, int, int]:
    """Run one worker, and return the numbers of acks, dead letters and unclean exits."""
    with mpqueue.Queue(path / "q") as q:
        q.put_many(values)
        summary = mpqueue.WorkerPool(
            q, handle, initializer=start, processes=1, max_attempts=1, start_method="fork"
        ).run(until_empty=True)
        return summary.done, len(q.dead), summary.unclean_exits


@pytest.mark.extended
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("interface", ["driver", "session"])
def test_a_pool_neither_acks_nor_commits_the_writes_that_a_job_leaves(
    backend: Backend, tmp_path: Path, fails: bool, interface: str
) -> None:
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import AsyncSession

    db: Any = None

    async def start() -> None:
        nonlocal db
        db = await connect(backend) if interface == "driver" else AsyncSession(engine_for(backend))

    async def handle(value: bytes) -> None:
        await db.execute(INSERT if interface == "driver" else text(INSERT))
        if value == b"commits":
            await db.commit()
            return
        # A later statement that changes nothing must not hide the INSERT.
        delete = "DELETE FROM effects WHERE n = 2"
        await db.execute(delete if interface == "driver" else text(delete))
        if fails:
            raise ValueError("the job failed after its first write")

    assert run_pool(tmp_path, handle, start, b"commits", b"forgets", b"commits") == (2, 1, 0)
    assert backend.effects() == [1, 1]


def test_a_background_task_of_a_worker_may_own_the_writes(backend: Backend, tmp_path: Path) -> None:
    db: Any = None
    tasks, started, written = [], asyncio.Event(), asyncio.Event()

    async def start() -> None:
        nonlocal db
        db = await connect(backend)
        tasks.append(asyncio.create_task(audit()))

    async def audit() -> None:
        await started.wait()
        await db.execute(INSERT)
        written.set()
        try:
            await asyncio.Event().wait()
        finally:
            await db.commit()

    async def handle(_: bytes) -> None:
        await db.execute("SELECT 1")
        started.set()
        await written.wait()

    assert run_pool(tmp_path, handle, start, b"first", b"second") == (2, 0, 0)
    assert backend.effects() == [1]


def test_a_worker_exits_cleanly_during_a_background_query(sqlite: Backend, tmp_path: Path) -> None:
    canceled, tasks = threading.Event(), []

    async def start() -> None:
        loop, db = asyncio.get_running_loop(), await connect(sqlite)

        def slow() -> None:
            # End the query after the loop has closed, unless the worker waits for the query.
            canceled.wait()
            while not loop.is_closed() and db._tx.empty():
                time.sleep(0.001)

        await db.create_function("slow", 0, slow)
        tasks.append((db, task := asyncio.ensure_future(db.execute("SELECT slow()"))))
        task.add_done_callback(lambda _: canceled.set())

    async def handle(_: bytes) -> None:
        pass

    assert run_pool(tmp_path, handle, start, b"") == (1, 0, 0)
