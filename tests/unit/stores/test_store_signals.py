"""A signal handler's exception or a killed process must leave a store usable."""

import itertools
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from conftest import RunPython
from mpqueue.stores import MemoryStore, StoreQueue

CALLS = {
    "put": lambda q, c, item: q.put(b"new", key="key"),
    "reserve": lambda q, c, item: c.reserve(),
    "reserve_many": lambda q, c, item: c.reserve_many(2),
    "peek": lambda q, c, item: c.peek(),
    "ack": lambda q, c, item: item.ack(),
    "nack": lambda q, c, item: item.nack(),
    "dead_letter": lambda q, c, item: item.dead_letter(),
    "requeue": lambda q, c, item: c.requeue(item),
    "flush": lambda q, c, item: q.flush(),
}


@pytest.fixture(autouse=True)
def raising_handler() -> Iterator[None]:
    def handler(*_: object) -> None:
        raise TimeoutError

    previous = signal.signal(signal.SIGUSR1, handler)
    yield
    signal.signal(signal.SIGUSR1, previous)


def interrupt(line: int, call: Any, *args: Any) -> bool:
    """Send a signal at the given executed line of the store code. Return whether it was reached."""

    def trace(frame: Any, event: str, _: object) -> Any:
        nonlocal line
        if event == "line" and (line := line - 1) == 0:
            signal.raise_signal(signal.SIGUSR1)
        code = frame.f_code
        return trace if "mpqueue/stores" in code.co_filename and code.co_name != "__del__" else None

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        _result = call(*args)
    except TimeoutError:
        return True
    finally:
        sys.settrace(previous)
    assert line > 0, "the exception was lost"
    args[1].rewind()
    return False


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", CALLS)
def test_a_handler_can_raise_at_every_line(name: str) -> None:
    for line in itertools.count(1):
        with StoreQueue(store := MemoryStore(), key_window=9) as q, q.consumer() as c:
            q.put_many([b"held", b"ready"])
            item = c.reserve()
            if not interrupt(line, CALLS[name], q, c, item):
                break
            if not item.settled:
                item.release()
            q.put(b"new", key="key")
            found = [each.body for each in (*c.drain(ack="on_read"), *q.dead.letters())]
            assert sorted(found + [b"held"] * item._acked) == [b"held", b"new", b"ready"]
            assert len(q) == 0
        with StoreQueue(store) as q:
            assert len(q) == 0
    assert line > 10


@pytest.mark.parametrize("wait", [lambda q, c: q.put(b""), lambda q, c: c.reserve()])
def test_a_deferred_handler_ends_a_wait(wait: Any) -> None:
    with StoreQueue(MemoryStore(), capacity=1) as q, q.consumer() as c:
        q.put(b"")
        with c.reserve():
            assert interrupt(25, wait, q, c)


@pytest.mark.extended
@pytest.mark.parametrize(
    "opener", ["SqliteStore('store')", "Relay(sqlite3.connect('db'), Queue('q'))"]
)
def test_an_idle_child_keeps_no_lock(tmp_path: Path, run_python: RunPython, opener: str) -> None:
    run_python(
        f"""
        import os, sqlite3
        from mpqueue import Queue
        from mpqueue.outbox import Relay
        from mpqueue.stores import SqliteStore
        os.chdir({str(tmp_path)!r})
        sqlite3.connect('db').execute('PRAGMA journal_mode=WAL').connection.close()
        reader, writer = os.pipe()
        if os.fork() == 0:
            owner = {opener}
            if os.fork() == 0:
                os.close(writer)
                os.kill(os.getppid(), 9)
                os.read(reader, 1)
                os._exit(0)
            os.wait()
        assert os.wait()[1] == 9
        {opener}.close()
        """
    )


def test_a_handler_from_before_the_first_call_can_use_the_queue(run_python: RunPython) -> None:
    run_python(
        """
        import signal
        signal.signal(signal.SIGHUP, lambda *_: q.put(b"second"))
        from mpqueue.stores import MemoryStore, StoreQueue
        def commit(*args):
            del q.store.commit
            signal.raise_signal(signal.SIGHUP)
            q.store.commit(*args)
        q = StoreQueue(MemoryStore())
        q.store.commit = commit
        q.put(b"first")
        assert len(q) == 2
        """
    )


def test_a_forked_child_takes_over_a_lock_that_it_uses(spool: Path, run_python: RunPython) -> None:
    run_python(
        f"""
        import os
        from mpqueue._util.descriptors import Descriptor
        first, other = (Descriptor(os.open({str(spool)!r}, os.O_CREAT), "") for _ in range(2))
        assert first.lock()
        reader, writer = os.pipe()
        if os.fork() == 0:
            os.read(reader, 1)
            first.fileno()
            os._exit(other.lock())
        first.close()
        os.write(writer, b"x")
        assert os.wait()[1] == 0
        """
    )
