"""A pipeline step derives its output's ID from its input, and acks after the output is durable."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest

import mpqueue
from databases import Backend
from mpqueue import pipeline
from mpqueue.codecs import Aes
from mpqueue.inbox import Inbox
from mpqueue.stores import MemoryStore, StoreQueue

Pair = tuple[mpqueue.Consumer, mpqueue.Consumer]


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    """Provide the consumers of two separate queues."""
    options = {"segment_size": 1 << 20, "durability": "none"}
    with (
        mpqueue.Queue(tmp_path / "a", **options) as a,  # type: ignore[arg-type]
        mpqueue.Queue(tmp_path / "b", **options) as b,  # type: ignore[arg-type]
        a.consumer() as first,
        b.consumer() as second,
    ):
        yield first, second
    for name in ("a", "b"):
        mpqueue.destroy(tmp_path / name)


def _one(consumer: mpqueue.Consumer) -> mpqueue.Item:
    item = consumer.reserve(0)
    assert item is not None
    return item


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("block", ["item", "store item", "inbox"])
def test_forward_leaves_the_ack_to_a_block(tmp_path: Path, block: str, fails: bool) -> None:
    q: Any = StoreQueue(MemoryStore()) if block == "store item" else mpqueue.Queue(tmp_path / "q")
    with q, mpqueue.Queue(tmp_path / "out") as out, closing(sqlite3.connect(tmp_path / "db")) as db:
        db.execute("PRAGMA journal_mode=WAL")
        q.put(b"order")
        item = _one(consumer := q.consumer())
        with (
            suppress(ConnectionError),
            Inbox(db, consumer).once(item) if block == "inbox" else item,
        ):
            pipeline.forward(item, out, item.body if block == "inbox" else b"bill")
            if fails:
                raise ConnectionError
        with pytest.raises(mpqueue.StaleItem, match="nothing was put"):
            pipeline.forward(item, out, b"late")
        assert (len(q), len(out)) == (int(fails), 1)


def test_forward_carries_identity_and_headers(pair: Pair) -> None:
    a, b = pair
    a.queue.put(b"1", headers={"trace": "t"})
    item = _one(a)
    pipeline.forward(item, b.queue, item.body)
    assert (len(a.queue), b.queue.stats().unsynced_items) == (0, 0)
    copy = _one(b)
    assert copy.body == b"1"
    assert copy.headers == {"trace": "t", "once-id": pipeline.identity(copy), "once-check": ANY}
    assert pipeline.identity(item) == item.id
    pipeline.forward(copy, a.queue, b"back", headers={})
    again = _one(a)
    assert again.body == b"back"
    assert again.headers == {"once-id": pipeline.identity(again), "once-check": ANY}
    b.queue.put(copy.body, headers={**copy.headers, "stage": "2"})
    with _one(b) as next_stage:
        assert len(set(map(pipeline.identity, (item, copy, again, next_stage)))) == 4
    again.ack()


def test_parts_of_an_item_have_distinct_identities(pair: Pair) -> None:
    a, b = pair
    a.queue.put(b"1 2")
    item = _one(a)
    for number, word in enumerate(item.body.split()):
        pipeline.put(item, b.queue, word, part=str(number))
    assert not item.settled
    item.ack()
    parts = b.reserve_many(2)
    assert len(set(map(pipeline.identity, parts))) == 2
    assert b.queue.stats().unsynced_items == 0
    b.ack_many(parts)


def test_one_delivery_cannot_repeat_a_part(pair: Pair) -> None:
    a, b = pair
    a.queue.put(b"1")
    item = _one(a)
    b.queue.seal()
    with pytest.raises(mpqueue.Sealed):
        pipeline.put(item, b.queue, b"one", part="word")
    b.queue.unseal()
    pipeline.put(item, b.queue, b"one", part="word")
    with pytest.raises(ValueError, match="already has an output with part='word'"):
        pipeline.put(item, b.queue, b"two", part="word")
    pipeline.put(item, a.queue, b"two", part="word")
    item.ack()
    assert (len(a.queue), len(b.queue)) == (1, 1)


def test_a_failed_put_acks_nothing(pair: Pair) -> None:
    a, b = pair
    a.queue.put(b"1")
    b.queue.seal()
    item = _one(a)
    with pytest.raises(mpqueue.Sealed):
        pipeline.forward(item, b.queue, item.body)
    assert not item.settled
    item.nack()


def test_an_output_needs_a_body_and_a_queue(pair: Pair) -> None:
    """A default body would have to decrypt and re-encode the item without being asked to."""
    a, b = pair
    a.queue.put(b"1")
    with _one(a) as item, StoreQueue(MemoryStore()) as store:
        with pytest.raises(TypeError, match="'body'"):
            pipeline.forward(item, b.queue)  # type: ignore[call-arg]
        with pytest.raises(TypeError, match="'body'"):
            pipeline.put(item, b.queue, part="")  # type: ignore[call-arg]
        with pytest.raises(TypeError, match="Queue, not StoreQueue"):
            pipeline.forward(item, store, item.body)  # type: ignore[arg-type]
        assert (item.settled, len(b.queue), len(store)) == (False, 0, 0)


def test_a_raw_destination_receives_the_stored_bytes(pair: Pair, spool: Path) -> None:
    exact = b'{"amount": 0.10000000000000000001}'
    pair[0].queue.put(exact)
    mpqueue.Queue(spool, codec="json").close()
    with mpqueue.Queue(spool, raw=True) as raw, raw.consumer() as consumer:
        item = _one(pair[0])
        pipeline.forward(item, raw, item.body)
        assert consumer.take(0).body == exact


@pytest.mark.parametrize("source", ["raw", "keyed", "store"])
def test_an_output_that_cannot_be_decrypted_is_refused(
    pair: Pair, spool: Path, source: str
) -> None:
    aes, plain = Aes(keys={1: b"k" * 32}), pair[1].queue
    pair[0].queue.put(b"plaintext")
    with (
        mpqueue.Queue(spool, codec=aes) as keyed,
        mpqueue.Queue(spool, raw=True) as raw,
        StoreQueue(MemoryStore(), codec=aes) as store,
    ):
        with _one(pair[0]) as item:
            with pytest.raises(ValueError, match="raw=True would bypass"):
                pipeline.forward(item, raw, item.body)
            assert (item.settled, len(raw)) == (False, 0)
        keyed.put(b"secret")
        store.put(b"secret")
        queues: dict[str, Any] = {"raw": raw, "keyed": keyed, "store": store}
        with queues[source].consumer() as consumer:
            item = _one(consumer)
            with pytest.raises(ValueError, match="ciphertext"):
                pipeline.forward(item, plain, item.body)
            assert (item.settled, len(plain)) == (False, 0)
            pipeline.forward(item, plain, b"derived")
            assert len(plain) == 1


def test_item_forwarded_twice_is_applied_once(pair: Pair, sqlite: Backend) -> None:
    a, b = pair
    a.queue.put(b"1")
    item = _one(a)
    pipeline.put(item, b.queue, item.body, part="")
    item.nack()
    pipeline.forward(_one(a), b.queue, b"1")
    connection = sqlite.connect()
    with Inbox(connection, b) as inbox:
        for copy in b.drain():
            with inbox.once(copy) as fresh:
                if fresh:
                    connection.execute("INSERT INTO effects VALUES (1)")
        assert (inbox.fresh, inbox.repeats) == (1, 1)
    assert sqlite.effects() == [1]


@pytest.mark.extended
@pytest.mark.parametrize("batch", [1, 3])
def test_an_inbox_dead_letters_a_duplicate_with_different_content(
    pair: Pair, backend: Backend, batch: int
) -> None:
    a, b = pair
    a.queue.put(b"order")
    outputs = [(b"a", {}), (b"a", {"traceparent": "2"}), (b"b", {}), (b"a", {"to": "john"})]
    for body, headers in outputs:
        pipeline.put(item := _one(a), b.queue, body, part="0", headers=headers)
        item.release()
    applied = []
    with Inbox(backend.connect(), b) as inbox:
        for _ in range(2):
            b.queue.dead.redrive()
            while items := b.reserve_many(batch, timeout=0):
                with inbox.once_many(items) as fresh:
                    applied += [item.body for item in fresh]
    dead = [(letter.body, letter.headers.get("to")) for letter in b.queue.dead]
    assert (applied, dead, len(b.queue)) == ([b"a"], [(b"b", None), (b"a", "john")], 0)


def test_an_inbox_does_not_report_expected_differences(
    pair: Pair, sqlite: Backend, spool: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Encryption changes the stored body, and an application's own `once-id` may ignore it."""
    pair[0].queue.put(b"order")
    with mpqueue.Queue(spool, codec=Aes(keys={1: b"k" * 32})) as encrypted:
        for body in b"1", b"2":
            pipeline.put(item := _one(pair[0]), encrypted, b"bill", part="")
            item.release()
            pair[1].queue.put(body, headers={"once-id": "mine"})
        for consumer in pair[1], encrypted.consumer():
            with Inbox(sqlite.connect(), consumer).once_many(consumer.reserve_many(2)) as fresh:
                assert len(fresh) == 1
    assert not caplog.messages


def test_steps_that_share_an_inbox_table_each_apply_their_effect(
    pair: Pair, sqlite: Backend
) -> None:
    a, b = pair
    a.queue.put(b"1")
    connection = sqlite.connect()
    with Inbox(connection, a) as first, Inbox(connection, b) as second:
        item = _one(a)
        with first.once(item) as fresh:
            assert fresh
            connection.execute("INSERT INTO effects VALUES (1)")
            pipeline.put(item, b.queue, item.body, part="")
        with second.once(_one(b)) as fresh:
            assert fresh
            connection.execute("INSERT INTO effects VALUES (2)")
    assert sqlite.effects() == [1, 2]


def test_an_output_is_refused_until_the_inbox_commits(pair: Pair, sqlite: Backend) -> None:
    a, b = pair
    a.queue.put(b"order")
    with _one(a) as item:
        with Inbox(sqlite.connect(), a).once(item):
            for body, headers in (b"row 1", None), (item.body, {"row": "1"}):
                with pytest.raises(ValueError, match="rollback"):
                    pipeline.forward(item, b.queue, body, headers=headers)
        pipeline.forward(item, b.queue, b"row 1")
    assert (len(a.queue), len(b.queue)) == (0, 1)


def test_objects_are_forwarded_by_value(pair: Pair, tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "c", codec="json", segment_size=1 << 20) as typed:
        typed.put({"n": 1})
        with typed.consumer() as c:
            item = c.reserve(0)
            assert item is not None
            pipeline.put(item, typed, item.value, part="copy")
            pipeline.forward(item, pair[0].queue, b"n is 1")
            copy = c.reserve(0)
            assert copy is not None
            assert copy.value == {"n": 1}
            copy.ack()
    mpqueue.destroy(tmp_path / "c")
    assert pair[0].take(0).body == b"n is 1"


def test_branches_that_merge_are_not_duplicates(pair: Pair, spool: Path) -> None:
    a, b = pair
    a.queue.put(b"order")
    with mpqueue.Queue(spool, codec="json") as merged, merged.consumer() as consumer:
        item = _one(a)
        pipeline.put(item, b.queue, item.body, part="")
        pipeline.forward(item, merged, "direct")
        pipeline.forward(_one(b), merged, None)
        items = consumer.reserve_many(2)
        assert list({pipeline.identity(i): i.value for i in items}.values()) == ["direct", None]


@pytest.mark.parametrize("encrypted", [False, True])
def test_copied_headers_do_not_make_a_duplicate(pair: Pair, spool: Path, encrypted: bool) -> None:
    pair[0].queue.put(b"input")
    codec = Aes("json", keys={1: b"k" * 32}) if encrypted else "json"
    queue = mpqueue.Queue(spool, codec=codec)
    with queue, queue.consumer() as consumer:
        for attempt in range(2):  # A repeated step may compute a different body.
            item = _one(pair[0])
            pipeline.put(item, queue, attempt, part="")
            item.release()
        first, repeat = consumer.reserve_many(2)
        assert (first.value, repeat.value) == (0, 1)
        assert pipeline.identity(first) == pipeline.identity(repeat)
        queue.put("follow-up", headers=first.headers)
        queue.put("explicit", headers={**first.headers, "once-id": "mine"})
        child, explicit = consumer.reserve_many(2)
        assert (pipeline.identity(child), pipeline.identity(explicit)) == (child.id, "mine")


@pytest.mark.parametrize("store", [False, True])
def test_a_body_is_not_forwarded_to_another_codec(tmp_path: Path, store: bool) -> None:
    kind, place = (StoreQueue, MemoryStore()) if store else (mpqueue.Queue, tmp_path / "source")
    for codec in "json", "msgpack":
        mpqueue.Queue(tmp_path / codec, codec=codec).close()
    with (
        kind(place, codec="json") as source,
        source.consumer() as consumer,
        mpqueue.Queue(tmp_path / "json", raw=True) as same,
        mpqueue.Queue(tmp_path / "msgpack", raw=True) as other,
    ):
        source.put(1)
        item = _one(consumer)
        with pytest.raises(ValueError, match="has the codec 'json'"):
            pipeline.forward(item, other, item.body)
        pipeline.forward(item, same, item.body)
        assert (len(source), len(same), len(other)) == (0, 1, 0)


@pytest.mark.parametrize("encrypted", [False, True])
def test_a_changed_output_of_a_redelivered_item_is_reported_once(
    pair: Pair, spool: Path, encrypted: bool, caplog: pytest.LogCaptureFixture
) -> None:
    source, warnings = pair[0], []
    source.queue.put(b"poll")
    codec = Aes("json", keys={1: b"k" * 32}) if encrypted else "json"
    with mpqueue.Queue(spool, codec=codec) as queue:
        for part, reading in ("a", 1), ("a", 1), ("b", 2), ("a", 3), ("a", 4):
            pipeline.put(item := _one(source), queue, reading, part=part)
            item.nack(delay=0)
            warnings.append(caplog.text.count("already put an output"))
    assert warnings == [0, 0, 0, 1, 1]


@pytest.mark.parametrize("requeue", [False, True])
def test_an_identical_output_is_reported_after_a_requeue_but_not_a_redrive(
    pair: Pair, requeue: bool, caplog: pytest.LogCaptureFixture
) -> None:
    source, target = pair
    source.queue.put(b"poll")
    for _ in range(3):
        pipeline.put(item := _one(source), target.queue, b"charge", part="tick")
        if requeue:
            source.requeue(item)
        else:
            item.dead_letter()
            source.queue.dead.redrive()
    assert caplog.text.count("inbox will discard") == requeue


@pytest.mark.parametrize("encrypted", [False, True])
def test_a_changed_output_is_dead_lettered_and_skips_the_remaining_steps(
    pair: Pair, spool: Path, sqlite: Backend, caplog: pytest.LogCaptureFixture, encrypted: bool
) -> None:
    source, codec = pair[0], Aes(keys={1: b"k" * 32}) if encrypted else "bytes"
    source.queue.put(b"order")
    with mpqueue.Queue(spool, codec=codec) as q, q.consumer() as consumer:
        first, second = (Inbox(sqlite.connect(), consumer, table=name) for name in ("one", "two"))
        for body in b"error", b"error", b"result":
            pipeline.put(order := _one(source), q, body, part="")
            order.dead_letter()
            source.queue.dead.redrive()
            with _one(consumer) as item:
                with first.once(item):
                    pass
                if body == b"result":
                    with second.once(item):
                        pass
        assert (first.fresh, second.fresh, len(q.dead)) == (1, 0, 1)
    assert caplog.text.count("was dead-lettered") == 1
