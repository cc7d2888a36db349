"""In a process that gevent has patched, waits for an item or for space let other greenlets run."""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import put_priority
from conftest import RunPython

pytest.importorskip("gevent")

_START = """
import faulthandler, os, shutil, signal, sys, warnings
faulthandler.dump_traceback_later(30, exit=True)
from gevent import monkey
{imports}
import gevent

def raises(kind, function, *args, **options):
    try:
        function(*args, **options)
    except kind:
        return True

def waiting(function, *args, **options):
    greenlet = gevent.spawn(function, *args, **options)
    gevent.sleep(0)
    assert not greenlet.dead
    return greenlet

q = mpqueue.Queue(sys.argv[1], capacity=2)
"""
_PATCH_FIRST = "monkey.patch_all(); import mpqueue"
_cooperative = pytest.mark.skipif(
    "__import__('sysconfig').get_config_var('Py_GIL_DISABLED')",
    reason="on free-threaded Python, a wait cannot switch greenlets, so it blocks and warns",
)


def _script(body: str, imports: str = _PATCH_FIRST) -> str:
    return _START.format(imports=imports) + textwrap.dedent(body)


@_cooperative
@pytest.mark.parametrize(
    "imports", [_PATCH_FIRST, "import mpqueue; monkey.patch_all()"], ids=["early", "late"]
)
def test_greenlets_unblock_each_other(run_python: RunPython, tmp_path: Path, imports: str) -> None:
    body = """
        got = []
        def work():
            while True:
                got.append(q.get())
                gevent.sleep(0)
                q.task_done()

        workers = [waiting(work) for _ in range(3)]
        bodies = [b"%02d" % number for number in range(20)]
        gevent.joinall([gevent.spawn(q.put, body) for body in bodies], raise_error=True)
        q.join()
        assert sorted(got) == bodies and not any(worker.dead for worker in workers)
        gevent.killall(workers)
        """
    run_python(_script(body, imports), tmp_path / "q")


@pytest.mark.extended
@_cooperative
def test_every_wait_ends_as_it_does_in_a_thread(run_python: RunPython, tmp_path: Path) -> None:
    body = """
        c = q.consumer()
        for take in (c.reserve, lambda: next(iter(c)), lambda: c.reserve_many(1)[0]):
            taker = waiting(take)
            q.put(b"x")
            taker.get().ack()
        assert waiting(c.reserve, 0.01).get() is None
        gevent.spawn(os.kill, os.getpid(), signal.SIGINT)
        assert raises(KeyboardInterrupt, c.reserve)

        q.put_many([b"1", b"2"])
        assert waiting(raises, mpqueue.Full, q.put, b"3", timeout=0.01).get()
        assert q.stats().full == 1, "a put is counted once, however often it is retried"
        waiting(q.put, b"killed").kill()
        for put in (
            lambda: q.put(b"3"),
            lambda: q.put_many([b"4"]),
            lambda: q.put(bytes(100_000)),
        ):
            putter = waiting(put)
            c.reserve().ack()
            putter.get()
        items = c.reserve_many(2)
        assert [item.body for item in items] == [b"4", bytes(100_000)]

        takers = [waiting(raises, mpqueue.Closed, c.reserve) for _ in range(2)]
        putters = [waiting(raises, mpqueue.Closed, q.put, b"5") for _ in range(2)]
        q.close()
        assert all(greenlet.get() for greenlet in takers + putters)

        q = mpqueue.Queue(sys.argv[1] + "2", capacity=1, key_window=100)
        c = q.consumer()
        q.put(b"1")
        for put in (lambda: q.put(b"2", key="a"), lambda: q.put_many([b"3"], keys=["b"])):
            putter = waiting(put)
            c.reserve().ack()
            putter.get()
        item = c.reserve()
        taker = waiting(raises, mpqueue.QueueRemoved, c.reserve)
        putter = waiting(raises, mpqueue.QueueRemoved, q.put, b"4")
        shutil.rmtree(q.path)
        assert taker.get() and putter.get()
        """
    run_python(_script(body), tmp_path / "q")


@pytest.mark.extended
def test_a_wait_that_cannot_switch_warns_once(run_python: RunPython, tmp_path: Path) -> None:
    body = """
        gevent.sleep(0)
        with q.consumer() as c, warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            assert c.reserve(0) is None and not caught
            assert c.reserve(0.001) is None and c.reserve(0.001) is None
        (warning,) = caught
        assert warning.category is RuntimeWarning and "asyncio.md" in str(warning.message)
        """
    run_python(_script(body, "monkey.patch_all(thread=False); import mpqueue"), tmp_path / "q")


@pytest.mark.extended
@_cooperative
def test_a_put_takes_the_space_of_a_larger_put_instead_of_timing_out(
    run_python: RunPython, tmp_path: Path
) -> None:
    body = """
        sys.path.append(sys.argv[2])
        from put_priority import give_priority_to_a_batch

        def free_space():
            c.take()
            give_priority_to_a_batch(q.path)

        q.put_many([b"a", b"b"])
        c = q.consumer()
        freeing = gevent.spawn(free_space)
        while raises(mpqueue.Full, q.put, b"c", timeout=0.02):
            assert not freeing.dead
        """
    run_python(_script(body), tmp_path / "q", Path(put_priority.__file__).parent)


@_cooperative
@pytest.mark.extended
def test_compaction_does_not_outlast_a_reserve(run_python: RunPython, tmp_path: Path) -> None:
    body = """
        q = mpqueue.Queue(sys.argv[1] + "-sparse", segment_size=65536, max_segments=16)
        while not raises(mpqueue.Full, q.put, bytes(3500), timeout=0, delay=3600):
            raises(mpqueue.Full, q.put_many, [bytes(3500)] * 3, timeout=0)
        with q.consumer() as consumer:
            consumer.ack_many(consumer.reserve_many(1000))
            consumer.checkpoint()
            gevent.sleep(0)  # Until gevent has an event loop, a wait blocks as usual.
            before = q.stats().items_moved
            assert consumer.reserve(1e-9) is None
            assert 0 < q.stats().items_moved - before <= 2, q.stats().items_moved - before
    """
    run_python(_script(body), tmp_path / "q")


@pytest.mark.extended
def test_an_unclosed_store_queue_prints_nothing_at_exit(tmp_path: Path) -> None:
    script = """
from gevent import monkey; monkey.patch_all()
from mpqueue.stores import SqliteStore, StoreQueue
queue = StoreQueue(SqliteStore("store"))
queue.put(b"item"); queue.get(); queue.task_done()
"""
    done = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True)
    assert (done.returncode, done.stderr) == (0, b"")
