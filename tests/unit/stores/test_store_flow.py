"""In a StoreQueue, no delayed, failing or crashing item blocks or harms the others."""

import contextlib
import errno
import signal
import time
from collections.abc import Sequence
from typing import Any
from unittest import mock

import pytest

import mpqueue
from faulty import FaultyStore
from mpqueue.aio import AsyncQueue
from mpqueue.forward import Forwarder
from mpqueue.outbox import Relay
from mpqueue.stores import MemoryStore, Op, StoreQueue, isolation
from mpqueue.stores.entry import DEAD_LETTERS, ITEMS, RETRY_TURN


class Clock:
    """Advances both clocks on request."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.ahead = 0.0
        monotonic, time_ns = time.monotonic, time.time_ns
        monkeypatch.setattr(time, "monotonic", lambda: monotonic() + self.ahead)
        monkeypatch.setattr(time, "time_ns", lambda: time_ns() + int(self.ahead * 1e9))


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


def crash(queue: Any) -> Any:
    """Return the queue as a new process finds it, if this process were killed now."""
    store = FaultyStore()
    for ops, _ in queue.store.log:
        store.commit(ops, False)
    queue.close()
    return StoreQueue(store, max_attempts=queue.max_attempts)


def with_suspects(suspects: int, others: int) -> Any:
    queue = StoreQueue(FaultyStore(), max_attempts=1)
    queue.put_many([b"%d" % n for n in range(suspects + others)])
    consumer = queue.consumer()
    in_flight = consumer.reserve_many(suspects)
    assert len(in_flight) == suspects
    return crash(queue)


@pytest.mark.parametrize("poison", [0, 3, 7])
@pytest.mark.parametrize("max_attempts", [1, 3])
def test_only_the_poison_item_becomes_a_dead_letter(poison: int, max_attempts: int) -> None:
    queue = StoreQueue(FaultyStore(), max_attempts=max_attempts)
    queue.put_many([b"%d" % n for n in range(12)])
    done, crashes = [], 0
    while len(queue):
        consumer = queue.consumer()
        batch = consumer.reserve_many(8, timeout=0)
        if b"%d" % poison in [item.body for item in batch]:
            queue, crashes = crash(queue), crashes + 1
            assert crashes <= max_attempts + 1
        else:
            done += [int(item.body) for item in batch]
            consumer.ack_many(batch)
            consumer.close()
    assert done == [n for n in range(12) if n != poison]
    assert [int(letter.body) for letter in queue.dead] == [poison]


def test_an_item_that_keeps_killing_the_process_does_not_block_others() -> None:
    queue = StoreQueue(FaultyStore())
    queue.put_many([b"poison", b"a", b"b"])
    for _ in range(3):
        consumer = queue.consumer()
        while (item := consumer.reserve(0)).body != b"poison":
            item.ack()
        queue = crash(queue)
    with queue:
        assert len(queue) == 1


def test_a_nack_gives_no_extra_attempt() -> None:
    queue = StoreQueue(FaultyStore(), max_attempts=1)
    queue.put_many([b"a", b"b"])
    consumer = queue.consumer()
    for item in consumer.reserve_many(2):
        item.nack()
    with crash(queue) as again, again.consumer() as consumer:
        assert (consumer.reserve(0), len(again.dead)) == (None, 2)


def test_a_released_suspect_remains_a_suspect() -> None:
    queue = with_suspects(2, 0)
    with queue.consumer() as consumer:
        consumer.reserve().release()
        consumer.reserve().release()
    with crash(queue) as again, again.consumer() as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"0", b"1"]


def test_isolation_has_a_time_limit(clock: Clock) -> None:
    with with_suspects(2, 1) as queue, queue.consumer() as consumer:
        slow = consumer.reserve()
        assert (consumer.reserve(0.001), consumer.wait(0)) == (None, False)
        clock.ahead += isolation.LIMIT_S
        assert consumer.take(0).body == b"2"
        assert consumer.reserve(0) is None  # The second suspect still waits for the first.
        clock.ahead += 5 * isolation.LIMIT_S
        assert consumer.take(0).body == b"1"
        slow.ack()


def test_all_suspects_share_one_period(clock: Clock) -> None:
    with with_suspects(20, 0) as queue, queue.consumer() as consumer:
        for period in 60, 120:
            batch = [consumer.reserve(0)]
            clock.ahead += period / 2
            assert consumer.reserve(0) is None
            clock.ahead += period / 2
            batch += consumer.reserve_many(19, timeout=0)
            assert len(batch) == 20
            batch[5].release()
            batch[5] = consumer.reserve(0)
            assert consumer.rewind()[0] == 20
        assert len(queue.dead) == 0


def test_a_slow_suspect_gets_more_time_until_it_fails_alone(clock: Clock) -> None:
    queue = with_suspects(2, 0)
    for attempt in range(5):
        queue.put(b"other")
        consumer = queue.consumer()
        in_flight = [consumer.reserve(0)]
        clock.ahead += isolation.LIMIT_S * (2**attempt - 0.5)
        assert consumer.reserve(0) is None
        clock.ahead += isolation.LIMIT_S / 2
        in_flight.append(consumer.reserve(0))
        assert [item.body for item in in_flight] == [b"0", b"other"]
        queue = crash(queue)
    in_flight = [queue.consumer().reserve(0)]
    with crash(queue) as queue, queue.consumer() as consumer:
        assert len(list(consumer.drain(ack="on_read"))) == 6
        assert [letter.body for letter in queue.dead] == [b"0"]


@pytest.mark.filterwarnings("ignore:.*dropped without ack:RuntimeWarning")
def test_a_suspect_that_fails_next_to_a_long_job_is_delayed(clock: Clock) -> None:
    with StoreQueue(FaultyStore(), max_attempts=1) as queue, queue.consumer() as consumer:
        queue.put_many([b"job", b"bad", b"other"])
        job = consumer.reserve(0)
        for _ in range(2):
            assert consumer.reserve(0).body == b"bad"  # Dropping the item fails its attempt.
            if not clock.ahead:
                assert consumer.reserve(0) is None
                clock.ahead += isolation.LIMIT_S
        assert consumer.take(0).body == b"other"
        job.ack()
        assert (consumer.reserve(0), len(queue.dead)) == (None, 0)
        clock.ahead += 2 * isolation.LIMIT_S
        assert consumer.take(0).body == b"bad"


@pytest.mark.parametrize("reader", ["none", "consumer", "reopen"])
def test_delayed_items_count_as_ready_only_when_due(clock: Clock, reader: str) -> None:
    with contextlib.ExitStack() as stack:
        queue = stack.enter_context(StoreQueue(FaultyStore()))
        queue.put_many([b"x"] * 3, delay=100)
        queue.put(b"y", delay=200)
        if reader == "reopen":
            queue = stack.enter_context(crash(queue))
        elif reader == "consumer":
            consumer = stack.enter_context(queue.consumer())
            assert consumer.reserve(0) is None
        for ready in (0, 3, 4):
            stats = queue.stats()
            assert (stats.ready_items, stats.delayed_items) == (ready, 4 - ready)
            assert (queue.qsize(), queue.empty()) == (ready, not ready)
            clock.ahead += 100
        if reader != "consumer":
            consumer = stack.enter_context(queue.consumer())
        assert [item.seq for item in consumer.drain(ack="on_read")] == [1, 2, 3, 4]


@pytest.mark.extended
def test_items_that_become_due_during_a_scan_stay_in_order() -> None:
    with StoreQueue(MemoryStore()) as queue, queue.consumer() as consumer:
        for step in range(100):
            seqs = queue.put_many([b"x"] * 10, delay=step * 1e-5)
            assert [consumer.take().seq for _ in seqs] == list(seqs)


def test_the_default_backoff_grows_while_other_items_proceed(clock: Clock) -> None:
    with StoreQueue(MemoryStore()) as queue, queue.consumer() as consumer:
        queue.put(b"bad")
        consumer.reserve(0).nack()
        for expected in (1, 4, 16):
            consumer.reserve(0).nack()
            assert 0 <= consumer.next_delay() <= expected
            assert expected == 1 or consumer.next_delay() > expected / 4
            queue.put(b"good")
            assert b"good" in {item.body for item in consumer.peek_many(2)}
            clock.ahead += expected
            bad, good = sorted(
                [consumer.reserve(0), consumer.reserve(0)], key=lambda item: item.seq
            )
            good.ack()
            bad.release()


def test_purge_discards_every_item_that_is_not_in_flight() -> None:
    with StoreQueue(MemoryStore(), max_attempts=2) as queue, queue.consumer() as consumer:
        queue.put_many([b"x"] * 600)
        queue.put(b"delayed", delay=100)
        kept, retried, exhausted = consumer.reserve_many(3)
        retried.nack(100)
        exhausted.nack()
        consumer.reserve().nack()
        assert queue.purge() == 599
        assert (len(queue), queue.stats().delayed_items, len(queue.dead)) == (1, 0, 1)
        kept.release()
        queue.put(b"new")
        assert [item.seq for item in consumer.drain(ack="on_read")] == [1, 602]


class FullStore(MemoryStore):
    """A store that can no longer write items or dead letters once `full` is set."""

    full = False

    def commit(self, ops: Sequence[Op], durable: bool) -> None:
        if self.full and any(v and key.startswith((ITEMS, DEAD_LETTERS)) for key, v in ops):
            raise mpqueue.NoSpace(errno.ENOSPC, "full")
        super().commit(ops, durable)


@pytest.mark.parametrize("max_attempts", [None, 2])
def test_a_failing_item_does_not_block_a_full_store(max_attempts: int | None, clock: Clock) -> None:
    store = FullStore()
    with StoreQueue(store, max_attempts=max_attempts) as queue, queue.consumer() as consumer:
        queue.put_many([b"bad", b"good"])
        store.full = True
        consumer.reserve(0).nack()
        consumer.reserve(0).nack()
        assert consumer.take(0).body == b"good"
        store.full = False
        clock.ahead += 60
        assert (consumer.take(0) is None) == (len(queue.dead) == 1) == bool(max_attempts)


def test_a_release_that_fails_on_a_full_store_does_not_refund_the_attempt() -> None:
    store = FullStore()
    with StoreQueue(store) as queue, queue.consumer() as consumer:
        queue.put(b"job")
        store.full = True
        with pytest.raises(mpqueue.NoSpace), consumer.reserve(0) as item:
            item.release(delay=60)
        assert queue.stats().items_nacked == 1
        assert consumer.take(0).attempts == 2


def test_a_move_that_commits_despite_ctrl_c_is_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(put: Any) -> None:
        monkeypatch.undo()
        signal.raise_signal(signal.SIGINT)
        queue._finish(put)

    with StoreQueue(MemoryStore()) as queue, queue.consumer() as consumer:
        queue.put(b"job")
        monkeypatch.setattr(queue, "_finish", interrupted)
        with pytest.raises(KeyboardInterrupt), consumer.reserve() as item:
            consumer.requeue(item)
        assert consumer.take(0).body == b"job"
        assert (consumer.reserve(0), len(queue)) == (None, 0)


def test_slow_suspects_take_turns_with_other_items(clock: Clock) -> None:
    queue = StoreQueue(FaultyStore(), max_attempts=1)
    queue.put_many([b"0", b"1", b"2", b"3"])
    in_flight = queue.consumer().reserve_many(2)
    with crash(queue) as queue, queue.consumer() as consumer:
        del in_flight
        with consumer.reserve():
            clock.ahead += 3
        assert consumer.take(0).body == b"2"
        clock.ahead += 4
        assert [consumer.take(0).body for _ in range(2)] == [b"1", b"3"]


def test_a_backoff_of_zero_keeps_slow_suspects_in_order(clock: Clock) -> None:
    queue = StoreQueue(FaultyStore(), max_attempts=1, backoff=(0,))
    queue.put_many([b"0", b"1", b"2", b"3"])
    with queue, queue.consumer() as consumer:
        in_flight = consumer.reserve_many(2)
        consumer.rewind()
        del in_flight
        bodies = []
        for item in iter(lambda: consumer.reserve(0), None):
            with item:
                bodies.append(item.body)
                clock.ahead += 3
        assert bodies == [b"0", b"1", b"2", b"3"]


@pytest.mark.parametrize("drain", [False, True])
def test_suspects_resume_as_soon_as_no_other_item_is_ready(clock: Clock, drain: bool) -> None:
    queue = StoreQueue(FaultyStore(), max_attempts=1)
    queue.put_many([b"0", b"1", b"2", b"3"])
    in_flight = queue.consumer().reserve_many(3)
    with crash(queue) as queue, queue.consumer() as consumer:
        del in_flight
        bodies = []
        for item in consumer.drain() if drain else iter(lambda: consumer.reserve(0), None):
            with item:
                bodies.append(item.body)
                clock.ahead += 0 if item.body == b"3" else 3
        assert bodies == [b"0", b"3", b"1", b"2"]


def test_blocked_dead_letters_are_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    store = FullStore()
    with StoreQueue(store, max_attempts=1) as queue, queue.consumer() as consumer:
        queue.put_many([b"bad"] * 3)
        store.full = True
        for _ in range(3):
            consumer.reserve(0).nack()
    assert caplog.text.count("cannot become") == caplog.text.count("higher max_attempts") == 1


def test_loop_over_dead_letters_excludes_newer_ones() -> None:
    with StoreQueue(MemoryStore()) as queue, queue.consumer() as consumer:
        queue.put(b"x")
        consumer.reserve().dead_letter()
        letters = iter(queue.dead)
        queue.dead.redrive([next(letters)])
        consumer.reserve().dead_letter()
        assert list(letters) == []


@pytest.mark.parametrize("older_version", [False, True])
def test_dead_letter_numbers_are_not_reused(older_version: bool) -> None:
    store = MemoryStore()
    for dropped in (1, 0):
        queue = StoreQueue(store)
        queue.put(b"x")
        with queue.consumer() as consumer:
            consumer.reserve().dead_letter()
        if older_version:
            queue.close()
            store.commit([(b"\0\5", None)], False)
            queue = StoreQueue(store)
        with queue:
            assert queue.dead.drop(lambda letter: letter.seq == 1) == dropped


@pytest.mark.parametrize("error", [KeyboardInterrupt, ValueError])
def test_exception_drops_the_rest_of_a_batch_silently(
    error: type[BaseException], recwarn: pytest.WarningsRecorder
) -> None:
    with StoreQueue(MemoryStore()) as queue, queue.consumer() as consumer:
        queue.put_many([b"x"] * 3)
        with contextlib.suppress(error):
            for item in consumer.reserve_many(3):
                with item:
                    raise error
        assert not recwarn
        with pytest.warns(RuntimeWarning, match="dropped without ack"):
            consumer.reserve()


@pytest.mark.parametrize(
    "use", [AsyncQueue, lambda q: Relay(None, q), lambda q: Forwarder(q, None)]
)
def test_apis_that_need_a_queue_reject_a_store(use: Any) -> None:
    with StoreQueue(MemoryStore()) as queue, pytest.raises(TypeError, match="not StoreQueue"):
        use(queue)


def test_expiry_doubles_the_next_lease(clock: Clock) -> None:
    with StoreQueue(MemoryStore(), lease_timeout=3600) as queue, queue.consumer() as consumer:
        queue.put(b"slow")
        first = consumer.reserve()
        clock.ahead += 3600
        second = consumer.reserve()
        assert first.settled
        for expired in (1, 2):
            clock.ahead += 3600
            assert (second.settled, queue.stats().leases_expired) == (False, expired)


def test_an_item_that_was_parked_on_its_last_attempt_is_delivered_again() -> None:
    with StoreQueue(MemoryStore(), max_attempts=2) as queue, queue.consumer() as consumer:
        queue.put(b"a")
        consumer.reserve().nack()
        consumer.park(consumer.reserve())
        assert consumer.unpark() == 1
        assert [item.attempts for item in consumer.drain(ack="on_read")] == [2]


def test_qsize_counts_an_item_whose_lease_has_expired(clock: Clock) -> None:
    with StoreQueue(MemoryStore(), lease_timeout=3600) as queue, queue.consumer() as consumer:
        queue.put(b"a")
        with consumer.reserve():
            assert queue.qsize() == 0
            clock.ahead += 3601
            assert queue.qsize() == 1
        assert len(queue) == 0


def test_a_delayed_item_does_not_distort_the_age_of_the_backlog(clock: Clock) -> None:
    with StoreQueue(MemoryStore()) as queue:
        queue.put(b"delayed", delay=1e6)
        assert queue.stats().oldest_ready_age_seconds == 0
        queue.put(b"ready")
        clock.ahead += 60
        assert queue.stats().oldest_ready_age_seconds >= 60
        clock.ahead += 1e6
        assert 60 <= queue.stats().oldest_ready_age_seconds < 1e6


def test_drain_includes_a_suspect_that_waits_for_a_slow_one(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    with with_suspects(2, 1) as queue, queue.consumer() as consumer:
        items = consumer.drain()
        slow = next(items)
        clock.ahead += isolation.LIMIT_S
        next(items).ack()
        assert consumer.reserve(0) is None and not consumer.wait(0)
        assert consumer.next_delay() > 0
        monkeypatch.setattr(time, "sleep", lambda _: slow.ack())
        with next(items) as last:
            assert last.body == b"1" and slow.settled
        assert not list(items)


def test_repeated_failures_take_turns_with_suspects(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "monotonic", lambda: 1 + clock.ahead)
    with StoreQueue(MemoryStore(), max_attempts=3) as queue, queue.consumer() as consumer:
        queue.put_many([b"0", b"1", b"2", b"3", b"4"])
        for _ in range(2):
            consumer.reserve().nack(0)
            consumer.reserve().nack(2)
        for _ in range(3):
            batch = consumer.reserve_many(3)
            assert consumer.rewind()[0] == len(batch)
        with consumer.reserve():
            clock.ahead += 3
        assert consumer.take(0).body == b"0"
        clock.ahead += 4
        assert [consumer.take(0).body for _ in range(3)] == [b"3", b"4", b"1"]


def test_the_leases_of_acked_items_do_not_accumulate(clock: Clock) -> None:
    with StoreQueue(MemoryStore(), lease_timeout=3600) as queue, queue.consumer() as consumer:
        queue.put_many([b"slow", *[b"fast"] * 500])
        slow = consumer.reserve()
        for _ in range(50):
            consumer.ack_many(consumer.reserve_many(10))
        assert len(consumer._role._leases) < 200
        clock.ahead += 3601
        with consumer.reserve(0) as again:
            assert again.seq == slow.seq


@pytest.mark.parametrize("state", ["unread", "in flight", "released"])
def test_stats_do_not_read_every_delayed_item(clock: Clock, state: str) -> None:
    with StoreQueue(store := MemoryStore()) as queue, queue.consumer() as consumer:
        for _ in range(50):
            queue.put(b"delayed", delay=86400)
            queue.put(b"acked")
            consumer.reserve().ack()
        clock.ahead += 1000
        queue.put(b"oldest")
        item = None if state == "unread" else consumer.reserve()
        if state == "released":
            item.release()
        clock.ahead += 1000
        queue.put(b"newest")
        with mock.patch.object(store, "seek", wraps=store.seek) as seek:
            stats = queue.stats()
        assert (stats.floor, stats.oldest_ready_age_seconds // 1000) == (1, 1)
        assert seek.call_count < 5


def test_delivering_due_items_does_not_shift_the_others_each_time(clock: Clock) -> None:
    with StoreQueue(MemoryStore()) as queue, queue.consumer() as consumer:
        seqs = queue.put_many([b"item"] * 200, delay=60)
        assert consumer.reserve(0) is None
        clock.ahead += 61
        lengths = set()
        for seq in seqs:
            assert consumer.take().seq == seq
            lengths.add(len(consumer._role._returned._sorted))
        assert consumer.reserve(0) is None
        assert min(lengths) == 0
        assert len(lengths) < 20


@pytest.mark.parametrize("retry", ["reserve", "close", "next consumer"])
def test_a_failed_write_of_the_retry_turn_is_repeated(retry: str) -> None:
    with StoreQueue(store := MemoryStore()) as queue:
        queue.put(b"retry")
        with queue.consumer() as consumer:
            for _ in range(2):
                consumer.reserve().nack(0)
        queue.put_many([b"1", b"2"])
        consumer = queue.consumer()
        with mock.patch.object(store, "commit", side_effect=mpqueue.NoSpace(errno.ENOSPC, "full")):
            (item := consumer.reserve()).release()
            if retry == "next consumer":
                consumer.close()
                consumer = queue.consumer()
        assert (item.body, store.get(RETRY_TURN)) == (b"1", None)
        consumer.close() if retry == "close" else consumer.reserve().ack()
        assert store.get(RETRY_TURN) is not None
