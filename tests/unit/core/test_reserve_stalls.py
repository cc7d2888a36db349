"""A consumer whose own unacked items fill the queue does not wait silently for another item."""

import asyncio
import signal
from collections.abc import Iterator
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue._core import stdlib_compat
from mpqueue._util import log
from mpqueue.aio import AsyncQueue
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["files", "store"])
def q(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    store = request.param == "store"
    with StoreQueue(MemoryStore(), capacity=2) if store else open_queue(capacity=2) as queue:
        queue.put_many([b"a", b"b"])
        yield queue


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the test runner's threads and signals, and remove the grace periods."""
    monkeypatch.setattr(stdlib_compat, "_sleeps_alone", lambda: True)
    monkeypatch.setattr(signal, "getitimer", lambda _: (0.0, 0.0))
    monkeypatch.setattr(signal, "getsignal", lambda _: signal.SIG_DFL)
    monkeypatch.setattr(stdlib_compat, "STALL_WARN_SECONDS", 0)
    monkeypatch.setattr(stdlib_compat, "SLOW_WARN_SECONDS", 0)
    monkeypatch.setattr("mpqueue.stores.role.POLL_S", 0.001)
    monkeypatch.setattr("mpqueue.aio.consumer._STALL_CHECK_S", 0, raising=False)


@pytest.mark.parametrize("style", ["loop", "reserve", "reserve_many"])
def test_the_only_thread_raises(q: Any, style: str) -> None:
    with q.consumer() as c:
        loop = iter(c)
        held = [next(loop), next(loop)]
        assert c.reserve(0.005) is None
        waits = {"loop": loop.__next__, "reserve": c.reserve}
        with pytest.raises(mpqueue.UnsettledItem, match="2 unacked items"):
            waits.get(style, lambda: c.reserve_many(5))()
        c.ack_many(held)
    assert len(q) == 0


@pytest.mark.parametrize("rescuer", ["thread", "alarm"])
def test_a_wait_that_may_end_warns(q: Any, monkeypatch: pytest.MonkeyPatch, rescuer: str) -> None:
    if rescuer == "thread":
        monkeypatch.setattr(stdlib_compat, "_sleeps_alone", lambda: False)
    else:
        monkeypatch.setattr(signal, "getitimer", lambda _: (5.0, 0.0))
    with q.consumer() as c:
        held = c.reserve_many(2)
        monkeypatch.setattr(log, "warn", lambda *_: (c.ack_many(held), q.put(b"warned")))
        assert c.take().body == b"warned"


def test_a_queue_with_space_or_a_delayed_item_is_not_stalled(q: Any) -> None:
    with q.consumer() as c, c.reserve():
        c.reserve().nack(3600)
        q._reserve_blocked()
        q.purge()
        q._reserve_blocked()


def test_a_lease_ends_the_wait(open_queue: OpenQueue) -> None:
    q = open_queue(capacity=1, lease_timeout=3600)
    q.put(b"a")
    with q.consumer() as c, c.reserve():
        q._reserve_blocked()


@pytest.mark.parametrize("style", ["loop", "reserve"])
def test_asyncio_warns(open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, style: str) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(capacity=1)) as q, q.consumer() as c:
            await q.put(b"a")
            loop = aiter(c)
            held = await anext(loop)
            monkeypatch.setattr(log, "warn", lambda *_: (held.ack(), q.queue.put(b"warned")))
            with await (anext(loop) if style == "loop" else c.reserve()) as item:
                assert item.body == b"warned"

    asyncio.run(main())


@pytest.mark.parametrize("number", [signal.SIGCHLD, signal.SIGUSR1])
def test_a_signal_handler_may_end_the_wait(
    q: Any, number: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(signal, "getsignal", {number: print}.get)
    with q.consumer() as c, c.reserve(), c.reserve():
        q._reserve_blocked()
    assert "may wait forever" in caplog.text


@pytest.mark.parametrize("end", ["seal", pytest.param("shutdown", marks=pytest.mark.extended)])
def test_an_incomplete_last_batch_raises(q: Any, end: str) -> None:
    with q.consumer() as c:
        c.reserve().ack()
        getattr(q, end)()
        [last] = list(c)
        with pytest.raises(mpqueue.UnsettledItem, match=r"sealed .* 1 unacked item"):
            c.reserve()
        last.ack()
        with pytest.raises(mpqueue.Sealed):
            c.reserve()
