"""A `with` block does not ack an item whose result is in an uncommitted batch."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture
def out(tmp_path: Path) -> Iterator[mpqueue.Queue]:
    with mpqueue.Queue(tmp_path / "out") as queue:
        yield queue


@pytest.fixture(params=["item", "batch", "store"])
def source(request: pytest.FixtureRequest, spool: Path) -> Iterator[tuple[Any, Any]]:
    """Yield a queue with one item, and that item's reservation."""
    queue: Any = StoreQueue(MemoryStore()) if request.param == "store" else mpqueue.Queue(spool)
    with queue, queue.consumer() as consumer:
        queue.put(b"job")
        yield queue, consumer.reserve_buffer(1) if request.param == "batch" else consumer.reserve()


def test_an_ack_before_the_commit_is_refused(source: Any, out: mpqueue.Queue) -> None:
    queue, reserved = source
    with (
        pytest.raises(mpqueue.UnsettledItem, match="commit"),
        out.batch() as batch,
        reserved,
    ):
        batch.append(b"result")
    assert (len(queue), len(out)) == (1, 0)


def test_a_commit_before_the_ack_is_accepted(source: Any, out: mpqueue.Queue) -> None:
    queue, reserved = source
    with ExitStack() as acks, out.batch() as batch:
        acks.enter_context(reserved)
        batch.append(b"result")
    assert (len(queue), len(out)) == (0, 1)


def test_unrelated_appends_do_not_prevent_the_ack(source: Any, out: mpqueue.Queue) -> None:
    queue, reserved = source
    with out.batch() as batch, ThreadPoolExecutor(1) as thread:
        batch.append(b"earlier")
        with reserved:
            thread.submit(batch.append, b"another thread").result()
    assert (len(queue), len(out)) == (0, 2)
