"""A repeated task_done() does not ack another thread's item, but threads may share items."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from queue import Empty
from typing import Any

import pytest

from conftest import OpenQueue


@pytest.fixture
def q(open_queue: OpenQueue) -> Any:
    return open_queue()


@pytest.fixture
def other() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as executor:
        yield executor


def fetch(q: Any) -> Any:
    return q.get()


@pytest.mark.parametrize("earlier", [0, 3])  # Finishing an item opens the fast path.
def test_a_second_call_for_one_item_raises(q: Any, other: Any, earlier: int) -> None:
    def work(running: bool) -> None:
        value = q.get()
        if running:
            return
        try:
            if value == b"skipped":
                other.submit(work, running=True).result()
                q.task_done()
        finally:
            q.task_done()

    q.put_many([b"ordinary"] * earlier + [b"skipped", b"running"])
    for _ in range(earlier):
        work(running=False)
    with pytest.raises(ValueError, match="already finished its item"):
        work(running=False)
    assert (len(q), q.unfinished_tasks) == (2, 1)
    other.submit(q.task_done).result()
    assert len(q) == len(q.dead) == 0


def test_one_thread_may_finish_a_shared_batch(q: Any, other: Any) -> None:
    def work(leader: bool) -> None:
        q.get()
        if leader:
            other.submit(work, leader=False).result()
            for _ in range(2):
                q.task_done()

    q.put_many([b"a", b"b"])
    work(leader=True)
    assert len(q) == 0


def finish_in_finally(q: Any) -> None:
    for value in [q.get(), None]:
        try:
            len(value)
        finally:
            q.task_done()


def finish_in_except(q: Any) -> None:
    for value in [q.get(), None]:
        try:
            len(value)
        except TypeError:
            q.task_done()
        else:
            q.task_done()


@pytest.mark.parametrize("finish", [finish_in_finally, finish_in_except])
def test_a_shared_batch_may_contain_a_failure(q: Any, other: Any, finish: Any) -> None:
    q.put_many([b"a", b"b"])
    q.get()
    assert isinstance(other.submit(finish, q).exception(), TypeError | None)
    assert len(q) == 0


def test_an_idle_thread_may_finish_a_shared_batch(q: Any, other: Any) -> None:
    q.put_many([b"a", b"b"])
    batch = [other.submit(q.get).result()]
    while len(q):
        try:
            batch.append(q.get_nowait())
        except Empty:
            while batch:
                batch.pop()
                q.task_done()
    assert len(q.dead) == 0


def test_an_executor_may_run_any_call_in_any_thread(q: Any, other: Any) -> None:
    q.put_many([b"a", b"b"])
    other.submit(fetch, q).result()
    fetch(q)
    other.submit(lambda: q.task_done()).result()
    other.submit(q.task_done).result()
    assert len(q) == 0


def test_an_idle_task_does_not_finish_the_item_of_a_busy_task(q: Any) -> None:
    async def poll() -> None:
        while True:
            try:
                await asyncio.to_thread(q.get_nowait)
            except Empty:
                break
            finally:
                q.task_done()

    q.put_many([b"running", b"finished"])
    q.get()
    with pytest.raises(ValueError, match="in this task raised"):
        asyncio.run(poll())
    assert len(q) == 2
    q.task_done()
    assert len(q) == 0


@pytest.mark.parametrize("earlier", [False, True])
def test_a_task_may_finish_its_item_after_a_failed_get(q: Any, earlier: bool) -> None:
    async def work() -> None:
        if earlier:
            q.put(b"job")
            await asyncio.to_thread(q.get)
        try:
            await asyncio.to_thread(q.get_nowait)
        except Empty:
            if not earlier:
                q.put(b"job")
                await asyncio.create_task(asyncio.to_thread(q.get))
        finally:
            q.task_done()

    asyncio.run(work())
    assert len(q) == 0
