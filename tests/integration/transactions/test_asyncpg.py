"""An item is not acked inside an asyncpg transaction that commits later."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import asyncpg
import pytest

import mpqueue
from databases import Backend
from mpqueue.aio import AsyncQueue

INSERT = "INSERT INTO effects VALUES (1)"


async def plain(consumer: Any, address: dict[str, Any], item_first: bool) -> None:
    db = await asyncpg.connect(**address)
    try:
        await use_connection(await consumer.reserve(), db, item_first)
    finally:
        await db.close()


async def pooled(consumer: Any, address: dict[str, Any], item_first: bool) -> None:
    async with asyncpg.create_pool(min_size=1, **address) as pool, pool.acquire() as db:
        await use_connection(await consumer.reserve(), db, item_first)


async def use_connection(item: Any, db: Any, item_first: bool) -> None:
    if item_first:
        with item:
            async with db.transaction():
                await db.execute(INSERT)
    else:
        async with db.transaction():
            with item:
                await db.execute(INSERT)


async def session(consumer: Any, address: dict[str, Any], item_first: bool) -> None:
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

    engine = create_async_engine("postgresql+asyncpg://", connect_args=address)
    sessions, item = async_sessionmaker(engine), await consumer.reserve()
    try:
        if item_first:
            with item:
                async with sessions.begin() as db:
                    await db.execute(text(INSERT))
        else:
            async with sessions.begin() as db:
                with item:
                    await db.execute(text(INSERT))
    finally:
        await engine.dispose()


def remaining(path: Path, postgres: Backend, consume: Any, *arguments: object) -> int:
    """Run `consume` on a queue with one item, and return the number of items that remain."""
    info = postgres.admin.info
    address = {"host": info.host, "port": info.port, "user": info.user, "database": info.dbname}
    address["server_settings"] = {"search_path": info.options.rpartition("=")[2]}

    async def main() -> int:
        async with AsyncQueue(mpqueue.Queue(path / "q")) as q, q.consumer() as consumer:
            await q.put(b"job")
            with contextlib.suppress(mpqueue.UnsettledItem):
                await consume(consumer, address, *arguments)
            return len(q.queue)

    return asyncio.run(main())


@pytest.mark.parametrize(
    "consume", [plain, pooled, pytest.param(session, marks=pytest.mark.extended)]
)
@pytest.mark.parametrize(("item_first", "expected"), [(True, (0, [1])), (False, (1, []))])
def test_the_item_is_acked_only_after_the_commit(
    postgres: Backend, tmp_path: Path, consume: Any, item_first: bool, expected: object
) -> None:
    assert (remaining(tmp_path, postgres, consume, item_first), postgres.effects()) == expected


@pytest.mark.extended
def test_a_session_that_has_only_read_allows_the_ack(postgres: Backend, tmp_path: Path) -> None:
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    async def consume(consumer: Any, address: dict[str, Any]) -> None:
        engine = create_async_engine("postgresql+asyncpg://", connect_args=address)
        item = await consumer.reserve()
        async with AsyncSession(engine) as db:
            with item:
                await db.execute(text("SELECT 1"))
        await engine.dispose()

    assert remaining(tmp_path, postgres, consume) == 0


@pytest.mark.parametrize("readonly", [False, True])
def test_a_transaction_that_cannot_contain_the_work_allows_the_ack(
    postgres: Backend, tmp_path: Path, readonly: bool
) -> None:
    async def consume(consumer: Any, address: dict[str, Any]) -> None:
        db, item = await asyncpg.connect(**address), await consumer.reserve()
        async with db.transaction(readonly=readonly):
            await db.execute("SELECT pg_advisory_xact_lock(1)")
            with item:
                if readonly:
                    await db.execute("SELECT 1")
        await db.close()

    assert remaining(tmp_path, postgres, consume) == 0
