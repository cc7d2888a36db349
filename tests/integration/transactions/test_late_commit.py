"""An item is not acked while the transaction of an enclosing block has uncommitted writes."""

import contextlib
import gc
import runpy
import sqlite3
import textwrap
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue, RunPython
from databases import Backend
from mpqueue._checks import late_commit, postgres_state
from mpqueue._util import sqlite_locks
from mpqueue.inbox import Inbox
from mpqueue.otel import Traced
from mpqueue.stores import MemoryStore, StoreQueue

PROGRAM = """
import contextlib, functools, sqlite3, tempfile, threading, types
import sqlalchemy as sa
from sqlalchemy import orm

INSERT = "INSERT INTO effects VALUES (1)"

class Base(orm.DeclarativeBase):
    pass

class Effect(Base):
    __tablename__ = "effects"
    n = sa.Column(sa.Integer, primary_key=True, autoincrement=False)

def main(consumer, traced, db, engine):
    @contextlib.contextmanager
    def scope():
        with orm.Session(engine) as session, session.begin():
            yield session

    def save():
        db.execute(INSERT)

    def store():
        save()
        db.commit()

    self = types.SimpleNamespace(db=db)
    lock, local, shards = threading.Lock(), threading.local(), [db]
    local.db, cached = db, functools.cache(lambda: db)
{}
"""
INSERT = "INSERT INTO effects VALUES (1)"
RESERVE = "item = consumer.reserve()\n"
REFUSED = [
    RESERVE + "with db, item: save()",
    RESERVE + "with (\n self.db,\n lock,\n item,\n): save()",
    RESERVE + "with db, traced.process(item): save()",
    RESERVE + "with contextlib.closing(db.cursor()), db:\n with item: store(); save()",
    RESERVE + "with engine.begin() as connection, item: connection.execute(sa.text(INSERT))",
    RESERVE + "with scope() as session, item: session.add(Effect(n=1))",
    RESERVE + "with scope() as session, item: session.add(Effect(n=1)); session.flush()",
    RESERVE + "with orm.Session(engine) as s, s.begin(), item: s.execute(sa.text(INSERT))",
    RESERVE + "with orm.Session(binds={Effect: engine}) as s, s.begin(), item:\n"
    " s.add(Effect(n=1)); s.flush()",
    "with db, consumer.reserve() as item: save()",
    "with db, consumer.reserve_buffer(1) as batch: save()",
    "with db:\n for item in consumer.drain():\n  with item: save()",
]
# A PostgreSQL connection would count as shared here, because pytest may run other threads.
REFUSED_WITH_SQLITE = [
    RESERVE + "try:\n with item: local.db.execute(INSERT)\nfinally: db.rollback()",
    RESERVE + "try:\n with item: cached().execute(INSERT)\nfinally: db.rollback()",
]
ACCEPTED = [
    RESERVE + "with item: local.db.execute(INSERT); local.db.commit()",
    RESERVE + "with item: shards[0].execute(INSERT)\ndb.commit()",
    RESERVE + "with item, db: save()",
    RESERVE + "with item, db, lock: save()",
    RESERVE + "with item:\n with db, lock: save()",
    RESERVE + "with lock, item: store()",
    RESERVE + "with orm.Session(sa.create_engine('sqlite:////missing/db')) as s, s.begin(), item:\n"
    " store()",
    RESERVE + "with db, item: store(); db.execute('SELECT * FROM effects').fetchall()",
    RESERVE + "with scope() as session, item: store(); session.get(Effect, 1).n = 1",
    RESERVE + "with engine.begin() as c, item: store(); c.execute(sa.text('SELECT 1'))",
    RESERVE + "with tempfile.TemporaryFile() as file, item: store(); file.write(b'1')",
    RESERVE + "with contextlib.closing(sqlite3.connect(':memory:')) as m, m, item:\n"
    " store(); m.execute('CREATE TABLE effects (n)'); m.execute(INSERT)",
    RESERVE + "with db: save()\nwith item: pass",
    RESERVE + "with item, contextlib.closing(db) as db: store()",
    RESERVE + "with engine.begin() as c: pass\nwith item, engine.begin() as c: store()",
    RESERVE + "with orm.Session(binds={Base: engine}) as s, item: store(); s.get(Effect, 1)",
    "with db:\n for item in consumer.drain():\n  with item: store()",
    "with db:\n for item in consumer.drain():\n  with item: save(); item.ack()",
]


@pytest.mark.parametrize("kind", ["queue", "store"])
def test_a_block_is_refused_only_if_it_leaves_writes_to_an_outer_transaction(
    backend: Backend, tmp_path: Path, kind: str
) -> None:
    sqlalchemy = pytest.importorskip("sqlalchemy")
    url = "sqlite://" if backend.kind == "sqlite" else "postgresql+psycopg://"
    engine = sqlalchemy.create_engine(url, creator=backend.connect, poolclass=sqlalchemy.NullPool)
    q: Any = mpqueue.Queue(tmp_path / "q") if kind == "queue" else StoreQueue(MemoryStore())
    refused = REFUSED + (REFUSED_WITH_SQLITE if backend.kind == "sqlite" else [])
    with contextlib.closing(q), q.consumer() as consumer:
        for number, block in enumerate(refused + ACCEPTED):
            if kind == "store" and "reserve_buffer" in block:
                continue
            script = tmp_path / f"program{number}.py"
            script.write_text(PROGRAM.format(textwrap.indent(block, "    ")))
            q.put(b"1")
            main, refusal = runpy.run_path(str(script))["main"], ""
            try:
                main(consumer, Traced(q), backend.connect(), engine)
            except mpqueue.UnsettledItem as error:
                refusal = str(error)
            if block in refused:
                assert ("uncommitted writes" in refusal, len(q)) == (True, 1), block
                consumer.reserve().ack()
            else:
                assert (refusal, backend.effects(), len(q)) == ("", [1], 0), block
            backend.admin.execute("DELETE FROM effects")
            backend.admin.commit()


@pytest.mark.parametrize("threads", [1, 2])
def test_a_savepoint_is_not_taken_for_a_commit(
    postgres: Backend, run_python: RunPython, tmp_path: Path, threads: int
) -> None:
    """With a second thread, the open transaction could be that thread's, so the item is acked."""
    (script := tmp_path / "program.py").write_text(
        textwrap.dedent(f"""
            import threading, mpqueue, psycopg
            if {threads} > 1:
                threading.Thread(target=threading.Event().wait, daemon=True).start()
            db = psycopg.connect({postgres.place!r})
            db.execute("SELECT 1")
            with mpqueue.Queue({str(tmp_path / "q")!r}) as q, q.consumer() as consumer:
                q.put(b"1")
                try:
                    with consumer.reserve(), db.transaction():
                        db.execute("INSERT INTO effects VALUES (1)")
                except mpqueue.UnsettledItem:
                    pass
                print(len(q))
            db.close()
            """)
    )
    assert run_python(f"import runpy; runpy.run_path({str(script)!r})") == f"{2 - threads}\n"


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM effects FOR UPDATE",
        "SAVEPOINT s; INSERT INTO effects VALUES (2); ROLLBACK TO s",
        "INSERT INTO scratch VALUES (nextval('numbers'))",
    ],
)
def test_locks_and_scratch_data_need_no_commit(
    postgres: Backend, open_queue: OpenQueue, sql: str
) -> None:
    db, q = postgres.connect(), open_queue()
    db.execute("CREATE TEMP TABLE scratch (n int); CREATE SEQUENCE numbers")
    db.execute("INSERT INTO effects VALUES (1)")
    db.commit()
    q.put(b"1")
    with q.consumer() as consumer, db, consumer.reserve():
        db.execute(sql)
    assert len(q) == 0


SEQUENTIAL = """
import mpqueue, {module}
db = {module}.connect({place!r})
cursor = db.cursor()
INSERT = "INSERT INTO effects VALUES (1)"
SCRATCH = "CREATE TEMP TABLE effects (n int)"
q = mpqueue.Queue({path!r})

def save(connection):
    connection.execute(INSERT)

def update():
    save(db)

def handle(value):
    {body}

def consume():
    with q.consumer() as consumer, consumer.reserve() as item:
        {body}

def connect():
    global db, cursor
    db = {module}.connect({place!r})
    cursor = db.cursor()

q.put(b"1")
if {in_pool}:
    db.close()
    pool = mpqueue.WorkerPool(
        q, handle, processes=1, max_attempts=2, initializer=connect, start_method="fork"
    )
    print(pool.run(until_empty=True).done)
else:
    try:
        consume()
    except mpqueue.UnsettledItem:
        pass
    print(1 - len(q))
    db.close()
q.close()
"""


@pytest.mark.extended
@pytest.mark.parametrize("in_pool", [False, True])
@pytest.mark.parametrize(
    ("body", "acked"),
    [
        ("db.execute(INSERT)", 0),
        ("cursor.execute(INSERT)", 0),
        ("db.cursor().execute(INSERT)", 0),
        ("update()", 0),
        ("update(); db.commit()", 1),
        # With autocommit=False, sqlite3 begins a transaction after every commit.
        ("db.execute(INSERT); db.commit(); db.execute('BEGIN')", 1),
        ("db.execute(INSERT); db.commit(); db.execute(SCRATCH); db.execute(INSERT)", 1),
        ("cursor.execute(INSERT); db.commit()", 1),
        ("db.execute(INSERT); db.commit(); db.execute('SELECT * FROM effects')", 1),
    ],
)
def test_an_item_is_acked_only_if_its_writes_are_committed(
    backend: Backend, run_python: RunPython, tmp_path: Path, in_pool: bool, body: str, acked: int
) -> None:
    module = "sqlite3" if backend.kind == "sqlite" else "psycopg"
    (script := tmp_path / "program.py").write_text(
        SEQUENTIAL.format(
            module=module,
            place=str(backend.place),
            path=str(tmp_path / "q"),
            body=body,
            in_pool=in_pool,
        )
    )
    assert run_python(f"import runpy; runpy.run_path({str(script)!r})") == f"{acked}\n"
    assert backend.effects() == [1] * acked


@pytest.mark.parametrize("managers", ["item, inbox.once(item)", "inbox.once(item), item"])
def test_an_inbox_commits_the_writes_of_its_block(
    run_python: RunPython, tmp_path: Path, managers: str
) -> None:
    (script := tmp_path / "program.py").write_text(
        textwrap.dedent(f"""
            import sqlite3, mpqueue
            from mpqueue.inbox import Inbox
            db = sqlite3.connect({str(tmp_path / "db")!r})
            db.execute("PRAGMA synchronous=EXTRA")
            db.execute("CREATE TABLE effects (n)")
            with mpqueue.Queue({str(tmp_path / "q")!r}) as q, q.consumer() as consumer:
                q.put_many([b"1", b"2"])
                with Inbox(db, consumer) as inbox:
                    for item in consumer.drain():
                        with {managers}:
                            db.execute("INSERT INTO effects VALUES (1)")
                print(len(q), db.execute("SELECT count(*) FROM effects").fetchone()[0])
            db.close()
            """)
    )
    assert run_python(f"import runpy; runpy.run_path({str(script)!r})") == "0 2\n"


SESSION = """
import contextlib, mpqueue, sqlalchemy as sa
from sqlalchemy import orm

class Base(orm.DeclarativeBase):
    pass

class Effect(Base):
    __tablename__ = "effects"
    rowid = sa.Column(sa.Integer, primary_key=True)

engine = sa.create_engine("sqlite:///" + {place!r})
outer = engine.connect()
outer.begin()  # A test fixture begins such a transaction, and never commits it.
session = {session}

def block(q):
    with q.consumer() as consumer, consumer.reserve():
        session.add(row := Effect()); {ending}

def task_done(q):
    q.get()
    session.add(row := Effect()); {ending}
    q.task_done()

for consume in block, task_done:
    with mpqueue.Queue({directory!r} + "/" + consume.__name__) as q:
        q.put(b"1")
        with contextlib.suppress(mpqueue.UnsettledItem):
            consume(q)
        print(len(q))
    session.rollback()
session.close()
outer.close()
engine.dispose()
"""


@pytest.mark.parametrize(
    ("session", "ending", "left"),
    [
        ("orm.Session(engine)", "pass", "1"),
        ("orm.scoped_session(orm.sessionmaker(engine))", "pass", "1"),
        ("orm.Session(outer)", "session.commit(); row.rowid", "0"),
    ],
)
def test_a_session_is_checked_without_a_with_statement(
    sqlite: Backend, run_python: RunPython, tmp_path: Path, session: str, ending: str, left: str
) -> None:
    program = SESSION.format(
        place=sqlite.place, directory=str(tmp_path), session=session, ending=ending
    )
    (script := tmp_path / "program.py").write_text(program)
    assert run_python(f"import runpy; runpy.run_path({str(script)!r})").split() == [left, left]


INBOX = """
import contextlib, sqlite3, mpqueue, sqlalchemy as sa
from sqlalchemy import orm
from mpqueue.inbox import Inbox

class Base(orm.DeclarativeBase):
    pass

class Effect(Base):
    __tablename__ = "effects"
    n = sa.Column(sa.Integer, primary_key=True)

db, other = sqlite3.connect({directory!r} + "/db"), sqlite3.connect({directory!r} + "/other")
for each in db, other:
    each.executescript("PRAGMA synchronous=EXTRA; CREATE TABLE effects (n INTEGER PRIMARY KEY)")
engine = sa.create_engine("sqlite://", creator=lambda: db, poolclass=sa.StaticPool)
engine.connect().close()  # SQLAlchemy calls rollback() when it first connects.
with mpqueue.Queue({directory!r} + "/q") as q, q.consumer() as consumer:
    q.put(b"1")
    with Inbox(db, consumer) as inbox, orm.Session(engine) as session:
        with contextlib.suppress(mpqueue.UnsettledItem):
            with inbox.once(consumer.reserve()) as fresh:
                {body}
    count = "SELECT count(*) FROM effects"
    other.rollback()
    print(len(q), sum(each.execute(count).fetchone()[0] for each in (db, other)))
db.close()
other.close()
"""


@pytest.mark.parametrize(
    ("body", "queued"),
    [
        ("other.execute('INSERT INTO effects VALUES (1)')", 1),
        ("other.execute('INSERT INTO effects VALUES (1)'); other.commit()", 0),
        ("session.add(Effect(n=1))", 1),
        ("session.add(Effect(n=1)); session.flush()", 0),
    ],
)
def test_an_inbox_refuses_writes_that_its_commit_would_not_include(
    run_python: RunPython, tmp_path: Path, body: str, queued: int
) -> None:
    pytest.importorskip("sqlalchemy")
    (script := tmp_path / "program.py").write_text(INBOX.format(directory=str(tmp_path), body=body))
    output = run_python(f"import runpy; runpy.run_path({str(script)!r})")
    assert output == f"{queued} {1 - queued}\n"


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_failed_block_does_not_keep_its_connection_alive(
    tmp_path: Path, open_queue: OpenQueue
) -> None:
    def fail(item: Any) -> None:
        db = sqlite3.connect(tmp_path / "db")
        with contextlib.closing(db.cursor()), contextlib.nullcontext(db) as held, item:
            held.execute("INSERT INTO effects VALUES (1)")
            raise KeyError

    (q := open_queue()).put(b"1")
    with contextlib.closing(sqlite3.connect(tmp_path / "db", timeout=0)) as other:
        other.execute("CREATE TABLE effects (n)")
        with q.consumer() as consumer, contextlib.suppress(KeyError):
            fail(consumer.reserve())
        gc.collect()
        other.execute("BEGIN EXCLUSIVE")


@pytest.mark.parametrize("other_lock", ["DEFERRED", "EXCLUSIVE"])
def test_asking_for_the_write_lock_leaves_no_lock(tmp_path: Path, other_lock: str) -> None:
    """The other connection releases its lock in the middle of the check."""

    def release_after(*arguments: Any) -> bool:
        blocked = blocks_backup(*arguments)
        other.rollback()
        return blocked

    blocks_backup = sqlite_locks._blocks_backup
    with (
        contextlib.closing(sqlite3.connect(tmp_path / "db")) as db,
        contextlib.closing(sqlite3.connect(tmp_path / "db", timeout=0)) as other,
    ):
        db.executescript("CREATE TABLE effects (n); BEGIN")
        other.execute(f"BEGIN {other_lock}")
        with mock.patch.object(sqlite_locks, "_blocks_backup", release_after):
            assert not sqlite_locks.has_write_lock(db, "main")
        other.execute("BEGIN EXCLUSIVE")


def test_a_mock_in_place_of_a_database_class_is_ignored(open_queue: OpenQueue) -> None:
    pytest.importorskip("sqlalchemy.orm")
    (q := open_queue()).put(b"1")
    with mock.patch("sqlalchemy.orm.Session") as session, q.consumer() as consumer:
        with session, consumer.reserve():
            session.execute("SELECT 1")
        assert len(q) == 0


def test_a_read_in_a_pipeline_needs_no_commit(postgres: Backend, open_queue: OpenQueue) -> None:
    db, q = postgres.connect(), open_queue()
    q.put(b"1")
    with q.consumer() as consumer, db, db.pipeline(), consumer.reserve():
        db.execute("SELECT 1").fetchall()
    assert len(q) == 0


def test_a_cursor_does_not_control_the_transaction(
    postgres: Backend, open_queue: OpenQueue
) -> None:
    """Threads can share a connection, so its open transaction may belong to another item."""
    db, q = postgres.connect(), open_queue()
    q.put(b"1")
    with q.consumer() as consumer, db.cursor(), consumer.reserve():
        db.execute("INSERT INTO effects VALUES (1)")
    db.rollback()
    assert len(q) == 0


def test_an_item_is_not_acked_if_its_transaction_was_disconnected(
    postgres: Backend, open_queue: OpenQueue
) -> None:
    def consume(item: Any) -> None:
        with db, item:
            db.execute("INSERT INTO effects VALUES (1)")
            postgres.admin.execute("SELECT pg_terminate_backend(%s, 60000)", [db.info.backend_pid])

    db, q = postgres.connect(), open_queue()
    q.put(b"1")
    with q.consumer() as consumer, pytest.raises(db.OperationalError):
        consume(consumer.reserve())
    assert len(q) == 1


@pytest.mark.parametrize("is_enclosing", [False, True])
def test_an_inbox_refuses_writes_to_an_enclosing_transaction_even_if_threads_are_running(
    postgres: Backend, open_queue: OpenQueue, is_enclosing: bool
) -> None:
    """A connection pool starts threads, and can return a connection other than the inbox's."""
    (q := open_queue()).put(b"1")
    db = postgres.connect()
    with q.consumer() as consumer, ThreadPoolExecutor() as threads:
        inbox = threads.submit(Inbox, postgres.connect(), consumer).result()
        item = consumer.reserve()
        if is_enclosing:
            refused = pytest.raises(mpqueue.UnsettledItem, match="the inbox's own connection")
            with refused, db.transaction(), inbox.once(item):
                db.execute(INSERT)
        else:
            with inbox.once(item), db.transaction():
                db.execute(INSERT)
    assert (postgres.effects(), len(q)) == (([], 1) if is_enclosing else ([1], 0))


@pytest.mark.parametrize("order", ["copy first", "item first", "copy out"])
def test_an_item_is_not_acked_while_its_rows_are_in_an_open_copy(
    postgres: Backend, open_queue: OpenQueue, order: str
) -> None:
    (q := open_queue()).put_many([b"1", b"2"])
    cursor, statement = (db := postgres.connect()).cursor(), "COPY effects FROM STDIN"
    with q.consumer() as consumer, contextlib.suppress(mpqueue.UnsettledItem):
        for item in consumer.drain():
            if order == "copy first":
                with db.transaction(), cursor.copy(statement) as copy, item:
                    copy.write_row([item.seq])
            elif order == "item first":
                with item, db.transaction(), cursor.copy(statement) as copy:
                    copy.write_row([item.seq])
            else:
                with db.transaction(), cursor.copy("COPY (SELECT 1) TO STDOUT") as copy:
                    with item:
                        copy.read_row()
                    list(copy)
    expected = {"copy first": ([], 2), "item first": ([1, 2], 0), "copy out": ([], 0)}
    assert (postgres.effects(), len(q)) == expected[order]


TASKS = """
import contextlib, mpqueue, sqlite3
db = sqlite3.connect({place!r})
db.execute("CREATE TABLE effects (n UNIQUE)")
INSERT = "INSERT INTO effects VALUES (?)"

def save(n):
    db.execute(INSERT, [n])

def consume(q):
{body}

with mpqueue.Queue({path!r}, codec="json") as q:
    q.put_many([1, 2, 2, 3])
    with contextlib.suppress(mpqueue.UnsettledItem):
        consume(q)
    print(len(q))
db.close()
"""
IDLE_THREAD = "import threading as t; t.Thread(target=t.Event().wait, daemon=True).start()\n"
LOOP = "for _ in range(4):\n n = q.get()\n"


@pytest.mark.parametrize(
    ("body", "left"),
    [
        ("with db:\n for _ in range(2): save(q.get()); q.task_done()", 4),
        (LOOP + " with db:\n  save(n); q.task_done()", 4),
        # Only the last item is uncommitted, so the fast path must not have taken over.
        (LOOP + " db.execute(INSERT, [_])\n if n < 3: db.commit()\n q.task_done()", 1),
        (LOOP + " save(_)\n if n < 3: db.commit()\n q.task_done()", 1),
        (LOOP + " with db: db.execute(INSERT, [_])\n q.task_done()", 0),
        (IDLE_THREAD + LOOP + " save(_)\n if n < 3: db.commit()\n q.task_done()", 1),
        # The rejected duplicate leaves a transaction open, but changes nothing.
        (
            LOOP + " try: db.execute(INSERT, [n]); db.commit()\n"
            " except sqlite3.IntegrityError: pass\n q.task_done()",
            0,
        ),
        ("with db:\n for n in range(4): q.get(); save(n)\n for n in range(4): q.task_done()", 4),
        (
            "other = mpqueue.Queue(f'{q.path}2'); other.put_many([b''] * 4)\n"
            + LOOP
            + " other.get(); db.execute(INSERT, [_]); other.task_done(); db.commit(); q.task_done()"
            "\nother.close()",
            0,
        ),
        (
            "for n in range(4): q.get()\nfor n in range(4):\n db.execute(INSERT, [n])\n"
            " if n == 3: db.commit()\n q.task_done()",
            0,
        ),
    ],
)
def test_task_done_is_refused_only_before_the_commit(
    run_python: RunPython, tmp_path: Path, body: str, left: int
) -> None:
    places = {"place": str(tmp_path / "db"), "path": str(tmp_path / "q")}
    script = tmp_path / "program.py"
    script.write_text(TASKS.format(body=textwrap.indent(body, "    "), **places))
    code = "import runpy, warnings; warnings.simplefilter('ignore', RuntimeWarning)\n"
    assert run_python(code + f"runpy.run_path({str(script)!r})") == f"{left}\n"


RETRY = """
import contextlib, mpqueue, sqlite3
{setup}
db = sqlite3.connect({place!r})
db.execute("CREATE TABLE effects (n UNIQUE)")
with mpqueue.Queue({path!r}) as q, q.consumer() as consumer:
    q.put(b"job")
    with contextlib.suppress(ConnectionError), consumer.reserve():
        db.execute("INSERT INTO effects VALUES (1)")
        raise ConnectionError
    {cleanup}
    with contextlib.suppress(mpqueue.UnsettledItem), consumer.reserve():
        if db.execute("INSERT OR IGNORE INTO effects VALUES (1)").rowcount:
            db.commit()
    print(len(q))
db.close()
"""


@pytest.mark.parametrize("setup", ["", IDLE_THREAD, "import gevent"])
@pytest.mark.parametrize(("cleanup", "left"), [("", 1), ("db.rollback()", 0)])
def test_a_retry_is_not_acked_on_the_uncommitted_rows_of_a_failed_attempt(
    run_python: RunPython, tmp_path: Path, setup: str, cleanup: str, left: int
) -> None:
    """Neither an unrelated thread nor an import can use the connection and disable the check."""
    if "gevent" in setup:
        pytest.importorskip("gevent")
    places = {"place": str(tmp_path / "db"), "path": str(tmp_path / "q")}
    script = tmp_path / "program.py"
    script.write_text(RETRY.format(setup=setup, cleanup=cleanup, **places))
    assert run_python(f"import runpy; runpy.run_path({str(script)!r})") == f"{left}\n"


def test_the_writes_before_an_explicit_ack_do_not_prevent_later_acks(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    (q := open_queue()).put_many([b"miss", b"hit"])
    with contextlib.closing(sqlite3.connect(tmp_path / "db")) as cache, q.consumer() as consumer:
        cache.execute("CREATE TABLE effects (n)")
        for item in consumer.drain():
            with item:
                if not cache.execute("SELECT * FROM effects").fetchall():
                    cache.execute(INSERT)
                    item.ack()
    assert len(q) == 0


@pytest.mark.parametrize(
    ("statement", "fetched", "left"),
    [
        ("INSERT INTO effects VALUES (1), (2) RETURNING n", 1, 1),
        ("INSERT INTO effects VALUES (1), (2) RETURNING n", 3, 0),
        ("INSERT INTO scratch VALUES (1), (2) RETURNING n", 1, 0),
        ("SELECT * FROM effects", 1, 0),
    ],
)
def test_autocommit_does_not_cover_an_unfinished_statement(
    open_queue: OpenQueue, tmp_path: Path, statement: str, fetched: int, left: int
) -> None:
    (q := open_queue()).put(b"job")
    connection = sqlite3.connect(tmp_path / "db", isolation_level=None)
    with contextlib.closing(connection) as db, q.consumer() as consumer:
        db.execute("CREATE TABLE effects AS SELECT 8 AS n UNION SELECT 9")
        db.execute("CREATE TEMP TABLE scratch (n)")
        with contextlib.suppress(mpqueue.UnsettledItem), consumer.reserve():
            cursor = db.execute(statement)
            cursor.fetchmany(fetched)
        assert not db.in_transaction
    assert len(q) == left


def test_an_unfinished_statement_is_found_on_a_connection_that_the_block_opens(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    (q := open_queue()).put(b"job")
    with q.consumer() as consumer, pytest.raises(mpqueue.UnsettledItem), consumer.reserve():
        db = sqlite3.connect(tmp_path / "db", isolation_level=None)
        db.execute("CREATE TABLE effects (n)")
        cursor = db.execute("INSERT INTO effects VALUES (1), (2) RETURNING n")
    cursor.close()
    db.close()


def test_the_transaction_of_another_thread_does_not_prevent_an_ack(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    (q := open_queue()).put(b"job")
    connection = sqlite3.connect(tmp_path / "db", check_same_thread=False)
    with contextlib.closing(connection) as db, ThreadPoolExecutor() as threads:
        threads.submit(db.execute, "CREATE TABLE effects (n)").result()
        with q.consumer() as consumer, consumer.reserve():
            threads.submit(db.execute, INSERT).result()
    assert len(q) == 0


def test_the_check_never_begins_a_postgres_transaction(postgres: Backend) -> None:
    """Another thread can commit between the test for a transaction and the check's query."""
    db = postgres.connect()
    with mock.patch.object(postgres_state, "_status", return_value=2):
        assert not late_commit.is_writing(db)
    assert db.info.transaction_status.name == "IDLE"


@pytest.mark.parametrize("is_used", [False, True])
def test_a_postgres_connection_that_threads_can_share_is_checked_only_if_the_block_uses_it(
    postgres: Backend, open_queue: OpenQueue, is_used: bool
) -> None:
    (q := open_queue()).put(b"job")
    with postgres.connect() as db, ThreadPoolExecutor() as threads, q.consumer() as consumer:
        threads.submit(db.execute, INSERT).result()
        with contextlib.suppress(mpqueue.UnsettledItem):
            if is_used:
                cursor = db.cursor()
                with consumer.reserve():
                    cursor.execute(INSERT)
            else:
                with consumer.reserve():
                    pass
    assert len(q) == is_used


def test_a_duplicate_that_a_session_ignores_needs_no_commit(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    sqlalchemy, orm = pytest.importorskip("sqlalchemy"), pytest.importorskip("sqlalchemy.orm")
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/db")
    insert = sqlalchemy.text("INSERT OR IGNORE INTO effects VALUES (1)")
    (q := open_queue()).put_many([b"job"] * 2)
    with q.consumer() as consumer, orm.Session(engine) as session:
        session.execute(sqlalchemy.text("CREATE TABLE effects (n UNIQUE)"))
        for item in consumer.drain():
            with item:
                if session.execute(insert).rowcount:
                    session.commit()
    engine.dispose()
    assert len(q) == 0


CONCURRENT = """
import mpqueue, sqlite3, threading, trio, trio.testing
db = sqlite3.connect({place!r}, check_same_thread=False)
db.execute("CREATE TABLE effects (n)")
q = mpqueue.Queue({path!r}, codec="json")
q.put_many([1, 2])

def block(commit):
    with q.consumer() as consumer:
        item = consumer.reserve()
        with item:
            db.execute("INSERT INTO effects VALUES (1)")
            if commit:
                db.commit()

def task(commit):
    q.get()
    db.execute("INSERT INTO effects VALUES (1)")
    if commit:
        db.commit()
    q.task_done()

def after_a_thread(function):
    (thread := threading.Thread(target=function, args=[True])).start()
    thread.join()
    try:
        function(False)
    except mpqueue.UnsettledItem:
        pass

async def handle(item, begun):
    with item:
        db.execute("INSERT INTO effects VALUES (1)")
        db.commit()
        await begun.wait()

async def beside_another_transaction():
    with q.consumer() as consumer:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(handle, consumer.reserve(), begun := trio.Event())
            await trio.testing.wait_all_tasks_blocked()
            db.execute("INSERT INTO effects VALUES (2)")
            begun.set()

{call}
print(len(q))
db.close()
"""


@pytest.mark.parametrize(
    "call",
    ["trio.run(beside_another_transaction)", "after_a_thread(block)", "after_a_thread(task)"],
)
def test_the_check_is_relaxed_only_while_the_program_is_concurrent(
    run_python: RunPython, tmp_path: Path, call: str
) -> None:
    """The first item's work is committed, so it is acked. The second item must stay queued."""
    places = {"place": str(tmp_path / "db"), "path": str(tmp_path / "q")}
    (script := tmp_path / "program.py").write_text(CONCURRENT.format(call=call, **places))
    code = "import runpy, warnings; warnings.simplefilter('ignore', RuntimeWarning)\n"
    assert run_python(code + f"runpy.run_path({str(script)!r})") == "1\n"
