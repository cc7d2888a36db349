"""The only consumer can get every item that qsize() or empty() has reported."""

import os
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue._model import layout


def set_state(spool: Path, record: Any, producer: int, code: int) -> None:
    with open(spool / layout.segment_name(1), "r+b") as file:
        os.pwrite(file.fileno(), (producer << 8 | code).to_bytes(8, "little"), record.offset)


def records(spool: Path) -> list[Any]:
    with mpqueue.inspect(spool) as view:
        return list(view.items())


@pytest.mark.parametrize("before", [0, 3, 100])
@pytest.mark.parametrize("after", [0, 2])
@pytest.mark.parametrize("size", [1, 100])
def test_the_put_of_a_dead_producer_is_not_counted(
    open_queue: OpenQueue, spool: Path, before: int, after: int, size: int
) -> None:
    q = open_queue()
    q.put_many([b"kept"] * before)
    with mpqueue.Queue(spool) as producer:
        producer.put_many([b"unfinished"] * size)
        dead = max(member.incarnation for member in q.members())
    q.put_many([b"kept"] * after)
    set_state(spool, records(spool)[before], dead, layout.CLAIMED)
    for left in range(before + after, 0, -1):
        assert q.qsize() == left or q.qsize() > left >= 64
        assert q.get_nowait() == b"kept"
        q.task_done()
    assert q.empty()


def test_get_nowait_waits_for_a_put_that_was_counted(
    open_queue: OpenQueue, spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    q = open_queue()
    q.put(b"slow")
    (record,), producer = records(spool), q.members()[0].incarnation
    set_state(spool, record, producer, layout.CLAIMED)
    reserve = mpqueue.Consumer.reserve

    def finish_put_if_waiting(consumer: Any, timeout: float) -> Any:
        if timeout:
            set_state(spool, record, producer, layout.READY)
        return reserve(consumer, timeout)

    monkeypatch.setattr(mpqueue.Consumer, "reserve", finish_put_if_waiting)
    with pytest.raises(mpqueue.Empty):
        q.get_nowait()
    assert not q.empty()
    assert q.get_nowait() == b"slow"
    q.task_done()


def test_get_nowait_gives_up_on_a_stopped_producer(open_queue: OpenQueue, spool: Path) -> None:
    q = open_queue()
    q.put(b"stopped")
    set_state(spool, records(spool)[0], q.members()[0].incarnation, layout.CLAIMED)
    assert not q.empty()
    with pytest.raises(mpqueue.Empty):
        q.get_nowait()


def test_a_gap_does_not_hide_the_rest_of_its_batch(open_queue: OpenQueue, spool: Path) -> None:
    """Recovery leaves this state if a power cut tears one item of a partly acked batch."""
    q = open_queue()
    q.put_many([b"kept", b"torn", b"kept", b"kept"])
    set_state(spool, records(spool)[1], 0, layout.GAP)
    assert q.qsize() == 3


def test_an_abandoned_put_behind_a_flushed_backlog_is_not_counted(
    open_queue: OpenQueue, spool: Path
) -> None:
    q = open_queue()
    q.put_many([b"kept"] * 100)
    field = layout.CONTROL.offset("durable_position")
    with open(spool / "control", "r+b") as control:
        watermark = os.pread(control.fileno(), 8, field)
        with mpqueue.Queue(spool) as producer:
            producer.put(b"unfinished")
            dead = max(member.incarnation for member in q.members())
        set_state(spool, records(spool)[-1], dead, layout.CLAIMED)
        os.pwrite(control.fileno(), watermark, field)  # An unfinished put is never flushed.
    assert q.qsize() == 100


def test_close_does_not_read_a_long_backlog_but_its_counts_stay_exact(spool: Path) -> None:
    with mpqueue.Queue(spool) as q:
        q.put_many([b""] * 10_000, atomic=False)
        q.put_many([b""] * 700, delay=3600)
    assert q._stats()["delays_unknown"]
    assert (len(q), q.qsize(), q.stats().delayed_items) == (10_700, 10_000, 700)
    assert q.stats().oldest_ready_age_seconds > 0


def test_a_closed_handle_with_a_long_backlog_keeps_its_statistics(
    open_queue: OpenQueue, spool: Path
) -> None:
    with open_queue() as q:
        q.put_many([b""] * 10_000, atomic=False, delay=3600)
    with open_queue() as other:
        other.put(b"later")
        other.put(b"later", delay=3600)
    saved = q.stats()
    assert (saved.depth, saved.delayed_items, q.qsize()) == (10_000, 10_000, 0)
    mpqueue.destroy(spool)
    assert q.stats().depth == 10_000


def test_full_does_not_read_a_long_backlog(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put_many([b""] * 20_000, atomic=False, delay=3600)
    assert not q.full()
    assert q._bounded_stats()["delays_unknown"]
    assert q.stats().delayed_items == 20_000  # The count resumes where it stopped.


@pytest.mark.parametrize("replaced", [False, True])
def test_a_closed_handle_cannot_count_the_delayed_items_of_a_removed_queue(
    open_queue: OpenQueue, spool: Path, replaced: bool
) -> None:
    with open_queue() as q:
        q.put_many([b""] * 10_000, atomic=False, delay=3600)
    mpqueue.destroy(spool)
    if replaced:
        open_queue()
    assert len(q.dead) == 0
    with pytest.raises(mpqueue.Closed, match="the queue was removed"):
        q.stats()
