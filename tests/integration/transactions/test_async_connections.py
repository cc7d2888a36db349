"""The check for uncommitted writes covers asyncio programs and asynchronous connections."""

import asyncio
import contextlib
import sqlite3
from pathlib import Path
from typing import Any

import aiosqlite
import pytest

import mpqueue
from databases import Backend
from mpqueue.aio import AsyncQueue

INSERT = "INSERT INTO effects VALUES (1)"


async def connect(backend: Backend) -> Any:
    if backend.kind == "sqlite":
        return await aiosqlite.connect(backend.place)
    import psycopg

    return await psycopg.AsyncConnection.connect(backend.place)


async def with_block(q: Any, db: Any, statement: str, commits: bool) -> None:
    async with q.consumer() as consumer:
        async for item in consumer:
            with item:
                await db.execute(statement)
                if commits:
                    await db.commit()


async def with_task_done(q: Any, db: Any, statement: str, commits: bool) -> None:
    for _ in range(2):
        q.queue.get()
        await db.execute(statement)
        if commits:
            await db.commit()
        q.queue.task_done()


def rows(backend: Backend) -> int:
    return int(backend.admin.execute("SELECT count(*) FROM effects").fetchall()[0][0])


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


@pytest.mark.filterwarnings("ignore:.*task_done:RuntimeWarning")
@pytest.mark.parametrize("consume", [with_block, with_task_done])
@pytest.mark.parametrize(
    ("statement", "commits", "left"),
    [(INSERT, False, 2), (INSERT, True, 0), ("SELECT 1", False, 0)],
)
def test_only_uncommitted_writes_prevent_the_ack(
    backend: Backend, tmp_path: Path, consume: Any, statement: str, commits: bool, left: int
) -> None:
    assert remaining(tmp_path, backend, consume, statement, commits) == left


def test_a_task_that_starts_during_the_block_may_own_the_writes(
    backend: Backend, tmp_path: Path
) -> None:
    async def consume(q: Any, db: Any) -> None:
        async def other() -> None:
            await db.execute(INSERT)
            written.set()
            await acked.wait()
            await db.commit()

        written, acked = asyncio.Event(), asyncio.Event()
        async with q.consumer() as consumer:
            with await consumer.reserve():
                await db.execute("SELECT 1")
                task = asyncio.create_task(other())
                await written.wait()
            acked.set()
            await task

    assert (remaining(tmp_path, backend, consume), rows(backend)) == (1, 1)


def test_an_ignored_duplicate_needs_no_commit(tmp_path: Path) -> None:
    async def consume(q: Any, db: Any) -> None:
        await db.execute("CREATE UNIQUE INDEX once ON effects (n)")
        async with q.consumer() as consumer:
            async for item in consumer:
                with item:
                    if (await db.execute("INSERT OR IGNORE INTO effects VALUES (1)")).rowcount:
                        await db.commit()

    backend = Backend("sqlite", str(tmp_path / "db"))
    with contextlib.closing(backend.admin):
        assert remaining(tmp_path, backend, consume) == 0


def test_a_synchronous_connection_is_checked_in_an_event_loop(tmp_path: Path) -> None:
    async def consume(q: Any, _: Any) -> None:
        db = stack.enter_context(contextlib.closing(sqlite3.connect(backend.place)))
        async with q.consumer() as consumer:
            item = await consumer.reserve()
            with item:
                db.execute(INSERT)

    backend = Backend("sqlite", str(tmp_path / "db"))
    with contextlib.closing(backend.admin), contextlib.ExitStack() as stack:
        assert remaining(tmp_path, backend, consume) == 2


@pytest.mark.parametrize("fails", [False, True])
def test_a_pool_neither_acks_nor_commits_the_writes_that_a_job_leaves(
    backend: Backend, tmp_path: Path, fails: bool
) -> None:
    db: Any = None

    async def start() -> None:
        nonlocal db
        db = await connect(backend)

    async def handle(value: bytes) -> None:
        await db.execute(INSERT)
        if value == b"commits":
            await db.commit()
        elif fails:
            raise ValueError("the job failed after its first write")

    with mpqueue.Queue(tmp_path / "q") as q:
        q.put_many([b"commits", b"forgets", b"commits"])
        pool = mpqueue.WorkerPool(
            q, handle, initializer=start, processes=1, max_attempts=1, start_method="fork"
        )
        summary = pool.run(until_empty=True)
        assert (summary.done, len(q.dead), summary.unclean_exits, rows(backend)) == (2, 1, 0, 2)
