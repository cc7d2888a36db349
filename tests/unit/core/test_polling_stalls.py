"""A missing task_done() call is reported to a consumer that polls, and causes no busy loop."""

import time
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from typing import Any
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue
from test_task_done import REMEDIES, Open, no_grace, opener

__all__ = ["no_grace", "opener"]  # fixtures

pytestmark = pytest.mark.filterwarnings("ignore:.*closed with")


@pytest.mark.parametrize("has_items", [lambda q: not q.empty(), lambda q: q.qsize()])
@pytest.mark.parametrize("deferred", [0, 1])
def test_polling_a_queue_that_is_full_of_unacked_items_warns_and_may_raise(
    opener: Open, has_items: Callable[[Any], object], deferred: int
) -> None:
    def poll_at(seconds: float) -> None:
        with mock.patch("mpqueue._core.tasks.monotonic", return_value=seconds):
            assert not has_items(q)

    with opener(capacity=5) as q:
        q.put_many([b"job"] * 5)
        for _ in range(5):
            assert has_items(q)
            q.get()
        for _ in range(deferred):
            q.task_done()
        poll_at(1000)  # A single call never warns, however long ago the last get() was.
        with pytest.warns(RuntimeWarning, match=REMEDIES):
            poll_at(1030 if deferred else 1001)
        poll_at(1299)
        with nullcontext() if deferred else pytest.raises(mpqueue.UnfinishedTasks, match=REMEDIES):
            poll_at(1300)
        assert len(q) == 5


@pytest.mark.usefixtures("no_grace")
def test_a_slow_job_and_a_monitor_may_display_the_size(opener: Open) -> None:
    def size() -> int:
        return int(q.qsize())

    with opener(capacity=1) as q, ThreadPoolExecutor(1) as monitor:
        q.put(b"first")
        assert monitor.submit(size).result() == 1
        q.get()
        assert (q.qsize(), q.empty(), monitor.submit(size).result()) == (0, True, 0)
        q.task_done()
        q.put(b"second")
        q.get()
        with warnings.catch_warnings(action="ignore"):
            assert size() == 0
        q.task_done()


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize(("timeout", "pause"), [(None, 1), (0, 0)])
def test_get_pauses_before_it_repeats_the_error(
    opener: Open, timeout: float | None, pause: float
) -> None:
    with opener(capacity=1) as q, mock.patch("mpqueue._core.tasks.SLOW_WARN_SECONDS", 0):
        q.put(b"job")
        q.get()
        with mock.patch("mpqueue._core.tasks.time", wraps=time) as clock:
            clock.sleep = mock.Mock()
            for _ in range(3):
                with pytest.raises(mpqueue.UnfinishedTasks):
                    q.get(timeout=timeout)
        assert clock.sleep.call_args_list == [mock.call(pause)] * 2


@pytest.mark.usefixtures("no_grace")
def test_a_monitor_is_not_blamed_for_a_worker_that_has_ended(opener: Open) -> None:
    with opener(capacity=1) as q:
        q.put(b"job")
        for expected in 1, 0:
            assert q.qsize() == expected
            with ThreadPoolExecutor(1) as worker:
                worker.submit(q.get if expected else int).result()


def test_get_pauses_before_it_repeats_consumer_busy(open_queue: OpenQueue) -> None:
    q, other = open_queue(), open_queue()
    with q.consumer(), mock.patch("mpqueue._core.stdlib_compat.time", wraps=time) as clock:
        clock.sleep = mock.Mock()
        for timeout in None, None, 0:
            with pytest.raises(mpqueue.ConsumerBusy):
                other.get(timeout=timeout)
    assert clock.sleep.call_args_list == [mock.call(1), mock.call(0)]
