"""The checks that precede an ack also cover the names that a lazy import provides."""

import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import mpqueue

pytestmark = pytest.mark.skipif(sys.version_info < (3, 15), reason="requires Python 3.15")

HELPERS = """
import sqlite3, threading
from concurrent.futures import ThreadPoolExecutor

file, executor = open("out", "ab"), ThreadPoolExecutor()
db = sqlite3.connect("db")
db.execute("CREATE TABLE IF NOT EXISTS t (x)")

def write(value):
    file.write(value)

def insert(value):
    db.execute("INSERT INTO t VALUES (?)", [value])

def hang(value):
    threading.Event().wait()
"""
CONSUMER = """
import os, signal, mpqueue
{imports}
with mpqueue.Queue("q") as q, q.consumer() as consumer:
    try:
        for item in consumer.drain():
            with item:
                {statement}
    except mpqueue.UnsettledItem:
        pass
    os.kill(os.getpid(), signal.SIGKILL)
"""
# Each entry has the interpreter's options, the import statements and the prefix of a helper's name.
IMPORTS = {
    "names": ([], "lazy from app.helpers import executor, file, hang, insert, write", ""),
    "module": ([], "lazy from app import helpers", "helpers."),
    "submodule": ([], "lazy import app.helpers\nlazy import app.facade", "app.helpers."),
    "nested": ([], "lazy import app.inner.tools", "app.inner.tools."),
    "reexported": ([], "import app.facade", "app.facade."),
    "option": (["-X", "lazy_imports=all"], "import app.helpers", "app.helpers."),
}


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("app/inner").mkdir(parents=True)
    Path("app/__init__.py").touch()
    Path("app/inner/__init__.py").touch()
    Path("app/inner/tools.py").write_text(HELPERS)
    Path("app/helpers.py").write_text(HELPERS)
    Path("app/facade.py").write_text(
        "lazy from .helpers import executor, file, hang, insert, write"
    )
    with mpqueue.Queue("q") as q:
        q.put_many([b"a", b"b"])


def consume(options: list[str], imports: str, statement: str) -> int:
    """Run a consumer that is killed after its loop, and return the number of items that remain."""
    Path("main.py").write_text(CONSUMER.format(imports=imports, statement=statement))
    assert subprocess.run([sys.executable, *options, "main.py"]).returncode == -signal.SIGKILL
    with mpqueue.Queue("q") as q:
        return len(q)


@pytest.mark.each_value
@pytest.mark.parametrize("style", IMPORTS)
@pytest.mark.parametrize("call", ["write", "file.write"])
def test_a_file_is_flushed_before_the_ack(style: str, call: str) -> None:
    options, imports, prefix = IMPORTS[style]
    consume(options, imports, f"{prefix}{call}(item.value)")
    assert Path("out").read_bytes() == b"ab"


@pytest.mark.extended
@pytest.mark.parametrize("style", IMPORTS)
@pytest.mark.parametrize("call", ["{0}insert(", "{0}executor.submit({0}hang, "])
def test_unfinished_work_is_not_acked(style: str, call: str) -> None:
    options, imports, prefix = IMPORTS[style]
    statement = f"{call.format(prefix)}item.value)\n            q.flush()"
    assert consume(options, imports, statement) == 2


def test_an_import_in_an_unused_branch_does_not_run() -> None:
    Path("unused.py").write_text("open('imported', 'w').close()")
    statement = "write(item.value) if item.value else unused.save(item.value)"
    consume([], "lazy import unused\nlazy from app.helpers import write", statement)
    assert (Path("out").read_bytes(), Path("imported").exists()) == (b"ab", False)


def test_an_import_that_a_later_item_completes_is_checked() -> None:
    consume([], IMPORTS["names"][1], "item.value == b'b' and write(item.value)")
    assert Path("out").read_bytes() == b"b"


def test_a_file_that_is_only_an_argument_is_flushed() -> None:
    Path("logs.py").write_text("log = open('out', 'a')")
    consume([], "lazy from logs import log", "print(item.value, file=log)")
    assert Path("out").read_text() == "b'a'\nb'b'\n"


# Each program calls handle() for one item, and is killed if it survives the ack.
PROGRAMS = {
    "block": "with q.consumer() as consumer, consumer.reserve() as item:\n    handle(item.value)",
    "task_done": "value = q.get()\nhandle(value)\nq.task_done()",
    "inbox": (
        "consumer = q.consumer()\ndb = sqlite3.connect('inbox')\n"
        "db.execute('PRAGMA synchronous=EXTRA')\ninbox = Inbox(db, consumer)\n"
        "item = consumer.reserve()\nwith inbox.once(item):\n    handle(item.value)"
    ),
}
JOBS = """
import os
lazy import configured

def handle(value):
    os.environ["OUT"] = "chosen"
    configured.{}(value)
"""


def run_job(program: str, helper: str) -> subprocess.CompletedProcess[str]:
    """Process one item with a helper whose module reads a setting that the job makes."""
    Path("configured.py").write_text(
        "import os" + HELPERS.replace('"out"', 'os.environ.get("OUT", "default")')
    )
    Path("jobs.py").write_text(JOBS.format(helper))
    Path("main.py").write_text(
        "import os, sqlite3, mpqueue\nfrom mpqueue.inbox import Inbox\nfrom jobs import handle\n"
        f"q = mpqueue.Queue('q')\n{PROGRAMS[program]}\nos.kill(os.getpid(), 9)"
    )
    return subprocess.run([sys.executable, "main.py"], capture_output=True, text=True)


@pytest.mark.each_value
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_module_is_imported_after_the_job_has_configured_it(program: str) -> None:
    done = run_job(program, "write")
    assert done.returncode == -signal.SIGKILL, done.stderr
    assert (Path("chosen").read_bytes(), Path("default").exists()) == (b"a", False)


@pytest.mark.each_value
@pytest.mark.parametrize("program", PROGRAMS)
def test_the_job_that_completes_an_import_must_commit(program: str) -> None:
    assert "uncommitted writes" in run_job(program, "insert").stderr


@pytest.mark.parametrize("call", ["insert(value)", "executor.submit(hang, value)"])
def test_a_pool_does_not_ack_unfinished_work(call: str) -> None:
    Path("jobs.py").write_text(f"{IMPORTS['names'][1]}\ndef handle(value):\n    {call}\n")
    command = ["work", "q", "jobs:handle", "-j1", "--until-empty", "--max-attempts", "1"]
    done = subprocess.run([sys.executable, "-m", "mpqueue", *command], capture_output=True)
    with mpqueue.Queue("q") as q:
        assert len(q) + len(q.dead) == 2, done.stderr


def test_a_worker_imports_a_module_after_the_job_has_configured_it() -> None:
    run_job("block", "write")
    command = [sys.executable, "-m", "mpqueue", "work", "q", "jobs:handle", "--until-empty"]
    subprocess.run(command, check=True)
    assert Path("chosen").read_bytes().endswith(b"b")
    assert not Path("default").exists()


RETRIED = """
import contextlib, mpqueue
lazy from app.helpers import db

def save(fails):
    db.execute("CREATE UNIQUE INDEX IF NOT EXISTS once ON t (x)")
    db.execute("INSERT OR IGNORE INTO t VALUES (1)")
    if fails:
        raise ConnectionError

def block(q):
    with q.consumer() as consumer:
        for fails in True, False:
            with contextlib.suppress(ConnectionError), consumer.reserve():
                save(fails)

def entered(q):
    q.get()
    with db:
        [save][0](False)
        q.task_done()
"""


@pytest.mark.each_value
@pytest.mark.parametrize("consume", ["block", "entered"])
def test_writes_that_precede_the_repeated_search_prevent_the_ack(consume: str) -> None:
    Path("main.py").write_text(f"{RETRIED}\n{consume}(mpqueue.Queue('q'))")
    done = subprocess.run([sys.executable, "main.py"], capture_output=True, text=True)
    assert "uncommitted writes" in done.stderr


def test_a_pool_rolls_back_the_failed_job_that_completed_an_import() -> None:
    Path("jobs.py").write_text(
        "lazy from app.helpers import db, insert\ndef handle(value):\n"
        "    if value != b'a':\n        insert(value)\n"
        "        assert value != b'b'\n        db.commit()"
    )
    with mpqueue.Queue("q") as q:
        q.put(b"c")
    command = ["work", "q", "jobs:handle", "-j1", "--until-empty", "--max-attempts", "1"]
    subprocess.run([sys.executable, "-m", "mpqueue", *command])
    with closing(sqlite3.connect("db")) as db:
        assert db.execute("SELECT x FROM t").fetchall() == [(b"c",)]
