"""Goal: what failed is tried again after its delay, as the item that it was, however often, and
whatever dies meanwhile; then it is a dead letter with its whole history.

Method: delays of milliseconds where a reserve blocks for them, of hours where they must outlast the
test.
"""

from __future__ import annotations

import pytest

import mpqueue
from conftest import OpenQueue, RunPython

TICK = 0.001  # seconds: a moment is rounded up to less than that


def fail(c: mpqueue.Consumer, why: str) -> mpqueue.Item:
    with pytest.raises(LookupError), c.reserve() as item:
        raise LookupError(why)
    return item


def test_a_retry_is_the_same_item_with_its_past(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"job", headers={"h": "v"}, delay=0.001)
    with q.consumer() as c:
        first = c.reserve()
        first.nack(0.001)
        assert q.stats().scheduled_items == 1
        with pytest.raises(mpqueue.StaleItem):
            first.ack()
        again = c.reserve()
        assert again.seq > first.seq
        assert (again.id, again.attempts, again.headers) == (first.id, 2, {"h": "v"})
        assert again.enqueued_at == first.enqueued_at
        again.nack(0)
        third = c.reserve(timeout=0)
        assert third is not None
        assert (third.seq, third.attempts) == (again.seq, 3), "at once is in its place"
        third.ack()
    stats = q.stats()
    assert (stats.depth, stats.items_moved, stats.items_nacked) == (0, 1, 2)


def test_backoff_says_how_long_and_the_last_step_stays(open_queue: OpenQueue) -> None:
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
            assert c.discard_until(q.stats().next_seq) == 1


def test_jitter_only_shortens(open_queue: OpenQueue) -> None:
    q = open_queue(backoff=(1000,), backoff_jitter=0.5)
    q.put_many([b"x"] * 50)
    with q.consumer() as c:
        for item in c.reserve_many(50):
            item.nack()
    with mpqueue.inspect(q.path) as view:
        waits = [record.due_at - record.enqueued_at for record in view.items() if record.due_at]
    assert len(waits) == 50
    assert min(waits) >= 500 and max(waits) <= 1001
    assert max(waits) - min(waits) > 50, "all 50 within a tenth: chance of 1 in 10^40"


@pytest.mark.parametrize("leave", [KeyboardInterrupt, SystemExit])
def test_what_ends_the_program_is_no_failure_of_the_item(
    open_queue: OpenQueue, leave: type[BaseException]
) -> None:
    q = open_queue(backoff=(3600,))
    q.put(b"job")
    with q.consumer() as c:
        with pytest.raises(leave), c.reserve():
            raise leave
        assert c.rewind() == (0, 0)
        item = c.reserve(timeout=0)
        assert item is not None and item.attempts == 2
        item.ack()


def test_a_dead_letter_knows_the_first_failure_of_all(
    open_queue: OpenQueue, run_python: RunPython
) -> None:
    q = open_queue(backoff=(0.001,), max_attempts=3)
    q.put(b"job")
    path = q.path
    q.close()
    for why in ("first", "second"):  # each in a consumer of its own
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
    assert (letter.first_failure, letter.last_failure) == ("first", "third")
    assert letter.enqueued_at is not None and letter.enqueued_at < letter.dead_at


def test_after_the_last_attempt_nothing_is_waited_for(open_queue: OpenQueue) -> None:
    q = open_queue(backoff=(3600,), max_attempts=1)
    q.put(b"job")
    with q.consumer() as c:
        fail(c, "x")
        assert c.reserve(timeout=0) is None
        assert (len(q), len(q.dead)) == (0, 1)


def test_a_retry_survives_kill_at_any_time(open_queue: OpenQueue, run_python: RunPython) -> None:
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
        assert c.reserve(timeout=0) is None, "it still waits"
        assert len(q) == 1
        left = c.next_delay()
        assert left is not None and 3000 < left <= 3600 + TICK


def test_without_room_for_a_copy_it_waits_in_its_place(open_queue: OpenQueue) -> None:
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


def test_a_wrong_backoff_is_refused_by_name(open_queue: OpenQueue) -> None:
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
