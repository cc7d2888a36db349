"""An expired delivery stays valid until the item is redelivered, moved or rewound."""

import sqlite3
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue import pipeline
from mpqueue._util import log
from mpqueue.inbox import Inbox, TransactionError
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["file", "store"])
def q(request: pytest.FixtureRequest, open_queue: OpenQueue) -> Iterator[Any]:
    options = {"lease_timeout": 3600, "backoff": (3600,)}
    is_file = request.param == "file"
    log._warned_at.clear()  # A memory store can have the path of an earlier one.
    with open_queue(**options) if is_file else StoreQueue(MemoryStore(), **options) as queue:
        queue.put(b"job")
        yield queue


@pytest.mark.parametrize("noticed", [False, True])
def test_a_slow_block_acks(q: Any, noticed: bool) -> None:
    with q.consumer() as c:
        with c.reserve() as item:
            item.extend_lease(1e-9)
            assert not noticed or c.wait()
        assert (len(q), c.reserve(0), q.stats().reserved_items) == (0, None, 0)


def test_items_that_expired_together_are_acked(q: Any) -> None:
    q.put(b"other")
    with q.consumer() as c:
        for _ in range(2):  # Expiry delays the items on their third attempt.
            items = c.reserve_many(2)
            c.rewind()
        for item in (items := c.reserve_many(2)):
            item.extend_lease(1e-9)
        q.stats()
        c.ack_many(items)
        assert (len(q), q.stats().delayed_items, c.next_delay()) == (0, 0, None)


def test_a_slow_batch_or_task_acks(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=1e-6, max_attempts=1)
    q.put_many([b"a", b"b", b"c"])
    with q.consumer() as c:
        batch = c.reserve_buffer(2)
        time.sleep(0.002)
        batch.ack()
    q.get()
    time.sleep(0.002)
    q.task_done()
    assert (len(q), len(q.dead)) == (0, 0)


def expire(consumer: Any, item: Any) -> Any:
    item.extend_lease(1e-9)
    consumer.peek()
    return item


@pytest.mark.parametrize("attempt", [1, 2])
@pytest.mark.parametrize(
    ("call", "counts"),
    [
        (lambda c, item: item.ack(), (0, 0, 0, 0)),
        (lambda c, item: c.ack_many([item]), (0, 0, 0, 0)),
        (lambda c, item: item.__enter__().__exit__(None, None, None), (0, 0, 0, 0)),
        (lambda c, item: item.release(), (1, 0, 0, 0)),
        (lambda c, item: c.requeue(item), (1, 0, 0, 0)),
        (lambda c, item: item.extend_lease(3600), (0, 1, 0, 0)),
        (lambda c, item: item.nack(), (0, 0, 1, 0)),
        (lambda c, item: item.dead_letter(), (0, 0, 0, 1)),
    ],
)
def test_an_expired_delivery_is_valid(q: Any, attempt: int, call: Any, counts: Any) -> None:
    with q.consumer() as c:
        for _ in range(attempt):
            item = expire(c, c.reserve(0))
        assert (q.stats().leases_expired, item.settled) == (attempt, False)
        call(c, item)
        now = q.stats()
        assert (now.ready_items, now.reserved_items, now.delayed_items, len(q.dead)) == counts


def test_inbox_and_pipeline_accept_an_expired_item(open_queue: OpenQueue, tmp_path: Path) -> None:
    q = open_queue(lease_timeout=3600)
    q.put_many([b"a", b"b"])
    with q.consumer() as c, closing(sqlite3.connect(tmp_path / "db")) as db:
        with Inbox(db, c, allow_weak=True).once(expire(c, c.reserve())) as fresh:
            assert fresh
        with mpqueue.Queue(tmp_path / "out") as out:
            pipeline.forward(expire(c, c.reserve()), out, b"result")
            assert (len(q), len(out)) == (0, 1)
        mpqueue.destroy(tmp_path / "out")


@pytest.mark.parametrize(
    ("end", "lost"),
    [
        (lambda c, item: item.nack(), False),
        (lambda c, item: item.extend_lease(0), False),
        (lambda c, item: c.rewind(), True),
        (lambda c, item: c.reserve().release(), True),
    ],
)
def test_a_delivery_that_has_ended_cannot_ack(q: Any, end: Any, lost: bool) -> None:
    with q.consumer() as c:
        end(c, item := expire(c, c.reserve()))
        assert item.settled
        with nullcontext() if lost else pytest.raises(mpqueue.StaleItem):
            item.ack()
        assert len(q) == 1


@pytest.mark.parametrize("batch", [False, True])
def test_expiry_is_logged_once(q: Any, batch: bool, caplog: pytest.LogCaptureFixture) -> None:
    q.put(b"other")
    with q.consumer() as c:
        for _ in range(2):
            hung = expire(c, c.reserve())
            c.ack_many(c.reserve_many(1) if batch else [c.reserve()])
            assert hung.settled
    assert caplog.text.count("may still occupy a worker") == 1


def test_a_release_loop_is_logged(q: Any, caplog: pytest.LogCaptureFixture) -> None:
    with q.consumer() as c:
        for item in islice(c, 1000):
            assert not caplog.text
            item.release()
    assert "item 1 was released 1000 times in a row" in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize("size", [1, 3])
def test_a_release_loop_lets_other_items_go_first(q: Any, size: int) -> None:
    q.put_many([b"job"] * (size - 1) + [b"other"] * size)
    with q.consumer() as c:
        for _ in range(1000):
            for item in c.reserve_many(size):
                assert (item.body, item.attempts) == (b"job", 1)
                item.release()
        assert [c.take(0).body for _ in range(2 * size)] == [b"other"] * size + [b"job"] * size
        q.put_many([b"first", b"second"])
        c.reserve(0).release()  # The loop has ended.
        assert c.take(0).body == b"first"


@pytest.mark.parametrize("store", [False, True])
def test_a_release_loop_in_strict_order_does_not_spin(open_queue: OpenQueue, store: bool) -> None:
    q = StoreQueue(MemoryStore(), backoff=(0,)) if store else open_queue(backoff=(0,))
    q.put_many([b"first", b"second"])
    with q, q.consumer() as c:
        for releases in 1000, 50:
            began = time.monotonic()
            for _ in range(releases):
                item = c.reserve(0)
                assert item.body == b"first"
                item.release()
        assert time.monotonic() - began >= 0.05


@pytest.mark.parametrize("store", [False, True])
def test_a_loop_that_ends_each_lease_does_not_spin(open_queue: OpenQueue, store: bool) -> None:
    with StoreQueue(MemoryStore()) if store else open_queue() as q, q.consumer() as c:
        q.put(b"item")
        for deliveries in 1000, 50:
            began = time.monotonic()
            for _ in range(deliveries):
                item = c.reserve()
                assert item.body == b"item"
                item.extend_lease(0)
        assert time.monotonic() - began >= 0.05


def test_a_job_that_lost_its_lease_while_waiting_does_not_start(q: Any) -> None:
    with q.consumer() as c:
        waiting = expire(c, c.reserve())
        with c.reserve(0), pytest.raises(mpqueue.StaleItem, match="lease expired"):
            waiting.__enter__()


@pytest.mark.parametrize("finished", [False, True])
@pytest.mark.parametrize(
    "call",
    [
        lambda c, item: item.ack(),
        lambda c, item: c.ack_many([item]),
        lambda c, item: item.__enter__().__exit__(None, None, None),
        lambda c, item: item.nack(),
        lambda c, item: item.release(),
        lambda c, item: item.dead_letter(),
        lambda c, item: c.requeue(item),
        lambda c, item: c.park(item),
        lambda c, item: pipeline.forward(item, c.queue, b"result"),
    ],
)
def test_a_lost_lease_is_only_logged(
    q: Any, call: Any, finished: bool, caplog: pytest.LogCaptureFixture
) -> None:
    with q.consumer() as c:
        slow, newer = expire(c, c.reserve_many(1)[0]), c.reserve(0)
        if finished:
            newer.ack()
        call(c, slow)
        assert caplog.text.count("ended without an ack") == 1
        assert (len(q), len(q.dead), newer.settled) == (not finished, 0, finished)
        newer.ack()
        for refused in (newer.nack, newer.__enter__, lambda: slow.extend_lease(1)):
            with pytest.raises(mpqueue.StaleItem):
                refused()


@pytest.mark.parametrize("method", ["ack", "nack", "__enter__"])
def test_a_batch_that_lost_every_lease_does_not_raise(open_queue: OpenQueue, method: str) -> None:
    q = open_queue(lease_timeout=1e-6)
    q.put(b"job")
    with q.consumer() as c:
        batch, newer = c.reserve_buffer(1), c.reserve()
        getattr(batch, method)()
        assert (len(q), newer.settled) == (1, False)


def test_a_block_that_lost_its_lease_warns(q: Any, caplog: pytest.LogCaptureFixture) -> None:
    with q.consumer() as c:
        with c.reserve() as slow:
            expire(c, slow)
            newer = c.reserve(0)
            assert slow.settled
        assert (len(q), caplog.text.count("ended without an ack")) == (1, 1)
        with pytest.raises(mpqueue.Closed), newer:
            c.close()


def test_a_batch_that_lost_a_lease_acks_the_rest(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=1e-6)
    q.put_many([b"a", b"b"])
    with q.consumer() as c:
        with c.reserve_buffer(2):
            newer = c.reserve()
        assert len(q) == 1
        newer.ack()


def test_repeated_expiry_uses_the_backoff(q: Any) -> None:
    with q.consumer() as c:
        hung = [expire(c, c.reserve(0)) for _ in range(2)]
        assert (c.reserve(0), q.stats().delayed_items) == (None, 1)
        c.rewind()
        assert hung[1].settled


@pytest.mark.parametrize("store", [False, True])
def test_an_item_without_a_lease_can_be_given_up(open_queue: OpenQueue, store: bool) -> None:
    with StoreQueue(MemoryStore()) if store else open_queue() as q, q.consumer() as c:
        q.put(b"job")
        with suppress(mpqueue.StaleItem), c.reserve() as item:
            item.extend_lease(0)
        with c.reserve(0) as again:
            assert again.attempts == 2


@pytest.mark.parametrize("moment", ["before the insert", "in the block"])
def test_only_the_newest_delivery_commits_an_inbox_block(
    open_queue: OpenQueue, tmp_path: Path, moment: str
) -> None:
    def apply(item: Any) -> None:
        other = sqlite3.connect(tmp_path / "db")
        with closing(other), Inbox(other, c) as second, second.once(item) as fresh:
            other.execute("INSERT INTO effects SELECT 'newer' WHERE ?", [fresh])

    q = open_queue(lease_timeout=3600)
    with q.consumer() as c, closing(sqlite3.connect(tmp_path / "db")) as db:
        db.executescript("PRAGMA journal_mode=WAL; CREATE TABLE effects (delivery)")
        inbox = Inbox(db, c)
        q.put(b"job")
        slow, newer = expire(c, c.reserve()), None
        if moment == "before the insert":  # This is the last step before the transaction begins.
            inbox._prune_if_due = lambda _: apply(c.reserve(0))
        with pytest.raises(TransactionError), inbox.once(slow):
            db.execute("INSERT INTO effects VALUES ('slow')")
            newer = c.reserve(0)
        assert (newer is None) == (moment == "before the insert")
        if newer:
            apply(newer)
        assert (db.execute("SELECT * FROM effects").fetchall(), len(q)) == ([("newer",)], 0)


def test_reserve_array_reports_an_expired_lease(
    open_queue: OpenQueue, caplog: pytest.LogCaptureFixture
) -> None:
    pytest.importorskip("numpy")
    (q := open_queue(lease_timeout=3600)).put(b"a")
    with q.consumer() as c:
        (item := c.reserve()).extend_lease(1e-9)
        with c.reserve_array(1, "u1"):
            assert f"the lease of item {item.seq} expired" in caplog.text


def test_a_late_task_done_does_not_ack_another_item_with_an_equal_value(
    open_queue: OpenQueue,
) -> None:
    q = open_queue(codec="json", lease_timeout=1e-6)
    with ThreadPoolExecutor(1) as worker:
        q.put(1)
        q.get()
        worker.submit(q.task_done, q.get()).result()  # The second get() waits for the expiry.
        assert len(q) == 0
        q.put(1)
        q.get()
        worker.submit(q.task_done, 1).result()  # The attempt that lost its lease ends.
        assert len(q) == 1
        worker.submit(q.task_done, 1).result()
        assert len(q) == 0
