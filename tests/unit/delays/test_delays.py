"""A delayed item is never delivered early and does not block ready items.

The tests use either short delays that a blocking reserve waits for, or delays longer than the test.
tests/native/retry/test_delay.c covers ordering, clock changes and full queues with simulated
clocks.
"""

import math
import select
import signal
import subprocess
import sys
import time

import numpy
import pytest

import mpqueue
from conftest import OpenQueue

TICK = 0.001  # Due times are rounded up by less than this many seconds.


def bodies(items: list[mpqueue.Item]) -> list[bytes]:
    for item in items:
        item.ack()
    return [item.body for item in items]


def test_item_is_not_delivered_before_it_is_due(open_queue: OpenQueue) -> None:
    q = open_queue(durability="none")
    before = time.time()
    q.put(b"later", delay=0.05)
    with q.consumer() as c:
        with c.reserve() as item:  # This returns when the delay ends, without another put.
            assert (item.body, item.attempts) == (b"later", 1)
            assert time.time() >= before + 0.05
        assert c.next_delay() is None
        assert len(q) == 0
        q.put(b"much later", delay=3600)
        q.put(b"now")
        assert c.next_delay() == 0.0
        assert bodies(c.reserve_many(5, timeout=0)) == [b"now"]
        left = c.next_delay()
        assert left is not None and 0 < left <= 3600.01


def test_due_items_are_delivered_first_and_delayed_items_block_nothing(
    open_queue: OpenQueue,
) -> None:
    q = open_queue(durability="none")
    q.put(b"first", delay=0.001)
    q.put_many([b"second", b"third"])
    q.put_many([b"never"] * 3, delay=1e9)
    q.put(b"fourth")
    with q.consumer() as c:
        while c.next_delay() != 0.0 or c.peek().body != b"first":  # type: ignore[union-attr]
            c.wait(0.01)
        assert bodies(c.reserve_many(9, timeout=0)) == [b"first", b"second", b"third", b"fourth"]
        assert (len(q), q.stats().delayed_items, q.stats().ready_items) == (3, 3, 0)


@pytest.mark.parametrize(
    ("ending", "status"),
    [("q.close()", 0), ("signal.raise_signal(signal.SIGKILL)", -signal.SIGKILL)],
)
def test_delay_survives_closing_every_handle(
    open_queue: OpenQueue, ending: str, status: int
) -> None:
    q = open_queue()
    path = q.path
    script = "import mpqueue, signal, sys; q = mpqueue.Queue(sys.argv[1]); q.put(b'x', delay=3600)"
    assert subprocess.call([sys.executable, "-P", "-c", f"{script}; {ending}", path]) == status
    q.close()
    q = open_queue()
    with q.consumer() as c:
        assert c.reserve(timeout=0) is None
        left = c.next_delay()
        assert left is not None and 3000 < left <= 3600 + TICK
    with mpqueue.inspect(path) as view:
        (record,) = view.items()
        assert record.due_at is not None and record.due_at - record.enqueued_at == pytest.approx(
            3600, abs=1
        )
    assert q.stats().oldest_ready_age_seconds == 0.0, "delayed items must not count as ready"
    q.put(b"y")
    assert q.stats().oldest_ready_age_seconds > 0.0


def test_fd_becomes_readable_when_an_item_is_due(open_queue: OpenQueue) -> None:
    q = open_queue(durability="none")
    q.put(b"x", delay=0.02)
    with q.consumer() as c:
        while (item := c.reserve(timeout=0)) is None:
            select.select([c.fileno()], [], [])
        item.ack()


@pytest.mark.parametrize("delay", [-1, -0.001, math.nan, math.inf, 1.1e9, 10**400])
def test_invalid_delay_is_rejected(open_queue: OpenQueue, delay: float) -> None:
    q = open_queue()
    q.put(b"in flight")
    batch = q.batch()
    for call in (
        lambda: q.put(b"x", delay=delay),
        lambda: q.put_nowait(b"x", delay=delay),
        lambda: q.put_many([b"x"], delay=delay),
        lambda: q.put_array(numpy.zeros(2), delay=delay),
        lambda: batch.append(b"x", delay=delay),
    ):
        with pytest.raises(ValueError, match=r"delay must be .* seconds from 0 to 1e9, not ."):
            call()
    with pytest.raises(TypeError, match=r"delay must be .* seconds .*, not '1m'"):
        q.put(b"x", delay="1m")  # type: ignore[arg-type]
    with q.consumer() as c:
        item = c.reserve()
        with pytest.raises(ValueError, match="delay"):
            item.nack(delay)
        with pytest.raises(TypeError):
            item.nack("soon")  # type: ignore[arg-type]
        assert not item.settled
        item.ack()
    assert q.stats().items_enqueued == 1


def test_keys_headers_and_delays_can_be_combined(open_queue: OpenQueue) -> None:
    q = open_queue(key_window=100)
    assert q.put(b"a", key="k", headers={"h": "v"}, delay=0.001) == 1
    assert q.put(b"b", key="k", delay=3600) == 1
    assert q.put_many([b"c", b"d", b"e"], keys=["k", "l", None], delay=0.001) == [1, 2, 3]
    with q.consumer() as c:
        items = [c.reserve() for _ in range(3)]
        assert [(item.key, item.headers) for item in items] == [
            (b"k", {"h": "v"}),
            (b"l", {}),
            (None, {}),
        ]
        assert bodies(items) == [b"a", b"d", b"e"]


def test_each_item_of_a_batch_has_its_own_delay(open_queue: OpenQueue) -> None:
    q = open_queue(key_window=100)
    q.put(b"first", key="k")
    with q.batch() as batch:
        batch.append(b"hour", delay=3600)
        batch.append(b"now", key="l")
        batch.append(b"known", key="k", delay=3600)
        batch.append(b"soon", delay=0.001, key="m")
        batch.append(b"at once", delay=0)
    assert batch.seqs == [2, 3, 1, 4, 5]
    with q.consumer() as c:
        items = [c.reserve() for _ in range(4)]
        assert q.stats().delayed_items == 1
        assert sorted(bodies(items)) == [b"at once", b"first", b"now", b"soon"]
        assert {item.key for item in items} == {b"k", b"l", b"m", None}
        assert c.reserve(timeout=0) is None
        assert 3500 < (c.next_delay() or 0) <= 3600


def test_batch_keeps_its_delays_after_full(open_queue: OpenQueue) -> None:
    q = open_queue(capacity=2)
    q.put(b"x")
    batch = q.batch(timeout=0)
    batch.append(b"hour", delay=3600)
    batch.append(b"now")
    with pytest.raises(mpqueue.Full):
        batch.commit()
    with q.consumer() as c:
        c.take()
        batch.commit()
        assert (c.take(), c.reserve(timeout=0)) != (None, None)
    assert (len(q), q.stats().delayed_items) == (1, 1)


def test_put_array_delays_every_row(open_queue: OpenQueue) -> None:
    q = open_queue()
    rows = numpy.arange(6, dtype="u4").reshape(3, 2)
    assert q.put_array(rows, delay=3600, atomic=False) == [range(1, 4)]
    assert q.stats().delayed_items == 3
    q.put_array(rows, delay=0.01)
    with q.consumer() as c:
        assert [c.take().array("u4").tolist() for _ in rows] == rows.tolist()
        assert (q.stats().delayed_items, c.reserve(timeout=0)) == (3, None)


def test_sealed_queue_still_delivers_delayed_items(open_queue: OpenQueue) -> None:
    q = open_queue(durability="none")
    q.put(b"x", delay=0.02)
    q.seal()
    with q.consumer() as c:
        assert [item.body for item in c.follow(ack="on_read")] == [b"x"]
        with pytest.raises(mpqueue.Sealed):
            c.next_delay()


def test_items_with_the_same_due_time_stay_in_order(open_queue: OpenQueue) -> None:
    """Each batch is timed to become due while the consumer is scanning it."""
    q = open_queue(durability="none")
    with q.consumer() as c:
        for microseconds in range(20, 420, 2):
            seqs = q.put_many([b"x"] * 500, delay=microseconds / 1e6)
            assert [c.take().seq for _ in seqs] == list(seqs)
