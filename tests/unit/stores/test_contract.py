"""Contract tests that run against Queue (the "ring" parameter) and StoreQueue on every store.

Code written for one implementation must behave the same way on the others.
"""

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue._core import iteration
from mpqueue.stores import LmdbStore, MemoryStore, RocksdbStore, SqliteStore, StoreQueue, isolation

MEMORY: dict[Path, MemoryStore] = {}

STORES: dict[str, Callable[[Path], Any]] = {
    "memory": lambda path: MEMORY.setdefault(path, MemoryStore()),
    "sqlite": SqliteStore,
    "lmdb": LmdbStore,
    "rocksdb": RocksdbStore,
}
Open = Callable[..., Any]


@pytest.fixture(params=["ring", *STORES])
def open_one(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Open]:
    """Yield a function that opens the queue, after closing the previous handle and its store."""
    opened: list[Any] = []

    def close() -> None:
        while opened:
            opened.pop().close()

    def opener(**options: Any) -> Any:
        close()
        if request.param == "ring":
            opened.append(mpqueue.Queue(tmp_path / "queue", **options))
        else:
            store = STORES[request.param](tmp_path / "queue")
            opened.append(store)
            opened.append(StoreQueue(store, **options))
        return opened[-1]

    yield opener
    close()
    if request.param == "ring":
        mpqueue.destroy(tmp_path / "queue")
    MEMORY.clear()


def put(q: Any, count: int) -> list[int]:
    return list(q.put_many([b"%d" % number for number in range(count)]))


def bodies(items: list[Any]) -> list[bytes]:
    return [item.body for item in items]


def test_items_are_delivered_in_order_with_their_metadata(open_one: Open) -> None:
    q = open_one()
    assert (len(q), bool(q), q.empty(), q.qsize()) == (0, True, True, 0)
    before = time.time()
    assert q.put(b"", headers={"kind": "empty", "\u00e4": ""}) == 1
    assert q.put_many([b"a", bytearray(b"b")]) == range(2, 4)
    assert q.put(b"c") == q.put_nowait(b"d") - 1 == 4
    with q.consumer() as c:
        assert c.peek().settled
        items = [c.reserve() for _ in range(5)]
        assert c.reserve(0) is c.reserve(0.001) is None
        assert bodies(items) == [b"", b"a", b"b", b"c", b"d"]
        assert items[0].headers == {"kind": "empty", "\u00e4": ""}
        assert items[1].headers == {}
        assert [item.id.split(":")[2] for item in items] == ["1", "2", "3", "4", "5"]
        assert len({item.id for item in items}) == 5
        assert before - 1 < items[0].enqueued_at < time.time() + 1
        assert {(item.attempts, item.settled, item.key) for item in items} == {(1, False, None)}
        assert (len(q), q.qsize()) == (5, 0)
        c.ack_many(items)
        assert items[3].settled
    assert len(q) == 0


def test_purge_discards_ready_and_delayed_items(open_one: Open) -> None:
    q = open_one()
    put(q, 5)
    q.put(b"later", delay=3600)
    with q.consumer() as c:
        in_flight, retried, dead = c.reserve_many(3)
        retried.nack(3600)
        dead.dead_letter()
        assert (q.purge(), len(q), in_flight.settled) == (4, 1, False)
        in_flight.nack(3600)
    assert open_one().purge() == 1
    q = open_one()
    assert (len(q), len(q.dead)) == (0, 1)


def test_out_of_order_acks_survive_reopening(open_one: Open) -> None:
    q = open_one()
    put(q, 6)
    with q.consumer() as c:
        items = c.reserve_many(5)
        for at in (3, 0, 2):
            items[at].ack()
            items[at].ack(durable=True)
        ids = [items[1].id, items[4].id]
        assert (items[1].body, items[4].body) == (b"1", b"4")
    with q.consumer() as c:
        again = c.reserve_many(5)
        assert [(item.body, item.attempts) for item in again] == [(b"1", 2), (b"4", 2), (b"5", 1)]
        assert [item.id for item in again[:2]] == ids
    del items, again
    q = open_one()
    assert len(q) == 3
    q.put(b"new")
    with q.consumer() as c:
        # The items that have failed twice come last.
        assert [item.body for item in c.drain(ack="on_read")] == [b"5", b"new", b"1", b"4"]


def test_nacked_items_are_redelivered_first_and_stale_items_cannot_settle(open_one: Open) -> None:
    q = open_one()
    seqs = put(q, 4)
    with q.consumer() as c:
        first, second, third = c.reserve_many(3)
        second.nack()
        first.nack()
        again = c.reserve()
        assert (again.body, again.attempts, again.id) == (b"0", 2, first.id)
        for act in (first.ack, first.nack, first.release, lambda: first.extend_lease(1)):
            with pytest.raises(mpqueue.StaleItem):
                act()
        with pytest.raises(mpqueue.StaleItem):
            c.ack_many([third, second])
        assert len(q) == 3, "ack_many must still ack the valid item"
        again.ack()
        assert c._discard_until(seqs[2]) == 1
        assert c.take().body == b"3"
        assert c.take(0) is None
        put(q, 2)
        items = c.reserve_many(2)
        assert c.rewind()[0] == 2
        assert [item.settled for item in items] == [True, True]


def test_with_block_acks_or_nacks(open_one: Open) -> None:
    q = open_one()
    put(q, 1)
    with q.consumer() as c:
        for error in (KeyError, KeyboardInterrupt):
            with pytest.raises(error), c.reserve():
                raise error
        with c.reserve() as item:
            assert item.attempts == 2
        assert len(q) == 0
        put(q, 1)
        with pytest.warns(RuntimeWarning, match="without ack or nack"):
            c.reserve()
        assert q.qsize() == 1
        item = c.reserve()
    with pytest.raises(mpqueue.Closed):
        item.ack()


def test_iteration_drain_and_follow(open_one: Open) -> None:
    q = open_one()
    put(q, 4)
    depths = []
    with q.consumer() as c:
        for item in c:
            depths.append(len(q))
            if item.body == b"1":
                item.release()
                break
            item.ack()
        for item in c.drain(ack="on_read"):
            assert item.settled
            break
        q.seal()
        assert bodies(list(c.follow(ack="on_read"))) == [b"2", b"3"]
        with pytest.raises(mpqueue.Sealed):
            c.reserve(0)
    with pytest.raises(mpqueue.Sealed):
        q.put(b"late")
    assert depths == [4, 3]
    q = open_one()
    with pytest.raises(mpqueue.Sealed):
        q.put(b"later")
    q.unseal()
    assert q.put(b"again")


def test_one_consumer_at_a_time(open_one: Open) -> None:
    q = open_one()
    c = q.consumer()
    with pytest.raises(mpqueue.ConsumerBusy):
        q.consumer()
    threading.Timer(0.01, c.close).start()
    q.consumer(wait=60).close()
    with pytest.raises(mpqueue.Closed):
        c.reserve(0)


def test_capacity_includes_in_flight_items(open_one: Open) -> None:
    q = open_one(capacity=3)
    with pytest.raises(mpqueue.TooLarge):
        q.put_many([b""] * 4)
    put(q, 2)
    with pytest.raises(mpqueue.Full) as full:
        q.put_many([b"x", b"y"], block=False)
    assert full.value.reason == "capacity"
    q.put(b"2")
    assert q.full()
    assert q.put(b"", on_full="drop") is None
    assert q.put_nowait(b"", on_full="drop") is None
    for call in (lambda: q.put(b"", timeout=0.001), lambda: q.put_nowait(b"")):
        with pytest.raises(mpqueue.Full):
            call()
    with q.consumer() as c:
        item = c.reserve()
        waiting = threading.Thread(target=q.put, args=(b"waited",))
        waiting.start()
        assert len(q) == 3
        item.ack()
        waiting.join()
        assert [item.body for item in c.drain(ack="on_read")] == [b"1", b"2", b"waited"]


def test_blocking_calls_return_on_put_or_close(open_one: Open) -> None:
    q = open_one()
    got: list[Any] = []
    with q.consumer() as c:
        assert c.wait(0) is False
        thread = threading.Thread(target=lambda: got.extend(c.reserve_many(2, linger=60)))
        thread.start()
        put(q, 1)
        put(q, 1)
        thread.join()
        assert bodies(got) == [b"0", b"0"]
        assert c.reserve_many(3, timeout=0) == []
        put(q, 4)
        assert c.wait()
        few = c.reserve_many(9, max_bytes=3)
        assert len(few) == 3
        c.ack_many([*got, *few, *c.reserve_many(1)])
        thread = threading.Thread(target=pytest.raises, args=(mpqueue.Closed, c.reserve, 60))
        thread.start()
        q.close()
        thread.join()
    with pytest.raises(mpqueue.Closed):
        q.put(b"")


def test_leases_expire(open_one: Open) -> None:
    q = open_one(lease_timeout=0.02)
    put(q, 2)
    with q.consumer() as c:
        slow, kept = c.reserve_many(2)
        kept.extend_lease(60)
        again = c.reserve()
        assert (again.seq, again.attempts) == (slow.seq, 2)
        assert slow.settled
        slow.ack()
        assert len(q) == 2
        again.extend_lease(60)
        again.ack()
        kept.ack()
        assert len(q) == 0


def test_due_retries_count_as_ready(open_one: Open) -> None:
    q = open_one()
    put(q, 5)
    with q.consumer() as c:
        for item, delay in zip(c.reserve_many(5), (3600, 0.02, 3600, 0.02, 0.02), strict=True):
            item.nack(delay)
        while q.qsize() < 3:
            time.sleep(0.01)
        assert (q.qsize(), q.stats().delayed_items) == (3, 2)


def test_delays_are_honored_and_survive_reopening(open_one: Open) -> None:
    q = open_one()
    q.put(b"far", delay=5000)
    q.put(b"now")
    with q.consumer() as c:
        item = c.reserve()
        assert item.body == b"now"
        item.nack(0.01)
        again = c.reserve()
        assert (again.body, again.attempts, again.id) == (b"now", 2, item.id)
        again.ack()
        q.put(b"soon", delay=0.01)
        assert c.take().body == b"soon"
        q.put_many([b"a", b"b"], delay=6000)
        with q.batch() as batch:
            batch.append(b"later", delay=6000)
            batch.append(b"at once")
        assert c.take().body == b"at once"
        assert c.reserve(0) is None
        assert 4900 < c.next_delay() < 5001
    q = open_one()
    with q.consumer() as c:
        assert c.reserve(0) is None
        assert len(q) == 4
    with pytest.raises(ValueError, match="delay"):
        q.put(b"", delay=-1)


def test_dead_lettering_and_redrive(open_one: Open) -> None:
    q = open_one(max_attempts=2)
    before = time.time() - 0.01
    put(q, 3)
    with q.consumer() as c:
        for text in ("first", "second"):
            with pytest.raises(LookupError), c.reserve() as item:
                raise LookupError(text)
        item = c.reserve()
        assert item.body == b"1"
        item.dead_letter("by hand")
        assert (len(q), len(q.dead)) == (1, 2)
        letter, other = q.dead
        assert (letter.reason, letter.attempts, letter.body) == ("attempts", 2, b"0")
        assert before <= letter.enqueued_at <= letter.dead_at <= time.time()
        assert (letter.first_failure, letter.last_failure) == (
            "LookupError: first",
            "LookupError: second",
        )
        assert (other.reason, other.attempts, other.first_failure) == ("by hand", 1, None)
        assert q.dead.redrive([letter.id]) == 1
        assert q.dead.purge() == 1
        assert len(q.dead) == 0
        last, back = c.reserve_many(5)
        assert (last.body, back.body, back.id, back.attempts) == (b"2", b"0", letter.id, 1)
        back.dead_letter()
        with pytest.raises(mpqueue.StaleItem):
            back.ack()
    del last, back, item
    q = open_one(max_attempts=2)
    assert [letter.body for letter in q.dead.letters()] == [b"0"]
    with q.consumer() as c:
        for _ in range(3):
            c.reserve().release()
        c.reserve().release(0.001)
        c.reserve().nack(reason="again")
        assert c.reserve(0) is None, "earlier deliveries must count unless they were released"
    assert len(q.dead) == 2


def test_keys_are_deduplicated_within_the_window(open_one: Open) -> None:
    q = open_one(key_window=3)
    assert q.put(b"first", key="a") == q.put(b"other", key=b"a") == q.put_nowait(b"", key="a") == 1
    assert q.put_many([b"x", b"y", b"z", b"-"], keys=["b", "a", "b", None]) == [2, 1, 2, 3]
    with q.batch() as batch:
        batch.append(b"1", key="b")
        batch.append(b"2", key="c")
    assert batch.seqs == [2, 4]
    with q.consumer() as c:
        assert [(item.body, item.key) for item in c.drain(ack="on_read")] == [
            (b"first", b"a"),
            (b"x", b"b"),
            (b"-", None),
            (b"2", b"c"),
        ]
    q = open_one(key_window=3)
    assert q.put(b"", key="a") == 1, "the key must survive an ack and reopening"
    new = q.put(b"", key="d")
    assert new > 4
    assert q.put_many([b"", b""], keys=["a", "b"])[1] == 2, "key b must still be in the window"
    assert q.put(b"", key="a") == new + 1
    assert len(q) == 2
    for key, error in (("", ValueError), (5, TypeError), ("x" * 1025, ValueError)):
        with pytest.raises(error):
            q.put(b"", key=key)
    assert q.stats().keys_remembered == 3


def test_threads_that_put_the_same_key_get_the_same_sequence_number(open_one: Open) -> None:
    q = open_one(key_window=100)
    found: list[list[int]] = []
    together = threading.Barrier(8)

    def produce() -> None:
        together.wait()
        found.append([q.put(b"", key=str(number)) for number in range(20)])

    threads = [threading.Thread(target=produce) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert found == [found[0]] * 8
    assert len(q) == len(set(found[0])) == 20


def test_without_a_window_a_key_is_refused(open_one: Open) -> None:
    q = open_one()
    with pytest.raises(mpqueue.OptionsMismatch, match="key_window"):
        q.put(b"", key="a")
    assert len(q) == 0


def test_retries_follow_the_backoff_schedule(open_one: Open) -> None:
    q = open_one(backoff=(0.01, 5000))
    put(q, 1)
    with q.consumer() as c:
        with pytest.raises(LookupError), c.reserve():
            raise LookupError
        item = c.reserve()
        assert item.attempts == 2, "the item must be redelivered after the first backoff step"
        item.nack(0)
        item = c.reserve(0)
        item.nack()
        assert c.reserve(0) is None
        assert 4900 < c.next_delay() < 5001


def test_stats_fields_have_the_same_meaning(open_one: Open) -> None:
    q = open_one(capacity=4, key_window=9)
    put(q, 3)
    q.put(b"", key="k", delay=5000)
    q.put(b"", key="k")
    q.put(b"", on_full="drop")
    with q.consumer() as c:
        items = c.reserve_many(3)
        items[0].nack()
        items[1].ack()
        c._discard_until(c.peek().seq + 1)
        assert c.reserve(0) is None
        now = q.stats()
    assert (now.items_enqueued, now.items_duplicate, now.items_dropped, now.full) == (4, 1, 1, 1)
    assert (now.items_delivered, now.items_redelivered, now.items_nacked) == (3, 0, 1)
    assert (now.items_acked, now.items_skipped, now.items_resolved) == (1, 1, 2)
    assert (now.depth, now.ready_items, now.reserved_items, now.delayed_items) == (2, 0, 1, 1)
    assert (now.floor, now.next_seq, now.floor_lag_items) == (3, 5, 2)
    assert 0 < now.oldest_ready_age_seconds < 60
    assert now.consumer_attached
    assert now.sync_duration_seconds.count == sum(now.sync_duration_seconds.counts) > 0
    assert (now.durability, now.sealed, now.poisoned) == ("group", False, False)


def test_encrypted_items_require_the_right_key(open_one: Open, tmp_path: Path) -> None:
    pytest.importorskip("cryptography")
    from mpqueue.codecs import Aes

    right, wrong = ({1: bytes([number]) * 32} for number in (1, 2))
    q = open_one(codec=Aes("json", keys=right))
    q.put("secret")
    q.put("dead")
    with q.consumer() as c:
        item = c.reserve()
        assert (item.value, b"secret" in item.body) == ("secret", False)
        c.reserve().dead_letter()
    del item
    with pytest.raises(mpqueue.KeyMismatch):
        open_one(codec=Aes("json", keys=wrong))
    with pytest.raises((mpqueue.KeyMismatch, mpqueue.OptionsMismatch)):
        open_one()
    q = open_one(codec=Aes("json", keys=right))
    assert q.get() == "secret"
    assert [q.dead.value(letter) for letter in q.dead] == ["dead"]


def test_codec_works_with_the_standard_queue_methods(open_one: Open) -> None:
    q = open_one(codec="json")
    with q.batch() as batch:
        for value in ({"n": 1}, None, "text"):
            batch.append(value)
    assert list(batch.seqs) == [1, 2, 3]
    with pytest.raises(TypeError):
        q.put(b"no JSON")
    assert (q.get(), q.get_nowait(), q.get(timeout=1)) == ({"n": 1}, None, "text")
    with pytest.raises(mpqueue.Empty):
        q.get(block=False)
    assert not q.join(timeout=0)
    for _ in range(3):
        q.task_done()
    assert q.join()
    with pytest.raises(ValueError, match="too many times"):
        q.task_done()


@pytest.mark.each_value
@pytest.mark.parametrize("durability", ["sync", "group", "none"])
def test_many_threads_lose_nothing_and_keep_their_order(open_one: Open, durability: str) -> None:
    q = open_one(durability=durability, capacity=20)
    seqs: dict[int, int] = {}

    def produce(name: int) -> None:
        for number in range(25):
            seqs[q.put(b"%d %d" % (name, number))] = name

    threads = [threading.Thread(target=produce, args=(name,)) for name in range(4)]
    for thread in threads:
        thread.start()
    found: list[Any] = []
    with q.consumer() as c:
        while len(found) < 100:
            with c.reserve() as item:
                found.append((item.seq, *map(int, item.body.split())))
    for thread in threads:
        thread.join()
    assert [seq for seq, _, _ in found] == list(range(1, 101))
    for name in range(4):
        assert [number for _, who, number in found if who == name] == list(range(25))
    assert {seq: name for seq, name, _ in found} == seqs


@pytest.mark.parametrize("immediate", [False, True])
def test_shutdown_interrupts_blocked_calls_and_drops_nothing(
    open_one: Open, immediate: bool
) -> None:
    q = open_one(capacity=2)
    put(q, 2)
    assert q.get() == b"0"
    with ThreadPoolExecutor() as pool:
        waits = pool.submit(q.put, b"no room", timeout=math.inf)
        while not (q.stats().full or waits.done()):
            time.sleep(0)
        q.shutdown(immediate)
        assert isinstance(waits.exception(), mpqueue.Sealed)
        if not immediate:
            assert q.get() == b"1"
            q.task_done()
        waits = pool.submit(q.get)
        assert not q.join(0)
        q.task_done()
        assert isinstance(waits.exception(), mpqueue.Sealed)
    assert q.join(0)
    q = open_one(capacity=2)
    q.put(b"next")
    assert q.get() == (b"1" if immediate else b"next")


def test_peek_requeue_park_and_discard(open_one: Open) -> None:
    q = open_one(capacity=6)
    q.put(b"later", delay=3600)
    seqs = put(q, 5)
    with q.consumer() as c:
        assert bodies(c.peek_many(3)) == [b"0", b"1", b"2"]
        first = c.reserve()
        c.requeue(first)
        with pytest.raises(mpqueue.StaleItem):
            first.ack()
        c.park(c.reserve())
        with c.reserve():
            assert c._discard_until(seqs[4]) == q.stats().items_skipped == 2
        assert c.unpark() == 1
    with open_one(capacity=6).consumer() as c:
        left = list(c.drain(ack="on_read"))
        assert [(item.body, item.attempts) for item in left] == [(b"4", 1), (b"0", 2), (b"1", 2)]
        assert (left[1].id, left[1].enqueued_at) == (first.id, first.enqueued_at)
        assert len(c.queue) == 0


def test_a_checkpoint_drops_old_dead_letters(open_one: Open) -> None:
    q = open_one(dead_retain=0.001)
    put(q, 2)
    with q.consumer() as c:
        c.reserve().dead_letter()
        c.park(c.reserve())
    time.sleep(0.002)
    q.checkpoint()
    assert bodies(list(q.dead)) == [b"1"]
    assert q.dead.sweep() == 0


def test_release_counts_no_attempt_after_reopening(open_one: Open) -> None:
    q = open_one(max_attempts=1)
    q.put(b"1")
    with q.consumer() as c:
        c.reserve().release()
    assert open_one(max_attempts=1).get_nowait() == b"1"


def test_settled_item_allows_only_a_repeat_of_its_own_ack(open_one: Open) -> None:
    q = open_one()
    put(q, 4)
    with q.consumer() as c:
        together, acked, skipped, overtaken = items = c.reserve_many(4)
        c.ack_many([together])
        acked.ack()
        c.rewind()
        c._discard_until(c.peek().seq + 1)
        c.reserve().ack()
        stale = [skipped.ack, overtaken.ack]
        for item in items:
            stale += [item.nack, item.release, item.dead_letter]
            stale += [partial(item.extend_lease, 1), partial(c.requeue, item)]
        for call in stale:
            with pytest.raises(mpqueue.StaleItem):
                call()
        c.ack_many([together, acked])
    assert len(q) == len(q.dead) == 0


@pytest.mark.extended
@pytest.mark.parametrize("failure", ["nack", "lease"])
def test_repeated_failures_take_turns_after_the_waiting_items(open_one: Open, failure: str) -> None:
    q = open_one(backoff=(0, 1e-6), lease_timeout=60)
    put(q, 3)
    order = []
    with q.consumer() as c:
        for _ in range(9):
            item = c.reserve(30)
            order.append(item.seq)
            if item.seq == 3:
                item.ack()
            else:
                item.nack() if failure == "nack" else item.extend_lease(0)
            while len(ahead := c.peek_many(3)) < len(q):  # Wait until the retry is due.
                time.sleep(0.001)
        assert order == [1, 1, 2, 2, 3, 1, 2, 1, 2]
        assert [item.seq for item in ahead] == [1, 2]
        c.reserve().nack()
        while len(ahead := c.peek_many(2)) < 2:
            time.sleep(0.001)
        assert [item.seq for item in ahead] == [2, 1]
        assert [item.seq for item in c.drain(ack="on_read")] == [2, 1]


@pytest.mark.extended
def test_a_repeated_failure_waits_for_at_most_1000_items(open_one: Open) -> None:
    q = open_one(backoff=(0, 1e-6))
    put(q, 1100)
    with q.consumer() as c:
        c.reserve().nack()
        c.reserve().nack()
        while q.qsize() < 1100:
            time.sleep(0.001)
        batch = c.reserve_many(1100)
        assert [item.seq for item in batch].index(1) == 1000
        c.ack_many(batch)


def crash_with(q: Any, count: int) -> list[int]:
    """End a consumer with an exception while it processes a batch. Return the batch's seqs."""
    with contextlib.suppress(ZeroDivisionError), q.consumer() as c:
        batch = c.reserve_many(count, timeout=0)
        bodies(batch)
        raise ZeroDivisionError
    return [item.seq for item in batch]


@pytest.mark.each_value
@pytest.mark.parametrize("drain", [False, True])
@pytest.mark.parametrize(
    ("options", "order"),
    [({}, [3, 4, 2, 1]), ({"backoff": (0,)}, [1, 2, 3, 4]), ({"max_attempts": 9}, [1, 2, 3, 4])],
)
def test_items_that_keep_crashing_the_consumer_go_last(
    open_one: Open, options: dict[str, Any], order: list[int], drain: bool
) -> None:
    put(open_one(**options), 2)
    for count in (2, 2, 1):
        assert crash_with(open_one(**options), count) == [1, 2][:count]
    q = open_one(**options)
    put(q, 2)
    with q.consumer() as c:
        items = list(c.drain(ack="on_read")) if drain else [c.take(0) for _ in range(4)]
        assert [item.seq for item in items] == order
        assert {item.seq: item.attempts for item in items} == {1: 4, 2: 3, 3: 1, 4: 1}


@pytest.mark.each_value
@pytest.mark.filterwarnings("ignore:.*dropped without ack:RuntimeWarning")
@pytest.mark.parametrize("ending", ["exception", "close", "drop", "rewind"])
def test_items_of_a_failed_batch_are_isolated(open_one: Open, ending: str) -> None:
    q = open_one(max_attempts=1)
    put(q, 3)
    if ending == "exception":
        crash_with(q, 3)
    else:
        with q.consumer() as c:
            batch = c.reserve_many(3)
            bodies(batch)
            {"close": c.close, "drop": batch.clear, "rewind": c.rewind}[ending]()
    q = open_one(max_attempts=1)
    with q.consumer() as c:
        c.reserve(0).ack()
    assert crash_with(q, 3) == [2]
    with q.consumer() as c:
        assert bodies(list(c.drain(ack="on_read"))) == [b"2"]
    assert bodies(list(q.dead)) == [b"1"]


@pytest.mark.parametrize(
    "open_one", [pytest.param("ring", marks=pytest.mark.exhaustive), *STORES], indirect=True
)
def test_no_item_from_a_crash_joins_a_slow_suspect(
    open_one: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(isolation, "LIMIT_S", 0.01)  # The limit of Queue is fixed at 10 seconds.
    q = open_one(max_attempts=2)
    put(q, 3)
    assert (crash_with(q, 1), crash_with(q, 2)) == ([1], [1, 2])
    with open_one(max_attempts=2).consumer() as c:
        suspect = c.reserve(0)
        assert (suspect.seq, c.take(30).seq, c.reserve(0)) == (1, 3, None)
        suspect.ack()
        assert c.take(30).seq == 2


def test_drain_waits_for_an_isolated_suspect(
    open_one: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(iteration, "_DRAIN_FLUSH_S", 0)
    q = open_one(max_attempts=1)
    put(q, 4)
    crash_with(q, 2)
    with open_one(max_attempts=1).consumer() as c, ThreadPoolExecutor() as pool:
        jobs = [pool.submit(lambda i: (time.sleep(0.02), i.ack()), item) for item in c.drain()]
        assert len(jobs) == 4


@pytest.mark.parametrize("drain", [False, True])
@pytest.mark.extended
def test_retries_keep_their_turns_across_restarts(open_one: Open, drain: bool) -> None:
    q = open_one()
    put(q, 3)
    with q.consumer() as c:
        for item in c.reserve_many(2):
            item.nack(0)
        first, second = c.reserve_many(2)
        second.nack(1e-6)
        first.nack(0.15)  # Queue rounds the due times that it stores.
    order = []
    for _ in range(3):
        q = open_one()
        while q.qsize() < len(q):
            time.sleep(0.005)
        with q.consumer() as c:
            item = next(c.drain()) if drain else c.reserve(0)
            order.append(item.seq)
            item.ack() if item.seq == 3 else item.nack(1e-6)
    assert order == [3, 2, 1]


def test_an_item_that_keeps_crashing_does_not_join_other_items(open_one: Open) -> None:
    put(open_one(), 1)
    for _ in range(3):
        assert crash_with(open_one(), 100) == [1]
    q = open_one()
    put(q, 2)
    with q.consumer() as c:
        batch = c.reserve_many(100)
        assert [item.seq for item in batch] == [2, 3]
        c.ack_many(batch)
    with open_one().consumer() as c:
        assert c.reserve(0) is None
        assert 0 < c.next_delay() < 5


@pytest.mark.filterwarnings("ignore:.*dropped without ack:RuntimeWarning")
def test_items_that_keep_failing_together_get_different_delays(open_one: Open) -> None:
    options = {"backoff": (0, 0, 1000), "backoff_jitter": 0}
    q = open_one(**options)
    put(q, 40)
    with q.consumer() as c:
        for _ in range(3):
            assert len(bodies(c.reserve_many(40, timeout=0))) == 40
    with open_one(**options).consumer() as c:
        assert 400 < c.next_delay() < 800


def test_a_string_with_a_buffer_is_not_a_body(open_one: Open) -> None:
    strings = pytest.importorskip("numpy").array(["ab", "c"])
    q = open_one()
    with q.batch() as batch:
        for put, value in (q.put, strings[0]), (q.put_many, strings), (batch.append, strings[0]):
            with pytest.raises(TypeError, match="not str_; encode it"):
                put(value)
    assert len(q) == 0


def test_isolation_is_logged_once(open_one: Open, caplog: pytest.LogCaptureFixture) -> None:
    q = open_one(max_attempts=1)
    q.put_many([b"a", b"b"])
    with q.consumer() as c:
        batch = c.reserve_many(2)
        c.rewind()
        for _ in batch:
            c.reserve(0).ack()
    assert caplog.text.count("retried one at a time") == 1


def test_an_empty_non_atomic_put_returns_an_empty_list(open_one: Open) -> None:
    q = open_one()
    assert q.put_many([], atomic=False) == []
    assert q.put(b"first") == 1
