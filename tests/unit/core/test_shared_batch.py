"""A thread gets an error if another thread discards the items that it has appended to a batch."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event
from typing import Any

import pytest

import mpqueue


@pytest.fixture
def q(spool: Path) -> Iterator[Any]:
    with mpqueue.Queue(spool, capacity=3) as queue:
        yield queue


@pytest.fixture
def other() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as executor:
        yield executor


def fail_in_block(batch: mpqueue.Batch) -> None:
    with suppress(KeyError), batch:
        raise KeyError


def fail_in_commit(batch: mpqueue.Batch) -> None:
    for _ in range(4):
        batch.append(b"too many")
    with pytest.raises(mpqueue.TooLarge):
        batch.commit()


@pytest.mark.parametrize("fail", [fail_in_block, fail_in_commit])
@pytest.mark.parametrize("call", ["commit", "append", "exit"])
def test_the_next_call_reports_the_loss_once(q: Any, other: Any, fail: Any, call: str) -> None:
    (batch := q.batch()).append(b"lost")
    other.submit(fail, batch).result()
    calls = {
        "commit": batch.commit,
        "append": lambda: batch.append(b"refused"),
        "exit": lambda: batch.__enter__().__exit__(None, None),
    }
    with pytest.raises(mpqueue.MpqueueError, match="another thread emptied"):
        calls[call]()
    other.submit(batch.append, b"theirs").result()
    batch.append(b"ours")
    assert len(batch.commit()) == len(q) == 2


def test_a_block_fails_if_the_items_of_its_helpers_were_discarded(q: Any, other: Any) -> None:
    with pytest.raises(mpqueue.MpqueueError, match="another thread emptied"), q.batch() as batch:
        other.submit(fail_in_commit, batch).result()


@pytest.mark.parametrize("fail", [fail_in_block, fail_in_commit])
def test_a_failure_does_not_affect_committed_items(q: Any, other: Any, fail: Any) -> None:
    (batch := q.batch()).append(b"kept")
    other.submit(batch.commit).result()
    other.submit(fail, batch).result()
    batch.append(b"later")
    batch.commit()
    assert len(q) == 2


def test_helper_threads_can_fill_a_block(q: Any, other: Any) -> None:
    with q.batch() as batch:
        list(other.map(batch.append, [b"a", b"b"]))
    assert len(q) == 2


def test_helper_threads_can_fill_a_block_again_after_a_failure(q: Any, other: Any) -> None:
    with suppress(KeyError), q.batch() as batch:
        other.submit(batch.append, b"discarded").result()
        raise KeyError
    with batch:
        list(other.map(batch.append, [b"a", b"b"]))
    assert len(q) == 2
    # A thread that commits is not a helper, so it still learns of the loss.
    with pytest.raises(mpqueue.MpqueueError, match="another thread emptied"):
        other.submit(batch.commit).result()


def test_a_task_can_fill_a_block_with_to_thread_after_a_failure(q: Any, other: Any) -> None:
    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(other)
        with suppress(KeyError), q.batch() as batch:
            await asyncio.to_thread(batch.append, b"discarded")
            raise KeyError
        with q.consumer() as consumer, consumer.reserve(), batch:
            await asyncio.to_thread(batch.append, b"output")

    q.put(b"input")
    asyncio.run(main())
    assert q.get() == b"output"


def test_a_later_block_does_not_hide_a_loss_from_the_ack(q: Any, other: Any) -> None:
    q.put(b"input")
    batch = q.batch()
    with q.consumer() as consumer, pytest.raises(mpqueue.UnsettledItem), consumer.reserve():
        batch.append(b"lost")
        other.submit(fail_in_block, batch).result()
        other.submit(batch.__enter__).result()
        batch.append(b"kept")
        other.submit(batch.__exit__, None, None).result()
    assert len(q) == 2


@pytest.mark.parametrize("fail", [fail_in_block, fail_in_commit])
def test_an_item_is_not_acked_after_its_output_was_discarded(q: Any, other: Any, fail: Any) -> None:
    q.put(b"input")
    batch = q.batch()

    def process(item: Any) -> None:
        with item:
            batch.append(b"output")
            other.submit(fail, batch).result()

    with q.consumer() as consumer, pytest.raises(mpqueue.UnsettledItem):
        process(consumer.reserve())
    assert len(q) == 1


def test_an_item_is_not_acked_while_its_output_is_being_put(q: Any, other: Any) -> None:
    q.put(b"input")
    batch, started, finish, put = q.batch(), Event(), Event(), q._put_encoded
    q._put_encoded = lambda *args, **more: (started.set(), finish.wait(), put(*args, **more))[-1]

    def process(item: Any) -> None:
        with item:
            batch.append(b"output")
            other.submit(batch.commit)
            started.wait()

    try:
        with q.consumer() as consumer, pytest.raises(mpqueue.UnsettledItem):
            process(consumer.reserve())
    finally:
        finish.set()
        other.shutdown()


def test_the_blocks_of_two_threads_cannot_overlap(q: Any, other: Any) -> None:
    with q.batch() as batch:
        batch.append(b"kept")
        with pytest.raises(RuntimeError, match="separate batch"):
            other.submit(fail_in_block, batch).result()
    other.submit(fail_in_block, batch).result()
    assert len(q) == 1


def test_the_blocks_of_two_tasks_cannot_overlap(q: Any) -> None:
    async def write(body: bytes) -> None:
        with batch:
            batch.append(body)
            await asyncio.sleep(0)

    async def main() -> Any:
        return await asyncio.gather(write(b"a"), write(b"b"), return_exceptions=True)

    batch = q.batch()
    first, second = asyncio.run(main())
    assert (first, type(second), len(q)) == (None, RuntimeError, 1)
