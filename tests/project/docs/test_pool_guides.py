"""Run the guides to worker pools, process pools and web frameworks as a reader would."""

import contextlib
import hashlib
import signal
import sqlite3
from pathlib import Path

import pytest

import mpqueue
from doc_project import Project


@pytest.fixture
def pools(tmp_path: Path) -> Project:
    return Project("worker_pools.md", tmp_path)


@pytest.mark.exhaustive
def test_starting_a_pool(pools: Project, tmp_path: Path) -> None:
    digest = hashlib.sha256((tmp_path / "jobs.py").read_bytes()).hexdigest()
    pools.run(pools.command("mpqueue init spool"))
    assert (tmp_path / "jobs.sha256").read_text() == digest
    printed = pools.run("python -W error run_pool.py").stdout
    assert f"print(summary)  # {printed}" in (tmp_path / "run_pool.py").read_text()


@pytest.mark.exhaustive
def test_the_idempotent_handler(pools: Project, tmp_path: Path) -> None:
    commands = pools.command("mpqueue init payments")
    pools.run(commands)
    pools.write(
        "twice.py",
        "import payments\ndef record(cents):\n    payments.record(cents); payments.record(cents)",
    )
    with mpqueue.Queue(tmp_path / "payments") as q:
        q.put_many([7, "seven"])
        pools.run(commands.splitlines()[-1].replace("payments:record", "twice:record"), status=9)
        assert [letter.attempts for letter in q.dead] == [1]
    with contextlib.closing(sqlite3.connect(tmp_path / "payments.db")) as db:
        assert sorted(db.execute("SELECT cents FROM payments")) == [(7,), (1250,)]


def test_the_handler_retries_while_the_database_is_locked(pools: Project, tmp_path: Path) -> None:
    pools.write(
        "locked.py",
        "import payments, sqlite3\n"
        "def connect():\n"
        "    global other\n"
        "    payments.connect()\n"
        "    payments.db.execute('PRAGMA busy_timeout = 0')\n"
        "    other = sqlite3.connect('payments.db')\n"
        "    other.execute('BEGIN EXCLUSIVE')\n",
    )
    with mpqueue.Queue(tmp_path / "payments", codec="json") as q:
        q.put(7)
    command = "mpqueue work payments payments:record --initializer locked:connect -j 1"
    with pools.start(command) as pool:
        assert "Retry: the database is locked" in pool.stderr.readline()


@pytest.mark.extended
def test_deploying_new_code(pools: Project, tmp_path: Path) -> None:
    pools.write("versions.py", "def old(n): print('old', n)\ndef new(n): print('new', n)\n")
    with (
        mpqueue.Queue(tmp_path / "spool", codec="json") as q,
        pools.start("mpqueue work spool versions:old -j 1") as old,
    ):
        q.put(1)
        assert old.stdout.readline() == "old 1\n"
        with pools.start("mpqueue work spool versions:new -j 1 --wait 10m") as new:
            assert "standing by until the current consumer exits" in new.stderr.readline()
            old.terminate()
            assert old.wait() == 128 + signal.SIGTERM
            q.put(2)
            assert new.stdout.readline() == "new 2\n"


@pytest.mark.extended
@pytest.mark.parametrize(
    "method",
    ["fork", *(pytest.param(m, marks=pytest.mark.exhaustive) for m in ("spawn", "forkserver"))],
)
def test_collecting_results_from_a_process_pool(method: str, tmp_path: Path) -> None:
    project = Project("process_pools.md", tmp_path)
    guard = 'if __name__ == "__main__":\n'
    source = (tmp_path / "squares.py").read_text()
    select = f"    import multiprocessing; multiprocessing.set_start_method({method!r})\n"
    project.write("squares.py", source.replace(guard, guard + select))
    printed = project.run("python -W error squares.py").stdout
    assert sorted(map(int, printed.split())) == [n * n for n in range(100)]
    assert project.run("python -W error squares.py").stdout == ""


@pytest.mark.extended
def test_the_process_pool_example_ends_if_a_worker_dies(tmp_path: Path) -> None:
    project = Project("process_pools.md", tmp_path)
    source = (tmp_path / "squares.py").read_text()
    project.write("squares.py", "import os\n" + source.replace("n * n", "n < 99 or os._exit(1)"))
    assert "BrokenProcessPool" in project.run("python squares.py", status=1).stderr


@pytest.mark.exhaustive
@pytest.mark.parametrize("server", ["gunicorn", "uvicorn"])
def test_a_web_application_feeds_a_pool(server: str, tmp_path: Path) -> None:
    project = Project("web.md", tmp_path)
    project.run("mpqueue init spool --codec json --capacity 1")
    with project.serve(project.command(server)):
        assert project.post("/signups", '{"email": "ada@example.com"}') == 202
        assert project.post("/signups", '{"email": "bob@example.com"}') == 503
    done = project.run(project.command("mpqueue work") + " --until-empty")
    assert done.stdout == "Welcome, ada@example.com\n"


@pytest.mark.extended
def test_the_fastapi_application_can_start_twice(tmp_path: Path) -> None:
    """Each `with TestClient(app):` block runs the lifespan handler in a new event loop."""
    project = Project("web.md", tmp_path)
    project.write(
        "twice.py",
        "import asyncio\n"
        "from fastapi_app import app, lifespan\n"
        "async def main():\n"
        "    async with lifespan(app) as state:\n"
        "        return await state['queue'].put({})\n"
        "print(asyncio.run(main()), asyncio.run(main()))\n",
    )
    assert project.run("python twice.py").stdout == "1 2\n"
