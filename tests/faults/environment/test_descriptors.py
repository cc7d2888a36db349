"""A process may close descriptors that mpqueue holds, or run without standard streams."""

import contextlib
from pathlib import Path

import pytest

from rig import run

# The script reports through a high descriptor, because it closes all the low ones.
PRELUDE = """
import contextlib, gc, select
path = os.fsdecode(args[0])
os.dup2(1, 200)
sys.stderr = open(200, "w", closefd=False)

def send(*words):
    print(*words, file=sys.stderr, flush=True)

def reuse_descriptors():
    os.closerange(0, 200)
    return [os.open(f"{path}-{n}", os.O_RDWR | os.O_CREAT) for n in range(30)]

def intact(files):
    gc.collect()
    return all(
        os.path.samestat(os.fstat(fd), os.stat(f"{path}-{fd}")) and os.fstat(fd).st_size == 0
        for fd in files
    )
"""


@pytest.mark.parametrize("forks", [0, 2])
def test_queue_survives_daemonization(spool: Path, forks: int) -> None:
    script = f"""
os.chdir(os.path.dirname(path))
q = mpqueue.Queue("spool", segment_size=65536, key_window=8)
q.put(b"before")
for _ in range({forks}):
    if os.fork():
        os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
os.chdir("/")
os.umask(0)
files = reuse_descriptors()
for n in range(20):
    q.put(bytes(9000), key=str(n))
with q.consumer() as consumer:
    consumer.reserve().dead_letter()
    consumer.ack_many(consumer.reserve_many(15))
q.seal()
send(len(q), len(q.dead))
q.close()
send(intact(files))
"""
    assert run(PRELUDE + script, spool) == ["5 1", "True"]
    assert {file.stat().st_mode & 0o077 for file in spool.rglob("*")} == {0}


def test_consumer_survives_closed_descriptors(spool: Path) -> None:
    script = """
with mpqueue.Queue(path) as q, q.consumer() as consumer:
    consumer.fileno()
    files = reuse_descriptors()
    q.put_many([b"a", b"b"])
    consumer.reserve().ack(durable=True)
    send(select.select([consumer.fileno()], [], [])[0][0] in files)
del q, consumer
os.environ["MPQ_BOOT_ID"] = "after a reboot"
with mpqueue.Queue(path) as q:
    send(len(q), intact(files))
"""
    assert run(PRELUDE + script, spool) == ["False", "1 True"]


def test_applications_descriptor_of_the_same_file_is_not_closed(spool: Path) -> None:
    script = """
q = mpqueue.Queue(path)
os.closerange(3, 200)
files = [os.open(path, os.O_RDONLY) for _ in range(30)]
q.close()
send(all(os.fstat(fd) for fd in files))
"""
    assert run(PRELUDE + script, spool) == ["True"]


def test_another_queue_at_the_same_path_is_not_adopted(spool: Path) -> None:
    script = """
q = mpqueue.Queue(path)
os.rename(path, path + "-moved")
os.closerange(3, 200)
with mpqueue.Queue(path) as other:
    try:
        q.seal()
    except OSError as error:
        send("closed a descriptor" in str(error), other.put(b"x"))
with contextlib.suppress(OSError):
    q.close()
"""
    assert run(PRELUDE + script, spool) == ["True 1"]


# How to open each kind of Python handle, and a call that uses its descriptors.
COMMIT = "handle.commit([(b'k', b'v')], True)"
HANDLES = {
    "log": (
        "from mpqueue._sinks.files.rotating_file import RotatingFile\n"
        "handle = RotatingFile(path, 'q', synced=False)",
        "handle.write([((1, 1), b'line')])",
    ),
    "forward": (
        "from mpqueue._core.forward_state import StateFile\n"
        "with mpqueue.Queue(path) as q: handle = StateFile(q)",
        "handle.save(handle.state)",
    ),
    "sqlite": ("from mpqueue.stores import SqliteStore\nhandle = SqliteStore(path)", COMMIT),
    "lmdb": ("from mpqueue.stores import LmdbStore\nhandle = LmdbStore(path)", COMMIT),
}


@pytest.mark.extended
@pytest.mark.parametrize("kind", HANDLES)
def test_python_writer_continues_without_using_a_reused_descriptor(spool: Path, kind: str) -> None:
    if kind == "lmdb":
        pytest.importorskip("lmdb")
    create, use = HANDLES[kind]
    script = f"""
os.closerange(0, 3)
{create}
send(*(os.readlink(f"/proc/self/fd/{{fd}}") for fd in range(3)))
{use}
files = reuse_descriptors()
{use}
handle.close()
del handle
send(intact(files))
"""
    assert run(PRELUDE + script, spool) == ["/dev/null /dev/null /dev/null", "True"]


@pytest.mark.each_value
@pytest.mark.parametrize("forks", [0, 2])
@pytest.mark.parametrize(("kind", "library"), [("Sqlite", "sqlite3"), ("Lmdb", "lmdb")])
def test_store_queue_survives_daemonization(
    spool: Path, kind: str, library: str, forks: int
) -> None:
    pytest.importorskip(library)
    script = f"""
from mpqueue.stores import StoreQueue, {kind}Store as Store
q = StoreQueue(Store(path), key_window=8)
q.put(b"a", key="a")
for first in [True, False][:{forks}]:
    if os.fork():
        if first:
            q.put(b"b", key="b")  # After the fork, so the daemon's state is out of date.
        sys.exit()
    if first:
        os.setsid()
files = reuse_descriptors()
with q.consumer() as consumer:
    send(consumer.peek().body.decode())
for name in "abc":
    q.put(name.encode(), key=name)
q.close()
q.store.close()
send(*(item.body.decode() for item in StoreQueue(Store(path)).consumer().drain(ack="on_read")))
send(intact(files))
"""
    assert run(PRELUDE + script, spool) == ["a", "a b c", "True"]


def test_store_does_not_resume_after_another_was_opened(spool: Path) -> None:
    script = """
from mpqueue.stores import SqliteStore, StoreQueue
old = StoreQueue(SqliteStore(path))
files = reuse_descriptors()
with StoreQueue(SqliteStore(path)) as new:
    new.put(b"kept")
new.store.close()
with contextlib.suppress(mpqueue.Closed):
    send(old.put(b"would overwrite the first item"))
send(StoreQueue(SqliteStore(path), auto_ack=True).get().decode(), intact(files))
"""
    assert run(PRELUDE + script, spool) == ["kept True"]


def test_rocksdb_refuses_to_read_through_reused_descriptors(spool: Path) -> None:
    pytest.importorskip("rocksdict")
    script = """
store = mpqueue.stores.RocksdbStore(path)
files = reuse_descriptors()
try:
    store.get(b"key")
except mpqueue.Closed as error:
    send("after daemonizing" in str(error))
store.close()
send(intact(files))
"""
    assert run(PRELUDE + "import mpqueue.stores" + script, spool) == ["True", "True"]


@pytest.mark.extended
def test_rocksdb_refuses_calls_in_a_daemon_and_loses_nothing(spool: Path) -> None:
    pytest.importorskip("rocksdict")
    from mpqueue.stores import RocksdbStore, StoreQueue

    script = """
from mpqueue.stores import RocksdbStore, StoreQueue
q = StoreQueue(RocksdbStore(path))
q.put_many([b"in flight", b"ready"])
consumer = q.consumer()
item = consumer.reserve()
if os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
os.setsid()
files = reuse_descriptors()
for call in (lambda: q.put(b"refused"), item.ack, consumer.reserve):
    try:
        send(call())
    except mpqueue.Closed as error:
        send("after daemonizing" in str(error) or "parent process" in str(error))
send(intact(files))
"""
    assert run(PRELUDE + script, spool) == ["True"] * 4
    with contextlib.closing(RocksdbStore(spool)) as store, StoreQueue(store, auto_ack=True) as q:
        assert [q.get() for _ in range(len(q))] == [b"in flight", b"ready"]


def test_core_never_takes_the_number_of_a_standard_stream(spool: Path) -> None:
    script = """
def without_streams(create):
    os.closerange(0, 3)
    result = create()
    send(*{os.readlink(f"/proc/self/fd/{fd}") for fd in range(3)})
    return result

with without_streams(lambda: mpqueue.Queue(path)) as q, without_streams(q.consumer) as consumer:
    without_streams(consumer.fileno)
"""
    assert run(PRELUDE + script, spool) == ["/dev/null"] * 3
