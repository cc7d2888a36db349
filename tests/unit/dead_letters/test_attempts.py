"""An item is dead-lettered once, intact, after exactly max_attempts deliveries.

The tests cover exceptions, nacks, expired leases and SIGKILL, as well as a dead-letter queue that
cannot accept items.
"""

import logging
import os
import shutil
import signal
import sys
from pathlib import Path

import pytest

import forked
import mpqueue
from conftest import OpenQueue
from mpqueue.reader import verify


def fail(consumer: mpqueue.Consumer, text: str) -> None:
    """Reserve one item and raise ValueError(text) inside its `with` block."""
    with pytest.raises(ValueError, match=text), consumer.reserve(0):
        raise ValueError(text)


def test_item_is_delivered_exactly_max_attempts_times(open_queue: OpenQueue) -> None:
    q = open_queue(max_attempts=3, backoff=(0,))
    q.put(b"poison", headers={"kind": "mail"})
    q.put(b"good")
    with q.consumer() as c:
        for number in range(3):
            fail(c, f"failure {number}")
        with c.reserve(0) as item:
            assert (item.body, item.attempts) == (b"good", 1)
            name = item.id
        assert c.reserve(0) is None
    stats = q.stats()
    assert (stats.dead_items, stats.items_acked, stats.depth) == (1, 2, 0)
    assert stats.items_delivered == 4
    letter = q.dead.peek()
    assert (letter.body, letter.headers) == (b"poison", {"kind": "mail"})
    assert (letter.reason, letter.attempts) == ("attempts", 3)
    assert (letter.first_failure, letter.last_failure) == (
        "ValueError: failure 0",
        "ValueError: failure 2",
    )
    assert 0 < letter.first_failed_at <= letter.last_failed_at <= letter.dead_at
    assert letter.id == name.rpartition(":")[0] + ":1"
    assert len(q.dead) == 1


def test_item_that_kills_its_consumer_is_dead_lettered_after_max_attempts(spool: Path) -> None:
    attempts = 4
    with mpqueue.Queue(spool, max_attempts=attempts) as q:
        q.put(b"kills")
        q.put(b"good")
    script = """
        import mpqueue, os, signal, sys
        with mpqueue.Queue(sys.argv[1]) as q, q.consumer() as c:
            for item in c.drain():
                with item:
                    os.write(1, b"%s %d\\n" % (item.body, item.attempts))
                    if item.body == b"kills":
                        os.kill(os.getpid(), signal.SIGKILL)
    """
    script = "\n".join(line[8:] for line in script.splitlines())
    seen = []
    for _ in range(attempts + 1):
        done = forked.run(
            [sys.executable, "-P", "-c", script, spool], capture_output=True, text=True
        )
        seen.append((done.stdout.split("\n")[0], done.returncode))
    killed = [(f"kills {number + 1}", -signal.SIGKILL) for number in range(attempts)]
    assert seen == [*killed, ("good 1", 0)]
    with mpqueue.Queue(spool) as q:
        (letter,) = q.dead.letters()
        assert (letter.attempts, letter.reason, letter.first_failure) == (
            attempts,
            "attempts",
            None,
        )
        assert len(q) == 0
    mpqueue.destroy(spool)
    assert not spool.exists()


def test_nack_and_lease_expiry_are_recorded_as_failures(open_queue: OpenQueue) -> None:
    q = open_queue(max_attempts=2, lease_timeout=3600)
    q.put(b"slow")
    with q.consumer() as c:
        c.reserve().nack(reason="no \0 disk")
        item = c.reserve()
        item.extend_lease(0)
        assert c.reserve(0.2) is None
        assert item.settled
    letter = q.dead.peek()
    assert (letter.first_failure, letter.last_failure) == ("no   disk", "the lease expired")
    with pytest.raises(TypeError, match="reason must be a str"), q.consumer() as c:
        q.put(b"more")
        item = c.reserve()
        item.nack(reason=5)


def test_release_does_not_count_an_attempt(open_queue: OpenQueue) -> None:
    """Simulate a worker that prefetches ten items and is restarted repeatedly."""
    q = open_queue(max_attempts=2, backoff=(3600,))
    q.put_many([b"%d" % number for number in range(10)])
    for _ in range(5):
        with q.consumer() as c:
            items = c.reserve_many(10)
            assert [item.attempts for item in items] == [1] * 10
            for item in items:
                item.release()
            with pytest.raises(mpqueue.StaleItem):
                items[0].release()
    with q.consumer() as c:
        c.reserve().release(0.001)
        items = [*c.reserve_many(9), c.reserve()]
        assert {(item.body, item.attempts) for item in items} == {
            (b"%d" % number, 1) for number in range(10)
        }
        c.ack_many(items)
    assert len(q.dead) == 0


def test_item_can_be_dead_lettered_explicitly(open_queue: OpenQueue) -> None:
    q = open_queue()  # dead_letter() does not require max_attempts.
    q.put_many([b"a", b"b", b"c"])
    with q.consumer() as c:
        a, b = c.reserve(), c.reserve()
        b.dead_letter(reason="no such user \u2603")
        assert (b.settled, q.stats().reserved_items, len(q)) == (True, 1, 2)
        with pytest.raises(mpqueue.StaleItem):
            b.ack()  # A successful ack would wrongly suggest that the item was processed.
        with c.reserve() as item:
            item.dead_letter()
        a.ack()
        for late in (a.dead_letter, lambda: a.dead_letter("again")):
            with pytest.raises(mpqueue.StaleItem, match="acked"):
                late()
        with pytest.raises(TypeError, match="reason must be a str"):
            a.dead_letter(b"bytes")
    assert [(letter.body, letter.reason) for letter in q.dead] == [
        (b"b", "no such user \u2603"),
        (b"c", "rejected"),
    ]
    assert len(q) == 0


def test_long_failure_text_is_truncated_at_a_character_boundary(open_queue: OpenQueue) -> None:
    q = open_queue(max_attempts=1)
    q.put(b"x")
    with q.consumer() as c:
        fail(c, "\u20ac" * 5000)
        assert c.reserve(0) is None
    letter = q.dead.peek()
    assert letter.first_failure == letter.last_failure
    assert len(letter.first_failure.encode()) in range(990, 1001)
    assert letter.first_failure.strip("\u20ac") == "ValueError: "


def test_full_dead_letter_queue_neither_loses_nor_blocks_items(
    open_queue: OpenQueue, caplog: pytest.LogCaptureFixture
) -> None:
    q = open_queue(max_attempts=1)
    q.put_many([b"first", b"second", b"third", b"good"])
    with q.consumer() as c:
        c.reserve(0).nack()
        second = c.reserve(0)
        assert second.body == b"second"
        q.dead.queue.set_options(capacity=1)
        second.nack()
        with caplog.at_level(logging.WARNING, "mpqueue"):
            third = c.reserve(0)
            assert third.body == b"third", "the second item must not be redelivered"
            with pytest.raises(mpqueue.Full, match="dead"):
                third.dead_letter()
            third.nack()
            with c.reserve(0) as item:
                assert item.body == b"good"
            assert c.reserve(0) is None
        assert len([record for record in caplog.records if "dead" in record.message]) == 1
        assert (len(q), len(q.dead), q.stats().reserved_items) == (2, 1, 0)
        q.seal()
        q.dead.queue.set_options(capacity=None)
        with pytest.raises(mpqueue.Sealed):
            c.reserve()  # This call retries the pending moves until they succeed.
    assert sorted(letter.body for letter in q.dead) == [b"first", b"second", b"third"]
    assert not verify(q.path).corrupt


def test_item_stays_in_flight_when_dead_lettering_fails(open_queue: OpenQueue) -> None:
    q = open_queue(lease_timeout=3600)
    q.put(b"a")
    Path(q.path, "dead").write_bytes(b"in the way")
    with q.consumer() as c:
        item = c.reserve()
        with pytest.raises((mpqueue.NotAQueue, OSError)):
            item.dead_letter()
        assert (q.stats().reserved_items, item.settled) == (1, False)
        item.extend_lease(1)
        Path(q.path, "dead").unlink()
        item.dead_letter()
    assert len(q.dead) == 1


def test_max_attempts_can_be_set_and_cleared(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"x")
    with q.consumer() as c:
        for _ in range(5):
            c.reserve(0).nack(0)
        q.set_options(max_attempts=5)
        assert c.peek() is None
        assert q.dead.peek().attempts == 5
        q.set_options(max_attempts=None)
    for wrong in (0, -1, 65536, 1.5, True):
        with pytest.raises(ValueError, match="max_attempts"):
            q.set_options(max_attempts=wrong)


def test_dead_letters_and_their_counter_survive_a_reboot(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    q = open_queue(max_attempts=3)
    q.put(b"x")
    with q.consumer() as c:
        c.reserve(0).nack(0)
        c.reserve(0).nack(0)
        q.put(b"dead by hand")
        c.reserve(0).nack(0)
        second = c.reserve(0)
        assert second.body == b"dead by hand"
        c.rewind()
    assert q.stats().dead_items == 1
    q.close()
    monkeypatch.setenv("MPQ_BOOT_ID", "another-boot")
    q = open_queue()
    assert (q.stats().dead_items, q.stats().recoveries) == (1, 1)
    with mpqueue.inspect(q.path) as view:
        assert view.counters["dead_items"] == 1
    assert len(q.dead) == 1


def test_dead_letters_are_decrypted_with_the_keys_of_their_queue(spool: Path) -> None:
    pytest.importorskip("cryptography")
    codec = mpqueue.codecs.Aes("json", keys={1: bytes(range(32))})
    with mpqueue.Queue(spool, codec=codec) as q:
        q.put({"secret": 5})
        with q.consumer() as c:
            c.reserve().dead_letter()
        (letter,) = q.dead
        assert b"secret" not in letter.body
        assert q.dead.value(letter) == {"secret": 5}
        with pytest.raises(mpqueue.CodecError):
            q.dead.value(type(letter)(**vars(letter) | {"body": letter.body[:-1]}))
        assert q.dead.redrive() == 1
        with q.consumer() as c, c.reserve(0) as item:
            assert item.value == {"secret": 5}
    mpqueue.destroy(spool)


def test_moved_queue_does_not_write_dead_letters_to_its_old_path(spool: Path) -> None:
    moved = spool.with_name("moved")
    with mpqueue.Queue(spool) as q:
        q.put(b"x")
        with q.consumer() as c:
            item = c.reserve()
            spool.rename(moved)
            mpqueue.Queue(spool).close()
            item.dead_letter()
            assert not (spool / "dead").exists()
            shutil.rmtree(spool)
            moved.rename(spool)
        assert len(q.dead) == 1


def test_dead_letter_queue_inherits_mode_codec_and_durability(spool: Path) -> None:
    with mpqueue.Queue(spool, codec="json", durability="sync", mode=0o660) as q:
        q.put({"user": 5})
        with q.consumer() as c:
            c.reserve().dead_letter()
        dead = q.dead.queue
        assert (dead.options.codec, dead.options.durability) == ("json", "sync")
        assert (dead.options.capacity, dead.options.max_bytes) == (None, None)
        assert (spool / "dead/meta").stat().st_mode & 0o777 == 0o660
        assert dead.uuid != q.uuid
        (letter,) = q.dead
        assert (letter.body, q.dead.value(letter)) == (b'{"user":5}', {"user": 5})
        q.dead.redrive()
        with q.consumer() as c:
            item = c.reserve(0)
            assert item.value == {"user": 5}
            item.ack()
    assert not os.path.exists(f"/dev/shm/sem.mpq-{dead.uuid}")
    mpqueue.destroy(spool)


BATCH_CONSUMERS = {
    "with consumer": """
with q.consumer() as c:
    while batch := c.reserve_many(10, timeout=0):
        [int(value) for value in [item.value for item in batch]]
        c.ack_many(batch)
""",
    "dropped at exit": """
c = q.consumer()
while batch := c.reserve_many(10, timeout=0):
    [int(value) for value in [item.value for item in batch]]
    c.ack_many(batch)
""",
    "with batch": """
c = q.consumer()
while batch := c.reserve_buffer(10, timeout=0):
    with batch:
        [int(bytes(body)) for body in batch]
""",
}


def run_consumer(spool: Path, loop: str) -> None:
    script = f"import mpqueue, sys\nq = mpqueue.Queue(sys.argv[1])\n{loop}"
    forked.run([sys.executable, "-P", "-c", script, spool], capture_output=True, timeout=60)


@pytest.mark.parametrize("style", BATCH_CONSUMERS)
def test_uncaught_exception_dead_letters_only_the_item_that_caused_it(
    spool: Path, style: str
) -> None:
    with mpqueue.Queue(spool, max_attempts=1) as q:
        q.put_many([b"1", b"poison", b"3"])
        for _ in range(3):
            run_consumer(spool, BATCH_CONSUMERS[style])
        assert ([letter.body for letter in q.dead], len(q)) == ([b"poison"], 0)


def test_item_that_keeps_ending_its_consumer_does_not_block_others(spool: Path) -> None:
    loop = "with q.consumer() as c:\n for item in c.drain(): int(item.value); item.ack()"
    with mpqueue.Queue(spool) as q:
        q.put_many([b"poison", b"2", b"3"])
        for _ in range(3):
            run_consumer(spool, loop)
        assert len(q) == 1
