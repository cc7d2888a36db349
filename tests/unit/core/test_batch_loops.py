"""A batch's `with` block does not ack after `break` or `return` has ended a loop over the batch."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy
import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.inbox import Inbox


@pytest.fixture
def c(open_queue: OpenQueue) -> Iterator[mpqueue.Consumer]:
    q = open_queue()
    q.put_many([b"a", b"b"])
    with q.consumer() as consumer:
        yield consumer


@pytest.fixture(params=["buffer", "inbox"])
def block(request: pytest.FixtureRequest, c: mpqueue.Consumer, tmp_path: Path) -> Iterator[Any]:
    if request.param == "buffer":
        yield c.reserve_buffer(2)
        return
    with closing(sqlite3.connect(tmp_path / "db")) as db:
        db.execute("PRAGMA journal_mode=WAL")
        yield Inbox(db, c).once_many(c.reserve_many(2))


def break_at_the_last_item(batch: Any) -> None:
    for position, _ in enumerate(batch):
        if position == 1:
            break


def return_from_zip(batch: Any) -> Any:
    for stop, each in zip([False, True], batch, strict=False):
        if stop:
            return each
    return None


def break_through_a_generator(batch: Any) -> None:
    for stop, _ in enumerate(each for each in batch):
        if stop:
            break


def break_in_the_second_loop(batch: Any) -> None:
    list(batch)
    for _ in batch:
        break


@pytest.mark.parametrize(
    "leave",
    [break_at_the_last_item, return_from_zip, break_through_a_generator, break_in_the_second_loop],
)
def test_leaving_a_loop_acks_nothing(c: mpqueue.Consumer, block: Any, leave: Any) -> None:
    with pytest.raises(mpqueue.UnsettledItem, match="the loop over"), block as batch:
        leave(batch)
    assert c.queue.qsize() == 2


@pytest.mark.parametrize("style", ["zip", "generator", "unpack", "next", "search first"])
def test_finished_loops_ack(c: mpqueue.Consumer, block: Any, style: str) -> None:
    with block as batch:
        if style == "unpack":
            _, _ = batch
        elif style == "next":
            items = iter(batch)
            next(items), next(items)
            del items
        else:
            if style == "search first":
                return_from_zip(batch)
            for _ in zip("ab", (x for x in batch) if style == "generator" else batch, strict=False):
                for _ in range(3):
                    break
    assert len(c.queue) == 0


@pytest.mark.parametrize("stop", [0, 1])
def test_leaving_a_loop_over_an_array_acks_nothing(c: mpqueue.Consumer, stop: int) -> None:
    with pytest.raises(mpqueue.UnsettledItem), c.reserve_array(2, [("x", "u1")]) as batch:
        for position, _ in enumerate(batch.array):
            if position == stop:
                break
    with pytest.raises(mpqueue.UnsettledItem), c.reserve_array(2, [("x", "u1")]) as batch:
        for _ in batch.array["x"]:
            break
    assert len(c.queue) == 2


def test_leaving_a_loop_over_a_list_of_rows_acks_nothing(c: mpqueue.Consumer) -> None:
    with pytest.raises(mpqueue.UnsettledItem), c.reserve_array(2, "u1") as batch:
        for _ in batch.array.tolist():
            break
    assert len(c.queue) == 2


@pytest.mark.parametrize(("stop", "processed"), [(0, 0), (0, 1), (1, 1), (1, 2)])
def test_nacking_the_rest_allows_a_break(c: mpqueue.Consumer, stop: int, processed: int) -> None:
    with c.reserve_array(2, "u1") as batch:
        for position, _ in enumerate(batch.array):
            if position == stop:
                batch.nack(positions=slice(processed, None))
                break
    assert len(c.queue) == 2 - processed


def test_numpy_code_receives_plain_arrays(c: mpqueue.Consumer) -> None:
    with c.reserve_array(2, ("u1", (1,))) as batch:
        assert type(batch.array) is numpy.ndarray
        for _, row, double in zip("ab", batch.array, batch.array * 2, strict=False):
            assert type(row) is type(double) is numpy.ndarray
        for total in [batch.array.sum()]:
            assert isinstance(total, numpy.integer)
        for _ in return_from_zip(batch.array):
            pass
    assert len(c.queue) == 0


def test_leaving_a_loop_counts_as_a_failure(open_queue: OpenQueue) -> None:
    q = open_queue(max_attempts=1)
    q.put(b"job")
    with q.consumer() as c, pytest.raises(mpqueue.UnsettledItem), c.reserve_buffer(1) as batch:
        break_in_the_second_loop(batch)
    assert (len(q), len(q.dead)) == (0, 1)


def test_only_the_outermost_block_acks_a_batch(c: mpqueue.Consumer) -> None:
    with c.reserve_buffer(2) as batch:
        with batch:
            pass
        assert len(c.queue) == 2
    assert len(c.queue) == 0


def test_a_refused_block_returns_its_batch_to_the_queue(c: mpqueue.Consumer) -> None:
    def bodies() -> Iterator[bytes]:
        with batch:
            yield from batch

    batch = c.reserve_buffer(2)
    with pytest.raises(mpqueue.UnsettledItem, match="yields inside"):
        next(bodies())
    assert batch.settled
    assert (len(c.queue), c.queue.stats().items_nacked) == (2, 2)
