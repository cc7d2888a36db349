"""Each loss is reported exactly once, as an exception, through on_loss, or in the log at close.

The tests corrupt bodies in the segment file of an open queue. They cover callbacks that unregister
themselves, close the consumer or raise, and consumers that close with a loss still unreported.
"""

import functools
import gc
import logging
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import mpqueue


@pytest.fixture
def q(tmp_path: Path) -> Iterator[mpqueue.Queue]:
    with mpqueue.Queue(
        tmp_path / "spool", segment_size=1 << 20, durability="none", max_attempts=1
    ) as queue:
        yield queue


def corrupt(queue: mpqueue.Queue, *bodies: bytes) -> None:
    """Flip one bit of each body in the segment file."""
    (path,) = Path(queue.path).glob("segment-*")
    data = path.read_bytes()
    with path.open("r+b") as file:
        for body in bodies:
            file.seek(data.index(body))
            file.write(bytes([body[0] ^ 4]))


def warnings_of_loss(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [r.getMessage() for r in caplog.records if "corrupt data" in r.getMessage()]


def consumer_with_pending_loss(q: mpqueue.Queue) -> mpqueue.Consumer[bytes]:
    """Return a consumer whose next reserve would raise Corrupt for one lost item."""
    c = q.consumer()
    q.put_many([b"valid one", b"corrupt item", b"valid two"])
    corrupt(q, b"corrupt item")
    items = c.reserve_many(3)
    assert [item.body for item in items] == [b"valid one"]
    c.ack_many(items)
    return c


# ---- callbacks


def test_callback_is_not_freed_while_it_runs(q: mpqueue.Queue) -> None:
    bodies = [b"corrupt %02d" % n for n in range(20)]
    q.put_many(bodies)
    corrupt(q, *bodies)
    c = q.consumer()
    alive: list[bool] = []

    def record_liveness(reference: Callable[[], object], error: mpqueue.Corrupt) -> None:
        c.on_loss = None
        gc.collect()
        alive.append(reference() is not None)
        arm()

    def arm() -> None:
        def callback(error: mpqueue.Corrupt) -> None:
            record_liveness(reference, error)

        # Unlike a Python function, this wrapper holds no reference to itself during a call.
        cached = functools.lru_cache(maxsize=4)(callback)
        reference = weakref.ref(cached)
        c.on_loss = cached

    arm()
    assert c.reserve(0) is None
    assert alive == [True] * 20
    c.close()


def test_a_callback_may_close_the_consumer(q: mpqueue.Queue) -> None:
    q.put_many([b"corrupt item", b"valid"])
    corrupt(q, b"corrupt item")
    c = q.consumer()
    c.on_loss = lambda _: c.close()
    with pytest.raises(mpqueue.Closed):
        c.reserve(0)
    with q.consumer() as c:
        item = c.take(0)
        assert item is not None and item.body == b"valid"


# ---- pending losses


@pytest.mark.parametrize("closes", ["consumer", "queue"])
def test_close_passes_a_pending_loss_to_on_loss(q: mpqueue.Queue, closes: str) -> None:
    reported: list[mpqueue.Corrupt] = []
    c = consumer_with_pending_loss(q)
    c.on_loss = reported.append
    for _ in range(2):
        (c if closes == "consumer" else q).close()
    assert [error.lost_items for error in reported] == [1]
    assert c.closed


def test_close_logs_and_counts_a_pending_loss(
    q: mpqueue.Queue, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, logger="mpqueue"):
        consumer_with_pending_loss(q).close()
    assert len(warnings_of_loss(caplog)) == 1
    assert q.stats().lost_items == 1


@pytest.mark.parametrize("closes", ["consumer", "queue"])
def test_close_completes_when_the_callback_raises(q: mpqueue.Queue, closes: str) -> None:
    def raises(_: mpqueue.Corrupt) -> None:
        raise LookupError

    c = consumer_with_pending_loss(q)
    c.on_loss = raises
    with pytest.raises(LookupError):
        (c if closes == "consumer" else q).close()
    assert c.closed
    (c if closes == "consumer" else q).close()


def test_callback_invoked_by_close_may_call_close(q: mpqueue.Queue) -> None:
    c = consumer_with_pending_loss(q)
    c.on_loss = lambda _: c.close()
    c.close()
    assert c.closed


def test_pending_loss_is_raised_once(q: mpqueue.Queue) -> None:
    c = consumer_with_pending_loss(q)
    with pytest.raises(mpqueue.Corrupt) as reported:
        c.reserve(0)
    assert reported.value.lost_items == 1
    item = c.take(0)
    assert item is not None and item.body == b"valid two"
    c.close()


# ---- dead letters


def test_dead_letter_reports_an_item_corrupted_in_flight_once(q: mpqueue.Queue) -> None:
    q.put(b"corrupt item")
    c = q.consumer()
    item = c.reserve(0)
    assert item is not None
    corrupt(q, b"corrupt item")
    with pytest.raises(mpqueue.Corrupt):
        item.dead_letter()
    assert c.reserve(0) is None
    c.close()


def test_all_items_corrupted_before_dead_lettering_are_reported(q: mpqueue.Queue) -> None:
    """The next reserve tries to dead-letter all five items, so one report may cover several."""
    bodies = [b"corrupt %02d" % n for n in range(5)]
    q.put_many(bodies)
    reported: list[mpqueue.Corrupt] = []
    c = q.consumer(on_loss=reported.append)
    items = c.reserve_many(5)
    corrupt(q, *bodies)
    for item in items:
        item.nack()
    assert c.reserve(0) is None
    c.close()
    assert sum(error.lost_items for error in reported) == 5 == q.stats().lost_items
    assert all(f": {error.lost_items} item" in str(error) for error in reported)
