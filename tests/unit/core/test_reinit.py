"""A second call to `__init__()` raises TypeError and leaves the object unchanged."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.aio import AsyncQueue
from mpqueue.inbox import Inbox
from mpqueue.logging import QueueHandler, QueueListener
from mpqueue.outbox import Relay


def assert_reinit_fails(instance: object, *args: object) -> None:
    before = dict(vars(instance))
    with pytest.raises(TypeError, match="already"):
        instance.__init__(*args)  # type: ignore[misc]
    assert vars(instance) == before


def test_queue_and_related_objects_reject_reinit(open_queue: OpenQueue) -> None:
    """The queue must keep its consumer and the items that get() has delivered."""
    q = open_queue()
    q.put_many([b"one", b"two"])
    assert q.get() == b"one"
    assert_reinit_fails(q, q.path)
    q.task_done()
    assert q.get() == b"two"
    q.task_done()
    q.checkpoint()
    batch = q.batch()
    batch.append(b"three")
    assert_reinit_fails(batch, q, None)
    assert len(batch.commit()) == 1
    assert_reinit_fails(q.dead, q)
    with mpqueue.inspect(q.path) as view:
        assert_reinit_fails(view, q.path)
    q.close()
    assert_reinit_fails(q, q.path)
    assert q.closed


def test_consumer_rejects_reinit(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"one")
    with q.consumer() as c:
        item = c.reserve()
        assert_reinit_fails(c, q)
        item.ack()


def test_failed_init_can_be_retried(tmp_path: Path) -> None:
    q = mpqueue.Queue.__new__(mpqueue.Queue)
    with pytest.raises(mpqueue.NotAQueue):
        q.__init__(tmp_path / "spool", create=False)  # type: ignore[misc]
    q.__init__(tmp_path / "spool")  # type: ignore[misc]
    with q:
        assert q.put(b"") == 1


def test_asyncio_classes_reject_reinit(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue()) as q, q.consumer() as c:
            put = asyncio.create_task(q.put(b"one"))
            await asyncio.sleep(0)
            assert_reinit_fails(q, q.queue)
            await put
            assert_reinit_fails(c, q.queue, q._threads, None, {})
            (await c.reserve()).ack()

    asyncio.run(main())


def test_relay_and_inbox_reject_reinit(open_queue: OpenQueue, tmp_path: Path) -> None:
    q = open_queue()
    with (
        contextlib.closing(sqlite3.connect(tmp_path / "db")) as connection,
        contextlib.closing(sqlite3.connect(tmp_path / "db")) as another,
    ):
        with Relay(connection, q) as relay:
            assert_reinit_fails(relay, connection, q)
            with pytest.raises(BlockingIOError):
                Relay(another, q)
        with q.consumer() as c:
            inbox = Inbox(connection, c, allow_weak=True)
            assert_reinit_fails(inbox, connection, c)


def test_logging_classes_reject_reinit(open_queue: OpenQueue) -> None:
    q = open_queue()
    handler, listener = QueueHandler(q), QueueListener(q)
    assert_reinit_fails(handler, q)
    listener.start()
    assert_reinit_fails(listener, q)
    listener.stop()
