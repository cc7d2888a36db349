"""A worker pool runs handlers that use popular libraries in the usual way."""

import asyncio
import sqlite3
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from pool_rig import Rig
from pool_rig import rig as rig


@pytest.mark.parametrize(("commits", "rows", "unclean_exits"), [(True, 3, 0), (False, 2, 1)])
def test_an_aiosqlite_connection_is_closed_after_the_other_threads(
    rig: Rig, tmp_path: Path, commits: bool, rows: int, unclean_exits: int
) -> None:
    import aiosqlite

    db: Any = None

    async def connect() -> None:
        nonlocal db
        db = await aiosqlite.connect(tmp_path / "db")
        await db.execute("CREATE TABLE effects (n)")
        threading.Thread(target=save_at_exit).start()

    async def save(number: int, commits: bool = True) -> None:
        await db.execute("INSERT INTO effects VALUES (?)", [number])
        if commits:
            await db.commit()

    def save_at_exit() -> None:
        threading.main_thread().join()
        asyncio.run(save(2, commits))

    rig.q.put_many(range(2))
    summary = rig.run(save, initializer=connect, processes=1, start_method="fork")
    assert (summary.done, summary.unclean_exits) == (2, unclean_exits)
    with closing(sqlite3.connect(tmp_path / "db")) as reader:
        assert reader.execute("SELECT count(*) FROM effects").fetchone() == (rows,)


def test_deleting_a_loguru_log_does_not_stop_the_pool(rig: Rig, tmp_path: Path) -> None:
    def handle(number: int) -> None:
        from loguru import logger

        if number == 0:
            logger.add(tmp_path / "log")
        else:
            (tmp_path / "log").unlink()  # Another worker's rotation has the same effect.
        logger.info("job {}", number)

    rig.q.put_many(range(2))
    assert rig.run(handle, processes=1, start_method="fork").done == 2
