"""Items that fail together with a bad item do not become dead letters."""

import asyncio
import sqlite3
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest

from conftest import OpenQueue
from mpqueue.inbox import Inbox
from mpqueue.stores import MemoryStore, StoreQueue

BODIES = [b"a", b"bad", b"c", b"d"]


@pytest.fixture(params=["files", "store"])
def q(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    store = request.param == "store"
    with (
        StoreQueue(MemoryStore(), max_attempts=2) if store else open_queue(max_attempts=2) as queue
    ):
        queue.put_many(BODIES)
        yield queue


def batches(consumer: Any) -> Iterator[list[Any]]:
    """Yield batches until the queue is empty."""
    while len(consumer.queue):
        yield consumer.reserve_many(10, timeout=0.01)


def dead(q: Any) -> list[bytes]:
    return [letter.body for letter in q.dead]


def test_a_task_group_cancels_the_other_items(q: Any) -> None:
    async def job(item: Any, will_be_canceled: bool) -> None:
        with item:
            await asyncio.sleep(0)
            if item.body == b"bad":
                raise ValueError
            if will_be_canceled:
                await asyncio.Event().wait()

    async def run(batch: list[Any]) -> None:
        async with asyncio.TaskGroup() as tasks:
            for item in batch:
                tasks.create_task(job(item, any(each.body == b"bad" for each in batch)))

    with q.consumer() as consumer:
        for batch in batches(consumer):
            with suppress(ExceptionGroup):
                asyncio.run(run(batch))
    assert dead(q) == [b"bad"]


def test_the_timeout_of_one_task_is_its_own_failure(q: Any) -> None:
    async def hang(item: Any) -> None:
        with item:
            await asyncio.Event().wait()

    with q.consumer() as consumer, consumer.reserve():
        for _ in range(2):
            with pytest.raises(TimeoutError):
                asyncio.run(asyncio.wait_for(hang(consumer.reserve()), 0.001))
        with consumer.reserve(0) as item:  # No isolation was needed.
            assert (item.body, dead(q)) == (b"c", [b"bad"])


def test_an_exception_leaves_an_exit_stack(q: Any) -> None:
    with q.consumer() as consumer:
        for batch in batches(consumer):
            with suppress(ValueError), ExitStack() as stack:
                if b"bad" in [stack.enter_context(item).body for item in batch]:
                    raise ValueError
    assert dead(q) == [b"bad"]


def test_an_exception_ends_an_inbox_transaction(open_queue: OpenQueue, tmp_path: Path) -> None:
    q = open_queue(max_attempts=2)
    q.put_many(BODIES)
    with closing(sqlite3.connect(tmp_path / "db")) as db, q.consumer() as consumer:
        db.execute("PRAGMA journal_mode=WAL")
        inbox = Inbox(db, consumer)
        for batch in batches(consumer):
            with suppress(ValueError), inbox.once_many(batch) as fresh:
                if b"bad" in [item.body for item in fresh]:
                    raise ValueError
    assert (dead(q), inbox.fresh) == ([b"bad"], 3)


def test_the_leases_of_a_store_batch_expire_together(monkeypatch: pytest.MonkeyPatch) -> None:
    """tests/native/retry/test_isolation.c has the same test for `Queue`."""
    now = [time.monotonic()]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    with StoreQueue(MemoryStore(), max_attempts=5, lease_timeout=30) as q, q.consumer() as consumer:
        q.put_many(BODIES)
        held = []  # A handler that hangs keeps its items.
        while len(q):
            held.append(batch := consumer.reserve_many(10, timeout=0))
            if b"bad" not in [item.body for item in batch]:
                consumer.ack_many(batch)
            now[0] += 60
        assert dead(q) == [b"bad"]
