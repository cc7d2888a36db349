"""join() raises if nothing can finish the items, and warns if that is uncertain."""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue._core import stdlib_compat
from mpqueue.stores import MemoryStore, StoreQueue


class StillWaiting(Exception):
    """Ends a join() that has polled several times."""


@pytest.fixture(params=["files", "store"])
def q(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    with StoreQueue(MemoryStore()) if request.param == "store" else open_queue() as queue:
        queue.put(b"job")
        yield queue


@pytest.fixture(autouse=True)
def _short_join(q: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the test runner's threads, remove the grace periods and limit the number of polls."""
    polls = iter(range(5))

    def poll(_: object) -> None:
        if next(polls, None) is None:
            raise StillWaiting

    frames: Callable[[], dict[int, Any]] = sys._current_frames
    hidden = frames().keys() - {threading.get_ident()}
    monkeypatch.setattr(sys, "_current_frames", lambda: frames().keys() - hidden)
    monkeypatch.setattr(threading, "active_count", lambda: 1)
    monkeypatch.setattr(type(q), "_check_exists", poll)
    monkeypatch.setattr(stdlib_compat, "STALL_WARN_SECONDS", 0)
    monkeypatch.setattr(stdlib_compat, "SLOW_WARN_SECONDS", 0, raising=False)


def test_worker_exits_without_task_done(q: Any) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(q.get).result()
    with pytest.raises(mpqueue.UnfinishedTasks, match=r"task_done\(\) on 1 item"):
        q.join()
    assert len(q) == 1
    q.task_done()


def test_worker_exits_and_leaves_items(q: Any) -> None:
    q.put(b"left")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: q.task_done(q.get())).result()
    with pytest.raises(mpqueue.UnfinishedTasks, match="to ack 1 item"):
        q.join()


def test_only_thread_has_an_open_consumer(q: Any) -> None:
    with q.consumer(), pytest.raises(mpqueue.UnfinishedTasks, match="to ack 1 item"):
        q.join()


def test_idle_thread_causes_one_warning(q: Any, caplog: pytest.LogCaptureFixture) -> None:
    with ThreadPoolExecutor(1) as pool, pytest.raises(StillWaiting):
        pool.submit(q.get).result()
        q.join()
    q.task_done()
    assert caplog.text.count("join() may wait forever") == 1


def test_greenlet_can_finish_the_item(q: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    q.get()
    monkeypatch.setattr(time, "sleep", lambda seconds, sleep=time.sleep: sleep(seconds))
    with pytest.raises(StillWaiting):
        q.join()
    q.task_done()


@pytest.mark.parametrize("ready", [False, True])
def test_workers_exit_beside_an_unrelated_thread(
    q: Any, monkeypatch: pytest.MonkeyPatch, ready: bool
) -> None:
    """This happens if workers stop at the unacked sentinels of an earlier run."""
    monkeypatch.setattr(threading, "active_count", lambda: 2)
    q.put_many([b"left"] * ready)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(q.get).result()
    with pytest.raises(mpqueue.UnfinishedTasks if ready else StillWaiting):
        q.join()
    q.task_done()


def test_a_running_worker_is_awaited_beside_ready_items(q: Any) -> None:
    q.put(b"left")
    with ThreadPoolExecutor(1) as pool, pytest.raises(StillWaiting):
        pool.submit(q.get).result()
        q.join()
    q.task_done()


def test_producer_warns_once_without_a_consumer(q: Any, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(StillWaiting):
        q.join()
    assert caplog.text.count("no consumer is running") == 1


@pytest.mark.parametrize("q", ["files"], indirect=True)
def test_producer_waits_silently_for_another_process(
    q: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(type(q), "_process_consumes", lambda self: False)
    with q.consumer(), pytest.raises(StillWaiting):
        q.join()
    assert not caplog.text


def test_delayed_item_causes_no_warning(q: Any, caplog: pytest.LogCaptureFixture) -> None:
    with q.consumer() as consumer, ThreadPoolExecutor(1) as pool, pytest.raises(StillWaiting):
        pool.submit(consumer.reserve).result().nack(delay=3600)
        q.join()
    assert not caplog.text
