"""Finished items whose acks are deferred do not block producers while a slow job runs."""

import re
import sys
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from unittest import mock

import pytest

import forked
import mpqueue
from conftest import OpenQueue, RunPython
from mpqueue._core import tasks
from test_task_done import REMEDIES, Open, opener

__all__ = ["opener"]  # a fixture


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "PAUSE_SECONDS", 0.01)


def fill(q: Any) -> int:
    """Put items until the queue is full, and return their number."""
    before = len(q)
    with suppress(mpqueue.Full):
        while True:
            q.put_nowait(b"job")
    return len(q) - before


def finish_ready_items(q: Any) -> None:
    with suppress(mpqueue.Empty):
        while True:
            q.get_nowait()
            q.task_done()


def test_a_slow_job_uses_only_its_own_share_of_the_capacity(opener: Open) -> None:
    with opener(capacity=5) as q, ThreadPoolExecutor(1) as slow:
        q.put(b"slow")
        slow.submit(q.get).result()
        for turn in range(1, 4):
            assert (q.full(), fill(q), q.full()) == (False, 4, True)
            finish_ready_items(q)
            assert len(q) == 1 + 4 * turn  # Nothing is acked, because the slow item is unknown.
        slow.submit(q.task_done).result()
        assert (len(q), fill(q)) == (0, 5)


def test_a_job_can_put_more_items_than_the_capacity(opener: Open) -> None:
    def work() -> None:
        while (value := q.get()) != b"stop":
            if value == b"crawl":
                for _ in range(30):
                    q.put(b"page")
                q.put_many([b"page"] * 30, atomic=False)
            done.append(value)
            q.task_done()
        q.task_done()

    done: list[bytes] = []
    with opener(capacity=5) as q:
        q.put(b"crawl")
        workers = [threading.Thread(target=work, daemon=True) for _ in range(2)]
        for each in workers:
            each.start()
        assert q.join(timeout=100) and len(done) == 61
        q.put_many([b"stop"] * 2)
        for each in workers:
            each.join()


@pytest.mark.filterwarnings("ignore:.*no matching task_done")
def test_a_missing_call_without_a_running_job_frees_no_space(opener: Open) -> None:
    with opener(capacity=5) as q:
        fill(q)
        q.get()
        finish_ready_items(q)
        assert fill(q) == 0


@pytest.mark.parametrize(
    ("limit", "value", "exempt"), [("UNACKED_MAX", 6, 6), ("EXEMPT_BYTES", 20, 8)]
)
def test_the_exemption_is_limited(
    opener: Open, monkeypatch: pytest.MonkeyPatch, limit: str, value: int, exempt: int
) -> None:
    monkeypatch.setattr(tasks, limit, value)
    with opener(capacity=5) as q, ThreadPoolExecutor(1) as slow:
        q.put(b"slow")
        slow.submit(q.get).result()
        while fill(q):
            finish_ready_items(q)
        assert len(q) == 5 + exempt


def test_the_exemption_ends_with_the_consumer(open_queue: OpenQueue) -> None:
    producer = open_queue(capacity=5)
    with open_queue() as q, ThreadPoolExecutor(1) as slow:
        fill(producer)
        slow.submit(q.get).result()
        finish_ready_items(q)
        assert not producer.full()
    assert fill(producer) == 0
    with producer.consumer():
        assert fill(producer) == 0


def test_a_killed_consumer_loses_no_exempt_item(open_queue: OpenQueue) -> None:
    script = """
        import sys, mpqueue
        from concurrent.futures import ThreadPoolExecutor
        q = mpqueue.Queue(sys.argv[1])
        slow = ThreadPoolExecutor(1)
        slow.submit(q.get).result()
        while True:
            q.get()
            q.task_done()
    """
    producer, values = open_queue(capacity=5), [b"%d" % number for number in range(30)]
    producer.put(values[0])
    command = [sys.executable, "-P", "-c", textwrap.dedent(script), producer.path]
    with forked.Popen(command) as child:
        try:
            for value in values[1:]:  # Most of these puts wait for the other process.
                producer.put(value)
        finally:
            child.kill()
    with producer.consumer() as consumer:
        assert (len(producer), fill(producer)) == (30, 0)
        assert [item.value for item in consumer.drain(ack="on_read")] == values
    assert fill(producer) == 5


def test_a_dispatcher_is_warned_if_the_acks_never_take_effect(
    opener: Open, caplog: pytest.LogCaptureFixture
) -> None:
    with opener() as q, ThreadPoolExecutor(1) as pool:
        q.put_many([b"fails", b"succeeds"])
        q.get()
        q.get()
        pool.submit(q.task_done).result()
        with pytest.raises(mpqueue.Empty):
            q.get_nowait()
        assert not caplog.text
        with mock.patch.object(tasks, "OLD_ACK_SECONDS", 0), pytest.raises(mpqueue.Empty):
            q.get_nowait()
        assert re.search(f"a task_done.. call is missing.*{REMEDIES}", caplog.text)


def test_a_put_raises_once_every_worker_has_ended(
    open_queue: OpenQueue, run_python: RunPython
) -> None:
    script = """
        import contextlib, sys, threading, warnings, mpqueue
        warnings.simplefilter("ignore")
        with mpqueue.Queue(sys.argv[1]) as q:
            q.put(b"first")
            def work():
                q.get()
                with contextlib.suppress(mpqueue.Empty):
                    q.get_nowait()
            (worker := threading.Thread(target=work)).start()
            worker.join()
            try:
                q.put(b"second")
            except mpqueue.UnfinishedTasks:
                print("raised")
    """
    assert run_python(script, open_queue(capacity=1).path) == "raised\n"


@pytest.mark.filterwarnings("ignore:.*no matching task_done")
def test_a_running_job_does_not_hide_a_missing_call(opener: Open) -> None:
    with opener(capacity=5) as q, ThreadPoolExecutor(1) as slow, ThreadPoolExecutor(1) as idle:
        fill(q)
        slow.submit(q.get).result()
        for call in q.get, q.get, q.task_done:
            idle.submit(call).result()
        finish_ready_items(q)
        assert fill(q) == 0


def test_an_interruption_does_not_make_the_exemption_permanent(open_queue: OpenQueue) -> None:
    def set_and_interrupt(consumer: Any, items: int) -> None:
        set_exempt(consumer, items)
        raise KeyboardInterrupt

    set_exempt = mpqueue.Consumer._set_exempt
    with open_queue(capacity=5) as q, ThreadPoolExecutor(1) as slow:
        fill(q)
        slow.submit(q.get).result()
        patch = mock.patch.object(mpqueue.Consumer, "_set_exempt", set_and_interrupt)
        with patch, pytest.raises(KeyboardInterrupt):
            finish_ready_items(q)
        slow.submit(q.task_done).result()
        assert (len(q), fill(q)) == (0, 5)
