"""A worker pool runs handlers that use popular libraries in the usual way."""

import _thread
import asyncio
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import mpqueue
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


def test_a_job_can_limit_its_time_with_interrupt_main(rig: Rig) -> None:
    def handle(_: int) -> None:
        with pytest.raises(KeyboardInterrupt):
            _thread.interrupt_main()
        signal.raise_signal(signal.SIGINT)  # A real signal is still disregarded.

    rig.q.put(1)
    assert rig.run(handle, start_method="fork", max_attempts=1).done == 1


def test_interrupt_main_does_not_interrupt_the_report_of_a_failure(rig: Rig) -> None:
    class LateError(Exception):
        def __str__(self) -> str:
            _thread.interrupt_main()  # This acts like a timer that the job has not canceled.
            return "the real cause"

    def handle(_: int) -> None:
        raise LateError

    rig.q.put(1)
    rig.run(handle, start_method="fork", max_attempts=1)
    assert ["the real cause" in letter.last_failure for letter in rig.q.dead] == [True]


def test_a_job_can_delete_a_scratch_file_that_it_keeps_open(rig: Rig) -> None:
    logs = []

    def handle(_: int) -> None:
        with tempfile.TemporaryDirectory() as directory:
            logs.append(open(f"{directory}/log", "w"))
            logs[-1].write("converting")

    rig.q.put_many(range(2))
    assert rig.run(handle, processes=1, start_method="fork").done == 2


def test_the_failure_of_a_job_says_that_its_exception_was_returned(
    rig: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    rig.q.put(1)
    assert rig.run(lambda _: (9, [ValueError()]), start_method="fork", max_attempts=1).done == 0
    assert "the function returned this exception" in caplog.text


def test_the_children_of_a_job_keep_the_default_action_of_sigterm(tmp_path: Path) -> None:
    """A Python signal handler would keep terminate() from stopping a child that runs C code."""
    (tmp_path / "jobs.py").write_text("""
import multiprocessing, signal

def run(_):
    with multiprocessing.Pool(1) as pool:
        assert pool.apply(signal.getsignal, [signal.SIGTERM]) == signal.SIG_DFL
""")
    with mpqueue.Queue(tmp_path / "q") as q:
        q.put(b"job")
        # Run the console script, which multiprocessing imports again in each child.
        command = [Path(sys.executable).with_name("mpqueue"), "work", "q", "jobs:run"]
        subprocess.run([*command, "--until-empty", "--max-attempts=1"], cwd=tmp_path, check=True)
        assert (len(q), len(q.dead)) == (0, 0)
