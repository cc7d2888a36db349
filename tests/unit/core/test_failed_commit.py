"""After a failed commit, a batch contains its items only if they were not put."""

import math
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from threading import Thread
from typing import Any
from unittest import mock

import pytest

import mpqueue
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["file", "store"])
def q(request: pytest.FixtureRequest, spool: Path) -> Iterator[Any]:
    kind, where = (mpqueue.Queue, spool) if request.param == "file" else (StoreQueue, MemoryStore())
    with kind(where, capacity=3, key_window=10) as queue:
        yield queue


def test_a_refused_retry_does_not_keep_the_items_that_were_put(q: Any) -> None:
    q.put(b"job", key="job")
    with q.consumer() as consumer, consumer.reserve():
        batch = q.batch()
        batch.append(b"new")
        batch.append(b"job", key="job", delay=60)
        with pytest.raises(ValueError, match="rest of the batch was") as caught:
            batch.commit()
        assert (len(batch), len(q), caught.value.accepted) == (0, 2, 2)


def test_ctrl_c_during_the_wait_for_space_keeps_the_items(q: Any) -> None:
    q.put_many([b"old"] * 3)
    (batch := q.batch()).append(b"new")
    q._put_blocked = partial(signal.raise_signal, signal.SIGINT)
    with pytest.raises(KeyboardInterrupt):
        batch.commit()
    with q.consumer() as consumer:
        consumer.reserve().ack()
    assert len(batch.commit()) == 1


@pytest.mark.parametrize("key", [None, "key"])
def test_ctrl_c_during_a_store_commit_does_not_keep_the_items(key: str | None) -> None:
    with StoreQueue(store := MemoryStore(), key_window=10) as q:
        q.put(b"old")
        (batch := q.batch()).append(b"new", key=key)

        def commit(*args: Any) -> None:
            signal.raise_signal(signal.SIGINT)
            MemoryStore.commit(store, *args)

        with mock.patch.object(store, "commit", commit), pytest.raises(KeyboardInterrupt):
            batch.commit()
        assert (len(batch), len(q)) == (0, 2)


def test_a_signal_at_any_time_neither_loses_nor_repeats_items(spool: Path) -> None:
    previous = signal.signal(signal.SIGALRM, signal.default_int_handler)
    try:
        with mpqueue.Queue(spool) as q, q.batch() as batch:
            for number in range(1, 60):
                batch.append(b"x")
                with suppress(KeyboardInterrupt):
                    signal.setitimer(signal.ITIMER_REAL, number * 2e-6)
                    batch.commit()
                    while True:
                        pass
                assert len(q) + len(batch) == number
                assert not batch._committing._is_owned()
    finally:
        signal.signal(signal.SIGALRM, previous)


def test_a_commit_does_not_return_while_another_thread_is_putting_its_items(q: Any) -> None:
    (batch := q.batch()).append(b"x")
    depths, put = [], q._put_encoded
    other = Thread(target=lambda: (batch.commit(), depths.append(len(q))))

    def slow_put(*args: Any, **options: Any) -> Any:
        del q._put_encoded
        other.start()
        other.join(0.05)  # This must time out, because the other commit waits for this one.
        return put(*args, **options)

    q._put_encoded = slow_put
    batch.commit()
    other.join()
    assert depths == [1]


@pytest.mark.parametrize("error", [mpqueue.TooLarge, mpqueue.FlushFailed])
def test_a_commit_fails_if_the_commit_that_it_waited_for_discarded_the_items(
    q: Any, error: type[Exception]
) -> None:
    (batch := q.batch()).append(b"x")
    lock = batch._committing

    def acquire_after_another_commit(*args: Any) -> Any:
        batch._committing = lock
        with mock.patch.object(q, "_put_encoded", side_effect=error("failed")):
            assert isinstance(other.submit(batch.commit).exception(), error)
        return lock.acquire(*args)

    batch._committing = mock.Mock(acquire=acquire_after_another_commit)
    with ThreadPoolExecutor() as other, pytest.raises(error):
        batch.commit()
    batch.append(b"y")
    assert len(batch.commit()) == 1


def test_a_commit_times_out_behind_another_thread_and_keeps_its_items(q: Any) -> None:
    (batch := q.batch(timeout=0)).append(b"a")

    def stalled_put(*args: Any, **options: Any) -> Any:
        del q._put_encoded
        batch.append(b"b")
        with pytest.raises(mpqueue.LockTimeout, match="another thread"):
            other.submit(batch.commit).result()
        return q._put_encoded(*args, **options)

    q._put_encoded = stalled_put
    with ThreadPoolExecutor() as other:
        assert batch.commit() == range(1, 2)
        assert other.submit(batch.commit).result() == range(2, 3)


@pytest.mark.parametrize(("timeout", "left"), [(10, 6), (3, 0), (math.inf, math.inf), (None, None)])
def test_the_wait_for_another_commit_counts_toward_the_timeout(
    q: Any, timeout: float | None, left: float | None
) -> None:
    (batch := q.batch(timeout)).append(b"x")
    with (
        mock.patch("mpqueue._core.batch.monotonic", side_effect=[100, 104], create=True),
        mock.patch.object(q, "_put_encoded", wraps=q._put_encoded) as put,
    ):
        batch.commit()
    assert (put.call_args.kwargs["timeout"], len(q)) == (left, 1)


def test_overlapping_commits_neither_lose_nor_repeat_items(q: Any) -> None:
    (batch := q.batch()).append(b"a")
    put = q._put_encoded

    def interrupt(_: object) -> Any:
        q._put_encoded = put
        batch.commit()
        batch.append(b"b")
        return put

    with mock.patch.object(type(q), "_put_encoded", cached := cached_property(interrupt)):
        cached.__set_name__(type(q), "_put_encoded")
        batch.commit()
    batch.commit()
    with q.consumer() as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"a", b"b"]


def test_an_append_during_the_final_commit_is_not_discarded(q: Any) -> None:
    put = q._put_encoded
    q._put_encoded = lambda *args, **options: batch.append(b"b") or put(*args, **options)
    with q.batch() as batch:
        batch.append(b"a")
    del q._put_encoded
    assert len(batch.commit()) == 1
