"""An item is redelivered when its lease expires, and the old reservation becomes stale.

The tests expire a lease with extend_lease(0) or block in reserve() until a short lease ends.
tests/native/retry/test_lease.c covers ordering, clock changes and rounding with a simulated clock.
"""

import os
import select
import threading
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue, RunPython


def expire_and_reserve(consumer: mpqueue.Consumer, item: mpqueue.Item) -> mpqueue.Item:
    """Expire the lease of `item`, which must be the oldest item, and return its redelivery."""
    item.extend_lease(0)
    again = consumer.reserve()
    assert again is not None and again.seq == item.seq
    return again


def test_item_is_redelivered_when_its_lease_expires(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=0.02)
    q.put(b"job")
    with q.consumer() as c:
        first = c.reserve()
        second = c.reserve()  # This blocks until the lease expires.
        assert (first.seq, second.seq, second.attempts) == (1, 1, 2)
        assert first.settled
        assert q.stats().leases_expired >= 1
        c.rewind()


def test_expired_reservation_cannot_settle_the_item(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=3600, durability="none")
    q.put_many([b"a", b"b"])
    with q.consumer() as c:
        first, other = c.reserve(), c.reserve()
        again = expire_and_reserve(c, first)
        for late in (
            first.ack,
            first.nack,
            lambda: first.extend_lease(5),
            lambda: c.ack(first),
            lambda: c.ack_many([first, other]),
        ):
            with pytest.raises(mpqueue.StaleItem, match=r"item 1 .*lease expired"):
                late()
        assert len(q) == 1, "ack_many must still ack the valid item"
        with again as late_block:
            again = expire_and_reserve(c, late_block)
        with pytest.raises(ZeroDivisionError), again as late_block:
            again = expire_and_reserve(c, late_block)
            raise ZeroDivisionError
        assert (q.stats().reserved_items, again.attempts) == (1, 4)
        again.ack()
        assert len(q) == 0
        for late in (again.nack, lambda: again.extend_lease(1)):
            with pytest.raises(mpqueue.StaleItem, match="was already acked"):
                late()


def test_late_ack_is_stale_after_the_ack_window_advances(open_queue: OpenQueue) -> None:
    """A late ack still raises StaleItem, and repeating a successful ack is still a no-op."""
    q = open_queue(lease_timeout=60.0)
    with q.consumer() as c:
        q.put(b"late")
        late = c.reserve()
        expire_and_reserve(c, late).ack()
        q.put_many([b"acked", b"with others"])
        acked, together = c.reserve_many(2)
        acked.ack()
        c.ack_many([together])
        for _ in range(9):
            q.put_many([b"more"] * 4096)
            c.ack_many(c.reserve_many(4096, timeout=0))
        for _ in range(2):
            with pytest.raises(mpqueue.StaleItem):
                late.ack()
            with pytest.raises(mpqueue.StaleItem):
                c.ack_many([together, late])
        acked.ack()
        together.ack()


def test_lease_expires_before_the_item_is_reserved_again(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=3600)
    q.put(b"job")
    with q.consumer() as c:
        item = c.reserve()
        item.extend_lease(0)
        assert c.wait(), "the item must be ready again"
        with pytest.raises(mpqueue.StaleItem):
            item.ack()
        assert len(q) == 1
        again = c.reserve(0)
        assert again.attempts == 2
        c.rewind()


def test_extend_lease_postpones_expiry(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=0.02, backoff=(0,))
    q.put_many([b"kept", b"not"])
    with q.consumer() as c:
        kept, _ = c.reserve_many(2)
        kept.extend_lease(3600)
        for attempts in range(2, 6):  # Each reserve waits for the second item's lease to expire.
            again = c.reserve()
            assert (again.seq, again.attempts) == (2, attempts)
        kept.ack()
        again.extend_lease(10**30)  # A huge duration must not overflow.
        again.ack()
    assert len(q) == 0


def test_extend_lease_rejects_invalid_durations(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=3600)
    q.put(b"job")
    with q.consumer() as c, c.reserve() as item:
        for wrong in (-1, float("nan")):
            with pytest.raises(ValueError, match=r"extend_lease\(\) takes .* seconds >= 0, not"):
                item.extend_lease(wrong)
        for kind in (None, "soon"):
            with pytest.raises(TypeError):
                item.extend_lease(kind)
    assert len(q) == 0


def test_leases_are_disabled_without_lease_timeout(open_queue: OpenQueue) -> None:
    q = open_queue()
    assert q.options.lease_timeout is None
    q.put(b"job")
    with q.consumer() as c, c.reserve() as item:
        item.extend_lease(1e-9)
        assert c.reserve(0.001) is None
    assert (len(q), q.stats().leases_expired) == (0, 0)


def test_changing_lease_timeout_affects_only_later_deliveries(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put_many([b"a", b"b"])
    with q.consumer() as c:
        free = c.reserve()
        open_queue().set_options(lease_timeout=3600)
        assert q.options.lease_timeout == 3600.0
        bound = c.reserve()
        bound.extend_lease(0)
        free.extend_lease(1e-9)
        again = c.reserve()
        assert again.seq == bound.seq
        free.ack()
        q.set_options(lease_timeout=None)
        never = c.reserve(0)
        assert never is None
        assert c.rewind()[0] == 1
    for wrong in (0, -1, 2e9, float("nan"), "5"):
        with pytest.raises(ValueError, match="lease_timeout"):
            q.set_options(lease_timeout=wrong)
    assert q.options.lease_timeout is None


def test_all_leases_can_expire_at_once(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=3600, durability="none")
    q.put_many([b"%d" % number for number in range(3000)])
    with q.consumer() as c:
        items = c.reserve_many(3000)
        for item in reversed(items):
            item.extend_lease(0)
        again = []
        while len(again) < 3000:
            again += c.reserve_many(3000)
        assert sorted(item.seq for item in again) == [item.seq for item in items]
        assert {item.attempts for item in again} == {2}
        assert q.stats().leases_expired == 3000
        c.ack_many(again)
    assert len(q) == 0


def test_waiting_thread_receives_an_item_whose_lease_expired(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=3600)
    q.put(b"job")
    with q.consumer() as c:
        item = c.reserve()
        got: list[mpqueue.Item] = []
        waiter = threading.Thread(target=lambda: got.append(c.reserve()))
        waiter.start()
        item.extend_lease(0.001)
        waiter.join()
        assert got[0].attempts == 2
        got[0].ack()


def test_fd_becomes_readable_when_a_lease_expires(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=0.02)
    q.put(b"job")
    with q.consumer() as c:
        first = c.reserve()
        while True:
            again = c.reserve(0)
            if again is not None:
                break
            select.select([c.fileno()], [], [])
        assert (first.attempts, again.attempts) == (1, 2)
        again.ack()


def test_sealed_queue_redelivers_an_item_whose_lease_expired(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=0.02)
    q.put(b"job")
    q.seal()
    with q.consumer() as c:
        first = c.reserve()
        c.reserve().ack()
        assert first.settled
        with pytest.raises(mpqueue.Sealed):
            c.reserve()


def test_items_are_stale_in_a_forked_child_and_after_consumer_close(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=3600)
    q.put(b"job")
    c = q.consumer()
    item = c.reserve()
    calls = (item.ack, item.nack, item.release, item.dead_letter, lambda: item.extend_lease(5))

    def refused() -> int:
        count = 0
        for call in calls:
            try:
                call()
            except mpqueue.StaleItem as error:
                count += isinstance(error, mpqueue.Closed)
        return count

    child = os.fork()
    if child == 0:
        os._exit(refused())
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == len(calls)
    item.extend_lease(5)
    c.close()
    assert refused() == len(calls)
    with q.consumer() as after, after.reserve(0) as item:
        assert item.body == b"job"


def test_expired_lease_counter_survives_a_reboot(spool: Path, run_python: RunPython) -> None:
    script = """
        import mpqueue, sys
        with mpqueue.Queue(sys.argv[1], lease_timeout=3600) as q:
            q.put(b"job")
            with q.consumer() as c:
                first = c.reserve()
                first.extend_lease(0)
                c.reserve().ack()
    """
    run_python(script, spool)
    script = """
        import os, mpqueue, sys
        os.environ["MPQ_BOOT_ID"] = "another-boot"
        with mpqueue.inspect(sys.argv[1]) as view:
            assert view.counters["expired_leases"] == 1, view.counters
            assert view.options["lease_timeout"] == 3600.0
        with mpqueue.Queue(sys.argv[1]) as q:
            assert q.stats().leases_expired == 1
            assert q.stats().recoveries == 1
    """
    run_python(script, spool)


def test_an_item_whose_lease_has_expired_counts_as_ready(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=3600)
    q.put(b"x")
    with q.consumer() as c:
        item = c.reserve()
        item.extend_lease(0)
        assert (q.qsize(), q.empty(), q.stats().reserved_items) == (1, False, 0)


@pytest.mark.parametrize("method", ["reserve_many", "reserve_buffer"])
def test_leases_do_not_run_while_a_batch_lingers(open_queue: OpenQueue, method: str) -> None:
    q = open_queue(lease_timeout=0.02, max_attempts=2)
    q.put(b"job")
    with q.consumer() as c:
        batch = getattr(c, method)(10, linger=0.2)
        assert (len(batch), len(q.dead), q.stats().items_delivered) == (1, 0, 1)
        q.set_options(lease_timeout=None)
        with c.reserve() as again:  # The first lease started when the batch was returned.
            assert again.attempts == 2
