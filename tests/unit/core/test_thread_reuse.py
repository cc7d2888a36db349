"""A new thread does not inherit the unfinished items of an ended thread that had the same ID."""

import ctypes
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue._core import stdlib_compat

pytestmark = pytest.mark.filterwarnings("ignore:.*unacked item")
Successor = Callable[..., ThreadPoolExecutor]


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    return open_queue()


@pytest.fixture
def successor() -> Iterator[Successor]:
    """Run a function in a thread, and return an executor whose thread has reused its ID."""

    def run(function: Callable[..., object], *args: object) -> ThreadPoolExecutor:
        (ended := threading.Thread(target=function, args=args)).start()
        ended.join()
        while os.path.exists(f"/proc/self/task/{ended.native_id}"):
            time.sleep(0.001)
        for _ in range(20):  # The C library does not guarantee reuse, but the tests pass anyway.
            executor = stack.enter_context(ThreadPoolExecutor(1))
            if executor.submit(threading.get_ident).result() == ended.ident:
                break
        return executor

    with ExitStack() as stack:
        yield run


def work(q: mpqueue.Queue, items: int) -> None:
    for _ in range(items):
        if q.get() == b"finish":
            q.task_done()


@pytest.mark.parametrize("finished", [0, 2])  # Finishing an item opens the fast path.
def test_a_failed_get_does_not_ack_an_abandoned_item(
    q: mpqueue.Queue, successor: Successor, finished: int
) -> None:
    def poll() -> None:
        try:
            q.get_nowait()
        except mpqueue.Empty:
            pass
        finally:
            q.task_done()

    q.put_many([b"finish"] * finished + [b"abandon"])
    with pytest.raises(ValueError, match="belong to other threads"):
        successor(work, q, finished + 1).submit(poll).result()
    assert len(q) == 1


def test_an_uncommitted_batch_prevents_the_ack(q: mpqueue.Queue, successor: Successor) -> None:
    def ack_too_early() -> None:
        value = q.get()
        with q.batch() as batch:
            batch.append(b"output")
            q.task_done(value)

    q.put_many([b"abandon", b"input"])
    with pytest.raises(mpqueue.UnsettledItem):
        successor(q.get).submit(ack_too_early).result()


def test_a_new_thread_does_not_inherit_the_fast_path(
    q: mpqueue.Queue, successor: Successor, monkeypatch: pytest.MonkeyPatch
) -> None:
    def finish_after_failed_get() -> None:
        work(q, 1)
        with suppress(mpqueue.Empty):
            q.get_nowait()
        q.task_done()

    # A thread that ends while the lock is busy cannot close the fast path.
    monkeypatch.setattr("mpqueue._core.tasks.Tasks._thread_ended", lambda *_: None)
    q.put_many([b"finish", b"finish", b"input"])
    successor(work, q, 2).submit(finish_after_failed_get).result()
    assert len(q) == 0


def test_join_does_not_mistake_another_thread_for_a_worker(
    q: mpqueue.Queue, successor: Successor
) -> None:
    q.put_many([b"abandon", b"ready"])
    successor(q.get)
    with pytest.raises(mpqueue.UnfinishedTasks, match="worker threads have ended"):
        q._join_stalled(stdlib_compat.SLOW_WARN_SECONDS)


def test_a_new_worker_does_not_count_as_ended(q: mpqueue.Queue, successor: Successor) -> None:
    q.put_many([b"finish", b"finish", b"slow"])
    successor(work, q, 2).submit(work, q, 1).result()
    assert not q._take_role().workers_have_ended()


def test_a_failure_is_not_matched_with_the_item_of_an_ended_thread(
    q: mpqueue.Queue, successor: Successor
) -> None:
    def fail() -> None:
        try:
            raise KeyError
        finally:
            q.task_done()

    q.put_many([b"fails", b"succeeds"])
    q.get()
    assert isinstance(successor(q.get).submit(fail).exception(), KeyError)
    q.task_done()
    assert b"fails" in [letter.body for letter in q.dead]


def call_from_c_thread(first: Callable[[], object], second: Callable[[], object]) -> None:
    """Run two callbacks in one C thread. Python resets its thread-local data between them."""
    libc, key, thread = ctypes.CDLL(None), ctypes.c_uint(), ctypes.c_void_p()
    callback = ctypes.CFUNCTYPE(None, ctypes.c_void_p)
    start = callback(lambda _: (first(), libc.pthread_setspecific(key, ctypes.c_void_p(1))))
    destructor = callback(lambda _: second())
    assert libc.pthread_key_create(ctypes.byref(key), destructor) == 0
    assert libc.pthread_create(ctypes.byref(thread), None, start, None) == 0
    libc.pthread_join(thread, None)
    libc.pthread_key_delete(key)


@pytest.mark.parametrize("finished", [0, 2])
def test_a_c_thread_cannot_ack_before_its_batch_is_committed(
    q: mpqueue.Queue, finished: int
) -> None:
    def ack_too_early() -> None:
        with q.batch() as batch, suppress(mpqueue.UnsettledItem):
            batch.append(b"output")
            q.task_done()

    q.put_many([b"finish"] * finished + [b"input"])
    call_from_c_thread(lambda: work(q, finished + 1), ack_too_early)
    assert len(q) == 2


def test_a_c_thread_can_finish_its_item_after_a_failed_get(q: mpqueue.Queue) -> None:
    def finish() -> None:
        with suppress(mpqueue.Empty):
            q.get_nowait()
        q.task_done()

    q.put(b"input")
    call_from_c_thread(q.get, finish)
    assert len(q) == 0
