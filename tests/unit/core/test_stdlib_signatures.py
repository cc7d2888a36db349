"""mpqueue.Queue works in code that was written for queue.Queue.

The tests compare signatures, use the standard calling conventions and run the standard library's
QueueListener on a Queue.
"""

import inspect
import logging
import logging.handlers
import os
import pickle
import queue
import signal
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue

STANDARD = [name for name in vars(queue.Queue) if not name.startswith("_")]


@pytest.mark.parametrize("name", STANDARD)
def test_parameters_match_the_standard_queue(name: str) -> None:
    """Additional parameters must follow the standard ones and have defaults."""
    ours = list(inspect.signature(getattr(mpqueue.Queue, name)).parameters.values())
    theirs = list(inspect.signature(getattr(queue.Queue, name)).parameters.values())
    named, more = ours[1 : len(theirs)], ours[len(theirs) :]  # without self
    assert [(p.name, p.kind, p.default) for p in named] == [
        (p.name, p.kind, p.default) for p in theirs[1:]
    ]
    assert all(p.default is not p.empty for p in more)


@pytest.mark.parametrize("kind", [mpqueue.Queue, mpqueue.Consumer, mpqueue.Item])
def test_every_method_shows_its_signature(kind: type) -> None:
    """help() needs a runtime signature because it cannot use the type stubs."""
    for name in dir(kind):
        method = getattr(kind, name)
        if not name.startswith("_") and callable(method):
            assert "self" in inspect.signature(method).parameters, name
            assert "$self" not in (method.__doc__ or ""), name


def test_put_takes_block_and_timeout_like_the_standard_queue(open_queue: OpenQueue) -> None:
    q = open_queue(capacity=5, durability="none")
    q.put(b"a", True, None)
    q.put(b"b", False)
    q.put(b"c", block=True, timeout=1.5)
    q.put(item=b"d")
    q.put_nowait(b"e")
    for call in (
        lambda: q.put(b"f", False),
        lambda: q.put(b"f", True, 0.001),
        lambda: q.put_nowait(b"f"),
    ):
        with pytest.raises(queue.Full):
            call()
    assert q.full()
    assert q.qsize() == 5


def test_get_task_done_and_join(open_queue: OpenQueue) -> None:
    q = open_queue()
    assert q.empty()
    q.put_many([b"a", b"b", b""])
    assert (q.qsize(), len(q)) == (3, 3)
    assert q.get() == b"a"
    assert q.get(True, 5.0) == b"b"
    assert (q.qsize(), len(q)) == (1, 3)
    q.task_done()
    assert (q.unfinished_tasks, len(q)) == (2, 3)
    assert q.join(timeout=0) is False
    assert q.get_nowait() == b""
    with pytest.raises(queue.Empty):
        q.get(block=False)
    with pytest.raises(mpqueue.Empty):
        q.get(timeout=0.001)
    q.task_done()
    q.task_done()
    assert q.join() is True
    with pytest.raises(ValueError, match="too many times"):
        q.task_done()


def test_item_without_task_done_is_redelivered_after_close(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"kept")
    assert q.get() == b"kept"
    q.close()
    assert open_queue().get() == b"kept"


def test_workers_share_get_in_threads(open_queue: OpenQueue) -> None:
    q = open_queue(durability="none")
    count = 200
    seen: list[bytes] = []

    def work() -> None:
        while (body := q.get()) != b"stop":
            seen.append(body)
            q.task_done()
        q.task_done()

    workers = [threading.Thread(target=work) for _ in range(4)]
    for worker in workers:
        worker.start()
    bodies = [b"%d" % number for number in range(count)]
    q.put_many(bodies + [b"stop"] * len(workers))
    for worker in workers:
        worker.join()
    assert sorted(seen) == sorted(bodies)
    assert q.join(timeout=0)


def test_get_raises_shutdown_when_sealed_and_drained(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"last")
    q.seal()
    with pytest.raises(queue.ShutDown):
        q.put(b"more")
    assert q.get() == b"last"
    q.task_done()
    with pytest.raises(mpqueue.Sealed):
        q.get()


def test_shutdown_lets_workers_finish_and_affects_only_its_handle(open_queue: OpenQueue) -> None:
    """shutdown() behaves as in queue.Queue, but the queue remains usable by other handles."""
    q = open_queue(durability="none")
    seen: list[bytes] = []

    def work() -> None:
        while True:
            try:
                body = q.get()
            except queue.ShutDown:
                return
            seen.append(body)
            q.task_done()

    workers = [threading.Thread(target=work) for _ in range(4)]
    for worker in workers:
        worker.start()
    bodies = [b"%d" % number for number in range(100)]
    for body in bodies:
        q.put(body)
    q.shutdown()
    for call in (lambda: q.put(b"x"), lambda: q.put_many([b"x"]), lambda: q.put_nowait(b"x")):
        with pytest.raises(mpqueue.Sealed, match="this handle was shut down"):
            call()
    q.join()
    for worker in workers:
        worker.join()
    assert sorted(seen) == sorted(bodies)
    other = open_queue()
    other.put(b"from another handle")
    q.close()
    assert other.get() == b"from another handle"


def test_immediate_shutdown_wakes_blocked_calls_and_drops_no_items(
    open_queue: OpenQueue,
) -> None:
    q = open_queue(capacity=3)
    ended: list[str] = []
    q.put_many([b"in flight", b"left", b"left too"])
    assert q.get() == b"in flight"

    def expect_sealed(name: str, call: Callable[[], object]) -> None:
        with pytest.raises(mpqueue.Sealed):
            call()
        ended.append(name)

    def joined() -> None:
        assert q.join()
        ended.append("join")

    waiting = [
        threading.Thread(target=expect_sealed, args=("put", lambda: q.put(b"no room"))),
        threading.Thread(target=joined),
    ]
    for thread in waiting:
        thread.start()
    while q.stats().full < 1:  # Wait until put() blocks on the full queue.
        pass
    q.shutdown(immediate=True)
    waiting[0].join()
    expect_sealed("get", q.get)
    expect_sealed("get", lambda: q.get(timeout=0))
    assert "join" not in ended, "join() must wait for the item in flight"
    q.task_done()
    waiting[1].join()
    q.shutdown()  # This does not undo the immediate shutdown.
    expect_sealed("get", q.get)
    assert ended == ["put", "get", "get", "join", "get"]
    q.close()
    assert open_queue().get() == b"left"


@pytest.mark.parametrize("immediate", [False, True])
def test_shutdown_wakes_a_blocked_get(open_queue: OpenQueue, immediate: bool) -> None:
    """Programs commonly call shutdown() from a signal handler that interrupts get()."""
    q = open_queue()
    before = signal.signal(signal.SIGALRM, lambda *_: q.shutdown(immediate))
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        with pytest.raises(mpqueue.Sealed):
            q.get()
    finally:
        signal.signal(signal.SIGALRM, before)


def test_join_ends_when_the_queue_is_closed(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"never taken")
    ended = threading.Event()

    def wait() -> None:
        with pytest.raises(mpqueue.Closed):
            q.join()
        ended.set()

    waiter = threading.Thread(target=wait)
    waiter.start()
    q.close()
    waiter.join()
    assert ended.is_set()


def test_join_after_close_names_both_remedies(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"never taken")
    q.close()
    with pytest.raises(mpqueue.Closed, match=r"join\(\) before close\(\), or open the queue again"):
        q.join()


class _Channel:
    """Adapts a bytes queue for QueueListener by pickling the log records."""

    def __init__(self, q: mpqueue.Queue) -> None:
        self._q = q
        self.task_done = q.task_done

    def get(self, block: bool) -> object:
        return pickle.loads(self._q.get(block))

    def put_nowait(self, record: object) -> None:
        self._q.put_nowait(pickle.dumps(record))


def test_standard_listener_acks_after_the_handler_wrote(open_queue: OpenQueue) -> None:
    q = open_queue(durability="none")
    channel = _Channel(q)
    written: list[str] = []

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            written.append(record.getMessage())

    listener = logging.handlers.QueueListener(channel, Handler())
    listener.start()
    for number in range(20):
        channel.put_nowait(logging.makeLogRecord({"msg": f"line {number}"}))
    listener.stop()
    assert written == [f"line {number}" for number in range(20)]
    assert q.join(timeout=60)


def test_a_closed_queue_keeps_no_file_and_no_mapping(tmp_path: Path) -> None:
    path = str(tmp_path / "spool")
    q = mpqueue.Queue(path)
    q.put(b"1")
    with q.consumer() as c:
        c.take()
    q.close()
    links = [os.readlink(entry.path) for entry in os.scandir("/proc/self/fd") if entry.is_symlink()]
    maps = Path("/proc/self/maps").read_text()
    assert not [link for link in links if path in link]
    assert path not in maps
