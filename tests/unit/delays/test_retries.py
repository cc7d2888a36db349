"""A failed item is retried after its delay and keeps its id, attempts and delay across crashes.

The tests use delays of milliseconds when a reserve waits for them, and much longer delays when the
item must stay delayed until the test ends.
"""

from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue, RunPython

TICK = 0.068  # The stored due times of retries are rounded up by less than this many seconds.


def fail(c: mpqueue.Consumer, why: str) -> mpqueue.Item:
    with pytest.raises(LookupError), c.reserve() as item:
        raise LookupError(why)
    return item


def test_retry_preserves_id_headers_and_attempts(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"job", headers={"h": "v"}, delay=0.001)
    with q.consumer() as c:
        first = c.reserve()
        first.nack(0.001)
        with pytest.raises(mpqueue.StaleItem):
            first.ack()
        again = c.reserve()
        assert again.seq == first.seq
        assert (again.id, again.attempts, again.headers) == (first.id, 2, {"h": "v"})
        assert again.enqueued_at == first.enqueued_at
        again.nack(0)
        third = c.reserve(timeout=0)
        assert third is not None
        assert (third.seq, third.attempts) == (again.seq, 3)
        third.ack()
    stats = q.stats()
    assert (stats.depth, stats.items_moved, stats.items_nacked) == (0, 0, 2)


def test_backoff_sets_the_delay_and_repeats_its_last_step(open_queue: OpenQueue) -> None:
    q = open_queue(backoff=(1000, 2000, 3000))
    with q.consumer() as c:
        for attempt, delay in enumerate((1000, 2000, 3000, 3000), 1):
            q.put(b"job")
            for _ in range(1, attempt):
                c.reserve().nack(0)
            if attempt == 1:
                fail(c, "an exception is a failure too")
            else:
                c.reserve().nack()
            left = c.next_delay()
            assert left is not None and delay - 100 < left <= delay + TICK
            assert c._discard_until(q.stats().next_seq) == 1


def test_jitter_only_shortens_the_delay(open_queue: OpenQueue) -> None:
    q = open_queue(backoff=(1000,), backoff_jitter=0.5)
    q.put_many([b"x"] * 50)
    with q.consumer() as c:
        for item in c.reserve_many(50):
            item.nack()
    with mpqueue.inspect(q.path) as view:
        waits = [record.due_at - record.enqueued_at for record in view.items() if record.due_at]
    assert len(waits) == 50
    assert min(waits) >= 500 and max(waits) <= 1001
    assert max(waits) - min(waits) > 50, "jitter must spread the delays"


def test_retries_count_across_consumers(open_queue: OpenQueue, run_python: RunPython) -> None:
    q = open_queue(backoff=(0.001,), max_attempts=3)
    q.put(b"job")
    path = q.path
    q.close()
    for why in ("first", "second"):  # Each failure occurs in a separate process.
        run_python(
            """
            import mpqueue, sys
            with mpqueue.Queue(sys.argv[1]).consumer() as c:
                c.reserve().nack(reason=sys.argv[2])
            """,
            path,
            why,
        )
    q = open_queue()
    with q.consumer() as c:
        c.reserve().nack(reason="third")
        assert c.reserve(timeout=0) is None
    (letter,) = q.dead
    assert (letter.attempts, letter.reason) == (3, "attempts")
    assert (letter.first_failure, letter.last_failure) == ("third", "third")
    assert letter.enqueued_at is not None and letter.enqueued_at < letter.dead_at


def test_last_attempt_is_dead_lettered_without_backoff(open_queue: OpenQueue) -> None:
    q = open_queue(backoff=(3600,), max_attempts=1)
    q.put(b"job")
    with q.consumer() as c:
        fail(c, "x")
        assert c.reserve(timeout=0) is None
        assert (len(q), len(q.dead)) == (0, 1)


def test_retry_delay_survives_sigkill(open_queue: OpenQueue, run_python: RunPython) -> None:
    q = open_queue()
    q.put(b"job")
    path = q.path
    q.close()
    run_python(
        """
        import mpqueue, os, signal, sys
        if os.fork():
            os.wait()
        else:
            c = mpqueue.Queue(sys.argv[1]).consumer()
            c.reserve().nack(3600)
            os.kill(os.getpid(), signal.SIGKILL)
        """,
        path,
    )
    q = open_queue()
    with q.consumer() as c:
        assert c.reserve(timeout=0) is None, "the item must still be delayed"
        assert len(q) == 1
        left = c.next_delay()
        assert left is not None and 3000 < left <= 3600 + TICK


def test_a_retry_needs_no_free_space(open_queue: OpenQueue) -> None:
    q = open_queue(segment_size=1 << 16, max_segments=4, durability="none")
    with pytest.raises(mpqueue.Full):
        while True:
            q.put_nowait(b"x" * 5000)
    before = len(q)
    with q.consumer() as c:
        first = c.reserve()
        first.nack(0.01)
        assert q.stats().items_moved == 0
        assert len(q) == before
        others = []
        while (item := c.reserve()).seq != first.seq:
            others.append(item)
        assert item.attempts == 2
        c.ack_many([item, *others])


def test_invalid_backoff_options_are_rejected(open_queue: OpenQueue) -> None:
    q = open_queue(backoff=[1, 2.5])
    assert q.options.backoff == (1.0, 2.5)
    for wrong in ((-1,), "1,2", 5, (1,) * 17, (None,), (True,)):
        with pytest.raises(ValueError, match="backoff"):
            q.set_options(backoff=wrong)
    for wrong in (-0.1, 1.1, "x", True):
        with pytest.raises(ValueError, match="backoff_jitter"):
            q.set_options(backoff_jitter=wrong)
    assert (q.options.backoff, q.options.backoff_jitter) == ((1.0, 2.5), 0.0)
    q.set_options(backoff=())
    assert q.options.backoff == ()


def test_a_failing_item_does_not_block_others_by_default(spool: Path) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        q.put_many([b"bad", b"good"])
        for attempt in (1, 2):
            item = c.reserve(0)
            assert (item.body, item.attempts) == (b"bad", attempt)
            item.nack()
        assert c.take(0).body == b"good"
        assert c.take().attempts == 3
