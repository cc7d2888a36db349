"""`Queue.purge()` discards the whole backlog, or says why it could not."""

from pathlib import Path

import pytest

import mpqueue


def test_purge_discards_ready_and_delayed_items_durably(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for boot in ("first", "second"):  # Sequence numbers jump after a reboot.
        monkeypatch.setenv("MPQ_BOOT_ID", boot)
        with mpqueue.Queue(spool, segment_size=1 << 20) as q:
            q.put(b"delayed", delay=3600)
            q.put_many([b"x"] * 70_000, atomic=False)
    monkeypatch.setenv("MPQ_BOOT_ID", "third")
    with mpqueue.Queue(spool) as q:
        assert q.purge() == q.stats().items_skipped == 140_002
        assert (len(q), q.stats().segments, q.purge()) == (0, 1, 0)
    monkeypatch.setenv("MPQ_BOOT_ID", "fourth")
    with mpqueue.Queue(spool) as q:
        assert len(q) == 0


def test_purge_keeps_items_in_flight_and_dead_letters(spool: Path) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        q.put_many([b"x"] * 10)
        dead, held, retried = c.reserve_many(3)
        dead.dead_letter("test")
        retried.nack(delay=3600)
        assert (q.purge(), len(q), len(q.dead)) == (8, 1, 1)
        q.put_many([b"x"] * 40_000, atomic=False)
        assert (q.purge(), len(q)) == (40_000, 1)
        held.ack()
        assert (q.purge(), len(q)) == (0, 0)


def test_purge_requires_the_consumer_role(spool: Path) -> None:
    with mpqueue.Queue(spool) as q, mpqueue.Queue(spool) as other, other.consumer():
        q.put(b"x")
        with pytest.raises(mpqueue.ConsumerBusy):
            q.purge()
        assert len(q) == 1


@pytest.mark.parametrize("reboot", [False, True])
def test_the_keys_of_purged_items_stay_released(
    spool: Path, monkeypatch: pytest.MonkeyPatch, reboot: bool
) -> None:
    keys = [str(number) for number in range(3000)]
    monkeypatch.setenv("MPQ_BOOT_ID", "first")
    with mpqueue.Queue(spool, key_window=10_000) as q:
        q.put_many([b"old"] * len(keys), keys=keys)
        with q.consumer() as consumer:
            consumer.ack_many(consumer.reserve_many(1000))
        assert q.purge() == 2000
    monkeypatch.setenv("MPQ_BOOT_ID", "second" if reboot else "first")
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        q.put_many([b"new"] * len(keys), keys=keys)
        items = consumer.reserve_many(len(keys), timeout=0)
        assert [item.key for item in items] == [key.encode() for key in keys[1000:]]
        consumer.ack_many(items)
