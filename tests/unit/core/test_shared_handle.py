"""Calls on one handle wait for other threads, and report a deadlock only if there are none."""

import gc
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import forked
import mpqueue
from conftest import OpenQueue
from mpqueue._util import threads

# The thread frees space only after the waiting call has checked for a deadlock.
FOREIGN_THREAD = """
import _thread, sys, threading, mpqueue
from mpqueue._core import stdlib_compat, tasks
stdlib_compat.STALL_WARN_SECONDS = tasks.STALL_WARN_SECONDS = 0
started, checked = threading.Event(), threading.Event()
def observe(frame, event, _):
    if event == "return" and frame.f_code.co_name in ("_refuse_deadlock", "_check_stall"):
        checked.set()
def work():
    started.set()
    checked.wait()
    finish()
    threading.Event().wait()
q = mpqueue.Queue(sys.argv[1], capacity=1)
q.put(b"first")
if sys.argv[2] == "get":
    q.get()
    finish = q.task_done
else:
    consumer = q.consumer()
    finish = consumer.reserve().ack
_thread.start_new_thread(work, ())
started.wait()
sys.setprofile(observe)
q.put(b"second")
"""


@pytest.mark.parametrize("method", ["get", "reserve"])
def test_a_put_waits_for_a_thread_that_another_library_started(spool: Path, method: str) -> None:
    assert forked.run([sys.executable, "-c", FOREIGN_THREAD, str(spool), method]).returncode == 0


@pytest.mark.parametrize("auto_ack", [False, True])
def test_a_put_raises_if_only_its_own_thread_could_call_get(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, auto_ack: bool
) -> None:
    monkeypatch.setattr("mpqueue._core.stdlib_compat.STALL_WARN_SECONDS", 0)
    monkeypatch.setattr("mpqueue._util.threads.is_only_thread", lambda: True)
    # Hide the alarm that the test runner has set for its timeout.
    monkeypatch.setattr("mpqueue._core.stdlib_compat._expects_signal", lambda: False)
    monkeypatch.delitem(sys.modules, "greenlet", raising=False)
    q = open_queue(capacity=1, auto_ack=auto_ack)
    q.put(b"page")
    q.get()
    if not auto_ack:
        q.task_done()
    q.put(b"first link")
    with pytest.raises(mpqueue.Full, match="also the consumer"):
        q.put(b"second link")


COLLECTED_LOCAL = """
import gc, threading
from mpqueue._util import threads
for threshold in range(1, 30):
    gc.set_threshold(1000)
    gc.collect(0)
    cycle = [threading.local()]
    cycle.append(cycle)
    del cycle
    gc.set_threshold(threshold)
    threads.running_ids()
assert gc.isenabled()
"""


def test_listing_the_threads_does_not_deadlock_with_the_garbage_collector() -> None:
    assert forked.run([sys.executable, "-c", COLLECTED_LOCAL]).returncode == 0


def test_no_bytecode_runs_while_listing_the_threads_disables_the_collector() -> None:
    """Another thread could fork at such a point, and its child would never collect garbage."""
    states = set()
    sys.setprofile(lambda *_: states.add(gc.isenabled()))
    try:
        threads.running_ids()
    finally:
        sys.setprofile(None)
    assert states == {True}


INHERITED_CONSUMER = """
import os, sys, mpqueue
q = mpqueue.Queue(sys.argv[1])
q.put(b"job")
inherited = q.consumer()
if os.fork():
    inherited.close()
    os.wait()
    sys.exit(len(q))
with q.consumer(wait=60) as own:
    item = own.reserve()
    inherited.close()
    item.ack()
"""


def test_closing_an_inherited_consumer_does_not_release_the_items_of_another(spool: Path) -> None:
    assert forked.run([sys.executable, "-c", INHERITED_CONSUMER, str(spool)]).returncode == 0


@pytest.mark.parametrize("method", ["checkpoint", "purge"])
def test_the_first_get_does_not_wait_for_maintenance(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    q = open_queue()
    with ThreadPoolExecutor(1) as other:

        def checkpoint(_: object) -> None:
            q.put(b"job")
            assert other.submit(q.get_nowait).result() == b"job"

        monkeypatch.setattr(mpqueue.Consumer, "checkpoint", checkpoint)
        getattr(q, method)()
    q.task_done()
    assert len(q) == 0


def test_purge_uses_the_consumer_that_get_has_just_opened(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def get_first(_: object) -> Any:
        patch.undo()
        q.get()
        return q._role_lock()

    q = open_queue()
    q.put_many([b"received", b"purged"])
    with monkeypatch.context() as patch:
        patch.setattr(mpqueue.Queue, "_role_lock", get_first)
        assert q.purge() == 1
    q.task_done()
    assert len(q) == 0


def test_a_block_does_not_succeed_while_another_thread_commits_its_items(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    putting, finish = threading.Event(), threading.Event()

    def put(*_: Any, **__: Any) -> None:
        putting.set()
        finish.wait()

    with ThreadPoolExecutor(1) as other:
        try:
            with pytest.raises(mpqueue.LockTimeout), open_queue().batch(timeout=0) as batch:
                batch.commit()
                batch.append(b"item")
                monkeypatch.setattr(mpqueue.Queue, "_put_encoded", put)
                other.submit(batch.commit)
                putting.wait()
        finally:
            finish.set()
